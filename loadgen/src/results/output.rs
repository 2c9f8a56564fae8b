//! Formats the result of a run as JSON.

use serde_json::{Value, json};

use crate::check::verify::Report;
use crate::load::aggregator::SecondStats;
use crate::load::conditions::Conditions;
use crate::load::measurement::Measurement;
use crate::load::record::{Agreement, KindStats, OpStats, Stats, code_name};
use crate::plan::Plan;
use crate::plan::args::Phase;
use crate::results::metrics::{Metrics, millis, per_op, quantile_us, round};
use crate::results::problems::{find_problems, is_client_bound};

/// The time that servers get to adapt to a lasting fault.
const SETTLING_SECS: u64 = 2;
/// The p99 may then be this multiple of the p99 before the fault, plus the margin.
const SETTLED_FACTOR: u64 = 4;
const SETTLED_MARGIN_NS: u64 = 15_000_000;

pub fn run_json(plan: &Plan, measurement: &Measurement, report: Option<&Report>) -> Value {
    let result = RunResult { plan, measurement };
    let mut metrics = result.op_metrics();
    result.add_kinds(&mut metrics);
    result.add_replay(&mut metrics);
    result.add_client(&mut metrics);
    result.add_servers(&mut metrics);
    result.add_fault(&mut metrics);
    result.add_problems(&mut metrics);

    if !plan.schedule().phases().is_empty() {
        metrics.set("phases", result.phases());
    }
    if let Some(conditions) = &measurement.conditions {
        metrics.set("machine", conditions_json(conditions));
    }
    if plan.explains_tail() {
        metrics.set("tail", json!(measurement.tail));
    }
    if let Some(report) = report {
        metrics.set("check", json!({ "passed": report.passed(), "report": report }));
    }

    metrics.set("series", Value::from_iter(measurement.ops.seconds().iter().map(second_json)));
    metrics.set("secs", round(measurement.secs));
    metrics.set("plan", json!(plan));
    metrics.into()
}

struct RunResult<'a> {
    plan: &'a Plan,
    measurement: &'a Measurement,
}

