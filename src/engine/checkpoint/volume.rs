//! Statistics of the data directory, which any thread may read. The runtime measures the file
//! system every few seconds, and the checkpoint stage reports on checkpoints.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_base::Nanos;
use quorate_observe::{Buckets, Counter, IoPacer, counters};
use quorate_tables::loss::{LostRange, ReadError};
use quorate_tables::table::LeafRequest;
use quorate_wal::pages::Root;

/// The maximum bytes of repaired leaves that are kept for other readers, not counting the newest
/// leaf.
const REPAIRED_BYTES_MAX: usize = 8 << 20;
const REPAIRED_LEAVES_MAX: usize = 1024;
/// A step of a checkpoint takes about an eighth of this time.
const STEP_INTERVAL: Nanos = Nanos(2_000_000);

counters! {
    /// The progress of checkpoints. Each counter is updated by either the checkpoint stage or the
    /// apply stage.
    CheckpointCounters {
        /// Checkpoints that this process has completed.
        completed: Total,
        /// Checkpoints that were abandoned, for example because the disk was full.
        abandoned: Total,
        /// Bytes that checkpoints have written.
        written_bytes: Total,
        /// Expected size of the checkpoint that is being written; 0 if there is none.
        running_bytes: Gauge,
        /// Bytes that the checkpoint in progress has written to disk.
        running_done_bytes: Gauge,
        /// Pages of records (leaves) that have changed since the last checkpoint began.
        changed_leaves: Gauge,
        /// Size of the leaves that have changed since the last checkpoint began.
        changed_bytes: Gauge,
        /// Space that the newest checkpoint uses in the page files.
        used_bytes: Gauge,
        /// Damaged extents (256 KiB each) of the newest checkpoint that have yet to be rewritten.
        damaged_extents: Gauge,
        /// Unreadable leaves that are waiting for repair from a peer.
        damaged_leaves: Gauge,
        /// Key ranges of which no member has an intact copy.
        lost_ranges: Gauge,
        /// Damaged leaves that were repaired with a peer's records.
        repaired_leaves: Total,
        /// Bytes that peers have sent for repairs.
        repair_bytes: Total,
        /// Bytes that the background check of the page files has read.
        scrubbed_bytes: Total,
        /// Bytes of state that were sent to members that had fallen behind.
        sent_bytes: Total,
        /// Bytes of state that this node has received from peers.
        received_bytes: Total,
        /// Deltas that did not reproduce the peer's state, which forced a full state transfer.
        failed_deltas: Total,
        /// The memory budget of this process.
        memory_budget_bytes: Gauge,
        /// The memory that this process has allocated.
        memory_used_bytes: Gauge,
        /// Leaves that are on disk only.
        disk_only_leaves: Gauge,
        /// Bytes of history that are on disk only.
        disk_only_history_bytes: Gauge,
        /// Leaves that were read from disk asynchronously, before their use.
        leaf_reads: Total,
        /// Leaves that were dropped from memory.
        evicted_leaves: Total,
        /// Changed leaves that were moved to a temporary file, because a batch exceeded the memory.
        spilled_leaves: Total,
        /// Blocking reads of leaves, mostly for long lists and backups.
        blocking_reads: Total,
        /// Commands that caused a blocking read although all their leaves should have been
        /// prefetched.
        prefetch_misses: Total,
    }
}

#[derive(Debug, Default)]
pub struct VolumeStats {
    /// The size limit of the data directory, in bytes.
    pub disk_limit: Counter,
    pub used_bytes: Counter,
    /// The size of the page files, without their known holes.
    pub page_bytes: Counter,
    /// The space that `--disk` leaves for the page files plus `IoPacer::created_bytes`, or 0
    /// without that limit. A new segment thus counts before the directory is measured again.
    pub page_limit: Counter,
    /// 1 from the moment that a checkpoint lacks space until one succeeds. The node gives up its
    /// older checkpoints meanwhile.
    pub lacks_page_space: Counter,
    /// The size in bytes of the largest state that fits within `disk_limit`.
    pub state_limit: Counter,
    /// The size of the temporary files, which share `page_limit` with the page files.
    pub spill_bytes: AtomicU64,
    /// The number of other members.
    pub peer_count: Counter,
    pub connected_peer_count: Counter,
    /// The index after which the log begins.
    pub log_base: Counter,
    /// The index up to which this node can bring its state without help. It is 0 if the node has no
    /// state.
    pub reachable_index: Counter,
    /// The position of the command that is being applied. The index is 0 between commands, and
    /// while nothing is evicted.
    pub command_index: Counter,
    pub command_offset: Counter,
    /// 1 while the apply stage waits, because memory is used up and no checkpoint can free any.
    pub is_out_of_memory: Counter,
    /// 1 while the node exceeds its memory budget although it has evicted all that it can.
    pub is_memory_full: Counter,
    /// An estimate of the long keys that the next checkpoint will add to its index in memory.
    pub unindexed_key_bytes: Counter,
    pub checkpoints: CheckpointCounters,
    pub pacer: Arc<IoPacer>,
    pub checkpoint_times: Arc<Buckets>,
    /// The bytes of all batches that this process has applied.
    pub log_bytes: Counter,
    /// The changed leaves and the new history, which the next checkpoint must write.
    pub unsaved_bytes: Counter,
    /// 1 while the state of a peer is being received.
    pub is_receiving: Counter,
    /// The number of blocking reads of leaves from disk. It is an atomic instead of a `Counter`,
    /// because several threads write it.
    pub blocking_reads: AtomicU64,
    /// Whether `DamagedLeaves::reported` has entries.
    pub has_damage_reports: AtomicBool,
    damage: Mutex<DamagedLeaves>,
}

