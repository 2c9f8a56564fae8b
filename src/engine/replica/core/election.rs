//! Elections: a node first collects pre-votes, which do not bind the voters, and then votes.
//!
//! A node campaigns when its election timeout expires, or immediately when the leader's port
//! refuses connections. The module `suspicion` starts elections earlier than that timeout.
//!
//! Voters compare the last log entries (epoch and index), never the promised epochs. A node with
//! unknown slots votes as if it still had those batches, but never leads. It runs a *resolve-only*
//! election instead, which collects promises in order to recover the slots or to prove that no node
//! has them.

use quorate_base::{Epoch, Index, MemberId, Nanos, NodeId};

use super::Replica;
use crate::effect::Effect;
use crate::leader_change::{ChangeReason, LeaderChange};
use crate::msg::{Msg, Vote};
use crate::parts::State;
use crate::report::{LastEntry, LogReport};
use crate::trace::TraceEvent;

impl Replica {
    /// The last entry that this node claims in elections.
    pub fn last_entry(&self) -> LastEntry {
        self.log.last_entry(self.promised())
    }

    /// Whether a candidate's log is at least as up to date as the local log.
    fn is_up_to_date(&self, last_entry: LastEntry) -> bool {
        last_entry >= self.last_entry()
    }

    /// Whether this node has its complete log and the state at the log's base.
    pub(super) fn can_lead(&self) -> bool {
        self.log.first_unknown().is_none() && !self.is_stateless()
    }

    /// Whether this node may lead although it has lost its snapshot. Its only task is then to
    /// replicate its complete log to a node with an intact snapshot.
    fn can_lead_stateless(&self) -> bool {
        self.log.first_unknown().is_none() && self.election.data_loss().allows_stateless_leader()
    }

    fn is_eligible(&self) -> bool {
        self.can_lead() || self.can_lead_stateless()
    }

    /// Turns a leader or candidate into a follower after a local data loss. This also ends a
    /// resolve-only election, because its responses concern a later slot than the one that was just
    /// lost.
    pub(super) fn step_down(&mut self, now: Nanos) {
        if matches!(self.election.state(), State::Leader(_) | State::Candidate(_)) {
            self.become_follower(now, None);
        }
    }

    // The pre-vote.

    /// Starts a pre-vote, if this node may campaign.
    pub(super) fn on_election_timeout(&mut self, now: Nanos) {
        self.election.on_timeout();
        self.reset_election_timer(now);
        self.check_deadlock(now);
        if let Some(until) = self.lease_bound_until(now) {
            // Wait until the last leader's lease is certainly over, even if that leader is gone.
            self.election.expire_at(until);
            return;
        }

        self.query_own_removal();
        if !self.is_ready_to_campaign() {
            return;
        }

        self.become_follower(now, None);
        self.request_lost_data();
        self.election.become_pre_candidate(self.member_id());
        if self.config().is_sole_voter(self.member_id()) {
            self.campaign(now, false);
        } else {
            self.request_votes();
        }
    }

    pub(super) fn is_ready_to_campaign(&self) -> bool {
        // Only a voter campaigns, and only while its log and state are not being replaced.
        let is_replacing_log = self.disk.is_truncating() || self.is_finishing_install();
        // The snapshot that is being loaded may cover the lost batch.
        let may_recover_loss = self.is_loading_state() && self.log.first_unknown().is_some();
        // While the last promise is not durable, a higher promise would only add to the delay.
        let is_saving_promise = self.election.promise().is_pending();

        self.can_campaign() && !is_replacing_log && !may_recover_loss && !is_saving_promise
    }

    pub(super) fn request_votes(&mut self) {
        for peer_index in 0..self.peers.len() {
            self.request_vote(self.peers[peer_index].id());
        }
    }

    /// Sends the pending request for a pre-vote or vote to one peer.
    pub(super) fn request_vote(&mut self, to: NodeId) {
        if !self.config().voters().any(|member| member.id == to) {
            return;
        }

        let last_entry = self.last_entry();
        let request = match self.election.state() {
            State::Candidate(ballot) => Msg::Vote(Vote {
                epoch: ballot.epoch(),
                last_entry,
                is_resolve_only: ballot.is_resolve_only(),
                is_transfer: ballot.is_transfer(),
                lost_index: self.log.first_unknown(),
            }),
            _ if self.election.is_holding_pre_vote() => {
                Msg::PreVote { epoch: self.election.next_epoch(), last_entry }
            }
            _ => return,
        };

        self.send_membership(to);
        self.send(to, request);
    }

