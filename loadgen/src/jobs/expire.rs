//! Disconnects half of all clients without closing their sessions. Measures when their ephemeral keys are deleted, and the impact
//! on other clients.

use serde_json::Map;

use super::background::BackgroundWriter;
use super::{JobContext, JobResult, UsageMeter, millis};
use crate::clock::{MILLI, SECOND};
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::plan::Plan;

const EPHEMERALS_PER_SESSION: usize = 10;
const SESSION_MS: u32 = 10_000;
const COUNT_INTERVAL: u64 = 10 * MILLI;
const CREATE_TIMEOUT: u64 = 120 * SECOND;
const TAG_CREATE: u32 = 1;
const TAG_COUNT: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let writer = ctx.connect_clients(2)?;
    let counting_client = writer + 1;
    let root = format!("{}/expire", ctx.create_root(writer)?);
    ctx.call(writer, Request::Create { key: &root, ephemeral: false }, "create the parent key")?;
    let first_client = ctx.connect_clients(plan.conns)?;
    create_ephemerals(&mut ctx, first_client, &root)?;

    let disconnected: Vec<usize> =
        (first_client..first_client + plan.conns).filter(|client| (client - first_client) % 2 == 0).collect();
    let surviving_keys = ((plan.conns - disconnected.len()) * EPHEMERALS_PER_SESSION) as i64;
    let session_timeout = u64::from(SESSION_MS) * MILLI;
    let (first_expiry, last_expiry) = disconnected.iter().fold((u64::MAX, 0), |(low, high), &client| {
        let expiry = ctx.pool.last_send(client) + session_timeout;
        (low.min(expiry), high.max(expiry))
    });
    disconnected.iter().for_each(|&client| ctx.pool.disconnect(client));
    let meter = UsageMeter::start(plan, clock);
    let start = clock.now();
    let deadline = last_expiry + 60 * SECOND;
    let mut background = BackgroundWriter::new(writer, &root, start);
    let (mut next_count, mut counting) = (start, false);
    let (mut first_deleted_at, mut all_deleted_at, mut remaining) = (0, 0, i64::MAX);
    let total = (plan.conns * EPHEMERALS_PER_SESSION) as i64;
    while all_deleted_at == 0 && clock.now() < deadline {
        let now = clock.now();
        let next_write = background.send_due(&mut ctx.pool, now);
        if !counting && next_count <= now {
            ctx.pool.send(counting_client, Request::Count(&root), TAG_COUNT);
            (counting, next_count) = (true, now + COUNT_INTERVAL);
        }
        ctx.pool.turn(next_write.min(next_count.max(now + MILLI)), &mut ctx.events).map_err(super::local_error)?;
        for received in std::mem::take(&mut ctx.events) {
            match received.event {
                Event::Done { tag: TAG_COUNT, value, .. } => {
                    (counting, remaining) = (false, value);
                    if remaining < total && first_deleted_at == 0 {
                        first_deleted_at = received.time;
                    }
                    if remaining <= surviving_keys {
                        all_deleted_at = received.time;
                    }
                }
                Event::Disconnected => return Err(RunError::Prepare(ctx.pool.take_error())),
                _ => drop(background.on_event(&received)),
            }
        }
    }
    background.drain(&mut ctx);
    let mut metrics = Map::new();
    meter.stop(plan, clock, (disconnected.len() * EPHEMERALS_PER_SESSION) as u64, &mut metrics);
    let mut problems = Vec::new();
    if all_deleted_at == 0 {
        problems.push(format!("{} ephemeral znodes of disconnected sessions still exist", remaining - surviving_keys));
    } else {
        metrics.insert("gone_after_due_ms".into(), millis(all_deleted_at.saturating_sub(last_expiry)));
        metrics.insert("all_gone_ms".into(), millis(all_deleted_at - start));
    }
    if first_deleted_at > 0 {
        let early_ns = first_expiry.saturating_sub(first_deleted_at);
        metrics.insert("first_early_ms".into(), millis(early_ns));
    }
    metrics.insert("stall_ms".into(), millis(background.latency.max()));
    metrics.insert("errors".into(), background.errors.into());
    Ok(JobResult { metrics, latency: background.latency, problems })
}

fn create_ephemerals<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    first_client: usize,
    root: &str,
) -> Result<(), RunError> {
    let count = ctx.plan.conns;
    // Each client creates one key at a time, so that no server reaches its limit of outstanding requests.
    let mut created = vec![0; count];
    let create = |pool: &mut crate::load::pool::ClientPool<T>, client: usize, index: usize| {
        let key = format!("{root}/e-{}-{index}", client - first_client);
        pool.send(client, Request::Create { key: &key, ephemeral: true }, TAG_CREATE);
    };
    (first_client..first_client + count).for_each(|client| create(&mut ctx.pool, client, 0));
    let mut pending = count * EPHEMERALS_PER_SESSION;
    let deadline = ctx.clock.now() + CREATE_TIMEOUT;
    let result = ctx.run_until(deadline, |pool, received| match received.event {
        Event::Done { tag: TAG_CREATE, code: 0, .. } => {
            let index = &mut created[received.client - first_client];
            *index += 1;
            if *index < EPHEMERALS_PER_SESSION {
                create(pool, received.client, *index);
            }
            pending -= 1;
            Ok(pending == 0)
        }
        Event::Done { tag: TAG_CREATE, .. } | Event::Disconnected => Err(()),
        _ => Ok(false),
    });
    result.map_err(|error| {
        let error = error.unwrap_or("timed out".into());
        RunError::Prepare(format!("{pending} ephemerals could not be created: {error}"))
    })
}
