//! Read access to a replica for other modules.

use quorate_base::{BootCount, Epoch, Incarnation, Index, MemberId, Membership, Nanos, NodeId};
use quorate_journal::Batch;

use crate::core::{Replica, State};
use crate::log::Log;
use crate::peer::Peer;

impl Replica {
    #[cfg(test)]
    pub fn options(&self) -> crate::Options {
        self.options.clone()
    }

    /// Whether the state must come from a peer.
    pub fn is_stateless(&self) -> bool {
        self.snapshots.is_stateless()
    }

    /// Whether the state is being loaded from this disk.
    pub fn is_starting(&self) -> bool {
        self.snapshots.is_starting()
    }

    pub fn me(&self) -> NodeId {
        self.options.me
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

    pub fn last(&self) -> Index {
        self.log.last()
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
    pub fn is_snapshot_wanted(&self) -> bool {
        self.snapshots.is_wanted()
    }

    /// The epoch that this node leads, once it has committed a batch in it and may answer for the cluster.
    pub fn leads(&self) -> Option<Epoch> {
        match &self.state {
            State::Leader(state) if self.commit >= state.start => Some(self.promise.epoch()),
            _ => None,
        }
    }

    /// Describes what is in progress: on this node, or with a peer.
    pub fn doing(&self, with: Option<NodeId>) -> String {
        match with {
            Some(id) => format!("tracks it as {:?}", self.peer(id)),
            None => format!(
                "{:?}, install {:?}, {:?}, leader {:?}, {:?}, refused {:?}, links {:?}",
                self.disk,
                self.install,
                self.promise,
                self.leader(),
                self.following,
                self.incarnations.refused(),
                self.peers.iter().filter(|peer| peer.link).map(|peer| peer.id.0).collect::<Vec<_>>()
            ),
        }
    }

    /// The highest commit point that this node knows; its own log may not reach it yet.
    pub fn decided(&self) -> Index {
        self.following.leader_commit().max(self.commit)
    }

    /// The newest feature level that this build knows.
    pub fn newest(&self) -> u16 {
        self.options.newest
    }

    pub fn boot(&self) -> BootCount {
        self.superblock.boot()
    }

    pub fn incarnation(&self) -> Incarnation {
        self.superblock.incarnation()
    }

    pub fn peers_up(&self) -> usize {
        self.peers.iter().filter(|peer| peer.link).count()
    }

    /// On the leader: whether this member has all but the last few batches, and the entry of the newest
    /// configuration.
    pub fn is_caught_up(&self, id: NodeId) -> bool {
        let held = self.config().member(id).map_or(Index(0), |member| self.matched(member));
        held >= self.log.config_at() && held.0 + 64 > self.log.last().0
    }

    /// Whether this node was a member and has been removed.
    pub fn is_removed(&self) -> bool {
        self.admission.is_removed()
    }

    /// Whether this node is in contact with a quorum, so that it may answer heartbeats of clients.
    pub fn is_serving(&self, now: Nanos) -> bool {
        match &self.state {
            State::Leader(_) => self.leads().is_some(),
            State::Follower { leader: Some(_) } => self.is_leader_alive(now),
            _ => false,
        }
    }

    /// The time of the last message from another leader.
    pub fn last_contact(&self) -> Nanos {
        self.following.last_contact()
    }

    pub fn leader(&self) -> Option<NodeId> {
        match &self.state {
            State::Leader(_) => Some(self.options.me),
            State::Follower { leader } => *leader,
            _ => None,
        }
    }

    /// The batch, if it is cached.
    pub fn batch(&self, index: Index) -> Option<&Batch> {
        self.log.batch(index)
    }

    // For the simulator's oracles only.

    /// Whether the log has no spare segment.
    pub fn is_full(&self) -> bool {
        self.space.is_full()
    }

    /// The base in the superblock.
    pub fn marked_base(&self) -> Index {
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
    pub fn stands(&self) -> Option<Epoch> {
        match &self.state {
            State::Candidate(ballot) if !ballot.resolve => Some(ballot.epoch),
            _ => None,
        }
    }

    /// On the leader: how far each of the other members' logs counts as durable.
    pub fn counted(&self) -> impl Iterator<Item = (MemberId, Index)> {
        let peers = self.peers.iter().filter(|_| self.is_leader());
        peers
            .filter_map(|peer| Some((MemberId { id: peer.id, incarnation: peer.incarnation? }, peer.matched)))
    }

    /// Whether a fetched snapshot is replacing the log.
    pub fn is_starting_over(&self) -> bool {
        self.restarting()
    }

    /// Whether the messages of this incarnation are refused, because it was known to hold more.
    pub fn refuses(&self, node: MemberId) -> bool {
        self.is_refused(node)
    }

    /// Whether a node was asked to take over and has not done so yet.
    pub fn has_sent_take_over(&self) -> bool {
        matches!(&self.state, State::Leader(state) if state.heir.is_some_and(|(heir, _)| heir == NodeId(0)))
    }

    /// The follower with the most complete log, for a transfer of leadership; one with a full disk only if all
    /// others' disks are full, too.
    pub fn best_heir(&self) -> Option<NodeId> {
        self.heir(|_| true)
    }

    /// The same, among those whose disks have room for `bytes` of state, as they have reported in this epoch.
    pub fn heir_with_room(&self, bytes: u64) -> Option<NodeId> {
        self.heir(|peer| peer.matched.0 > 0 && peer.capacity >= bytes.max(1))
    }

    fn heir(&self, suits: impl Fn(&Peer) -> bool) -> Option<NodeId> {
        let fit = self.config().voters().filter_map(|member| self.peer_of(member));
        fit.filter(|peer| peer.may_lead() && suits(peer))
            .max_by_key(|peer| (peer.capacity > 0, peer.matched, peer.id))
            .map(|peer| peer.id)
    }
}