    pub(super) fn on_pre_vote(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        last_entry: LastEntry,
    ) {
        if epoch <= self.promised() {
            // Send the newer epoch to the stale candidate, which would otherwise retry forever.
            let msg = self.vote_response(false, None);
            return self.send(from, msg);
        }

        let is_acceptable = self.can_vote()
            && self.is_up_to_date(last_entry)
            && !self.trusts_leader(now)
            && self.lease_bound_until(now).is_none();

        // If two nodes campaign at once, the node with the lower last entry yields, or on a tie the
        // node with the lower id. This avoids a split vote. A node that cannot lead always yields.
        // So does a node that is asked a second time, because it may not reach a majority itself.
        let is_campaigning = self.is_campaigning() || self.election.is_holding_pre_vote();
        let is_better_candidate =
            is_campaigning && (last_entry, from) < (self.last_entry(), self.options.node_id);
        let granted = is_acceptable
            && !(is_better_candidate && self.is_eligible() && self.election.outrank(from));

        if granted {
            self.yield_to(now, from);
        }
        self.send(from, Msg::PreVoteResponse { epoch, granted });

        if !granted && is_better_candidate {
            // This node is the better candidate, so request the sender's vote again. The sender may
            // have rejected the earlier request while it still followed a leader.
            self.request_vote(from);
        }
    }

    /// Ends this node's own pre-vote in favour of `candidate`.
    fn yield_to(&mut self, now: Nanos, candidate: NodeId) {
        match self.election.state() {
            State::PreCandidate(_) => self.become_follower(now, None),
            State::Follower { leader: Some(_) } if self.suspects_leader() => {
                self.election.grant_early_pre_vote(candidate, now.plus(self.margin()));
            }
            _ => {}
        }
    }

    pub(super) fn on_pre_vote_response(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        granted: bool,
    ) {
        let Some(ballot) = self.election.pre_vote_mut() else { return };
        let is_new_vote = granted && epoch == ballot.epoch() && ballot.grant(from);
        if !is_new_vote || !ballot.has_majority(self.log.config()) {
            return;
        }

        // A batch that was repaired meanwhile may have removed this node.
        if self.can_campaign() && !self.is_finishing_install() {
            self.campaign(now, false);
        }
    }

    // The vote.

    /// Starts an election for the next epoch. The local vote counts, and the requests are sent,
    /// only once the promise is durable.
    fn campaign(&mut self, now: Nanos, is_transfer: bool) {
        assert!(!self.is_leader(), "a leader campaigns");
        self.advance_epoch(now, self.election.next_epoch());
        self.output.trace(|| TraceEvent::Campaigned);

        let is_resolve_only = !self.is_eligible();
        if !is_resolve_only {
            self.vote_for(now, self.member_id());
        }
        self.stats.elections += 1;
        self.election.become_candidate(is_resolve_only, is_transfer);
        self.request_votes();

        if let Some(lost_index) = self.log.first_unknown() {
            // A sole voter gets no response that would trigger this check.
            self.check_unknown_slot(now, lost_index);
        }
        if self.is_stateless() {
            self.check_lost_state();
        }
    }

    /// Returns false if this node has already voted.
    fn vote_for(&mut self, now: Nanos, candidate: MemberId) -> bool {
        self.output.trace(|| TraceEvent::Voted(candidate));
        self.election.vote_for(now, candidate)
    }

    /// Counts the candidate's vote for itself. Called once the promise and the vote are durable.
    pub(super) fn count_own_vote(&mut self, now: Nanos) {
        let self_id = self.member_id();
        let promised = self.promised();
        if self.vote() == Some(self_id)
            && let Some(ballot) = self.election.as_candidate_mut()
            && ballot.epoch() == promised
            && ballot.grant(self_id)
        {
            self.maybe_win_election(now);
        }
    }

    fn maybe_win_election(&mut self, now: Nanos) {
        let Some(ballot) = self.election.as_candidate() else { return };
        let has_won = !ballot.is_resolve_only()
            && ballot.has_vote_of(self.member_id())
            && ballot.has_majority(self.config());

        // Check eligibility again. A candidate that has lost its snapshot may have learnt during
        // the election that another voter can lead.
        if has_won && self.is_eligible() {
            self.become_leader(now);
            self.output.push(Effect::BecameLeader { epoch: self.promised() });
        }
    }

