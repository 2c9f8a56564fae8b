//! Appends to the checkpoint stream, and splits that stream into extents.

use std::collections::VecDeque;

use quorate_base::checksum::hash64;
use quorate_base::{Block, BlockMut};

use super::Location;
use super::usage::ExtentUsage;

#[derive(Default)]
pub(super) struct Appender {
    /// Appended bytes count as live. The caller counts the bytes that it keeps or gives up.
    pub usage: ExtentUsage,
    /// The number of the extent that is being filled.
    next_extent: u64,
    /// The extent that is being filled. It is `None` until the first byte is appended to it.
    extent: Option<BlockMut>,
    /// Completed extents and their numbers, waiting for the caller to write them.
    full_extents: VecDeque<(u64, Block)>,
}

impl Appender {
    pub fn new(usage: ExtentUsage, next_extent: u64) -> Appender {
        Appender { usage, next_extent, ..Appender::default() }
    }

    /// The number of the first extent that is not complete.
    pub fn next_extent(&self) -> u64 {
        self.next_extent
    }

    pub fn has_full_extent(&self) -> bool {
        !self.full_extents.is_empty()
    }

    /// Removes the oldest complete extent, and returns it with its number.
    pub fn pop_full_extent(&mut self) -> Option<(u64, Block)> {
        self.full_extents.pop_front()
    }

    pub fn append(&mut self, bytes: &[u8], checksum: u64) -> Location {
        let extent_size = self.usage.extent_bytes() as usize;
        let filled_bytes = self.extent.as_ref().map_or(0, BlockMut::len);
        let offset = self.next_extent * extent_size as u64 + filled_bytes as u64;

        let mut rest = bytes;
        while !rest.is_empty() {
            let extent = self.extent.get_or_insert_with(|| {
                self.usage.push_extent(self.next_extent);
                BlockMut::with_capacity(extent_size)
            });

            let (part, tail) = rest.split_at(rest.len().min(extent_size - extent.len()));
            extent.extend(part);
            self.usage.add_to_newest(part.len() as u64);
            rest = tail;

            if extent.len() == extent_size {
                self.close_extent();
            }
        }

        Location { offset, len: bytes.len() as u32, checksum }
    }

    /// Appends a history block or an index chunk, whose checksum covers its raw bytes.
    pub fn append_raw(&mut self, bytes: &[u8]) -> Location {
        self.append(bytes, hash64(bytes))
    }

    /// Pads the current extent with zeros and moves it to `full_extents`.
    pub fn close_extent(&mut self) {
        if let Some(mut extent) = self.extent.take() {
            extent.grow(self.usage.extent_bytes() as usize - extent.len());
            self.full_extents.push_back((self.next_extent, extent.freeze()));
            self.next_extent += 1;
        }
    }

    /// Drops the extents that have no live bytes, and returns the numbers of the rest.
    pub fn used_extents(&mut self) -> Vec<u64> {
        assert!(
            self.extent.is_none() && self.full_extents.is_empty(),
            "a checkpoint ends with unwritten extents"
        );

        self.usage.drop_unused();
        self.usage.numbers().collect()
    }
}
