//! Formats the result of a run as JSON or as a text table.

use std::fmt::Write;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::check::verify::Report;
use crate::clock::MILLI;
use crate::hosts::procfs::{MachineStats, Usage};
use crate::load::ceiling;
use crate::load::measurement::Measurement;
use crate::load::record::{OpStats, Stats, code_name};
use crate::load::subprocess::WorkerReport;
use crate::plan::{Phase, Plan};
use crate::results;
use crate::types::{Exit, FaultKind};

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

/// A gap between acknowledged writes counts as unavailability if it is longer than this.
const UNAVAILABLE_THRESHOLD: u64 = 100 * MILLI;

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
    let mut problems = Problems::default();
    let late_fraction = late_send_fraction(measurement);
    if late_fraction > LATE_FRACTION_MAX {
        let advice = match measurement.realtime_error {
            Some(_) => "--realtime had no effect",
            None if plan.realtime => "give loadgen cores of its own",
            None => "on a host shared with the servers pass --realtime",
        };
        let percent = late_fraction * 100.0;
        problems
            .invalid_reasons
            .push(format!("{percent:.2} % of the sends were more than 1 ms late; {advice}"));
    }
    // This check does not apply to open loops. They wake up constantly to follow their schedule, so
    // high CPU usage does not mean that they are late.
    let utilization = client_utilization(plan, measurement);
    if utilization > CLIENT_UTILIZATION_MAX && !plan.is_open_loop() {
        problems.invalid_reasons.push(format!(
            "the client was the bottleneck: it used {:.0} % of {}; add --threads",
            utilization * 100.0,
            if plan.total_threads() == 1 {
                "its core".into()
            } else {
                format!("its {} cores", plan.total_threads())
            }
        ));
    }
    problems.invalid_reasons.extend(
        measurement
            .workers
            .iter()
            .filter_map(|worker| worker_problem(plan, worker, measurement.secs)),
    );
    if let Some(Err(reason)) = &measurement.fault {
        problems.partial_reasons.push(format!("the fault was not injected: {reason:#}"));
    }
    if measurement.total.successes() == 0 {
        problems.partial_reasons.push("no operation succeeded".into());
    } else if measurement.series.last().is_some_and(|second| second.ops == 0)
        && expects_ops_every_second(plan)
    {
        problems.partial_reasons.push("nothing succeeded in the last second".into());
    }
    if let (Some(reason), Some(error)) =
        (problems.partial_reasons.last_mut(), &measurement.last_error)
    {
        reason.push_str(&format!("; last error: {error}"));
    }
    problems.partial_reasons.extend(measurement.notes.iter().cloned());
    problems.shortfalls = rate_shortfalls(plan, measurement);
    problems
}

fn worker_problem(plan: &Plan, worker: &WorkerReport, secs: f64) -> Option<String> {
    let late_fraction = worker.late_sends as f64 / worker.sends.max(1) as f64;
    let utilization = worker.cpu_us as f64 / (secs * 1e6 * plan.threads as f64);
    let problem = match &worker.failure {
        Some(reason) => format!("failed: {reason}"),
        None if worker.longest_pause_ms > WORKER_PAUSE_MS_MAX => {
            format!("stood still for {} ms", worker.longest_pause_ms)
        }
        None if late_fraction > LATE_FRACTION_MAX => {
            format!("was late with {:.2} % of its sends", late_fraction * 100.0)
        }
        None if utilization > CLIENT_UTILIZATION_MAX && !plan.is_open_loop() => {
            "had no CPU to spare; add --threads".into()
        }
        None => return None,
    };
    Some(format!("the worker on {} {problem}", worker.host))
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
        let tolerance = if plan.poisson { 4.0 * (rate / secs).sqrt() } else { 0.0 };
        (achieved_rate < min_sustained_rate(rate, secs, TAIL_MARGIN) - tolerance).then(|| {
            format!(
                "{achieved_rate:.0} of {rate:.0} operations per second completed; the rest are \
                 queued, so latencies grow with --secs"
            )
        })
    };
    let phases = plan.phases.iter().zip(&measurement.phases);
    let phase_shortfalls =
        phases.filter_map(|(phase, stats)| check_rate(phase.rate, phase.secs as f64, stats));
    let overall_shortfall = (plan.rate > 0.0)
        .then(|| check_rate(plan.rate, measurement.secs, &measurement.total))
        .flatten();
    phase_shortfalls.chain(overall_shortfall).collect()
}

/// Whether the plan's rate is high enough that every second should have a successful operation.
fn expects_ops_every_second(plan: &Plan) -> bool {
    !plan.is_open_loop() || plan.rate >= 5.0 || plan.phases.iter().any(|phase| phase.rate >= 5.0)
}

