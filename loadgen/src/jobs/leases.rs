//! Jobs that hold many etcd leases per connection and either renew them on schedule or let them all expire at once.

use std::ops::Range;

use serde_json::Map;

use super::background::BackgroundWriter;
use super::{JobContext, JobResult, SESSION_MS, UsageMeter, millis};
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::etcd::requests::EtcdRequest;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::round;

/// The tag of renewals. It is higher than any tag that is a request index.
const TAG_RENEW: u32 = 1 << 25;
/// Requests in flight on each connection, while leases are granted.
const IN_FLIGHT: usize = 10;

/// The leases of a job, identified by their index.
pub struct Leases {
    base_id: u64,
    /// The time at which each lease was requested. Its TTL starts no earlier.
    requested_at: Vec<u64>,
    /// The first of the `conns` clients that renew the leases. Leases are assigned to them round-robin.
    first_client: usize,
    conns: usize,
}

impl Leases {
    pub fn grant<T: ClientProtocol>(
        ctx: &mut JobContext<'_, T>,
        first_client: usize,
        ttl_s: u64,
    ) -> Result<Leases, RunError> {
        let (clock, mut requested_at) = (ctx.clock, vec![0; ctx.plan.clients()]);
        let leases = Leases {
            base_id: unique_run_id(),
            requested_at: requested_at.clone(),
            first_client,
            conns: ctx.plan.conns,
        };
        leases.request_each(ctx, "leases could not be granted", |index| {
            requested_at[index] = clock.now();
            EtcdRequest::Grant { lease: leases.id(index), ttl_s }
        })?;
        Ok(Leases { requested_at, ..leases })
    }

    /// Revokes all leases, so that they do not affect later measurements. Failures are ignored, since leases may have
    /// expired.
    pub fn revoke<T: ClientProtocol>(&self, ctx: &mut JobContext<'_, T>) {
        let revoke = |pool: &mut ClientPool<T>, client, index: usize| {
            pool.send(client, Request::Etcd(EtcdRequest::Revoke(self.id(index))), index as u32);
        };
        let _ = ctx.run_batch(self.clients(), self.requested_at.len(), IN_FLIGHT, revoke, &mut histogram());
    }

    /// Sends a request for each lease, on any connection that is free.
    pub fn request_each<'b, T: ClientProtocol>(
        &self,
        ctx: &mut JobContext<'_, T>,
        description: &str,
        mut make_request: impl FnMut(usize) -> EtcdRequest<'b>,
    ) -> Result<(), RunError> {
        let send =
            |pool: &mut ClientPool<T>, client, index, tag| pool.send(client, Request::Etcd(make_request(index)), tag);
        ctx.run_batch_with_retries(self.clients(), self.requested_at.len(), IN_FLIGHT, send, description)
    }

    fn clients(&self) -> Range<usize> {
        self.first_client..self.first_client + self.conns
    }

    pub fn id(&self, index: usize) -> u64 {
        self.base_id + index as u64
    }

    /// Returns the index of the lease with this id.
    pub fn index_of(&self, id: i64) -> Option<usize> {
        (id as u64)
            .checked_sub(self.base_id)
            .map(|index| index as usize)
            .filter(|index| *index < self.requested_at.len())
    }

    pub fn renew<T: ClientProtocol>(&self, pool: &mut ClientPool<T>, index: usize) {
        pool.send(self.first_client + index % self.conns, Request::Etcd(EtcdRequest::Renew(self.id(index))), TAG_RENEW);
    }

    /// If `event` is the response to a renewal, returns the lease's index and whether the lease is still alive.
    pub fn parse_renewal(&self, event: Event) -> Option<(usize, bool)> {
        match event {
            Event::Done { tag: TAG_RENEW, code, value } => Some((self.index_of(value)?, code == 0)),
            _ => None,
        }
    }
}

/// A third of the TTL, as in etcd's own client.
const RENEW_INTERVAL: u64 = 3 * SECOND;
const RENEWED_TTL_S: u64 = 9;

pub fn run_renewals<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let first_client = ctx.connect_clients(plan.conns)?;
    let leases = Leases::grant(&mut ctx, first_client, RENEWED_TTL_S)?;
    let send = |pool: &mut ClientPool<T>, index| leases.renew(pool, index);
    let mut result = renew_on_schedule(&mut ctx, RENEW_INTERVAL, send, |event| leases.parse_renewal(event))?;
    result.metrics.insert("leases".into(), plan.clients().into());
    if result.problems.is_empty() {
        leases.revoke(&mut ctx);
    }
    Ok(result)
}

