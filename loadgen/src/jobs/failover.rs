//! Verifies etcd's watches and leases while servers fail. One client writes numbered keys, and
//! other clients renew leases every second. One watcher connects to each server. After a
//! disconnect, it resumes from its last revision on the next server. The job counts missed events,
//! duplicate events and leases that expire early.

use std::collections::HashSet;

use hdrhistogram::Histogram;

use super::context::{JobContext, SESSION_MS};
use super::leases::Leases;
use super::result::JobResult;
use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, EtcdRequest, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::Metrics;

const TTL_S: u64 = 5;
const RENEW_INTERVAL: u64 = SECOND;
/// How long to wait for outstanding events after the last write.
const DRAIN_TIMEOUT: u64 = 10 * SECOND;
/// The number in the name of the first key that the writing client puts. Keys with lower numbers
/// are attached to leases.
const FIRST_WRITE_KEY: u64 = 1 << 20;
const TAG_WATCH: u32 = 2;

/// A client that watches all keys of the job, and moves to another server when its connection is
/// lost.
#[derive(Default)]
struct Watcher {
    revision: u64,
    seen_keys: HashSet<u64>,
    duplicates: u64,
}

impl Watcher {
    /// Counts the acknowledged writes that this watcher has not been notified of.
    fn missed_events(&self, acked_keys: &HashSet<u64>) -> usize {
        acked_keys.difference(&self.seen_keys).count()
    }

    fn resume_watch<T: ClientProtocol>(
        &self,
        pool: &mut ClientPool<T>,
        client: usize,
        prefix: &str,
    ) {
        // Resume after the newest revision seen, which is initially the revision at which the watch
        // was created.
        let revision = if self.revision > 0 { self.revision + 1 } else { 0 };
        pool.send(client, Request::Etcd(EtcdRequest::WatchFrom { prefix, revision }), TAG_WATCH);
    }
}

/// The clients of the job, and what they have seen.
struct Failover<'a> {
    plan: &'a Plan,
    prefix: String,
    start: u64,
    writer: usize,
    write_interval: u64,
    write_count: u64,
    acked_keys: HashSet<u64>,
    first_watcher: usize,
    watchers: Vec<Watcher>,
    renewer: Renewer,
    early_expiries: u64,
    redial_count: u64,
    /// The times from a write to its notifications.
    latency: Histogram<u64>,
}

/// Renews the leases in turn, and knows until when each of them must exist.
struct Renewer {
    leases: Leases,
    start: u64,
    renewal_count: u64,
    /// For each lease, when its oldest unanswered renewal was sent.
    sent_at: Vec<Option<u64>>,
    /// For each lease, until when its last acknowledged renewal keeps it alive.
    valid_until: Vec<u64>,
}

impl Renewer {
    fn new(leases: Leases, count: usize, start: u64) -> Renewer {
        let valid_until = vec![start; count];
        Renewer { leases, start, renewal_count: 0, sent_at: vec![None; count], valid_until }
    }

    fn send_due<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, now: u64) {
        let count = self.sent_at.len();
        while self.start + self.renewal_count * RENEW_INTERVAL / count as u64 <= now {
            let index = self.renewal_count as usize % count;
            self.sent_at[index].get_or_insert(now);
            self.leases.renew(pool, index);
            self.renewal_count += 1;
        }
    }

    fn on_event(&mut self, event: Event) {
        if let Some(index) = self.leases.renewed_index(event)
            && let Some(sent_at) = self.sent_at[index].take()
        {
            self.valid_until[index] = sent_at + TTL_S * SECOND;
        }
    }

    fn must_exist(&self, index: usize, time: u64) -> bool {
        self.valid_until.get(index).is_some_and(|valid_until| time < *valid_until)
    }
}

