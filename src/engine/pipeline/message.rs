//! The messages that stages exchange over channels. A message batches one turn's output of its
//! sender.

use std::sync::Arc;

pub use quorate_api::Member;
pub use quorate_api::door::{ClusterView, MemoryUse, Outage, ReadItem};
use quorate_api::loss::{CommandPosition, DropCommand, Loss, LostRange};
use quorate_api::{HaltError, View};
use quorate_base::meter::Cost;
use quorate_base::{
    BootCount, ChangeOutcome, ClusterId, Epoch, Incarnation, Index, MemberChange, Membership,
    Nanos, NodeId, Origin,
};
use quorate_observe::{Trace, TraceQuery};
use quorate_tables::RealmId;
use quorate_tables::snapshot::{SizeCalculator, SnapshotEncoder};
use quorate_tables::table::PREFETCH_KEYS_MAX;
use quorate_wal::Batch;
use quorate_wal::message::Base;

use crate::gate::ViewHandle;

/// Commands from one edge to the order stage, with their envelopes filled in and ready for the log.
#[derive(Debug, Default)]
pub struct Proposals {
    pub origin: Origin,
    /// The sequence number of the first command. The other commands follow without a gap.
    pub first_sequence: u64,
    pub count: u32,
    /// The encoded commands, concatenated.
    pub commands: Vec<u8>,
}

/// A message from an edge to the order stage.
#[derive(Debug)]
pub enum EdgeIn {
    Proposals(Proposals),
    /// Linearizable reads, and the (realm, id) of sessions and leases whose clients have sent a
    /// keep-alive. Either may be empty. They share a message, because the result of a read confirms
    /// that the leader has received the keep-alives.
    Reads {
        reads: Reads,
        keep_alives: Vec<(u8, u64)>,
    },
    /// Requests for the leader's lease timers, each with its tag.
    LeaseRequests(Vec<(u64, Vec<u8>)>),
    /// A client asks this node to return its unused disk space.
    Defragment,
    /// A client's request for a membership change or leadership transfer. The edge identifies the
    /// request by `tag`.
    MemberChange {
        tag: u64,
        change: MemberChange,
    },
}

/// Keep-alives that the leader has received from one node.
#[derive(Debug)]
pub struct KeepAlives {
    pub from: NodeId,
    /// The cluster time at their arrival.
    pub time: Nanos,
    /// The end of the leader's log at their arrival. The sender may have applied all batches up to
    /// this index.
    pub last_index: Index,
    /// The (realm, id) of each session or lease.
    pub ids: Vec<(u8, u64)>,
}

/// A request about leases that the leader has received.
#[derive(Debug)]
pub struct LeaseRequest {
    pub from: NodeId,
    pub id: u64,
    /// The cluster time and the commit index at its arrival.
    pub time: Nanos,
    pub commit_index: Index,
    pub bytes: Vec<u8>,
}

/// Queries from one edge. Linearizable queries go to the order stage. Those that the edge does not
/// serve itself go to the apply stage.
#[derive(Debug, Default)]
pub struct Reads {
    pub edge_id: u8,
    /// Asks the apply stage to open views for the edge, or the order stage to return the reads to
    /// the edge.
    pub wants_views: bool,
    pub items: Vec<ReadItem>,
    /// The queries, concatenated. Each query is in its realm's encoding.
    pub queries: Vec<u8>,
}

impl Reads {
    /// Appends a read. Sets `item.end` to the offset at which `query` ends in `queries`.
    pub fn push(&mut self, item: ReadItem, query: &[u8]) {
        self.queries.extend_from_slice(query);
        self.items.push(ReadItem { end: self.queries.len() as u32, ..item });
    }

