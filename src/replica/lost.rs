//! Decides about a batch that this node's disk has lost, if its content is not certain, from the voters' answers.
//!
//! A node that has lost a batch asks for promises of a new epoch only (see `election.rs`). A voter that gives the promise
//! accepts nothing of an older epoch any more, so its log will never contain more of what was lost than it does now.

use quorate_base::{Index, Member, MemberId, Nanos};
use quorate_journal::Batch;

use crate::core::{Effect, Replica, State};
use crate::election::Answer;
use crate::report::SlotReport;

impl Replica {
    /// A voter has sent what it holds in the lost slot, but nothing here proves that this is the lost batch. `None`: it
    /// certainly is a different one, so that voter lacks the lost batch.
    pub(super) fn on_copy(&mut self, now: Nanos, from: MemberId, lost: Index, copy: Option<Batch>) {
        let State::Candidate(ballot) = &mut self.state else { return };
        let newer = copy.as_ref().is_some_and(|batch| batch.head().epoch >= ballot.epoch);
        let is_asked = ballot.about == Some(lost);
        let answer = ballot.of(from);
        // A voter that has unknown slots itself may claim a better log than it has.
        let is_sure = answer.report.is_some_and(|report| report.first_unknown.is_none());
        if !is_asked || answer.slot != Some(SlotReport::Held) || newer || copy.is_some() && !is_sure {
            return;
        }
        if copy.is_none() {
            answer.slot = Some(SlotReport::Absent);
        }
        answer.copy = copy;
        self.judge_unknown(now, lost);
    }

    /// Evaluates the voters' answers about a slot that this node cannot read.
    ///
    /// If enough voters have nothing there, or have sent the batch that they hold, no majority can have had any other batch.
    /// Then the lost batch, if it was committed, is among those sent (see `settle_unknown`). Otherwise *every* voter must have
    /// answered, and none may hold a copy that it has not sent. Then no other copy will ever turn up, and two cases are left.
    ///
    /// In the first case every damaged copy is torn: unreadable, and above every watermark of its disk. Had the batch been
    /// committed, a majority would have acknowledged it, each node after its writes had completed, and power loss does not
    /// damage completed writes. So each disk of that majority would have had to damage just this batch, one of the few that
    /// were in flight when the power failed. No rule here survives damage to a majority of copies. But power loss on all nodes
    /// under load must be survived, and this is what it looks like.
    ///
    /// In the second case some copy is damaged below the watermark: that disk did hold the batch, so it may have been
    /// committed. It cannot be restored, and to continue without it would be a guess.
    pub(super) fn judge_unknown(&mut self, now: Nanos, lost: Index) {
        let State::Candidate(ballot) = &self.state else { return };
        let config = self.config();
        let is_conclusive =
            |answer: &Answer| answer.slot == Some(SlotReport::Absent) || answer.copy.is_some();
        let conclusive =
            ballot.answers.iter().filter(|answer| is_conclusive(answer) && config.is_voter(answer.from));
        if conclusive.count() >= config.absence() {
            return self.settle_unknown(now, lost);
        }
        // Any of these configurations may have committed it.
        let since = self.log.config_of(lost.prev()).0;
        let in_force = self.log.configs().iter().filter(|(at, _)| *at >= since);
        let (me, mine) = (self.member_id(), self.log.is_first_torn());
        let has_no_other =
            |answer: &Answer| is_conclusive(answer) || !matches!(answer.slot, None | Some(SlotReport::Held));
        let is_me = |member: &Member| me.id == member.id && member.is(me.incarnation);
        let has_answered = |member: &Member| is_me(member) || ballot.has(member, has_no_other);
        let no_copy_exists = ballot.answers.iter().all(|answer| answer.copy.is_none());
        // A superblock contains one configuration. If the lost batch brought that one in, the earlier voters are unknown.
        let knows_voters = since < lost;
        if !knows_voters || !in_force.flat_map(|(_, config)| config.voters()).all(has_answered) {
            if no_copy_exists && config.voters().all(has_answered) {
                self.out.push(Effect::Tell(format!(
                    "batch {lost} is damaged on this node, and no current voter has an intact copy; a former voter may \
                     have one: start that node, or restore a backup"
                )));
            }
            return;
        }
        if mine && !ballot.answers.iter().any(|answer| answer.slot == Some(SlotReport::Damaged)) {
            self.settle_unknown(now, lost);
        } else if no_copy_exists && self.is_lost_for_long(now, lost) {
            self.out.push(Effect::Halt(format!(
                "batch {lost} is damaged on this node, and no other voter has an intact copy; it may have been committed, \
                 so nothing is cut. Bring back a disk that has it, or restore a backup"
            )));
        }
    }

    /// Another disk that failed to read a batch may succeed a moment later, so a single answer does not stop the node.
    fn is_lost_for_long(&mut self, now: Nanos, lost: Index) -> bool {
        if self.config().voters().count() == 1 {
            return true;
        }
        self.losses.has_lasted(now, lost, Nanos(2 * self.options.timing.patience.0))
    }

    /// Either the lost batch was never committed, or it is the one from the voter with the best log of those that sent one: the
    /// best log of a majority holds everything that is committed, on which elections rely as well. So that batch is taken; if
    /// none was sent, the slot is cut. The batch's own epoch proves nothing: an older batch may have been committed by a later
    /// leader, while one of an epoch in between was left over on a single disk.
    fn settle_unknown(&mut self, now: Nanos, lost: Index) {
        let State::Candidate(ballot) = &self.state else { return };
        let copies = ballot.answers.iter().filter(|answer| answer.copy.is_some());
        let best = copies.max_by_key(|answer| answer.report.map(|report| report.last_entry));
        match best.and_then(|answer| answer.copy.clone()) {
            Some(batch) => {
                self.counts.settled += 1;
                self.repair(batch);
                self.abandon_obsolete_install();
            }
            None => {
                self.counts.absences += 1;
                self.cut(lost.prev());
            }
        }
        self.follow(now, None);
        self.timer.expire_at(now); // With a whole log it may campaign at once.
    }

    /// Stops the node if the snapshot under this log is damaged here and on all other members that could have it.
    pub(super) fn judge_lost_state(&mut self) {
        let State::Candidate(ballot) = &self.state else { return };
        let base = self.log.base().index;
        let since = self.log.config_of(base).0;
        let in_force = self.log.configs().iter().filter(|(at, _)| *at >= since);
        let me = self.member_id();
        let is_me = |member: &Member| me.id == member.id && member.is(me.incarnation);
        let lacks_state = |member: &Member| is_me(member) || ballot.has(member, |answer| answer.lacks_state);
        // Learners are not asked; one that has the snapshot offers it when it is needed.
        if in_force.flat_map(|(_, config)| config.members()).all(lacks_state) {
            self.out.push(Effect::Halt(format!(
                "the snapshot at {base}, the base of this log, is damaged on this node, and no other member has an intact \
                 copy; without it the state cannot be rebuilt. Bring back a disk that has it, or restore a backup"
            )));
        }
    }
}
