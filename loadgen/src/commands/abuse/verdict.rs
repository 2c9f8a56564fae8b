//! Determines whether the attack harmed the well-behaved clients or the servers.

use std::fmt::Write;

use anyhow::Result;
use serde_json::{Value, json};

use super::attacker::AttackStats;
use super::scenario::Scenario;
use super::servers::{MemoryUsage, Report};
use crate::load::measurement::Measurement;
use crate::load::record::Stats;
use crate::results::problems::{Problems, find_problems};
use crate::results::text::{format_cells, format_reasons};
use crate::types::Exit;

/// The display names of the run's phases.
const PHASE_NAMES: [&str; 4] = ["before", "during", "settling", "after"];
const BASELINE_PHASE: usize = 0;
/// The indexes of the phases "during" and "after", whose latency is compared with that before the
/// attack.
const CHECKED_PHASES: [usize; 2] = [1, 3];

pub struct Findings {
    stats: AttackStats,
    servers: Report,
    /// Descriptions of the harm to well-behaved clients and servers, if any.
    violations: Vec<String>,
    problems: Problems,
}

impl Findings {
    pub fn new(
        scenario: &Scenario,
        measurement: &Measurement,
        stats: Result<AttackStats>,
        servers: Report,
    ) -> Findings {
        let mut problems = find_problems(&scenario.plan, measurement);
        let stats = stats.unwrap_or_else(|error| {
            problems.partial_reasons.push(format!("{error:#}"));
            AttackStats::default()
        });

        let phases = measurement.ops.phases();
        let mut violations = check_errors(phases);
        // Compare latencies only if the run is valid. If loadgen itself fell behind schedule, the
        // latencies do not reflect the servers.
        if problems.invalid_reasons.is_empty() {
            let check = |&phase| check_slowdown(scenario.max_slowdown, phases, phase);
            violations.extend(CHECKED_PHASES.iter().filter_map(check));
        }

        if let Some(elections @ 1..) = servers.elections {
            violations.push(format!("{elections} elections"));
        }
        let check = |memory| check_growth(scenario.max_growth_mb, memory);
        violations.extend(servers.memory.iter().filter_map(check));

        Findings { stats, servers, violations, problems }
    }

    pub fn exit_code(&self) -> Exit {
        if self.violations.is_empty() { self.problems.exit_code() } else { Exit::CheckFailed }
    }

    pub fn to_json(&self, scenario: &Scenario) -> Value {
        json!({
            "kind": scenario.config.kind,
            "attack_conns": scenario.config.connections,
            "dial_rate": scenario.config.dial_rate,
            "attack": self.stats,
            "servers": self.servers,
            "max_slowdown": scenario.max_slowdown,
            "max_growth_mb": scenario.max_growth_mb,
            "violations": self.violations,
            "partial": self.problems.partial_reasons,
        })
    }

    /// Formats the findings. `json` is the result of the whole run.
    pub fn to_text(&self, scenario: &Scenario, json: &Value) -> String {
        let mut text =
            format_heading(scenario) + &format_phases(json) + &format_attack(&self.stats);

        for MemoryUsage { pid, before_mb, peak_mb, after_mb } in &self.servers.memory {
            let _ = writeln!(
                text,
                "process {pid}: {before_mb} MB before, {peak_mb} at the peak, {after_mb} after"
            );
        }
        let elections = self.servers.elections.map_or("unknown".into(), |count| count.to_string());
        let _ = writeln!(text, "elections: {elections}");

        text += &format_reasons("PARTIAL", &self.problems.partial_reasons);
        text += &format_reasons("INVALID", &self.problems.invalid_reasons);
        text += &format_reasons("FAILED", &self.violations);
        if self.exit_code() == Exit::Success {
            text.push_str("passed: the well-behaved clients were not affected\n");
        }
        text
    }
}

fn format_heading(Scenario { plan, config, .. }: &Scenario) -> String {
    format!(
        "{:?}, {:?}: {} attack connections, opened at {}/s; {} x {} well-behaved clients on {} \
         server(s), {} % reads\n",
        plan.protocol(),
        config.kind,
        config.connections,
        config.dial_rate,
        plan.clients().conns(),
        plan.clients().depth(),
        plan.servers().addresses().len(),
        plan.ops().read_percent()
    )
}

fn format_phases(json: &Value) -> String {
    let format_row = |name: &str, [secs, rate, errors, p50, p99, max]: [&str; 6]| {
        format!("{name:<15} {secs:>5} {rate:>10} {errors:>8} {p50:>10} {p99:>10} {max:>10}\n")
    };

    let mut text = format_row("phase", ["secs", "ops/s", "errors", "p50 us", "p99 us", "max us"]);
    for (name, phase) in PHASE_NAMES.iter().zip(json["phases"].as_array().into_iter().flatten()) {
        let cells =
            format_cells(phase, ["secs", "ops_per_s", "errors", "p50_us", "p99_us", "max_us"]);
        text += &format_row(name, cells.each_ref().map(String::as_str));
    }
    text
}

fn format_attack(stats: &AttackStats) -> String {
    format!(
        "attack: {} connections opened, {} open at the peak, {} at the end; {} refused, {} closed \
         by the servers; {} responses, {} of them errors; {} bytes sent\n",
        stats.opened_connections,
        stats.peak_connections,
        stats.final_connections,
        stats.refused_connections,
        stats.closed_by_server,
        stats.responses,
        stats.errors,
        stats.bytes_out
    )
}

fn check_errors(phases: &[Stats]) -> Vec<String> {
    let check = |(name, stats): (&&str, &Stats)| {
        let errors = stats.errors();
        (errors > 0).then(|| format!("{name}: {errors} requests of well-behaved clients failed"))
    };
    PHASE_NAMES.iter().zip(phases).skip(BASELINE_PHASE + 1).filter_map(check).collect()
}

fn check_growth(limit_mb: u64, memory: &MemoryUsage) -> Option<String> {
    let pid = memory.pid;
    let growth_mb = memory.peak_mb - memory.before_mb;
    (growth_mb > limit_mb)
        .then(|| format!("process {pid} grew by {growth_mb} MB; the limit is {limit_mb} MB"))
}

fn check_slowdown(max_slowdown: f64, phases: &[Stats], phase: usize) -> Option<String> {
    let p99_us = |phase: usize| {
        Some(phases.get(phase)?.combined().latency.value_at_quantile(0.99) as f64 / 1e3)
    };
    let baseline_us = p99_us(BASELINE_PHASE)?;
    let current_us = p99_us(phase)?;
    (current_us > baseline_us * max_slowdown).then(|| {
        format!("{}: p99 is {current_us:.0} us, {baseline_us:.0} before", PHASE_NAMES[phase])
    })
}
