//! The settings of checkpoints and paging.

use std::sync::Arc;

use quorate_api::Realms;
use quorate_base::Nanos;
use quorate_base::ports::PageReader;

use crate::message::StateProgress;
use crate::volume::VolumeStats;

/// The memory budget of the state, and the thresholds that trigger *frequent* checkpoints, which
/// keep the startup of a large state short. Regular checkpoints are triggered by the growth of the
/// log instead (`OrderLimits::snapshot_bytes`).
#[derive(Clone, Copy, Debug)]
pub struct CheckpointLimits {
    /// A state below this size is loaded in full at startup, so frequent checkpoints would gain
    /// little.
    pub large_state_bytes: u64,
    /// A checkpoint is due once this many leaves have changed, because each changed leaf costs a
    /// random read during crash recovery, if the state does not fit into memory.
    pub dirty_leaves_max: u64,
    /// A checkpoint is also due after this many bytes of log.
    pub log_bytes: u64,
    /// The bytes of log that may be appended while a checkpoint that one of these thresholds has
    /// triggered is being written.
    pub log_allowance_bytes: u64,
    /// A random read of a leaf takes as long as a sequential read of this many bytes.
    pub random_read_bytes: u64,
    /// For this long after startup, the node reads leaves only on demand. Without the delay, the
    /// simulator's small states would be fully loaded before most commands arrive.
    pub preload_delay: Nanos,
    /// Leaves are evicted while `memory_used` exceeds this number of bytes.
    pub memory_budget: u64,
    /// Returns the number of bytes that this process has allocated.
    pub memory_used: fn() -> u64,
    /// When memory is low, a checkpoint is due at this many bytes of dirty leaves, because dirty
    /// leaves cannot be evicted.
    pub dirty_bytes_max: u64,
    /// The free space that the page files keep, so that a checkpoint succeeds even if other
    /// programs fill the file system.
    pub spare_page_bytes: u64,
    /// The minimum duration of one pass of the scrubber, which verifies all extents in the
    /// background.
    pub scrub_period: Nanos,
    /// How long clients may wait for the repair of a leaf before the node restarts to fall back to
    /// another checkpoint.
    pub repair_timeout: Nanos,
    /// The function that puts a thread to sleep while it waits for the repair of a leaf.
    pub sleep: fn(Nanos),
    /// The function that runs a long task on another thread. The default runs it at once.
    pub spawn: fn(BackgroundTask),
}

pub type BackgroundTask = Box<dyn FnOnce() + Send>;

impl CheckpointLimits {
    /// Whether the changed leaves will soon make batches wait for the checkpoint in progress.
    pub fn nears_dirty_limit(&self, progress: &StateProgress) -> bool {
        progress.is_memory_low && progress.dirty.bytes >= self.dirty_bytes_max / 4
    }

    /// Whether the planning of a checkpoint may still pause, after the log has grown by `log_bytes`
    /// since its start.
    pub fn can_plan_slowly(&self, log_bytes: u64) -> bool {
        log_bytes < self.log_allowance_bytes / 8
    }

    /// The bytes in use beyond `memory_budget`.
    pub fn excess_bytes(&self) -> u64 {
        (self.memory_used)().saturating_sub(self.memory_budget)
    }

    /// Whether tables and histories with a total size of `bytes` fit into `memory_budget`, allowing
    /// an extra quarter for inner nodes and the checkpoint index.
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
            random_read_bytes: 64 << 10,
            preload_delay: Nanos(0),
            memory_budget: u64::MAX,
            memory_used: || 0,
            dirty_bytes_max: u64::MAX / 4,
            spare_page_bytes: 32 << 20,
            scrub_period: Nanos::from_millis(600_000),
            repair_timeout: Nanos::from_millis(5_000),
            sleep: |_| {},
            spawn: |task| task(),
        }
    }
}

/// The settings and shared handles that the checkpoint stage and the apply stage both use.
#[derive(Clone)]
pub struct CheckpointConfig {
    /// The realms of each state that is loaded.
    pub realms: Realms,
    pub limits: CheckpointLimits,
    pub extent_bytes: u64,
    pub volume: Arc<VolumeStats>,
    pub reader: Option<Arc<dyn PageReader>>,
}

impl Default for CheckpointConfig {
    fn default() -> CheckpointConfig {
        let limits = CheckpointLimits::default();
        let extent_bytes = quorate_wal::pages::EXTENT_MAX;
        CheckpointConfig {
            realms: Realms::default(),
            limits,
            extent_bytes,
            volume: VolumeStats::unlimited(),
            reader: None,
        }
    }
}
