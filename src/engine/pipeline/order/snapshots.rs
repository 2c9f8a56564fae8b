//! Tracks this node's checkpoints, which the replica calls snapshots. Decides when the next
//! checkpoint is due, and how much log is retained below the checkpoints.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_checkpoint::message::LoadKind;
use quorate_wal::message::Base;
use quorate_wal::pages::Root;

use super::OrderLimits;

/// The next snapshot is due when the log has grown by this multiple of the last snapshot's size.
const LOG_TO_SNAPSHOT_RATIO: u64 = 6;
/// The growth of the log after which a cheap checkpoint is due.
const EARLY_CHECKPOINT_BYTES: u64 = 48 << 20;

#[derive(Debug, Default)]
pub struct SnapshotTracker {
    /// The roots of the sealed checkpoints, by index.
    roots: BTreeMap<Index, Arc<Root>>,
    /// Checkpoints that the state can be loaded from at startup. The last element is tried first.
    pub load_candidates: Vec<(Base, Arc<Root>, LoadKind)>,
    /// The cumulative bytes of log, as counted by the WAL stage.
    log_bytes: u64,
    /// The index of each recent snapshot, and the value of `log_bytes` at that index.
    log_positions: VecDeque<(Index, u64)>,
    /// Leader only: whether a snapshot was proposed and has neither completed nor failed.
    pub is_requested: bool,
    /// Whether a checkpoint was requested from the checkpoint stage and has not started yet.
    is_checkpoint_requested: bool,
    /// Whether this node's last checkpoint has failed.
    pub has_failed: bool,
    /// The earliest time to propose the next snapshot while snapshots fail, here or on a majority.
    pub not_before: Nanos,
    /// New bases that are not yet durable in the superblock, each with the snapshots that it makes
    /// obsolete. Oldest first.
    pending_rebases: VecDeque<(Base, Vec<Index>)>,
}

impl SnapshotTracker {
    /// Creates a tracker. `checkpoints` lists the loadable checkpoints, oldest first. `log_bytes`
    /// is the size of the log above its base.
    pub fn new(checkpoints: Vec<(Base, Arc<Root>)>, log_bytes: u64) -> SnapshotTracker {
        let roots = checkpoints.iter().map(|(base, root)| (base.index, root.clone())).collect();
        let candidates =
            |kind| checkpoints.iter().map(move |(base, root)| (*base, root.clone(), kind));
        let load_candidates =
            candidates(LoadKind::LastResort).chain(candidates(LoadKind::Local)).collect();
        SnapshotTracker { roots, load_candidates, log_bytes, ..SnapshotTracker::default() }
    }

    pub fn add(&mut self, root: Arc<Root>) {
        self.roots.insert(root.index, root);
    }

    pub fn remove(&mut self, index: Index) {
        self.roots.remove(&index);
    }

    pub fn root(&self, index: Index) -> Option<Arc<Root>> {
        self.roots.get(&index).cloned()
    }

    /// The index of the newest snapshot, or 0 if there is none.
    pub fn newest(&self) -> Index {
        self.roots.last_key_value().map_or(Index(0), |(index, _)| *index)
    }

    /// Whether a snapshot may be proposed now. The leader proposes one snapshot at a time. It backs
    /// off only while snapshots fail, because the writes to a full log wait meanwhile.
    pub fn can_request(&self, now: Nanos, is_space_exhausted: bool) -> bool {
        let is_failing = self.has_failed || is_space_exhausted;
        !self.is_requested && (!is_failing || now >= self.not_before)
    }

    /// Updates the cumulative size of the log. A decrease after a truncation is ignored.
    pub fn on_log_growth(&mut self, log_bytes: u64) {
        self.log_bytes = self.log_bytes.max(log_bytes);
    }

    /// Records the start of a checkpoint at `index`. During replay, `bytes_above` bytes of log may
    /// already follow it.
    pub fn on_started(&mut self, index: Index, bytes_above: u64) {
        self.is_checkpoint_requested = false;
        if self.log_positions.back().is_none_or(|(last, _)| *last < index) {
            self.log_positions.push_back((index, self.log_bytes.saturating_sub(bytes_above)));
        }
    }

    /// Marks a checkpoint as requested, and returns the log index that the new checkpoint must
    /// exceed. Returns `None` if a request is already pending.
    pub fn request_checkpoint_once(&mut self) -> Option<Index> {
        let last_started_index = self.log_positions.back().map_or(Index(0), |(index, _)| *index);
        (!std::mem::replace(&mut self.is_checkpoint_requested, true))
            .then_some(last_started_index.max(self.newest()))
    }

