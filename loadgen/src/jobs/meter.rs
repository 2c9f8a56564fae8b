//! The measurement window of a job, and the resource usage within it.

use serde_json::{Map, Value};

use crate::clock::{Clock, SECOND};
use crate::hosts::{Sample, procfs};
use crate::plan::Plan;
use crate::results::output::{add_machine_metrics, per_op, round, server_json};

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
            first_sample: Sample::take(&plan.processes),
            client_cpu_before_us: procfs::process_cpu_us(),
            start: clock.now(),
        }
    }

    /// Returns the usage since the meter was started as metrics. `ops` is the number of operations,
    /// for the costs per operation.
    pub fn stop(self, ops: u64) -> Map<String, Value> {
        let secs = (self.clock.now() - self.start) as f64 / 1e9;
        let mut metrics = Map::new();
        let sample = Sample::take(&self.plan.processes);
        let usages = sample.servers_since(&self.first_sample, &self.plan.processes);
        if !usages.is_empty() {
            let cpu_us: u64 = usages.iter().map(|(_, before, after)| after.cpu_since(before)).sum();
            metrics.insert("server_cpu_us_per_op".into(), per_op(cpu_us, ops));
            metrics.insert("server_cpu_percent".into(), round(cpu_us as f64 / 1e4 / secs));
        }
        metrics.insert(
            "client_cpu_us_per_op".into(),
            per_op(procfs::process_cpu_us() - self.client_cpu_before_us, ops),
        );
        metrics.insert("servers".into(), usages.iter().map(server_json).collect());
        add_machine_metrics(
            &sample.machines.since(&self.first_sample.machines),
            secs,
            &mut metrics,
        );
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
        let start = warmup_start + plan.warmup * SECOND;
        Window { plan, clock, warmup_start, start, end: start + plan.secs * SECOND, meter: None }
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
    pub fn finish(self, ops: u64, errors: u64) -> Map<String, Value> {
        let mut metrics = self.meter.map(|meter| meter.stop(ops)).unwrap_or_default();
        metrics.insert("ops_per_s".into(), round(ops as f64 / self.plan.secs as f64));
        metrics.insert("errors".into(), errors.into());
        metrics
    }
}
