//! Appends history blocks to a checkpoint.

use std::collections::VecDeque;

use quorate_base::checksum::hash64;

use crate::checkpoint::manifest::HistoryBlock;
use crate::checkpoint::stream::Appender;
use crate::checkpoint::usage::ExtentUsage;
use crate::checkpoint::{CorruptionError, Location, PartId};
use crate::history::Block;
use crate::spill::CopiedSpills;

/// Writes the history blocks that are new or must move. After `plan`, each block of the state is
/// either in `queue` or in the manifest. Evicted blocks move one at a time.
#[derive(Default)]
pub struct HistoryWriter {
    queue: VecDeque<QueuedBlock>,
    /// The evicted blocks that must move, as positions in the manifest. The last one is next.
    moves: Vec<usize>,
    is_reading: bool,
    scratch: Vec<u8>,
}

struct QueuedBlock {
    id: PartId,
    block: triomphe::Arc<Block>,
    modified_index: u64,
}

impl HistoryWriter {
    /// Takes all `blocks` of the state at `log_index`, in the order of the manifest.
    pub fn new(blocks: Vec<(PartId, triomphe::Arc<Block>)>, log_index: u64) -> HistoryWriter {
        let queued = |(id, block)| QueuedBlock { id, block, modified_index: log_index };
        HistoryWriter { queue: blocks.into_iter().map(queued).collect(), ..Default::default() }
    }

    /// Compares the blocks of the state with the `saved` blocks of the previous checkpoint, and
    /// leaves those in `saved` that need not be written from memory. Returns the number of bytes to
    /// write.
    pub fn plan(
        &mut self,
        saved: &mut Vec<HistoryBlock>,
        usage: &mut ExtentUsage,
        must_move: impl Fn(Location) -> bool,
    ) -> u64 {
        let mut old_blocks = std::mem::take(saved).into_iter().peekable();
        let mut moved_bytes = 0;

        for queued in std::mem::take(&mut self.queue) {
            let start = (queued.id, queued.block.first);
            while let Some(dropped) = old_blocks.next_if(|old| (old.id, old.first_entry) < start) {
                usage.remove(dropped.location);
            }

            // Entries are only appended, so a block with the same entries has the same bytes.
            let entries = queued.block.ends.len() as u64;
            let unchanged = old_blocks
                .next_if(|old| (old.id, old.first_entry) == start && old.entries == entries);

            match unchanged {
                None => self.queue.push_back(queued),
                Some(old) if !must_move(old.location) => saved.push(old),
                Some(old) if queued.block.is_evicted() => {
                    moved_bytes += u64::from(old.location.len);
                    self.moves.push(saved.len());
                    saved.push(old);
                }
                Some(HistoryBlock { location, modified_index, .. }) => {
                    usage.remove(location);
                    self.queue.push_back(QueuedBlock { modified_index, ..queued });
                }
            }
        }
        old_blocks.for_each(|dropped| usage.remove(dropped.location));

        let queued_bytes: usize = self.queue.iter().map(|queued| queued.block.stored_len()).sum();
        moved_bytes + queued_bytes as u64
    }

    /// Whether no block is left for `write_next`.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Appends the next block, and returns its entry for the manifest.
    pub fn write_next(&mut self, stream: &mut Appender, copies: &mut CopiedSpills) -> HistoryBlock {
        let QueuedBlock { id, block, modified_index } =
            self.queue.pop_front().expect("a block is queued");
        block.store(&mut self.scratch);
        let location = stream.append_raw(&self.scratch);

        if let Some(spilled) = block.spilled() {
            copies.push(spilled.clone(), location.end());
        }

        HistoryBlock::new(id, &block, modified_index, location)
    }

    pub fn has_moves(&self) -> bool {
        !self.moves.is_empty()
    }

    /// Returns the position in the manifest of the next block to read, unless a read is in flight.
    pub fn begin_move(&mut self) -> Option<usize> {
        let position = *self.moves.last().filter(|_| !self.is_reading)?;
        self.is_reading = true;
        Some(position)
    }

    /// Verifies the `bytes` of the moving `block`, and gives it a new place.
    pub fn on_read(
        &mut self,
        block: &mut HistoryBlock,
        bytes: &[u8],
        stream: &mut Appender,
    ) -> Result<(), CorruptionError> {
        block.location.verify_checksum(hash64(bytes))?;

        stream.usage.remove(block.location);
        block.location = stream.append(bytes, block.location.checksum);
        self.end_move();
        Ok(())
    }

    pub fn end_move(&mut self) {
        self.moves.pop();
        self.is_reading = false;
    }
}