    /// Whether the log has grown enough since the last snapshot, so that another snapshot adds at
    /// most a third to the disk writes.
    pub fn is_due(&self, limits: &OrderLimits, unsaved_bytes: u64) -> bool {
        let last_size = self.roots.last_key_value().map_or(0, |(_, root)| root.total_bytes());
        // The deduction keeps the directory of a small state below 1.5 GB. The log can span two
        // intervals, because its base moves only when a majority has a checkpoint at least as new.
        let scaled_bytes =
            (LOG_TO_SNAPSHOT_RATIO * last_size).saturating_sub(limits.snapshot_bytes / 4 * 3);
        let threshold = limits.snapshot_bytes.max(scaled_bytes).min(limits.snapshot_bytes_max);
        let threshold = threshold.min(limits.replay_bytes.max(last_size));
        // Small batches are mostly padding. A checkpoint that recycles their segments then costs
        // less than new segments.
        let is_cheap = unsaved_bytes <= EARLY_CHECKPOINT_BYTES / 4;
        let threshold = if is_cheap {
            threshold.min(EARLY_CHECKPOINT_BYTES.max(last_size / 4))
        } else {
            threshold
        };
        self.log_bytes - self.log_positions.back().map_or(0, |&(_, bytes)| bytes) > threshold
    }

    /// Returns two snapshot indexes up to which the log may be compacted. The first applies while a
    /// member lags, and the second while a member fetches a snapshot.
    pub fn compaction_floors(&mut self, limits: &OrderLimits) -> (Index, Index) {
        while self.log_positions.len() > 1
            && self.log_bytes - self.log_positions[0].1 > limits.transfer_retained_bytes
        {
            self.log_positions.pop_front();
        }
        let oldest_within = |bytes: u64| {
            let fits = |&&(_, position): &&(Index, u64)| self.log_bytes - position <= bytes;
            let oldest = self.log_positions.iter().find(fits).or(self.log_positions.back());
            oldest.map_or(Index(0), |&(index, _)| index)
        };
        (oldest_within(limits.retained_bytes), oldest_within(limits.transfer_retained_bytes))
    }

    /// Records a pending move of the log's base. The `obsolete` snapshots are removed once the new
    /// base is durable.
    pub fn on_rebased(&mut self, base: Base, obsolete: Vec<Index>) {
        assert!(
            obsolete.iter().all(|index| *index < base.index),
            "a checkpoint at or above the base would be removed"
        );
        self.pending_rebases.push_back((base, obsolete));
    }

    pub fn is_rebasing(&self) -> bool {
        !self.pending_rebases.is_empty()
    }

    /// Called once `base` is durable in the superblock. Returns the oldest pending base that is now
    /// durable, with the snapshots that it makes obsolete.
    pub fn complete_rebase(&mut self, base: Index) -> Option<(Base, Vec<Index>)> {
        self.pending_rebases.front().filter(|(new_base, _)| new_base.index <= base)?;
        let (new_base, obsolete) = self.pending_rebases.pop_front()?;
        obsolete.iter().for_each(|index| self.remove(*index));
        Some((new_base, obsolete))
    }
}

#[cfg(test)]
mod tests {
    use quorate_wal::DiskSpace;

    use super::*;

    #[test]
    fn only_a_cheap_checkpoint_comes_early() {
        let tracker = SnapshotTracker::new(Vec::new(), 64 << 20);
        let limits = OrderLimits::from_params(&Default::default());
        assert!(tracker.is_due(&limits, 2 << 20) && !tracker.is_due(&limits, 30 << 20));
    }

    /// Checks that a small log is still half free when a snapshot becomes due. With less free
    /// space, the log on a 512 MB disk can fill up at peak load.
    #[test]
    fn a_small_log_is_half_free_when_a_snapshot_begins() {
        for (disk_limit, expected_ratio) in [(512 << 20, 0.5), (2 << 30, 0.5), (1 << 40, 0.625)] {
            let params = DiskSpace::for_new_directory(disk_limit).unwrap().params();
            let ratio = OrderLimits::from_params(&params).snapshot_bytes_max as f64
                / params.usable_bytes() as f64;
            assert!((ratio - expected_ratio).abs() < 0.01, "{disk_limit}: {ratio}");
        }
    }
}
