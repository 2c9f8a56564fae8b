//! The committed batches that wait to be applied.

use std::collections::VecDeque;

use quorate_base::Index;
use quorate_base::ports::CommandPosition;
use quorate_wal::Batch;
use quorate_wal::message::Base;

/// The stage's position in the log. The queue continues without a gap after the last applied batch,
/// and the cursor points into its first batch.
pub(super) struct BatchQueue {
    last_applied: Base,
    queue: VecDeque<Batch>,
    cursor: Cursor,
    /// The commit index that this node knew at startup. An older state may lack writes that clients
    /// have already seen.
    recovery_index: Index,
    /// If set, records each batch as it starts being applied, so that the simulator can compare the
    /// state with the log.
    recorded: Option<Vec<Batch>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// The offset of the next command in the batch's body.
    offset: usize,
    /// The number of turns in which the command at `offset` has run without ending.
    turn_count: usize,
    /// The records that the commands before this offset need have been prefetched into the CPU
    /// cache.
    prefetch_offset: usize,
    /// Whether lost ranges have been dropped at a position in this batch.
    has_dropped: bool,
}

impl BatchQueue {
    pub fn new(base: Base) -> BatchQueue {
        BatchQueue {
            last_applied: base,
            queue: VecDeque::new(),
            cursor: Cursor::default(),
            recovery_index: Index(0),
            recorded: None,
        }
    }

    pub fn applied(&self) -> Index {
        self.last_applied.index
    }

    pub fn last_applied(&self) -> Base {
        self.last_applied
    }

    pub fn recovery_index(&self) -> Index {
        self.recovery_index
    }

    pub fn set_recovery_index(&mut self, index: Index) {
        self.recovery_index = index;
    }

    /// Whether the state has reached the commit index that this node knew at startup. Local reads
    /// wait for that.
    pub fn is_recovered(&self) -> bool {
        self.applied() >= self.recovery_index
    }

    // The queue.

    pub fn extend(&mut self, batches: Vec<Batch>) {
        self.queue.extend(batches);
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Batch> {
        self.queue.iter()
    }

    pub fn front(&self) -> Option<&Batch> {
        self.queue.front()
    }

    /// The index of the last batch that is queued or applied.
    pub fn last_index(&self) -> Index {
        self.queue.back().map_or(self.applied(), Batch::index)
    }

    /// The commands of the first batch that are not applied yet.
    pub fn unapplied_commands(&self) -> Option<&[u8]> {
        Some(&self.queue.front()?.body()[self.cursor.offset..])
    }

    /// Drops the queued batches, because the state is being replaced.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.cursor = Cursor::default();
    }

    /// Continues after the checkpoint at `base`. Call `clear` first.
    pub fn skip_to(&mut self, base: Base) {
        self.last_applied = base;
    }

    // The first batch.

    /// Starts or continues the first batch.
    pub fn begin(&mut self, batch: &Batch) {
        assert_eq!(batch.index(), self.applied().next(), "batches are applied in order");
        if let Some(recorded) = self.recorded.as_mut().filter(|_| self.cursor.prefetch_offset == 0)
        {
            recorded.push(batch.clone());
        }
    }

    /// The offset of the next command in the batch's body.
    #[inline]
    pub fn offset(&self) -> usize {
        self.cursor.offset
    }

    /// The position of the next command in the log.
    pub fn position(&self) -> CommandPosition {
        CommandPosition { index: self.applied().next(), offset: self.cursor.offset as u64 }
    }

    /// Whether the next command has started, and needs another turn.
    #[inline]
    pub fn is_within_command(&self) -> bool {
        self.cursor.turn_count > 0
    }

    /// Whether the state is exactly that after the last applied batch.
    pub fn is_between_batches(&self) -> bool {
        self.cursor.offset == 0 && !self.is_within_command() && !self.cursor.has_dropped
    }

    /// Records a drop of lost ranges. It belongs to the first batch, even if it precedes all its
    /// commands.
    pub fn on_dropped(&mut self) {
        self.cursor.has_dropped = true;
    }

    /// Calls `prefetch` unless an earlier call has covered the next command. `prefetch` returns the
    /// number of bytes of commands that it covers.
    #[inline]
    pub fn prefetch_with(&mut self, prefetch: impl FnOnce() -> usize) {
        if self.cursor.offset >= self.cursor.prefetch_offset {
            self.cursor.prefetch_offset = self.cursor.offset + prefetch().max(1);
        }
    }

    /// Records that the next command needs another turn. Returns the number of its turns so far.
    pub fn pause_command(&mut self) -> usize {
        self.cursor.turn_count += 1;
        self.cursor.turn_count
    }

    /// Moves on to the command at `offset`.
    #[inline]
    pub fn advance_to(&mut self, offset: usize) {
        self.cursor.offset = offset;
        self.cursor.turn_count = 0;
    }

    /// Records that all commands of the first batch are applied.
    pub fn finish(&mut self) {
        let batch = self.queue.pop_front().expect("a batch is being applied");
        self.last_applied = Base::from_header(batch.header());
        self.cursor = Cursor::default();
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn take_recorded(&mut self) -> Vec<Batch> {
        self.recorded.replace(Vec::new()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drop_before_the_first_command_belongs_to_the_next_batch() {
        let mut batches = BatchQueue::new(Base::default());
        assert!(batches.is_between_batches());

        batches.on_dropped();
        assert!(!batches.is_between_batches(), "a checkpoint would contain the drop");
    }
}