    /// The encoded query of the item at `index`.
    pub fn query(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |previous| self.items[previous].end as usize);
        &self.queries[start..self.items[index].end as usize]
    }

    pub fn iter(&self) -> impl Iterator<Item = (ReadItem, &[u8])> {
        self.items.iter().enumerate().map(|(index, item)| (*item, self.query(index)))
    }

    /// Removes all reads, and shrinks each buffer to at most `retained_bytes`.
    pub fn clear(&mut self, retained_bytes: usize) {
        self.items.clear();
        self.items.shrink_to(retained_bytes / size_of::<ReadItem>());
        self.queries.clear();
        self.queries.shrink_to(retained_bytes);
    }

    /// Removes and returns the selected reads, if there are any. Both parts keep their order.
    pub fn extract(&mut self, is_selected: impl Fn(&ReadItem) -> bool) -> Option<Reads> {
        if !self.items.iter().any(&is_selected) {
            return None;
        }

        let edge_id = self.edge_id;
        let all = std::mem::replace(self, Reads { edge_id, ..Reads::default() });
        if all.items.iter().all(&is_selected) {
            return Some(all);
        }

        let mut selected = Reads { edge_id, ..Reads::default() };
        for (item, query) in all.iter() {
            if is_selected(&item) { selected.push(item, query) } else { self.push(item, query) }
        }
        Some(selected)
    }

    /// Calls `prefetch` with the realm and the queries of the next few reads from `start` on, if
    /// they share a realm.
    pub fn prefetch_group(&self, start: usize, prefetch: impl FnOnce(RealmId, &[&[u8]])) {
        let group = &self.items[start..self.items.len().min(start + PREFETCH_KEYS_MAX)];
        if group.len() > 1 && group.iter().all(|item| item.realm == group[0].realm) {
            let mut queries = [&[][..]; PREFETCH_KEYS_MAX];
            (start..)
                .zip(&mut queries[..group.len()])
                .for_each(|(index, query)| *query = self.query(index));
            prefetch(group[0].realm, &queries[..group.len()]);
        }
    }
}

/// A message from the order or apply stage to an edge.
#[derive(Debug)]
pub enum EdgeOut {
    Outcomes(Outcomes),
    ReadResponses(ReadResponses),
    /// The state after all earlier messages. The edge may read it until the apply stage closes the
    /// view.
    View(ViewHandle),
    /// A quorum has confirmed these linearizable reads. They need a state that includes `index`.
    ReadAt {
        index: Index,
        reads: Reads,
    },
    /// Whether this node is in contact with a leader that a quorum follows. If false, doors do not
    /// confirm clients' heartbeats.
    Serving(bool),
    /// The leader, the members and other cluster status that doors report to clients.
    ClusterView(Arc<ClusterView>),
    /// Tags of linearizable reads that could not be confirmed, since there was no leader for too
    /// long.
    ReadsFailed(Vec<u64>),
    /// The (realm, id) of sessions or leases that received a keep-alive but no longer exist.
    Expired(Vec<(u8, u64)>),
    /// Memory is low, and these read views keep too many old pages alive. The edge closes the
    /// connections that hold them.
    Revoked(Arc<quorate_api::door::RevokedViews>),
    /// Memory is low. The doors clear their caches.
    ShedCaches,
    /// The reply is empty if the leader has not answered in time.
    LeaseReply {
        tag: u64,
        reply: Vec<u8>,
        /// What the request has cost the leader.
        work: u64,
    },
    /// The result of a client's `MemberChange`.
    MemberChangeResult {
        tag: u64,
        outcome: ChangeOutcome,
    },
    /// The state was replaced by a snapshot, so this node has missed the changes in between. This
    /// edge's commands below `below_sequence` get no outcome, and their clients receive an "unknown
    /// result" error.
    OutcomesUnknown {
        below_sequence: u64,
    },
}

/// The results of one batch for one edge. In each `Section`, the edge delivers the changes to
/// watchers before it delivers the outcomes to clients.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    pub index: Index,
    /// This edge's commands in the batch, in order, as (sequence, end offset of the reply in
    /// `replies`).
    pub items: Vec<(u64, u32)>,
    pub replies: Vec<u8>,
    /// What each of `items` has cost the apply stage.
    pub costs: Vec<Cost>,
    /// The sequence number of this edge's last expired command in the batch, or 0. An expired
    /// command has no item.
    pub last_expired: u64,
    /// The input of the edge's `MemoryQuota`, if the message has any of this edge's commands.
    pub memory_use: Option<MemoryUse>,
    /// The batch's changes, shared by all edges. Each command with changes has one item (realm, end
    /// offset in `bytes`).
    pub changes: Arc<Changes>,
    /// The responses to the reads that ran between the commands, and their places in the order.
    pub responses: ReadResponses,
    pub sections: Vec<Section>,
}

/// A part of `Outcomes`: changes, then outcomes, then responses. Each field counts the items up to
/// the end of this part.
#[derive(Clone, Copy, Debug, Default)]
pub struct Section {
    pub changes: usize,
    pub outcomes: usize,
    pub responses: usize,
}