/// Renews each client's lease or check every `interval` nanoseconds. `parse_renewal` maps a response to the index of the lease or
/// check and to whether it is still alive.
pub(super) fn renew_on_schedule<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    interval: u64,
    renew: impl Fn(&mut ClientPool<T>, usize),
    parse_renewal: impl Fn(Event) -> Option<(usize, bool)>,
) -> Result<JobResult, RunError> {
    let (plan, clock) = (ctx.plan, ctx.clock);
    let count = plan.clients();
    let start = clock.now();
    let window_start = start + plan.warmup * SECOND;
    let window_end = window_start + plan.secs * SECOND;
    let due_time = |index: u64| start + index * interval / count as u64;
    // The due time of each client's outstanding renewal.
    let mut in_flight = vec![None; count];
    let (mut next, mut latency) = (0, histogram());
    let (mut renewals, mut errors, mut meter, mut problems) = (0u64, 0u64, None, Vec::new());
    'window: while clock.now() < window_end {
        let now = clock.now();
        if meter.is_none() && now >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        while due_time(next) <= now {
            let index = next as usize % count;
            in_flight[index] = in_flight[index].or(Some(due_time(next)));
            renew(&mut ctx.pool, index);
            next += 1;
        }
        ctx.pool.turn(due_time(next).min(window_end), &mut ctx.events).map_err(super::local_error)?;
        for received in std::mem::take(&mut ctx.events) {
            if received.event == Event::Disconnected {
                problems.push(format!("a connection was lost: {}", ctx.pool.take_error()));
                break 'window;
            }
            let Some((index, is_alive)) = parse_renewal(received.event) else { continue };
            if let Some(sent_at) = in_flight[index].take()
                && sent_at >= window_start
            {
                record(&mut latency, received.time - sent_at);
                renewals += u64::from(is_alive);
                errors += u64::from(!is_alive);
            }
        }
    }
    let mut metrics = Map::new();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, renewals, &mut metrics);
    }
    // A renewal that has been pending for over a second counts as an error, with its age as its latency.
    let now = clock.now();
    for sent_at in in_flight.iter().flatten().filter(|sent_at| **sent_at >= window_start && **sent_at + SECOND < now) {
        record(&mut latency, now - sent_at);
        errors += 1;
    }
    metrics.insert("ops_per_s".into(), round(renewals as f64 / plan.secs as f64));
    metrics.insert("errors".into(), errors.into());
    if errors > 0 {
        problems.push(format!("{errors} renewals failed or timed out"));
    }
    Ok(JobResult { metrics, latency, problems })
}

/// The number of keys that one transaction attaches to a lease. By default, etcd accepts at most 128 operations per transaction.
const KEYS_PER_TXN: u64 = 100;
/// Long enough to attach all keys before the first lease expires.
const EXPIRING_TTL_S: u64 = 15;
const TIMEOUT: u64 = 60 * SECOND;

pub fn run_expiry<T: ClientProtocol>(plan: &Plan, keys_per_lease: u64) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let writer = ctx.connect_clients(2)?;
    let watcher = writer + 1;
    let root = ctx.create_root(writer)?;
    let (prefix, key) = (format!("{root}/expiry-{}", unique_run_id()), format!("{root}/background"));
    let first = ctx.connect_clients(plan.conns)?;
    let leases = Leases::grant(&mut ctx, first, EXPIRING_TTL_S)?;
    for offset in (0..keys_per_lease).step_by(KEYS_PER_TXN as usize) {
        let attach = |index: usize| {
            let (first, lease) = (index as u64 * keys_per_lease + offset, leases.id(index));
            EtcdRequest::AttachKeys { prefix: &prefix, first, count: KEYS_PER_TXN.min(keys_per_lease - offset), lease }
        };
        leases.request_each(&mut ctx, "leases could not be bound to keys", attach)?;
    }
    ctx.call(watcher, Request::Etcd(EtcdRequest::WatchFrom { prefix: &prefix, revision: 0 }), "watch the keys")?;

    let count = plan.clients();
    let due_time = |index: u64| leases.requested_at[index as usize] + EXPIRING_TTL_S * SECOND;
    let expiries = || (0..count as u64).map(due_time);
    let (first_expiry, last_expiry) = (expiries().min().unwrap_or(0), expiries().max().unwrap_or(0));
    if clock.now() > first_expiry {
        return Err(RunError::Prepare("leases expired before all keys were attached: lower --clients".into()));
    }
    ctx.pause(first_expiry.saturating_sub(clock.now() + SECOND));
    let mut background = BackgroundWriter::new(writer, &key, clock.now());
    background.measure_from = first_expiry;
    let meter = UsageMeter::start(plan, clock);
    let (mut remaining, mut early_count, mut max_late_ns, mut max_early_ns) =
        (count as u64 * keys_per_lease, 0u64, 0, 0);
    while remaining > 0 && clock.now() < last_expiry + TIMEOUT {
        let next_write = background.send_due(&mut ctx.pool, clock.now());
        ctx.pool.turn(next_write, &mut ctx.events).map_err(super::local_error)?;
        for received in std::mem::take(&mut ctx.events) {
            match received.event {
                Event::KeyChanged { key_number, is_deleted: true, .. } => {
                    let due_time = due_time(key_number / keys_per_lease);
                    remaining -= 1;
                    early_count += u64::from(received.time < due_time);
                    max_early_ns = max_early_ns.max(due_time.saturating_sub(received.time));
                    max_late_ns = max_late_ns.max(received.time.saturating_sub(due_time));
                }
                Event::Disconnected => return Err(RunError::Prepare(ctx.pool.take_error())),
                _ => drop(background.on_event(&received)),
            }
        }
    }
    let mut metrics = Map::new();
    let mut problems = Vec::new();
    background.drain(&mut ctx);
    meter.stop(plan, clock, count as u64 * keys_per_lease - remaining, &mut metrics);
    if remaining == 0 {
        metrics.insert("gone_after_due_ms".into(), millis(max_late_ns));
    } else {
        problems.push(format!("{remaining} keys still exist {} s after their leases expired", TIMEOUT / SECOND));
    }
    metrics.insert("first_early_ms".into(), millis(max_early_ns));
    metrics.insert("early".into(), early_count.into());
    metrics.insert("leases".into(), count.into());
    metrics.insert("stall_ms".into(), millis(background.latency.max()));
    metrics.insert("errors".into(), background.errors.into());
    Ok(JobResult { metrics, latency: background.latency, problems })
}
