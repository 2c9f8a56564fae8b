//! A node's role, and the promise and the timer that govern changes of the role.

use quorate_base::{Epoch, MemberId, Nanos, NodeId, Rng};
use quorate_wal::message::HardState;

use super::ballot::Ballot;
use super::data_loss::DataLoss;
use super::leader::LeaderState;
use super::promise::Promise;
use crate::msg::Msg;

#[derive(Clone, Debug)]
pub enum State {
    Follower {
        leader: Option<NodeId>,
    },
    /// The node is collecting pre-votes.
    PreCandidate(Ballot),
    /// The node is requesting votes, or only promises if the local log has unknown slots.
    Candidate(Ballot),
    Leader(LeaderState),
}

/// The election state of a node.
///
/// A pre-candidate's ballot is for the epoch after the promised one, and a candidate's ballot is
/// for the promised epoch. Only a candidate whose vote for itself is durable becomes the leader.
#[derive(Clone, Debug)]
pub struct Election {
    state: State,
    promise: Promise,
    /// When the election timer expires.
    deadline: Nanos,
    /// Randomises the election timer, which is the replica's only use of random numbers.
    rng: Rng,
    data_loss: DataLoss,
}

impl Election {
    /// Creates the state of a follower without a leader. The caller must start the timer.
    pub fn new(promise: Promise, seed: u64) -> Election {
        Election {
            state: State::Follower { leader: None },
            promise,
            deadline: Nanos(0),
            rng: Rng::new(seed),
            data_loss: DataLoss::default(),
        }
    }

    // The role.

    pub fn state(&self) -> &State {
        &self.state
    }

    /// The leader that this node follows.
    pub fn followed_leader(&self) -> Option<NodeId> {
        let State::Follower { leader } = self.state else { return None };
        leader
    }

    pub fn as_leader(&self) -> Option<&LeaderState> {
        let State::Leader(leader) = &self.state else { return None };
        Some(leader)
    }

    pub fn as_leader_mut(&mut self) -> Option<&mut LeaderState> {
        let State::Leader(leader) = &mut self.state else { return None };
        Some(leader)
    }

    pub fn as_candidate(&self) -> Option<&Ballot> {
        let State::Candidate(ballot) = &self.state else { return None };
        Some(ballot)
    }

    pub fn as_candidate_mut(&mut self) -> Option<&mut Ballot> {
        let State::Candidate(ballot) = &mut self.state else { return None };
        Some(ballot)
    }

    pub fn as_pre_candidate_mut(&mut self) -> Option<&mut Ballot> {
        let State::PreCandidate(ballot) = &mut self.state else { return None };
        Some(ballot)
    }

    /// Returns the previous state.
    pub fn become_follower(&mut self, leader: Option<NodeId>) -> State {
        std::mem::replace(&mut self.state, State::Follower { leader })
    }

    /// Starts a pre-vote, in which this node supports itself.
    pub fn become_pre_candidate(&mut self, self_id: MemberId) {
        let mut ballot = Ballot::for_pre_vote(self.next_epoch());
        ballot.grant(self_id);
        self.state = State::PreCandidate(ballot);
    }

    pub fn become_candidate(&mut self, is_resolve_only: bool, is_transfer: bool) {
        let ballot = Ballot::new(self.promise.epoch(), is_resolve_only, is_transfer);
        self.state = State::Candidate(ballot);
    }

    pub fn become_leader(&mut self, self_id: MemberId, leader: LeaderState) {
        assert!(matches!(self.state, State::Candidate(_)), "a node leads without an election");
        assert!(
            self.promise.has_durable_vote_for(self_id),
            "a node leads before its own vote is durable"
        );
        self.state = State::Leader(leader);
    }

    // The promise.

    pub fn promise(&self) -> &Promise {
        &self.promise
    }

    /// The epoch for which this node would campaign.
    pub fn next_epoch(&self) -> Epoch {
        Epoch(self.promise.epoch().0 + 1)
    }

    /// Promises a higher epoch. The caller must then make this node a follower.
    pub fn advance_epoch(&mut self, now: Nanos, epoch: Epoch) {
        self.promise.advance_epoch(now, epoch);
    }

    /// Returns false if this node has already voted in the epoch.
    pub fn vote_for(&mut self, now: Nanos, candidate: MemberId) -> bool {
        self.promise.vote_for(now, candidate)
    }

    /// Holds a message back until the promise is durable.
    pub fn defer_message(&mut self, to: NodeId, msg: Msg) {
        self.promise.defer_message(to, msg);
    }

    pub fn on_hard_state_saved(&mut self, hard_state: &HardState) {
        self.promise.on_hard_state_saved(hard_state);
    }

    /// See `Promise::take_deferred`.
    pub fn take_deferred(&mut self) -> (Vec<(NodeId, Msg)>, Option<Nanos>) {
        self.promise.take_deferred()
    }

    // The timer.

    pub fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// Restarts the timer with a random duration of one to two times `timeout`, so that nodes
    /// rarely campaign together.
    pub fn reset_timer(&mut self, now: Nanos, timeout: Nanos) {
        self.deadline = Nanos(now.0 + self.rng.between(timeout.0, 2 * timeout.0));
    }

    pub fn extend_timer(&mut self, duration: Nanos) {
        self.deadline = self.deadline.plus(duration);
    }

    pub fn expire_at(&mut self, deadline: Nanos) {
        self.deadline = deadline;
    }

    // What earlier elections have shown.

    pub fn data_loss(&self) -> &DataLoss {
        &self.data_loss
    }

    pub fn data_loss_mut(&mut self) -> &mut DataLoss {
        &mut self.data_loss
    }
}