    pub(super) fn on_vote(&mut self, now: Nanos, from: MemberId, request: Vote) {
        let Vote { epoch, last_entry, is_resolve_only, is_transfer, lost_index } = request;
        if !self.can_vote() {
            return; // An earlier incarnation of this node may have voted already.
        }

        let is_lease_bound = self.lease_bound_until(now).is_some() && !is_transfer;
        if epoch > self.promised() {
            // The leader may have resumed since an early pre-vote. That comes too late, because the
            // candidate's new epoch will depose it.
            let is_expected = is_transfer || self.election.has_granted_early_pre_vote(from.id);
            if is_lease_bound || self.trusts_leader(now) && !is_expected {
                return; // A node that cannot reach a live leader must not depose it.
            }
            self.advance_epoch(now, epoch);
        }

        let is_vote_available = self.vote().is_none() || self.vote() == Some(from);
        let is_leaderless = matches!(self.election.state(), State::Follower { leader: None });
        // Check the old leader's lease again. The check above is skipped if another message has
        // already raised the epoch.
        let can_vote = is_vote_available && is_leaderless && !is_lease_bound;
        let granted = epoch == self.promised()
            && !is_resolve_only
            && can_vote
            && self.is_up_to_date(last_entry);
        if granted && self.vote_for(now, from) {
            self.superblock.set_dirty();
            self.reset_election_timer(now);
        }
        if !granted && epoch == self.promised() && !is_resolve_only && self.vote().is_none() {
            self.on_vote_refused(now);
        }

        let msg = self.vote_response(granted, lost_index);
        self.send(from.id, msg);
    }

    /// Shortens the election timer of a node without a leader, after it has refused a vote or was
    /// refused one.
    fn on_vote_refused(&mut self, now: Nanos) {
        let is_enabled = self.options.timing.margin_min.is_some();
        if is_enabled && self.leader().is_none() && self.election.on_vote_refused() {
            self.reset_election_timer(now);
        }
    }

    /// Builds a vote response with the promised epoch and a report on the local log.
    fn vote_response(&self, granted: bool, lost_index: Option<Index>) -> Msg {
        let slot = lost_index.map(|lost_index| (lost_index, self.log.slot_report(lost_index)));
        Msg::VoteResponse {
            epoch: self.promised(),
            granted,
            report: LogReport { slot, ..self.log_report() },
        }
    }

    pub(super) fn on_vote_response(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        granted: bool,
        report: LogReport,
    ) {
        if epoch > self.promised() {
            return self.advance_epoch(now, epoch);
        }
        let Some(ballot) = self.election.as_candidate() else { return };
        if epoch != ballot.epoch() || !self.config().is_voter(from) {
            return;
        }

        if !granted && !ballot.is_resolve_only() {
            self.on_vote_refused(now);
        }

        // Recording the report may move the log's base past the lost batch, so read both first. A
        // voter whose log ends before the local base cannot rebuild that state either.
        let lost_index = self.log.first_unknown();
        let lacks_state = self.is_stateless()
            && (report.is_stateless || report.last_entry.index < self.log.base().index);
        self.record_report(now, from, report);
        if lacks_state {
            self.on_voter_lacks_state(from);
        }

        let Some(ballot) = self.election.as_candidate_mut() else { return };
        if granted && ballot.grant(from) {
            self.maybe_win_election(now);
        } else if let Some(lost_index) = lost_index {
            self.on_slot_report(now, from, lost_index, &report);
        }
    }

    /// Handles a leadership transfer by campaigning immediately, without a pre-vote.
    pub(super) fn on_timeout_now(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        reason: ChangeReason,
    ) {
        let is_from_leader = self.election.followed_leader() == Some(from);
        let is_eligible = self.can_campaign() && self.can_lead() && !self.is_loading_state();
        if epoch == self.promised()
            && is_from_leader
            && is_eligible
            && !self.disk.is_truncating()
            && !self.is_finishing_install()
        {
            self.campaign(now, true);
            self.election.leader_change = Some(LeaderChange { previous_leader: from, reason });
        }
    }
}
