//! A follower's knowledge of its leader, and the timer that starts an election when the leader is
//! silent.

use quorate_base::{Index, Nanos, NodeId, Rng};

/// What this node has learned from leaders. The field `epoch_state` is reset when a new epoch
/// begins.
#[derive(Clone, Debug, Default)]
pub struct FollowerState {
    epoch_state: EpochState,
    /// When the last message of any leader arrived.
    last_contact: Nanos,
    /// The highest commit index that any leader has reported. It may be beyond the local log.
    leader_commit: Index,
}

#[derive(Clone, Debug, Default)]
struct EpochState {
    leader: Option<NodeId>,
    dead_leader: Option<NodeId>,
    verified_index: Index,
    read_round: u64,
}

impl FollowerState {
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

    /// The leader's latest read round, which responses echo.
    pub fn read_round(&self) -> u64 {
        self.epoch_state.read_round
    }

    pub fn on_read_round(&mut self, read_round: u64) {
        self.epoch_state.read_round = self.epoch_state.read_round.max(read_round);
    }

    pub fn leader_commit(&self) -> Index {
        self.leader_commit
    }

    pub fn on_leader_commit(&mut self, commit: Index) {
        self.leader_commit = self.leader_commit.max(commit);
    }
}

/// The election timer, which is the replica's only use of random numbers.
#[derive(Clone, Debug)]
pub struct ElectionTimer {
    rng: Rng,
    deadline: Nanos,
}

impl ElectionTimer {
    pub fn new(seed: u64) -> ElectionTimer {
        ElectionTimer { rng: Rng::new(seed), deadline: Nanos(0) }
    }

    pub fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// Restarts the timer with a random duration of one to two times `timeout`, so that nodes
    /// rarely campaign together.
    pub fn reset(&mut self, now: Nanos, timeout: Nanos) {
        self.deadline = Nanos(now.0 + self.rng.between(timeout.0, 2 * timeout.0));
    }

    pub fn extend(&mut self, duration: Nanos) {
        self.deadline = self.deadline.plus(duration);
    }

    pub fn expire_at(&mut self, deadline: Nanos) {
        self.deadline = deadline;
    }
}
