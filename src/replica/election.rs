//! Elections: a node first collects pre-votes, which bind no voter, and then votes.
//!
//! A node starts when its election timeout (the "patience") expires, or at once when the leader's port refuses connections.
//! Voters compare the last entries of the logs (epoch and index), never the promises. A node with unknown slots votes as
//! if it held them, and never leads: it asks for promises only, to find out what was in its slots, or to prove that no
//! node can have it.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, MemberId, Nanos, NodeId};
use quorate_journal::Batch;

use crate::core::{Effect, Replica, State};
use crate::report::{LogReport, SlotReport};
use crate::{LastEntry, Msg, Vote};

/// An election, as its candidate sees it.
#[derive(Clone, Debug)]
pub(super) struct Ballot {
    pub epoch: Epoch,
    pub answers: Vec<Answer>,
    /// The slot to which `Answer::slot` refers.
    pub about: Option<Index>,
    /// Only promises are requested, no votes.
    pub resolve: bool,
    pub transfer: bool,
}

/// The answers of one node.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub from: MemberId,
    granted: bool,
    /// The voter's reports on its log and on the candidate's first unknown slot, made after it promised this epoch.
    pub report: Option<LogReport>,
    pub slot: Option<SlotReport>,
    /// The batch that it holds there, if this log cannot tell whether that is the lost one.
    pub copy: Option<Batch>,
    /// The voter has promised this epoch, and cannot provide the state under this log.
    pub lacks_state: bool,
}

impl Ballot {
    fn new(epoch: Epoch) -> Ballot {
        Ballot { epoch, answers: Vec::new(), about: None, resolve: false, transfer: false }
    }

    pub fn of(&mut self, from: MemberId) -> &mut Answer {
        let at = self.answers.iter().position(|answer| answer.from == from).unwrap_or_else(|| {
            self.answers.push(Answer {
                from,
                granted: false,
                report: None,
                slot: None,
                copy: None,
                lacks_state: false,
            });
            self.answers.len() - 1
        });
        &mut self.answers[at]
    }

    /// Returns false if the vote had been granted before.
    fn grant(&mut self, from: MemberId) -> bool {
        !std::mem::replace(&mut self.of(from).granted, true)
    }

    /// Whether this member has given an answer that satisfies `such`.
    pub fn has(&self, member: &Member, such: impl Fn(&Answer) -> bool) -> bool {
        let its = |answer: &&Answer| answer.from.id == member.id && member.is(answer.from.incarnation);
        self.answers.iter().filter(its).any(such)
    }
}

impl Replica {
    /// The last entry that this node claims in elections.
    pub fn last_entry(&self) -> LastEntry {
        let mut last_entry = self.log.last_entry(self.promised());
        let early = planted::is(Bug::HistoryBeforeData) && self.following.verified().0 > 0;
        if early || planted::is(Bug::VoteByPromise) {
            last_entry.history = self.promised();
        }
        last_entry
    }

    /// Whether a candidate's log is at least as good as this node's.
    fn is_up_to_date(&self, last_entry: LastEntry) -> bool {
        let mine = self.last_entry();
        last_entry >= mine || planted::is(Bug::VoteForShorter) && last_entry.history == mine.history
    }

    /// Whether this node has its whole log, and the state under it.
    fn may_lead(&self) -> bool {
        self.log.first_unknown().is_none() && !self.is_stateless()
    }

    /// Whether this node has its whole log but no state, and may lead until a node with a state has the log.
    fn may_stand_in(&self) -> bool {
        self.log.first_unknown().is_none() && self.losses.stands_in() && !planted::is(Bug::LeadWithStateOnly)
    }

    /// After a loss of data: a leader or candidate becomes a follower, since its log is no longer whole. An election to
    /// find out about an unknown slot also ends: answers about that slot say nothing of an earlier one.
    pub(super) fn step_down(&mut self, now: Nanos) {
        if matches!(self.state, State::Leader(_) | State::Candidate(_)) {
            self.follow(now, None);
        }
    }

