//! Resolves a lost batch whose content cannot be verified locally, using the responses of the
//! voters.
//!
//! The node runs a resolve-only election for a new epoch (see `election.rs`). A voter that has
//! promised this epoch rejects appends from older epochs, so an old leader can no longer give it
//! the lost batch. This makes the voter's report reliable.

use quorate_base::{Index, Member, MemberId, Membership, Nanos};
use quorate_wal::Batch;

use crate::core::{Effect, Replica, State};
use crate::election::VoterResponse;
use crate::report::SlotReport;

impl Replica {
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
        let State::Candidate(ballot) = &mut self.state else { return };
        let is_from_newer_leader =
            copy.as_ref().is_some_and(|batch| batch.header().epoch >= ballot.epoch);
        let is_requested = ballot.lost_index == Some(lost_index);
        let response = ballot.response_mut(from);
        // A voter that has unknown slots itself may claim a better log than it has.
        let is_reliable = response.report.is_some_and(|report| report.first_unknown.is_none());
        if !is_requested
            || response.slot != Some(SlotReport::Present)
            || is_from_newer_leader
            || copy.is_some() && !is_reliable
        {
            return;
        }
        if copy.is_none() {
            response.slot = Some(SlotReport::Absent);
        }
        response.copy = copy;
        self.check_unknown_slot(now, lost_index);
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
        let State::Candidate(ballot) = &self.state else { return };
        let config = self.config();
        let is_conclusive = |response: &VoterResponse| {
            response.slot == Some(SlotReport::Absent) || response.copy.is_some()
        };
        let conclusive_responses = ballot
            .responses
            .iter()
            .filter(|response| is_conclusive(response) && config.is_voter(response.from));
        if conclusive_responses.count() >= config.nack_quorum() {
            return self.resolve_unknown_slot(now, lost_index);
        }
        let prior_config_index = self.log.config_for(lost_index.prev()).0;
        // Any of these configurations may have committed the lost batch.
        let possible_voters =
            || self.log.configs_since(lost_index.prev()).flat_map(Membership::voters);
        let self_id = self.member_id();
        let is_locally_torn = self.log.is_first_torn();
        let has_no_unsent_copy = |response: &VoterResponse| {
            is_conclusive(response) || !matches!(response.slot, None | Some(SlotReport::Present))
        };
        let has_responded = |member: &Member| {
            member.matches(self_id) || ballot.has_response(member, has_no_unsent_copy)
        };
        let no_copy_exists = ballot.responses.iter().all(|response| response.copy.is_none());
        // The superblock stores only one configuration. If the lost batch introduced it, the
        // earlier voters are unknown.
        let knows_voters = prior_config_index < lost_index;
        if !knows_voters || !possible_voters().all(has_responded) {
            if no_copy_exists && config.voters().all(has_responded) {
                self.effects.push(Effect::Log(format!(
                    "batch {lost_index} is damaged on this node, and no current voter has an \
                     intact copy; a former voter may have one: start that node, or restore a backup"
                )));
            }
            return;
        }
        if is_locally_torn
            && !ballot.responses.iter().any(|response| response.slot == Some(SlotReport::Damaged))
        {
            self.resolve_unknown_slot(now, lost_index);
        } else if no_copy_exists && self.is_loss_persistent(now, lost_index) {
            self.effects.push(Effect::Halt(format!(
                "batch {lost_index} is damaged on this node, and no other voter has an intact \
                 copy; it may have been committed, so the log is not truncated. Bring back a disk \
                 that has it, or restore a backup"
            )));
        }
    }

    /// Whether the loss has lasted for two election timeouts. A peer's read error may be transient,
    /// so one report must not halt the node.
    fn is_loss_persistent(&mut self, now: Nanos, lost_index: Index) -> bool {
        if self.config().voters().count() == 1 {
            return true;
        }
        self.data_loss.track_lost_batch(
            now,
            lost_index,
            Nanos(2 * self.options.timing.election_timeout.0),
        )
    }

    /// Takes the copy from the voter with the most up-to-date log, or truncates the log before the
    /// slot if no voter sent a copy. As in elections, the most up-to-date log of a majority holds
    /// every committed batch. The copies' own epochs are irrelevant, because a later leader may
    /// have committed an old batch while a batch of an intermediate epoch survived on one disk.
    fn resolve_unknown_slot(&mut self, now: Nanos, lost_index: Index) {
        let State::Candidate(ballot) = &self.state else { return };
        let responses_with_copies =
            ballot.responses.iter().filter(|response| response.copy.is_some());
        let best_response = responses_with_copies
            .max_by_key(|response| response.report.map(|report| report.last_entry));
        match best_response.and_then(|response| response.copy.clone()) {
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
        self.timer.expire_at(now); // The node may now be able to lead, so campaign immediately.
    }

    /// Halts the node if the log's base snapshot is lost here and on every other member that could
    /// have it.
    pub(super) fn check_lost_state(&mut self) {
        let State::Candidate(ballot) = &self.state else { return };
        let base = self.log.base().index;
        let lacks_state = |member: &Member| {
            member.matches(self.member_id())
                || ballot.has_response(member, |response| response.lacks_state)
        };
        // Include the learners, because a learner may hold an intact copy and offer it on request.
        // Learners get no vote requests, so they never count as lacking the snapshot.
        if self.log.configs_since(base).flat_map(Membership::members).all(lacks_state) {
            self.effects.push(Effect::Halt(format!(
                "the checkpoint at {base}, where this log starts, is damaged on this node, and no \
                 other member has an intact copy; without it the state cannot be rebuilt. Bring \
                 back a disk that has it, or restore a backup"
            )));
        }
    }
}