impl Outcomes {
    /// The section at `position`. The one after `sections` has the rest of the message.
    pub fn section(&self, position: usize) -> Option<Section> {
        let rest = Section {
            changes: self.changes.items.len(),
            outcomes: self.items.len(),
            responses: self.responses.items.len(),
        };
        self.sections.get(position).copied().or((position == self.sections.len()).then_some(rest))
    }
}

#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub items: Vec<(RealmId, u32)>,
    pub bytes: Vec<u8>,
}

/// The responses to `Reads`. Each item is (tag, end offset of the response in `bytes`).
#[derive(Clone, Debug, Default)]
pub struct ReadResponses {
    /// The last applied index when the state was read.
    pub index: Index,
    pub items: Vec<(u64, u32)>,
    pub bytes: Vec<u8>,
    /// The views that belong to some of the responses, each with its position in `items`.
    views: Vec<(usize, View)>,
    /// The positions of the reads that were too expensive, in ascending order.
    exhausted: Vec<usize>,
    /// What each of `items` has cost the apply stage.
    pub costs: Vec<Cost>,
}

impl ReadResponses {
    /// Ends a response at the end of `bytes`.
    #[inline]
    pub fn finish(&mut self, tag: u64) {
        self.items.push((tag, self.bytes.len() as u32));
    }

    pub fn finish_with_view(&mut self, tag: u64, view: View) {
        self.views.push((self.items.len(), view));
        self.finish(tag);
    }

    pub fn finish_exhausted(&mut self, tag: u64) {
        self.exhausted.push(self.items.len());
        self.finish(tag);
    }

    /// Moves all responses of `other` to the end of this list. `other` keeps its buffers.
    pub fn append(&mut self, other: &mut ReadResponses) {
        let (count, offset) = (self.items.len(), self.bytes.len() as u32);
        self.items.extend(other.items.drain(..).map(|(tag, end)| (tag, offset + end)));
        self.views.extend(other.views.drain(..).map(|(position, view)| (count + position, view)));
        self.exhausted.extend(other.exhausted.drain(..).map(|position| count + position));
        self.bytes.append(&mut other.bytes);
        self.costs.append(&mut other.costs);
    }

    #[inline]
    pub fn is_exhausted(&self, position: usize) -> bool {
        self.exhausted.binary_search(&position).is_ok()
    }

    /// The view of the response at this position in `items`, if it has one.
    #[inline]
    pub fn view(&self, position: usize) -> Option<&View> {
        let index = self.views.binary_search_by_key(&position, |(position, _)| *position).ok()?;
        let (_, view) = &self.views[index];
        Some(view)
    }
}

impl EdgeOut {
    /// The heap memory of the replies and changes in this message.
    pub fn heap_bytes(&self) -> usize {
        match self {
            EdgeOut::Outcomes(outcomes) => {
                let response_bytes = outcomes.responses.bytes.capacity();
                outcomes.replies.capacity() + outcomes.changes.bytes.capacity() + response_bytes
            }
            EdgeOut::ReadResponses(responses) => responses.bytes.capacity(),
            _ => 0,
        }
    }
}

/// A message from the order stage to the apply stage.
#[derive(Debug)]
pub enum ApplyIn {
    /// The next committed batches.
    Committed(Vec<Batch>),
    /// Local reads must wait for this index. The order stage sends this message when a node that
    /// started without a commit index finds a leader.
    MinReadIndex(Index),
    /// Linearizable reads to serve once `index` is applied.
    ReadAt { index: Index, reads: Vec<Reads> },
    /// The current members and other cluster status that doors report to clients.
    ClusterView(Arc<ClusterView>),
    /// The epoch in which this node leads, or `None`. Timers restart with their full duration at
    /// the epoch's first batch.
    Leading(Option<Epoch>),
    /// Leader only: the cluster time was `ticks` when this node's clock showed `local_time`. Both
    /// clocks advance together from that point.
    Clock { local_time: Nanos, ticks: Nanos },
    /// Leader only: the bytes of state that a majority of the nodes can store.
    QuorumCapacity(u64),
    /// Leader only.
    KeepAlives(KeepAlives),
    /// Leader only.
    LeaseRequest(LeaseRequest),
    /// Freeze the state for a backup.
    Freeze(ResultSlot),
    /// A committed drop. It overtakes the batches that precede it.
    Drop(DropCommand),
}

/// The ranges of which no member has an intact copy, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossReport {
    pub losses: Vec<Loss>,
    /// The committed command that waits for one of them.
    pub blocked_command: Option<CommandPosition>,
}

