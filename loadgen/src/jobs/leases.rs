//! Jobs that hold many etcd leases per connection and either renew them on schedule or let them all
//! expire at once.

use std::ops::Range;

use super::background::BackgroundWriter;
use super::{JobContext, JobResult, SESSION_MS, UsageMeter, Window, millis};
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::etcd::requests::EtcdRequest;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

/// The request tag of lease renewals. Other requests use the lease's index as their tag, which is
/// always lower.
const TAG_RENEW: u32 = 1 << 25;
/// The number of requests in flight on each connection while leases are granted.
const IN_FLIGHT_MAX: usize = 10;

/// The leases of a job, identified by their index.
pub struct Leases {
    base_id: u64,
    /// The time at which each lease was requested. A lease's TTL cannot start before that time.
    requested_at: Vec<u64>,
    /// The clients that renew the leases. Leases are assigned to them round-robin.
    clients: Range<usize>,
}

impl Leases {
    pub fn grant<T: ClientProtocol>(
        ctx: &mut JobContext<'_, T>,
        first_client: usize,
        ttl_s: u64,
    ) -> Result<Leases, RunError> {
        let clock = ctx.clock;
        let mut requested_at = vec![0; ctx.plan.client_count()];
        let clients = first_client..first_client + ctx.plan.conns;
        let leases =
            Leases { base_id: unique_run_id(), requested_at: requested_at.clone(), clients };
        leases.request_each(ctx, "leases could not be granted", |index| {
            requested_at[index] = clock.now();
            EtcdRequest::Grant { lease: leases.id(index), ttl_s }
        })?;
        Ok(Leases { requested_at, ..leases })
    }

    /// Revokes all leases, so that they do not affect later measurements. Failures are ignored,
    /// because a lease may already have expired.
    pub fn revoke<T: ClientProtocol>(&self, ctx: &mut JobContext<'_, T>) {
        let revoke = |pool: &mut ClientPool<T>, client, index: usize| {
            pool.send(client, Request::Etcd(EtcdRequest::Revoke(self.id(index))), index as u32);
        };
        let _ = ctx.run_batch(self.clients.clone(), self.requested_at.len(), IN_FLIGHT_MAX, revoke);
    }

    /// Sends `make_request(index)` for each lease, on any connection that is free. `description` is
    /// the error message if requests keep failing.
    pub fn request_each<'b, T: ClientProtocol>(
        &self,
        ctx: &mut JobContext<'_, T>,
        description: &str,
        mut make_request: impl FnMut(usize) -> EtcdRequest<'b>,
    ) -> Result<(), RunError> {
        let send = |pool: &mut ClientPool<T>, client, index, tag| {
            pool.send(client, Request::Etcd(make_request(index)), tag)
        };
        ctx.run_batch_with_retries(
            self.clients.clone(),
            self.requested_at.len(),
            IN_FLIGHT_MAX,
            send,
            description,
        )
    }

    pub fn id(&self, index: usize) -> u64 {
        self.base_id + index as u64
    }

    pub fn renew<T: ClientProtocol>(&self, pool: &mut ClientPool<T>, index: usize) {
        let client = self.clients.start + index % self.clients.len();
        pool.send(client, Request::Etcd(EtcdRequest::Renew(self.id(index))), TAG_RENEW);
    }

    /// If `event` is the response to a renewal, returns the lease's index and whether the lease is
    /// still alive.
    pub fn parse_renewal(&self, event: Event) -> Option<(usize, bool)> {
        let Event::Done { tag: TAG_RENEW, code, value: id } = event else { return None };
        let index = (id as u64).checked_sub(self.base_id)? as usize;
        (index < self.requested_at.len()).then_some((index, code == 0))
    }
}

/// Leases are renewed after a third of their TTL, as in etcd's own client.
const RENEW_INTERVAL: u64 = 3 * SECOND;
const RENEWAL_TTL_S: u64 = 9;

pub fn run_renewals<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let leases = Leases::grant(&mut ctx, 0, RENEWAL_TTL_S)?;
    let send = |pool: &mut ClientPool<T>, index| leases.renew(pool, index);
    let mut result =
        renew_on_schedule(&mut ctx, RENEW_INTERVAL, send, |event| leases.parse_renewal(event))?;
    result.metrics.insert("leases".into(), plan.client_count().into());
    if result.problems.is_empty() {
        leases.revoke(&mut ctx);
    }
    Ok(result)
}