impl<'a> Failover<'a> {
    /// Connects the clients, sets the watches, and grants the leases with one key each.
    fn prepare<T: ClientProtocol>(ctx: &mut JobContext<'a, T>) -> Result<Failover<'a>, RunError> {
        let plan = ctx.plan;
        let writer = ctx.connect_client()?;
        let prefix = format!("{}/failover-{}", ctx.create_root()?, unique_run_id());

        let watching_clients = ctx.connect_clients(plan.servers().addresses().len())?;
        let mut watchers = Vec::new();
        for client in watching_clients.clone() {
            let request = Request::Etcd(EtcdRequest::WatchFrom { prefix: &prefix, revision: 0 });
            let revision = ctx.query_number(client, request)? as u64;
            watchers.push(Watcher { revision, ..Watcher::default() });
        }

        let clients = ctx.connect_clients(plan.clients().conns())?;
        let leases = Leases::grant(ctx, clients, TTL_S)?;
        let attach = |index: usize| EtcdRequest::AttachKeys {
            prefix: &prefix,
            first_key_number: index as u64,
            count: 1,
            lease: leases.id(index),
        };
        leases.request_each(ctx, "leases could not be bound to a key", attach)?;

        let start = ctx.clock.now();
        Ok(Failover {
            plan,
            prefix,
            start,
            writer,
            write_interval: plan.schedule().interval(),
            write_count: 0,
            acked_keys: HashSet::new(),
            first_watcher: watching_clients.start,
            watchers,
            renewer: Renewer::new(leases, plan.clients().count(), start),
            early_expiries: 0,
            redial_count: 0,
            latency: histogram(),
        })
    }

    fn send_due_writes<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, now: u64) {
        while self.start + self.write_count * self.write_interval <= now {
            let key_number = FIRST_WRITE_KEY + self.write_count;
            let key = format!("{}/{key_number:010}", self.prefix);
            pool.send(self.writer, Request::Put(&key), key_number as u32);
            self.write_count += 1;
        }
    }

    /// Whether every watcher has seen every acknowledged write.
    fn is_drained(&self) -> bool {
        self.watchers.iter().all(|watcher| self.acked_keys.is_subset(&watcher.seen_keys))
    }

    fn on_event<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client_event: ClientEvent) {
        let ClientEvent { client, event, time } = client_event;
        let watcher_index = client.checked_sub(self.first_watcher);
        let watcher = watcher_index.and_then(|index| self.watchers.get_mut(index));

        match (event, watcher) {
            (Event::Disconnected, _) => self.move_to_next_server(pool, client),
            (Event::Ready, Some(watcher)) => watcher.resume_watch(pool, client, &self.prefix),
            (Event::KeyChanged { key_number, revision, is_deleted }, Some(watcher)) => {
                watcher.duplicates += u64::from(revision < watcher.revision);
                watcher.revision = revision.max(watcher.revision);

                if is_deleted {
                    self.early_expiries +=
                        u64::from(self.renewer.must_exist(key_number as usize, time));
                } else if !watcher.seen_keys.insert(key_number) {
                    watcher.duplicates += 1;
                } else if let Some(index) = key_number.checked_sub(FIRST_WRITE_KEY) {
                    let due_at = self.start + index * self.write_interval;
                    record(&mut self.latency, time.saturating_sub(due_at));
                }
            }
            (Event::Done { tag, code: 0, .. }, _)
                if client == self.writer && u64::from(tag) >= FIRST_WRITE_KEY =>
            {
                self.acked_keys.insert(tag.into());
            }
            _ => self.renewer.on_event(event),
        }
    }

    fn move_to_next_server<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize) {
        let servers = self.plan.servers();
        let current_server = pool.server(client);
        let position = servers.addresses().iter().position(|server| *server == current_server);

        pool.redial(client, servers.address_for(position.unwrap_or(0) + 1));
        self.redial_count += 1;
    }

    fn into_result(self) -> JobResult {
        let missed_count: usize =
            self.watchers.iter().map(|watcher| watcher.missed_events(&self.acked_keys)).sum();
        let duplicates: u64 = self.watchers.iter().map(|watcher| watcher.duplicates).sum();

        let mut metrics = Metrics::default();
        metrics.set("acknowledged", self.acked_keys.len());
        metrics.set("missed_events", missed_count);
        metrics.set("repeated_events", duplicates);
        metrics.set("leases_ended_early", self.early_expiries);
        metrics.set("redials", self.redial_count);
        metrics.set("errors", missed_count as u64 + duplicates + self.early_expiries);

        let problem = self.acked_keys.is_empty().then(|| "no write was acknowledged".into());
        JobResult { metrics, latency: self.latency, problems: Vec::from_iter(problem) }
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let mut failover = Failover::prepare(&mut ctx)?;
    let end = failover.start + plan.schedule().secs() * SECOND;

    loop {
        let now = ctx.clock.now();
        if now > end + DRAIN_TIMEOUT || (now > end + SECOND && failover.is_drained()) {
            return Ok(failover.into_result());
        }

        if now < end {
            failover.send_due_writes(&mut ctx.pool, now);
        }
        failover.renewer.send_due(&mut ctx.pool, now);
        for client_event in ctx.poll(now + MILLI)? {
            failover.on_event(&mut ctx.pool, client_event);
        }
    }
}