/// A message from the apply stage to the order stage.
#[derive(Debug)]
pub enum ApplyOut {
    /// The last applied index, the last applied sequence number of each local edge, and the
    /// estimated size of a snapshot.
    Applied {
        index: Index,
        applied_sequences: Vec<(u8, u64)>,
        state_size: u64,
    },
    /// Commands that the realms' timers have created, for the leader to propose.
    TimerCommands {
        count: u32,
        commands: Vec<u8>,
    },
    /// The requested checkpoint is loaded and verified, or the current state was newer and was
    /// kept.
    Loaded {
        base: Base,
        applied: Index,
        /// The apply stage has replaced its state, and dropped the batches in its queue.
        is_replaced: bool,
    },
    /// Sessions or leases for which node `to` sent keep-alives, but which no longer exist.
    Expired {
        to: NodeId,
        ids: Vec<(u8, u64)>,
    },
    LeaseReply {
        to: NodeId,
        id: u64,
        reply: Vec<u8>,
        work: u64,
    },
    /// The digest of the state at `index`, to compare with the other replicas.
    Digest {
        index: Index,
        digest: u128,
    },
    /// The applied state has reached this feature level.
    FeatureLevel(u16),
    Losses(LossReport),
    Halt(ApplyError),
}

/// Why the apply stage cannot continue. The node must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(
        "batch {index} of epoch {epoch} contains an invalid command; its leader runs another \
         release"
    )]
    InvalidCommand { index: Index, epoch: Epoch },
    #[error(transparent)]
    Unsupported(#[from] HaltError),
    #[error("a page is damaged, and no peer has supplied it")]
    DamagedLeaf,
    #[error(
        "the cluster has dropped {range} at batch {index}, but this node has applied that batch \
         with these records; save them with `quorate snapshot replay --until {}`, and then replace \
         this member", .index.prev()
    )]
    MissedDrop { index: Index, range: Box<LostRange> },
}

/// An operator's request to the order stage.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    Status,
    Traces(TraceQuery),
    TransferLeadership(Option<NodeId>),
    /// Change the members step by step. The response is sent when the last step commits. An empty
    /// list cancels the current plan.
    ChangeMembers(Vec<quorate_base::Step>),
    Snapshot,
    /// Drop these ranges before a command that waits for them, or else at the end of the log.
    Drop(Vec<LostRange>, Option<CommandPosition>),
    Freeze(ResultSlot),
    /// Return applied batches from this index on, or else from the next batch that is applied.
    ReadLog(Option<Index>),
}

/// The response to `AdminRequest::ReadLog`.
#[derive(Clone, Debug)]
pub struct LogRead {
    pub cluster: ClusterId,
    pub from: Index,
    /// Consecutive batches. Some come with the digest of the state after them.
    pub batches: Vec<(Batch, Option<u128>)>,
    pub applied: Index,
    /// This node follows a leader with a quorum, and does not lag.
    pub is_healthy: bool,
    /// This node has applied all batches that it knows to be committed.
    pub is_current: bool,
}

/// An immutable copy of the state as it was after one batch. Any thread may write it as a snapshot.
pub struct FrozenState {
    pub base: Base,
    pub encoder: SnapshotEncoder,
    pub size_calculator: SizeCalculator,
}

/// A one-shot slot through which the apply stage returns a frozen state.
#[derive(Clone, Default)]
pub struct ResultSlot(Arc<std::sync::Mutex<Option<FrozenState>>>);

impl ResultSlot {
    /// Whether the requester still holds its end of the slot.
    pub fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub fn put(self, state: FrozenState) {
        *self.0.lock().expect("no holder of this lock can panic") = Some(state);
    }

    pub fn take(&self) -> Option<FrozenState> {
        self.0.lock().expect("no holder of this lock can panic").take()
    }
}

impl std::fmt::Debug for ResultSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResultSlot")
    }
}

#[derive(Clone, Debug)]
pub enum AdminResponse {
    Status(Box<Status>),
    Traces(Vec<Trace>),
    Log(LogRead),
    /// The log no longer has the requested batch.
    LogCompacted,
    Done,
    /// The request was proposed at this log index.
    ProposedAt(Index),
    Rejected(String),
}

/// Disk space, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskStatus {
    /// The size limit of the data directory.
    pub limit_bytes: u64,
    pub used_bytes: u64,
    /// The estimated size of a snapshot of the state.
    pub state_bytes: u64,
    /// The largest state that this node's disk can hold.
    pub state_bytes_max: u64,
    /// Leader only: commands that add data are rejected, because no majority has space for them.
    pub rejects_writes: bool,
    /// The file system had no space for the last file that this node tried to create.
    pub is_full: bool,
}

