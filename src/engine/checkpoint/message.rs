//! The messages between the checkpoint stage and its two neighbours, the order stage and the apply
//! stage.
//!
//! The apply stage executes [`StateRequest`]s in the order in which they were sent. Correctness
//! depends on that order. For example, a leaf's location in `Evict` is valid only until the next
//! `Commit`. `StateRequest::can_overtake` lists the exceptions.

use std::sync::Arc;

use quorate_api::Machine;
use quorate_base::{Index, NodeId};
use quorate_tables::PrefetchSet;
use quorate_tables::checkpoint::{
    ChangedLeaves, CheckpointStart, ColdLeaves, FoundLeaves, IndexedLeaf, LeafReader, LoadedLeaves,
    RepairRequest, RepairSource, SavedTables, TableReplaced,
};
use quorate_tables::history::SavedBlocks;
use quorate_tables::table::{DirtyStats, LeafRequest};
use quorate_wal::message::{Base, CheckpointPacing};
use quorate_wal::pages::Root;

use crate::LoadError;

/// A message from the order stage to the checkpoint stage.
#[derive(Debug)]
pub enum CheckpointIn {
    /// Replace the state with the checkpoint at `base`. The apply stage reports success, and this
    /// stage reports failure.
    Load {
        base: Base,
        root: Arc<Root>,
        kind: LoadKind,
    },
    /// Begin a checkpoint, unless one with an index greater than `newer_than` has already begun.
    Checkpoint {
        newer_than: Index,
    },
    /// The response to `CheckpointStarted`. The checkpoint waits for it, so that no earlier
    /// `RemoveRoot` can remove the new root.
    CheckpointConfirmed {
        is_sole_voter: bool,
    },
    /// The log has grown so much that this many bytes of the checkpoint should be written by now.
    CheckpointDue {
        attempt_id: u32,
        bytes: u64,
    },
    /// Write all checkpoints at full speed, because the node is stopping.
    Unthrottle,
    /// Return the free slots of the page files to the file system.
    Reclaim,
    /// If this index has two root files, keep the newer one and delete the older one.
    KeepRoot(Index),
    /// Delete all root files of this index.
    RemoveRoot(Index),
    /// Start building the checkpoint at `base` from a peer's delta.
    ReceiveDelta {
        attempt_id: u32,
        base: Base,
    },
    /// The next part of the delta being received.
    DeltaPart(Vec<u8>),
    /// Stop receiving the checkpoint at this index, and delete its root file. An older root file of
    /// the same index is kept.
    DiscardReceived(Index),
    /// A peer requests one part of the changes between its checkpoint at `since` and this node's
    /// checkpoint `root`.
    SendDeltaPart {
        to: NodeId,
        root: Arc<Root>,
        since: Index,
        part: u64,
    },
    /// Another thread has found these leaves damaged, and waits for their repair.
    LeavesDamaged(Vec<(Arc<Root>, LeafRequest)>),
    /// A peer requests the records of a leaf that is damaged on its disk.
    LeafRequest {
        from: NodeId,
        id: u64,
        request: Vec<u8>,
    },
    LeafResponse {
        from: NodeId,
        id: u64,
        bytes: Vec<u8>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadKind {
    /// The checkpoint was on this disk at startup.
    Local,
    /// No local checkpoint is intact. The load skips the leaves that are damaged on all members.
    LastResort,
    Received,
}

/// A message from the checkpoint stage to the order stage.
#[derive(Debug)]
pub enum CheckpointOut {
    /// A checkpoint has begun. It ends with either `CheckpointSaved` or `CheckpointFailed`.
    CheckpointStarted {
        index: Index,
    },
    /// The checkpoint at `base` is durable. Its extents are not overwritten while any reference to
    /// `root` exists.
    CheckpointSaved {
        base: Base,
        root: Arc<Root>,
    },
    CheckpointFailed,
    /// The progress of the checkpoint, for the WAL stage.
    Pacing(CheckpointPacing),
    /// Whether the last checkpoint has found the file system full.
    DiskFull(bool),
    /// The requested checkpoint cannot be loaded. The old state is unchanged, unless it was dropped
    /// to free memory for the load.
    LoadFailed {
        base: Base,
        error: LoadError,
        has_dropped_state: bool,
    },
    ReceiveProgress(u32, ReceiveEvent),
    /// One part of a delta, to send to a peer.
    DeltaPart {
        to: NodeId,
        index: Index,
        part: u64,
        bytes: Vec<u8>,
    },
    /// The checkpoint at this index could not be read while it was being sent to a peer.
    CheckpointUnreadable {
        index: Index,
    },
    /// A request to all peers for the records of a damaged leaf.
    LeafRequest {
        id: u64,
        request: Vec<u8>,
    },
    LeafResponse {
        to: NodeId,
        id: u64,
        bytes: Vec<u8>,
    },
}

/// The progress of an attempt to receive a delta.
#[derive(Debug)]
pub enum ReceiveEvent {
    /// The checkpoint stage needs the changes after this index.
    NeedsChangesSince(Index),
    /// One part has been fully processed.
    PartConsumed,
    /// All parts have arrived.
    Received,
    /// The checkpoint is durable and verified.
    Sealed(Arc<Root>),
    Failed,
}

/// A message from the checkpoint stage to the apply stage.
pub enum StateRequest {
    /// Stop serving, because the checkpoint at this base will be loaded. The response is `Paused`
    /// or `Kept`.
    Pause(Base),
    /// Replace the state and serve again. `None` only drops the state, to free memory for the load.
    /// The response is `Replaced`.
    Replace(Option<Box<LoadedState>>),
    /// Serve again, because the load has failed.
    Resume,
    /// Begin a checkpoint between two batches, once a batch after `newer_than` is applied. The
    /// response is `CheckpointBegun`, followed by `Changed`.
    BeginCheckpoint { newer_than: Index },
    /// The response to `CheckpointRequested`. It follows `BeginCheckpoint` if a checkpoint can
    /// begin now.
    Continue,
    /// The cleaner wants to move these leaves. The response is `Pinned`.
    Pin(Vec<IndexedLeaf>),
    /// The checkpoint is durable, so its leaves may be evicted.
    Commit(Option<Arc<dyn LeafReader>>, Option<SavedBlocks>),
    /// While memory is low, apply no batch if the dirty leaves have at least this many bytes.
    /// `u64::MAX` means that no checkpoint can be expected to free memory.
    DirtyLimit(u64),
    /// The reads of the leaves at `offsets` have ended. `leaves` omits those that are no longer in
    /// the checkpoint.
    Install { leaves: LoadedLeaves, offsets: Vec<u64> },
    /// The response to `Cold`.
    Evict(ColdLeaves),
    /// These leaves are in damaged extents, so the next checkpoint must rewrite them. The response
    /// is `Marked`.
    MarkForRewrite(Vec<IndexedLeaf>),
    /// No peer has supplied the damaged leaf at this offset in time.
    RepairOverdue(u64),
    /// No member has a damaged leaf, but an older checkpoint and the log may rebuild it after a
    /// restart.
    Restart,
    /// No member has an intact copy of the history block that begins with this entry.
    HistoryBlockLost(u64),
    /// These leaves are damaged on all members. After a load, an empty list follows only when its
    /// repairs have ended.
    Lost(Vec<IndexedLeaf>),
    /// Find the leaves for a peer's request. The response is `Found`, with the same id.
    Find(u64, RepairRequest),
}

impl StateRequest {
    /// Whether the request may run before earlier ones, and even if a rollback then undoes it.
    /// Queries and the memory budget may wait for these requests. `Evict` may overtake `Commit`,
    /// because a leaf that the earlier checkpoint lets it evict has not moved since.
    pub fn can_overtake(&self) -> bool {
        use StateRequest::*;
        matches!(self, Install { .. } | Evict(_) | RepairOverdue(_) | Restart | Lost(_) | Find(..))
    }

    /// The size of the leaves that this message adds to the state.
    pub fn leaf_bytes(&self) -> usize {
        if let StateRequest::Install { leaves, .. } = self { leaves.size_bytes() } else { 0 }
    }
}

/// A state that was opened from the checkpoint at `base`.
pub struct LoadedState {
    pub base: Base,
    pub machine: Machine,
    pub saved_tables: SavedTables,
}

/// A message from the apply stage to the checkpoint stage.
pub enum StateEvent {
    Paused {
        has_state: bool,
    },
    /// The state is at least as new as the checkpoint, so the apply stage has not paused.
    Kept,
    /// Earlier events refer to the old state, and later events to the new state.
    Replaced,
    Progress(StateProgress),
    /// The batch at `index` asks for a checkpoint. The next batch waits for `Continue`, so that
    /// idle checkpoint stages on all members begin at that index.
    CheckpointRequested {
        index: Index,
    },
    CheckpointBegun(Base, Box<CheckpointStart>),
    Changed(Result<ChangedLeaves, TableReplaced>),
    Pinned(FoundLeaves),
    /// A batch waits for disk space for its spill file.
    SpillBlocked,
    /// Load `leaves`. Clients wait for those in `urgent`, which were requested in this message or
    /// in an earlier one.
    Want {
        leaves: PrefetchSet,
        urgent: PrefetchSet,
    },
    /// The replay needs so many leaves that reading all of them is faster, if they fit into memory.
    WantAll,
    /// Memory is low, and these leaves were not used recently.
    Cold(ColdLeaves),
    /// The offsets of the leaves that need no further repair.
    Marked(Vec<u64>),
    Found(u64, RepairSource),
}

/// The measurements from which the checkpoint stage decides when a checkpoint is due.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateProgress {
    /// The bytes of batches that were applied since the newest checkpoint began or was loaded.
    pub log_bytes: u64,
    /// The leaves that have changed since then.
    pub dirty: DirtyStats,
    /// The number of records and their size, without the history.
    pub table_size: (u64, u64),
    /// Whether the state is close to or above the memory budget.
    pub is_memory_low: bool,
    /// Whether the committed batches that were in the log at startup are applied.
    pub has_replayed: bool,
    pub has_lost_history: bool,
}
