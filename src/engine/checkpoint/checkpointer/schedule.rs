//! Decides when the next checkpoint is due.

use quorate_base::{Index, Nanos};

use crate::CheckpointLimits;
use crate::message::StateProgress;

/// If records have at least this average size, a leaf holds very few of them, so a checkpoint
/// rewrites little unchanged data.
const LARGE_RECORD_BYTES: u64 = 700;
/// The disk bandwidth that checkpoints may always use.
const BASELINE_BYTES_PER_SEC: u64 = 16 << 20;

/// Under heavy load, the interval may be this multiple of `CheckpointLimits::log_bytes`.
const LONG_INTERVAL_FACTOR: u64 = 4;

#[derive(Default)]
pub struct Schedule {
    limits: CheckpointLimits,
    /// The apply stage's last report.
    pub progress: StateProgress,
    /// The log index of the newest checkpoint on disk.
    pub newest_index: Index,
    /// The log index of the checkpoint in progress, or 0.
    active_index: Index,
    /// When the newest checkpoint began or was loaded.
    pub started_at: Nanos,
    /// Whether a checkpoint is due because of an explicit request, a repair or a retry.
    pub is_requested: bool,
    /// Only a checkpoint after this index satisfies all requests.
    requested_after: Index,
    /// Whether a checkpoint is due because of the `CheckpointLimits` thresholds. Only such a
    /// checkpoint has a log allowance, which limits how much the log may grow while the checkpoint
    /// is written.
    is_frequent: bool,
    /// The earliest start of the next checkpoint, used to back off after a failure or a repair.
    not_before: Nanos,
    pub has_failed: bool,
}

impl Schedule {
    pub fn new(limits: CheckpointLimits) -> Schedule {
        Schedule { limits, ..Schedule::default() }
    }

    /// Records that a checkpoint at `index` is on disk. Another checkpoint at that index would
    /// overwrite its root file.
    pub fn on_disk(&mut self, index: Index) {
        self.newest_index = self.newest_index.max(index);
    }

    /// Requests a checkpoint, unless a checkpoint with an index greater than `newer_than` has
    /// already begun.
    pub fn request(&mut self, newer_than: Index) {
        if self.newest_index.max(self.active_index) <= newer_than {
            self.is_requested = true;
            self.requested_after = self.requested_after.max(newer_than);
            self.not_before = Nanos(0);
        }
    }

    pub fn on_progress(&mut self, now: Nanos, progress: StateProgress) {
        self.progress = progress;
        self.is_frequent =
            self.is_worthwhile(now) || self.has_memory_pressure() || self.has_too_many_leaves();
    }

    /// Whether a start would need too many random reads. A state that fits into memory does not
    /// need them, because its replay can read the whole checkpoint.
    fn has_too_many_leaves(&self) -> bool {
        self.progress.is_memory_low && self.progress.dirty.leaves >= self.limits.dirty_leaves_max
    }

    /// Ends the delay after a failed checkpoint, because the next attempt has more space.
    pub fn on_space_freed(&mut self) {
        if self.has_failed {
            self.not_before = Nanos(0);
        }
    }

    /// Whether a checkpoint is needed to free memory.
    pub fn has_memory_pressure(&self) -> bool {
        self.progress.is_memory_low && self.progress.dirty.bytes >= self.limits.dirty_bytes_max
    }

    /// Whether the log has grown quickly since the newest checkpoint began.
    pub fn is_load_heavy(&self, now: Nanos) -> bool {
        Nanos::for_bytes(self.progress.log_bytes, BASELINE_BYTES_PER_SEC)
            > now.since(self.started_at)
    }

