//! Detects a lasting *election deadlock*, in which the vote responses show that no voter is
//! electable.
//!
//! Other members can repair any single loss, such as that of a batch, a snapshot or the end of a
//! log. But several losses together can be permanent and need an operator. The node raises an alarm
//! and keeps trying, because a member that returns may still have the lost data.

use quorate_base::{Member, MemberId, Nanos, NodeId};

use super::Replica;
use crate::effect::Effect;
use crate::report::LogReport;

impl Replica {
    /// The reason why no voter can lead, once the alarm has been raised.
    pub fn election_deadlock(&self) -> Option<&str> {
        self.election.data_loss().reported_deadlock()
    }

    /// Describes the local log for a vote response.
    pub(super) fn log_report(&self) -> LogReport {
        let first_unknown = self.log.first_unknown();
        let is_torn = self.log.is_first_torn();
        LogReport {
            last_entry: self.last_entry(),
            first_unknown,
            is_torn,
            is_stateless: self.is_stateless(),
            slot: None,
        }
    }

    /// Records a voter's report, replacing any earlier one.
    pub(super) fn record_report(&mut self, now: Nanos, from: MemberId, report: LogReport) {
        let Some(ballot) = self.election.as_candidate_mut() else { return };
        ballot.set_report(from, report);
        if self.config().voters().all(|member| self.report_of(member).is_some()) {
            self.check_deadlock(now);
        }
    }

    fn report_of(&self, member: &Member) -> Option<LogReport> {
        let ballot = self.election.as_candidate()?;
        if member.id == self.options.node_id {
            return member.has_incarnation(self.incarnation()).then(|| self.log_report());
        }
        ballot.report_of(member)
    }

    /// Once a majority has responded, checks whether those voters could elect a leader from among
    /// themselves.
    pub(super) fn check_deadlock(&mut self, now: Nanos) {
        if self.election.as_candidate().is_none() {
            return;
        }

        let reports: Vec<_> =
            self.config().voters().map(|member| (member.id, self.report_of(member))).collect();
        let received_reports = || reports.iter().filter_map(|(_, report)| report.as_ref());
        let majority = self.config().majority();
        if received_reports().count() < majority {
            // Without a quorum of responses, the failed election does not indicate data loss.
            return;
        }

        let is_electable = |report: &LogReport| {
            report.is_intact()
                && received_reports().filter(|other| other.last_entry <= report.last_entry).count()
                    >= majority
        };
        if received_reports().any(is_electable) {
            return self.election.data_loss_mut().on_electable_voter();
        }

        // A node that has lost its snapshot must lead if the only node with an intact snapshot
        // cannot be elected because it lacks batches that this log has.
        let base = self.log.base().index;
        let has_successor = received_reports().any(|report| report.is_intact_up_to(base));
        let must_lead = self.is_stateless() && has_successor;
        self.election.data_loss_mut().allow_stateless_leader(must_lead);

        let details: Vec<String> =
            reports.iter().map(|&(id, report)| describe_voter(id, report)).collect();
        let reason = format!(
            "no voter can be elected: {}. Bring back a member or a disk that has the lost data (a \
             voter with an intact log is elected at once), or restore a backup",
            details.join("; ")
        );
        self.report_deadlock(now, reason);
    }

    /// Raises the alarm once the same reason has persisted for two election timeouts, which leaves
    /// time for repairs between nodes.
    fn report_deadlock(&mut self, now: Nanos, reason: String) {
        let grace_period = self.options.timing.election_timeouts(2);
        let is_due = self.election.data_loss_mut().track_deadlock(now, &reason, grace_period);
        if !is_due || self.rebase_past_lost_slot(now) {
            return;
        }

        self.election.data_loss_mut().on_deadlock_reported();
        self.stats.alarms += 1;
        self.output.push(Effect::Alarm(reason));
    }
}

/// Explains to the operator why the voter `id` cannot be elected.
fn describe_voter(id: NodeId, report: Option<LogReport>) -> String {
    let Some(report) = report else { return format!("node {id} does not respond") };
    match (report.first_unknown, report.is_stateless) {
        (Some(lost_index), true) => format!(
            "node {id} has lost batch {lost_index} and the checkpoint at the start of its log"
        ),
        (Some(lost_index), false) => format!("node {id} has lost batch {lost_index}"),
        (None, true) => format!("node {id} has lost the checkpoint at the start of its log"),
        (None, false) => format!(
            "the log of node {id} ends at batch {} of epoch {}, behind the other logs",
            report.last_entry.index, report.last_entry.epoch
        ),
    }
}
