//! Measures the time from a write to its notification, with many watchers of one key and one writer at a constant rate.

use serde_json::Map;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::round;

const WRITES_PER_S: u64 = 100;
const SETTLE_TIME: u64 = SECOND / 3;
const TAG_WATCH: u32 = 1;
const TAG_WRITE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let writer = ctx.connect_clients(1)?;
    let key = format!("{}/wake", ctx.create_root(writer)?);
    ctx.call(writer, Request::Create { key: &key, ephemeral: false }, "create the key")?;
    let first_client = ctx.connect_clients(plan.conns)?;
    (first_client..first_client + plan.conns).for_each(|client| ctx.pool.send(client, Request::Watch(&key), TAG_WATCH));
    let mut pending = plan.conns;
    let result = ctx.run_until(clock.now() + 60 * SECOND, |_, received| match received.event {
        Event::Done { tag: TAG_WATCH, code: 0, .. } => {
            pending -= 1;
            Ok(pending == 0)
        }
        Event::Done { tag: TAG_WATCH, .. } | Event::Disconnected => Err(()),
        _ => Ok(false),
    });
    result.map_err(|error| {
        RunError::Prepare(format!("{pending} watches could not be set: {}", error.unwrap_or("no response".into())))
    })?;
    ctx.pause(SETTLE_TIME);

    let start = clock.now();
    let window_start = start + plan.warmup * SECOND;
    let window_end = window_start + plan.secs * SECOND;
    // The due time of each write, and the number of writes that each watcher has been notified of.
    let mut write_times: Vec<u64> = Vec::new();
    let mut seen_writes = vec![0usize; plan.conns];
    let mut latency = histogram();
    let (mut notifications, mut merged, mut errors, mut meter) = (0u64, 0u64, 0u64, None);
    let mut problems = Vec::new();
    'window: while clock.now() < window_end + SECOND {
        let now = clock.now();
        if meter.is_none() && now >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        let mut next_write = start + write_times.len() as u64 * SECOND / WRITES_PER_S;
        while next_write <= now && next_write < window_end {
            write_times.push(next_write);
            ctx.pool.send(writer, Request::Put(&key), TAG_WRITE);
            next_write = start + write_times.len() as u64 * SECOND / WRITES_PER_S;
        }
        let wake_at = if next_write < window_end { next_write } else { window_end + SECOND };
        ctx.pool.turn(wake_at, &mut ctx.events).map_err(super::local_error)?;
        for received in std::mem::take(&mut ctx.events) {
            match received.event {
                Event::WatchFired => {
                    let seen_writes = &mut seen_writes[received.client - first_client];
                    let Some(&oldest) = write_times.get(*seen_writes) else { continue };
                    if (window_start..window_end).contains(&oldest) {
                        record(&mut latency, received.time - oldest);
                        notifications += 1;
                    }
                    if T::REPORTS_EVERY_CHANGE {
                        *seen_writes += 1;
                    } else {
                        // One notification covers all writes so far.
                        merged += (write_times.len() - *seen_writes - 1) as u64;
                        *seen_writes = write_times.len();
                        if T::ONE_SHOT {
                            ctx.pool.send(received.client, Request::Watch(&key), TAG_WATCH);
                        }
                    }
                }
                Event::Done { code, .. } => errors += u64::from(code != 0),
                Event::Disconnected => {
                    problems.push(format!("a client lost its connection: {}", ctx.pool.take_error()));
                    break 'window;
                }
                _ => {}
            }
        }
    }
    let mut metrics = Map::new();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, notifications, &mut metrics);
    }
    let undelivered: usize = seen_writes.iter().map(|seen_writes| write_times.len() - seen_writes).sum();
    if undelivered > 0 && problems.is_empty() && T::REPORTS_EVERY_CHANGE {
        problems.push(format!("{undelivered} notifications did not arrive"));
    }
    metrics.insert("ops_per_s".into(), round(notifications as f64 / plan.secs as f64));
    metrics.insert("writes_per_s".into(), WRITES_PER_S.into());
    metrics.insert("merged".into(), merged.into());
    metrics.insert("errors".into(), errors.into());
    Ok(JobResult { metrics, latency, problems })
}
