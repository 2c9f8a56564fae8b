//! Determines whether the attack harmed the well-behaved clients or the servers.

use std::fmt::Write;

use anyhow::Result;
use serde_json::{Value, json};

use super::Scenario;
use super::attacker::AttackStats;
use super::servers::{MemoryUsage, Report};
use crate::load::measurement::Measurement;
use crate::load::record::Stats;
use crate::results::output::{self, Problems};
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
        let mut problems = output::find_problems(&scenario.plan, measurement);
        let stats = stats.unwrap_or_else(|error| {
            problems.partial_reasons.push(format!("{error:#}"));
            AttackStats::default()
        });
        let mut violations = Vec::new();
        for (name, phase_stats) in
            PHASE_NAMES.iter().zip(&measurement.phases).skip(BASELINE_PHASE + 1)
        {
            if phase_stats.errors() > 0 {
                violations.push(format!(
                    "{name}: {} requests of well-behaved clients failed",
                    phase_stats.errors()
                ));
            }
        }
        // Compare latencies only if the run is valid. If loadgen itself fell behind schedule, the
        // latencies do not reflect the servers.
        if problems.invalid_reasons.is_empty() {
            let check = |&phase| check_slowdown(scenario.max_slowdown, &measurement.phases, phase);
            violations.extend(CHECKED_PHASES.iter().filter_map(check));
        }
        if let Some(elections @ 1..) = servers.elections {
            violations.push(format!("{elections} elections"));
        }
        for memory in &servers.memory {
            let growth_mb = memory.peak_mb - memory.before_mb;
            if growth_mb > scenario.max_growth_mb {
                let pid = memory.pid;
                let limit_mb = scenario.max_growth_mb;
                violations.push(format!(
                    "process {pid} grew by {growth_mb} MB; the limit is {limit_mb} MB"
                ));
            }
        }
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
        let plan = &scenario.plan;
        let config = &scenario.config;
        let stats = &self.stats;
        let mut text = format!(
            "{:?}, {:?}: {} attack connections, opened at {}/s; {} x {} well-behaved clients on {} \
             server(s), {} % reads\n",
            plan.target,
            config.kind,
            config.connections,
            config.dial_rate,
            plan.conns,
            plan.depth,
            plan.servers.len(),
            plan.reads
        );
        let format_row = |name: &str, [secs, rate, errors, p50, p99, max]: [&str; 6]| {
            format!("{name:<15} {secs:>5} {rate:>10} {errors:>8} {p50:>10} {p99:>10} {max:>10}\n")
        };
        text += &format_row("phase", ["secs", "ops/s", "errors", "p50 us", "p99 us", "max us"]);
        for (name, phase) in PHASE_NAMES.iter().zip(json["phases"].as_array().into_iter().flatten())
        {
            let cells = output::format_cells(
                phase,
                ["secs", "ops_per_s", "errors", "p50_us", "p99_us", "max_us"],
            );
            text += &format_row(name, cells.each_ref().map(String::as_str));
        }
        let _ = writeln!(
            text,
            "attack: {} connections opened, {} open at the peak, {} at the end; {} refused, {} \
             closed by the servers; {} responses, {} of them errors; {} bytes sent",
            stats.opened_connections,
            stats.peak_connections,
            stats.final_connections,
            stats.refused_connections,
            stats.closed_by_server,
            stats.responses,
            stats.errors,
            stats.bytes_out
        );
        for MemoryUsage { pid, before_mb, peak_mb, after_mb } in &self.servers.memory {
            let _ = writeln!(
                text,
                "process {pid}: {before_mb} MB before, {peak_mb} at the peak, {after_mb} after"
            );
        }
        let elections = self.servers.elections.map_or("unknown".into(), |count| count.to_string());
        let _ = writeln!(text, "elections: {elections}");
        text += &output::format_reasons("PARTIAL", &self.problems.partial_reasons);
        text += &output::format_reasons("INVALID", &self.problems.invalid_reasons);
        text += &output::format_reasons("FAILED", &self.violations);
        if self.exit_code() == Exit::Success {
            text.push_str("passed: the well-behaved clients were not affected\n");
        }
        text
    }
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