/// Information about damaged leaves, shared between the checkpoint stage and other threads.
#[derive(Debug, Default)]
pub struct DamagedLeaves {
    /// The locations of the first few leaves that await repair.
    pub locations: Vec<String>,
    /// Leaves that blocking reads have found damaged, each with its checkpoint.
    pub reported: Vec<(Arc<Root>, LeafRequest)>,
    /// The reported leaves whose repair has not ended.
    pending: Vec<LeafRequest>,
    /// The reported leaves for which no copy was found. The flag is set if the records are damaged
    /// on all members.
    pub(crate) failed: Vec<(LeafRequest, bool)>,
    pub lost_ranges: Vec<LostRange>,
    /// The most recently repaired leaves. Read views need these copies, because they still refer to
    /// the damaged locations.
    repaired: VecDeque<(LeafRequest, Vec<u8>)>,
}

impl DamagedLeaves {
    pub(crate) fn find_repaired(&self, leaf: LeafRequest) -> Option<Vec<u8>> {
        self.repaired.iter().find(|(other, _)| *other == leaf).map(|(_, bytes)| bytes.clone())
    }

    pub(crate) fn add_repaired(&mut self, leaf: LeafRequest, bytes: Vec<u8>) {
        self.repaired.truncate(REPAIRED_LEAVES_MAX);
        while self.repaired.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > REPAIRED_BYTES_MAX
        {
            self.repaired.pop_back();
        }

        self.repaired.push_front((leaf, bytes));
        self.failed.retain(|(other, _)| *other != leaf);
    }

    pub(crate) fn end_report(&mut self, leaf: LeafRequest, is_repaired: bool, is_lost: bool) {
        self.pending.retain(|other| *other != leaf);
        self.failed.extend((!is_repaired).then_some((leaf, is_lost)));
    }
}

impl VolumeStats {
    /// Creates statistics in which the size of the state is unlimited until the first measurement.
    pub fn unlimited() -> Arc<VolumeStats> {
        let volume = VolumeStats::default();
        volume.state_limit.set(u64::MAX);
        Arc::new(volume)
    }

    /// When a checkpoint that has time to spare may take its next step. Without pauses, the steps
    /// would keep a core busy, and each request would wait for several of them.
    pub fn next_step_at(&self, now: Nanos, last_step_at: Nanos) -> Nanos {
        last_step_at.plus(self.pacer.pause_after(now, STEP_INTERVAL))
    }

    /// Whether `--disk` lets the page files grow to `bytes`.
    pub(crate) fn fits_pages(&self, bytes: u64) -> bool {
        let limit = self.page_limit.read();
        let spill_bytes = self.spill_bytes.load(Ordering::Relaxed);
        let created_bytes = self.pacer.created_bytes.load(Ordering::Relaxed);
        limit == 0 || bytes + spill_bytes + created_bytes <= limit
    }

    /// Whether the directory has used more than half of its limit. Pages and spill files count
    /// before the next measurement.
    pub(crate) fn is_space_short(&self) -> bool {
        let limit = self.disk_limit.read();
        let spill_bytes = self.spill_bytes.load(Ordering::Relaxed);
        limit > 0 && self.used_bytes.read().max(self.page_bytes.read() + spill_bytes) > limit / 2
    }

    /// The size that a checkpoint should keep, with its garbage. The rest of the page files is
    /// reserved for receiving a peer's state or rewriting the whole state.
    pub(crate) fn checkpoint_max(&self) -> u64 {
        (self.state_limit.read() / 6).saturating_mul(7)
    }

    /// See `LeafReader::repair`.
    pub(crate) fn poll_repair(
        &self,
        root: &Arc<Root>,
        leaf: LeafRequest,
    ) -> Option<Result<Vec<u8>, ReadError>> {
        let mut damage = self.damage();
        if let Some(bytes) = damage.find_repaired(leaf) {
            return Some(Ok(bytes));
        }

        let checksum = leaf.leaf_ref.location.checksum;
        if let Some(range) = damage.lost_ranges.iter().find(|range| range.checksum == checksum) {
            return Some(Err(ReadError::Lost(Some(range.clone().into()))));
        }
        if let Some((_, is_lost)) = damage.failed.iter().find(|(other, _)| *other == leaf) {
            return is_lost.then_some(Err(ReadError::Lost(None)));
        }

        if !damage.pending.contains(&leaf) {
            damage.pending.push(leaf);
            damage.reported.push((root.clone(), leaf));
            self.has_damage_reports.store(true, Ordering::Release);
        }
        Some(Err(ReadError::Repairing))
    }

    pub fn damage(&self) -> MutexGuard<'_, DamagedLeaves> {
        self.damage.lock().expect("no holder of this lock can panic")
    }
}
