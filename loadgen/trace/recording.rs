//! Collects records in blocks.

use std::collections::VecDeque;

use crate::file::Block;
use crate::mask::Masker;
use crate::record::{Event, Request, Response};

/// The owner must take the full blocks regularly.
pub struct Recording {
    pub(crate) masker: Masker,
    time_us: u64,
    conn_count: u32,
    request_count: u64,
    open_block: Block,
    full_blocks: VecDeque<Block>,
}

impl Recording {
    pub fn new(masker: Masker) -> Recording {
        Recording {
            masker,
            time_us: 0,
            conn_count: 0,
            request_count: 0,
            open_block: Block::default(),
            full_blocks: VecDeque::new(),
        }
    }

    /// Sets the time of the next records.
    pub fn set_time(&mut self, time_us: u64) {
        self.time_us = time_us;
    }

    pub fn request_count(&self) -> u64 {
        self.request_count
    }

    pub fn push(&mut self, event: &Event<&Request>) {
        if !self.open_block.push(self.time_us, event) {
            self.open_block.push(self.time_us, &Event::Dropped { count: 1 });
        }
        if self.open_block.is_full() {
            self.end_block();
        }
    }

    /// Records a new connection, and returns its number.
    pub(crate) fn open(&mut self, server: u16) -> u32 {
        self.conn_count = self.conn_count.wrapping_add(1);
        self.push(&Event::Open { conn: self.conn_count, server });
        self.conn_count
    }

    /// Records a request, and returns its id.
    pub(crate) fn add_request(&mut self, conn: u32, request: &Request) -> u64 {
        self.request_count += 1;
        self.push(&Event::Request { conn, id: self.request_count, request });
        self.request_count
    }

    pub(crate) fn add_response(&mut self, id: u64, response: Option<Response>) {
        self.push(&Event::Response { id, response });
    }

    /// Makes all records so far available to `take_block`.
    pub fn end_block(&mut self) {
        if self.open_block.record_count() > 0 {
            self.full_blocks.push_back(std::mem::take(&mut self.open_block));
        }
    }

    pub fn take_block(&mut self) -> Option<Block> {
        self.full_blocks.pop_front()
    }
}
