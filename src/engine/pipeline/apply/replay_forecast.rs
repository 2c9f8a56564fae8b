//! Decides whether the replay at startup should read the whole checkpoint.
//!
//! The replay begins with a random read for each leaf that it changes. That is the fastest way if it
//! changes few leaves, but can take minutes on a disk with a limit on requests. The log does not
//! tell how many leaves it changes, so this module extrapolates from its first batches.

use quorate_base::Index;

/// The forecast counts once the replay has made this fraction of the reads that would pay for the
/// whole checkpoint. Before that, it may have seen only the first writes to a few hot leaves.
const SAMPLE_DIVISOR: u64 = 8;

#[derive(Clone, Copy, Default)]
pub(super) struct ReplayForecast {
    /// The last batch before the first one that has needed a leaf.
    start: Option<Index>,
    /// The last batch that has needed a leaf.
    last_index: Index,
    leaf_count: u64,
    has_decided: bool,
}

impl ReplayForecast {
    /// Records that the batch at `index` has caused requests for `leaf_count` more leaves.
    pub fn on_requested(&mut self, index: Index, leaf_count: usize) {
        self.start.get_or_insert(index.prev());
        self.last_index = self.last_index.max(index);
        self.leaf_count += leaf_count as u64;
    }

    /// Returns true once, if the replay up to `replay_end` is on course to need more than
    /// `reads_max` leaves.
    pub fn take_excess(&mut self, replay_end: Index, reads_max: impl FnOnce() -> u64) -> bool {
        let Some(start) = self.start else { return false };
        if self.has_decided || self.last_index > replay_end {
            return false;
        }

        let reads_max = reads_max();
        let expected_count =
            self.leaf_count * (replay_end.0 - start.0) / (self.last_index.0 - start.0);
        self.has_decided =
            self.leaf_count > reads_max / SAMPLE_DIVISOR && expected_count > reads_max;
        self.has_decided
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The batch at which a replay of 1,000 batches decides to read everything.
    fn deciding_batch(leaves_per_batch: usize, leaf_count: usize) -> Option<u64> {
        let mut forecast = ReplayForecast::default();
        (1..=1000).take(leaf_count / leaves_per_batch).find(|index| {
            forecast.on_requested(Index(*index), leaves_per_batch);
            forecast.take_excess(Index(1000), || 8000)
        })
    }

    #[test]
    fn only_a_replay_with_many_leaves_reads_everything() {
        assert_eq!(deciding_batch(100, usize::MAX), Some(11));
        assert_eq!(deciding_batch(5, usize::MAX), None, "few writes");
        assert_eq!(deciding_batch(100, 1000), None, "hot keys");
    }
}
