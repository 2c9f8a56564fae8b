//! Tracks one check that this server runs, and decides which probe results to write.

use quorate_base::Nanos;
use quorate_base::sum::hash64;
use quorate_door::probe::{CancelGuard, Probe, RUNNING_MAX, Reach};
use quorate_realms::catalog::records::{CRITICAL, Check};

use super::plan::Plan;
use crate::host::ALIVE;
use crate::pool::Pool;

/// The minimum interval between writes that change only the output.
const OUTPUT_PAUSE: Nanos = Nanos(300_000_000_000);
/// A host counts as dead after it has been unreachable for this long.
const SILENCE: Nanos = Nanos(10_000_000_000);

/// A check that gets no thread tries again after one to two times this.
const RETRY: Nanos = Nanos(500_000_000);

/// The threads that run probes. Each probe is charged to the client that registered its check, and to its target.
pub type Threads = Pool<RUNNING_MAX>;

pub struct Watch {
    /// The probe's settings and the node's address. If either changes, tracking starts afresh.
    pub probe: String,
    pub address: String,
    pub plan: Plan,
    /// The scheduled time of the next or current probe.
    pub next: Nanos,
    /// The number of the probe in flight. Results with another number belong to an earlier definition.
    pub in_flight: Option<u64>,
    /// Cancels the probe in flight when the check is removed or changed.
    guard: CancelGuard,
    successes: u64,
    failures: u64,
    /// The status and output in the catalog. `since` is the time of this server's last write.
    status: String,
    output: String,
    since: Nanos,
    /// For a host check, when the host last responded.
    last_seen: Nanos,
    /// The number of the last command that carried a result of this check.
    pub submitted: u64,
}

impl Watch {
    pub fn new(check: &Check<'_>, address: &str, plan: Plan, now: Nanos, next: Nanos) -> Watch {
        Watch {
            probe: check.probe.into(),
            address: address.into(),
            next,
            in_flight: None,
            guard: CancelGuard::default(),
            // The first result takes effect at once.
            successes: plan.successes,
            failures: plan.failures,
            plan,
            status: check.status.into(),
            output: check.output.into(),
            since: now,
            last_seen: now,
            submitted: 0,
        }
    }

    /// Returns the probe to run, which has this number. If there is no thread for it, postpones `next` instead.
    pub fn start(
        &mut self,
        threads: &Threads,
        now: Nanos,
        number: u64,
        reach: Reach,
        done: impl FnOnce(&'static str, String) + Send + 'static,
    ) -> Option<Probe> {
        let Some(slot) = threads.take([self.plan.client, self.plan.target]) else {
            self.next = now.plus(Nanos(RETRY.0 + hash64(&number.to_le_bytes()) % RETRY.0));
            return None;
        };
        self.in_flight = Some(number);
        let done = Box::new(move |status, output| {
            drop(slot);
            done(status, output);
        });
        let cancel = Some(self.guard.cancel());
        Some(Probe { talk: self.plan.protocol.talk(), timeout: self.plan.timeout, reach, cancel, done })
    }

    /// Adopts the status and output from the catalog.
    pub fn see(&mut self, check: &Check<'_>) {
        if !self.knows(check) {
            (self.status, self.output) = (check.status.into(), check.output.into());
        }
    }

    /// Compares with a catalog that contains this server's writes up to `applied`. Returns false if the catalog differs while a
    /// result is still in flight, so that it must be read again.
    pub fn reconcile(&mut self, check: &Check<'_>, applied: u64) -> bool {
        if self.submitted <= applied {
            self.see(check);
        }
        self.knows(check)
    }

    pub fn knows(&self, check: &Check<'_>) -> bool {
        (&self.status[..], &self.output[..]) == (check.status, check.output)
    }

    /// Records a probe's result. Returns the status and output to write, if any.
    pub fn find(&mut self, now: Nanos, status: &str, output: &str) -> Option<(String, String)> {
        let status = match self.plan.protocol.kind == "host" {
            true => self.judge_host(now, status, output)?,
            false => self.judge(status)?,
        };
        let is_rare = self.plan.protocol.kind == "host" || self.plan.alias.is_some();
        let may_write = is_rare || self.output.is_empty() || self.since.plus(OUTPUT_PAUSE) <= now;
        let has_changed = status != self.status || output != self.output && may_write;
        if !has_changed {
            return None;
        }
        (self.status, self.output, self.since) = (status.into(), output.into(), now);
        Some((status.into(), output.into()))
    }

    /// Applies the thresholds for consecutive results. Returns `None` until one is reached.
    fn judge<'a>(&mut self, status: &'a str) -> Option<&'a str> {
        if status != CRITICAL {
            (self.successes, self.failures) = (self.successes + 1, 0);
            return (self.successes >= self.plan.successes).then_some(status);
        }
        (self.successes, self.failures) = (0, self.failures + 1);
        match self.failures {
            failures if failures >= self.plan.failures => Some(status),
            failures if failures >= self.plan.warnings => Some("warning"),
            _ => None,
        }
    }

    /// A host is marked critical only if it has responded before.
    fn judge_host<'a>(&mut self, now: Nanos, status: &'a str, output: &str) -> Option<&'a str> {
        if status != CRITICAL {
            self.last_seen = now;
            return Some(status);
        }
        let has_answered = self.output == ALIVE || self.output == output;
        (has_answered && self.last_seen.plus(SILENCE) <= now).then_some(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::SILENT;

    fn watch(probe: &str, output: &str) -> Watch {
        let check = Check { status: "passing", output, probe, ..Check::default() };
        Watch::new(&check, "", Plan::read(probe, "n", "10.0.0.7", false), Nanos(0), Nanos(0))
    }

    #[test]
    fn a_status_changes_after_enough_equal_results() {
        let mut watch = watch(
            r#""Kind":"tcp","TCP":"a:1","Interval":"1s","SuccessBeforePassing":2,"FailuresBeforeWarning":2,"FailuresBeforeCritical":3"#,
            "",
        );
        let mut find =
            |status: &str| watch.find(Nanos(1), status, status).map(|(status, _)| status).unwrap_or_default();
        assert_eq!(find("critical"), "critical", "the first finding counts at once");
        assert_eq!([find("passing"), find("passing")], ["", "passing"]);
        let found = [find("critical"), find("critical"), find("critical"), find("critical")];
        assert_eq!(found, ["", "warning", "critical", ""], "and what is known is not written again");
    }

    #[test]
    fn a_host_that_has_responded_before_is_dead_after_ten_silent_seconds() {
        let second = |second: u64| Nanos(second * 1_000_000_000);
        let mut never = watch(r#""Kind":"host""#, "not yet");
        assert_eq!(never.find(second(60), "critical", SILENT), None);
        assert!(never.find(second(61), "passing", ALIVE).is_some());
        assert_eq!(never.find(second(66), "critical", SILENT), None);
        assert!(never.find(second(71), "critical", SILENT).is_some());
        assert!(never.find(second(76), "passing", ALIVE).is_some());
    }

    #[test]
    fn a_check_that_is_overwritten_while_a_result_is_in_flight_is_read_again() {
        let check = Check { status: "passing", ..Check::default() };
        let mut watch = Watch::new(&check, "", Plan::read("{}", "", "", false), Nanos(0), Nanos(0));
        watch.submitted = 1;
        assert!(watch.reconcile(&check, 0));
        let overwritten = Check { status: "warning", ..check };
        assert!(!watch.reconcile(&overwritten, 0));
        assert!(watch.reconcile(&overwritten, 1));
    }
}
