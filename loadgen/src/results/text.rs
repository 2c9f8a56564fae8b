//! Formats the result of a run as a text table.

use std::fmt::Write;

use serde_json::Value;

use crate::check::verify::Report;
use crate::clock::MILLI;
use crate::load::conditions::Conditions;
use crate::load::fault::FaultReport;
use crate::load::measurement::{Ceiling, Measurement};
use crate::load::subprocess::WorkerReport;
use crate::plan::Plan;
use crate::plan::schedule::Schedule;
use crate::results::metrics::round;
use crate::results::output::run_json;
use crate::results::problems::{find_problems, is_client_bound};

pub fn format_table(plan: &Plan, measurement: &Measurement, report: Option<&Report>) -> String {
    let json = run_json(plan, measurement, report);
    let mut text = format_heading(plan);
    write_latencies(&json, &mut text);
    write_phases(&json, &mut text);
    write_replay(&json, &mut text);
    write_costs_and_errors(&json, &mut text);
    write_client_notes(plan, measurement, &mut text);
    if let Some(conditions) = &measurement.conditions {
        write_conditions(conditions, &mut text);
    }
    if let Some(fault) = measurement.injected_fault() {
        write_fault(fault, &json, &mut text);
    }
    if let Some(report) = report {
        text += &report.to_text();
    }

    let problems = find_problems(plan, measurement);
    text += &format_reasons("BEHIND", &problems.shortfalls);
    text += &format_reasons("INVALID", &problems.invalid_reasons);
    text + &format_reasons("PARTIAL", &problems.partial_reasons)
}

fn format_heading(plan: &Plan) -> String {
    if let Some(replay) = plan.replay() {
        return format!(
            "{:?}, {} x {} at speed {} on {} server(s), {} s; open loop at {:.0}/s on average\n",
            plan.protocol(),
            replay.copies(),
            replay.name(),
            round(replay.speed()),
            plan.servers().addresses().len(),
            plan.schedule().secs(),
            plan.schedule().rate()
        );
    }
    if let Some(mix) = plan.mix() {
        return format!(
            "{:?}, {}, {} clients on {} connections to {} server(s), {} s; {}\n",
            plan.protocol(),
            plan.workload().unwrap_or_default(),
            mix.client_count(),
            mix.connection_count(),
            plan.servers().addresses().len(),
            plan.schedule().secs(),
            describe_schedule(plan.schedule())
        );
    }

    format!(
        "{:?}, {} x {} on {} server(s), {} keys, {} B values, {} % reads ({:?}), {} s; {}\n",
        plan.protocol(),
        plan.clients().conns(),
        plan.clients().depth(),
        plan.servers().addresses().len(),
        plan.keys().count(),
        plan.keys().value_sizes(),
        plan.ops().read_percent(),
        plan.ops().read_mode(),
        plan.schedule().secs(),
        describe_schedule(plan.schedule())
    )
}

fn describe_schedule(schedule: &Schedule) -> String {
    if !schedule.is_open_loop() {
        return "closed loop: latencies are service times".into();
    }

    let rates = match schedule.phases() {
        [] => vec![format!("{}/s", schedule.rate())],
        phases => phases.iter().map(|phase| format!("{}/s", phase.rate)).collect(),
    };
    let mut text = format!("open loop at {}", rates.join(", then "));
    if schedule.is_poisson() {
        text += ", Poisson";
    }
    if schedule.tick_us() > 0 {
        text += &format!(", sent every {} us", schedule.tick_us());
    }
    text
}

fn write_latencies(json: &Value, text: &mut String) {
    let kinds = Vec::from_iter(json["kinds"].as_object().into_iter().flatten());
    let width = kinds.iter().map(|(name, _)| 2 + name.len()).fold(6, usize::max);
    let mut write_row =
        |name: &str, [rate, p50, p99, p999, max, service_p99, errors]: [&str; 7]| {
            let _ = writeln!(
                text,
                "{name:<width$} {rate:>12} {p50:>10} {p99:>10} {p999:>10} {max:>10} \
                 {service_p99:>10} {errors:>8}"
            );
        };
    write_row("", ["ops/s", "p50 us", "p99 us", "p99.9 us", "max us", "svc p99 us", "errors"]);

    let fields = ["ops_per_s", "p50_us", "p99_us", "p999_us", "max_us", "service_p99_us", "errors"];
    for (name, row) in [("all", json), ("read", &json["read"]), ("write", &json["write"])] {
        if name == "all" || row["samples"] != 0 {
            write_row(name, format_cells(row, fields).each_ref().map(String::as_str));
        }
    }
    for (name, row) in kinds {
        write_row(&format!("  {name}"), format_cells(row, fields).each_ref().map(String::as_str));
    }

    if let Some(rate) = json["events_per_s"].as_f64().filter(|rate| *rate > 0.0) {
        let _ = writeln!(text, "watch events: {rate:.0}/s");
    }
}

