//! The votes and the reports that a candidate has collected.

use quorate_base::{Epoch, Index, Member, MemberId, Membership};
use quorate_wal::Batch;

use crate::report::{LogReport, SlotReport};

/// The candidate's state of one election.
///
/// Each voter has one record, so no vote counts twice. All reports on slots concern `lost_index`,
/// and a report that the slot is absent is final.
#[derive(Clone, Debug)]
pub struct Ballot {
    epoch: Epoch,
    responses: Vec<VoterResponse>,
    /// The index of the batch that the candidate has lost.
    lost_index: Option<Index>,
    is_resolve_only: bool,
    is_transfer: bool,
}

/// One voter's responses in this election.
#[derive(Clone, Debug, Default)]
struct VoterResponse {
    from: MemberId,
    granted: bool,
    /// The voter's report on its log. The voter made the report after it had promised this epoch.
    report: Option<LogReport>,
    /// The voter's report on the candidate's first unknown slot.
    slot: Option<SlotReport>,
    /// The voter's batch at `Ballot::lost_index`, kept here if the local log cannot verify that it
    /// is the lost batch.
    copy: Option<Batch>,
    /// Whether the voter has promised this epoch and cannot supply the snapshot at the local log's
    /// base.
    lacks_state: bool,
}

impl VoterResponse {
    /// Whether the voter has nothing in the lost slot, or has sent its batch.
    fn is_conclusive(&self) -> bool {
        self.slot == Some(SlotReport::Absent) || self.copy.is_some()
    }
}

impl Ballot {
    pub fn new(epoch: Epoch, is_resolve_only: bool, is_transfer: bool) -> Ballot {
        Ballot { epoch, responses: Vec::new(), lost_index: None, is_resolve_only, is_transfer }
    }

    pub fn for_pre_vote(epoch: Epoch) -> Ballot {
        Ballot::new(epoch, false, false)
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether this election requests only promises and no votes, because the candidate has lost
    /// data and cannot lead.
    pub fn is_resolve_only(&self) -> bool {
        self.is_resolve_only
    }

    /// Whether the election is part of a leadership transfer.
    pub fn is_transfer(&self) -> bool {
        self.is_transfer
    }

    /// Returns the record of this voter, adding an empty one if necessary.
    fn response_mut(&mut self, from: MemberId) -> &mut VoterResponse {
        let position = self.responses.iter().position(|response| response.from == from);
        let position = position.unwrap_or_else(|| {
            self.responses.push(VoterResponse { from, ..VoterResponse::default() });
            self.responses.len() - 1
        });
        &mut self.responses[position]
    }

    fn responses_of(&self, member: &Member) -> impl Iterator<Item = &VoterResponse> {
        self.responses.iter().filter(|response| member.matches(response.from))
    }

    // Votes.

    /// Records a granted vote. Returns false if it was already recorded.
    pub fn grant(&mut self, from: MemberId) -> bool {
        !std::mem::replace(&mut self.response_mut(from).granted, true)
    }

    pub fn has_vote_of(&self, voter: MemberId) -> bool {
        self.responses.iter().any(|response| response.from == voter && response.granted)
    }

    pub fn has_majority(&self, config: &Membership) -> bool {
        let has_granted =
            |voter: &&Member| self.responses_of(voter).any(|response| response.granted);
        config.voters().filter(has_granted).count() >= config.majority()
    }

    // Reports on logs and snapshots.

    /// Records a voter's report, replacing any earlier one.
    pub fn set_report(&mut self, from: MemberId, report: LogReport) {
        self.response_mut(from).report = Some(report);
    }

    pub fn report_of(&self, member: &Member) -> Option<LogReport> {
        self.responses_of(member).find_map(|response| response.report)
    }

    /// Records that a voter cannot supply the snapshot at the local log's base. Returns false if
    /// that was already known.
    pub fn mark_lacking_state(&mut self, from: MemberId) -> bool {
        !std::mem::replace(&mut self.response_mut(from).lacks_state, true)
    }

    pub fn lacks_state(&self, member: &Member) -> bool {
        self.responses_of(member).any(|response| response.lacks_state)
    }

    // Reports on the lost slot.

    /// Sets the slot that the reports concern.
    pub fn set_lost_index(&mut self, lost_index: Index) {
        if self.lost_index == Some(lost_index) {
            return;
        }

        // The first unknown slot is now a later one; a new loss at an earlier index would have
        // ended the election. Keep only the `Absent` reports, because a voter that lacks the
        // earlier slot also lacks the later slot.
        self.lost_index = Some(lost_index);
        for response in &mut self.responses {
            if response.slot != Some(SlotReport::Absent) {
                response.slot = None;
                response.copy = None;
            }
        }
    }

    pub fn set_slot_report(&mut self, from: MemberId, slot_report: SlotReport) {
        let response = self.response_mut(from);
        if response.slot != Some(SlotReport::Absent) {
            response.slot = Some(slot_report);
        }
    }

    /// Records the batch that a voter has sent for the slot at `index`. `copy` is `None` if that
    /// batch provably differs from the lost one. Returns false if the response does not count.
    pub fn set_copy(&mut self, from: MemberId, index: Index, copy: Option<Batch>) -> bool {
        let is_from_newer_leader = copy.as_ref().is_some_and(|batch| batch.epoch() >= self.epoch);
        let is_lost_slot = self.lost_index == Some(index);
        let response = self.response_mut(from);
        let is_requested = is_lost_slot && response.slot == Some(SlotReport::Present);
        // A voter that has unknown slots itself may claim a better log than it has.
        let is_reliable = response.report.is_some_and(|report| report.first_unknown.is_none());
        if !is_requested || is_from_newer_leader || copy.is_some() && !is_reliable {
            return false;
        }

        if copy.is_none() {
            response.slot = Some(SlotReport::Absent);
        }
        response.copy = copy;
        true
    }

    /// The number of voters that have nothing in the lost slot, or have sent their batch.
    pub fn conclusive_count(&self, config: &Membership) -> usize {
        let conclusive = self.responses.iter().filter(|response| response.is_conclusive());
        conclusive.filter(|response| config.is_voter(response.from)).count()
    }

    /// Whether `member` has reported on the lost slot, and holds no intact copy that it has not
    /// sent.
    pub fn has_final_report(&self, member: &Member) -> bool {
        self.responses_of(member).any(|response| {
            response.is_conclusive() || !matches!(response.slot, None | Some(SlotReport::Present))
        })
    }

    /// Whether a voter's copy was damaged after its disk had recorded it as durable.
    pub fn has_damaged_copy(&self) -> bool {
        self.responses.iter().any(|response| response.slot == Some(SlotReport::Damaged))
    }

    /// Of the copies that voters have sent, the one from the most up-to-date log.
    pub fn best_copy(&self) -> Option<&Batch> {
        let with_copies = self.responses.iter().filter(|response| response.copy.is_some());
        let best =
            with_copies.max_by_key(|response| response.report.map(|report| report.last_entry));
        best?.copy.as_ref()
    }
}
