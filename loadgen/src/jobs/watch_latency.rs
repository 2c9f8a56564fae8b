//! Measures the time from a write to its notification, with many watchers of one key and one writer
//! at a constant rate.

use super::fanout::set_watches;
use super::{JobContext, JobResult, SESSION_MS, Window};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

const WRITES_PER_S: u64 = 100;
const SETTLE_TIME: u64 = SECOND / 3;
const TAG_WATCH: u32 = 1;
const TAG_WRITE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let writer = ctx.connect_clients(1)?;
    let key = format!("{}/wake", ctx.create_root()?);
    ctx.call(writer, Request::Create { key: &key, is_ephemeral: false }, "create the key")?;
    let first_client = ctx.connect_clients(plan.conns)?;
    set_watches(&mut ctx, first_client, Request::Watch(&key))?;
    ctx.pause(SETTLE_TIME);

    let mut window = Window::new(plan, clock);
    let start = window.warmup_start;
    // The due time of each write so far.
    let mut write_times: Vec<u64> = Vec::new();
    // For each watcher, the number of writes that it has been notified of.
    let mut seen_writes = vec![0usize; plan.conns];
    let mut latency = histogram();
    let mut notifications = 0u64;
    let mut merged_writes = 0u64;
    let mut errors = 0u64;
    let mut problems = Vec::new();
    'window: while clock.now() < window.end + SECOND {
        let now = clock.now();
        window.advance(now);
        let mut next_write_at = start + write_times.len() as u64 * SECOND / WRITES_PER_S;
        while next_write_at <= now && next_write_at < window.end {
            write_times.push(next_write_at);
            ctx.pool.send(writer, Request::Put(&key), TAG_WRITE);
            next_write_at = start + write_times.len() as u64 * SECOND / WRITES_PER_S;
        }
        for client_event in
            ctx.poll(if next_write_at < window.end { next_write_at } else { window.end + SECOND })?
        {
            match client_event.event {
                Event::WatchFired => {
                    let seen_writes = &mut seen_writes[client_event.client - first_client];
                    let Some(&oldest_write_time) = write_times.get(*seen_writes) else { continue };
                    if window.contains(oldest_write_time) {
                        record(&mut latency, client_event.time - oldest_write_time);
                        notifications += 1;
                    }
                    if T::REPORTS_EVERY_CHANGE {
                        *seen_writes += 1;
                    } else {
                        // One notification covers all writes so far.
                        merged_writes += (write_times.len() - *seen_writes - 1) as u64;
                        *seen_writes = write_times.len();
                        if T::HAS_ONE_SHOT_WATCHES {
                            ctx.pool.send(client_event.client, Request::Watch(&key), TAG_WATCH);
                        }
                    }
                }
                Event::Done { code, .. } => errors += u64::from(code != 0),
                Event::Disconnected => {
                    problems
                        .push(format!("a client lost its connection: {}", ctx.pool.take_error()));
                    break 'window;
                }
                _ => {}
            }
        }
    }
    let mut metrics = window.finish(notifications, errors);
    let undelivered_count: usize =
        seen_writes.iter().map(|seen_writes| write_times.len() - seen_writes).sum();
    if undelivered_count > 0 && problems.is_empty() && T::REPORTS_EVERY_CHANGE {
        problems.push(format!("{undelivered_count} notifications did not arrive"));
    }
    metrics.insert("writes_per_s".into(), WRITES_PER_S.into());
    metrics.insert("merged".into(), merged_writes.into());
    Ok(JobResult { metrics, latency, problems })
}