    /// The election timer has expired: starts a pre-vote, if this node may campaign.
    pub(super) fn on_election_timeout(&mut self, now: Nanos) {
        self.reset_election_timer(now);
        self.check_impasse(now);
        if let Some(until) = self.bound_until(now) {
            self.timer.expire_at(until); // Wait until the last leader's lease is certainly over, even if that leader is gone.
            return;
        }
        if !self.may_campaign() || self.disk.is_cutting() || self.loading() {
            return; // Nodes that may not vote, or are about to get another log or state, do not campaign.
        }
        if self.is_starting() && self.log.first_unknown().is_some() {
            return; // The snapshot that is being loaded may cover the lost batch.
        }
        if self.promise.is_pending() {
            return; // The last promise is not durable yet; a higher one would only take longer.
        }
        self.follow(now, None);
        self.request_lost_data();
        let mut ballot = Ballot::new(Epoch(self.promised().0 + 1));
        ballot.grant(self.member_id());
        let alone = self.config().majority() == 1;
        self.state = State::PreCandidate(ballot);
        if alone {
            return self.campaign(now, false);
        }
        self.request_votes();
    }

    fn request_votes(&mut self) {
        let ids: Vec<NodeId> = self.peers.iter().map(|peer| peer.id).collect();
        ids.into_iter().for_each(|id| self.request_vote(id));
    }

    /// Sends the pending request for a pre-vote or vote to one peer.
    pub(super) fn request_vote(&mut self, to: NodeId) {
        let last_entry = self.last_entry();
        if !self.config().voters().any(|member| member.id == to) {
            return;
        }
        let request = match &self.state {
            State::PreCandidate(Ballot { epoch, .. }) => Msg::PreVote { epoch: *epoch, last_entry },
            State::Candidate(Ballot { epoch, resolve, transfer, .. }) => {
                let lost = self.log.first_unknown();
                Msg::Vote(Vote { epoch: *epoch, last_entry, resolve: *resolve, transfer: *transfer, lost })
            }
            _ => return,
        };
        self.show_membership(to);
        self.send(to, request);
    }

    pub(super) fn on_pre_vote(&mut self, now: Nanos, from: NodeId, epoch: Epoch, last_entry: LastEntry) {
        let mine = (self.last_entry(), self.options.me);
        let theirs = (last_entry, from);
        let is_campaigning = matches!(self.state, State::PreCandidate(_) | State::Candidate(_));
        // If two nodes ask at once, the one with the lower last entry yields, so that they do not split the votes. A node
        // that cannot lead yields to any other.
        let fit = self.may_lead() || self.may_stand_in();
        let yields = !is_campaigning || theirs > mine || !fit;
        let granted = self.may_vote()
            && epoch > self.promised()
            && self.is_up_to_date(last_entry)
            && !self.is_leader_alive(now)
            && self.bound_until(now).is_none()
            && yields;
        if granted && matches!(self.state, State::PreCandidate(_)) {
            self.follow(now, None);
        }
        if epoch <= self.promised() {
            // The candidate is behind: unless it learns the newer epoch, it would ask forever.
            let msg = self.vote_response(false, None);
            return self.send(from, msg);
        }
        self.send(from, Msg::PreVoted { epoch, granted });
        if !granted && theirs < mine && is_campaigning {
            // Request its vote again: it may have refused earlier because it still followed a leader.
            self.request_vote(from);
        }
    }

    pub(super) fn on_pre_voted(&mut self, now: Nanos, from: MemberId, epoch: Epoch, granted: bool) {
        let State::PreCandidate(ballot) = &mut self.state else { return };
        if granted && epoch == ballot.epoch && ballot.grant(from) && self.has_majority() && !self.loading() {
            self.campaign(now, false);
        }
    }

    fn has_majority(&self) -> bool {
        let (State::PreCandidate(ballot) | State::Candidate(ballot)) = &self.state else { return false };
        let config = self.config();
        let yes = config.voters().filter(|member| ballot.has(member, |answer| answer.granted));
        yes.count() >= config.majority()
    }

    /// Campaigns for the next epoch. The own vote counts when it is durable; the requests are sent then, too.
    fn campaign(&mut self, now: Nanos, transfer: bool) {
        let epoch = Epoch(self.promised().0 + 1);
        self.raise(now, epoch);
        let resolve = !self.may_lead() && !self.may_stand_in();
        if !resolve {
            self.promise.vote_for(now, self.member_id());
        }
        self.counts.elections += 1;
        self.state = State::Candidate(Ballot { resolve, transfer, ..Ballot::new(epoch) });
        self.request_votes();
        if let Some(lost) = self.log.first_unknown() {
            self.judge_unknown(now, lost); // If there is no other voter, no answer will come.
        }
        if self.is_stateless() {
            self.judge_lost_state();
        }
    }

    /// This node's promise, and its vote if it gave one, are durable.
    pub(super) fn count_own_vote(&mut self, now: Nanos) {
        let me = self.member_id();
        if let State::Candidate(ballot) = &mut self.state
            && self.promise.vote() == Some(me)
            && ballot.epoch == self.promise.epoch()
            && ballot.grant(me)
        {
            self.win_if_elected(now);
        }
    }

