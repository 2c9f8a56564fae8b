//! Formats the result of a run as JSON or as a text table.

use std::fmt::Write;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::check::verify::Report;
use crate::clock::MILLI;
use crate::cluster::procfs::{MachineStats, Usage};
use crate::load::ceiling;
use crate::load::measurement::Measurement;
use crate::load::record::{OpStats, Stats, code_name};
use crate::plan::{Phase, Plan};
use crate::results;
use crate::types::FaultKind;

/// A run is invalid if a larger fraction of its sends was late.
const LATE_FRACTION_MAX: f64 = 0.001;
/// The CPU utilization above which the client counts as the bottleneck of a run.
const CLIENT_UTILIZATION_MAX: f64 = 0.95;

/// The share of an open loop's rate that a system must complete to keep up.
const KEEP_UP_RATIO: f64 = 0.99;
const TAIL_MARGIN: u64 = 50 * MILLI;

/// A gap between acknowledged writes counts as unavailability if it is longer than this.
const UNAVAILABLE_THRESHOLD: u64 = 100 * MILLI;

/// Problems that limit the validity of a run's results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problems {
    /// Problems of the client, because of which the results do not reflect the servers.
    pub invalid: Vec<String>,
    /// Failures because of which the results cover only part of the planned run.
    pub partial: Vec<String>,
    /// Open-loop rates that the servers did not sustain, so that latencies grow with the length of the run. A shortfall is a
    /// valid result, not a failure.
    pub shortfalls: Vec<String>,
}

pub fn find_problems(plan: &Plan, measurement: &Measurement) -> Problems {
    let mut problems = Problems::default();
    let late_fraction = late_share(measurement);
    if late_fraction > LATE_FRACTION_MAX {
        problems.invalid.push(format!(
            "{:.2} % of the sends were more than 1 ms late; on a host shared with the servers run `chrt -f 1 loadgen ...`",
            late_fraction * 100.0
        ));
    }
    // Exempt open loops. They poll their schedule continuously, so high CPU usage does not mean that they are late.
    let utilization = client_utilization(plan, measurement);
    if utilization > CLIENT_UTILIZATION_MAX && !plan.is_open_loop() {
        problems.invalid.push(format!(
            "the client was the bottleneck: it used {:.0} % of {}; add --threads",
            utilization * 100.0,
            if plan.total_threads() == 1 { "its core".into() } else { format!("its {} cores", plan.total_threads()) }
        ));
    }
    if let Some(Err(reason)) = &measurement.fault {
        problems.partial.push(format!("the fault was not injected: {reason:#}"));
    }
    if measurement.total.ok() == 0 {
        problems.partial.push("no operation succeeded".into());
    } else if measurement.series.last().is_some_and(|second| second.ops == 0) && expects_ops_every_second(plan) {
        problems.partial.push("nothing succeeded in the last second".into());
    }
    if let (Some(reason), Some(error)) = (problems.partial.last_mut(), &measurement.last_error) {
        reason.push_str(&format!("; last error: {error}"));
    }
    problems.partial.extend(measurement.notes.iter().cloned());
    problems.shortfalls = rate_shortfalls(plan, measurement);
    problems
}

/// Returns the throughput that counts as sustaining `rate` in a window of `secs`. It allows the operations of the last `margin`
/// nanoseconds to be outstanding at the end, which matters in a short window.
pub fn min_sustained_rate(rate: f64, secs: f64, margin: u64) -> f64 {
    rate * (KEEP_UP_RATIO - margin.min(TAIL_MARGIN) as f64 / 1e9 / secs)
}

fn rate_shortfalls(plan: &Plan, measurement: &Measurement) -> Vec<String> {
    let check_rate = |rate: f64, secs: f64, stats: &Stats| {
        let achieved = stats.ok() as f64 / secs;
        // Poisson arrivals are random, so allow for four standard deviations.
        let tolerance = if plan.poisson { 4.0 * (rate / secs).sqrt() } else { 0.0 };
        (achieved < min_sustained_rate(rate, secs, TAIL_MARGIN) - tolerance).then(|| {
            format!(
                "{achieved:.0} of {rate:.0} operations per second completed; the rest are queued, so latencies grow with --secs"
            )
        })
    };
    let phases = plan.phases.iter().zip(&measurement.phases);
    let per_phase = phases.filter_map(|(phase, stats)| check_rate(phase.rate, phase.secs as f64, stats));
    let overall = (plan.rate > 0.0).then(|| check_rate(plan.rate, measurement.secs, &measurement.total)).flatten();
    per_phase.chain(overall).collect()
}

