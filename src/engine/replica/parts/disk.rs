//! The replica's view of its own disk.

use quorate_base::{Index, Nanos};

/// How much of the log is on this disk, and how much more fits.
///
/// The durable index is never below the base in the superblock. Above the base, it stops at the end
/// of the completed writes or before the first damaged slot. At most one truncation is in progress.
#[derive(Clone, Debug)]
pub struct DiskState {
    durable_index: Index,
    /// The end of the completed writes, regardless of damaged slots.
    written_index: Index,
    /// The base in the superblock. A newer base covers missing batches only once the superblock
    /// records it.
    base: Index,
    /// The index after which the WAL stage is truncating the log.
    truncate_after: Option<Index>,
    capacity_bytes: u64,
    is_full: bool,
    /// Set only while the log is full and has rejected a batch.
    rejection: Option<Rejection>,
}

#[derive(Clone, Copy, Debug)]
struct Rejection {
    /// When the full log first rejected a batch.
    since: Nanos,
    /// When this node last requested a snapshot to replace the log.
    requested_at: Nanos,
}

impl DiskState {
    /// Creates the state of a disk whose log runs from `base` to `last`, and is intact below
    /// `first_missing`.
    pub fn recover(base: Index, last: Index, first_missing: Option<Index>) -> DiskState {
        let durable_index = first_missing.map_or(last, Index::prev);
        DiskState {
            durable_index,
            written_index: last,
            base,
            truncate_after: None,
            capacity_bytes: u64::MAX,
            is_full: false,
            rejection: None,
        }
    }

    /// Every batch up to this index is durable.
    pub fn durable(&self) -> Index {
        self.durable_index
    }

    pub fn written(&self) -> Index {
        self.written_index
    }

    pub fn base(&self) -> Index {
        self.base
    }

    /// Whether the WAL stage is truncating the log. No batch may be appended meanwhile.
    pub fn is_truncating(&self) -> bool {
        self.truncate_after.is_some()
    }

    /// Recomputes the durable index. `first_missing` is the first slot that is damaged or still
    /// being repaired. Returns true if the index has advanced.
    pub fn update(&mut self, first_missing: Option<Index>) -> bool {
        let previous_index = self.durable_index;
        let intact_index = first_missing.map_or(self.written_index, Index::prev);
        self.durable_index = intact_index.min(self.written_index).max(self.base);
        self.durable_index > previous_index
    }

    pub fn on_written(&mut self, up_to: Index) {
        // A write that completed before the truncation began may cover batches that are now being
        // removed.
        let up_to = self.truncate_after.map_or(up_to, |after| up_to.min(after));
        self.written_index = self.written_index.max(up_to);
    }

    /// Records that the superblock contains `base`. Returns true if the base has advanced.
    pub fn on_base_saved(&mut self, base: Index) -> bool {
        let is_new = base > self.base;
        if is_new {
            self.base = base;
            self.written_index = self.written_index.max(base);
        }
        is_new
    }

    pub fn begin_truncate(&mut self, after: Index) {
        assert_eq!(
            self.truncate_after, None,
            "a second truncation began before the first had ended"
        );
        assert!(
            after >= self.base,
            "the log is truncated after {after}, below the durable base {}",
            self.base
        );

        self.written_index = self.written_index.min(after);
        self.truncate_after = Some(after);
    }

    pub fn end_truncate(&mut self, after: Index) {
        assert_eq!(
            self.truncate_after,
            Some(after),
            "the WAL stage completed a truncation that is not in progress"
        );
        self.truncate_after = None;
    }

    /// Records that the WAL stage has started an empty log after the snapshot at `base`.
    pub fn on_log_reset(&mut self, base: Index) {
        assert!(
            base >= self.base,
            "a log reset lowers the durable base from {} to {base}",
            self.base
        );
        self.durable_index = base;
        self.written_index = base;
        self.base = base;
    }

    // Free space.

    /// The largest state that fits on this disk, in bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity_bytes
    }

    pub fn set_capacity(&mut self, bytes: u64) {
        self.capacity_bytes = bytes;
    }

    /// Whether the log has no spare segment. A full log accepts only batches that help to free
    /// space.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    pub fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
        self.rejection = self.rejection.filter(|_| is_full);
    }

    /// Records that a batch does not fit into the full log. Returns for how long the log has been
    /// rejecting batches.
    pub fn reject_batch(&mut self, now: Nanos) -> Nanos {
        let rejection = self.rejection.get_or_insert(Rejection { since: now, requested_at: now });
        now.since(rejection.since)
    }

    /// Returns true once per `interval` while batches are being rejected.
    pub fn should_request_snapshot(&mut self, now: Nanos, interval: Nanos) -> bool {
        let Some(rejection) = &mut self.rejection else { return false };
        let is_due = now.since(rejection.requested_at) > interval;
        if is_due {
            rejection.requested_at = now;
        }
        is_due
    }
}
