//! Early elections, which replace a silent leader long before the election timeout.
//!
//! A follower that suspects its leader (see `parts::detector`) requests pre-votes, and grants them.
//! It keeps following and serving until a majority agrees, so a wrong suspicion of a minority costs
//! clients nothing. The election itself has the usual rules. Safety does not depend on this module.

use quorate_base::{Nanos, NodeId};

use super::Replica;

impl Replica {
    /// Whether the leader is late by more than the margin.
    pub fn suspects_leader(&self) -> bool {
        self.detector.suspects_leader()
    }

    /// Whether this node follows a leader, and both run the failure detector.
    pub fn is_watching_leader(&self) -> bool {
        self.detector.is_waiting()
    }

    /// How late a message from the leader may be before this node suspects the leader.
    pub fn margin(&self) -> Nanos {
        self.detector.margin()
    }

    /// Sets the shortest recent round trip to the leader.
    pub fn set_round_trip(&mut self, round_trip: Nanos) {
        self.detector.set_round_trip(round_trip);
    }

    /// Records that a part of a long message from this node has arrived.
    pub fn on_partial_message(&mut self, now: Nanos, from: NodeId) {
        if self.election.followed_leader() == Some(from) {
            self.end_suspicion(now);
        }
    }

    pub(super) fn end_suspicion(&mut self, now: Nanos) {
        self.detector.on_contact(now);
        self.election.on_leader_contact();
    }

    /// Whether this node rejects candidates, because it has a leader that it does not suspect.
    pub(super) fn trusts_leader(&self, now: Nanos) -> bool {
        self.is_leader_alive(now) && !self.suspects_leader()
    }

    /// Handles the detector's deadline. While the suspicion lasts, starts a pre-vote once in each
    /// margin.
    pub(super) fn on_leader_late(&mut self, now: Nanos) {
        self.detector.on_deadline(now);

        let is_able = self.is_ready_to_campaign() && self.can_lead() && !self.is_loading_state();
        let is_due = self.suspects_leader() && now >= self.election.early_pre_vote_at();
        if is_due && is_able && self.lease_bound_until(now).is_none() {
            self.stats.suspicions += 1;
            self.election.begin_early_pre_vote(self.member_id(), now.plus(self.margin()));
            self.request_votes();
        }
    }
}
