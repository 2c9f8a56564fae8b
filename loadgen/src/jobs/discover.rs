//! Service discovery. Each service has one subscriber and ten instances, whose heartbeats keep
//! their ephemeral keys alive. Instances leave and rejoin. The job measures how long it takes until
//! the subscriber is notified, and what the heartbeats cost.

use hdrhistogram::Histogram;

use super::context::JobContext;
use super::meter::Window;
use super::result::JobResult;
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::{Metrics, round};
use crate::types::Protocol;

const INSTANCES_PER_SERVICE: usize = 10;
const TTL_MS: u32 = 10_000;
const HEARTBEAT_INTERVAL: u64 = 3 * SECOND;
const SETTLE_TIME: u64 = SECOND / 3;

const TAG_JOIN: u32 = 1;
const TAG_WATCH: u32 = 2;
const TAG_HEARTBEAT: u32 = 3;
const TAG_LEAVE: u32 = 4;

fn watch_request(key: &str) -> Request<'_> {
    Request::WatchPrefix { key, is_one_shot: false }
}

/// The names of the keys. Instance `i` belongs to service `i % service_count`.
struct Registry {
    prefix: String,
    service_count: usize,
}

impl Registry {
    /// Creates the services, and lets each of the context's own clients join one.
    fn fill<T: ClientProtocol>(ctx: &mut JobContext<'_, T>) -> Result<Registry, RunError> {
        let instances = ctx.own_clients();
        let count = instances.len();
        let registry = Registry {
            prefix: format!("{}/service-{}", ctx.create_root()?, unique_run_id()),
            service_count: count.div_ceil(INSTANCES_PER_SERVICE),
        };

        if ctx.plan.protocol() == Protocol::Zk {
            for service in 0..registry.service_count {
                ctx.call(0, Request::create(&registry.service_key(service)), "create a service")?;
            }
        }

        ctx.open_sessions(instances.clone())?;
        let result = ctx.run_batch(instances, count, 1, |pool, client, index| {
            pool.send(
                client,
                Request::create_ephemeral(&registry.instance_key(client)),
                index as u32,
            )
        })?;
        match result.failed_indexes.len() {
            0 => Ok(registry),
            failures => {
                Err(RunError::Prepare(format!("{failures} of {count} instances could not join")))
            }
        }
    }

    fn service_key(&self, service: usize) -> String {
        format!("{}-{service:05}", self.prefix)
    }

    fn instance_key(&self, instance: usize) -> String {
        format!("{}/instance-{instance:06}", self.service_key(instance % self.service_count))
    }
}

/// The instances send their heartbeats in turn, evenly spread over `HEARTBEAT_INTERVAL`.
struct Heartbeats {
    due_at: Vec<u64>,
    sent_at: Vec<u64>,
    next_client: usize,
    latency: Histogram<u64>,
}

impl Heartbeats {
    fn new(count: usize, start: u64) -> Heartbeats {
        let first_due_at = |index| start + HEARTBEAT_INTERVAL * index as u64 / count as u64;
        Heartbeats {
            due_at: (0..count).map(first_due_at).collect(),
            sent_at: vec![0; count],
            next_client: 0,
            latency: histogram(),
        }
    }

    /// Returns the due time of the next heartbeat.
    fn send_due<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, now: u64) -> u64 {
        while self.due_at[self.next_client] <= now {
            let client = self.next_client;
            self.sent_at[client] = now;
            self.due_at[client] += HEARTBEAT_INTERVAL;
            pool.send(client, Request::KeepAlive, TAG_HEARTBEAT);
            self.next_client = (client + 1) % self.due_at.len();
        }
        self.due_at[self.next_client]
    }

    fn on_response(&mut self, client: usize, now: u64, window_start: u64) {
        let sent_at = self.sent_at[client];
        if sent_at >= window_start {
            record(&mut self.latency, now - sent_at);
        }
    }
}

/// The instances leave and rejoin in turn: the first instance of every service, then the second of
/// every service, and so on. The default rate is unrealistically high, so that a short run yields
/// enough samples.
struct Changes {
    is_registered: Vec<bool>,
    /// For each service, the time of the oldest change that its subscriber has not yet been
    /// notified of.
    unnotified_since: Vec<Option<u64>>,
    count: usize,
    merged_count: u64,
    interval: u64,
    next_at: u64,
    /// The times from a change to its notification.
    latency: Histogram<u64>,
}

impl Changes {
    fn new(plan: &Plan, service_count: usize, start: u64) -> Changes {
        Changes {
            is_registered: vec![true; plan.clients().conns()],
            unnotified_since: vec![None; service_count],
            count: 0,
            merged_count: 0,
            interval: plan.schedule().interval(),
            next_at: start,
            latency: histogram(),
        }
    }