/// Whether the rate is high enough to expect a response in every second.
fn expects_ops_every_second(plan: &Plan) -> bool {
    !plan.is_open_loop() || plan.rate >= 5.0 || plan.phases.iter().any(|phase| phase.rate >= 5.0)
}

fn late_share(measurement: &Measurement) -> f64 {
    if measurement.total.sends == 0 {
        0.0
    } else {
        measurement.total.late_sends as f64 / measurement.total.sends as f64
    }
}

/// Whether the throughput exceeds half of the client's ceiling (its rate against a null server), so that the client may affect
/// the results. Returns `None` if the ceiling was not measured.
pub fn is_client_bound(plan: &Plan, measurement: &Measurement) -> Option<bool> {
    let ceiling = measurement.ceiling?;
    let ops = (measurement.total.ok() * plan.batch as u64) as f64 / measurement.secs;
    Some(ops > ceiling.ops_per_s * ceiling::CLIENT_BOUND_FRACTION)
}

fn client_utilization(plan: &Plan, measurement: &Measurement) -> f64 {
    measurement.client_cpu_us as f64 / (measurement.secs * 1e6 * plan.total_threads() as f64)
}

pub fn run_json(plan: &Plan, measurement: &Measurement, report: Option<&Report>) -> Value {
    let total = &measurement.total;
    // Omit the servers' CPU time if the fault restarts servers, because the usage of their new processes is unknown.
    let no_restarts = !plan.fault.as_ref().and_then(|fault| fault.kind).is_some_and(FaultKind::needs_restart);
    let server_cpu: Option<u64> = (no_restarts && !measurement.servers.is_empty())
        .then(|| measurement.servers.iter().map(|(_, before, after)| after.cpu_since(before)).sum());
    let problems = find_problems(plan, measurement);
    let total_cost =
        Cost { ops: total.ok() * plan.batch as u64, server_cpu, client_cpu: Some(measurement.client_cpu_us) };
    // Report a cost for reads or for writes only if all successful operations were of that kind. The CPU time of a mixed load
    // cannot be split.
    let cost_of = |op_stats: &OpStats| {
        if op_stats.ok == total.ok() { total_cost } else { Cost { ops: 0, server_cpu: None, client_cpu: None } }
    };
    let gap = measurement.max_gap.map(|gap| gap as f64 / MILLI as f64);
    let mut object = op_stats_json(plan, measurement, &total.combined(), total_cost, gap);
    object.insert("read".into(), op_stats_json(plan, measurement, &total.read, cost_of(&total.read), None).into());
    object.insert("write".into(), op_stats_json(plan, measurement, &total.write, cost_of(&total.write), gap).into());
    if !plan.phases.is_empty() {
        object.insert("phases".into(), phases_json(plan, measurement));
    }
    object.insert("gap_at_s".into(), round(measurement.max_gap_start as f64 / 1e9));
    object.insert("sends".into(), total.sends.into());
    object.insert("late_sends".into(), total.late_sends.into());
    if plan.is_open_loop() {
        object.insert("late_percent".into(), round(late_share(measurement) * 100.0));
    }
    object.insert("queued".into(), total.queued.into());
    object.insert("unsent".into(), total.unsent.into());
    object.insert("reconnects".into(), total.reconnects.into());
    object.insert("retries".into(), total.retries.into());
    object.insert("refused".into(), total.rejected.into());
    object.insert("wire_bytes_in".into(), total.bytes_in.into());
    object.insert("wire_bytes_out".into(), total.bytes_out.into());
    object.insert("client_cores".into(), round(measurement.client_cpu_us as f64 / (measurement.secs * 1e6)));
    let ops = total.ok() * plan.batch as u64;
    let per_op = |bytes: u64| if ops == 0 { Value::Null } else { round(bytes as f64 / ops as f64) };
    let sum_usage =
        |field: fn(&Usage) -> u64| measurement.servers.iter().map(|(_, _, after)| field(after)).sum::<u64>();
    let before: u64 = measurement.servers.iter().map(|(_, before, _)| before.disk_write_bytes).sum();
    object.insert("wire_bytes_per_op".into(), per_op(total.bytes_in + total.bytes_out));
    if !measurement.servers.is_empty() {
        let written_bytes = sum_usage(|usage| usage.disk_write_bytes).saturating_sub(before);
        object.insert("disk_bytes_per_op".into(), per_op(written_bytes));
        // Write amplification is the bytes written per node for each byte that the clients sent.
        let sent_bytes = total.bytes_out * measurement.servers.len() as u64;
        let amplification = if sent_bytes == 0 { Value::Null } else { round(written_bytes as f64 / sent_bytes as f64) };
        object.insert("write_amplification".into(), amplification);
        object.insert("server_rss_mb".into(), round(sum_usage(|usage| usage.rss_kb) as f64 / 1024.0));
    }
    if let Some(watcher_stats) = &measurement.watcher_stats {
        object.insert("events_per_s".into(), round(watcher_stats.events as f64 / measurement.secs));
    }
    add_machine_metrics(plan, &measurement.machine, measurement.secs, &mut object);
    object.insert("ceiling".into(), json!(measurement.ceiling));
    object.insert("client_bound".into(), json!(is_client_bound(plan, measurement)));
    if let Some(Ok(fault)) = &measurement.fault {
        let fault_start = fault.at_s as u64;
        let p999_us = |is_selected: &dyn Fn(u64) -> bool| {
            let seconds =
                measurement.histograms.iter().filter(|(second, _)| is_selected(*second)).map(|(_, packed)| packed);
            let latency = results::merged_latency(seconds);
            if latency.is_empty() { Value::Null } else { round(latency.value_at_quantile(0.999) as f64 / 1e3) }
        };
        object.insert("p999_before_us".into(), p999_us(&|second| second < fault_start));
        object.insert("p999_after_us".into(), p999_us(&|second| second >= fault_start));
        // Allows one more second for the delayed operations to finish.
        let fault_end = (fault.at_s + fault.took_ms / 1e3) as u64 + 1;
        object.insert("p999_during_us".into(), p999_us(&|second| (fault_start..=fault_end).contains(&second)));
        let unavailable = measurement.write_gaps.iter().map(|(from, to)| to - from);
        let unavailable: u64 = unavailable.filter(|gap| *gap > UNAVAILABLE_THRESHOLD).sum();
        object.insert("unavailable_ms".into(), round(unavailable as f64 / MILLI as f64));
    }
    object.insert("fault".into(), json!(measurement.fault.as_ref().and_then(|fault| fault.as_ref().ok())));
    object.insert("secs".into(), round(measurement.secs));
    object.insert("invalid".into(), problems.invalid.into());
    object.insert("partial".into(), problems.partial.into());
    object.insert("behind".into(), problems.shortfalls.into());
    let codes: Map<String, Value> =
        total.error_codes.iter().map(|(&code, &count)| (code_name(plan.target, code), count.into())).collect();
    object.insert("error_codes".into(), codes.into());
    object.insert("servers".into(), servers_json(measurement));
    object.insert("series".into(), series_json(measurement));
    if let Some(report) = report {
        object.insert("check".into(), json!({ "passed": report.passed(), "report": report }));
    }
    object.insert("plan".into(), json!(plan));
    Value::Object(object)
}

