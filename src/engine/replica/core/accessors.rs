//! Accessors for the state of a replica.

use quorate_base::{BootCount, Epoch, Incarnation, Index, MemberId, Membership, Nanos, NodeId};
use quorate_wal::Batch;

use crate::core::{Replica, State};
use crate::log::Log;
use crate::peer::Peer;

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

    pub fn cluster(&self) -> quorate_base::ClusterId {
        self.options.cluster
    }

    pub fn promised(&self) -> Epoch {
        self.promise.epoch()
    }

    pub fn commit(&self) -> Index {
        self.commit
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
        matches!(self.state, State::Leader(_))
    }

    /// Whether a follower needs a snapshot that does not exist yet.
    pub fn is_snapshot_requested(&self) -> bool {
        self.snapshots.is_requested()
    }

    /// The epoch that this node leads. `None` until the epoch's first batch is committed.
    pub fn leader_epoch(&self) -> Option<Epoch> {
        match &self.state {
            State::Leader(state) if self.commit >= state.start_index => Some(self.promise.epoch()),
            _ => None,
        }
    }

    /// Returns a description for debugging: of what this node knows about `peer_id`, or of this
    /// node itself if that is `None`.
    pub fn describe(&self, peer_id: Option<NodeId>) -> String {
        match peer_id {
            Some(id) => format!("tracks it as {:?}", self.peer(id)),
            None => format!(
                "{:?}, install {:?}, {:?}, leader {:?}, {:?}, refused {:?}, links {:?}",
                self.disk,
                self.install,
                self.promise,
                self.leader(),
                self.follower,
                self.incarnations.rejected(),
                self.peers
                    .iter()
                    .filter(|peer| peer.is_connected)
                    .map(|peer| peer.id.0)
                    .collect::<Vec<_>>()
            ),
        }
    }

    /// The highest commit index known to this node. It may be beyond the local log.
    pub fn leader_commit(&self) -> Index {
        self.follower.leader_commit().max(self.commit)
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
        self.peers.iter().filter(|peer| peer.is_connected).count()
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
        self.admission.is_removed
    }

    /// Whether this node is in contact with a quorum, so that it may acknowledge client heartbeats.
    pub fn is_serving(&self, now: Nanos) -> bool {
        match &self.state {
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
        match &self.state {
            State::Leader(_) => Some(self.options.node_id),
            State::Follower { leader } => *leader,
            _ => None,
        }
    }

    /// The batch at `index`, if it is cached in memory.
    pub fn batch(&self, index: Index) -> Option<&Batch> {
        self.log.batch(index)
    }

    // The simulator's oracles also use the following accessors.

    /// Whether the log has no spare segment.
    pub fn is_log_full(&self) -> bool {
        self.space.is_full()
    }

    /// The index of the log's base, as recorded in the superblock.
    pub fn durable_base(&self) -> Index {
        self.disk.base()
    }

    pub fn vote(&self) -> Option<MemberId> {
        self.promise.vote()
    }

    /// Whether this node is collecting pre-votes or votes.
    pub fn is_campaigning(&self) -> bool {
        matches!(self.state, State::PreCandidate(_) | State::Candidate(_))
    }

    /// The epoch in which this node is a candidate.
    pub fn candidate_epoch(&self) -> Option<Epoch> {
        match &self.state {
            State::Candidate(ballot) if !ballot.is_resolve_only => Some(ballot.epoch),
            _ => None,
        }
    }

    /// The match index of each peer. Empty unless this node leads.
    pub fn match_indexes(&self) -> impl Iterator<Item = (MemberId, Index)> {
        let peers = self.peers.iter().filter(|_| self.is_leader());
        peers.filter_map(|peer| {
            Some((MemberId { id: peer.id, incarnation: peer.incarnation? }, peer.match_index))
        })
    }

    /// Whether a leadership transfer has sent `TimeoutNow` and is still pending.
    pub fn has_sent_timeout_now(&self) -> bool {
        matches!(&self.state, State::Leader(state) if state.transferee.is_some_and(|(transferee, _)| transferee == NodeId(0)))
    }

    /// The best target for a leadership transfer. Voters with free disk space are preferred, and
    /// among them the one with the highest match index.
    pub fn best_transferee(&self) -> Option<NodeId> {
        self.pick_transferee(|_| true)
    }

    /// Like `best_transferee`, but considers only voters that have reported in this epoch that
    /// their disk can hold a state of size `bytes`.
    pub fn transferee_with_capacity(&self, bytes: u64) -> Option<NodeId> {
        self.pick_transferee(|peer| peer.match_index.0 > 0 && peer.capacity_bytes >= bytes.max(1))
    }

    fn pick_transferee(&self, is_suitable: impl Fn(&Peer) -> bool) -> Option<NodeId> {
        let voter_peers = self.config().voters().filter_map(|member| self.peer_of(member));
        voter_peers
            .filter(|peer| peer.can_lead() && is_suitable(peer))
            .max_by_key(|peer| (peer.capacity_bytes > 0, peer.match_index, peer.id))
            .map(|peer| peer.id)
    }
}
