//! Tracks one check that this server runs, and decides which of its probe results must be written
//! to the catalog.

use quorate_base::Nanos;
use quorate_base::checksum::hash64;

use super::plan::{ProbePlan, ProbeRules};
use crate::door::host::ALIVE_OUTPUT;
use crate::door::pool::{Slot, SlotPool};
use crate::probe::{AddressPolicy, CancelGuard, Probe, RUNNING_MAX};
use crate::realm::records::{CRITICAL, Check};

/// The minimum interval between writes that change only a check's output and not its status.
const OUTPUT_SYNC_INTERVAL: Nanos = Nanos(300_000_000_000);
/// A host counts as dead after it has been unreachable for this long.
const HOST_TIMEOUT: Nanos = Nanos(10_000_000_000);

/// The minimum retry delay when no probe thread is free. Jitter can double the delay.
const RETRY_DELAY: Nanos = Nanos(500_000_000);

/// Limits the number of probes that run at once. Each probe is charged to the client that
/// registered its check, and to its target.
pub type ProbeSlots = SlotPool<RUNNING_MAX>;

/// A tracker has a fixed size, however long the texts of its check are.
pub struct CheckTracker {
    /// A hash of the probe's settings and of the node's address. If they change, the `Maintainer`
    /// replaces the tracker.
    definition_hash: u64,
    pub rules: ProbeRules,
    /// The number of the last scan that has assigned the check to this server.
    pub scan_number: u64,
    /// The scheduled time of the next or current probe.
    pub next_probe_at: Nanos,
    /// The sequence number of the probe in flight. Results with another number belong to an earlier
    /// definition of the check.
    pub in_flight: Option<u64>,
    /// Cancels the probe in flight when the check is removed or changed.
    cancel_guard: CancelGuard,
    success_count: u64,
    failure_count: u64,
    /// Hashes of the check's status and output in the catalog, as far as this server knows.
    status_hash: u64,
    output_hash: u64,
    /// When this server last wrote a result of the check.
    last_write_at: Nanos,
    /// For a host check, when the host last responded.
    last_seen_at: Nanos,
    /// The number of the last command that carried a result of this check. The `Maintainer` numbers
    /// these commands from 1.
    pub last_command: u64,
}

fn text_hash(text: &str) -> u64 {
    hash64(text.as_bytes())
}

fn definition_hash(check: &Check<'_>, address: &str) -> u64 {
    text_hash(check.probe) ^ text_hash(address).rotate_left(1)
}

impl CheckTracker {
    pub fn new(
        check: &Check<'_>,
        address: &str,
        rules: ProbeRules,
        now: Nanos,
        next_probe_at: Nanos,
    ) -> CheckTracker {
        CheckTracker {
            definition_hash: definition_hash(check, address),
            scan_number: 0,
            next_probe_at,
            in_flight: None,
            cancel_guard: CancelGuard::default(),
            // Start both counters at their thresholds, so that the first result takes effect at
            // once.
            success_count: rules.success_threshold,
            failure_count: rules.critical_threshold,
            rules,
            status_hash: text_hash(check.status),
            output_hash: text_hash(check.output),
            last_write_at: now,
            last_seen_at: now,
            last_command: 0,
        }
    }

    pub fn has_definition(&self, check: &Check<'_>, address: &str) -> bool {
        self.definition_hash == definition_hash(check, address)
    }

    /// Takes a thread for the probe with the sequence number `number`. If none is free, postpones
    /// `next_probe_at` and returns `None`.
    pub fn acquire_slot(&mut self, slots: &ProbeSlots, now: Nanos, number: u64) -> Option<Slot> {
        let slot = slots.try_acquire([self.rules.client, self.rules.target]);
        if slot.is_none() {
            let jitter = hash64(&number.to_le_bytes()) % RETRY_DELAY.0;
            self.next_probe_at = now.plus(Nanos(RETRY_DELAY.0 + jitter));
        }
        slot
    }

