//! The checkpoint stage's queue of disk operations.

use std::collections::BTreeMap;

use quorate_base::Block;
use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_wal::pages::Extent;

use crate::pages;

/// The low half of every token of this stage. No token of the WAL stage has it, so both stages
/// can share an event loop.
const TOKEN_TAG: u32 = u32::MAX;

/// The purpose of a disk operation.
#[derive(Clone, Copy, Debug)]
pub enum Op {
    Write(pages::Step),
    /// One part of a read. The fields are the id of the read and the position of the part.
    Read(u64, usize),
    Scrub(Extent),
}

/// The result of an operation. Only a read has a block.
pub type OpResult = Result<Option<Block>, DiskFault>;

pub enum Request {
    Write { offset: u64, block: Block },
    Read { offset: u64, len: usize },
    Create,
    Truncate { len: u64 },
    Discard { offset: u64, len: u64 },
    Remove,
}

#[derive(Default)]
pub struct DiskQueue {
    /// The operations that have not completed, by token.
    ops: BTreeMap<u64, Op>,
    unsubmitted: Vec<(u64, File, Request)>,
    last_id: u32,
}

impl DiskQueue {
    pub fn owns(event: &DiskEvent) -> bool {
        event.token() as u32 == TOKEN_TAG
    }

    pub fn push(&mut self, op: Op, file: File, request: Request) {
        self.last_id = self.last_id.wrapping_add(1);
        let token = u64::from(self.last_id) << 32 | u64::from(TOKEN_TAG);
        self.ops.insert(token, op);
        self.unsubmitted.push((token, file, request));
    }

    pub fn submit(&mut self, disk: &mut impl Disk) {
        for (token, file, request) in self.unsubmitted.drain(..) {
            match request {
                Request::Write { offset, block } => disk.write(token, file, offset, block),
                Request::Read { offset, len } => disk.read(token, file, offset, len),
                Request::Create => disk.create(token, file, 0),
                Request::Truncate { len } => disk.truncate(token, file, len),
                Request::Discard { offset, len } => disk.discard(token, file, offset, len),
                Request::Remove => disk.remove(token, file),
            }
        }
    }

    /// Removes a completed operation. Returns `None` for an unknown token.
    pub fn complete(&mut self, event: DiskEvent) -> Option<(Op, OpResult)> {
        Some((self.ops.remove(&event.token())?, event.into_result()))
    }

    /// Lists the first few operations in flight, for diagnostics.
    pub fn describe(&self) -> String {
        format!("in flight {:?}", Vec::from_iter(self.ops.values().take(8)))
    }
}
