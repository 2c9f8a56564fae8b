//! Tracks this node's checkpoints, which the replica calls snapshots. Decides when the next
//! checkpoint is due, and how much log is retained below the checkpoints.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_checkpoint::message::CheckpointIn;
use quorate_replica::Replica;
use quorate_wal::flag;
use quorate_wal::message::{Base, WalIn};
use quorate_wal::pages::Root;

use super::channels::Channels;
use super::limits::OrderLimits;

/// The next snapshot is due when the log has grown by this multiple of the last snapshot's size.
const LOG_TO_SNAPSHOT_RATIO: u64 = 6;
/// The growth of the log after which a cheap checkpoint is due.
const EARLY_CHECKPOINT_BYTES: u64 = 48 << 20;

/// At most one checkpoint is requested at a time, and at most one is proposed. The log and the
/// checkpoints below a new base are released only after that base is durable.
#[derive(Debug, Default)]
pub struct SnapshotTracker {
    /// The roots of the sealed checkpoints, by index.
    roots: BTreeMap<Index, Arc<Root>>,
    /// The end of the durable log.
    log_end: LogPosition,
    /// Where the recent snapshots began, oldest first.
    log_positions: VecDeque<LogPosition>,
    /// Whether a checkpoint was requested from the checkpoint stage and has not started yet.
    is_checkpoint_requested: bool,
    /// Leader only: whether a snapshot was proposed and has neither completed nor failed.
    is_proposed: bool,
    /// Whether this node's last checkpoint has failed.
    has_failed: bool,
    /// The earliest time to propose the next snapshot while snapshots fail, here or on a majority.
    not_before: Nanos,
    /// New bases that are not yet durable in the superblock, oldest first.
    pending_rebases: VecDeque<Rebase>,
}

#[derive(Clone, Copy, Debug, Default)]
struct LogPosition {
    index: Index,
    /// The cumulative bytes of log up to `index`, as counted by the WAL stage.
    log_bytes: u64,
}

/// The size of a part of the log. Its bytes take disk space, and its batches take memory.
#[derive(Clone, Copy, Debug)]
struct LogSize {
    bytes: u64,
    batches: u64,
}

impl LogSize {
    fn exceeds(self, limit: LogSize) -> bool {
        self.bytes > limit.bytes || self.batches > limit.batches
    }
}

#[derive(Debug)]
struct Rebase {
    base: Index,
    /// The snapshots that the new base makes obsolete.
    obsolete: Vec<Index>,
}

/// The snapshot indexes up to which the log may be compacted.
pub struct CompactionFloors {
    /// Applies while a member lags.
    pub lagging: Index,
    /// Applies while a member fetches a snapshot.
    pub transfer: Index,
}

