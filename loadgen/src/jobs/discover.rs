//! Service discovery. Each service has one subscriber and ten instances, whose heartbeats keep
//! their ephemeral keys alive. Instances leave and rejoin. The job measures how long it takes until
//! the subscriber is notified, and what the heartbeats cost.

use serde_json::Value;

use super::{JobContext, JobResult, Window};
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::{histogram_json, round};
use crate::types::Protocol;

const INSTANCES_PER_SERVICE: usize = 10;
const TTL_MS: u32 = 10_000;
const HEARTBEAT_INTERVAL: u64 = 3 * SECOND;
/// The rate at which instances leave or rejoin. It is unrealistically high, so that a short run
/// yields enough samples.
const CHANGES_PER_S: u64 = 10;
const SETTLE_TIME: u64 = SECOND / 3;

const TAG_JOIN: u32 = 1;
const TAG_WATCH: u32 = 2;
const TAG_HEARTBEAT: u32 = 3;
const TAG_LEAVE: u32 = 4;

fn join_request(key: &str) -> Request<'_> {
    Request::Create { key, is_ephemeral: true }
}

fn watch_request(key: &str) -> Request<'_> {
    Request::WatchPrefix { key, is_one_shot: false }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let service_count = plan.conns.div_ceil(INSTANCES_PER_SERVICE);
    let mut ctx = JobContext::<T>::connect(plan, TTL_MS)?;
    let clock = ctx.clock;
    let root = ctx.create_root()?;
    let run_id = unique_run_id();
    let service_key = |index: usize| format!("{root}/service-{run_id}-{index:05}");
    if plan.target == Protocol::Zk {
        for index in 0..service_count {
            ctx.call(
                0,
                Request::Create { key: &service_key(index), is_ephemeral: false },
                "create a service",
            )?;
        }
    }
    ctx.open_sessions(0..plan.conns)?;
    let instance_key =
        |index: usize| format!("{}/instance-{index:06}", service_key(index % service_count));
    let result = ctx.run_batch(0..plan.conns, plan.conns, 1, |pool, client, index| {
        pool.send(client, join_request(&instance_key(client)), index as u32)
    })?;
    if let failure_count @ 1.. = result.failed_indexes.len() {
        return Err(RunError::Prepare(format!(
            "{failure_count} of {} instances could not join",
            plan.conns
        )));
    }
    let first_watcher = ctx.connect_clients(service_count)?;
    for index in 0..service_count {
        ctx.pool.send(first_watcher + index, watch_request(&service_key(index)), TAG_WATCH);
    }
    ctx.pause(SETTLE_TIME);

    let mut window = Window::new(plan, clock);
    let start = window.warmup_start;
    // For each service, the time of the oldest change that its subscriber has not yet been notified
    // of.
    let mut unnotified_since: Vec<Option<u64>> = vec![None; service_count];
    let mut is_registered = vec![true; plan.conns];
    let mut heartbeat_due_at: Vec<u64> = (0..plan.conns as u64)
        .map(|index| start + HEARTBEAT_INTERVAL * index / plan.conns as u64)
        .collect();
    let mut heartbeat_sent_at = vec![0; plan.conns];
    let mut latency = histogram();
    let mut heartbeat_latency = histogram();
    let mut notifications = 0u64;
    let mut change_count = 0u64;
    let mut merged_changes = 0u64;
    let mut errors = 0u64;
    let mut next_change_at = start;
    let mut next_heartbeat_client = 0;
    let mut problems = Vec::new();
    'window: while clock.now() < window.end {
        let now = clock.now();
        window.advance(now);
        while heartbeat_due_at[next_heartbeat_client] <= now {
            heartbeat_sent_at[next_heartbeat_client] = now;
            heartbeat_due_at[next_heartbeat_client] += HEARTBEAT_INTERVAL;
            ctx.pool.send(next_heartbeat_client, Request::KeepAlive, TAG_HEARTBEAT);
            next_heartbeat_client = (next_heartbeat_client + 1) % plan.conns;
        }
        while next_change_at <= now {
            // Take the instances in turn: the first instance of every service, then the second of
            // every service, and so on.
            let index = change_count as usize % plan.conns;
            change_count += 1;
            let oldest_change_at = &mut unnotified_since[index % service_count];
            merged_changes += u64::from(oldest_change_at.is_some());
            oldest_change_at.get_or_insert(next_change_at);
            next_change_at += SECOND / CHANGES_PER_S;
            let key = instance_key(index);
            let (request, tag) = if is_registered[index] {
                (Request::Delete(&key), TAG_LEAVE)
            } else {
                (join_request(&key), TAG_JOIN)
            };
            is_registered[index] = !is_registered[index];
            ctx.pool.send(index, request, tag);
        }
        for client_event in
            ctx.poll(next_change_at.min(heartbeat_due_at[next_heartbeat_client]).min(window.end))?
        {
            match client_event.event {
                Event::WatchFired if client_event.client >= first_watcher => {
                    let index = client_event.client - first_watcher;
                    if let Some(sent_at) = unnotified_since[index].take()
                        && sent_at >= window.start
                    {
                        record(&mut latency, client_event.time - sent_at);
                        notifications += 1;
                    }
                    if T::HAS_ONE_SHOT_WATCHES {
                        ctx.pool.send(
                            client_event.client,
                            watch_request(&service_key(index)),
                            TAG_WATCH,
                        );
                    }
                }
                Event::Done { tag: TAG_HEARTBEAT, code, .. } => {
                    let sent_at = heartbeat_sent_at[client_event.client];
                    if sent_at >= window.start {
                        record(&mut heartbeat_latency, client_event.time - sent_at);
                    }
                    errors += u64::from(code != 0);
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
    let unnotified_count =
        unnotified_since.iter().flatten().filter(|sent_at| **sent_at + SECOND < window.end).count();
    // The cost per operation includes the heartbeats, but the throughput counts only notifications.
    let mut metrics = window.finish(notifications + heartbeat_latency.len(), errors);
    if unnotified_count > 0 && problems.is_empty() {
        problems.push(format!("{unnotified_count} subscribers were not notified within a second"));
    }
    let mut heartbeat_json = histogram_json(&heartbeat_latency);
    heartbeat_json
        .insert("ops_per_s".into(), round(heartbeat_latency.len() as f64 / plan.secs as f64));
    metrics.insert("heartbeat".into(), Value::Object(heartbeat_json));
    metrics.insert("ops_per_s".into(), round(notifications as f64 / plan.secs as f64));
    metrics.insert("changes_per_s".into(), CHANGES_PER_S.into());
    metrics.insert("services".into(), service_count.into());
    metrics.insert("merged".into(), merged_changes.into());
    Ok(JobResult { metrics, latency, problems })
}
