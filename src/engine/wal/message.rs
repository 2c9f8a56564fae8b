//! The messages between the order stage and the WAL stage.

use quorate_base::ports::DiskFault;
use quorate_base::{BootCount, Chain, Epoch, Incarnation, Index, MemberId, Membership, Nanos};

use crate::batch::{Batch, BatchHeader};

/// Requests from the order stage to the WAL stage.
#[derive(Clone, Debug)]
pub enum WalIn {
    /// Write the next batch. `epoch` is the epoch of the leader that sent it, and is echoed in the
    /// response.
    Append {
        epoch: Epoch,
        batch: Batch,
    },
    /// Drop all batches above `after`. The WAL stage waits for writes in flight, and appends
    /// nothing until the truncation completes.
    Truncate {
        epoch: Epoch,
        after: Index,
    },
    /// All batches up to this index are committed. The WAL stage records the index in later frames,
    /// so that it is known after a restart.
    Committed(Index),
    /// Persist the hard state in the superblock.
    SaveHardState(HardState),
    /// Read batches with a total size of about `bytes`, starting at the index `from`. They are
    /// needed by a lagging follower or by this node's apply stage.
    Fetch {
        request_id: u64,
        from: Index,
        bytes: usize,
    },
    /// Overwrite a batch that is damaged on this disk with this intact copy.
    Repair {
        batch: Batch,
    },
    /// The batches below this index are no longer needed. Free the segments that hold only such
    /// batches.
    Recycle {
        below: Index,
    },
    /// Start an empty log after `base`, because a snapshot has replaced this node's state.
    ResetLog {
        epoch: Epoch,
        base: Base,
        /// The membership in effect at `base`. The superblock must record it atomically with
        /// `base`.
        config: Membership,
        config_index: Index,
    },
    Pacing(CheckpointPacing),
    /// Remove the segment files that an idle log does not need.
    Reclaim,
    /// Changes the maximum number of segment files. Surplus files are removed as they become free.
    LimitFiles(u32),
}

/// The progress of a checkpoint. The log may grow only in step with it.
#[derive(Clone, Copy, Debug)]
pub enum CheckpointPacing {
    /// A checkpoint of about `total_bytes` begins. `log_allowance_bytes` limits how much the log
    /// may grow until it is complete.
    Begin {
        attempt_id: u32,
        total_bytes: u64,
        log_allowance_bytes: Option<u64>,
    },
    /// This many bytes of the checkpoint are durable.
    Written(u64),
    End,
}

/// Responses from the WAL stage to the order stage.
#[derive(Debug)]
pub enum WalOut {
    /// Every batch up to `up_to` is durable. `epoch` comes from the `Append` of the last of these
    /// batches, and `used_bytes` is the value of `Log::used_bytes`.
    Durable { epoch: Epoch, up_to: Index, used_bytes: u64 },
    /// The response to `Truncate`.
    Truncated { epoch: Epoch, after: Index },
    /// The response to `SaveHardState`.
    HardStateSaved(HardState),
    /// The response to `Fetch`. The batches stop early at the end of the log, or before a damaged
    /// batch, whose index is then in `damaged`.
    Fetched { request_id: u64, batches: Vec<Batch>, damaged: Option<Index> },
    /// The response to `Repair`.
    Repaired { index: Index },
    /// The response to `ResetLog`.
    LogReset { epoch: Epoch },
    /// The log has grown so much that this many bytes of the checkpoint should be written by now.
    CheckpointDue { attempt_id: u32, bytes: u64 },
    /// Whether the log has only its reserved segments left, because the disk or the quota is full.
    /// New client writes are held back until `LogFull(false)` follows. The reserved segments are
    /// for commands already in progress, and for commands that free space.
    LogFull(bool),
    /// Whether unrelated files have filled the file system, so that a segment could not be written
    /// although it was within this node's quota.
    DiskFull(bool),
    /// The disk has failed. The WAL stage has stopped.
    Failed(DiskFault),
}

/// The consensus state that the superblock persists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The highest epoch that this node has seen, like Raft's `currentTerm`. The node has promised
    /// to reject messages of lower epochs.
    pub promised: Epoch,
    /// The candidate that this node has voted for in the epoch `promised`.
    pub vote: Option<MemberId>,
    /// The epoch of the last batch on this disk when the hard state was saved.
    pub last_epoch: Epoch,
    /// The commit index, capped at this disk's durable index.
    pub commit: Index,
    /// The position of the snapshot after which the log starts.
    pub base: Base,
    /// The newest membership that is known to be committed. `config_index` is the index of the
    /// batch that holds it.
    pub config: Membership,
    pub config_index: Index,
    /// The membership at `base` with the index of its batch, if `config` has replaced it since. It
    /// is `None` if it is unknown.
    pub base_config: Option<(Index, Membership)>,
    /// Identifies this data directory.
    pub incarnation: Incarnation,
    pub boot: BootCount,
}

/// The position after which a log begins. It is the last batch that a snapshot covers, or index 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Base {
    pub index: Index,
    pub epoch: Epoch,
    pub chain: Chain,
    /// The cluster time of that batch. After a restart, the cluster time continues from this value.
    pub ticks: Nanos,
}

impl Base {
    /// The base of a log that begins after the batch with this header.
    pub fn from_header(header: &BatchHeader) -> Base {
        Base { index: header.index, epoch: header.epoch, chain: header.chain, ticks: header.ticks }
    }
}
