//! Resolves a lost batch whose content cannot be verified locally, using the responses of the
//! voters.
//!
//! The node runs a resolve-only election for a new epoch (see `election.rs`). A voter that has
//! promised this epoch rejects appends from older epochs, so an old leader can no longer give it
//! the lost batch. This makes the voter's report reliable.

use quorate_base::{Index, Member, MemberId, Membership, Nanos};
use quorate_wal::Batch;

use super::Replica;
use crate::effect::Effect;
use crate::msg::Msg;
use crate::parts::Ballot;
use crate::report::{LogReport, SlotReport};

impl Replica {
    /// Handles a voter's report on the slot at `lost_index`, and requests the batch if the voter
    /// has one there.
    pub(super) fn on_slot_report(
        &mut self,
        now: Nanos,
        from: MemberId,
        lost_index: Index,
        report: &LogReport,
    ) {
        let Some(ballot) = self.election.as_candidate_mut() else { return };
        if !ballot.is_resolve_only() {
            return;
        }

        ballot.set_lost_index(lost_index);
        let Some(slot_report) = report.slot_report(lost_index) else { return };
        ballot.set_slot_report(from, slot_report);

        if slot_report == SlotReport::Present {
            self.send(from.id, Msg::BatchRequest { index: lost_index });
        } else {
            self.check_unknown_slot(now, lost_index);
        }
    }

    /// Handles a batch that a voter has sent for the lost slot, and that the local log cannot
    /// confirm as the lost batch. `copy` is `None` if the batch provably differs, which means that
    /// the voter lacks the lost batch.
    pub(super) fn on_unverified_copy(
        &mut self,
        now: Nanos,
        from: MemberId,
        lost_index: Index,
        copy: Option<Batch>,
    ) {
        let Some(ballot) = self.election.as_candidate_mut() else { return };
        if ballot.set_copy(from, lost_index, copy) {
            self.check_unknown_slot(now, lost_index);
        }
    }

    /// Evaluates the voters' reports on a slot that this node cannot read.
    ///
    /// Suppose that `nack_quorum` voters either have nothing in the slot or have sent their batch.
    /// Then no other batch can have reached a majority, so a committed batch is among those sent
    /// (see `resolve_unknown_slot`). Otherwise *every* voter must have responded, and none may hold
    /// an unsent copy. No further copy can then appear, and two cases remain.
    ///
    /// If every damaged copy is torn (unreadable, and above the index that its disk had recorded as
    /// durable), the slot is resolved. A committed batch was completely written on a majority, and
    /// a power loss does not damage completed writes. Each disk of that majority would thus have
    /// had to corrupt this very batch, one of the few in flight. That is outside the fault model,
    /// whereas a cluster-wide power loss under load produces exactly this pattern and must be
    /// survived.
    ///
    /// If a damaged copy had been recorded as durable, that disk did hold the batch, so it may have
    /// been committed. If no voter has an intact copy, the node halts instead of guessing.
    pub(super) fn check_unknown_slot(&mut self, now: Nanos, lost_index: Index) {
        let Some(ballot) = self.election.as_candidate() else { return };
        let config = self.config();
        if ballot.conclusive_count(config) >= config.nack_quorum() {
            return self.resolve_unknown_slot(now, lost_index);
        }

        let no_copy_exists = ballot.best_copy().is_none();
        if !self.have_all_possible_voters_reported(ballot, lost_index) {
            if no_copy_exists && config.voters().all(|voter| self.has_reported(ballot, voter)) {
                self.output.push(Effect::Log(format!(
                    "batch {lost_index} is damaged on this node, and no current voter has an \
                     intact copy; a former voter may have one: start that node, or restore a backup"
                )));
            }
            return;
        }

        if self.log.is_first_torn() && !ballot.has_damaged_copy() {
            self.resolve_unknown_slot(now, lost_index);
        } else if no_copy_exists && self.is_loss_persistent(now, lost_index) {
            self.output.push(Effect::Halt(format!(
                "batch {lost_index} is damaged on this node, and no other voter has an intact \
                 copy; it may have been committed, so the log is not truncated. Bring back a disk \
                 that has it, or restore a backup"
            )));
        }
    }

    /// Whether the voters of all configurations that may have committed the lost batch have
    /// reported on it.
    fn have_all_possible_voters_reported(&self, ballot: &Ballot, lost_index: Index) -> bool {
        // The superblock stores only one configuration. If the lost batch introduced it, the
        // earlier voters are unknown.
        let knows_voters = self.log.config_index_for(lost_index.prev()) < lost_index;
        let mut voters = self.log.configs_since(lost_index.prev()).flat_map(Membership::voters);
        knows_voters && voters.all(|voter| self.has_reported(ballot, voter))
    }

    fn has_reported(&self, ballot: &Ballot, voter: &Member) -> bool {
        voter.matches(self.member_id()) || ballot.has_final_report(voter)
    }

    /// Whether the loss has lasted for two election timeouts. A peer's read error may be transient,
    /// so one report must not halt the node.
    fn is_loss_persistent(&mut self, now: Nanos, lost_index: Index) -> bool {
        if self.config().voters().count() == 1 {
            return true;
        }
        let grace_period = self.options.timing.election_timeouts(2);
        self.election.data_loss_mut().track_lost_batch(now, lost_index, grace_period)
    }

    /// Takes the copy from the voter with the most up-to-date log, or truncates the log before the
    /// slot if no voter sent a copy. As in elections, the most up-to-date log of a majority holds
    /// every committed batch. The copies' own epochs are irrelevant, because a later leader may
    /// have committed an old batch while a batch of an intermediate epoch survived on one disk.
    fn resolve_unknown_slot(&mut self, now: Nanos, lost_index: Index) {
        let Some(ballot) = self.election.as_candidate() else { return };
        match ballot.best_copy().cloned() {
            Some(batch) => {
                self.stats.lost_slots_replaced += 1;
                self.repair(batch);
                self.abandon_obsolete_install();
            }
            None => {
                self.stats.lost_slots_truncated += 1;
                self.truncate(lost_index.prev());
            }
        }

        self.become_follower(now, None);
        self.election.expire_at(now); // The node may now be able to lead, so campaign immediately.
    }

    /// Handles a voter's report that it cannot supply the snapshot that this node has lost.
    pub(super) fn on_voter_lacks_state(&mut self, from: MemberId) {
        let Some(ballot) = self.election.as_candidate_mut() else { return };
        if ballot.is_resolve_only() && ballot.mark_lacking_state(from) {
            self.check_lost_state();
        }
    }

    /// Halts the node if the log's base snapshot is lost here and on every other member that could
    /// have it.
    pub(super) fn check_lost_state(&mut self) {
        let Some(ballot) = self.election.as_candidate() else { return };
        let base = self.log.base().index;
        let lacks_state =
            |member: &Member| member.matches(self.member_id()) || ballot.lacks_state(member);

        // Include the learners, because a learner may hold an intact copy and offer it on request.
        // Learners get no vote requests, so they never count as lacking the snapshot.
        if self.log.configs_since(base).flat_map(Membership::members).all(lacks_state) {
            self.output.push(Effect::Halt(format!(
                "the checkpoint at {base}, where this log starts, is damaged on this node, and no \
                 other member has an intact copy; without it the state cannot be rebuilt. Bring \
                 back a disk that has it, or restore a backup"
            )));
        }
    }
}
