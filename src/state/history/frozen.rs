//! A point-in-time view of a history, for a single sequential scan.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Block;

/// An iterator over the blocks of a history, oldest first. It keeps no reference to a block that it has returned.
pub struct FrozenHistory {
    /// Blocks still to be read.
    blocks: VecDeque<Arc<Block>>,
    count: u64,
    bytes: u64,
    digest: u128,
}

impl FrozenHistory {
    pub(super) fn new(blocks: VecDeque<Arc<Block>>, count: u64, bytes: u64, digest: u128) -> FrozenHistory {
        FrozenHistory { blocks, count, bytes, digest }
    }

    /// The total number of entries, including those already read.
    pub fn len(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn digest(&self) -> u128 {
        self.digest
    }
}

/// Returns blocks for `History::load`.
impl Iterator for FrozenHistory {
    type Item = Arc<Block>;

    fn next(&mut self) -> Option<Arc<Block>> {
        self.blocks.pop_front()
    }
}
