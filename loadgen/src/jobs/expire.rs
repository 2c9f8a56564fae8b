//! Disconnects half of all clients without closing their sessions. Measures when their ephemeral
//! keys are deleted, and how the deletions affect the latency of another client's writes.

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
    let root = format!("{}/expire", ctx.create_root()?);
    ctx.call(writer, Request::Create { key: &root, is_ephemeral: false }, "create the parent key")?;
    let first_client = ctx.connect_clients(plan.conns)?;
    create_ephemerals(&mut ctx, first_client, &root)?;

    let disconnected_clients: Vec<usize> = (first_client..first_client + plan.conns)
        .filter(|client| (client - first_client) % 2 == 0)
        .collect();
    let surviving_key_count =
        ((plan.conns - disconnected_clients.len()) * EPHEMERALS_PER_SESSION) as i64;
    let session_timeout = u64::from(SESSION_MS) * MILLI;
    let (first_expiry, last_expiry) =
        disconnected_clients.iter().fold((u64::MAX, 0), |(earliest, latest), &client| {
            let expiry = ctx.pool.last_send_at(client) + session_timeout;
            (earliest.min(expiry), latest.max(expiry))
        });
    disconnected_clients.iter().for_each(|&client| ctx.pool.disconnect(client));
    let meter = UsageMeter::start(plan, clock);
    let start = clock.now();
    let deadline = last_expiry + 60 * SECOND;
    let mut background_writer = BackgroundWriter::new(writer, &root, start);
    let mut next_count_at = start;
    let mut is_counting = false;
    let mut first_deleted_at = 0;
    let mut all_deleted_at = 0;
    let mut remaining_keys = i64::MAX;
    let total_keys = (plan.conns * EPHEMERALS_PER_SESSION) as i64;
    while all_deleted_at == 0 && clock.now() < deadline {
        let now = clock.now();
        let next_write_at = background_writer.send_due(&mut ctx.pool, now);
        if !is_counting && next_count_at <= now {
            ctx.pool.send(counting_client, Request::Count(&root), TAG_COUNT);
            is_counting = true;
            next_count_at = now + COUNT_INTERVAL;
        }
        for client_event in ctx.poll(next_write_at.min(next_count_at.max(now + MILLI)))? {
            match client_event.event {
                Event::Done { tag: TAG_COUNT, value, .. } => {
                    is_counting = false;
                    remaining_keys = value;
                    if remaining_keys < total_keys && first_deleted_at == 0 {
                        first_deleted_at = client_event.time;
                    }
                    if remaining_keys <= surviving_key_count {
                        all_deleted_at = client_event.time;
                    }
                }
                Event::Disconnected => return Err(RunError::Prepare(ctx.pool.take_error())),
                _ => background_writer.on_event(&client_event),
            }
        }
    }
    background_writer.drain(&mut ctx);
    let mut metrics = meter.stop((disconnected_clients.len() * EPHEMERALS_PER_SESSION) as u64);
    let mut problems = Vec::new();
    if all_deleted_at == 0 {
        problems.push(format!(
            "{} ephemeral znodes of disconnected sessions still exist",
            remaining_keys - surviving_key_count
        ));
    } else {
        metrics
            .insert("gone_after_due_ms".into(), millis(all_deleted_at.saturating_sub(last_expiry)));
        metrics.insert("all_gone_ms".into(), millis(all_deleted_at - start));
    }
    if first_deleted_at > 0 {
        let early_ns = first_expiry.saturating_sub(first_deleted_at);
        metrics.insert("first_early_ms".into(), millis(early_ns));
    }
    metrics.insert("stall_ms".into(), millis(background_writer.latency.max()));
    metrics.insert("errors".into(), background_writer.errors.into());
    Ok(JobResult { metrics, latency: background_writer.latency, problems })
}

fn create_ephemerals<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    first_client: usize,
    root: &str,
) -> Result<(), RunError> {
    let count = ctx.plan.conns;
    // Each client creates one key at a time, so that no server reaches its limit of outstanding
    // requests.
    let mut created_counts = vec![0; count];
    let create = |pool: &mut crate::load::pool::ClientPool<T>, client: usize, index: usize| {
        let key = format!("{root}/e-{}-{index}", client - first_client);
        pool.send(client, Request::Create { key: &key, is_ephemeral: true }, TAG_CREATE);
    };
    (first_client..first_client + count).for_each(|client| create(&mut ctx.pool, client, 0));
    let mut remaining_creates = count * EPHEMERALS_PER_SESSION;
    let deadline = ctx.clock.now() + CREATE_TIMEOUT;
    let result = ctx.run_until(deadline, |pool, client_event| match client_event.event {
        Event::Done { tag: TAG_CREATE, code: 0, .. } => {
            let index = &mut created_counts[client_event.client - first_client];
            *index += 1;
            if *index < EPHEMERALS_PER_SESSION {
                create(pool, client_event.client, *index);
            }
            remaining_creates -= 1;
            Ok(remaining_creates == 0)
        }
        Event::Done { tag: TAG_CREATE, .. } | Event::Disconnected => Err(()),
        _ => Ok(false),
    });
    result.map_err(|error| {
        RunError::Prepare(format!("{remaining_creates} ephemerals could not be created: {error}"))
    })
}