fn late_send_fraction(measurement: &Measurement) -> f64 {
    measurement.total.late_sends as f64 / measurement.total.sends.max(1) as f64
}

/// Whether the throughput exceeds half of the client's ceiling (its rate against a null server), so
/// that the client may affect the results. Returns `None` if the ceiling was not measured.
fn is_client_bound(plan: &Plan, measurement: &Measurement) -> Option<bool> {
    let ceiling = measurement.ceiling?;
    let ops_per_s = (measurement.total.successes() * plan.batch as u64) as f64 / measurement.secs;
    Some(ops_per_s > ceiling.ops_per_s * ceiling::CLIENT_BOUND_FRACTION)
}

fn client_utilization(plan: &Plan, measurement: &Measurement) -> f64 {
    measurement.client_cpu_us as f64 / (measurement.secs * 1e6 * plan.total_threads() as f64)
}

pub fn run_json(plan: &Plan, measurement: &Measurement, report: Option<&Report>) -> Value {
    let total = &measurement.total;
    // Omit the servers' CPU time if the fault restarts servers, because the usage of their new
    // processes is unknown.
    let has_no_restarts =
        !plan.fault.as_ref().and_then(|fault| fault.kind).is_some_and(FaultKind::needs_restart);
    let server_cpu_us: Option<u64> =
        (has_no_restarts && !measurement.servers.is_empty()).then(|| {
            measurement
                .servers
                .iter()
                .map(|(_, usage_before, usage_after)| usage_after.cpu_since(usage_before))
                .sum()
        });
    let problems = find_problems(plan, measurement);
    let ops = total.successes() * plan.batch as u64;
    let max_gap_ms =
        measurement.max_gap.map_or(Value::Null, |gap| round(gap as f64 / MILLI as f64));
    let to_json = |op_stats: &OpStats, max_gap_ms: &Value| {
        let mut object = op_stats_json(plan, measurement.secs, op_stats);
        // Report the CPU time per read or per write only if all successful operations were of that
        // kind, because the CPU time of a mixed load cannot be attributed.
        let cost_ops = if op_stats.successes == total.successes() { ops } else { 0 };
        object.insert(
            "server_cpu_us_per_op".into(),
            server_cpu_us.map_or(Value::Null, |cpu| per_op(cpu, cost_ops)),
        );
        object.insert("client_cpu_us_per_op".into(), per_op(measurement.client_cpu_us, cost_ops));
        object.insert("max_gap_ms".into(), max_gap_ms.clone());
        object
    };
    let mut object = to_json(&total.combined(), &max_gap_ms);
    object.insert("read".into(), to_json(&total.read, &Value::Null).into());
    object.insert("write".into(), to_json(&total.write, &max_gap_ms).into());
    if !plan.phases.is_empty() {
        object.insert("phases".into(), phases_json(plan, measurement));
    }
    object.insert("gap_at_s".into(), round(measurement.max_gap_start as f64 / 1e9));
    object.insert("sends".into(), total.sends.into());
    object.insert("late_sends".into(), total.late_sends.into());
    if plan.is_open_loop() {
        object.insert("late_percent".into(), round(late_send_fraction(measurement) * 100.0));
    }
    object.insert("queued".into(), total.queued_sends.into());
    object.insert("unsent".into(), total.unsent_ops.into());
    object.insert("reconnects".into(), total.reconnects.into());
    object.insert("retries".into(), total.retries.into());
    object.insert("refused".into(), total.rejections.into());
    object.insert("wire_bytes_in".into(), total.bytes_in.into());
    object.insert("wire_bytes_out".into(), total.bytes_out.into());
    object.insert(
        "client_cores".into(),
        round(measurement.client_cpu_us as f64 / (measurement.secs * 1e6)),
    );
    object.insert("wire_bytes_per_op".into(), per_op(total.bytes_in + total.bytes_out, ops));
    if !measurement.servers.is_empty() {
        let usage_before =
            Usage::sum(measurement.servers.iter().map(|(_, usage_before, _)| usage_before));
        let usage_after =
            Usage::sum(measurement.servers.iter().map(|(_, _, usage_after)| usage_after));
        let written_bytes =
            usage_after.disk_write_bytes.saturating_sub(usage_before.disk_write_bytes);
        object.insert("disk_bytes_per_op".into(), per_op(written_bytes, ops));
        // Write amplification is the number of bytes that a node writes to disk for each byte that
        // the clients send.
        let sent_bytes = total.bytes_out * measurement.servers.len() as u64;
        object.insert("write_amplification".into(), per_op(written_bytes, sent_bytes));
        object.insert("server_rss_mb".into(), round(usage_after.rss_kb as f64 / 1024.0));
        object.insert(
            "rss_mb_per_node".into(),
            round(usage_after.rss_kb as f64 / 1024.0 / measurement.servers.len() as f64),
        );
    }
    if let Some(watcher_stats) = &measurement.watcher_stats {
        object.insert(
            "events_per_s".into(),
            round(watcher_stats.event_count as f64 / measurement.secs),
        );
    }
    add_machine_metrics(&measurement.machine, measurement.secs, &mut object);
    if plan.explain {
        object.insert("tail".into(), json!(measurement.tail));
    }
    object.insert("ceiling".into(), json!(measurement.ceiling));
    object.insert("client_bound".into(), json!(is_client_bound(plan, measurement)));
    if let Some(Ok(fault)) = &measurement.fault {
        let fault_start = fault.at_s as u64;
        let p999_us = |is_selected: &dyn Fn(u64) -> bool| {
            let seconds = measurement
                .histograms
                .iter()
                .filter(|(second, _)| is_selected(*second))
                .map(|(_, packed)| packed);
            quantile_us(&results::merged_latency(seconds), 0.999)
        };
        object.insert("p999_before_us".into(), p999_us(&|second| second < fault_start));
        object.insert("p999_after_us".into(), p999_us(&|second| second >= fault_start));
        // Extend the fault's period by one second, so that it includes the operations that the
        // fault delayed.
        let fault_end = (fault.at_s + fault.duration_ms / 1e3) as u64 + 1;
        object.insert(
            "p999_during_us".into(),
            p999_us(&|second| (fault_start..=fault_end).contains(&second)),
        );
        let unavailable_ns = measurement.write_gaps.iter().map(|(from, to)| to - from);
        let unavailable_ns: u64 = unavailable_ns.filter(|gap| *gap > UNAVAILABLE_THRESHOLD).sum();
        object.insert("unavailable_ms".into(), round(unavailable_ns as f64 / MILLI as f64));
    }
    object.insert(
        "fault".into(),
        json!(measurement.fault.as_ref().and_then(|fault| fault.as_ref().ok())),
    );
    object.insert("secs".into(), round(measurement.secs));
    if let Some(error) = &measurement.realtime_error {
        object.insert("realtime_error".into(), error.as_str().into());
    }
    object.insert("invalid".into(), problems.invalid_reasons.into());
    object.insert("partial".into(), problems.partial_reasons.into());
    object.insert("behind".into(), problems.shortfalls.into());
    let error_counts: Map<String, Value> = total
        .error_codes
        .iter()
        .map(|(&code, &count)| (code_name(plan.target, code), count.into()))
        .collect();
    object.insert("error_codes".into(), error_counts.into());
    object.insert("servers".into(), measurement.servers.iter().map(server_json).collect());
    object.insert("workers".into(), json!(measurement.workers));
    object.insert("series".into(), series_json(measurement));
    if let Some(report) = report {
        object.insert("check".into(), json!({ "passed": report.passed(), "report": report }));
    }
    object.insert("plan".into(), json!(plan));
    Value::Object(object)
}

