//! Disconnects half of all clients without closing their sessions. Measures when their ephemeral
//! keys are deleted, and how the deletions affect the latency of another client's writes.

use std::ops::Range;

use super::background::BackgroundWriter;
use super::context::JobContext;
use super::meter::UsageMeter;
use super::result::JobResult;
use crate::clock::{MILLI, SECOND};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::plan::Plan;
use crate::results::metrics::millis;

const EPHEMERALS_PER_SESSION: usize = 10;
const SESSION_MS: u32 = 10_000;
const COUNT_INTERVAL: u64 = 10 * MILLI;
const CREATE_TIMEOUT: u64 = 120 * SECOND;
const DELETION_TIMEOUT: u64 = 60 * SECOND;
const TAG_CREATE: u32 = 1;
const TAG_COUNT: u32 = 2;

/// A client that counts the ephemeral keys again and again, to see when they are deleted.
struct KeyCounter<'a> {
    client: usize,
    root: &'a str,
    total_keys: i64,
    /// The number of keys whose sessions stay alive.
    surviving_keys: i64,
    remaining_keys: i64,
    is_counting: bool,
    next_count_at: u64,
    first_deleted_at: Option<u64>,
    all_deleted_at: Option<u64>,
}

impl KeyCounter<'_> {
    fn new(client: usize, root: &str, sessions: usize, expiring_sessions: usize) -> KeyCounter<'_> {
        KeyCounter {
            client,
            root,
            total_keys: (sessions * EPHEMERALS_PER_SESSION) as i64,
            surviving_keys: ((sessions - expiring_sessions) * EPHEMERALS_PER_SESSION) as i64,
            remaining_keys: i64::MAX,
            is_counting: false,
            next_count_at: 0,
            first_deleted_at: None,
            all_deleted_at: None,
        }
    }

    /// Returns the time at which it wants to be called again.
    fn send_due<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, now: u64) -> u64 {
        if !self.is_counting && self.next_count_at <= now {
            pool.send(self.client, Request::Count(self.root), TAG_COUNT);
            self.is_counting = true;
            self.next_count_at = now + COUNT_INTERVAL;
        }
        self.next_count_at.max(now + MILLI)
    }

    fn on_count(&mut self, count: i64, now: u64) {
        self.is_counting = false;
        self.remaining_keys = count;
        if count < self.total_keys {
            self.first_deleted_at.get_or_insert(now);
        }
        if count <= self.surviving_keys {
            self.all_deleted_at = Some(now);
        }
    }

    fn problem(&self) -> Option<String> {
        let count = self.remaining_keys - self.surviving_keys;
        (count > 0)
            .then(|| format!("{count} ephemeral znodes of disconnected sessions still exist"))
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_clients(2)?.start;
    let root = format!("{}/expire", ctx.create_root()?);
    ctx.call(writer, Request::create(&root), "create the parent key")?;
    let clients = ctx.connect_clients(plan.clients().conns())?;
    create_ephemerals(&mut ctx, clients.clone(), &root)?;

    let expiries = disconnect_half(&mut ctx.pool, clients.clone());
    let first_expiry = expiries.iter().copied().min().unwrap_or(0);
    let last_expiry = expiries.iter().copied().max().unwrap_or(0);

    let meter = UsageMeter::start(plan, ctx.clock);
    let start = ctx.clock.now();
    let mut background_writer = BackgroundWriter::new(plan, writer, &root, start, start);
    let mut counter = KeyCounter::new(writer + 1, &root, clients.len(), expiries.len());
    while counter.all_deleted_at.is_none() && ctx.clock.now() < last_expiry + DELETION_TIMEOUT {
        let now = ctx.clock.now();
        let next_write_at = background_writer.send_due(&mut ctx.pool, now);
        let next_count_at = counter.send_due(&mut ctx.pool, now);

        for client_event in ctx.poll(next_write_at.min(next_count_at))? {
            match client_event.event {
                Event::Done { tag: TAG_COUNT, value, .. } => {
                    counter.on_count(value, client_event.time)
                }
                Event::Disconnected => return Err(RunError::Prepare(ctx.pool.take_error())),
                _ => background_writer.on_event(&client_event),
            }
        }
    }
    background_writer.drain(&mut ctx);

    let mut metrics = meter.stop((expiries.len() * EPHEMERALS_PER_SESSION) as u64);
    if let Some(time) = counter.all_deleted_at {
        metrics.set("gone_after_due_ms", millis(time.saturating_sub(last_expiry)));
        metrics.set("all_gone_ms", millis(time - start));
    }
    if let Some(time) = counter.first_deleted_at {
        metrics.set("first_early_ms", millis(first_expiry.saturating_sub(time)));
    }
    Ok(background_writer.into_result(metrics, Vec::from_iter(counter.problem())))
}

/// Disconnects every second client. Returns the times at which their sessions are due to expire.
fn disconnect_half<T: ClientProtocol>(pool: &mut ClientPool<T>, clients: Range<usize>) -> Vec<u64> {
    let disconnect = |client| {
        pool.disconnect(client);
        pool.last_send_at(client) + u64::from(SESSION_MS) * MILLI
    };
    clients.step_by(2).map(disconnect).collect()
}

fn create_ephemerals<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    clients: Range<usize>,
    root: &str,
) -> Result<(), RunError> {
    // Each client creates one key at a time, so that no server reaches its limit of outstanding
    // requests.
    let first_client = clients.start;
    let create = |pool: &mut ClientPool<T>, client: usize, index: usize| {
        let key = format!("{root}/e-{}-{index}", client - first_client);
        pool.send(client, Request::create_ephemeral(&key), TAG_CREATE);
    };
    clients.clone().for_each(|client| create(&mut ctx.pool, client, 0));

    let mut created_counts = vec![0; clients.len()];
    let mut remaining_creates = clients.len() * EPHEMERALS_PER_SESSION;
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
