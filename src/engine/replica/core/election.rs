//! Elections: a node first collects pre-votes, which do not bind the voters, and then votes.
//!
//! A node campaigns when its election timeout expires, or immediately when the leader's port
//! refuses connections. Voters compare the last log entries (epoch and index), never the promised
//! epochs. A node with unknown slots votes as if it still had those batches, but never leads. It
//! runs a *resolve-only* election instead, which collects promises in order to recover the slots or
//! to prove that no node has them.

use quorate_base::{Epoch, Index, Member, MemberId, Nanos, NodeId};
use quorate_wal::Batch;

use crate::core::{Effect, Replica, State};
use crate::report::{LogReport, SlotReport};
use crate::trace::TraceEvent;
use crate::{LastEntry, Msg, Vote};

/// The candidate's state of one election.
#[derive(Clone, Debug, Default)]
pub(super) struct Ballot {
    pub epoch: Epoch,
    pub responses: Vec<VoterResponse>,
    /// The index of the batch that the candidate has lost. Each `VoterResponse::slot` reports on
    /// this index.
    pub lost_index: Option<Index>,
    /// Whether this election requests only promises and no votes, because the candidate has lost
    /// data and cannot lead.
    pub is_resolve_only: bool,
    /// Whether the election is part of a leadership transfer.
    pub is_transfer: bool,
}

/// One voter's responses in this election.
#[derive(Clone, Debug, Default)]
pub(super) struct VoterResponse {
    pub from: MemberId,
    granted: bool,
    /// The voter's report on its log. The voter made the report after it had promised this epoch.
    pub report: Option<LogReport>,
    /// The voter's report on the candidate's first unknown slot.
    pub slot: Option<SlotReport>,
    /// The voter's batch at `Ballot::lost_index`, kept here if the local log cannot verify that it
    /// is the lost batch.
    pub copy: Option<Batch>,
    /// Whether the voter has promised this epoch and cannot supply the snapshot at the local log's
    /// base.
    pub lacks_state: bool,
}

impl Ballot {
    /// Returns the responses of this voter, adding an empty record if necessary.
    pub fn response_mut(&mut self, from: MemberId) -> &mut VoterResponse {
        let index =
            self.responses.iter().position(|response| response.from == from).unwrap_or_else(|| {
                self.responses.push(VoterResponse { from, ..VoterResponse::default() });
                self.responses.len() - 1
            });
        &mut self.responses[index]
    }

    /// Records a granted vote. Returns false if it was already recorded.
    fn grant(&mut self, from: MemberId) -> bool {
        !std::mem::replace(&mut self.response_mut(from).granted, true)
    }

