//! The messages on the lanes between stages. A parcel is one turn's work of its sender.

use std::sync::Arc;

use quorate_base::{
    Block, BootCount, ClusterId, Epoch, Incarnation, Index, MemberChange, Membership, Nanos, NodeId, Origin,
    Verdict,
};
pub use quorate_doors::{ReadItem, Standing};
use quorate_journal::Batch;
use quorate_journal::pages::{Root, Strip};
use quorate_journal::parcel::{Base, Ease, StoreIn};
use quorate_observe::{Trace, Wanted};
pub use quorate_realms::Member;
use quorate_realms::catalog;
use quorate_realms::kv::Picture;
use quorate_realms::tree;
use quorate_state::snapshot::{Measure, View};

/// Edge to order: commands stamped by one edge lane, ready for the log.
#[derive(Debug, Default)]
pub struct Intake {
    pub origin: Origin,
    /// Sequence of the first command; the others follow without a gap.
    pub first: u64,
    pub count: u32,
    /// Complete commands, one after the other.
    pub commands: Vec<u8>,
}

/// Edge to order.
#[derive(Debug)]
pub enum EdgeIn {
    Intake(Intake),
    /// Linearizable reads: order gets a ticket for them, then passes them to apply.
    Reads(Reads),
    /// Sessions and leases whose clients have sent a sign of life: (realm, id).
    Touches(Vec<(u8, u64)>),
    /// A client asks for a change of the members or of the leader. The edge identifies the request by the tag.
    Change {
        tag: u64,
        change: MemberChange,
    },
}

/// Queries of one edge lane: to order if they must be linearizable, straight to apply if local.
#[derive(Debug, Default)]
pub struct Reads {
    pub lane: u8,
    pub items: Vec<ReadItem>,
    /// The queries, one after the other, each encoded as its realm defines.
    pub queries: Vec<u8>,
}

impl Reads {
    /// The query of an item.
    pub fn query(&self, at: usize) -> &[u8] {
        let begin = at.checked_sub(1).map_or(0, |before| self.items[before].end as usize);
        &self.queries[begin..self.items[at].end as usize]
    }
}

/// Order and apply to one edge.
#[derive(Debug)]
pub enum EdgeOut {
    Outcomes(Outcomes),
    Answers(Answers),
    /// Whether this node is in contact with a leader that a quorum follows. If false, doors do not confirm clients' heartbeats.
    Serving(bool),
    /// The leader, and what else clients may want to know of the cluster.
    Standing(Arc<Standing>),
    /// Tags of linearizable reads that could not be confirmed, since there was no leader for too long.
    ReadsFailed(Vec<u64>),
    /// Sessions or leases that were named in `Touches` but no longer exist: (realm, id).
    Gone(Vec<(u8, u64)>),
    /// Memory is short, and these pictures keep too much of it.
    Revoked(Arc<quorate_doors::Revoked>),
    /// The result of a client's `Change`.
    Changed {
        tag: u64,
        verdict: Verdict,
    },
    /// The state was replaced by a snapshot: this node has not seen the changes that led to it. Commands of this lane below this
    /// sequence get no outcome: their clients receive an error that the result is unknown.
    Unknown {
        below: u64,
    },
}

/// The results of one batch for one edge: its changes go to watchers first, then its outcomes to clients.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    pub index: Index,
    /// This lane's commands in the batch, in order of sequence: (sequence, end of its reply in `replies`).
    pub items: Vec<(u64, u32)>,
    pub replies: Vec<u8>,
    /// Per command with changes: (realm, end in `bytes`). Shared by all edges.
    pub changes: Arc<Changes>,
}

#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub items: Vec<(u8, u32)>,
    pub bytes: Vec<u8>,
}

/// Answers to `Reads`: (tag, end of its answer in `bytes`).
#[derive(Clone, Debug, Default)]
pub struct Answers {
    /// The last applied index when the state was read.
    pub index: Index,
    pub items: Vec<(u64, u32)>,
    pub bytes: Vec<u8>,
    /// Answers that are pictures instead of bytes, by tag and in order.
    pub pictures: Vec<(u64, Arc<Picture>)>,
    /// Long reads of the tree, which the edge executes itself: `bytes` holds their queries.
    pub trees: Vec<(u64, Arc<tree::Picture>)>,
    /// The answer to all items that ask for the catalog: they have no bytes.
    pub catalog: Option<Arc<catalog::State>>,
}

impl EdgeOut {
    /// The memory of the replies and changes in this parcel.
    pub fn bytes(&self) -> usize {
        match self {
            EdgeOut::Outcomes(outcomes) => outcomes.replies.capacity() + outcomes.changes.bytes.capacity(),
            EdgeOut::Answers(answers) => answers.bytes.capacity(),
            _ => 0,
        }
    }
}