    fn win_if_elected(&mut self, now: Nanos) {
        let me = self.member_id();
        let own = |ballot: &Ballot| ballot.answers.iter().any(|answer| answer.from == me && answer.granted);
        // If this node campaigned without a state, it may have learnt since that a voter has one.
        let fit = self.may_lead() || self.may_stand_in();
        if matches!(&self.state, State::Candidate(ballot) if !ballot.resolve && own(ballot))
            && fit
            && self.has_majority()
        {
            self.lead(now);
        }
    }

    pub(super) fn on_vote(&mut self, now: Nanos, from: MemberId, request: Vote) {
        let Vote { epoch, last_entry, resolve, transfer, lost } = request;
        if !self.may_vote() && !planted::is(Bug::VoteAfterWipe) {
            return; // An earlier incarnation of this node may have voted already.
        }
        let bound = self.bound_until(now).is_some() && !transfer;
        if epoch > self.promised() {
            if bound || self.is_leader_alive(now) && !transfer {
                return; // A node that cannot reach a live leader must not depose it.
            }
            self.raise(now, epoch);
        }
        let free = self.vote().is_none() || self.vote() == Some(from) || planted::is(Bug::VoteTwice);
        let leaderless = matches!(self.state, State::Follower { leader: None });
        // The lease may bind this node even in this epoch, if another message of the epoch came first.
        let may_vote = free && leaderless && !bound;
        let granted = epoch == self.promised() && !resolve && may_vote && self.is_up_to_date(last_entry);
        if granted && self.promise.vote_for(now, from) {
            self.superblock.set_dirty();
            self.reset_election_timer(now);
        }
        let msg = self.vote_response(granted, lost);
        self.send(from.id, msg);
    }

    /// Reports this node's promised epoch and the state of its log.
    fn vote_response(&self, granted: bool, lost: Option<Index>) -> Msg {
        let slot = lost.map(|lost| (lost, self.log.copied(lost)));
        Msg::Voted { epoch: self.promised(), granted, report: LogReport { slot, ..self.own_report() } }
    }

    pub(super) fn on_voted(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        granted: bool,
        report: LogReport,
    ) {
        if epoch > self.promised() {
            self.raise(now, epoch);
            return;
        }
        let voter = self.config().is_voter(from);
        let lost = self.log.first_unknown();
        // The other node's log does not reach the start of this one, so it cannot rebuild that state either.
        let lacks_state =
            self.is_stateless() && (report.stateless || report.last_entry.last < self.log.base().index);
        let State::Candidate(ballot) = &self.state else { return };
        if epoch != ballot.epoch || !voter {
            return;
        }
        self.record_report(now, from, report);
        let State::Candidate(ballot) = &mut self.state else { return };
        if lacks_state && ballot.resolve && !std::mem::replace(&mut ballot.of(from).lacks_state, true) {
            self.judge_lost_state();
        }
        let State::Candidate(ballot) = &mut self.state else { return };
        if granted && ballot.grant(from) {
            self.win_if_elected(now);
        } else if let Some(lost) = lost
            && ballot.resolve
        {
            if ballot.about != Some(lost) {
                // A later slot than before; a loss in front of it would have ended the election. Voters that lacked the
                // earlier slot lack this one, too.
                ballot.about = Some(lost);
                let later =
                    ballot.answers.iter_mut().filter(|answer| answer.slot != Some(SlotReport::Absent));
                later.for_each(|answer| (answer.slot, answer.copy) = (None, None));
            }
            let Some(copied) = report.of(lost) else { return };
            let answer = ballot.of(from);
            if answer.slot != Some(SlotReport::Absent) {
                answer.slot = Some(copied);
            }
            if copied == SlotReport::Held {
                return self.send(from.id, Msg::Ask { index: lost });
            }
            self.judge_unknown(now, lost);
        }
    }

    /// The old leader asks this node to take over.
    pub(super) fn on_take_over(&mut self, now: Nanos, from: NodeId, epoch: Epoch) {
        let follows = matches!(self.state, State::Follower { leader } if leader == Some(from));
        let fit = self.may_campaign() && self.may_lead() && !self.is_starting();
        if epoch == self.promised() && follows && fit && !self.disk.is_cutting() && !self.loading() {
            self.campaign(now, true);
        }
    }

    pub(super) fn lead(&mut self, now: Nanos) {
        self.become_leader(now);
        self.out.push(Effect::Leading { epoch: self.promised() });
    }
}