#[derive(Clone, Copy)]
struct Cost {
    ops: u64,
    server_cpu: Option<u64>,
    client_cpu: Option<u64>,
}

impl Cost {
    fn per_op(&self, cpu: Option<u64>) -> Value {
        match cpu {
            Some(cpu) if self.ops > 0 => round(cpu as f64 / self.ops as f64),
            _ => Value::Null,
        }
    }
}

fn op_stats_json(
    plan: &Plan,
    measurement: &Measurement,
    op_stats: &OpStats,
    cost: Cost,
    gap: Option<f64>,
) -> Map<String, Value> {
    // In a closed loop, the latency equals the service time.
    let service = if plan.is_open_loop() { &op_stats.service_time } else { &op_stats.latency };
    let ops = op_stats.ok * plan.batch as u64;
    let mut object = Map::new();
    object.insert("ops_per_s".into(), round(ops as f64 / measurement.secs));
    object.insert("ops".into(), ops.into());
    object.extend(histogram_json(&op_stats.latency));
    object.insert("errors".into(), op_stats.errors.into());
    object.insert("server_cpu_us_per_op".into(), cost.per_op(cost.server_cpu));
    object.insert("client_cpu_us_per_op".into(), cost.per_op(cost.client_cpu));
    object.insert("max_gap_ms".into(), gap.map_or(Value::Null, round));
    let service_p99 =
        if service.is_empty() { Value::Null } else { round(service.value_at_quantile(0.99) as f64 / 1e3) };
    object.insert("service_p99_us".into(), service_p99);
    object
}

