//! Detects a lasting *election deadlock*, in which the vote responses show that no voter is
//! electable.
//!
//! Other members can repair any single loss, such as that of a batch, a snapshot or the end of a
//! log. But several losses together can be permanent and need an operator. The node raises an alarm
//! and keeps trying, because a member that returns may still have the lost data.

use quorate_base::{Index, Member, MemberId, Nanos};

use crate::core::{Effect, Replica, State};
use crate::report::LogReport;

/// A situation in which no voter can be elected.
#[derive(Clone, Debug)]
struct ElectionDeadlock {
    reason: String,
    /// When this reason first appeared. The alarm is delayed, because most deadlocks end with the
    /// first repair.
    since: Nanos,
    is_reported: bool,
}

/// Tracks data losses that no voter could repair so far. Most are resolved quickly, so only
/// persistent losses are reported.
#[derive(Clone, Debug, Default)]
pub(super) struct DataLoss {
    deadlock: Option<ElectionDeadlock>,
    /// A batch of which no voter has an intact copy, and the time at which that was detected.
    lost_batch: Option<(Index, Nanos)>,
    allows_stateless_leader: bool,
}

impl DataLoss {
    /// Whether this node may lead although it has lost its snapshot, because no voter is electable.
    /// Such a node leads only until it has replicated its log to a node with an intact snapshot.
    pub fn allows_stateless_leader(&self) -> bool {
        self.allows_stateless_leader
    }

    /// Clears the deadlock, because a leader is known.
    pub fn on_leader(&mut self, is_this_node: bool) {
        self.deadlock = None;
        self.allows_stateless_leader &= is_this_node;
    }

    /// Records that no voter has the batch at `lost_index`. Returns whether that batch has been
    /// missing for at least `duration`.
    pub fn track_lost_batch(&mut self, now: Nanos, lost_index: Index, duration: Nanos) -> bool {
        let (index, since) = *self.lost_batch.get_or_insert((lost_index, now));
        if index != lost_index {
            self.lost_batch = Some((lost_index, now));
        }
        index == lost_index && now.since(since) >= duration
    }
}

impl Replica {
    /// The reason why no voter can lead, once the alarm has been raised.
    pub fn election_deadlock(&self) -> Option<&str> {
        self.data_loss
            .deadlock
            .as_ref()
            .filter(|deadlock| deadlock.is_reported)
            .map(|deadlock| &deadlock.reason[..])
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
        let State::Candidate(ballot) = &mut self.state else { return };
        ballot.response_mut(from).report = Some(report);
        if self.config().voters().all(|member| self.report_of(member).is_some()) {
            self.check_deadlock(now);
        }
    }

    fn report_of(&self, member: &Member) -> Option<LogReport> {
        let State::Candidate(ballot) = &self.state else { return None };
        if member.id == self.options.node_id {
            return Some(self.log_report()).filter(|_| member.has_incarnation(self.incarnation()));
        }
        ballot
            .responses
            .iter()
            .filter(|response| member.matches(response.from))
            .find_map(|response| response.report)
    }

    /// Once a majority has responded, checks whether those voters could elect a leader from among
    /// themselves.
    pub(super) fn check_deadlock(&mut self, now: Nanos) {
        if !matches!(self.state, State::Candidate(_)) {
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
            self.data_loss.deadlock = None;
            self.data_loss.allows_stateless_leader = false;
            return;
        }
        // A node that has lost its snapshot must lead if the only node with an intact snapshot
        // cannot be elected because its log is too short (simulator seed 5100002789).
        let base = self.log.base().index;
        self.data_loss.allows_stateless_leader = self.is_stateless()
            && received_reports()
                .any(|report| report.is_intact() && report.last_entry.index >= base);
        let details: Vec<String> = reports
            .iter()
            .map(|(id, report)| match report {
                None => format!("node {id} does not respond"),
                Some(LogReport { first_unknown: Some(lost_index), is_stateless: true, .. }) => {
                    format!(
                        "node {id} has lost batch {lost_index} and the checkpoint at the start \
                        of its log"
                    )
                }
                Some(LogReport { first_unknown: Some(lost_index), .. }) => {
                    format!("node {id} has lost batch {lost_index}")
                }
                Some(LogReport { is_stateless: true, .. }) => {
                    format!("node {id} has lost the checkpoint at the start of its log")
                }
                Some(LogReport { last_entry, .. }) => {
                    let last_index = last_entry.index;
                    let epoch = last_entry.epoch;
                    format!(
                        "the log of node {id} ends at batch {last_index} of epoch {epoch}, \
                        behind the other logs"
                    )
                }
            })
            .collect();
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
        let grace_period = Nanos(2 * self.options.timing.election_timeout.0);
        match &mut self.data_loss.deadlock {
            Some(deadlock) if deadlock.reason == reason => {
                if !deadlock.is_reported
                    && now.since(deadlock.since) >= grace_period
                    && !self.rebase_past_lost_slot(now)
                {
                    self.data_loss
                        .deadlock
                        .iter_mut()
                        .for_each(|deadlock| deadlock.is_reported = true);
                    self.stats.alarms += 1;
                    self.effects.push(Effect::Alarm(reason));
                }
            }
            _ => {
                self.data_loss.deadlock =
                    Some(ElectionDeadlock { reason, since: now, is_reported: false })
            }
        }
    }

    /// On a leader that has lost its snapshot, transfers leadership to another voter once that
    /// voter has the whole log. Returns false if the transfer has not succeeded within 16 election
    /// timeouts of this leader's election.
    pub(super) fn transfer_to_stateful_node(&mut self, now: Nanos) -> bool {
        let last_index = self.log.last_index();
        let State::Leader(state) = &self.state else { return true };
        if now.since(state.elected_at) > Nanos(16 * self.options.timing.election_timeout.0) {
            self.data_loss.allows_stateless_leader = false;
            return false;
        }
        if state.transferee.is_none()
            && let Some(transferee) = self.best_transferee()
            && self.peer(transferee).is_some_and(|peer| peer.match_index == last_index)
        {
            self.effects.push(Effect::Log(format!(
                "the checkpoint at the start of this log is damaged; transferring leadership to \
                 node {transferee}, which has both the state and the log"
            )));
            let _ = self.transfer_leadership(now, transferee);
        }
        true
    }
}
