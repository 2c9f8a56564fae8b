//! Jobs that hold many etcd leases per connection and let them all expire at once.

use std::ops::Range;

use super::background::BackgroundWriter;
use super::context::{JobContext, SESSION_MS};
use super::meter::UsageMeter;
use super::result::JobResult;
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, EtcdRequest, Event, Request};
use crate::plan::Plan;
use crate::results::metrics::{Metrics, millis};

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
        clients: Range<usize>,
        ttl_s: u64,
    ) -> Result<Leases, RunError> {
        let clock = ctx.clock;
        let mut requested_at = vec![0; ctx.plan.clients().count()];
        let leases =
            Leases { base_id: unique_run_id(), requested_at: requested_at.clone(), clients };

        leases.request_each(ctx, "leases could not be granted", |index| {
            requested_at[index] = clock.now();
            EtcdRequest::Grant { lease: leases.id(index), ttl_s }
        })?;
        Ok(Leases { requested_at, ..leases })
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

    /// Returns the index of a lease, if `event` confirms its renewal.
    pub fn renewed_index(&self, event: Event) -> Option<usize> {
        let Event::Done { tag: TAG_RENEW, code: 0, value: id } = event else { return None };
        let index = (id as u64).checked_sub(self.base_id)? as usize;
        (index < self.requested_at.len()).then_some(index)
    }

    /// Attaches `keys_per_lease` keys below `prefix` to each lease. The keys are numbered in the
    /// order of the leases.
    fn attach_keys<T: ClientProtocol>(
        &self,
        ctx: &mut JobContext<'_, T>,
        prefix: &str,
        keys_per_lease: u64,
    ) -> Result<(), RunError> {
        for offset in (0..keys_per_lease).step_by(KEYS_PER_TXN as usize) {
            let attach = |index: usize| EtcdRequest::AttachKeys {
                prefix,
                first_key_number: index as u64 * keys_per_lease + offset,
                count: KEYS_PER_TXN.min(keys_per_lease - offset),
                lease: self.id(index),
            };
            self.request_each(ctx, "leases could not be bound to keys", attach)?;
        }
        Ok(())
    }
}

/// The number of keys that one transaction attaches to a lease. By default, etcd accepts at most
/// 128 operations per transaction.
const KEYS_PER_TXN: u64 = 100;
/// This TTL leaves enough time to attach all keys before the first lease expires.
const EXPIRY_TTL_S: u64 = 15;
const DELETION_TIMEOUT: u64 = 60 * SECOND;

/// Compares the deletion of each key with the time at which its lease is due to expire.
struct Deletions {
    due_times: Vec<u64>,
    keys_per_lease: u64,
    count: u64,
    early_count: u64,
    max_early: u64,
    max_late: u64,
}

impl Deletions {
    fn new(leases: &Leases, keys_per_lease: u64) -> Deletions {
        let due_times =
            leases.requested_at.iter().map(|time| time + EXPIRY_TTL_S * SECOND).collect();
        Deletions { due_times, keys_per_lease, count: 0, early_count: 0, max_early: 0, max_late: 0 }
    }

    fn remaining_keys(&self) -> u64 {
        self.due_times.len() as u64 * self.keys_per_lease - self.count
    }

    fn add(&mut self, key_number: u64, now: u64) {
        let due_at = self.due_times[(key_number / self.keys_per_lease) as usize];
        self.count += 1;
        self.early_count += u64::from(now < due_at);
        self.max_early = self.max_early.max(due_at.saturating_sub(now));
        self.max_late = self.max_late.max(now.saturating_sub(due_at));
    }

    fn metrics(&self, meter: UsageMeter<'_>) -> Metrics {
        let mut metrics = meter.stop(self.count);
        if self.remaining_keys() == 0 {
            metrics.set("gone_after_due_ms", millis(self.max_late));
        }
        metrics.set("first_early_ms", millis(self.max_early));
        metrics.set("early", self.early_count);
        metrics.set("leases", self.due_times.len());
        metrics
    }

    fn problem(&self) -> Option<String> {
        let count = self.remaining_keys();
        let secs = DELETION_TIMEOUT / SECOND;
        (count > 0).then(|| format!("{count} keys still exist {secs} s after their leases expired"))
    }
}

pub fn run_expiry<T: ClientProtocol>(
    plan: &Plan,
    keys_per_lease: u64,
) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_clients(2)?.start;
    let watcher = writer + 1;
    let root = ctx.create_root()?;
    let prefix = format!("{root}/expiry-{}", unique_run_id());

    let clients = ctx.connect_clients(plan.clients().conns())?;
    let leases = Leases::grant(&mut ctx, clients, EXPIRY_TTL_S)?;
    leases.attach_keys(&mut ctx, &prefix, keys_per_lease)?;
    let watch = EtcdRequest::WatchFrom { prefix: &prefix, revision: 0 };
    ctx.call(watcher, Request::Etcd(watch), "watch the keys")?;

    let clock = ctx.clock;
    let mut deletions = Deletions::new(&leases, keys_per_lease);
    let first_expiry = deletions.due_times.iter().copied().min().unwrap_or(0);
    let last_expiry = deletions.due_times.iter().copied().max().unwrap_or(0);
    if clock.now() > first_expiry {
        let reason = "leases expired before all keys were attached: lower --clients";
        return Err(RunError::Prepare(reason.into()));
    }
    ctx.pause(first_expiry.saturating_sub(clock.now() + SECOND));

    let key = format!("{root}/background");
    let mut background_writer =
        BackgroundWriter::new(plan, writer, &key, clock.now(), first_expiry);
    let meter = UsageMeter::start(plan, clock);
    while deletions.remaining_keys() > 0 && clock.now() < last_expiry + DELETION_TIMEOUT {
        let next_write_at = background_writer.send_due(&mut ctx.pool, clock.now());
        for client_event in ctx.poll(next_write_at)? {
            match client_event.event {
                Event::KeyChanged { key_number, is_deleted: true, .. } => {
                    deletions.add(key_number, client_event.time)
                }
                Event::Disconnected => return Err(RunError::Prepare(ctx.pool.take_error())),
                _ => background_writer.on_event(&client_event),
            }
        }
    }
    background_writer.drain(&mut ctx);

    let problems = Vec::from_iter(deletions.problem());
    Ok(background_writer.into_result(deletions.metrics(meter), problems))
}