impl SnapshotTracker {
    /// Creates a tracker for a log that ends at `last_index`, and has `log_bytes` above its base.
    pub fn new(
        checkpoints: &[(Base, Arc<Root>)],
        last_index: Index,
        log_bytes: u64,
    ) -> SnapshotTracker {
        let roots = checkpoints.iter().map(|(base, root)| (base.index, root.clone())).collect();
        let log_end = LogPosition { index: last_index, log_bytes };
        SnapshotTracker { roots, log_end, ..SnapshotTracker::default() }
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

    // This node's checkpoints.

    /// Updates the cumulative size of the log. A decrease after a truncation is ignored.
    pub fn on_log_growth(&mut self, index: Index, log_bytes: u64) {
        self.log_end = LogPosition { index, log_bytes: self.log_end.log_bytes.max(log_bytes) };
    }

    pub fn request_checkpoint_if_due(
        &mut self,
        limits: &OrderLimits,
        unsaved_bytes: u64,
        channels: &mut Channels,
    ) {
        if self.is_checkpoint_requested || !self.is_due(limits, unsaved_bytes) {
            return;
        }

        self.is_checkpoint_requested = true;
        let newer_than = self.last_index();
        channels.send_to_checkpoint(CheckpointIn::Checkpoint { newer_than });
    }

    /// Whether the log has grown enough since the last snapshot, so that another snapshot adds at
    /// most a third to the disk writes. A long log of small batches needs one earlier, to free
    /// memory.
    fn is_due(&self, limits: &OrderLimits, unsaved_bytes: u64) -> bool {
        let last_size = self.roots.last_key_value().map_or(0, |(_, root)| root.total_bytes());

        // The deduction keeps the directory of a small state below 1.5 GB. The log can span two
        // intervals, because its base moves only when a majority has a checkpoint at least as new.
        let scaled_bytes =
            (LOG_TO_SNAPSHOT_RATIO * last_size).saturating_sub(limits.snapshot_bytes / 4 * 3);
        let max_bytes = limits.snapshot_bytes_max.min(limits.replay_bytes.max(last_size));
        let mut threshold = limits.snapshot_bytes.max(scaled_bytes).min(max_bytes);

        // Small batches are mostly padding. A checkpoint that recycles their segments then costs
        // less than new segments.
        let is_cheap = unsaved_bytes <= EARLY_CHECKPOINT_BYTES / 4;
        if is_cheap {
            threshold = threshold.min(EARLY_CHECKPOINT_BYTES.max(last_size / 4));
        }

        let interval = LogSize { bytes: threshold, batches: limits.log_batches_max / 8 };
        let last = LogPosition { index: self.last_index(), ..self.last_start() };
        self.growth_since(last).exceeds(interval)
    }

    /// The index of the newest snapshot that exists or has begun.
    fn last_index(&self) -> Index {
        self.last_start().index.max(self.newest())
    }

    fn last_start(&self) -> LogPosition {
        self.log_positions.back().copied().unwrap_or_default()
    }

    fn growth_since(&self, position: LogPosition) -> LogSize {
        LogSize {
            bytes: self.log_end.log_bytes - position.log_bytes,
            batches: self.log_end.index.0.saturating_sub(position.index.0),
        }
    }

    /// Records the start of a checkpoint at `index`. During replay, `bytes_above` bytes of log may
    /// already follow it.
    pub fn on_started(&mut self, index: Index, bytes_above: u64) {
        self.is_checkpoint_requested = false;
        if self.log_positions.back().is_none_or(|last| last.index < index) {
            let log_bytes = self.log_end.log_bytes.saturating_sub(bytes_above);
            self.log_positions.push_back(LogPosition { index, log_bytes });
        }
    }

    pub fn on_saved(&mut self, root: Arc<Root>) {
        self.add(root);
        self.is_proposed = false;
        self.has_failed = false;
    }

    pub fn on_failed(&mut self, retry_at: Nanos) {
        self.is_proposed = false;
        self.has_failed = true;
        self.back_off(retry_at);
    }

    // Snapshots that the leader asks all members for.

    /// Whether a batch that asks all members for a snapshot can free space in the log. The log is
    /// recycled only up to a snapshot that a majority has, so this node's own snapshot of the last
    /// batch may not be enough.
    pub fn could_free_log(&self, replica: &Replica) -> bool {
        let last_index = replica.last_index();
        let last_header = replica.log().header(last_index);
        let were_members_asked =
            last_header.is_some_and(|header| header.flags & flag::SNAPSHOT != 0);

        !self.roots.contains_key(&last_index)
            || replica.recyclable() < last_index && !were_members_asked
    }

    /// Whether a snapshot may be proposed now. The leader proposes one snapshot at a time. It backs
    /// off only while snapshots fail, because the writes to a full log wait meanwhile.
    pub fn can_propose(&self, now: Nanos, is_space_exhausted: bool) -> bool {
        let is_failing = self.has_failed || is_space_exhausted;
        !self.is_proposed && (!is_failing || now >= self.not_before)
    }

    pub fn on_proposed(&mut self) {
        self.is_proposed = true;
    }

    pub fn is_proposed(&self) -> bool {
        self.is_proposed
    }

    /// Allows a new proposal, because that of an earlier epoch may have been lost.
    pub fn forget_proposal(&mut self) {
        self.is_proposed = false;
    }

    /// Delays the next proposal, if snapshots are still failing by then.
    pub fn back_off(&mut self, until: Nanos) {
        self.not_before = until;
    }

    // Compaction of the log.

    pub fn compaction_floors(&mut self, limits: &OrderLimits) -> CompactionFloors {
        let batches = limits.log_batches_max;
        let for_lagging = LogSize { bytes: limits.retained_bytes, batches: batches / 2 };
        let for_transfer = LogSize { bytes: limits.transfer_retained_bytes, batches };

        while self.log_positions.len() > 1
            && self.growth_since(self.log_positions[0]).exceeds(for_transfer)
        {
            self.log_positions.pop_front();
        }

        CompactionFloors {
            lagging: self.oldest_within(for_lagging),
            transfer: self.oldest_within(for_transfer),
        }
    }

    /// The oldest snapshot that at most `limit` of log follows, or else the newest one.
    fn oldest_within(&self, limit: LogSize) -> Index {
        let mut positions = self.log_positions.iter().copied();
        let oldest = positions.find(|position| !self.growth_since(*position).exceeds(limit));
        oldest.unwrap_or(self.last_start()).index
    }

    /// Records a pending move of the log's base. The `obsolete` snapshots are removed once the new
    /// base is durable.
    pub fn on_rebased(&mut self, base: Base, obsolete: Vec<Index>) {
        assert!(
            obsolete.iter().all(|index| *index < base.index),
            "a checkpoint at or above the base would be removed"
        );
        self.pending_rebases.push_back(Rebase { base: base.index, obsolete });
    }

    pub fn is_rebasing(&self) -> bool {
        !self.pending_rebases.is_empty()
    }

    /// Removes the log and the snapshots below `durable_base`. This is safe only once that base is
    /// durable in the superblock.
    pub fn recycle(&mut self, durable_base: Index, channels: &mut Channels) {
        while self.pending_rebases.front().is_some_and(|rebase| rebase.base <= durable_base)
            && let Some(rebase) = self.pending_rebases.pop_front()
        {
            channels.send_to_wal(WalIn::Recycle { below: rebase.base.next() });
            for index in rebase.obsolete {
                self.remove(index);
                channels.send_to_checkpoint(CheckpointIn::RemoveRoot(index));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_wal::DiskSpace;

    use super::*;

    #[test]
    fn only_a_cheap_checkpoint_comes_early() {
        let tracker = SnapshotTracker::new(&[], Index(100), 64 << 20);
        let limits = OrderLimits::from_params(&Default::default());
        assert!(tracker.is_due(&limits, 2 << 20) && !tracker.is_due(&limits, 30 << 20));
    }

    #[test]
    fn the_memory_limits_the_number_of_batches_in_the_log() {
        let limits = OrderLimits { log_batches_max: 800, ..OrderLimits::default() };
        let mut tracker = SnapshotTracker::new(&[], Index(0), 0);
        for index in (1..=2000).map(Index) {
            tracker.on_log_growth(index, index.0 << 13);
            if tracker.is_due(&limits, 30 << 20) {
                tracker.on_started(index, 0);
            }
        }

        assert_eq!(tracker.last_start().index, Index(19 * 101));
        let floors = tracker.compaction_floors(&limits);
        assert_eq!((floors.lagging, floors.transfer), (Index(16 * 101), Index(12 * 101)));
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
