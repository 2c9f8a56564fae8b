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
    Append {
        epoch: Epoch,
        batch: Batch,
    },
    /// Drop all batches above `after`. The store waits for writes in flight, and appends nothing until the truncation completes.
    Truncate {
        epoch: Epoch,
        after: Index,
    },
    /// All batches up to this index are committed. Later frames record the index for the next startup.
    Committed(Index),
    /// Persist the hard state in the superblock.
    SaveHardState(HardState),
    /// Read batches from `from` on, about `bytes` in whole pages, for a follower that lags or for this node's own apply
    /// stage.
    Fetch {
        request_id: u64,
        from: Index,
        bytes: usize,
    },
    /// An intact copy of a batch that is damaged on this disk, to be rewritten in place.
    Repair {
        batch: Batch,
    },
    /// Batches below this index are no longer needed: recycle whole segments.
    Recycle {
        below: Index,
    },
    /// Start an empty log after `base`, because a snapshot has replaced this node's state.
    ResetLog {
        epoch: Epoch,
        base: Base,
        /// The configuration in effect at `base`. The superblock must record both atomically.
        config: Membership,
        config_index: Index,
    },
    /// Write the next chunk of a snapshot file. Chunks must arrive in order.
    SnapshotChunk {
        index: Index,
        offset: u64,
        block: Block,
        /// The approximate size of the whole file, used to throttle the log's growth to the snapshot's progress. It is 0 for a
        /// snapshot from a peer, because the log must not wait for another node.
        total_bytes: u64,
    },
    /// Finish the snapshot by writing the seal, then read the file back and verify it.
    SnapshotSeal {
        index: Index,
        length: u64,
        seal: Block,
    },
    SnapshotRead {
        request_id: u64,
        index: Index,
        offset: u64,
        len: usize,
    },
    /// Keep the newest file for this index, and delete the older one.
    SnapshotKeep {
        index: Index,
    },
    /// Delete the newest file for this index, and keep the older one.
    SnapshotDiscard {
        index: Index,
    },
    /// Delete all files of this index.
    SnapshotRemove {
        index: Index,
    },
    /// Begin a checkpoint of about `total_bytes`. `log_allowance_bytes` limits how much the log may grow until it completes.
    CheckpointBegin {
        index: Index,
        total_bytes: u64,
        log_allowance_bytes: Option<u64>,
        /// The earlier checkpoint whose extents the new one may reuse.
        parent: Option<Arc<Root>>,
    },
    /// Write the next extent of the checkpoint.
    WriteExtent {
        index: Index,
        number: u64,
        block: Block,
    },
    /// Write the root that lists `extents`, all of which must be durable. The response is `SnapshotSealed`.
    CheckpointRoot {
        base: Base,
        extents: Vec<u64>,
        manifest: Vec<u8>,
    },
    /// Read a range of the checkpoint's stream. The response is `PagesBytes`.
    PagesRead {
        request_id: u64,
        root: Arc<Root>,
        offset: u64,
        len: usize,
    },
    /// Sets the checkpoint that the scrubber checks: the one that the state builds on, or `None` if there is none.
    Scrub(Option<Arc<Root>>),
    /// Write this checkpoint at full speed. `None` applies to all checkpoints and is used at shutdown.
    Unthrottle {
        index: Option<Index>,
    },
}

/// The delay between the writes of a snapshot, in thousandths of the normal delay. Log writes have priority while the log has
/// free space. As the log fills, the snapshot that will free it speeds up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slack(pub u64);

impl Slack {
    pub const FULL: Slack = Slack(1000);

    /// Computes the delay from the log's free space now and at the start of the snapshot. The delay is 0 once half of that space
    /// is used, so that the snapshot finishes before the log is full, if the disk is fast enough.
    pub fn from_free_space(free_bytes: u64, initial_free_bytes: u64) -> Slack {
        let free_permille = free_bytes.saturating_mul(1000) / initial_free_bytes.max(1);
        Slack((2 * free_permille.min(1000)).saturating_sub(1000))
    }

    /// The time of the next write, after a write of `bytes` that was due at `previous_at`. `rate` is in bytes per second.
    pub fn next_write_at(self, previous_at: Nanos, now: Nanos, bytes: u64, rate: u64) -> Nanos {
        previous_at.max(now).plus(Nanos(Nanos::for_bytes(bytes, rate).0 * self.0 / 1000))
    }
}

/// Responses from the store stage to the order stage, which passes those about snapshots on to the apply stage.
#[derive(Debug)]
pub enum StoreOut {
    /// Every batch up to `up_to` is on stable media, without a gap; the last was written for `epoch`.
    Durable {
        epoch: Epoch,
        up_to: Index,
        /// The segment space consumed since the log was opened. See `Log::used_bytes`.
        used_bytes: u64,
    },
    Truncated {
        epoch: Epoch,
        after: Index,
    },
    HardStateSaved(HardState),
    /// Batches in order from the requested index on; fewer than requested at the end of the log or before a damaged batch.
    Fetched {
        request_id: u64,
        batches: Vec<Batch>,
        damaged: Option<Index>,
    },
    Repaired {
        index: Index,
    },
    LogReset {
        epoch: Epoch,
    },
    /// A chunk is durable. The next chunk may be sent after the delay given by `slack`.
    SnapshotWritten {
        index: Index,
        slack: Slack,
    },
    /// An extent of the checkpoint is durable.
    ExtentWritten {
        index: Index,
    },
    /// This extent of the newest checkpoint is unreadable or corrupt.
    ExtentDamaged(Extent),
    /// The response to `PagesRead`. `bytes` is empty if the read failed.
    PagesBytes {
        request_id: u64,
        bytes: Vec<u8>,
    },
    /// The root that the following `SnapshotSealed` refers to. Its extents stay pinned while any reference to it exists.
    RootWritten(Arc<Root>),
    SnapshotSealed {
        index: Index,
        verified: bool,
    },
    SnapshotBytes {
        request_id: u64,
        index: Index,
        offset: u64,
        block: Block,
    },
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
    /// The epoch of the last batch on this disk when this was written.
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
