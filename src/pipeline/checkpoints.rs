//! Checkpoints in the apply stage, from feature level 3 on. `quorate_state::checkpoint` has their format.
//!
//! [`Checkpointer`] decides when to write one, and passes its strips to the store. [`Restoring`] opens one, and [`load`] does
//! that for the tools. [`Pager`] reads the leaves that are on disk only, and [`Mending`] repairs damaged ones. [`Giver`] and
//! [`Receiver`] bring a checkpoint to a peer.
//!
//! To the replica, a checkpoint is a snapshot at some index. Each node chooses these indexes itself.

mod mending;
mod pager;
mod reads;
mod restoring;
mod saving;
mod transfers;

use std::sync::Arc;

pub use mending::Mending;
pub use pager::{Pager, Waiter};
use quorate_base::Nanos;
use quorate_base::ports::PageReader;
use quorate_observe::counters;
pub use restoring::{Restored, Restoring, load};
pub use saving::Checkpointer;
pub use transfers::{Giver, Receiver};

use crate::volume::Volume;

/// When checkpoints are frequent, and how much memory the state may take. Other checkpoints are as rare as snapshots
/// (`OrderLimits::snapshot_bytes`).
#[derive(Clone, Copy, Debug)]
pub struct CheckpointLimits {
    /// Smaller tables are read completely at a start, so frequent checkpoints would gain little.
    pub large: u64,
    /// A checkpoint is due when so many leaves have changed: after a kill, each of them costs a random read.
    pub leaves: u64,
    /// It is also due after so many bytes of log.
    pub log_bytes: u64,
    /// The bytes of log that may be appended while it is written.
    pub allowance: u64,
    /// For so long after a start, only the leaves that are needed are read. The simulator's states would otherwise be complete
    /// before most commands come.
    pub fill_delay: Nanos,
    /// Leaves are evicted while `used` returns more than this.
    pub memory: u64,
    /// The bytes that this process has allocated.
    pub used: fn() -> u64,
    /// When memory is tight, a checkpoint is due at so many bytes of changed leaves, because those cannot be evicted.
    pub changed_max: u64,
    /// The least time in which the scrubber reads all strips once.
    pub scrub_period: Nanos,
    /// How long clients may wait for a damaged leaf. Then the node starts over, to fall back to another checkpoint.
    pub mend_patience: Nanos,
    /// Blocks the thread of a reader that waits for a repair.
    pub sleep: fn(Nanos),
}

impl CheckpointLimits {
    /// The bytes in use beyond `memory`.
    pub fn excess(&self) -> u64 {
        (self.used)().saturating_sub(self.memory)
    }

    /// Whether tables and history of this size fit in memory, with their inner nodes and the index.
    pub fn fits(&self, bytes: u64) -> bool {
        bytes + bytes / 4 < self.memory
    }
}

impl Default for CheckpointLimits {
    fn default() -> CheckpointLimits {
        CheckpointLimits {
            large: 256 << 20,
            leaves: 50_000,
            log_bytes: 256 << 20,
            allowance: 64 << 20,
            fill_delay: Nanos(0),
            memory: u64::MAX,
            used: || 0,
            changed_max: u64::MAX / 4,
            scrub_period: Nanos::from_millis(600_000),
            mend_patience: Nanos::from_millis(5_000),
            sleep: |_| {},
        }
    }
}

/// What the apply stage needs to know for checkpoints.
#[derive(Clone)]
pub struct Setup {
    pub limits: CheckpointLimits,
    pub strip_bytes: u64,
    pub volume: Arc<Volume>,
    pub reader: Option<Arc<dyn PageReader>>,
}

impl Default for Setup {
    fn default() -> Setup {
        let (limits, strip_bytes) = (CheckpointLimits::default(), quorate_journal::pages::STRIP_MAX);
        Setup { limits, strip_bytes, volume: Arc::default(), reader: None }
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
        /// Bytes of that checkpoint that are on the disk.
        running_done_bytes: Gauge,
        /// Leaves that have changed since the last checkpoint began.
        changed_leaves: Gauge,
        /// Size of the leaves that have changed since the last checkpoint began.
        changed_bytes: Gauge,
        /// Space that the newest checkpoint uses in the page files.
        used_bytes: Gauge,
        /// Strips of the newest checkpoint that are damaged on the disk and wait to be written again.
        damaged_strips: Gauge,
        /// Leaves that the disk cannot return, and that wait for a peer's records.
        damaged_leaves: Gauge,
        /// Damaged leaves that were repaired with a peer's records.
        repaired_leaves: Total,
        /// Bytes that the background check of the page files has read.
        scrubbed_bytes: Total,
        /// Bytes of state that were sent to members that had fallen behind.
        given_bytes: Total,
        /// Bytes of state that this node has received from peers.
        received_bytes: Total,
        /// Differences that did not yield the peer's state, so that the whole state was fetched.
        unfit_differences: Total,
        /// The memory that this process may take.
        memory_budget_bytes: Gauge,
        /// The memory that this process has allocated.
        memory_used_bytes: Gauge,
        /// Leaves that are on disk only.
        missing_leaves: Gauge,
        /// Leaves that were read from the disk in advance of their use.
        leaf_reads: Total,
        /// Leaves that were dropped from memory.
        evicted_leaves: Total,
        /// Blocking reads of leaves, mostly for long lists and backups.
        blocking_reads: Total,
        /// Commands that caused a blocking read although their leaves should have been known.
        unforeseen_commands: Total,
    }
}

/// Tickets for the apply stage's reads of page files. They are never reused, so a late answer matches no later read.
#[derive(Debug, Default)]
pub struct Tickets(u64);

impl Tickets {
    fn next(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }
}