    /// Whether replaying the log since the last checkpoint would slow down startup, and a
    /// checkpoint now is cheap. Scattered updates of small records in a large table make a
    /// checkpoint expensive, because it then writes many times the bytes of the log.
    fn is_worthwhile(&self, now: Nanos) -> bool {
        let StateProgress { log_bytes, dirty, table_size: (records, bytes), .. } = self.progress;
        let is_replay_slow =
            dirty.leaves >= self.limits.dirty_leaves_max || log_bytes >= self.limits.log_bytes;

        let baseline_bytes =
            now.since(self.started_at).as_millis().saturating_mul(BASELINE_BYTES_PER_SEC / 1000);
        let is_cheap = bytes >= records * LARGE_RECORD_BYTES
            || dirty.bytes <= (log_bytes / 2 * 3).min(bytes / 4).saturating_add(baseline_bytes);

        // A checkpoint writes each update twice, as a leaf and as history. If the tables are small,
        // a longer interval saves most of that, because each leaf changes several times in it.
        let long_interval_bytes = self.limits.log_bytes.saturating_mul(LONG_INTERVAL_FACTOR);
        let should_wait =
            bytes.max(log_bytes) < long_interval_bytes && dirty.bytes + log_bytes > baseline_bytes;

        bytes >= self.limits.large_state_bytes && is_replay_slow && is_cheap && !should_wait
    }

    /// When the next checkpoint may begin, or `Nanos::MAX` if none is due.
    pub fn due_at(&self) -> Nanos {
        match self.is_requested || self.is_frequent {
            true if self.has_memory_pressure() && !self.has_failed => Nanos(0),
            true => self.not_before,
            false => Nanos::MAX,
        }
    }

    /// Records the start of a checkpoint. Returns whether it is a frequent one.
    pub fn on_begun(&mut self, now: Nanos, index: Index) -> bool {
        self.active_index = index;
        self.started_at = now;
        self.is_requested = index <= self.requested_after;
        self.progress = StateProgress { log_bytes: 0, dirty: Default::default(), ..self.progress };
        std::mem::take(&mut self.is_frequent)
    }

    /// Requests another checkpoint after one that has written `written_bytes`. The delay is eight
    /// times the time that those writes would take at 256 MiB/s, but between 1 and 30 seconds.
    pub fn retry_later(&mut self, now: Nanos, written_bytes: u64) {
        let backoff = Nanos::for_bytes(8 * written_bytes, 256 << 20);
        self.not_before =
            now.plus(backoff.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000)));
        self.is_requested = true;
        self.active_index = Index(0);
    }
}

#[cfg(test)]
mod tests {
    use quorate_tables::table::DirtyStats;

    use super::*;

    #[test]
    fn a_state_above_the_memory_keeps_the_limit_on_changed_leaves() {
        let is_due = |is_memory_low| {
            let mut schedule = Schedule::new(CheckpointLimits::default());
            let progress = StateProgress {
                log_bytes: 10 << 20,
                dirty: DirtyStats { leaves: 50_000, bytes: 200 << 20 },
                table_size: (100 << 20, 10 << 30),
                is_memory_low,
                ..StateProgress::default()
            };
            schedule.on_progress(Nanos::from_millis(1000), progress);
            schedule.due_at() < Nanos::MAX
        };
        assert!(is_due(true) && !is_due(false));
    }

    #[test]
    fn small_tables_get_fewer_checkpoints_under_heavy_load() {
        for (table_mib, log_mib, seconds, is_due) in [
            (500, 300, 6, false),
            (500, 300, 60, true),
            (500, 1024, 20, true),
            (4000, 300, 6, true),
        ] {
            let mut schedule = Schedule::new(CheckpointLimits::default());
            let dirty = DirtyStats { leaves: 75_000, bytes: 300 << 20 };
            let table_size = (table_mib << 10, table_mib << 20);
            let progress = StateProgress {
                log_bytes: log_mib << 20,
                dirty,
                table_size,
                ..StateProgress::default()
            };
            schedule.on_progress(Nanos::from_millis(seconds * 1000), progress);
            assert_eq!(
                schedule.due_at() < Nanos::MAX,
                is_due,
                "{table_mib} MiB, {log_mib} MiB in {seconds} s"
            );
        }
    }
}
