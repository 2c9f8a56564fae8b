//! A follower's knowledge of its leader.

use quorate_base::{Index, Nanos, NodeId};

use super::lease::LeaseContact;
use super::requests::ForwardedReads;

/// What this node has learned from leaders, and the reads that wait for the current one.
///
/// The field `epoch_state` is reset when a new epoch begins. The indexes `leader_commit` and
/// `recyclable` never decrease, because they are true in every later epoch.
#[derive(Clone, Debug)]
pub struct FollowerState {
    epoch_state: EpochState,
    /// When the last message of any leader arrived.
    last_contact: Nanos,
    lease_contact: LeaseContact,
    leader_commit: Index,
    recyclable: Index,
    min_match: Index,
    forwarded_reads: ForwardedReads,
    /// See `Replica::set_has_clients`.
    pub has_clients: bool,
}

#[derive(Clone, Debug, Default)]
struct EpochState {
    leader: Option<NodeId>,
    dead_leader: Option<NodeId>,
    verified_index: Index,
    read_round: u64,
}

impl FollowerState {
    /// Creates the state of a node that a lease may bind from the time `lease_contact` on.
    pub fn new(lease_contact: Nanos) -> FollowerState {
        FollowerState {
            epoch_state: EpochState::default(),
            last_contact: Nanos(0),
            lease_contact: LeaseContact::new(lease_contact),
            leader_commit: Index(0),
            recyclable: Index(0),
            min_match: Index(0),
            forwarded_reads: ForwardedReads::default(),
            has_clients: true,
        }
    }

    // The leader.

    pub fn begin_epoch(&mut self) {
        self.epoch_state = EpochState::default();
    }

    /// Records the leader of this epoch, which may be this node.
    pub fn set_leader(&mut self, leader: NodeId) {
        self.epoch_state.leader = Some(leader);
    }

    /// The known leader of this epoch, unless that leader is `node`.
    pub fn leader_other_than(&self, node: NodeId) -> Option<NodeId> {
        self.epoch_state.leader.filter(|&other| other != node)
    }

    pub fn last_contact(&self) -> Nanos {
        self.last_contact
    }

    pub fn on_contact(&mut self, now: Nanos) {
        self.last_contact = now;
        self.epoch_state.dead_leader = None;
    }

    /// Whether the leader has sent a message within `timeout`, and its process is not known to have
    /// ended.
    pub fn is_leader_alive(&self, now: Nanos, timeout: Nanos) -> bool {
        self.epoch_state.dead_leader.is_none() && now.since(self.last_contact) < timeout
    }

    /// The leader, if it has announced its shutdown or its port has refused a connection. The
    /// leader's earlier messages may still arrive, and must not count as contact.
    pub fn dead_leader(&self) -> Option<NodeId> {
        self.epoch_state.dead_leader
    }

    /// Records that the leader's process has ended. Returns false if that was already known.
    pub fn mark_leader_dead(&mut self, leader: NodeId) -> bool {
        let is_new = self.epoch_state.dead_leader.is_none();
        self.epoch_state.dead_leader.get_or_insert(leader);
        is_new
    }

    /// Stops treating `id` as a dead leader, because a node that accepts a connection is running.
    pub fn on_link_up(&mut self, id: NodeId) {
        self.epoch_state.dead_leader.take_if(|dead_leader| *dead_leader == id);
    }

    // The leader's lease.

    pub fn lease_contact(&self) -> &LeaseContact {
        &self.lease_contact
    }

    pub fn on_lease_contact(&mut self, now: Nanos) {
        self.lease_contact = LeaseContact::new(now);
    }

    pub fn timestamp_lease_contact(&mut self, now: Nanos) {
        self.lease_contact.timestamp(now);
    }

    // The leader's log.

    /// The index up to which the local log is known to match the leader's.
    pub fn verified_index(&self) -> Index {
        self.epoch_state.verified_index
    }

    pub fn advance_verified(&mut self, up_to: Index) {
        self.epoch_state.verified_index = self.epoch_state.verified_index.max(up_to);
    }

    /// Resets the verified index after a snapshot has replaced the log.
    pub fn on_log_replaced(&mut self) {
        self.epoch_state.verified_index = Index(0);
    }

    /// The highest commit index that any leader has reported. It may be beyond the local log.
    pub fn leader_commit(&self) -> Index {
        self.leader_commit
    }

    pub fn on_leader_commit(&mut self, commit: Index) {
        self.leader_commit = self.leader_commit.max(commit);
    }

    /// The index up to which a majority has verified snapshots, according to a leader.
    pub fn recyclable(&self) -> Index {
        self.recyclable
    }

    /// The match index of the slowest member, as reported by the leader.
    pub fn min_match(&self) -> Index {
        self.min_match
    }

    pub fn on_leader_report(&mut self, recyclable: Index, min_match: Index) {
        self.recyclable = self.recyclable.max(recyclable);
        self.min_match = min_match;
    }

    // Reads.

    /// The leader's latest read round, which responses echo.
    pub fn read_round(&self) -> u64 {
        self.epoch_state.read_round
    }

    pub fn on_read_round(&mut self, read_round: u64) {
        self.epoch_state.read_round = self.epoch_state.read_round.max(read_round);
    }

    pub fn on_read_forwarded(&mut self, now: Nanos, id: u64) {
        self.forwarded_reads.push(now, id);
    }

    pub fn has_read_timed_out(&self, now: Nanos, timeout: Nanos) -> bool {
        self.forwarded_reads.has_timed_out(now, timeout)
    }

    /// See `ForwardedReads::confirm`.
    pub fn confirm_read(&mut self, id: u64) -> Option<impl Iterator<Item = u64>> {
        self.forwarded_reads.confirm(id)
    }

    pub fn take_forwarded_reads(&mut self) -> impl Iterator<Item = u64> {
        self.forwarded_reads.take_all()
    }
}