/// One node's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub leader: Option<NodeId>,
    /// This node is, or follows, a leader with a quorum. Doors that serve local reads accept
    /// clients only while this is true.
    pub serving: bool,
    pub outage: Option<Outage>,
    /// The committed configuration records the incarnations of all initial members. Until then, a
    /// commit needs all members instead of a majority.
    pub is_bootstrapped: bool,
    /// See `Replica::is_stateless`.
    pub is_stateless: bool,

    pub epoch: Epoch,
    pub commit: Index,
    /// The commit index that the leader has announced. It is ahead of `commit` while this node
    /// catches up.
    pub leader_commit: Index,
    pub applied: Index,
    pub durable: Index,
    pub last_index: Index,
    pub base: Index,
    /// The index of the newest checkpoint that was read back and verified; 0 for none.
    pub snapshot: Index,

    pub config: Membership,
    pub incarnation: Incarnation,
    pub boot: BootCount,
    /// The cluster's current feature level, and the newest level that this build supports.
    pub level: u16,
    pub max_level: u16,

    /// The number of log slots whose content was lost and awaits repair.
    pub unknown_slots: u64,
    /// The reason why no leader can be elected, if this node knows of one.
    pub election_deadlock: Option<String>,
    pub halt_reason: Option<String>,
    /// This node was a member, and has been removed.
    pub removed: bool,
    /// The members whose messages this node rejects, because their data directory is an old copy.
    pub rolled_back_members: Vec<NodeId>,
    /// The highest boot count that each member has presented to this node. The peer stage refuses
    /// connections with a lower one.
    pub known_boots: Vec<(NodeId, BootCount)>,

    pub disk: DiskStatus,
    /// The values of `CheckpointCounters`.
    pub checkpoint_metrics: Vec<quorate_observe::Metric>,
    /// The locations of the first few damaged leaves that await repair.
    pub damaged_leaves: Vec<String>,
    pub loss_report: LossReport,
    /// See `VolumeStats::reachable_index`.
    pub reachable_index: Index,
    /// Bytes of batches that are in memory but not yet on this node's disk.
    pub unwritten_bytes: u64,
    /// How long the oldest unwritten batch has waited.
    pub disk_lag: Nanos,

    /// Why the last leader was replaced or lost.
    pub leader_change: Option<quorate_replica::LeaderChange>,
    /// How late a message from the leader may be before this node suspects the leader.
    pub margin: Nanos,
    /// Empty unless this node leads.
    pub slow_members: Vec<SlowMember>,
    pub replica_stats: quorate_replica::ReplicaStats,
}

/// A member that the leader finds slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowMember {
    pub node: NodeId,
    pub slowness: Slowness,
}

/// In what a member is slow, with the measured time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slowness {
    Unreachable,
    Responses(Nanos),
    Disk(Nanos),
    Apply(Nanos),
}

impl Slowness {
    pub fn name(self) -> &'static str {
        match self {
            Slowness::Unreachable => "unreachable",
            Slowness::Responses(_) => "responses",
            Slowness::Disk(_) => "disk",
            Slowness::Apply(_) => "apply",
        }
    }
}

impl SlowMember {
    /// Says in a sentence what the leader has seen.
    pub fn message(self) -> String {
        let node = self.node;
        let (activity, time) = match self.slowness {
            Slowness::Unreachable => return format!("Node {node} does not respond to the leader."),
            Slowness::Responses(time) => ("respond to other members", time),
            Slowness::Disk(time) => ("write a batch", time),
            Slowness::Apply(time) => ("apply a batch", time),
        };
        format!("Node {node} is slow: it takes {} ms to {activity}.", time.as_millis())
    }

    pub fn remedy(self) -> &'static str {
        match self.slowness {
            Slowness::Unreachable => {
                "Check that it runs, and that both reach each other's peer port."
            }
            Slowness::Responses(_) => "Check its network for delays and losses, and its CPU quota.",
            Slowness::Disk(_) => {
                "Check whether other programs use the device of its data directory."
            }
            Slowness::Apply(_) => "Check its CPU quota, and whether its data fits into --memory.",
        }
    }
}

impl Status {
    /// All members except this node.
    pub fn other_members(&self) -> Vec<quorate_base::Member> {
        self.config.members().iter().filter(|member| member.id != self.node).cloned().collect()
    }
}