/// Divides `total` by `ops`. Returns null if there were no operations.
pub fn per_op(total: u64, ops: u64) -> Value {
    if ops == 0 { Value::Null } else { round(total as f64 / ops as f64) }
}

fn op_stats_json(plan: &Plan, secs: f64, op_stats: &OpStats) -> Map<String, Value> {
    // In a closed loop, the latency equals the service time.
    let service_time = if plan.is_open_loop() { &op_stats.service_time } else { &op_stats.latency };
    let ops = op_stats.successes * plan.batch as u64;
    let mut object = histogram_json(&op_stats.latency);
    object.insert("ops_per_s".into(), round(ops as f64 / secs));
    object.insert("ops".into(), ops.into());
    object.insert("errors".into(), op_stats.errors.into());
    object.insert("service_p99_us".into(), quantile_us(service_time, 0.99));
    object
}

/// Returns the latency percentiles, the throughput over `secs` and the error count.
pub fn summary_json(op_stats: &OpStats, secs: u64) -> Map<String, Value> {
    let mut object = histogram_json(&op_stats.latency);
    object.insert("ops_per_s".into(), round(op_stats.successes as f64 / secs as f64));
    object.insert("errors".into(), op_stats.errors.into());
    object
}

fn quantile_us(histogram: &Histogram<u64>, quantile: f64) -> Value {
    if histogram.is_empty() {
        Value::Null
    } else {
        round(histogram.value_at_quantile(quantile) as f64 / 1e3)
    }
}