    /// Builds the probe with the sequence number `number`.
    pub fn start(
        &mut self,
        slot: Slot,
        plan: &ProbePlan,
        number: u64,
        policy: AddressPolicy,
        on_done: impl FnOnce(&'static str, String) + Send + 'static,
    ) -> Probe {
        self.in_flight = Some(number);
        let on_done = Box::new(move |status, output| {
            drop(slot);
            on_done(status, output);
        });

        let protocol = plan.protocol.new_exchange();
        let cancel = Some(self.cancel_guard.token());
        Probe { protocol, timeout: plan.rules.timeout, policy, cancel, on_done }
    }

    /// Adopts the status and output of the check's catalog record, which reflects this server's
    /// first `applied_writes` commands. If the check's last result is in a later command, adopts
    /// nothing. Returns false if the tracker and the record then still differ, in which case the
    /// caller must read the catalog again.
    pub fn reconcile(&mut self, check: &Check<'_>, applied_writes: u64) -> bool {
        if self.last_command <= applied_writes {
            self.status_hash = text_hash(check.status);
            self.output_hash = text_hash(check.output);
        }
        self.agrees_with(check)
    }

    pub fn agrees_with(&self, check: &Check<'_>) -> bool {
        self.status_hash == text_hash(check.status) && self.output_hash == text_hash(check.output)
    }

    /// Records a probe's result. Returns the status and output to write, if any.
    pub fn record(&mut self, now: Nanos, status: &str, output: &str) -> Option<(String, String)> {
        let status = match self.rules.is_host {
            true => self.host_status(now, status, output)?,
            false => self.apply_thresholds(status)?,
        };
        let is_unthrottled = self.rules.is_host || self.rules.is_alias;
        let can_write = is_unthrottled
            || self.output_hash == text_hash("")
            || self.last_write_at.plus(OUTPUT_SYNC_INTERVAL) <= now;
        let has_changed = text_hash(status) != self.status_hash
            || text_hash(output) != self.output_hash && can_write;
        if !has_changed {
            return None;
        }
        self.status_hash = text_hash(status);
        self.output_hash = text_hash(output);
        self.last_write_at = now;
        Some((status.into(), output.into()))
    }

    /// Counts consecutive successes and failures, and returns the status that the check should
    /// have. Returns `None` while no threshold is reached.
    fn apply_thresholds<'a>(&mut self, status: &'a str) -> Option<&'a str> {
        if status != CRITICAL {
            self.success_count += 1;
            self.failure_count = 0;
            return (self.success_count >= self.rules.success_threshold).then_some(status);
        }
        self.success_count = 0;
        self.failure_count += 1;
        match self.failure_count {
            failure_count if failure_count >= self.rules.critical_threshold => Some(status),
            failure_count if failure_count >= self.rules.warning_threshold => Some("warning"),
            _ => None,
        }
    }

    /// Returns the status of a host check, or `None` to leave it unchanged. A host becomes critical
    /// only if it has responded before and has since been silent for `HOST_TIMEOUT`.
    fn host_status<'a>(&mut self, now: Nanos, status: &'a str, output: &str) -> Option<&'a str> {
        if status != CRITICAL {
            self.last_seen_at = now;
            return Some(status);
        }
        let has_responded = [ALIVE_OUTPUT, output].map(text_hash).contains(&self.output_hash);
        (has_responded && self.last_seen_at.plus(HOST_TIMEOUT) <= now).then_some(status)
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::Meter;

    use super::*;
    use crate::door::records::UNREACHABLE_OUTPUT;

    fn new_tracker(probe: &str, output: &str) -> CheckTracker {
        let check = Check { status: "passing", output, probe, ..Check::default() };
        CheckTracker::new(
            &check,
            "",
            ProbePlan::parse(probe, "n", "10.0.0.7", false, &Meter::unlimited()).unwrap().rules,
            Nanos(0),
            Nanos(0),
        )
    }

    #[test]
    fn a_status_changes_after_enough_equal_results() {
        let mut tracker = new_tracker(
            concat!(
                r#""Kind":"tcp","TCP":"a:1","Interval":"1s","SuccessBeforePassing":2,"#,
                r#""FailuresBeforeWarning":2,"FailuresBeforeCritical":3"#,
            ),
            "",
        );
        let mut record = |status: &str| {
            tracker.record(Nanos(1), status, status).map(|(status, _)| status).unwrap_or_default()
        };
        assert_eq!(record("critical"), "critical", "the first result takes effect at once");
        assert_eq!([record("passing"), record("passing")], ["", "passing"]);
        let statuses =
            [record("critical"), record("critical"), record("critical"), record("critical")];
        assert_eq!(
            statuses,
            ["", "warning", "critical", ""],
            "an unchanged status is not written again"
        );
    }

    #[test]
    fn a_host_that_has_responded_before_is_dead_after_ten_silent_seconds() {
        let second = |second: u64| Nanos(second * 1_000_000_000);
        let mut tracker = new_tracker(r#""Kind":"host""#, "not yet");
        assert_eq!(tracker.record(second(60), "critical", UNREACHABLE_OUTPUT), None);
        assert!(tracker.record(second(61), "passing", ALIVE_OUTPUT).is_some());
        assert_eq!(tracker.record(second(66), "critical", UNREACHABLE_OUTPUT), None);
        assert!(tracker.record(second(71), "critical", UNREACHABLE_OUTPUT).is_some());
        assert!(tracker.record(second(76), "passing", ALIVE_OUTPUT).is_some());
    }

    #[test]
    fn a_check_that_is_overwritten_while_a_result_is_in_flight_is_read_again() {
        let check = Check { status: "passing", ..Check::default() };
        let mut tracker = CheckTracker::new(&check, "", ProbeRules::default(), Nanos(0), Nanos(0));
        tracker.last_command = 1;
        assert!(tracker.reconcile(&check, 0));
        let overwritten_check = Check { status: "warning", ..check };
        assert!(!tracker.reconcile(&overwritten_check, 0));
        assert!(tracker.reconcile(&overwritten_check, 1));
    }
}
