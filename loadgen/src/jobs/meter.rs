//! The measurement window of a job, and the resource usage within it.

use std::ops::Range;

use crate::clock::Clock;
use crate::hosts::{Sample, UsageChange, procfs};
use crate::jobs::result::JobResult;
use crate::load::record::OpStats;
use crate::plan::Plan;
use crate::results::metrics::{Metrics, per_op, round};

/// Measures the resource usage of the servers, the client and the machine between two points in
/// time.
pub struct UsageMeter<'a> {
    plan: &'a Plan,
    clock: Clock,
    first_sample: Sample,
    client_cpu_before_us: u64,
    start: u64,
}

impl UsageMeter<'_> {
    pub fn start(plan: &Plan, clock: Clock) -> UsageMeter<'_> {
        UsageMeter {
            plan,
            clock,
            first_sample: Sample::take(plan.servers().processes()),
            client_cpu_before_us: procfs::process_cpu_us(),
            start: clock.now(),
        }
    }

    /// Returns the usage since the meter was started as metrics. `ops` is the number of operations,
    /// for the costs per operation.
    pub fn stop(self, ops: u64) -> Metrics {
        let secs = (self.clock.now() - self.start) as f64 / 1e9;
        let processes = self.plan.servers().processes();
        let sample = Sample::take(processes);
        let servers = sample.servers_since(&self.first_sample, processes);
        let client_cpu_us = procfs::process_cpu_us() - self.client_cpu_before_us;

        let mut metrics = Metrics::default();
        if !servers.is_empty() {
            let cpu_us: u64 = servers.iter().map(UsageChange::cpu_us).sum();
            metrics.set("server_cpu_us_per_op", per_op(cpu_us, ops));
            metrics.set("server_cpu_percent", round(cpu_us as f64 / 1e4 / secs));
        }
        metrics.set("client_cpu_us_per_op", per_op(client_cpu_us, ops));
        metrics.add_servers(&servers);
        metrics.add_machines(&sample.machines.since(&self.first_sample.machines), secs);
        metrics
    }
}

/// The measurement window, which follows the warm-up.
pub struct Window<'a> {
    plan: &'a Plan,
    clock: Clock,
    pub warmup_start: u64,
    pub start: u64,
    pub end: u64,
    meter: Option<UsageMeter<'a>>,
}

impl Window<'_> {
    /// Creates a window whose warm-up begins now.
    pub fn new(plan: &Plan, clock: Clock) -> Window<'_> {
        let warmup_start = clock.now();
        let Range { start, end } = plan.schedule().window(warmup_start);
        Window { plan, clock, warmup_start, start, end, meter: None }
    }

    pub fn contains(&self, time: u64) -> bool {
        (self.start..self.end).contains(&time)
    }

    /// Starts to measure the resource usage once the warm-up is over. Returns true only from the
    /// call that starts the measurement.
    pub fn advance(&mut self, now: u64) -> bool {
        let should_start = self.meter.is_none() && now >= self.start;
        if should_start {
            self.meter = Some(UsageMeter::start(self.plan, self.clock));
        }
        should_start
    }

    /// Returns the metrics that all jobs with a window report: the resource usage, the throughput
    /// and the error count.
    pub fn finish(self, ops: u64, errors: u64) -> Metrics {
        let mut metrics = self.meter.map(|meter| meter.stop(ops)).unwrap_or_default();
        metrics.set("ops_per_s", round(ops as f64 / self.plan.schedule().secs() as f64));
        metrics.set("errors", errors);
        metrics
    }

    /// Like `finish`, for a job whose operations are all in `stats`.
    pub fn into_result(self, stats: OpStats, problems: Vec<String>) -> JobResult {
        let metrics = self.finish(stats.successes, stats.errors);
        JobResult { metrics, latency: stats.latency, problems }
    }
}
