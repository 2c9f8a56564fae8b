//! Checkpoints in the apply stage, from feature level 3 on. `quorate_state::checkpoint` has their format.
//!
//! [`Checkpointer`] decides when to write one, and passes its strips to the store. [`Restoring`] opens one: this node's own at
//! the start, or a peer's image. [`Filling`] reads the leaves that a start has left on disk. [`load`] opens one for the tools.
//!
//! To the replica, a checkpoint is a snapshot at some index. Each node chooses these indexes itself.

mod filling;
mod restoring;
mod saving;

use std::sync::Arc;

pub use filling::Filling;
use quorate_base::ports::PageReader;
use quorate_base::{Index, Nanos};
use quorate_observe::counters;
pub use restoring::{Progress, Restored, Restoring, load, load_image};
pub use saving::Checkpointer;

use crate::volume::Volume;

/// When checkpoints are frequent. Otherwise they are as rare as snapshots (`OrderLimits::snapshot_bytes`).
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
}

impl Default for CheckpointLimits {
    fn default() -> CheckpointLimits {
        CheckpointLimits {
            large: 256 << 20,
            leaves: 50_000,
            log_bytes: 256 << 20,
            allowance: 64 << 20,
            fill_delay: Nanos(0),
        }
    }
}

/// What the apply stage needs to know for checkpoints.
#[derive(Clone)]
pub struct Setup {
    pub limits: CheckpointLimits,
    pub strip_bytes: u64,
    pub volume: Arc<Volume>,
    /// The indexes of the roots that were on this disk at the start.
    pub roots: Vec<Index>,
    pub reader: Option<Arc<dyn PageReader>>,
}

impl Default for Setup {
    fn default() -> Setup {
        let (limits, strip_bytes) = (CheckpointLimits::default(), quorate_journal::pages::STRIP_MAX);
        Setup { limits, strip_bytes, volume: Arc::default(), roots: Vec::new(), reader: None }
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
        /// Leaves that are not in memory yet, after a start.
        missing_leaves: Gauge,
        /// Leaves that were needed before they were requested, and were read with a blocking call.
        blocking_reads: Total,
        /// Commands that caused a blocking read although their leaves should have been known.
        unforeseen_commands: Total,
    }
}

/// Tickets for the apply stage's reads of checkpoints. They are never reused, so a late answer matches no later read.
#[derive(Debug, Default)]
pub struct Tickets(u64);

impl Tickets {
    fn next(&mut self) -> u64 {
        self.0 += 1;
        u64::from(u8::MAX) + self.0 // Lower tickets are the ids of peers.
    }
}
