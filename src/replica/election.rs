//! Elections: a node first asks whether others would vote for it, then for their votes.
//!
//! It asks when it has not heard from a leader for its patience, or at once when the leader's port refuses connections.
//! Voters compare the last entries of the logs (epoch and index), never the promises. A node with unknown slots votes as
//! if it held them, and never leads: it asks for promises only, to find out what was in its slots, or to prove that no
//! node can have it.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, MemberId, Nanos, NodeId};
use quorate_journal::Batch;

use crate::core::{Effect, Replica, State};
use crate::word::{Copied, Word};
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
    /// What a voter that has promised this epoch says of its log, and of the first unknown slot of this one.
    pub word: Option<Word>,
    pub slot: Option<Copied>,
    /// The batch that it holds there, if this log cannot tell whether that is the lost one.
    pub copy: Option<Batch>,
    /// It has promised this epoch, and cannot provide the state under this log.
    pub helpless: bool,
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
                word: None,
                slot: None,
                copy: None,
                helpless: false,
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
    pub(super) fn last_entry(&self) -> LastEntry {
        let mut last_entry = self.log.last_entry(self.promised);
        let early = planted::is(Bug::HistoryBeforeData) && self.verified.0 > 0;
        if early || planted::is(Bug::VoteByPromise) {
            last_entry.history = self.promised;
        }
        last_entry
    }

    /// Whether a candidate's log is at least as good as this node's.
    fn is_enough(&self, last_entry: LastEntry) -> bool {
        let mine = self.last_entry();
        last_entry >= mine || planted::is(Bug::VoteForShorter) && last_entry.history == mine.history
    }

    /// Whether this node has its whole log, and the state under it.
    fn may_lead(&self) -> bool {
        self.log.first_unknown().is_none() && !self.stateless
    }

    /// Whether this node has its whole log but no state, and may lead until a node with a state has the log.
    fn may_stand_in(&self) -> bool {
        self.log.first_unknown().is_none() && self.stands_in && !planted::is(Bug::LeadWithStateOnly)
    }

    /// After a loss of data: a leader or candidate becomes a follower, since its log is no longer whole. An election to
    /// find out about an unknown slot also ends: answers about that slot say nothing of an earlier one.
    pub(super) fn stand_back(&mut self, now: Nanos) {
        if matches!(self.state, State::Leader(_) | State::Candidate(_)) {
            self.follow(now, None);
        }
    }

    /// No leader was heard from for too long: looks for one, and may campaign.
    pub(super) fn lose_patience(&mut self, now: Nanos) {
        self.be_patient(now);
        self.judge_words(now);
        if let Some(until) = self.bound_until(now) {
            self.patience = until; // Wait until the last leader's lease is certainly over, even if that leader is gone.
            return;
        }
        if !self.may_stand() || self.cutting.is_some() || self.loading() {
            return; // Nodes that may not vote, or are about to get another log or state, do not campaign.
        }
        if self.starting && self.log.first_unknown().is_some() {
            return; // The snapshot that is being loaded may cover the lost batch.
        }
        if self.binding.is_some() {
            return; // The last promise is not durable yet; a higher one would only take longer.
        }
        self.follow(now, None);
        self.ask_for_what_is_lost();
        let mut ballot = Ballot::new(Epoch(self.promised.0 + 1));
        ballot.grant(self.voice());
        let alone = self.config().majority() == 1;
        self.state = State::Asking(ballot);
        if alone {
            return self.stand(now, false);
        }
        self.ask_all();
    }

    fn ask_all(&mut self) {
        let ids: Vec<NodeId> = self.peers.iter().map(|peer| peer.id).collect();
        ids.into_iter().for_each(|id| self.ask(id));
    }

    /// Sends the current question to one peer.
    fn ask(&mut self, to: NodeId) {
        let last_entry = self.last_entry();
        if !self.config().voters().any(|member| member.id == to) {
            return;
        }
        let question = match &self.state {
            State::Asking(Ballot { epoch, .. }) => Msg::PreVote { epoch: *epoch, last_entry },
            State::Candidate(Ballot { epoch, resolve, transfer, .. }) => {
                let lost = self.log.first_unknown();
                Msg::Vote(Vote { epoch: *epoch, last_entry, resolve: *resolve, transfer: *transfer, lost })
            }
            _ => return,
        };
        self.show_membership(to);
        self.say(to, question);
    }

    /// After a reconnect: the question may have been lost with the old connection.
    pub(super) fn repeat_to(&mut self, _now: Nanos, to: NodeId) {
        self.ask(to);
    }

    pub(super) fn on_pre_vote(&mut self, now: Nanos, from: NodeId, epoch: Epoch, last_entry: LastEntry) {
        let mine = (self.last_entry(), self.options.me);
        let theirs = (last_entry, from);
        let standing = matches!(self.state, State::Asking(_) | State::Candidate(_));
        // If two nodes ask at once, the one with the lower last entry yields, so that they do not split the votes. A node
        // that cannot lead yields to any other.
        let fit = self.may_lead() || self.may_stand_in();
        let yields = !standing || theirs > mine || !fit;
        let granted = self.may_vote()
            && epoch > self.promised
            && self.is_enough(last_entry)
            && !self.leader_lives(now)
            && self.bound_until(now).is_none()
            && yields;
        if granted && matches!(self.state, State::Asking(_)) {
            self.follow(now, None);
        }
        if epoch <= self.promised {
            // The candidate is behind: unless it learns the newer epoch, it would ask for ever.
            let msg = self.word(false, None);
            return self.say(from, msg);
        }
        self.say(from, Msg::PreVoted { epoch, granted });
        if !granted && theirs < mine && standing {
            // The other node no longer follows a leader. When this node asked it, it may still have done so.
            self.ask(from);
        }
    }

    pub(super) fn on_pre_voted(&mut self, now: Nanos, from: MemberId, epoch: Epoch, granted: bool) {
        let State::Asking(ballot) = &mut self.state else { return };
        if granted && epoch == ballot.epoch && ballot.grant(from) && self.has_majority() && !self.loading() {
            self.stand(now, false);
        }
    }

    fn has_majority(&self) -> bool {
        let (State::Asking(ballot) | State::Candidate(ballot)) = &self.state else { return false };
        let config = self.config();
        let yes = config.voters().filter(|member| ballot.has(member, |answer| answer.granted));
        yes.count() >= config.majority()
    }

    /// Campaigns for the next epoch. The own vote counts when it is durable; the requests are sent then, too.
    fn stand(&mut self, now: Nanos, transfer: bool) {
        let epoch = Epoch(self.promised.0 + 1);
        self.raise(now, epoch);
        let resolve = !self.may_lead() && !self.may_stand_in();
        if !resolve {
            self.vote = Some(self.voice());
        }
        self.counts.elections += 1;
        self.state = State::Candidate(Ballot { resolve, transfer, ..Ballot::new(epoch) });
        self.ask_all();
        if let Some(lost) = self.log.first_unknown() {
            self.judge_unknown(now, lost); // If there is no other voter, no answer will come.
        }
        if self.stateless {
            self.judge_lost_state();
        }
    }

    /// This node's promise, and its vote if it gave one, are durable.
    pub(super) fn count_own_vote(&mut self, now: Nanos) {
        let me = self.voice();
        if let State::Candidate(ballot) = &mut self.state
            && self.vote == Some(me)
            && ballot.epoch == self.promised
            && ballot.grant(me)
        {
            self.win_if_elected(now);
        }
    }

    fn win_if_elected(&mut self, now: Nanos) {
        let me = self.voice();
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

    pub(super) fn on_vote(&mut self, now: Nanos, from: MemberId, asked: Vote) {
        let Vote { epoch, last_entry, resolve, transfer, lost } = asked;
        if !self.may_vote() && !planted::is(Bug::VoteAfterWipe) {
            return; // An earlier incarnation of this node may have voted already.
        }
        let bound = self.bound_until(now).is_some() && !transfer;
        if epoch > self.promised {
            if bound || self.leader_lives(now) && !transfer {
                return; // A leader that is alive is not deposed by a node that cannot hear it.
            }
            self.raise(now, epoch);
        }
        let free = self.vote.is_none() || self.vote == Some(from) || planted::is(Bug::VoteTwice);
        let leaderless = matches!(self.state, State::Follower { leader: None });
        // The lease may bind this node even in this epoch, if another message of the epoch came first.
        let may_vote = free && leaderless && !bound;
        let granted = epoch == self.promised && !resolve && may_vote && self.is_enough(last_entry);
        if granted && self.vote.is_none() {
            self.vote = Some(from);
            self.marks_dirty = true;
            self.binding = self.binding.or(Some(now));
            self.be_patient(now);
        }
        let msg = self.word(granted, lost);
        self.say(from.id, msg);
    }

    /// Tells what this node has promised, and the state of its log.
    fn word(&self, granted: bool, lost: Option<Index>) -> Msg {
        let asked = lost.map(|lost| (lost, self.log.copied(lost)));
        Msg::Voted { epoch: self.promised, granted, word: Word { asked, ..self.own_word() } }
    }

    pub(super) fn on_voted(&mut self, now: Nanos, from: MemberId, epoch: Epoch, granted: bool, word: Word) {
        if epoch > self.promised {
            self.raise(now, epoch);
            return;
        }
        let voter = self.config().is_voter(from);
        let lost = self.log.first_unknown();
        // The other node's log does not reach the start of this one, so it cannot rebuild that state either.
        let helpless = self.stateless && (word.stateless || word.last_entry.last < self.log.base().index);
        let State::Candidate(ballot) = &self.state else { return };
        if epoch != ballot.epoch || !voter {
            return;
        }
        self.keep_word(now, from, word);
        let State::Candidate(ballot) = &mut self.state else { return };
        if helpless && ballot.resolve && !std::mem::replace(&mut ballot.of(from).helpless, true) {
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
                let later = ballot.answers.iter_mut().filter(|answer| answer.slot != Some(Copied::Absent));
                later.for_each(|answer| (answer.slot, answer.copy) = (None, None));
            }
            let Some(copied) = word.of(lost) else { return };
            let answer = ballot.of(from);
            if answer.slot != Some(Copied::Absent) {
                answer.slot = Some(copied);
            }
            if copied == Copied::Held {
                return self.say(from.id, Msg::Ask { index: lost });
            }
            self.judge_unknown(now, lost);
        }
    }

    /// The old leader asks this node to take over.
    pub(super) fn on_take_over(&mut self, now: Nanos, from: NodeId, epoch: Epoch) {
        let follows = matches!(self.state, State::Follower { leader } if leader == Some(from));
        let fit = self.may_stand() && self.may_lead() && !self.starting;
        if epoch == self.promised && follows && fit && self.cutting.is_none() && !self.loading() {
            self.stand(now, true);
        }
    }

    pub(super) fn lead(&mut self, now: Nanos) {
        self.begin_reign(now);
        self.out.push(Effect::Leading { epoch: self.promised });
    }
}
