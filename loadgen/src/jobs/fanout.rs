//! Watch fan-out. Many clients watch one key that is written at a fixed rate. The job measures
//! the time until the last watcher is notified.

use std::ops::Range;

use hdrhistogram::Histogram;

use super::context::{JobContext, SESSION_MS};
use super::meter::UsageMeter;
use super::result::{JobResult, median};
use crate::clock::{MILLI, SECOND};
use crate::hosts::Process;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::{Metrics, millis, round};

const WATCH_TIMEOUT: u64 = 60 * SECOND;
/// The pause between setting the watches and writing the key. Consul does not acknowledge a
/// blocking query, so the job allows this much time for the queries to reach the server.
const SETTLE_TIME: u64 = 300 * MILLI;
const NOTIFICATION_TIMEOUT: u64 = 20 * SECOND;
const WARMUP_ROUNDS_MAX: u64 = 2;
const TAG_CHANGE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_client()?;
    let key = format!("{}/fanout", ctx.create_root()?);
    ctx.call(writer, Request::create(&key), "create the key")?;
    measure_fanout(&mut ctx, writer, Request::Watch(&key), |_| Request::Put(&key))
}

/// Measures the fan-out latency over several rounds. All clients send the request `watch`. In each
/// round, the client `writer` sends `change(round_index)`, which must trigger all watches.
pub(super) fn measure_fanout<'a, T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    writer: usize,
    watch: Request<'a>,
    change: impl Fn(u64) -> Request<'a>,
) -> Result<JobResult, RunError> {
    let plan = ctx.plan;
    let start = ctx.clock.now();
    let memory_before_mb = memory_mb(plan);
    let watchers = ctx.connect_clients(plan.clients().conns())?;
    let mut rounds = Rounds::new();
    rounds.metrics.set("connect_ms", millis(ctx.clock.now() - start));

    let warmup_rounds = plan.schedule().warmup_secs().min(WARMUP_ROUNDS_MAX);
    for index in 0..warmup_rounds + plan.schedule().op_count() {
        if index == 0 || T::HAS_ONE_SHOT_WATCHES {
            set_watches(ctx, watchers.clone(), watch)?;
        }
        ctx.pause(SETTLE_TIME);
        if index == 0 && !plan.servers().processes().is_empty() {
            rounds.metrics.set("watches_mb", round(memory_mb(plan) - memory_before_mb));
        }

        let is_measured = index >= warmup_rounds;
        let meter = UsageMeter::start(plan, ctx.clock);
        let write_time = ctx.clock.now();
        let latency = is_measured.then_some(&mut rounds.latency);
        let notifications = write_and_wait(ctx, writer, change(index), write_time, latency);
        if is_measured {
            rounds.add(notifications.last_at - write_time, notifications.count, meter);
        }

        let next_write_time = write_time + plan.schedule().interval();
        ctx.pause(next_write_time.saturating_sub(ctx.clock.now() + SETTLE_TIME));
    }
    Ok(rounds.into_result(plan))
}

/// The totals of the measured rounds.
struct Rounds {
    /// For each round, the time from the write to its last notification.
    fanout_times: Vec<u64>,
    latency: Histogram<u64>,
    event_count: u64,
    server_cpu_us: f64,
    client_cpu_us: f64,
    /// Includes the resource usage of the latest round.
    metrics: Metrics,
}

impl Rounds {
    fn new() -> Rounds {
        Rounds {
            fanout_times: Vec::new(),
            latency: histogram(),
            event_count: 0,
            server_cpu_us: 0.0,
            client_cpu_us: 0.0,
            metrics: Metrics::default(),
        }
    }

    fn add(&mut self, fanout_time: u64, event_count: u64, meter: UsageMeter<'_>) {
        let costs = meter.stop(event_count);
        let total = |name: &str| costs.number(name).unwrap_or(0.0) * event_count as f64;
        self.server_cpu_us += total("server_cpu_us_per_op");
        self.client_cpu_us += total("client_cpu_us_per_op");
        self.metrics.extend(costs);

        self.fanout_times.push(fanout_time);
        self.event_count += event_count;
    }

    fn into_result(self, plan: &Plan) -> JobResult {
        let Rounds { mut fanout_times, latency, event_count, mut metrics, .. } = self;
        let per_event = |cpu_us: f64| round(cpu_us / event_count as f64);
        metrics.remove("server_cpu_percent");
        if event_count > 0 && !plan.servers().processes().is_empty() {
            metrics.set("server_cpu_us_per_op", per_event(self.server_cpu_us));
        }
        if event_count > 0 {
            metrics.set("client_cpu_us_per_op", per_event(self.client_cpu_us));
        }

        metrics.set("last_ms", millis(median(&mut fanout_times)));
        metrics.set("last_ms_best", millis(fanout_times.first().copied().unwrap_or(0)));
        metrics.set("last_ms_worst", millis(fanout_times.last().copied().unwrap_or(0)));
        metrics.set("writes", fanout_times.len());

        let lost_count = (fanout_times.len() * plan.clients().count()) as u64 - event_count;
        metrics.set("errors", lost_count);
        let problem =
            (lost_count > 0).then(|| format!("{lost_count} notifications did not arrive"));
        JobResult { metrics, latency, problems: Vec::from_iter(problem) }
    }
}

/// Returns the total resident memory of all servers, in MiB.
pub(super) fn memory_mb(plan: &Plan) -> f64 {
    let usages = plan.servers().processes().iter().filter_map(Process::usage);
    usages.map(|usage| usage.rss_kb as f64 / 1024.0).sum()
}

/// Sets one watch for each logical client of the plan, spread evenly over `connections`.
pub(super) fn set_watches<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    connections: Range<usize>,
    watch: Request<'_>,
) -> Result<(), RunError> {
    let clients = connections.cycle().take(ctx.plan.clients().count());
    ctx.send_all(clients, watch, WATCH_TIMEOUT, "watches could not be set")
}

struct Notifications {
    count: u64,
    last_at: u64,
}

fn write_and_wait<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    writer: usize,
    change: Request<'_>,
    write_time: u64,
    mut latency: Option<&mut Histogram<u64>>,
) -> Notifications {
    let expected_count = ctx.plan.clients().count() as u64;
    ctx.pool.send(writer, change, TAG_CHANGE);

    let mut notifications = Notifications { count: 0, last_at: write_time };
    // Ignore a timeout: the caller counts the watchers that were not notified in time.
    let _ = ctx.run_until(write_time + NOTIFICATION_TIMEOUT, |_, client_event| {
        if client_event.event == Event::WatchFired {
            notifications.count += 1;
            notifications.last_at = client_event.time;
            if let Some(latency) = latency.as_deref_mut() {
                record(latency, client_event.time - write_time);
            }
        }
        Ok(notifications.count == expected_count)
    });
    notifications
}
