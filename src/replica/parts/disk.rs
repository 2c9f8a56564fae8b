//! The replica's view of its own disk: how much of the log is durable, when to write the superblock, and free space.

use quorate_base::{BootCount, Incarnation, Index, Nanos};

/// How much of the log is on this disk.
///
/// The durable index is never below the base in the superblock. Above the base, it passes neither the end of the completed
/// writes nor a damaged slot. At most one cut is in progress.
#[derive(Clone, Debug)]
pub struct Disk {
    durable: Index,
    /// The end of the completed writes, regardless of damaged slots.
    written: Index,
    /// The base in the superblock. A newer base makes up for missing batches only once the superblock names it.
    base: Index,
    cutting: Option<Index>,
}

impl Disk {
    /// A disk whose log runs from `base` to `last`, and is intact below `first_missing`.
    pub fn recover(base: Index, last: Index, first_missing: Option<Index>) -> Disk {
        Disk { durable: first_missing.map_or(last, Index::prev), written: last, base, cutting: None }
    }

    /// Every batch up to this index is durable.
    pub fn durable(&self) -> Index {
        self.durable
    }

    pub fn written(&self) -> Index {
        self.written
    }

    pub fn base(&self) -> Index {
        self.base
    }

    /// Whether the store is cutting the log. No batch may be appended meanwhile.
    pub fn is_cutting(&self) -> bool {
        self.cutting.is_some()
    }

    /// Recomputes the durable index. `first_missing` is the first slot that is damaged or still being repaired. Returns true
    /// if the index has advanced.
    pub fn update(&mut self, first_missing: Option<Index>) -> bool {
        let before = self.durable;
        self.durable = first_missing.map_or(self.written, |bad| bad.prev().min(self.written)).max(self.base);
        self.durable > before
    }

    pub fn on_written(&mut self, upto: Index) {
        // A report from before a cut may include batches that the cut removes.
        self.written = self.written.max(self.cutting.map_or(upto, |after| upto.min(after)));
    }

    /// The superblock now names `base`. Returns true if that base is new.
    pub fn on_base_marked(&mut self, base: Index) -> bool {
        let is_new = base > self.base;
        if is_new {
            (self.base, self.written) = (base, self.written.max(base));
        }
        is_new
    }

    pub fn begin_cut(&mut self, after: Index) {
        self.written = self.written.min(after);
        self.cutting = Some(after);
    }

    pub fn end_cut(&mut self, after: Index) {
        assert_eq!(self.cutting, Some(after), "the store completed a cut that is not in progress");
        self.cutting = None;
    }

    /// The journal has started an empty log above the snapshot at `base`.
    pub fn on_restarted(&mut self, base: Index) {
        (self.durable, self.written, self.base) = (base, base, base);
    }
}

/// Tracks whether the superblock needs a write, and holds those of its values that are constant during a boot.
#[derive(Clone, Debug)]
pub struct Superblock {
    incarnation: Incarnation,
    boot: BootCount,
    /// The index of the configuration in the last write.
    config_at: Index,
    dirty: bool,
}

impl Superblock {
    pub fn new(incarnation: Incarnation, boot: BootCount, config_at: Index) -> Superblock {
        Superblock { incarnation, boot, config_at, dirty: false }
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    pub fn boot(&self) -> BootCount {
        self.boot
    }

    pub fn is_dirty(&self) -> bool {
        self.dirty
    }

    pub fn set_dirty(&mut self) {
        self.dirty = true;
    }

    /// Requests a write unless an earlier one already included the configuration at this index.
    pub fn require_config(&mut self, at: Index) {
        self.dirty |= at > self.config_at;
    }

    pub fn begin_write(&mut self, config_at: Index) {
        (self.dirty, self.config_at) = (false, config_at);
    }
}

/// Free space on this disk. The timers for refused batches run only while the log is full.
#[derive(Clone, Debug)]
pub struct Space {
    capacity: u64,
    full: bool,
    /// When the first batch was refused, and when a snapshot was last requested instead.
    refusing: Option<(Nanos, Nanos)>,
}

impl Space {
    pub fn unlimited() -> Space {
        Space { capacity: u64::MAX, full: false, refusing: None }
    }

    /// How many bytes of state this disk has room for.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    pub fn set_capacity(&mut self, bytes: u64) {
        self.capacity = bytes;
    }

    /// Whether the log has no spare segment. A full log accepts only batches that help to free space.
    pub fn is_full(&self) -> bool {
        self.full
    }

    pub fn set_full(&mut self, full: bool) {
        self.full = full;
        self.refusing = self.refusing.filter(|_| full);
    }

    /// Records that a batch does not fit. Returns for how long batches have been refused.
    pub fn refuse_batch(&mut self, now: Nanos) -> Nanos {
        now.since(self.refusing.get_or_insert((now, now)).0)
    }

    /// Returns true once per `interval` while batches are refused.
    pub fn should_request_snapshot(&mut self, now: Nanos, interval: Nanos) -> bool {
        match &mut self.refusing {
            Some((_, requested)) if now.since(*requested) > interval => {
                *requested = now;
                true
            }
            _ => false,
        }
    }
}
