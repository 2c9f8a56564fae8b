//! The messages between the order stage and the store.

use std::sync::Arc;

use quorate_base::ports::DiskFault;
use quorate_base::{Block, BootCount, Chain, Epoch, Incarnation, Index, MemberId, Membership, Nanos};

use crate::pages::{Extent, Root};
use crate::{Batch, BatchHeader};

/// Requests from the order stage to the store stage.
#[derive(Clone, Debug)]
pub enum StoreIn {
    /// Write the next batch. `epoch` is the epoch of the leader that sent it, and is echoed in the response.
    Append { epoch: Epoch, batch: Batch },
    /// Drop all batches above `after`. The store waits for writes in flight, and appends nothing until the truncation completes.
    Truncate { epoch: Epoch, after: Index },
    /// All batches up to this index are committed. Later frames record the index for the next startup.
    Committed(Index),
    /// Persist the hard state in the superblock.
    SaveHardState(HardState),
    /// Read about `bytes` of batches, starting at the index `from`. The batches are for a lagging follower or for this node's
    /// apply stage.
    Fetch { request_id: u64, from: Index, bytes: usize },
    /// An intact copy of a batch that is damaged on this disk, to be rewritten in place.
    Repair { batch: Batch },
    /// Batches below this index are no longer needed: recycle whole segments.
    Recycle { below: Index },
    /// Start an empty log after `base`, because a snapshot has replaced this node's state.
    ResetLog {
        epoch: Epoch,
        base: Base,
        /// The configuration in effect at `base`. The superblock must record both atomically.
        config: Membership,
        config_index: Index,
    },
    /// Keep the newest root file for this index, and delete the older file.
    SnapshotKeep { index: Index },
    /// Delete the newest root file for this index, and keep the older one.
    SnapshotDiscard { index: Index },
    /// Delete all root files of this index.
    SnapshotRemove { index: Index },
    /// Begin a checkpoint of about `total_bytes`. `log_allowance_bytes` limits how much the log may grow until the checkpoint is
    /// complete.
    CheckpointBegin {
        index: Index,
        total_bytes: u64,
        log_allowance_bytes: Option<u64>,
        /// The earlier checkpoint whose extents the new one may reuse.
        parent: Option<Arc<Root>>,
    },
    /// Write the next extent of the checkpoint.
    WriteExtent { index: Index, number: u64, block: Block },
    /// Write the root that lists `extents`, all of which must be durable. The response is `SnapshotSealed`.
    CheckpointRoot { base: Base, extents: Vec<u64>, manifest: Vec<u8> },
    /// Read a range of the checkpoint's stream. The response is `PagesBytes`.
    PagesRead { request_id: u64, root: Arc<Root>, offset: u64, len: usize },
    /// Set the checkpoint that the scrubber checks. This is the checkpoint from which the state reads its pages, if there is one.
    Scrub(Option<Arc<Root>>),
    /// Write this checkpoint at full speed. `None` applies to all checkpoints and is used at shutdown.
    Unthrottle { index: Option<Index> },
}

/// Responses from the store stage to the order stage, which forwards the responses about snapshots to the apply stage.
#[derive(Debug)]
pub enum StoreOut {
    /// Every batch up to `up_to` is durable, and the last of them was written for `epoch`. `used_bytes` is the value of
    /// `Log::used_bytes`.
    Durable { epoch: Epoch, up_to: Index, used_bytes: u64 },
    /// The response to `Truncate`.
    Truncated { epoch: Epoch, after: Index },
    /// The response to `SaveHardState`.
    HardStateSaved(HardState),
    /// The response to `Fetch`. It has fewer batches than requested at the end of the log, and before a damaged batch.
    Fetched { request_id: u64, batches: Vec<Batch>, damaged: Option<Index> },
    /// The response to `Repair`.
    Repaired { index: Index },
    /// The response to `ResetLog`.
    LogReset { epoch: Epoch },
    /// An extent of the checkpoint is durable.
    ExtentWritten { index: Index },
    /// This extent of the newest checkpoint is unreadable or corrupt.
    ExtentDamaged(Extent),
    /// The response to `PagesRead`. `bytes` is empty if the read failed.
    PagesBytes { request_id: u64, bytes: Vec<u8> },
    /// The root that the following `SnapshotSealed` refers to. Its extents stay pinned while any reference to it exists.
    RootWritten(Arc<Root>),
    /// The response to `CheckpointRoot`.
    SnapshotSealed { index: Index, verified: bool },
    /// Whether only the reserved segments are left, because the disk or the quota is full. New client writes are held back until
    /// `false` is sent. The reserve serves commands in progress and commands that free space.
    LogFull(bool),
    /// Whether other files have filled the file system, so that a segment or snapshot within this node's quota did not fit.
    DiskFull(bool),
    /// The disk has failed. The store has stopped.
    Failed(DiskFault),
}

/// The consensus state that the superblock persists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The highest epoch that this node has promised, like Raft's `currentTerm`. The node does not accept messages of lower
    /// epochs.
    pub promised: Epoch,
    /// The candidate that this node voted for in `promised`.
    pub vote: Option<MemberId>,
    /// The epoch of the last batch on this disk when the hard state was saved.
    pub last_epoch: Epoch,
    /// The commit index, capped at this disk's durable index.
    pub commit: Index,
    /// The snapshot at which the log starts.
    pub base: Base,
    /// The newest configuration known to be committed, and the index of its batch.
    pub config: Membership,
    pub config_index: Index,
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
    /// The batch's cluster time, from which the clock continues.
    pub ticks: Nanos,
}

impl Base {
    /// The base just after the batch with this header.
    pub fn from_header(header: &BatchHeader) -> Base {
        Base { index: header.index, epoch: header.epoch, chain: header.chain, ticks: header.ticks }
    }
}
