//! Checkpoint handling in the apply stage. `quorate_state::checkpoint` defines the format.
//!
//! [`Checkpointer`] decides when to write a checkpoint, and passes its extents to the store stage. [`CheckpointLoader`] opens a
//! checkpoint, and [`load`] is the blocking equivalent for tools. [`Pager`] reads evicted leaves, and [`LeafRepairer`] repairs
//! damaged leaves. [`CheckpointSender`] and [`CheckpointReceiver`] transfer a checkpoint to a peer. [`Conversion`] writes
//! a checkpoint from a snapshot.
//!
//! To the replica, a checkpoint is a snapshot at some index. Each node chooses these indexes itself.

mod checkpointer;
mod convert;
mod loader;
mod pager;
mod reads;
mod repair;
mod transfers;

use std::sync::Arc;

pub use checkpointer::Checkpointer;
pub use convert::{Conversion, ConvertError, replace_snapshot_file};
pub use loader::{CheckpointLoader, LoadError, LoadedCheckpoint, load};
pub use pager::{Pager, Waiter};
use quorate_base::Nanos;
use quorate_base::ports::PageReader;
use quorate_observe::counters;
pub use repair::LeafRepairer;
pub use transfers::{CheckpointReceiver, CheckpointSender};

use crate::volume::VolumeStats;

/// The memory budget of the state, and the thresholds that trigger frequent checkpoints. Below these thresholds, checkpoints
/// follow the growth of the log (`OrderLimits::snapshot_bytes`).
#[derive(Clone, Copy, Debug)]
pub struct CheckpointLimits {
    /// A state below this size is loaded in full at startup, so frequent checkpoints would gain little.
    pub large_state_bytes: u64,
    /// A checkpoint is due at this many dirty leaves, because each costs a random read during crash recovery.
    pub dirty_leaves_max: u64,
    /// A checkpoint is also due after this many bytes of log.
    pub log_bytes: u64,
    /// The bytes of log that may be appended while a frequent checkpoint is written.
    pub log_allowance_bytes: u64,
    /// For this long after startup, leaves are read only on demand. Without the delay, the simulator's small states would be
    /// fully loaded before most commands arrive.
    pub preload_delay: Nanos,
    /// Leaves are evicted while `memory_used` returns more than this.
    pub memory_budget: u64,
    /// The bytes that this process has allocated.
    pub memory_used: fn() -> u64,
    /// When memory is low, a checkpoint is due at this many bytes of dirty leaves, because dirty leaves cannot be evicted.
    pub dirty_bytes_max: u64,
    /// The minimum duration of one scrubber pass over all extents.
    pub scrub_period: Nanos,
    /// How long clients may wait for the repair of a leaf before the node restarts to fall back to another checkpoint.
    pub repair_timeout: Nanos,
    /// Blocks the thread of a reader that waits for a repair.
    pub sleep: fn(Nanos),
}

impl CheckpointLimits {
    /// The bytes in use beyond `memory_budget`.
    pub fn excess_bytes(&self) -> u64 {
        (self.memory_used)().saturating_sub(self.memory_budget)
    }

    /// Whether tables and history of this size fit in memory, with their inner nodes and the index.
    pub fn fits_in_memory(&self, bytes: u64) -> bool {
        bytes + bytes / 4 < self.memory_budget
    }
}

impl Default for CheckpointLimits {
    fn default() -> CheckpointLimits {
        CheckpointLimits {
            large_state_bytes: 256 << 20,
            dirty_leaves_max: 50_000,
            log_bytes: 256 << 20,
            log_allowance_bytes: 64 << 20,
            preload_delay: Nanos(0),
            memory_budget: u64::MAX,
            memory_used: || 0,
            dirty_bytes_max: u64::MAX / 4,
            scrub_period: Nanos::from_millis(600_000),
            repair_timeout: Nanos::from_millis(5_000),
            sleep: |_| {},
        }
    }
}

/// The apply stage's settings and shared handles for checkpoints.
#[derive(Clone)]
pub struct CheckpointConfig {
    pub limits: CheckpointLimits,
    pub extent_bytes: u64,
    pub volume: Arc<VolumeStats>,
    pub reader: Option<Arc<dyn PageReader>>,
}

impl Default for CheckpointConfig {
    fn default() -> CheckpointConfig {
        let (limits, extent_bytes) = (CheckpointLimits::default(), quorate_journal::pages::EXTENT_MAX);
        CheckpointConfig { limits, extent_bytes, volume: Arc::default(), reader: None }
    }
}

counters! {
    /// The progress of checkpoints. The apply stage updates these.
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
        /// Damaged leaves that were repaired with a peer's records.
        repaired_leaves: Total,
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
        /// Leaves that were read from disk asynchronously, before their use.
        leaf_reads: Total,
        /// Leaves that were dropped from memory.
        evicted_leaves: Total,
        /// Blocking reads of leaves, mostly for long lists and backups.
        blocking_reads: Total,
        /// Commands that caused a blocking read although all their leaves should have been prefetched.
        prefetch_misses: Total,
    }
}

/// Allocates ids for the apply stage's page file reads. Ids are never reused, so a late response cannot match a newer read.
#[derive(Debug, Default)]
pub struct RequestIds(u64);

impl RequestIds {
    fn next(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }
}
