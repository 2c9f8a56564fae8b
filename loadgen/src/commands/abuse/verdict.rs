//! Determines whether the attack harmed the well-behaved clients or the servers.

use std::fmt::Write;

use anyhow::Result;
use serde_json::{Value, json};

use super::Scenario;
use super::attacker::AttackStats;
use super::servers::Report;
use crate::load::measurement::Measurement;
use crate::load::record::Stats;
use crate::results::output::{self, Problems};
use crate::types::Exit;

/// The display names of the run's phases.
const PHASES: [&str; 4] = ["before", "during", "settling", "after"];
const BASELINE_PHASE: usize = 0;
/// The phases whose latency is compared with the baseline.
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
            problems.partial.push(format!("{error:#}"));
            AttackStats::default()
        });
        let mut violations = Vec::new();
        for (name, phase_stats) in PHASES.iter().zip(&measurement.phases).skip(BASELINE_PHASE + 1) {
            if phase_stats.errors() > 0 {
                violations.push(format!("{name}: {} requests of well-behaved clients failed", phase_stats.errors()));
            }
        }
        // Compare latencies only if the run is valid. If loadgen itself fell behind schedule, they do not reflect the servers.
        if problems.invalid.is_empty() {
            violations.extend(
                CHECKED_PHASES
                    .iter()
                    .filter_map(|&phase| check_slowdown(scenario.max_slowdown, &measurement.phases, phase)),
            );
        }
        if let Some(elections @ 1..) = servers.elections {
            violations.push(format!("{elections} elections"));
        }
        for memory in &servers.memory {
            let growth_mb = memory.peak_mb - memory.before_mb;
            if growth_mb > scenario.max_growth_mb {
                violations.push(format!(
                    "process {} grew by {growth_mb} MB; the limit is {} MB",
                    memory.pid, scenario.max_growth_mb
                ));
            }
        }
        Findings { stats, servers, violations, problems }
    }

    pub fn exit_code(&self) -> Exit {
        match (&self.violations[..], &self.problems.partial[..], &self.problems.invalid[..]) {
            ([_, ..], _, _) => Exit::CheckFailed,
            (_, [_, ..], _) => Exit::Partial,
            (_, _, [_, ..]) => Exit::Invalid,
            _ => Exit::Success,
        }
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
            "partial": self.problems.partial,
        })
    }

    /// Formats the findings. `json` is the result of the whole run.
    pub fn to_text(&self, scenario: &Scenario, json: &Value) -> String {
        let (plan, config, stats) = (&scenario.plan, &scenario.config, &self.stats);
        let mut text = format!(
            "{:?}, {:?}: {} attack connections, opened at {}/s; {} x {} well-behaved clients on {} server(s), {} % reads\n",
            plan.target,
            config.kind,
            config.connections,
            config.dial_rate,
            plan.conns,
            plan.depth,
            plan.servers.len(),
            plan.reads
        );
        let _ = writeln!(
            text,
            "{:<15} {:>5} {:>10} {:>8} {:>10} {:>10} {:>10}",
            "phase", "secs", "ops/s", "errors", "p50 us", "p99 us", "max us"
        );
        for (name, phase) in PHASES.iter().zip(json["phases"].as_array().into_iter().flatten()) {
            let metric = |name: &str| phase[name].as_f64().map_or("-".into(), |metric| format!("{metric:.0}"));
            let _ = writeln!(
                text,
                "{name:<15} {:>5} {:>10} {:>8} {:>10} {:>10} {:>10}",
                metric("secs"),
                metric("ops_per_s"),
                metric("errors"),
                metric("p50_us"),
                metric("p99_us"),
                metric("max_us")
            );
        }
        let _ = writeln!(
            text,
            "attack: {} connections opened, {} open at the peak, {} at the end; {} refused, {} closed by the servers; \
             {} responses, {} of them errors; {} bytes sent",
            stats.opened,
            stats.held_max,
            stats.held_at_end,
            stats.refused,
            stats.closed_by_server,
            stats.responses,
            stats.errors,
            stats.bytes_out
        );
        for memory in &self.servers.memory {
            let _ = writeln!(
                text,
                "process {}: {} MB before, {} at the peak, {} after",
                memory.pid, memory.before_mb, memory.peak_mb, memory.after_mb
            );
        }
        let elections = self.servers.elections.map_or("unknown".into(), |count| count.to_string());
        let _ = writeln!(text, "elections: {elections}");
        for (label, reasons) in
            [("PARTIAL", &self.problems.partial), ("INVALID", &self.problems.invalid), ("FAILED", &self.violations)]
        {
            for reason in reasons {
                let _ = writeln!(text, "{label}: {reason}");
            }
        }
        if self.exit_code() == Exit::Success {
            text.push_str("passed: the well-behaved clients were not affected\n");
        }
        text
    }
}

fn check_slowdown(max_slowdown: f64, phases: &[Stats], phase: usize) -> Option<String> {
    let p99 = |phase: usize| Some(phases.get(phase)?.combined().latency.value_at_quantile(0.99) as f64 / 1e3);
    let (baseline, current) = (p99(BASELINE_PHASE)?, p99(phase)?);
    (current > baseline * max_slowdown)
        .then(|| format!("{}: p99 is {current:.0} us, {baseline:.0} before", PHASES[phase]))
}