fn write_phases(json: &Value, text: &mut String) {
    for phase in json["phases"].as_array().into_iter().flatten() {
        let [secs, rate, ops, p50, p99, errors] =
            format_cells(phase, ["secs", "rate", "ops_per_s", "p50_us", "p99_us", "errors"]);
        let _ = writeln!(
            text,
            "{secs:>3} s at {rate:>9}/s: {ops:>9} ops/s, p50 {p50} us, p99 {p99} us, {errors} \
             errors"
        );
    }
}

fn write_replay(json: &Value, text: &mut String) {
    let replay = &json["replay"];
    let Some(outcomes) = replay["outcomes"].as_object() else { return };

    for (name, outcome) in outcomes.iter().filter(|(_, outcome)| outcome["differing"] != 0) {
        let [compared, differing] = format_cells(outcome, ["compared", "differing"]);
        let _ = writeln!(text, "{name}: {differing} of {compared} outcomes differ");
    }

    let percents = ["differing_percent", "conditional_differing_percent"];
    let [all, conditional] = percents.map(|field| format_metric(&replay[field]));
    let [events, recorded_events] = format_cells(replay, ["events", "recorded_events"]);
    let _ = writeln!(
        text,
        "outcomes that differ from the recording: {all} %, and {conditional} % of the conditional \
         writes\nwatch events in all: {events}, and {recorded_events} in the recording"
    );
    if replay["skipped"] != 0 || replay["dropped_records"] != 0 {
        let [skipped, dropped] = format_cells(replay, ["skipped", "dropped_records"]);
        let _ = writeln!(text, "left out: {skipped} other requests, and {dropped} dropped records");
    }
}

fn write_costs_and_errors(json: &Value, text: &mut String) {
    let _ = writeln!(
        text,
        "CPU per op: servers {} us, client {} us ({} cores); longest time without an acknowledged \
         write: {} ms",
        format_metric(&json["server_cpu_us_per_op"]),
        format_metric(&json["client_cpu_us_per_op"]),
        format_metric(&json["client_cores"]),
        format_metric(&json["max_gap_ms"])
    );

    if let Some(codes) = json["error_codes"].as_object()
        && !codes.is_empty()
    {
        let items = Vec::from_iter(codes.iter().map(|(name, count)| format!("{name} {count}")));
        let _ = writeln!(text, "errors: {}", items.join(", "));
    }
}

fn write_client_notes(plan: &Plan, measurement: &Measurement, text: &mut String) {
    for WorkerReport { host, clock_offset_us, clock_error_us, .. } in &measurement.workers {
        let _ = writeln!(
            text,
            "worker on {host}: clock offset {clock_offset_us} us, known to {clock_error_us} us"
        );
    }
    for cause in &measurement.tail {
        let _ = writeln!(text, "above the p99: {cause}");
    }
    if let count @ 1.. = measurement.ops.total().rejections {
        let _ = writeln!(text, "rejected for lack of a leader, and retried: {count}");
    }

    if let Some(Ceiling { ops_per_s, .. }) = measurement.ceiling {
        let warning = match is_client_bound(plan, measurement) {
            Some(true) => "; CLIENT-BOUND: less than twice what was measured",
            _ => "",
        };
        let _ = writeln!(text, "this client against a null server: {ops_per_s:.0} ops/s{warning}");
    }
}

fn write_conditions(conditions: &Conditions, text: &mut String) {
    let Conditions { paused_time, longest_pause, late_sends, .. } = conditions;
    let _ = match &conditions.probe_error {
        Some(error) => writeln!(
            text,
            "the machine's pauses are unknown ({error}); run as root, or with `ulimit -r 2`"
        ),
        None => writeln!(
            text,
            "the machine stood still for {} ms, at most {} ms at once, and delayed {late_sends} \
             sends",
            paused_time / MILLI,
            longest_pause / MILLI
        ),
    };

    if let Some(stall) = conditions.server_stall {
        let _ = writeln!(text, "the machine does not explain a stall of {} ms", stall / MILLI);
    }
    *text += &format_reasons("DISTURBED", conditions.disturbance.as_slice());
}

fn write_fault(fault: &FaultReport, json: &Value, text: &mut String) {
    let node = fault.node.map(|node| format!(" of node {node}")).unwrap_or_default();
    let _ = writeln!(
        text,
        "{}{node} at {:.2} s; p99.9 before {} us, after {} us; {} ms unavailable (write gaps \
         above 100 ms)",
        fault.kind,
        fault.at_s,
        format_metric(&json["p999_before_us"]),
        format_metric(&json["p999_after_us"]),
        format_metric(&json["unavailable_ms"])
    );

    if let Some(recovery_ms) = fault.recovery_ms {
        let _ = writeln!(text, "all servers back after {recovery_ms:.0} ms");
    }
    if let Some(catch_up_ms) = fault.catch_up_ms {
        let _ = writeln!(text, "in sync after {catch_up_ms:.0} ms");
    }
}

fn format_metric(value: &Value) -> String {
    value.as_f64().map_or("-".into(), |value| format!("{value:.2}"))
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