/// Returns the percentiles and the mean in microseconds, and the number of samples.
pub fn histogram_json(histogram: &Histogram<u64>) -> Map<String, Value> {
    let quantiles = [
        ("p50_us", 0.5),
        ("p90_us", 0.9),
        ("p99_us", 0.99),
        ("p999_us", 0.999),
        ("p9999_us", 0.9999),
        ("max_us", 1.0),
    ];
    let mut object = Map::from_iter(
        quantiles.map(|(name, quantile)| (name.into(), quantile_us(histogram, quantile))),
    );
    object.insert(
        "mean_us".into(),
        if histogram.is_empty() { Value::Null } else { round(histogram.mean() / 1e3) },
    );
    object.insert("samples".into(), histogram.len().into());
    object
}

pub fn server_json((pid, before, after): &(u32, Usage, Usage)) -> Value {
    json!({
        "pid": pid,
        "cpu_us": after.cpu_since(before),
        "rss_kb": after.rss_kb,
        "disk_write_bytes": after.disk_write_bytes.saturating_sub(before.disk_write_bytes),
        "context_switches": after.context_switches.saturating_sub(before.context_switches),
    })
}

/// Adds the I/O rates of the servers' disk and the loopback interface to `metrics`. The rates
/// include the I/O of other processes.
pub fn add_machine_metrics(machine: &MachineStats, secs: f64, metrics: &mut Map<String, Value>) {
    let per_s = |count: u64| round(count as f64 / secs);
    metrics.insert("loopback_bytes_per_s".into(), per_s(machine.loopback_bytes));
    let cores = machine.cores.max(1) as f64;
    metrics.insert("stolen_percent".into(), round(machine.stolen_us as f64 / (secs * cores * 1e4)));
    if machine.has_disk {
        metrics.insert("disk_writes_per_s".into(), per_s(machine.disk_writes));
        metrics.insert("disk_write_bytes_per_s".into(), per_s(machine.disk_write_bytes));
        metrics.insert("flushes_per_s".into(), per_s(machine.disk_flushes));
    }
}

/// Returns the statistics of each phase. An operation belongs to the phase in which it finished.
fn phases_json(plan: &Plan, measurement: &Measurement) -> Value {
    let mut start_secs = 0;
    let to_json = |(phase, stats): (&Phase, &Stats)| {
        let mut object = summary_json(&stats.combined(), phase.secs);
        object.insert("from_s".into(), start_secs.into());
        object.insert("secs".into(), phase.secs.into());
        object.insert("rate".into(), phase.rate.into());
        start_secs += phase.secs;
        Value::Object(object)
    };
    plan.phases.iter().zip(&measurement.phases).map(to_json).collect()
}

fn series_json(measurement: &Measurement) -> Value {
    let to_json = |second: &crate::load::aggregator::SecondStats| {
        json!({
            "second": second.index,
            "ops": second.ops,
            "errors": second.errors,
            "p50_us": round(second.p50_ns as f64 / 1e3),
            "p99_us": round(second.p99_ns as f64 / 1e3),
        })
    };
    measurement.series.iter().map(to_json).collect()
}

/// Rounds to three decimal places, because further digits would be noise.
pub fn round(value: f64) -> Value {
    json!((value * 1000.0).round() / 1000.0)
}

/// Formats the given fields of `object` as whole numbers for a table. A missing field is shown as a
/// dash.
pub fn format_cells<const N: usize>(object: &Value, fields: [&str; N]) -> [String; N] {
    fields.map(|field| object[field].as_f64().map_or("-".into(), |number| format!("{number:.0}")))
}

/// Formats each reason on its own line, after `label`.
pub fn format_reasons(label: &str, reasons: &[String]) -> String {
    reasons.iter().map(|reason| format!("{label}: {reason}\n")).collect()
}