/// Percentiles in microseconds, and how many samples they come from.
pub fn histogram_json(histogram: &Histogram<u64>) -> Map<String, Value> {
    let mut object = Map::new();
    let mut put = |name: &str, nanos: f64| {
        let value = if histogram.is_empty() { Value::Null } else { round(nanos / 1e3) };
        object.insert(name.into(), value);
    };
    for (name, quantile) in
        [("p50_us", 0.5), ("p90_us", 0.9), ("p99_us", 0.99), ("p999_us", 0.999), ("p9999_us", 0.9999), ("max_us", 1.0)]
    {
        put(name, histogram.value_at_quantile(quantile) as f64);
    }
    put("mean_us", histogram.mean());
    object.insert("samples".into(), histogram.len().into());
    object
}

fn servers_json(measurement: &Measurement) -> Value {
    measurement.servers.iter().map(server_json).collect()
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

/// Adds the I/O rates of the servers' disk and the loopback interface to `metrics`. They include other processes on the machine.
pub fn add_machine_metrics(plan: &Plan, machine: &MachineStats, secs: f64, metrics: &mut Map<String, Value>) {
    let per_s = |count: u64| round(count as f64 / secs);
    metrics.insert("loopback_bytes_per_s".into(), per_s(machine.loopback_bytes));
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    metrics.insert("stolen_percent".into(), round(machine.stolen_us as f64 / (secs * cores * 1e4)));
    if plan.disk.is_some() {
        metrics.insert("disk_writes_per_s".into(), per_s(machine.disk_writes));
        metrics.insert("disk_write_bytes_per_s".into(), per_s(machine.disk_write_bytes));
        metrics.insert("flushes_per_s".into(), per_s(machine.disk_flushes));
    }
}

/// Returns the statistics of each phase. An operation belongs to the phase in which it finished.
fn phases_json(plan: &Plan, measurement: &Measurement) -> Value {
    let mut start_secs = 0;
    let to_json = |(phase, stats): (&Phase, &Stats)| {
        let combined = stats.combined();
        let mut object = histogram_json(&combined.latency);
        object.insert("from_s".into(), start_secs.into());
        object.insert("secs".into(), phase.secs.into());
        object.insert("rate".into(), phase.rate.into());
        object.insert("ops_per_s".into(), round(combined.ok as f64 / phase.secs as f64));
        object.insert("errors".into(), combined.errors.into());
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
            "p50_us": round(second.p50 as f64 / 1e3),
            "p99_us": round(second.p99 as f64 / 1e3),
        })
    };
    measurement.series.iter().map(to_json).collect()
}

/// Rounds to three decimal places, because further digits would be noise.
pub fn round(value: f64) -> Value {
    json!((value * 1000.0).round() / 1000.0)
}

