//! Watch fan-out. Many clients watch one key that is written once a second. The job measures the
//! time until the last watcher is notified.

use hdrhistogram::Histogram;
use serde_json::Map;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter, median, millis};
use crate::clock::{MILLI, SECOND};
use crate::hosts::Process;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::round;

const WATCH_TIMEOUT: u64 = 60 * SECOND;
/// The pause between setting the watches and writing the key. Consul does not acknowledge a
/// blocking query, so the job allows this much time for the queries to reach the server.
const SETTLE_TIME: u64 = 300 * MILLI;
const NOTIFICATION_TIMEOUT: u64 = 20 * SECOND;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_clients(1)?;
    let key = format!("{}/fanout", ctx.create_root()?);
    ctx.call(writer, Request::Create { key: &key, is_ephemeral: false }, "create the key")?;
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
    let first_watcher = ctx.connect_clients(plan.conns)?;
    let connect_ns = ctx.clock.now() - start;

    let mut latency = histogram();
    let mut fanout_times = Vec::new();
    let mut lost_notifications = 0u64;
    let mut event_count = 0u64;
    let mut metrics = Map::new();
    let mut server_cpu_us = 0.0;
    let mut client_cpu_us = 0.0;
    // The warm-up lasts at most two rounds.
    let round_count = plan.warmup.min(2) + plan.secs;
    for round_index in 0..round_count {
        if round_index == 0 || T::HAS_ONE_SHOT_WATCHES {
            set_watches(ctx, first_watcher, watch)?;
        }
        ctx.pause(SETTLE_TIME);
        if round_index == 0 && !plan.processes.is_empty() {
            metrics.insert("watches_mb".into(), round(memory_mb(plan) - memory_before_mb));
        }
        let is_measured = round_index >= plan.warmup.min(2);
        let meter = UsageMeter::start(plan, ctx.clock);
        let write_time = ctx.clock.now();
        let notifications = write_and_wait(
            ctx,
            writer,
            change(round_index),
            write_time,
            is_measured.then_some(&mut latency),
        );
        if is_measured {
            let costs = meter.stop(notifications.count);
            let cost_of =
                |name: &str| costs.get(name).and_then(|cost| cost.as_f64()).unwrap_or(0.0);
            server_cpu_us += cost_of("server_cpu_us_per_op") * notifications.count as f64;
            client_cpu_us += cost_of("client_cpu_us_per_op") * notifications.count as f64;
            metrics.extend(costs);
            fanout_times.push(notifications.last_at - write_time);
            lost_notifications += plan.client_count() as u64 - notifications.count;
            event_count += notifications.count;
        }
        ctx.pause((write_time + SECOND).saturating_sub(ctx.clock.now()));
    }
    metrics.remove("server_cpu_percent");
    if event_count > 0 && !plan.processes.is_empty() {
        metrics.insert("server_cpu_us_per_op".into(), round(server_cpu_us / event_count as f64));
    }
    if event_count > 0 {
        metrics.insert("client_cpu_us_per_op".into(), round(client_cpu_us / event_count as f64));
    }
    metrics.insert("last_ms".into(), millis(median(&mut fanout_times)));
    metrics.insert("last_ms_best".into(), millis(fanout_times.first().copied().unwrap_or(0)));
    metrics.insert("last_ms_worst".into(), millis(fanout_times.last().copied().unwrap_or(0)));
    metrics.insert("writes".into(), fanout_times.len().into());
    metrics.insert("connect_ms".into(), millis(connect_ns));
    metrics.insert("errors".into(), lost_notifications.into());
    let problems = if lost_notifications > 0 {
        vec![format!("{lost_notifications} notifications did not arrive")]
    } else {
        Vec::new()
    };
    Ok(JobResult { metrics, latency, problems })
}

/// Returns the total resident memory of all servers, in MiB.
pub(super) fn memory_mb(plan: &Plan) -> f64 {
    let usages = plan.processes.iter().filter_map(Process::usage);
    usages.map(|usage| usage.rss_kb as f64 / 1024.0).sum()
}

/// Sets `plan.client_count()` watches. They are spread evenly over `plan.conns` connections,
/// starting with the pool's client `first_client`.
pub(super) fn set_watches<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    first_client: usize,
    watch: Request<'_>,
) -> Result<(), RunError> {
    let clients =
        (first_client..first_client + ctx.plan.conns).cycle().take(ctx.plan.client_count());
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
    let expected_count = ctx.plan.client_count() as u64;
    ctx.pool.send(writer, change, 2);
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
