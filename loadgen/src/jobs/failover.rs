//! Verifies etcd's watches and leases while servers fail. One client writes numbered keys, and
//! other clients renew leases every second. One watcher connects to each server. After a
//! disconnect, it resumes from its last revision on the next server. The job counts missed events,
//! duplicate events and leases that expire early.

use std::collections::HashSet;

use serde_json::Map;

use super::leases::Leases;
use super::{JobContext, JobResult, SESSION_MS};
use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::etcd::requests::EtcdRequest;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

const TTL_S: u64 = 5;
const RENEW_INTERVAL: u64 = SECOND;
const WRITE_INTERVAL: u64 = 5 * MILLI;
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

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let writer = ctx.connect_clients(1)?;
    let servers = plan.servers.clone();
    let prefix = format!("{}/failover-{}", ctx.create_root()?, unique_run_id());
    let mut watchers: Vec<Watcher> = servers.iter().map(|_| Watcher::default()).collect();
    let first_watcher = ctx.connect_clients(servers.len())?;
    for (index, watcher) in watchers.iter_mut().enumerate() {
        let request = Request::Etcd(EtcdRequest::WatchFrom { prefix: &prefix, revision: 0 });
        watcher.revision = ctx.query_number(first_watcher + index, request)? as u64;
    }
    let first_client = ctx.connect_clients(plan.conns)?;
    let leases = Leases::grant(&mut ctx, first_client, TTL_S)?;
    let attach = |index: usize| EtcdRequest::AttachKeys {
        prefix: &prefix,
        first_key_number: index as u64,
        count: 1,
        lease: leases.id(index),
    };
    leases.request_each(&mut ctx, "leases could not be bound to a key", attach)?;

    let lease_count = plan.client_count();
    let start = clock.now();
    let window_end = start + plan.secs * SECOND;
    // For each lease: when its oldest unanswered renewal was sent, and until when its last
    // acknowledged renewal keeps it alive.
    let mut renewal_sent_at = vec![None; lease_count];
    let mut valid_until = vec![start; lease_count];
    let mut write_count = 0;
    let mut renewal_count = 0;
    let mut acked_keys = HashSet::new();
    let mut early_expiries = 0u64;
    let mut redial_count = 0u64;
    let mut latency = histogram();
    loop {
        let now = clock.now();
        let is_drained = || watchers.iter().all(|watcher| acked_keys.is_subset(&watcher.seen_keys));
        if now > window_end + DRAIN_TIMEOUT || now > window_end + SECOND && is_drained() {
            break;
        }
        while now < window_end && start + write_count * WRITE_INTERVAL <= now {
            let key = format!("{prefix}/{:010}", FIRST_WRITE_KEY + write_count);
            ctx.pool.send(writer, Request::Put(&key), FIRST_WRITE_KEY as u32 + write_count as u32);
            write_count += 1;
        }
        while start + renewal_count * RENEW_INTERVAL / lease_count as u64 <= now {
            let index = renewal_count as usize % lease_count;
            renewal_sent_at[index] = renewal_sent_at[index].or(Some(now));
            leases.renew(&mut ctx.pool, index);
            renewal_count += 1;
        }
        for client_event in ctx.poll(now + MILLI)? {
            let watcher_index = client_event
                .client
                .checked_sub(first_watcher)
                .filter(|index| *index < watchers.len());
            match client_event.event {
                Event::Disconnected => {
                    let current_server = ctx.pool.server(client_event.client);
                    let index =
                        servers.iter().position(|server| *server == current_server).unwrap_or(0);
                    redial_count += 1;
                    ctx.pool.redial(client_event.client, servers[(index + 1) % servers.len()]);
                }
                Event::Ready => {
                    if let Some(index) = watcher_index {
                        watchers[index].resume_watch(&mut ctx.pool, client_event.client, &prefix);
                    }
                }
                Event::KeyChanged { key_number, revision, is_deleted } => {
                    let Some(index) = watcher_index else { continue };
                    let watcher = &mut watchers[index];
                    watcher.duplicates += u64::from(revision < watcher.revision);
                    watcher.revision = revision.max(watcher.revision);
                    if is_deleted {
                        let expiry = valid_until.get(key_number as usize).copied().unwrap_or(0);
                        early_expiries += u64::from(client_event.time < expiry);
                    } else if !watcher.seen_keys.insert(key_number) {
                        watcher.duplicates += 1;
                    } else if let Some(index) = key_number.checked_sub(FIRST_WRITE_KEY) {
                        record(
                            &mut latency,
                            client_event.time.saturating_sub(start + index * WRITE_INTERVAL),
                        );
                    }
                }
                Event::Done { tag, code: 0, .. }
                    if u64::from(tag) >= FIRST_WRITE_KEY && client_event.client == writer =>
                {
                    acked_keys.insert(u64::from(tag));
                }
                event => {
                    if let Some((index, true)) = leases.parse_renewal(event)
                        && let Some(sent_at) = renewal_sent_at[index].take()
                    {
                        valid_until[index] = sent_at + TTL_S * SECOND;
                    }
                }
            }
        }
    }
    let missed_count: usize =
        watchers.iter().map(|watcher| watcher.missed_events(&acked_keys)).sum();
    let duplicates: u64 = watchers.iter().map(|watcher| watcher.duplicates).sum();
    let mut metrics = Map::new();
    metrics.insert("acknowledged".into(), acked_keys.len().into());
    metrics.insert("missed_events".into(), missed_count.into());
    metrics.insert("repeated_events".into(), duplicates.into());
    metrics.insert("leases_ended_early".into(), early_expiries.into());
    metrics.insert("redials".into(), redial_count.into());
    metrics.insert("errors".into(), (missed_count as u64 + duplicates + early_expiries).into());
    let problems =
        Vec::from_iter(acked_keys.is_empty().then(|| "no write was acknowledged".into()));
    Ok(JobResult { metrics, latency, problems })
}