pub fn format_table(plan: &Plan, measurement: &Measurement, report: Option<&Report>) -> String {
    let json = run_json(plan, measurement, report);
    let mut text = String::new();
    let mode = if plan.is_open_loop() {
        let rates: Vec<String> =
            plan.phases.iter().map(|phase| format!("{}/s", phase.rate)).collect();
        let rate =
            if rates.is_empty() { format!("{}/s", plan.rate) } else { rates.join(", then ") };
        let tick_note = if plan.tick_us > 0 {
            format!(", sent every {} us", plan.tick_us)
        } else {
            String::new()
        };
        format!("open loop at {rate}{}{tick_note}", if plan.poisson { ", Poisson" } else { "" })
    } else {
        "closed loop: latencies are service times".into()
    };
    let _ = writeln!(
        text,
        "{:?}, {} x {} on {} server(s), {} keys, {} B values, {} % reads ({:?}), {} s; {mode}",
        plan.target,
        plan.conns,
        plan.depth,
        plan.servers.len(),
        plan.keys,
        plan.value_size,
        plan.reads,
        plan.read_mode,
        plan.secs
    );
    let format_row = |name: &str, [rate, p50, p99, p999, max, service_p99, errors]: [&str; 7]| {
        format!(
            "{name:<6} {rate:>12} {p50:>10} {p99:>10} {p999:>10} {max:>10} {service_p99:>10} \
             {errors:>8}\n"
        )
    };
    text += &format_row(
        "",
        ["ops/s", "p50 us", "p99 us", "p99.9 us", "max us", "svc p99 us", "errors"],
    );
    for (name, row) in [("all", &json), ("read", &json["read"]), ("write", &json["write"])] {
        if row["samples"] == 0 && name != "all" {
            continue;
        }
        let cells = format_cells(
            row,
            ["ops_per_s", "p50_us", "p99_us", "p999_us", "max_us", "service_p99_us", "errors"],
        );
        text += &format_row(name, cells.each_ref().map(String::as_str));
    }
    for phase in json["phases"].as_array().into_iter().flatten() {
        let [secs, rate, ops, p50, p99, errors] =
            format_cells(phase, ["secs", "rate", "ops_per_s", "p50_us", "p99_us", "errors"]);
        let _ = writeln!(
            text,
            "{secs:>3} s at {rate:>9}/s: {ops:>9} ops/s, p50 {p50} us, p99 {p99} us, {errors} \
             errors"
        );
    }
    let format_metric =
        |field: &str| json[field].as_f64().map_or("-".into(), |value| format!("{value:.2}"));
    let _ = writeln!(
        text,
        "CPU per op: servers {} us, client {} us ({} cores); longest time without an acknowledged \
         write: {} ms",
        format_metric("server_cpu_us_per_op"),
        format_metric("client_cpu_us_per_op"),
        format_metric("client_cores"),
        format_metric("max_gap_ms")
    );
    if let Some(codes) = json["error_codes"].as_object()
        && !codes.is_empty()
    {
        let items: Vec<String> =
            codes.iter().map(|(name, count)| format!("{name} {count}")).collect();
        let _ = writeln!(text, "errors: {}", items.join(", "));
    }
    for WorkerReport { host, clock_offset_us, clock_error_us, .. } in &measurement.workers {
        let _ = writeln!(
            text,
            "worker on {host}: clock offset {clock_offset_us} us, known to {clock_error_us} us"
        );
    }
    for cause in &measurement.tail {
        let _ = writeln!(text, "above the p99: {cause}");
    }
    if measurement.total.rejections > 0 {
        let _ = writeln!(
            text,
            "rejected for lack of a leader, and retried: {}",
            measurement.total.rejections
        );
    }
    if let (Some(ceiling), Some(is_client_bound)) =
        (measurement.ceiling, is_client_bound(plan, measurement))
    {
        let warning =
            if is_client_bound { "; CLIENT-BOUND: less than twice what was measured" } else { "" };
        let _ = writeln!(
            text,
            "this client against a null server: {:.0} ops/s{warning}",
            ceiling.ops_per_s
        );
    }
    if let Some(Ok(fault)) = &measurement.fault {
        let node = fault.node.map(|node| format!(" of node {node}")).unwrap_or_default();
        let _ = writeln!(
            text,
            "{}{node} at {:.2} s; p99.9 before {} us, after {} us; {} ms unavailable (write gaps \
             above 100 ms)",
            fault.kind,
            fault.at_s,
            format_metric("p999_before_us"),
            format_metric("p999_after_us"),
            format_metric("unavailable_ms")
        );
        for (label, duration_ms) in
            [("all servers back", fault.recovery_ms), ("in sync", fault.catch_up_ms)]
        {
            if let Some(duration_ms) = duration_ms {
                let _ = writeln!(text, "{label} after {duration_ms:.0} ms");
            }
        }
    }
    if let Some(report) = report {
        text.push_str(&report.to_text());
    }
    let problems = find_problems(plan, measurement);
    text += &format_reasons("BEHIND", &problems.shortfalls);
    text += &format_reasons("INVALID", &problems.invalid_reasons);
    text + &format_reasons("PARTIAL", &problems.partial_reasons)
}
