//! Appends to the checkpoint stream, and splits that stream into extents.

use std::collections::VecDeque;

use quorate_base::checksum::hash64;
use quorate_base::{Block, BlockMut};

use super::Location;
use super::checkpoint_index::ExtentUsage;

#[derive(Default)]
pub(super) struct Appender {
    pub usage: ExtentUsage,
    /// The number of the extent that is being filled.
    pub next_extent: u64,
    /// The extent that is being filled. It is `None` until the first byte is appended to it.
    extent: Option<BlockMut>,
    /// Completed extents and their numbers, waiting for the caller to write them.
    pub full_extents: VecDeque<(u64, Block)>,
}

impl Appender {
    pub fn new(usage: ExtentUsage, next_extent: u64) -> Appender {
        Appender { usage, next_extent, ..Appender::default() }
    }

    pub fn append(&mut self, bytes: &[u8], checksum: u64) -> Location {
        let extent_size = self.usage.extent_bytes as usize;
        let offset = self.next_extent * extent_size as u64
            + self.extent.as_ref().map_or(0, BlockMut::len) as u64;
        let mut rest = bytes;
        while !rest.is_empty() {
            let extent = self.extent.get_or_insert_with(|| {
                self.usage.extents.push((self.next_extent, 0));
                BlockMut::with_capacity(extent_size)
            });
            let (part, tail) = rest.split_at(rest.len().min(extent_size - extent.len()));
            extent.extend(part);
            self.usage.extents.last_mut().expect("added above").1 += part.len() as u64;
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
            extent.grow(self.usage.extent_bytes as usize - extent.len());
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
        let overfull_extent =
            self.usage.extents.iter().find(|(_, used)| *used > self.usage.extent_bytes);
        assert_eq!(overfull_extent, None, "an extent has more live bytes than it can hold");
        self.usage.extents.retain(|(_, used)| *used > 0);
        self.usage.extents.iter().map(|extent| extent.0).collect()
    }
}
