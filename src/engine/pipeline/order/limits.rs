//! The settings of the order stage.

use quorate_base::Nanos;
use quorate_wal::Params;

/// The memory that the replica and the WAL stage need for each batch of the log, even if the batch
/// is not cached.
const LOG_ENTRY_BYTES: u64 = 512;

/// Limits of the order stage. Some limits depend on the size of the log.
#[derive(Clone, Copy, Debug)]
pub struct OrderLimits {
    /// A batch is closed at this size. A single larger proposal may exceed it.
    pub batch_bytes: usize,
    /// The maximum number of uncommitted batches. A lower limit yields larger batches. A higher
    /// limit keeps the pipeline full during a slow disk write. `Window` raises it for long links.
    pub in_flight_max: u64,
    /// The minimum growth of the log, in bytes, between two checkpoints. The interval approaches
    /// six times the size of a large checkpoint, so that checkpoints add little to the log's write
    /// volume.
    pub snapshot_bytes: u64,
    /// The maximum growth of the log, in bytes, between two checkpoints, so that the log does not
    /// fill up.
    pub snapshot_bytes_max: u64,
    /// Another such maximum, which keeps the replay at a start short. The log may always grow by
    /// the size of the last checkpoint.
    pub replay_bytes: u64,
    /// The number of batches that stay in the log although a checkpoint covers them, so that
    /// lagging members can still fetch them.
    pub retained_batches: u64,
    /// The maximum bytes of log that are kept for a lagging member although a checkpoint covers
    /// them. Fetching batches is faster than fetching a snapshot, and a member that is still
    /// fetching a snapshot cannot help a new leader to commit.
    pub retained_bytes: u64,
    /// Like `retained_bytes`, for a member that is fetching a snapshot. Both that snapshot and the
    /// log after it are retained.
    pub transfer_retained_bytes: u64,
    /// The number of batches whose entries in the log's indexes fit into their share of the memory.
    /// A checkpoint is due after an eighth of it. The log keeps half of it for a lagging member, and
    /// all of it for a member that is fetching a snapshot.
    pub log_batches_max: u64,
    /// The maximum number of batches in one message to the apply stage.
    pub apply_batches_max: usize,
    /// The maximum bytes of log that are read ahead of the apply stage.
    pub read_ahead_bytes: usize,
    /// A node whose state exceeds this size writes a checkpoint at shutdown, so that the next
    /// startup replays little.
    pub shutdown_checkpoint_bytes: u64,
    /// Linearizable reads fail after this long without a leader.
    pub read_timeout: Nanos,
    /// A write that has waited this long is not sent to a leader again. Its outcome is unknown,
    /// unless the log has it already.
    pub proposal_timeout: Nanos,
    /// How often the node looks for disk space to return.
    pub reclaim_interval: Nanos,
    /// The bytes that an idle node's directory may take beyond twice its state.
    pub idle_disk_bytes: u64,
    /// The size of the log while the state is small.
    pub log_params: Params,
    /// The limits that this node proposes when it becomes the leader.
    pub work_limits: Option<quorate_api::WorkLimits>,
}

impl Default for OrderLimits {
    fn default() -> OrderLimits {
        OrderLimits::from_params(&Params::default())
    }
}

impl OrderLimits {
    /// Derives the limits from the size of the log.
    pub fn from_params(params: &Params) -> OrderLimits {
        let capacity = params.usable_bytes();
        // Leave space for the batches that arrive while a checkpoint is written. A small log needs
        // half of its capacity for them.
        let headroom = (capacity / 2).min(512 << 20).max(capacity / 8 * 3);

        OrderLimits {
            batch_bytes: 512 << 10,
            in_flight_max: 8,
            snapshot_bytes: 384 << 20,
            snapshot_bytes_max: capacity - headroom,
            replay_bytes: 512 << 20,
            retained_batches: 1024,
            retained_bytes: capacity / 4,
            transfer_retained_bytes: capacity / 2,
            log_batches_max: u64::MAX,
            apply_batches_max: 64,
            read_ahead_bytes: 16 << 20,
            shutdown_checkpoint_bytes: 64 << 20,
            reclaim_interval: Nanos::from_millis(5_000),
            idle_disk_bytes: 256 << 20,
            log_params: *params,
            work_limits: None,
            read_timeout: Nanos::from_millis(5_000),
            proposal_timeout: Nanos::from_millis(3_000),
        }
    }

    /// Limits the length of the log, so that its indexes take about `bytes` of memory at most.
    pub fn limit_log_memory(&mut self, bytes: u64) {
        self.log_batches_max = bytes / LOG_ENTRY_BYTES;
    }

    /// Adapts the limits that depend on the size of the log.
    pub(super) fn resize_log(&mut self, params: &Params) {
        let resized = OrderLimits::from_params(params);
        self.snapshot_bytes_max = resized.snapshot_bytes_max;
        self.retained_bytes = resized.retained_bytes;
        self.transfer_retained_bytes = resized.transfer_retained_bytes;
    }
}