    /// Returns the due time of the next change.
    fn send_due<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        registry: &Registry,
        now: u64,
    ) -> u64 {
        while self.next_at <= now {
            let instance = self.count % self.is_registered.len();
            let oldest_change_at = &mut self.unnotified_since[instance % registry.service_count];
            self.merged_count += u64::from(oldest_change_at.is_some());
            oldest_change_at.get_or_insert(self.next_at);

            let key = registry.instance_key(instance);
            if self.is_registered[instance] {
                pool.send(instance, Request::Delete(&key), TAG_LEAVE);
            } else {
                pool.send(instance, Request::create_ephemeral(&key), TAG_JOIN);
            }

            self.is_registered[instance] = !self.is_registered[instance];
            self.count += 1;
            self.next_at += self.interval;
        }
        self.next_at
    }

    fn on_notification(&mut self, service: usize, now: u64, window_start: u64) {
        if let Some(changed_at) = self.unnotified_since[service].take()
            && changed_at >= window_start
        {
            record(&mut self.latency, now - changed_at);
        }
    }

    /// Describes the subscribers that have waited for over a second at the end, if there are any.
    fn problem(&self, end: u64) -> Option<String> {
        let change_times = self.unnotified_since.iter().flatten();
        let count = change_times.filter(|changed_at| **changed_at + SECOND < end).count();
        (count > 0).then(|| format!("{count} subscribers were not notified within a second"))
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, TTL_MS)?;
    let registry = Registry::fill(&mut ctx)?;
    let subscribers = ctx.connect_clients(registry.service_count)?;
    let subscribe = |pool: &mut ClientPool<T>, client: usize| {
        let key = registry.service_key(client - subscribers.start);
        pool.send(client, watch_request(&key), TAG_WATCH);
    };
    subscribers.clone().for_each(|client| subscribe(&mut ctx.pool, client));
    ctx.pause(SETTLE_TIME);

    let mut window = Window::new(plan, ctx.clock);
    let mut heartbeats = Heartbeats::new(plan.clients().conns(), window.warmup_start);
    let mut changes = Changes::new(plan, registry.service_count, window.warmup_start);
    let mut errors = 0u64;
    let mut problem = None;
    'window: while ctx.clock.now() < window.end {
        let now = ctx.clock.now();
        window.advance(now);
        let next_heartbeat_at = heartbeats.send_due(&mut ctx.pool, now);
        let next_change_at = changes.send_due(&mut ctx.pool, &registry, now);

        let deadline = next_change_at.min(next_heartbeat_at).min(window.end);
        for ClientEvent { client, event, time } in ctx.poll(deadline)? {
            match event {
                Event::WatchFired if subscribers.contains(&client) => {
                    changes.on_notification(client - subscribers.start, time, window.start);
                    if T::HAS_ONE_SHOT_WATCHES {
                        subscribe(&mut ctx.pool, client);
                    }
                }
                Event::Done { tag, code, .. } => {
                    if tag == TAG_HEARTBEAT {
                        heartbeats.on_response(client, time, window.start);
                    }
                    errors += u64::from(code != 0);
                }
                Event::Disconnected => {
                    problem = Some(ctx.lost_connection());
                    break 'window;
                }
                _ => {}
            }
        }
    }

    let problems = Vec::from_iter(problem.or_else(|| changes.problem(window.end)));
    let metrics = metrics(plan, window, &heartbeats, &changes, errors);
    Ok(JobResult { metrics, latency: changes.latency, problems })
}

fn metrics(
    plan: &Plan,
    window: Window<'_>,
    heartbeats: &Heartbeats,
    changes: &Changes,
    errors: u64,
) -> Metrics {
    let rate =
        |latency: &Histogram<u64>| round(latency.len() as f64 / plan.schedule().secs() as f64);
    let mut heartbeat_metrics = Metrics::from_latency(&heartbeats.latency);
    heartbeat_metrics.set("ops_per_s", rate(&heartbeats.latency));

    // The cost per operation includes the heartbeats, but the throughput counts only notifications.
    let mut metrics = window.finish(changes.latency.len() + heartbeats.latency.len(), errors);
    metrics.set("ops_per_s", rate(&changes.latency));
    metrics.set("heartbeat", heartbeat_metrics);
    metrics.set("changes_per_s", plan.schedule().rate());
    metrics.set("services", changes.unnotified_since.len());
    metrics.set("merged", changes.merged_count);
    metrics
}
