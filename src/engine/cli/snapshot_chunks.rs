//! Encodes a state as a snapshot, one chunk at a time.

use quorate_base::Block;
use quorate_tables::snapshot::{EncodeStep, SnapshotEncoder};

/// An iterator over the chunks that a `SnapshotEncoder` produces.
pub struct SnapshotChunks(pub SnapshotEncoder);

impl Iterator for SnapshotChunks {
    type Item = Block;

    fn next(&mut self) -> Option<Block> {
        loop {
            match self.0.advance(usize::MAX) {
                EncodeStep::More => {}
                EncodeStep::Chunk(block) => return Some(block),
                EncodeStep::End => return None,
            }
        }
    }
}