/// Order to apply.
#[derive(Debug)]
pub enum ApplyIn {
    /// The next decided batches.
    Committed(Vec<Batch>),
    /// A node that knew no commit point when it started has found a leader: local reads wait for this index.
    OpenAt(Index),
    /// Confirmed reads: answer them once this index is applied.
    ReadAt {
        index: Index,
        reads: Vec<Reads>,
    },
    /// The members from here on, and what else doors show of the cluster.
    Standing(Arc<Standing>),
    /// The epoch in which this node leads, or `None`. Timers start in full with the epoch's first batch.
    Leading(Option<Epoch>),
    /// Leader only: the cluster's time at a moment of this machine's clock. From there both advance together.
    Clock {
        at: Nanos,
        ticks: Nanos,
    },
    /// Leader only: the bytes of state that a majority's disks have room for.
    Room(u64),
    /// Leader only: sessions and leases that sent a sign of life to node `from`, and the cluster's time when it came.
    Touches {
        from: NodeId,
        at: Nanos,
        ids: Vec<(u8, u64)>,
    },
    /// Replace the state by the snapshot at this base. `is_local`: it was on this disk at the start.
    Load {
        base: Base,
        length: u64,
        root: Option<Arc<Root>>,
        is_local: bool,
    },
    /// Bytes of that snapshot, as asked for by `ApplyOut::Store`.
    SnapshotBytes {
        index: Index,
        offset: u64,
        block: Block,
    },
    /// The same from the page files.
    PagesBytes {
        ticket: u64,
        bytes: Vec<u8>,
    },
    /// A chunk of the snapshot that apply writes is on the disk.
    SnapshotWritten {
        index: Index,
        ease: Ease,
    },
    /// A snapshot that apply wrote was read back.
    SnapshotSealed {
        index: Index,
        verified: bool,
        root: Option<Arc<Root>>,
    },
    /// A checkpoint is due, unless one above this index has begun.
    Checkpoint {
        above: Index,
    },
    /// Freeze the state for a backup.
    Freeze(Pickup),
    /// A strip of the checkpoint that apply writes is on the disk.
    StripWritten {
        index: Index,
    },
    /// The next checkpoint must write the contents of this strip again.
    StripDamaged(Strip),
    /// Another thread has found these leaves damaged, and waits for their repair.
    Damaged(quorate_state::Wants),
    /// A peer whose own checkpoint is at `since` asks for a part of the difference to this one.
    Give {
        to: NodeId,
        root: Arc<Root>,
        since: Index,
        part: u64,
    },
    /// Make the checkpoint at this base from a peer's difference. The number identifies the attempt. `None`: stop.
    Receive(Option<(u32, Base)>),
    /// The next part of that difference.
    Part(Vec<u8>),
    /// A peer asks for the records of a damaged leaf, or answers such a request.
    AskLeaf {
        from: NodeId,
        at: u64,
        request: Vec<u8>,
    },
    Leaf {
        from: NodeId,
        at: u64,
        bytes: Vec<u8>,
    },
}

/// The progress of an attempt to receive a difference.
#[derive(Debug)]
pub enum Received {
    /// Apply needs the changes after this index.
    Since(Index),
    /// A part is used up.
    Taken,
    Store(StoreIn),
    Failed,
}

/// Apply to order.
#[derive(Debug)]
pub enum ApplyOut {
    /// The last applied index, the last applied sequence of each of this node's lanes, and the bytes that a snapshot would take.
    Applied {
        index: Index,
        own: Vec<(u8, u64)>,
        size: u64,
    },
    /// Commands to propose, made by the realms' timers.
    Due {
        count: u32,
        commands: Vec<u8>,
    },
    /// Work for the store: chunks of a snapshot, or reads of one.
    Store(StoreIn),
    /// A checkpoint has begun. It ends like a snapshot, with one of the next two messages.
    Saving {
        index: Index,
    },
    /// A snapshot at this base is on the disk and verified. A checkpoint has a root.
    Snapshot {
        base: Base,
        length: u64,
        root: Option<Arc<Root>>,
    },
    Receiving(u32, Received),
    /// This root replaces the snapshot file of its index, which was too large for the memory.
    Converted(Arc<Root>),
    /// A part of a difference, for a peer.
    Part {
        to: NodeId,
        index: Index,
        part: u64,
        bytes: Vec<u8>,
    },
    /// The checkpoint at this index cannot be read for a peer.
    CannotGive {
        index: Index,
    },
    /// For all peers: a request for the records of a damaged leaf. For one peer: the answer to its request.
    AskLeaf {
        at: u64,
        request: Vec<u8>,
    },
    Leaf {
        to: NodeId,
        at: u64,
        bytes: Vec<u8>,
    },
    /// The state was dropped to make room for a peer's, which then could not be loaded.
    StateDropped,
    /// A snapshot was given up, or could not be read back as written: its file is useless.
    SnapshotLost {
        index: Index,
    },
    /// The requested snapshot is loaded and its checksums are right; or the state was already newer.
    Loaded {
        base: Base,
        applied: Index,
        /// Apply has replaced its state, and dropped the batches in its queue.
        is_replaced: bool,
    },
    /// The snapshot was damaged in both attempts to read it, or (`foreign`) has a format that this build does not know. The state
    /// is unchanged.
    LoadFailed {
        base: Base,
        why: String,
        foreign: bool,
    },
    /// Sessions or leases that node `to` sent touches for, but that no longer exist.
    Gone {
        to: NodeId,
        ids: Vec<(u8, u64)>,
    },
    /// The state's digest after an index, to be compared.
    Digest {
        index: Index,
        digest: u128,
    },
    /// The feature level that is in force from here on.
    Level(u16),
    /// This node must stop: the log holds a command of a newer release, or bytes that are no command.
    Halt(String),
}

