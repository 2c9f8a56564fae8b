//! A follower's knowledge of its leader, and the timer that starts an election when the leader is silent.

use quorate_base::{Index, Nanos, NodeId, Rng};

/// The facts that this node has learned from leaders. Those about one epoch are discarded together when the next begins.
#[derive(Clone, Debug, Default)]
pub struct Following {
    epoch: InEpoch,
    /// When the last message of any leader arrived.
    last_contact: Nanos,
    /// The highest commit point that any leader has reported. This log may not reach it.
    leader_commit: Index,
}

#[derive(Clone, Debug, Default)]
struct InEpoch {
    followed: Option<NodeId>,
    gone: Option<NodeId>,
    verified: Index,
    probe: u64,
}

impl Following {
    pub fn begin_epoch(&mut self) {
        self.epoch = InEpoch::default();
    }

    /// Records the leader of this epoch, which may be this node.
    pub fn set_leader(&mut self, leader: NodeId) {
        self.epoch.followed = Some(leader);
    }

    /// The leader that this node has followed in this epoch, if that is not `node`.
    pub fn leader_other_than(&self, node: NodeId) -> Option<NodeId> {
        self.epoch.followed.filter(|&other| other != node)
    }

    pub fn last_contact(&self) -> Nanos {
        self.last_contact
    }

    pub fn on_contact(&mut self, now: Nanos) {
        self.last_contact = now;
        self.epoch.gone = None;
    }

    /// Whether the leader has sent a message within `timeout`, and its process is not known to have ended.
    pub fn is_leader_alive(&self, now: Nanos, timeout: Nanos) -> bool {
        self.epoch.gone.is_none() && now.since(self.last_contact) < timeout
    }

    /// The leader, if its process has ended: it announced its shutdown, or its port refused a connection. Its earlier
    /// messages may still arrive, and must not count as contact.
    pub fn gone(&self) -> Option<NodeId> {
        self.epoch.gone
    }

    /// Records that the leader's process has ended. Returns false if that was already known.
    pub fn on_gone(&mut self, leader: NodeId) -> bool {
        let is_new = self.epoch.gone.is_none();
        self.epoch.gone.get_or_insert(leader);
        is_new
    }

    /// A node that accepts a connection is running.
    pub fn on_link_up(&mut self, id: NodeId) {
        self.epoch.gone.take_if(|gone| *gone == id);
    }

    /// This log is known to equal the leader's up to this index.
    pub fn verified(&self) -> Index {
        self.epoch.verified
    }

    pub fn verify(&mut self, upto: Index) {
        self.epoch.verified = self.epoch.verified.max(upto);
    }

    /// A snapshot has replaced the log, which must be compared with the leader's again.
    pub fn on_log_replaced(&mut self) {
        self.epoch.verified = Index(0);
    }

    /// The leader's latest probe, which responses echo.
    pub fn probe(&self) -> u64 {
        self.epoch.probe
    }

    pub fn on_probe(&mut self, probe: u64) {
        self.epoch.probe = self.epoch.probe.max(probe);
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

    /// Restarts the timer with a random duration of one to two times `timeout`, so that nodes rarely campaign together.
    pub fn reset(&mut self, now: Nanos, timeout: Nanos) {
        self.deadline = Nanos(now.0 + self.rng.between(timeout.0, 2 * timeout.0));
    }

    pub fn extend(&mut self, by: Nanos) {
        self.deadline = self.deadline.plus(by);
    }

    pub fn expire_at(&mut self, deadline: Nanos) {
        self.deadline = deadline;
    }
}
