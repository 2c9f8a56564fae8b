//! The messages between the order stage and the store.

use std::sync::Arc;

use quorate_base::ports::DiskFault;
use quorate_base::{Block, BootCount, Chain, Epoch, Incarnation, Index, MemberId, Membership, Nanos};

use crate::pages::{Root, Strip};
use crate::{Batch, BatchHead};

/// Requests from order to store.
#[derive(Clone, Debug)]
pub enum StoreIn {
    /// Write the next batch. `epoch` is that of the leader that sent it, and is returned with the answer.
    Append {
        epoch: Epoch,
        batch: Batch,
    },
    /// Drop all batches above `after`. Waits for writes in flight; nothing is appended until it is answered.
    Cut {
        epoch: Epoch,
        after: Index,
    },
    /// Every batch up to here is committed. Frames written from now on record it, and the next start uses it.
    Decided(Index),
    /// Store these durably in the superblock.
    Mark(Marks),
    /// Read batches from `from` on, about `bytes` in whole pages, for a follower that lags or for this node's own apply
    /// stage.
    Fetch {
        ticket: u64,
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
    /// A snapshot has replaced this node's state: start an empty log after it.
    Restart {
        epoch: Epoch,
        base: Base,
        /// The configuration in force at the base: the superblock must never name a base without it.
        config: Membership,
        config_at: Index,
    },
    /// Snapshot files are written chunk by chunk in order, sealed, read back and removed.
    SnapshotChunk {
        index: Index,
        offset: u64,
        block: Block,
        /// The approximate size of the whole file. While this node writes its own snapshot, the log may grow only as fast as
        /// the snapshot does. 0 for a snapshot that a peer sends: the log does not wait for another node.
        whole: u64,
    },
    /// All chunks were sent: write the seal, read everything back and check it.
    SnapshotSeal {
        index: Index,
        length: u64,
        seal: Block,
    },
    SnapshotRead {
        ticket: u64,
        index: Index,
        offset: u64,
        len: usize,
    },
    /// The file written last for this index is good: delete any other one of this index.
    SnapshotKeep {
        index: Index,
    },
    /// The file written last for this index is of no use: delete it, and keep the one before it.
    SnapshotDrop {
        index: Index,
    },
    /// Delete all files of this index.
    SnapshotRemove {
        index: Index,
    },
    /// A checkpoint of about `whole` bytes begins. With an allowance, the log may grow by only so many bytes meanwhile.
    CheckpointBegin {
        index: Index,
        whole: u64,
        allowance: Option<u64>,
        /// The checkpoint whose strips it may list, too.
        on: Option<Arc<Root>>,
    },
    /// The next strip of that checkpoint.
    Strip {
        index: Index,
        number: u64,
        block: Block,
    },
    /// All strips are durable: write the root, which lists these strips. `SnapshotSealed` answers.
    CheckpointRoot {
        base: Base,
        strips: Vec<u64>,
        manifest: Vec<u8>,
    },
    /// Read a range of the stream of this checkpoint. `PagesBytes` answers.
    PagesRead {
        ticket: u64,
        root: Arc<Root>,
        at: u64,
        len: usize,
    },
    /// The state now builds on this checkpoint, so the scrubber checks it.
    Scrub(Option<Arc<Root>>),
    /// Write this checkpoint at full speed. `None`: all of them, because the process is about to end.
    Hurry {
        index: Option<Index>,
    },
}

/// How long a snapshot waits before its next piece, in thousandths of the usual delay. While the log has room, its writes
/// come first; when room runs short, the snapshot that frees it speeds up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ease(pub u64);

impl Ease {
    pub const FULL: Ease = Ease(1000);

    /// Computes the delay from the log's free space now and at the start of the snapshot. The delay is 0 once half of that space
    /// is used, so that the snapshot finishes before the log is full, if the disk is fast enough.
    pub fn of(left: u64, at_begin: u64) -> Ease {
        let share = left.saturating_mul(1000) / at_begin.max(1);
        Ease((2 * share.min(1000)).saturating_sub(1000))
    }

    /// When the next piece is due, after a piece of `bytes` that was due at `before`.
    pub fn next(self, before: Nanos, now: Nanos, bytes: u64, rate: u64) -> Nanos {
        before.max(now).plus(Nanos(Nanos::for_bytes(bytes, rate).0 * self.0 / 1000))
    }
}

/// Answers from store to order; those about snapshots go on to apply.
#[derive(Debug)]
pub enum StoreOut {
    /// Every batch up to `upto` is on stable media, without a gap; the last was written for `epoch`.
    Durable {
        epoch: Epoch,
        upto: Index,
        /// Bytes that the log has used so far: see `Log::taken`.
        taken: u64,
    },
    CutDone {
        epoch: Epoch,
        after: Index,
    },
    Marked(Marks),
    /// Batches in order from the requested index on; fewer than requested at the end of the log or before a damaged batch.
    Fetched {
        ticket: u64,
        batches: Vec<Batch>,
        damaged: Option<Index>,
    },
    Repaired {
        index: Index,
    },
    Restarted {
        epoch: Epoch,
    },
    /// A chunk is on the disk: another may be sent, after this share of the usual delay.
    SnapshotWritten {
        index: Index,
        ease: Ease,
    },
    /// A strip of the checkpoint is on the disk.
    StripWritten {
        index: Index,
    },
    /// The disk no longer returns this strip of the newest checkpoint as it was written.
    StripDamaged(Strip),
    /// Empty if the disk could not read them.
    PagesBytes {
        ticket: u64,
        bytes: Vec<u8>,
    },
    /// The file that the next message reports as sealed is this root. Its strips stay intact while any reference to it exists.
    Rooted(Arc<Root>),
    SnapshotSealed {
        index: Index,
        verified: bool,
    },
    SnapshotBytes {
        ticket: u64,
        index: Index,
        offset: u64,
        block: Block,
    },
    /// True: only the reserved segments are left and no more can be made, because the disk or the quota is full. New client
    /// writes are held back until `false` is sent; the reserve is for commands in progress and for freeing space.
    Full(bool),
    /// True: the file system had no room for a segment or a snapshot that is within this node's quota. Other files fill it.
    Crowded(bool),
    /// The disk has failed. The store has stopped.
    Failed(DiskFault),
}

/// The contents of the superblock, except the ids of cluster and node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// This node never answers messages of a lower epoch.
    pub promised: Epoch,
    /// The candidate that this node voted for in `promised`.
    pub vote: Option<MemberId>,
    /// The epoch of the last batch on this disk when this was written.
    pub history: Epoch,
    /// A commit point, at most this disk's durable index when this was written.
    pub commit: Index,
    /// The snapshot at which the log starts.
    pub base: Base,
    /// The newest configuration known to be committed, and the index of its batch.
    pub config: Membership,
    pub config_at: Index,
    /// Identifies this data directory, and counts how often it was opened.
    pub incarnation: Incarnation,
    pub boot: BootCount,
}

/// The point from which a log continues: that of a snapshot, or the very beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Base {
    pub index: Index,
    pub epoch: Epoch,
    pub chain: Chain,
    /// The batch's cluster time, from which the clock continues.
    pub ticks: Nanos,
}

impl Base {
    /// The point after the batch with this head.
    pub fn of(head: &BatchHead) -> Base {
        Base { index: head.index, epoch: head.epoch, chain: head.chain, ticks: head.ticks }
    }
}