    /// Whether `member` has sent a response that satisfies `predicate`.
    pub fn has_response(
        &self,
        member: &Member,
        predicate: impl Fn(&VoterResponse) -> bool,
    ) -> bool {
        self.responses.iter().filter(|response| member.matches(response.from)).any(predicate)
    }
}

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
    fn can_lead(&self) -> bool {
        self.log.first_unknown().is_none() && !self.is_stateless()
    }

    /// Whether this node may lead although it has lost its snapshot. Its only task is then to
    /// replicate its complete log to a node with an intact snapshot.
    fn can_lead_stateless(&self) -> bool {
        self.log.first_unknown().is_none() && self.data_loss.allows_stateless_leader()
    }

    /// Turns a leader or candidate into a follower after a local data loss. This also ends a
    /// resolve-only election, because its responses concern a later slot than the one that was just
    /// lost.
    pub(super) fn step_down(&mut self, now: Nanos) {
        if matches!(self.state, State::Leader(_) | State::Candidate(_)) {
            self.become_follower(now, None);
        }
    }

    /// Starts a pre-vote, if this node may campaign.
    pub(super) fn on_election_timeout(&mut self, now: Nanos) {
        self.reset_election_timer(now);
        self.check_deadlock(now);
        if let Some(until) = self.lease_bound_until(now) {
            // Wait until the last leader's lease is certainly over, even if that leader is gone.
            self.timer.expire_at(until);
            return;
        }
        self.query_own_removal();
        if !self.can_campaign() || self.disk.is_truncating() || self.is_finishing_install() {
            // Only a voter campaigns, and only while its log and state are not being replaced.
            return;
        }
        if self.is_loading_state() && self.log.first_unknown().is_some() {
            return; // The snapshot that is being loaded may cover the lost batch.
        }
        if self.promise.is_pending() {
            // The last promise is not durable yet, and a higher promise would only add to the
            // delay.
            return;
        }
        self.become_follower(now, None);
        self.request_lost_data();
        let mut ballot = Ballot { epoch: Epoch(self.promised().0 + 1), ..Ballot::default() };
        ballot.grant(self.member_id());
        let is_sole_voter = self.config().majority() == 1;
        self.state = State::PreCandidate(ballot);
        if is_sole_voter {
            return self.campaign(now, false);
        }
        self.request_votes();
    }

    fn request_votes(&mut self) {
        let peer_ids: Vec<NodeId> = self.peers.iter().map(|peer| peer.id).collect();
        peer_ids.into_iter().for_each(|id| self.request_vote(id));
    }

    /// Sends the pending request for a pre-vote or vote to one peer.
    pub(super) fn request_vote(&mut self, to: NodeId) {
        let last_entry = self.last_entry();
        if !self.config().voters().any(|member| member.id == to) {
            return;
        }
        let request = match self.state {
            State::PreCandidate(Ballot { epoch, .. }) => Msg::PreVote { epoch, last_entry },
            State::Candidate(Ballot { epoch, is_resolve_only, is_transfer, .. }) => {
                Msg::Vote(Vote {
                    epoch,
                    last_entry,
                    is_resolve_only,
                    is_transfer,
                    lost_index: self.log.first_unknown(),
                })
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
        let own_rank = (self.last_entry(), self.options.node_id);
        let sender_rank = (last_entry, from);
        let is_campaigning = self.is_campaigning();
        // If two nodes campaign at once, the node with the lower last entry yields, or on a tie the
        // node with the lower id. This avoids a split vote. A node that cannot lead always yields.
        let is_eligible = self.can_lead() || self.can_lead_stateless();
        let should_yield = !is_campaigning || sender_rank > own_rank || !is_eligible;
        let granted = self.can_vote()
            && epoch > self.promised()
            && self.is_up_to_date(last_entry)
            && !self.is_leader_alive(now)
            && self.lease_bound_until(now).is_none()
            && should_yield;
        if granted && matches!(self.state, State::PreCandidate(_)) {
            self.become_follower(now, None);
        }
        if epoch <= self.promised() {
            // Send the newer epoch to the stale candidate, which would otherwise retry forever.
            let msg = self.vote_response(false, None);
            return self.send(from, msg);
        }
        self.send(from, Msg::PreVoteResponse { epoch, granted });
        if !granted && sender_rank < own_rank && is_campaigning {
            // This node is the better candidate, so request the sender's vote again. The sender may
            // have rejected the earlier request while it still followed a leader.
            self.request_vote(from);
        }
    }

    pub(super) fn on_pre_vote_response(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        granted: bool,
    ) {
        let State::PreCandidate(ballot) = &mut self.state else { return };
        // A batch that was repaired meanwhile may have removed this node.
        if granted
            && epoch == ballot.epoch
            && ballot.grant(from)
            && self.has_majority()
            && self.can_campaign()
            && !self.is_finishing_install()
        {
            self.campaign(now, false);
        }
    }

    fn has_majority(&self) -> bool {
        let (State::PreCandidate(ballot) | State::Candidate(ballot)) = &self.state else {
            return false;
        };
        let config = self.config();
        let granting_voters = config
            .voters()
            .filter(|member| ballot.has_response(member, |response| response.granted));
        granting_voters.count() >= config.majority()
    }

    /// Starts an election for the next epoch. The local vote counts, and the requests are sent,
    /// only once the promise is durable.
    fn campaign(&mut self, now: Nanos, is_transfer: bool) {
        assert!(!self.is_leader(), "a leader campaigns");
        let epoch = Epoch(self.promised().0 + 1);
        self.advance_epoch(now, epoch);
        self.trace.record(|| TraceEvent::Campaigned);
        let is_resolve_only = !self.can_lead() && !self.can_lead_stateless();
        if !is_resolve_only {
            self.vote_for(now, self.member_id());
        }
        self.stats.elections += 1;
        self.state =
            State::Candidate(Ballot { epoch, is_resolve_only, is_transfer, ..Ballot::default() });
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
        self.trace.record(|| TraceEvent::Voted(candidate));
        self.promise.vote_for(now, candidate)
    }

    /// Counts the candidate's vote for itself. Called once the promise and the vote are durable.
    pub(super) fn count_own_vote(&mut self, now: Nanos) {
        let self_id = self.member_id();
        if let State::Candidate(ballot) = &mut self.state
            && self.promise.vote() == Some(self_id)
            && ballot.epoch == self.promise.epoch()
            && ballot.grant(self_id)
        {
            self.maybe_win_election(now);
        }
    }

    fn maybe_win_election(&mut self, now: Nanos) {
        let self_id = self.member_id();
        let has_own_vote = |ballot: &Ballot| {
            ballot.responses.iter().any(|response| response.from == self_id && response.granted)
        };
        // Check eligibility again. A candidate that has lost its snapshot may have learnt during
        // the election that another voter can lead.
        let is_eligible = self.can_lead() || self.can_lead_stateless();
        if matches!(&self.state, State::Candidate(ballot) if !ballot.is_resolve_only && has_own_vote(ballot))
            && is_eligible
            && self.has_majority()
        {
            self.become_leader(now);
            self.effects.push(Effect::BecameLeader { epoch: self.promised() });
        }
    }

    pub(super) fn on_vote(&mut self, now: Nanos, from: MemberId, request: Vote) {
        let Vote { epoch, last_entry, is_resolve_only, is_transfer, lost_index } = request;
        if !self.can_vote() {
            return; // An earlier incarnation of this node may have voted already.
        }
        let is_lease_bound = self.lease_bound_until(now).is_some() && !is_transfer;
        if epoch > self.promised() {
            if is_lease_bound || self.is_leader_alive(now) && !is_transfer {
                return; // A node that cannot reach a live leader must not depose it.
            }
            self.advance_epoch(now, epoch);
        }
        let is_vote_available = self.vote().is_none() || self.vote() == Some(from);
        let is_leaderless = matches!(self.state, State::Follower { leader: None });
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
        let msg = self.vote_response(granted, lost_index);
        self.send(from.id, msg);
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
            self.advance_epoch(now, epoch);
            return;
        }
        let is_voter = self.config().is_voter(from);
        let lost_index = self.log.first_unknown();
        // A voter whose log ends before the local base cannot rebuild that state either.
        let lacks_state = self.is_stateless()
            && (report.is_stateless || report.last_entry.index < self.log.base().index);
        let State::Candidate(ballot) = &self.state else { return };
        if epoch != ballot.epoch || !is_voter {
            return;
        }
        self.record_report(now, from, report);
        let State::Candidate(ballot) = &mut self.state else { return };
        if lacks_state
            && ballot.is_resolve_only
            && !std::mem::replace(&mut ballot.response_mut(from).lacks_state, true)
        {
            self.check_lost_state();
        }
        let State::Candidate(ballot) = &mut self.state else { return };
        if granted && ballot.grant(from) {
            self.maybe_win_election(now);
        } else if let Some(lost_index) = lost_index
            && ballot.is_resolve_only
        {
            if ballot.lost_index != Some(lost_index) {
                // The first unknown slot is now a later one; a new loss at an earlier index would
                // have ended the election. Keep only the `Absent` reports, because a voter that
                // lacks the earlier slot also lacks the later slot.
                ballot.lost_index = Some(lost_index);
                let stale_responses = ballot
                    .responses
                    .iter_mut()
                    .filter(|response| response.slot != Some(SlotReport::Absent));
                for response in stale_responses {
                    response.slot = None;
                    response.copy = None;
                }
            }
            let Some(slot_report) = report.slot_report(lost_index) else { return };
            let response = ballot.response_mut(from);
            if response.slot != Some(SlotReport::Absent) {
                response.slot = Some(slot_report);
            }
            if slot_report == SlotReport::Present {
                return self.send(from.id, Msg::BatchRequest { index: lost_index });
            }
            self.check_unknown_slot(now, lost_index);
        }
    }

    /// Handles a leadership transfer by campaigning immediately, without a pre-vote.
    pub(super) fn on_timeout_now(&mut self, now: Nanos, from: NodeId, epoch: Epoch) {
        let is_from_leader =
            matches!(self.state, State::Follower { leader } if leader == Some(from));
        let is_eligible = self.can_campaign() && self.can_lead() && !self.is_loading_state();
        if epoch == self.promised()
            && is_from_leader
            && is_eligible
            && !self.disk.is_truncating()
            && !self.is_finishing_install()
        {
            self.campaign(now, true);
        }
    }
}
