//! Service discovery. Each service has one subscriber and ten instances, whose heartbeats keep their ephemeral keys alive. While
//! instances leave and rejoin, the job measures how long a subscriber's list is stale and what the heartbeats cost.

use serde_json::{Map, Value};

use super::{JobContext, JobResult, UsageMeter};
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
/// The rate at which instances leave or rejoin. A churn of 1% per minute would give too few samples in a short run.
const CHANGES_PER_S: u64 = 10;
const SETTLE_TIME: u64 = SECOND / 3;

const TAG_JOIN: u32 = 1;
const TAG_WATCH: u32 = 2;
const TAG_HEARTBEAT: u32 = 3;
const TAG_LEAVE: u32 = 4;

fn join_request(key: &str) -> Request<'_> {
    Request::Create { key, ephemeral: true }
}

fn watch_request(key: &str) -> Request<'_> {
    Request::WatchPrefix { key, once: false }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let services = plan.conns.div_ceil(INSTANCES_PER_SERVICE);
    let mut ctx = JobContext::<T>::new(plan, TTL_MS)?;
    let clock = ctx.clock;
    let first_client = ctx.connect_clients(plan.conns)?;
    let root = ctx.create_root(first_client)?;
    let run_id = unique_run_id();
    let service = |index: usize| format!("{root}/service-{run_id}-{index:05}");
    if plan.target == Protocol::Zk {
        for index in 0..services {
            ctx.call(first_client, Request::Create { key: &service(index), ephemeral: false }, "create a service")?;
        }
    }
    ctx.open_sessions(first_client, plan.conns)?;
    let instance = |index: usize| format!("{}/instance-{index:06}", service(index % services));
    let clients = first_client..first_client + plan.conns;
    let mut join_latency = histogram();
    let result = ctx.run_batch(
        clients,
        plan.conns,
        1,
        |pool, client, index| pool.send(client, join_request(&instance(client - first_client)), index as u32),
        &mut join_latency,
    )?;
    if !result.failed.is_empty() {
        let failed = result.failed.len();
        return Err(RunError::Prepare(format!("{failed} of {} instances could not join", plan.conns)));
    }
    let first_watcher = ctx.connect_clients(services)?;
    for index in 0..services {
        ctx.pool.send(first_watcher + index, watch_request(&service(index)), TAG_WATCH);
    }
    ctx.pause(SETTLE_TIME);

    let start = clock.now();
    let window_start = start + plan.warmup * SECOND;
    let window_end = window_start + plan.secs * SECOND;
    // For each service, the time of the oldest change that its subscriber has not yet been notified of.
    let mut unnotified_since: Vec<Option<u64>> = vec![None; services];
    let mut is_registered = vec![true; plan.conns];
    let mut heartbeat_due: Vec<u64> =
        (0..plan.conns as u64).map(|index| start + HEARTBEAT_INTERVAL * index / plan.conns as u64).collect();
    let mut heartbeat_sent = vec![0; plan.conns];
    let (mut latency, mut heartbeats) = (histogram(), histogram());
    let (mut notifications, mut changes, mut merged, mut errors, mut meter) = (0u64, 0u64, 0u64, 0u64, None);
    let (mut next_change, mut next_heartbeat) = (start, 0);
    let mut problems = Vec::new();
    'window: while clock.now() < window_end {
        let now = clock.now();
        if meter.is_none() && now >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        while heartbeat_due[next_heartbeat] <= now {
            heartbeat_sent[next_heartbeat] = now;
            heartbeat_due[next_heartbeat] += HEARTBEAT_INTERVAL;
            ctx.pool.send(first_client + next_heartbeat, Request::KeepAlive, TAG_HEARTBEAT);
            next_heartbeat = (next_heartbeat + 1) % plan.conns;
        }
        while next_change <= now {
            // Change the first instance of every service, then the second of every service, and so on.
            let index = changes as usize % plan.conns;
            changes += 1;
            let pending = &mut unnotified_since[index % services];
            merged += u64::from(pending.is_some());
            pending.get_or_insert(next_change);
            next_change += SECOND / CHANGES_PER_S;
            let key = instance(index);
            let (request, tag) =
                if is_registered[index] { (Request::Delete(&key), TAG_LEAVE) } else { (join_request(&key), TAG_JOIN) };
            is_registered[index] = !is_registered[index];
            ctx.pool.send(first_client + index, request, tag);
        }
        let wake_at = next_change.min(heartbeat_due[next_heartbeat]).min(window_end);
        ctx.pool.turn(wake_at, &mut ctx.events).map_err(super::local_error)?;
        for received in std::mem::take(&mut ctx.events) {
            match received.event {
                Event::WatchFired if received.client >= first_watcher => {
                    let index = received.client - first_watcher;
                    if let Some(sent_at) = unnotified_since[index].take()
                        && sent_at >= window_start
                    {
                        record(&mut latency, received.time - sent_at);
                        notifications += 1;
                    }
                    if T::ONE_SHOT {
                        ctx.pool.send(received.client, watch_request(&service(index)), TAG_WATCH);
                    }
                }
                Event::Done { tag: TAG_HEARTBEAT, code, .. } => {
                    let sent_at = heartbeat_sent[received.client - first_client];
                    if sent_at >= window_start {
                        record(&mut heartbeats, received.time - sent_at);
                    }
                    errors += u64::from(code != 0);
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
        meter.stop(plan, clock, notifications + heartbeats.len(), &mut metrics);
    }
    let late_count = unnotified_since.iter().flatten().filter(|sent_at| **sent_at + SECOND < window_end).count();
    if late_count > 0 && problems.is_empty() {
        problems.push(format!("{late_count} subscribers were not notified within a second"));
    }
    let mut object = histogram_json(&heartbeats);
    object.insert("ops_per_s".into(), round(heartbeats.len() as f64 / plan.secs as f64));
    metrics.insert("heartbeat".into(), Value::Object(object));
    metrics.insert("ops_per_s".into(), round(notifications as f64 / plan.secs as f64));
    metrics.insert("changes_per_s".into(), CHANGES_PER_S.into());
    metrics.insert("services".into(), services.into());
    metrics.insert("merged".into(), merged.into());
    metrics.insert("errors".into(), errors.into());
    Ok(JobResult { metrics, latency, problems })
}
