//! A node's role, and the promise and the timer that govern changes of the role.

use quorate_base::{Epoch, MemberId, Nanos, NodeId, Rng};
use quorate_wal::message::HardState;

use super::ballot::Ballot;
use super::data_loss::DataLoss;
use super::leader::LeaderState;
use super::promise::Promise;
use crate::leader_change::LeaderChange;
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
    /// The candidates that this node has granted a pre-vote while it followed this epoch's leader.
    early_pre_votes: Vec<NodeId>,
    /// Randomises the election timer, which is the replica's only use of random numbers.
    rng: Rng,
    data_loss: DataLoss,
    attempts: Attempts,
    /// See `Replica::leader_change`.
    pub leader_change: Option<LeaderChange>,
}

/// What has happened in elections since this node last heard from a leader.
#[derive(Clone, Debug, Default)]
struct Attempts {
    /// The pre-vote of a node that still follows the leader that it suspects.
    early_ballot: Option<Ballot>,
    /// The earliest time for the next such pre-vote.
    early_pre_vote_at: Nanos,
    /// The candidates that were refused a pre-vote only because this node ranks higher.
    outranked: Vec<NodeId>,
    /// The number of elections in which a vote was refused, and the epoch of the last one.
    contested_count: u32,
    contested_epoch: Epoch,
}

impl Election {
    /// Creates the state of a follower without a leader. The caller must start the timer.
    pub fn new(promise: Promise, seed: u64) -> Election {
        Election {
            state: State::Follower { leader: None },
            promise,
            deadline: Nanos(0),
            early_pre_votes: Vec::new(),
            rng: Rng::new(seed),
            data_loss: DataLoss::default(),
            attempts: Attempts::default(),
            leader_change: None,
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

    /// The ballot of the pre-vote that this node is holding, with or without a leader.
    pub fn pre_vote_mut(&mut self) -> Option<&mut Ballot> {
        match &mut self.state {
            State::PreCandidate(ballot) => Some(ballot),
            _ => self.attempts.early_ballot.as_mut(),
        }
    }

    pub fn is_holding_pre_vote(&self) -> bool {
        matches!(self.state, State::PreCandidate(_)) || self.attempts.early_ballot.is_some()
    }

    /// Returns the previous state.
    pub fn become_follower(&mut self, leader: Option<NodeId>) -> State {
        self.attempts.early_ballot = None;
        std::mem::replace(&mut self.state, State::Follower { leader })
    }

    /// Starts a pre-vote, in which this node supports itself.
    pub fn become_pre_candidate(&mut self, self_id: MemberId) {
        self.state = State::PreCandidate(self.new_pre_vote(self_id));
    }

    fn new_pre_vote(&self, self_id: MemberId) -> Ballot {
        let mut ballot = Ballot::for_pre_vote(self.next_epoch());
        ballot.grant(self_id);
        ballot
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
        self.attempts = Attempts::default();
    }

    // Attempts to elect a leader.

    pub fn on_leader_contact(&mut self) {
        self.attempts = Attempts::default();
    }

    pub fn early_pre_vote_at(&self) -> Nanos {
        self.attempts.early_pre_vote_at
    }

    /// Starts a pre-vote without leaving the leader. The next one may start at `retry_at`.
    pub fn begin_early_pre_vote(&mut self, self_id: MemberId, retry_at: Nanos) {
        self.attempts.early_ballot = Some(self.new_pre_vote(self_id));
        self.attempts.early_pre_vote_at = retry_at;
    }

    /// Records a pre-vote that this node grants as a follower, and gives the candidate until
    /// `retry_at` to win.
    pub fn grant_early_pre_vote(&mut self, candidate: NodeId, retry_at: Nanos) {
        self.attempts.early_ballot = None;
        self.attempts.early_pre_vote_at = retry_at;
        if !self.has_granted_early_pre_vote(candidate) {
            self.early_pre_votes.push(candidate);
        }
    }

    pub fn has_granted_early_pre_vote(&self, candidate: NodeId) -> bool {
        self.early_pre_votes.contains(&candidate)
    }

    /// Records that this node puts itself before `candidate`. Returns false if it has done so
    /// before.
    pub fn outrank(&mut self, candidate: NodeId) -> bool {
        let is_first_time = !self.attempts.outranked.contains(&candidate);
        if is_first_time {
            self.attempts.outranked.push(candidate);
        }
        is_first_time
    }

    /// Records a refused vote. Returns false unless it is the first one in this epoch.
    pub fn on_vote_refused(&mut self) -> bool {
        let is_first = !self.is_contested();
        self.attempts.contested_count += u32::from(is_first);
        self.attempts.contested_epoch = self.promise.epoch();
        is_first
    }

    fn is_contested(&self) -> bool {
        self.attempts.contested_count > 0 && self.attempts.contested_epoch == self.promise.epoch()
    }

    /// If a vote was refused in this epoch, the number of earlier elections that failed that way.
    pub fn retry_count(&self) -> Option<u32> {
        self.is_contested().then(|| self.attempts.contested_count - 1)
    }

    /// Ends the effect of a refused vote on the timer.
    pub fn on_timeout(&mut self) {
        self.attempts.contested_epoch = Epoch(0);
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
        self.early_pre_votes.clear();
        self.attempts.outranked.clear();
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