/// Operator requests to the order stage, and their responses.
#[derive(Clone, Debug)]
pub enum Ask {
    Status,
    Traces(Wanted),
    Transfer(Option<NodeId>),
    /// Change the members, step by step; answered when the last step is committed. An empty list cancels the current plan.
    Members(Vec<quorate_base::Step>),
    Snapshot,
    Freeze(Pickup),
}

/// The state after a batch, to be written as a snapshot by any thread.
pub struct FrozenState {
    pub base: Base,
    pub view: View,
    pub measure: Measure,
}

/// Where the apply stage leaves a frozen state.
#[derive(Clone, Default)]
pub struct Pickup(Arc<std::sync::Mutex<Option<FrozenState>>>);

impl Pickup {
    /// Whether the caller still waits.
    pub fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub fn leave(self, state: FrozenState) {
        *self.0.lock().expect("no holder of this lock can panic") = Some(state);
    }

    pub fn take(&self) -> Option<FrozenState> {
        self.0.lock().expect("no holder of this lock can panic").take()
    }
}

impl std::fmt::Debug for Pickup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pickup")
    }
}

#[derive(Clone, Debug)]
pub enum Answer {
    Status(Box<Status>),
    Traces(Vec<Trace>),
    Done,
    /// Will be done at this index of the log.
    At(Index),
    Refused(String),
}

/// Disk space, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoomStatus {
    /// Bytes that the data directory may take, and bytes that it takes.
    pub bound: u64,
    pub taken: u64,
    /// Bytes that a snapshot of the state takes, and the most that this node's disk has room for.
    pub state: u64,
    pub state_max: u64,
    /// On the leader: no majority has room for more, so commands that add data are refused.
    pub refuses: bool,
    /// The file system had no room for the last file that this node tried to create.
    pub full: bool,
}

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub leader: Option<NodeId>,
    /// This node leads or follows with a quorum: doors that answer from local state accept clients.
    pub serving: bool,
    /// The configuration names the founders' disks. Until then, decisions need all founders, not just a majority.
    pub founded: bool,
    pub epoch: Epoch,
    pub commit: Index,
    /// The commit point that the leader has announced: ahead of `commit` on a node that catches up.
    pub decided: Index,
    pub applied: Index,
    pub durable: Index,
    pub last: Index,
    pub base: Index,
    /// The newest snapshot that was read back and verified; 0 for none.
    pub snapshot: Index,
    pub config: Membership,
    pub incarnation: Incarnation,
    pub boot: BootCount,
    /// The feature level in force, and the newest that this build knows.
    pub level: u16,
    pub newest: u16,
    /// Slots of the log that wait for an intact copy.
    pub unknown: u64,
    /// Why no node can be elected, as far as this node knows.
    pub impasse: Option<String>,
    pub halted: Option<String>,
    /// This node was a member, and has been removed.
    pub removed: bool,
    pub room: RoomStatus,
    /// The values of `CheckpointCounters`.
    pub checkpoint: Vec<quorate_observe::Number>,
    /// The places of some damaged leaves that wait for their repair.
    pub damaged: Vec<String>,
    /// Bytes of batches in memory that this disk has not written yet, and how long the first of them has waited.
    pub owes: u64,
    pub disk_lag: Nanos,
    pub counts: quorate_replica::Counts,
}

impl Status {
    /// All members but this one.
    pub fn others(&self) -> Vec<quorate_base::Member> {
        self.config.members().iter().filter(|member| member.id != self.node).cloned().collect()
    }
}
