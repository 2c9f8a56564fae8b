//! Accessors for the state of a replica.

use quorate_base::{
    BootCount, ClusterId, Epoch, Incarnation, Index, MemberId, Membership, Nanos, NodeId,
};
use quorate_wal::Batch;

use super::Replica;
use crate::leader_change::LeaderChange;
use crate::log::Log;
use crate::options::Timing;
use crate::parts::{Peer, State};

impl Replica {
    /// Whether this node has lost the snapshot at the base of its log, and must fetch the state
    /// from a peer.
    pub fn is_stateless(&self) -> bool {
        self.snapshots.is_stateless()
    }

    /// Whether the state machine is being loaded from a snapshot on the local disk.
    pub fn is_loading_state(&self) -> bool {
        self.snapshots.is_loading()
    }

    pub fn node_id(&self) -> NodeId {
        self.options.node_id
    }

    pub fn cluster(&self) -> ClusterId {
        self.options.cluster
    }

    pub fn promised(&self) -> Epoch {
        self.election.promise().epoch()
    }

    pub fn commit(&self) -> Index {
        self.log.commit()
    }

    pub fn durable(&self) -> Index {
        self.disk.durable()
    }

    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn config(&self) -> &Membership {
        self.log.config()
    }

    pub fn is_leader(&self) -> bool {
        matches!(self.election.state(), State::Leader(_))
    }

    /// Whether a follower needs a snapshot that does not exist yet.
    pub fn is_snapshot_requested(&self) -> bool {
        self.snapshots.is_requested()
    }

    /// The epoch that this node leads. `None` until the epoch's first batch is committed.
    pub fn leader_epoch(&self) -> Option<Epoch> {
        let leader = self.election.as_leader()?;
        (self.commit() >= leader.start_index()).then(|| self.promised())
    }

    /// Returns a description for debugging: of what this node knows about `peer_id`, or of this
    /// node itself if that is `None`.
    pub fn describe(&self, peer_id: Option<NodeId>) -> String {
        if let Some(id) = peer_id {
            return format!("tracks it as {:?}", self.peers.find(id));
        }

        let incarnations = &self.incarnations;
        let refused: Vec<_> =
            incarnations.nodes().filter(|&node| incarnations.is_rejected(node)).collect();
        let links: Vec<NodeId> = self.peers.connected().map(Peer::id).collect();
        format!(
            "{:?}, install {:?}, {:?}, leader {:?}, {:?}, refused {refused:?}, links {links:?}",
            self.disk,
            self.install,
            self.election.promise(),
            self.leader(),
            self.follower,
        )
    }

    /// The highest commit index known to this node. It may be beyond the local log.
    pub fn leader_commit(&self) -> Index {
        self.follower.leader_commit().max(self.commit())
    }

    /// The newest feature level that this build knows.
    pub fn max_level(&self) -> u16 {
        self.options.max_level
    }

    pub fn boot(&self) -> BootCount {
        self.superblock.boot()
    }

    pub fn incarnation(&self) -> Incarnation {
        self.superblock.incarnation()
    }

    pub fn peers_up(&self) -> usize {
        self.peers.connected().count()
    }

    /// Whether a member has the newest configuration and all but the last few batches. Meaningful
    /// only on the leader.
    pub fn is_caught_up(&self, id: NodeId) -> bool {
        let match_index =
            self.config().member(id).map_or(Index(0), |member| self.match_index(member));
        match_index >= self.log.config_index() && match_index.0 + 64 > self.log.last_index().0
    }

    /// Whether this node has been removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.admission.is_removed()
    }

    /// Whether this node is in contact with a quorum, so that it may acknowledge client heartbeats.
    pub fn is_serving(&self, now: Nanos) -> bool {
        match self.election.state() {
            State::Leader(_) => self.leader_epoch().is_some(),
            State::Follower { leader: Some(_) } => self.is_leader_alive(now),
            _ => false,
        }
    }

    /// When this node last received a message from a leader.
    pub fn last_contact(&self) -> Nanos {
        self.follower.last_contact()
    }

    pub fn leader(&self) -> Option<NodeId> {
        match self.election.state() {
            State::Leader(_) => Some(self.options.node_id),
            State::Follower { leader } => *leader,
            _ => None,
        }
    }

    /// Why the last leader was replaced or lost, if this node knows of one.
    pub fn leader_change(&self) -> Option<LeaderChange> {
        self.election.leader_change
    }

    pub fn timing(&self) -> Timing {
        self.options.timing
    }

    /// Whether a member has responded to an append within `timeout`. Meaningful only on the leader.
    pub fn has_responded(&self, now: Nanos, id: NodeId, timeout: Nanos) -> bool {
        self.peers.find(id).is_some_and(|peer| peer.is_active(now, timeout))
    }

    /// The batch at `index`, if it is cached in memory.
    pub fn batch(&self, index: Index) -> Option<&Batch> {
        self.log.batch(index)
    }

    // The simulator's oracles also use the following accessors.

    /// Whether the log has no spare segment.
    pub fn is_log_full(&self) -> bool {
        self.disk.is_full()
    }

    /// The index of the log's base, as recorded in the superblock.
    pub fn durable_base(&self) -> Index {
        self.disk.base()
    }

    pub fn vote(&self) -> Option<MemberId> {
        self.election.promise().vote()
    }

    /// Whether this node is collecting pre-votes or votes.
    pub fn is_campaigning(&self) -> bool {
        matches!(self.election.state(), State::PreCandidate(_) | State::Candidate(_))
    }

    /// The epoch in which this node is a candidate.
    pub fn candidate_epoch(&self) -> Option<Epoch> {
        let ballot = self.election.as_candidate()?;
        (!ballot.is_resolve_only()).then_some(ballot.epoch())
    }

    /// The match index of each peer. Empty unless this node leads.
    pub fn match_indexes(&self) -> impl Iterator<Item = (MemberId, Index)> {
        let peers = self.peers.iter().filter(|_| self.is_leader());
        peers.filter_map(|peer| Some((peer.member_id()?, peer.match_index())))
    }
}