pub fn format_table(plan: &Plan, measurement: &Measurement, report: Option<&Report>) -> String {
    let json = run_json(plan, measurement, report);
    let mut text = String::new();
    let mode = if plan.is_open_loop() {
        let rates: Vec<String> = plan.phases.iter().map(|phase| format!("{}/s", phase.rate)).collect();
        let rate = if rates.is_empty() { format!("{}/s", plan.rate) } else { rates.join(", then ") };
        let ticks = if plan.tick_us > 0 { format!(", sent every {} us", plan.tick_us) } else { String::new() };
        format!("open loop at {rate}{}{ticks}", if plan.poisson { ", Poisson" } else { "" })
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
    let _ = writeln!(
        text,
        "{:<6} {:>12} {:>10} {:>10} {:>10} {:>10} {:>10} {:>8}",
        "", "ops/s", "p50 us", "p99 us", "p99.9 us", "max us", "svc p99 us", "errors"
    );
    for (name, row) in [("all", &json), ("read", &json["read"]), ("write", &json["write"])] {
        if row["samples"] == 0 && name != "all" {
            continue;
        }
        let cell = |field: &str| match &row[field] {
            Value::Number(number) => format!("{:.0}", number.as_f64().unwrap_or(0.0)),
            _ => "-".into(),
        };
        let _ = writeln!(
            text,
            "{name:<6} {:>12} {:>10} {:>10} {:>10} {:>10} {:>10} {:>8}",
            cell("ops_per_s"),
            cell("p50_us"),
            cell("p99_us"),
            cell("p999_us"),
            cell("max_us"),
            cell("service_p99_us"),
            cell("errors")
        );
    }
    for phase in json["phases"].as_array().into_iter().flatten() {
        let cell = |field: &str| phase[field].as_f64().unwrap_or(0.0);
        let _ = writeln!(
            text,
            "{:>3.0} s at {:>9.0}/s: {:>9.0} ops/s, p50 {:.0} us, p99 {:.0} us, {} errors",
            cell("secs"),
            cell("rate"),
            cell("ops_per_s"),
            cell("p50_us"),
            cell("p99_us"),
            phase["errors"]
        );
    }
    let metric = |field: &str| json[field].as_f64().map_or("-".into(), |value| format!("{value:.2}"));
    let _ = writeln!(
        text,
        "CPU per op: servers {} us, client {} us ({} cores); longest time without an acknowledged write: {} ms",
        metric("server_cpu_us_per_op"),
        metric("client_cpu_us_per_op"),
        metric("client_cores"),
        metric("max_gap_ms")
    );
    if let Some(codes) = json["error_codes"].as_object()
        && !codes.is_empty()
    {
        let items: Vec<String> = codes.iter().map(|(name, count)| format!("{name} {count}")).collect();
        let _ = writeln!(text, "errors: {}", items.join(", "));
    }
    if measurement.total.rejected > 0 {
        let _ = writeln!(text, "rejected for lack of a leader, and retried: {}", measurement.total.rejected);
    }
    if let (Some(ceiling), Some(client_bound)) = (measurement.ceiling, is_client_bound(plan, measurement)) {
        let _ = writeln!(
            text,
            "this client against a null server: {:.0} ops/s{}",
            ceiling.ops_per_s,
            if client_bound { "; CLIENT-BOUND: less than twice what was measured" } else { "" }
        );
    }
    if let Some(Ok(fault)) = &measurement.fault {
        let node = fault.node.map(|node| format!(" of node {node}")).unwrap_or_default();
        let _ = writeln!(
            text,
            "{}{node} at {:.2} s; p99.9 before {} us, after {} us; {} ms unavailable (write gaps above 100 ms)",
            fault.what,
            fault.at_s,
            metric("p999_before_us"),
            metric("p999_after_us"),
            metric("unavailable_ms")
        );
        for (label, duration_ms) in [("all servers back", fault.whole_after_ms), ("in sync", fault.in_sync_ms)] {
            if let Some(duration_ms) = duration_ms {
                let _ = writeln!(text, "{label} after {duration_ms:.0} ms");
            }
        }
    }
    if let Some(report) = report {
        text.push_str(&report.to_text());
    }
    let problems = find_problems(plan, measurement);
    for (label, items) in
        [("BEHIND", problems.shortfalls), ("INVALID", problems.invalid), ("PARTIAL", problems.partial)]
    {
        for reason in items {
            let _ = writeln!(text, "{label}: {reason}");
        }
    }
    text
}
