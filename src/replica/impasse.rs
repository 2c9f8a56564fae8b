//! Detects that no voter can lead: according to their answers in elections none of them is fit, and that has not changed
//! for a while. Other members can make up for each single loss (a batch, a snapshot, the end of a log), and no node stops
//! because of it. Several losses together can be permanent, and then an operator must know. The node keeps trying: a disk
//! that comes back may have the lost data.

use quorate_base::{Index, Member, MemberId, Nanos};

use crate::core::{Effect, Replica, State};
use crate::report::LogReport;

/// The reason why no voter can lead.
#[derive(Clone, Debug)]
struct Impasse {
    why: String,
    /// When this reason first appeared. Most impasses end with the first repair.
    since: Nanos,
    reported: bool,
}

/// Losses of data that no voter has been able to repair. Most end quickly, so a loss is reported only after it has lasted.
#[derive(Clone, Debug, Default)]
pub(super) struct Losses {
    impasse: Option<Impasse>,
    /// A batch of which no voter has an intact copy, and since when that is known.
    batch: Option<(Index, Nanos)>,
    stands_in: bool,
}

impl Losses {
    /// Whether this node may lead without a state, because no voter is fit. It leads until a node with a state has the log.
    pub fn stands_in(&self) -> bool {
        self.stands_in
    }

    /// A leader ends the impasse.
    pub fn on_leader(&mut self, is_this_node: bool) {
        self.impasse = None;
        self.stands_in &= is_this_node;
    }

    /// Records that no voter has the batch `lost`. Returns whether that has been so for `span`.
    pub fn has_lasted(&mut self, now: Nanos, lost: Index, span: Nanos) -> bool {
        let (index, since) = *self.batch.get_or_insert((lost, now));
        if index != lost {
            self.batch = Some((lost, now));
        }
        index == lost && now.since(since) >= span
    }
}

impl Replica {
    /// Why no voter can lead, once that has lasted for a while.
    pub fn impasse(&self) -> Option<&str> {
        self.losses.impasse.as_ref().filter(|impasse| impasse.reported).map(|impasse| &impasse.why[..])
    }

    /// The report on this node's own log.
    pub(super) fn own_report(&self) -> LogReport {
        let (first_unknown, torn) = (self.log.first_unknown(), self.log.is_first_torn());
        LogReport {
            last_entry: self.last_entry(),
            first_unknown,
            torn,
            stateless: self.is_stateless(),
            slot: None,
        }
    }

    /// Records a voter's answer; the last one counts.
    pub(super) fn record_report(&mut self, now: Nanos, from: MemberId, report: LogReport) {
        let State::Candidate(ballot) = &mut self.state else { return };
        ballot.of(from).report = Some(report);
        if self.config().voters().all(|member| self.report_of(member).is_some()) {
            self.check_impasse(now);
        }
    }

    fn report_of(&self, member: &Member) -> Option<LogReport> {
        let State::Candidate(ballot) = &self.state else { return None };
        if member.id == self.options.me {
            return Some(self.own_report()).filter(|_| member.is(self.incarnation()));
        }
        let its =
            ballot.answers.iter().filter(|one| one.from.id == member.id && member.is(one.from.incarnation));
        its.filter_map(|answer| answer.report).next()
    }

    /// Once a majority has answered, checks whether any of these voters could be elected by them.
    pub(super) fn check_impasse(&mut self, now: Nanos) {
        if !matches!(self.state, State::Candidate(_)) {
            return;
        }
        let reports: Vec<_> =
            self.config().voters().map(|member| (member.id, self.report_of(member))).collect();
        let received = || reports.iter().filter_map(|(_, report)| report.as_ref());
        let majority = self.config().majority();
        if received().count() < majority {
            return; // Too few voters for any election: a different problem.
        }
        let wins = |report: &LogReport| {
            report.is_sound() && received().filter(|w| w.last_entry <= report.last_entry).count() >= majority
        };
        if received().any(wins) {
            (self.losses.impasse, self.losses.stands_in) = (None, false);
            return;
        }
        // Seed 5100002789: the log of the one node that had its state ended before the logs of two nodes that had lost
        // theirs.
        let base = self.log.base().index;
        self.losses.stands_in = self.is_stateless()
            && received().any(|report| report.is_sound() && report.last_entry.last >= base);
        let each: Vec<String> = reports
            .iter()
            .map(|(id, report)| match report {
                None => format!("node {id} does not answer"),
                Some(LogReport { first_unknown: Some(lost), stateless: true, .. }) => {
                    format!("node {id} has lost batch {lost} and the snapshot under its log")
                }
                Some(LogReport { first_unknown: Some(lost), .. }) => {
                    format!("node {id} has lost batch {lost}")
                }
                Some(LogReport { stateless: true, .. }) => {
                    format!("node {id} has lost the snapshot under its log")
                }
                Some(LogReport { last_entry, .. }) => {
                    let (last, epoch) = (last_entry.last, last_entry.history);
                    format!(
                        "the log of node {id} ends at batch {last} of epoch {epoch}, behind the other logs"
                    )
                }
            })
            .collect();
        let why = format!(
            "no voter can lead: {}. Bring back a member or a disk that has the lost data (a voter with an intact log leads \
             at once), or restore a backup",
            each.join("; ")
        );
        self.report_impasse(now, why);
    }

    /// Reports the reason once, after it has lasted for twice the patience: by then the nodes have exchanged what they
    /// can.
    fn report_impasse(&mut self, now: Nanos, why: String) {
        let settled = Nanos(2 * self.options.timing.patience.0);
        match &mut self.losses.impasse {
            Some(impasse) if impasse.why == why => {
                if !impasse.reported && now.since(impasse.since) >= settled && !self.rebase_over_lost(now) {
                    self.losses.impasse.iter_mut().for_each(|impasse| impasse.reported = true);
                    self.counts.alarms += 1;
                    self.out.push(Effect::Alarm(why));
                }
            }
            _ => self.losses.impasse = Some(Impasse { why, since: now, reported: false }),
        }
    }

    /// A leader without a state only passes its log to a node with a state, which then takes over. Returns false if no
    /// such node has turned up for a long time.
    pub(super) fn transfer_to_stateful_node(&mut self, now: Nanos) -> bool {
        let last = self.log.last();
        let State::Leader(state) = &self.state else { return true };
        if now.since(state.since) > Nanos(16 * self.options.timing.patience.0) {
            self.losses.stands_in = false;
            return false;
        }
        if state.heir.is_none()
            && let Some(heir) = self.best_heir()
            && self.peer(heir).is_some_and(|peer| peer.matched == last)
        {
            self.out.push(Effect::Tell(format!(
                "the snapshot under this log is damaged; transferring leadership to node {heir}, which has both the state \
                 and the log"
            )));
            let _ = self.transfer(now, heir);
        }
        true
    }
}