impl RunResult<'_> {
    fn total(&self) -> &Stats {
        self.measurement.ops.total()
    }

    /// Converts successful requests to operations. Each write of a batch counts.
    fn op_count(&self, successes: u64) -> u64 {
        successes * self.plan.ops().batch_size() as u64
    }

    /// The figures of all operations, with those of the reads and the writes inside them.
    fn op_metrics(&self) -> Metrics {
        let total = self.total();
        let gaps = &self.measurement.write_gaps;
        let max_gap = self.plan.ops().has_writes().then_some(gaps.longest());

        let mut metrics = self.metrics_of(&total.combined(), max_gap);
        metrics.set("read", self.metrics_of(&total.read, None));
        metrics.set("write", self.metrics_of(&total.write, max_gap));
        metrics.set("gap_at_s", round(gaps.longest_start() as f64 / 1e9));
        metrics
    }

    fn metrics_of(&self, op_stats: &OpStats, max_gap: Option<u64>) -> Metrics {
        let Measurement { secs, usage, client_cpu_us, .. } = self.measurement;
        let OpStats { latency, service_time, successes, errors } = op_stats;
        let ops = self.op_count(*successes);
        // In a closed loop, the latency equals the service time.
        let service_time = if self.plan.schedule().is_open_loop() { service_time } else { latency };

        let mut metrics = Metrics::from_latency(latency);
        metrics.set("ops_per_s", round(ops as f64 / secs));
        metrics.set("ops", ops);
        metrics.set("errors", *errors);
        metrics.set("service_p99_us", quantile_us(service_time, 0.99));
        metrics.set("max_gap_ms", max_gap.map(millis));

        // Report the CPU time per read or per write only if all successful operations were of that
        // kind, because the CPU time of a mixed load cannot be attributed.
        let cost_ops = if *successes == self.total().successes() { ops } else { 0 };
        // The CPU time of servers that a fault has restarted is unknown.
        let knows_server_cpu =
            !usage.servers().is_empty() && !self.plan.faults().restarts_servers();
        let server_cpu = knows_server_cpu.then(|| per_op(usage.server_cpu_us(), cost_ops));
        metrics.set("server_cpu_us_per_op", server_cpu);
        metrics.set("client_cpu_us_per_op", per_op(*client_cpu_us, cost_ops));
        metrics
    }

    /// Adds the figures of each kind of operation, if the workload names its operations.
    fn add_kinds(&self, metrics: &mut Metrics) {
        let Stats { by_kind, events, .. } = self.total();
        if by_kind.is_empty() {
            return;
        }

        let secs = self.measurement.secs;
        let mut kinds = Metrics::default();
        for (name, KindStats { latency, errors, .. }) in by_kind {
            let mut kind = Metrics::from_latency(latency);
            kind.set("ops", latency.len() - errors);
            kind.set("ops_per_s", round((latency.len() - errors) as f64 / secs));
            kind.set("errors", *errors);
            kinds.set(name, kind);
        }

        metrics.set("kinds", kinds);
        metrics.set("events_per_s", round(*events as f64 / secs));
    }

    fn add_replay(&self, metrics: &mut Metrics) {
        let Some(replay) = self.plan.replay() else { return };
        let Stats { agreements, conditional_agreement, events, .. } = self.total();
        let percent = |agreement: Agreement| agreement.differing_percent().map(round);

        let mut all = Agreement::default();
        agreements.values().for_each(|agreement| all.merge(*agreement));
        metrics.set(
            "replay",
            json!({
                "trace": replay.name(),
                "speed": round(replay.speed()),
                "copies": replay.copies(),
                "recorded_ops_per_s": round(replay.recorded_rate()),
                "differing_percent": percent(all),
                "conditional_differing_percent": percent(*conditional_agreement),
                "outcomes": agreements,
                "conditional_outcomes": conditional_agreement,
                "events": events,
                "recorded_events": replay.recorded().events * replay.copies() as u64,
                "skipped": replay.recorded().skipped * replay.copies() as u64,
                "dropped_records": replay.recorded().dropped,
            }),
        );
    }

    fn add_client(&self, metrics: &mut Metrics) {
        let RunResult { plan, measurement } = *self;
        let total = self.total();

        metrics.set("sends", total.sends);
        metrics.set("late_sends", total.late_sends);
        if plan.schedule().is_open_loop() {
            metrics.set("late_percent", round(measurement.late_fraction() * 100.0));
        }
        metrics.set("queued", total.queued_sends);
        metrics.set("unsent", total.unsent_ops);
        metrics.set("reconnects", total.reconnects);
        metrics.set("retries", total.retries);
        metrics.set("refused", total.rejections);

        let ops = self.op_count(total.successes());
        metrics.set("wire_bytes_in", total.bytes_in);
        metrics.set("wire_bytes_out", total.bytes_out);
        metrics.set("wire_bytes_per_op", per_op(total.bytes_in + total.bytes_out, ops));

        metrics.set("client_cores", round(measurement.client_cores()));
        metrics.set("ceiling", json!(measurement.ceiling));
        metrics.set("client_bound", is_client_bound(plan, measurement));
        metrics.set("workers", json!(measurement.workers));
        if let Some(watcher_stats) = &measurement.watcher_stats {
            metrics.set("events_per_s", round(watcher_stats.event_count as f64 / measurement.secs));
        }
    }

    fn add_servers(&self, metrics: &mut Metrics) {
        let usage = &self.measurement.usage;
        metrics.add_servers(usage.servers());
        metrics.add_machines(usage.machines(), self.measurement.secs);

        let server_count = usage.servers().len() as u64;
        if server_count == 0 {
            return;
        }

        let total = self.total();
        let written_bytes =
            usage.at_end().disk_write_bytes.saturating_sub(usage.at_start().disk_write_bytes);
        metrics.set("disk_bytes_per_op", per_op(written_bytes, self.op_count(total.successes())));
        // Write amplification is the number of bytes that a node writes to disk for each byte that
        // the clients send.
        metrics.set("write_amplification", per_op(written_bytes, total.bytes_out * server_count));

        let cpu_percent = usage.server_cpu_us() as f64 / 1e4 / self.measurement.secs;
        let knows_cpu = !self.plan.faults().restarts_servers();
        metrics.set("server_cpu_percent", knows_cpu.then(|| round(cpu_percent)));

        let rss_mb = usage.at_end().rss_kb as f64 / 1024.0;
        metrics.set("server_rss_mb", round(rss_mb));
        metrics.set("rss_mb_per_node", round(rss_mb / server_count as f64));
    }

    fn add_fault(&self, metrics: &mut Metrics) {
        let fault = self.measurement.injected_fault();
        metrics.set("fault", json!(fault));
        let Some(fault) = fault else { return };

        // Extend the fault's period by one second, so that it includes the operations that the
        // fault delayed.
        let start = fault.at_s as u64;
        let end = (fault.at_s + fault.duration_ms / 1e3) as u64 + 1;

        let ops = &self.measurement.ops;
        metrics.set("p999_before_us", quantile_us(&ops.latency_in(..start), 0.999));
        metrics.set("p999_during_us", quantile_us(&ops.latency_in(start..=end), 0.999));
        metrics.set("p999_after_us", quantile_us(&ops.latency_in(start..), 0.999));
        metrics.set("unavailable_ms", millis(self.measurement.write_gaps.unavailable()));

        let before = ops.latency_in(..start);
        metrics.set("p99_before_us", quantile_us(&before, 0.99));
        metrics.set("p99_during_us", quantile_us(&ops.latency_in(start..=end), 0.99));
        let settled = ops.latency_in(start + SETTLING_SECS..=end);
        metrics.set("p99_settled_us", quantile_us(&settled, 0.99));

        if !before.is_empty() && !settled.is_empty() {
            let allowed = SETTLED_FACTOR * before.value_at_quantile(0.99) + SETTLED_MARGIN_NS;
            let ratio = settled.value_at_quantile(0.99) as f64 / allowed as f64;
            metrics.set("settled_over_allowed", round(ratio));
        }
    }

    fn add_problems(&self, metrics: &mut Metrics) {
        let problems = find_problems(self.plan, self.measurement);
        metrics.set("invalid", problems.invalid_reasons);
        metrics.set("partial", problems.partial_reasons);
        metrics.set("behind", problems.shortfalls);
        if let Some(error) = self.measurement.incidents.realtime_error() {
            metrics.set("realtime_error", error);
        }

        let mut error_counts = Metrics::default();
        for (&code, &count) in &self.total().error_codes {
            error_counts.set(&code_name(self.plan.protocol(), code), count);
        }
        metrics.set("error_codes", error_counts);
    }

    /// Returns the figures of each phase. An operation belongs to the phase in which it finished.
    fn phases(&self) -> Vec<Metrics> {
        let mut start_secs = 0;
        let to_metrics = |(phase, stats): (&Phase, &Stats)| {
            let mut metrics = Metrics::from_op_stats(&stats.combined(), phase.secs);
            metrics.set("from_s", start_secs);
            metrics.set("secs", phase.secs);
            metrics.set("rate", phase.rate);
            start_secs += phase.secs;
            metrics
        };
        self.plan
            .schedule()
            .phases()
            .iter()
            .zip(self.measurement.ops.phases())
            .map(to_metrics)
            .collect()
    }
}

fn conditions_json(conditions: &Conditions) -> Value {
    let knows_pauses = conditions.probe_error.is_none();
    json!({
        "paused_ms": knows_pauses.then(|| millis(conditions.paused_time)),
        "longest_pause_ms": knows_pauses.then(|| millis(conditions.longest_pause)),
        "free_page_reports": conditions.free_page_reports,
        "late_sends": conditions.late_sends,
        "server_stall_ms": conditions.server_stall.map(millis),
        "disturbed": conditions.disturbance,
        "probe_error": conditions.probe_error,
    })
}

fn second_json(second: &SecondStats) -> Value {
    json!({
        "second": second.index,
        "ops": second.ops,
        "errors": second.errors,
        "p50_us": round(second.p50_ns as f64 / 1e3),
        "p99_us": round(second.p99_ns as f64 / 1e3),
    })
}
