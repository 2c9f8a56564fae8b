//! Tracks the batches whose writes have begun. The writes complete in any order, but a batch counts
//! as written only after all earlier batches.

use std::collections::VecDeque;

use quorate_base::{Epoch, Index};

use super::ops::Op;

#[derive(Debug)]
pub struct InFlight {
    /// Consecutive batches, the oldest first.
    batches: VecDeque<InFlightBatch>,
    bytes: usize,
    /// The number of truncations and log resets so far. Each write carries the value from when it
    /// began, so a write with an older value belongs to a batch that was removed.
    fence: u32,
    written_index: Index,
}

#[derive(Debug)]
struct InFlightBatch {
    index: Index,
    epoch: Epoch,
    bytes: usize,
    /// The number of writes that have not completed.
    pending_writes: usize,
}

impl InFlight {
    /// Creates an empty tracker for a log that ends at `last_index`.
    pub fn new(last_index: Index) -> InFlight {
        InFlight { batches: VecDeque::new(), bytes: 0, fence: 0, written_index: last_index }
    }

    pub fn len(&self) -> usize {
        self.batches.len()
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub fn size_bytes(&self) -> usize {
        self.bytes
    }

    pub fn first_index(&self) -> Option<Index> {
        self.batches.front().map(|batch| batch.index)
    }

    /// All appends up to this index have reached stable media. Unlike the durable index, it does
    /// not stop at damaged slots.
    pub fn written_index(&self) -> Index {
        self.written_index
    }

    /// Adds a batch of `bytes` bytes that needs `pending_writes` disk writes. Returns the operation
    /// that identifies these writes.
    pub fn push(&mut self, index: Index, epoch: Epoch, bytes: usize, pending_writes: usize) -> Op {
        let previous_index = self.batches.back().map_or(self.written_index, |batch| batch.index);
        assert_eq!(index, previous_index.next(), "the durable index would skip a batch");

        self.batches.push_back(InFlightBatch { index, epoch, bytes, pending_writes });
        self.bytes += bytes;
        Op::Append { fence: self.fence, index }
    }

    /// Records a completed write of the batch at `index`. Returns false if that batch still has
    /// writes in flight.
    pub fn on_write(&mut self, fence: u32, index: Index) -> bool {
        // The log has since been truncated or reset, so this completion is stale.
        if fence != self.fence {
            return true;
        }

        let position = self.first_index().and_then(|first| index.0.checked_sub(first.0));
        let Some(batch) = position.and_then(|position| self.batches.get_mut(position as usize))
        else {
            return true;
        };

        batch.pending_writes = batch.pending_writes.saturating_sub(1);
        batch.pending_writes == 0
    }

    /// Removes the oldest batch if all its writes are complete, and returns its epoch.
    pub fn pop_written(&mut self) -> Option<Epoch> {
        self.batches.front().filter(|batch| batch.pending_writes == 0)?;
        let batch = self.batches.pop_front()?;

        self.bytes -= batch.bytes;
        self.written_index = self.written_index.max(batch.index);
        Some(batch.epoch)
    }

    /// Forgets all batches in flight, because the log was truncated or reset and now ends at
    /// `last_index`.
    pub fn reset(&mut self, last_index: Index) {
        *self = InFlight { fence: self.fence + 1, ..InFlight::new(last_index) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_written_after_its_own_writes_and_all_earlier_batches() {
        let mut in_flight = InFlight::new(Index(4));
        in_flight.push(Index(5), Epoch(1), 100, 2);
        in_flight.push(Index(6), Epoch(2), 50, 1);
        assert!(in_flight.on_write(0, Index(6)) && !in_flight.on_write(0, Index(5)));
        assert_eq!((in_flight.pop_written(), in_flight.written_index()), (None, Index(4)));
        assert!(in_flight.on_write(0, Index(5)));
        assert_eq!(
            [(); 3].map(|()| in_flight.pop_written()),
            [Some(Epoch(1)), Some(Epoch(2)), None]
        );
        assert_eq!((in_flight.written_index(), in_flight.size_bytes()), (Index(6), 0));
    }

    #[test]
    fn a_write_from_before_a_reset_does_not_count() {
        let mut in_flight = InFlight::new(Index(4));
        in_flight.push(Index(5), Epoch(1), 100, 1);
        in_flight.reset(Index(4));
        in_flight.push(Index(5), Epoch(2), 100, 1);
        in_flight.on_write(0, Index(5));
        assert_eq!(in_flight.pop_written(), None);
    }
}