/// Renews each client's lease or health check every `interval` nanoseconds. `parse_renewal`
/// returns, for the response to a renewal, the index of the lease or check and whether it is still
/// alive.
pub(super) fn renew_on_schedule<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    interval: u64,
    renew: impl Fn(&mut ClientPool<T>, usize),
    parse_renewal: impl Fn(Event) -> Option<(usize, bool)>,
) -> Result<JobResult, RunError> {
    let plan = ctx.plan;
    let clock = ctx.clock;
    let count = plan.client_count();
    let mut window = Window::new(plan, clock);
    let start = window.warmup_start;
    let due_time = |index: u64| start + index * interval / count as u64;
    // The due time of each client's outstanding renewal.
    let mut pending_due_times = vec![None; count];
    let mut next_renewal = 0;
    let mut latency = histogram();
    let mut renewal_count = 0u64;
    let mut errors = 0u64;
    let mut problems = Vec::new();
    'window: while clock.now() < window.end {
        let now = clock.now();
        window.advance(now);
        while due_time(next_renewal) <= now {
            let index = next_renewal as usize % count;
            pending_due_times[index] = pending_due_times[index].or(Some(due_time(next_renewal)));
            renew(&mut ctx.pool, index);
            next_renewal += 1;
        }
        for client_event in ctx.poll(due_time(next_renewal).min(window.end))? {
            if client_event.event == Event::Disconnected {
                problems.push(format!("a connection was lost: {}", ctx.pool.take_error()));
                break 'window;
            }
            let Some((index, is_alive)) = parse_renewal(client_event.event) else { continue };
            if let Some(due_at) = pending_due_times[index].take()
                && due_at >= window.start
            {
                record(&mut latency, client_event.time - due_at);
                renewal_count += u64::from(is_alive);
                errors += u64::from(!is_alive);
            }
        }
    }
    // A renewal that has been pending for over a second counts as an error, with its age as its
    // latency.
    let now = clock.now();
    for due_at in pending_due_times
        .iter()
        .flatten()
        .filter(|due_at| **due_at >= window.start && **due_at + SECOND < now)
    {
        record(&mut latency, now - due_at);
        errors += 1;
    }
    if errors > 0 {
        problems.push(format!("{errors} renewals failed or timed out"));
    }
    Ok(JobResult { metrics: window.finish(renewal_count, errors), latency, problems })
}

/// The number of keys that one transaction attaches to a lease. By default, etcd accepts at most
/// 128 operations per transaction.
const KEYS_PER_TXN: u64 = 100;
/// This TTL leaves enough time to attach all keys before the first lease expires.
const EXPIRY_TTL_S: u64 = 15;
const DELETION_TIMEOUT: u64 = 60 * SECOND;

pub fn run_expiry<T: ClientProtocol>(
    plan: &Plan,
    keys_per_lease: u64,
) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let writer = ctx.connect_clients(2)?;
    let watcher = writer + 1;
    let root = ctx.create_root()?;
    let prefix = format!("{root}/expiry-{}", unique_run_id());
    let key = format!("{root}/background");
    let first_client = ctx.connect_clients(plan.conns)?;
    let leases = Leases::grant(&mut ctx, first_client, EXPIRY_TTL_S)?;
    for offset in (0..keys_per_lease).step_by(KEYS_PER_TXN as usize) {
        let attach = |index: usize| {
            let first_key_number = index as u64 * keys_per_lease + offset;
            let lease = leases.id(index);
            EtcdRequest::AttachKeys {
                prefix: &prefix,
                first_key_number,
                count: KEYS_PER_TXN.min(keys_per_lease - offset),
                lease,
            }
        };
        leases.request_each(&mut ctx, "leases could not be bound to keys", attach)?;
    }
    ctx.call(
        watcher,
        Request::Etcd(EtcdRequest::WatchFrom { prefix: &prefix, revision: 0 }),
        "watch the keys",
    )?;

    let count = plan.client_count();
    let due_time = |index: u64| leases.requested_at[index as usize] + EXPIRY_TTL_S * SECOND;
    let expiries = || (0..count as u64).map(due_time);
    let first_expiry = expiries().min().unwrap_or(0);
    let last_expiry = expiries().max().unwrap_or(0);
    if clock.now() > first_expiry {
        return Err(RunError::Prepare(
            "leases expired before all keys were attached: lower --clients".into(),
        ));
    }
    ctx.pause(first_expiry.saturating_sub(clock.now() + SECOND));
    let mut background_writer = BackgroundWriter::new(writer, &key, clock.now());
    background_writer.measure_from = first_expiry;
    let meter = UsageMeter::start(plan, clock);
    let mut remaining_keys = count as u64 * keys_per_lease;
    let mut early_count = 0u64;
    let mut max_late_ns = 0;
    let mut max_early_ns = 0;
    while remaining_keys > 0 && clock.now() < last_expiry + DELETION_TIMEOUT {
        let next_write_at = background_writer.send_due(&mut ctx.pool, clock.now());
        for client_event in ctx.poll(next_write_at)? {
            match client_event.event {
                Event::KeyChanged { key_number, is_deleted: true, .. } => {
                    let due_time = due_time(key_number / keys_per_lease);
                    remaining_keys -= 1;
                    early_count += u64::from(client_event.time < due_time);
                    max_early_ns = max_early_ns.max(due_time.saturating_sub(client_event.time));
                    max_late_ns = max_late_ns.max(client_event.time.saturating_sub(due_time));
                }
                Event::Disconnected => return Err(RunError::Prepare(ctx.pool.take_error())),
                _ => background_writer.on_event(&client_event),
            }
        }
    }
    let mut problems = Vec::new();
    background_writer.drain(&mut ctx);
    let mut metrics = meter.stop(count as u64 * keys_per_lease - remaining_keys);
    if remaining_keys == 0 {
        metrics.insert("gone_after_due_ms".into(), millis(max_late_ns));
    } else {
        problems.push(format!(
            "{remaining_keys} keys still exist {} s after their leases expired",
            DELETION_TIMEOUT / SECOND
        ));
    }
    metrics.insert("first_early_ms".into(), millis(max_early_ns));
    metrics.insert("early".into(), early_count.into());
    metrics.insert("leases".into(), count.into());
    metrics.insert("stall_ms".into(), millis(background_writer.latency.max()));
    metrics.insert("errors".into(), background_writer.errors.into());
    Ok(JobResult { metrics, latency: background_writer.latency, problems })
}
