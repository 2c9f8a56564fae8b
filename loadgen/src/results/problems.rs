//! Decides whether the result of a run is valid and complete.

use crate::clock::MILLI;
use crate::load::ceiling;
use crate::load::measurement::Measurement;
use crate::load::record::Stats;
use crate::load::subprocess::WorkerReport;
use crate::plan::Plan;
use crate::types::Exit;

/// A run is invalid if more than this fraction of its sends was late.
const LATE_FRACTION_MAX: f64 = 0.001;

/// The CPU utilization above which the client counts as the bottleneck of a run.
const CLIENT_UTILIZATION_MAX: f64 = 0.95;

const WORKER_PAUSE_MS_MAX: u64 = 250;

/// The fraction of an open loop's request rate that the servers must complete for the rate to count
/// as sustained.
const SUSTAINED_RATE_FRACTION: f64 = 0.99;

/// Operations that were due within this time before the end of the window may still be outstanding.
const TAIL_MARGIN: u64 = 50 * MILLI;

/// Problems that limit the validity of a run's results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problems {
    /// Problems of the client that make the results unrepresentative of the servers.
    pub invalid_reasons: Vec<String>,
    /// Failures that limited the results to a part of the planned run.
    pub partial_reasons: Vec<String>,
    /// Descriptions of open-loop rates that the servers did not sustain. Latencies then grow with
    /// the length of the run. Such a shortfall is a valid result, not a failure.
    pub shortfalls: Vec<String>,
}

impl Problems {
    pub fn exit_code(&self) -> Exit {
        Exit::for_run(!self.partial_reasons.is_empty(), !self.invalid_reasons.is_empty())
    }
}

pub fn find_problems(plan: &Plan, measurement: &Measurement) -> Problems {
    let mut invalid_reasons = Vec::from_iter(late_sends(plan, measurement));
    invalid_reasons.extend(client_bottleneck(plan, measurement));
    for worker in &measurement.workers {
        invalid_reasons.extend(worker_problem(plan, worker, measurement));
    }

    Problems {
        invalid_reasons,
        partial_reasons: partial_reasons(plan, measurement),
        shortfalls: rate_shortfalls(plan, measurement),
    }
}

fn late_sends(plan: &Plan, measurement: &Measurement) -> Option<String> {
    let late_fraction = measurement.late_fraction();
    if late_fraction <= LATE_FRACTION_MAX {
        return None;
    }

    let advice = match measurement.incidents.realtime_error() {
        Some(_) => "--realtime had no effect",
        None if plan.clients().wants_realtime() => "give loadgen cores of its own",
        None => "on a host shared with the servers pass --realtime",
    };
    let percent = late_fraction * 100.0;
    Some(format!("{percent:.2} % of the sends were more than 1 ms late; {advice}"))
}

/// This check does not apply to open loops. They wake up constantly to follow their schedule, so
/// high CPU usage does not mean that they are late.
fn client_bottleneck(plan: &Plan, measurement: &Measurement) -> Option<String> {
    let thread_count = plan.clients().total_threads();
    let utilization = measurement.client_cores() / thread_count as f64;
    if utilization <= CLIENT_UTILIZATION_MAX || plan.schedule().is_open_loop() {
        return None;
    }

    let percent = utilization * 100.0;
    let cores =
        if thread_count == 1 { "its core".into() } else { format!("its {thread_count} cores") };
    Some(format!("the client was the bottleneck: it used {percent:.0} % of {cores}; add --threads"))
}

fn worker_problem(plan: &Plan, worker: &WorkerReport, measurement: &Measurement) -> Option<String> {
    let late_sends = worker.late_sends.saturating_sub(measurement.excused_late_sends());
    let late_fraction = late_sends as f64 / worker.sends.max(1) as f64;
    let utilization =
        worker.cpu_us as f64 / (measurement.secs * 1e6 * plan.clients().threads() as f64);

    let problem = match &worker.failure {
        Some(reason) => format!("failed: {reason}"),
        None if worker.longest_pause_ms > WORKER_PAUSE_MS_MAX => {
            format!("stood still for {} ms", worker.longest_pause_ms)
        }
        None if late_fraction > LATE_FRACTION_MAX => {
            format!("was late with {:.2} % of its sends", late_fraction * 100.0)
        }
        None if utilization > CLIENT_UTILIZATION_MAX && !plan.schedule().is_open_loop() => {
            "had no CPU to spare; add --threads".into()
        }
        None => return None,
    };
    Some(format!("the worker on {} {problem}", worker.host))
}

fn partial_reasons(plan: &Plan, measurement: &Measurement) -> Vec<String> {
    let mut reasons = Vec::new();
    if let Some(Err(reason)) = &measurement.fault {
        reasons.push(format!("the fault was not injected: {reason:#}"));
    }

    let ends_without_ops = measurement.ops.seconds().last().is_some_and(|second| second.ops == 0);
    if measurement.ops.total().successes() == 0 {
        reasons.push("no operation succeeded".into());
    } else if ends_without_ops && plan.schedule().has_ops_every_second() && plan.replay().is_none()
    {
        reasons.push("nothing succeeded in the last second".into());
    }

    if let Some((reason, error)) = reasons.last_mut().zip(measurement.incidents.last_error()) {
        reason.push_str(&format!("; last error: {error}"));
    }
    reasons.extend_from_slice(measurement.incidents.notes());
    reasons
}

/// Returns the lowest throughput that counts as sustaining `rate` for `secs` seconds. It allows for
/// the operations of the last `margin` nanoseconds, at most `TAIL_MARGIN`, to be still outstanding
/// at the end.
pub fn min_sustained_rate(rate: f64, secs: f64, margin: u64) -> f64 {
    rate * (SUSTAINED_RATE_FRACTION - margin.min(TAIL_MARGIN) as f64 / 1e9 / secs)
}

fn rate_shortfalls(plan: &Plan, measurement: &Measurement) -> Vec<String> {
    let check_rate = |rate: f64, secs: f64, stats: &Stats| {
        let achieved_rate = stats.successes() as f64 / secs;
        // Poisson arrivals are random, so allow for four standard deviations.
        let tolerance = if plan.schedule().is_poisson() { 4.0 * (rate / secs).sqrt() } else { 0.0 };
        (achieved_rate < min_sustained_rate(rate, secs, TAIL_MARGIN) - tolerance).then(|| {
            format!(
                "{achieved_rate:.0} of {rate:.0} operations per second completed; the rest are \
                 queued, so latencies grow with --secs"
            )
        })
    };

    let phases = plan.schedule().phases().iter().zip(measurement.ops.phases());
    let phase_shortfalls =
        phases.filter_map(|(phase, stats)| check_rate(phase.rate, phase.secs as f64, stats));
    let overall_shortfall = (plan.schedule().rate() > 0.0)
        .then(|| check_rate(plan.schedule().rate(), measurement.secs, measurement.ops.total()))
        .flatten();
    phase_shortfalls.chain(overall_shortfall).collect()
}

/// Whether the throughput exceeds half of the client's ceiling (its rate against a null server), so
/// that the client may affect the results. Returns `None` if the ceiling was not measured.
pub fn is_client_bound(plan: &Plan, measurement: &Measurement) -> Option<bool> {
    let ceiling = measurement.ceiling?;
    let ops_per_s = (measurement.ops.total().successes() * plan.ops().batch_size() as u64) as f64
        / measurement.secs;
    Some(ops_per_s > ceiling.ops_per_s * ceiling::CLIENT_BOUND_FRACTION)
}
