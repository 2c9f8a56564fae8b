//! A job that detects Consul's TTL checks or sessions that expire although their owner renews them.

use std::collections::HashSet;
use std::ops::Range;

use hdrhistogram::Histogram;

use super::context::{CONNECT_TIMEOUT, JobContext, SESSION_MS};
use super::result::JobResult;
use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, ConsulRequest, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::Metrics;

/// The number of registrations in flight on each connection.
const IN_FLIGHT_MAX: usize = 4;
const CATALOG_TIMEOUT: u64 = 60 * SECOND;

/// The instances of one Consul service. Each instance has a TTL check, registered with the agent
/// that its client is connected to.
struct Checks {
    service: String,
    /// For each instance, the index of the client that renews its check.
    clients: Vec<usize>,
}

impl Checks {
    fn register(
        ctx: &mut JobContext<'_, impl ClientProtocol>,
        client_range: Range<usize>,
        ttl_s: u64,
    ) -> Result<Checks, RunError> {
        let service = format!("loadgen-{}", unique_run_id());
        let count = ctx.plan.clients().count();

        let mut clients = vec![client_range.start; count];
        let send = |pool: &mut ClientPool<_>, client, index: usize, tag| {
            clients[index] = client;
            let id = format!("{service}-{index}");
            let request = ConsulRequest::Register { service: &service, id: &id, ttl_s };
            pool.send(client, Request::Consul(request), tag);
        };
        ctx.run_batch_with_retries(
            client_range,
            count,
            IN_FLIGHT_MAX,
            send,
            "checks could not be registered",
        )?;
        Ok(Checks { service, clients })
    }

    fn renew<T: ClientProtocol>(&self, pool: &mut ClientPool<T>, index: usize, tag: u32) {
        let id = format!("{}-{index}", self.service);
        let request = ConsulRequest::UpdateCheck { id: &id, is_healthy: true };
        pool.send(self.clients[index], Request::Consul(request), tag);
    }

    /// Removes the instances, so that they do not affect later measurements.
    fn deregister<T: ClientProtocol>(&self, ctx: &mut JobContext<'_, T>) {
        for (index, &client) in self.clients.iter().enumerate() {
            let id = format!("{}-{index}", self.service);
            ctx.pool.send(client, Request::Consul(ConsulRequest::Deregister(&id)), index as u32);
        }

        let mut remaining_responses = self.clients.len();
        let _ = ctx.run_until(ctx.clock.now() + CATALOG_TIMEOUT, |_, client_event| {
            remaining_responses -= usize::from(matches!(client_event.event, Event::Done { .. }));
            Ok(remaining_responses == 0)
        });
    }
}

/// The shortest TTL that Consul accepts for a session.
const SHORT_TTL_S: u64 = 10;
const POLL_INTERVAL: u64 = 100 * MILLI;
const TAG_CHECK: u32 = 1;
const TAG_SESSION: u32 = 2;
const TAG_POLL: u32 = 3;

/// Renews all checks and sessions once a second, and counts those that expire anyway. The job is
/// meant to run while the leader fails, with its clients connected to the surviving servers.
pub fn run_failover<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let pollers = ctx.connect_clients(plan.servers().addresses().len())?;
    let clients = ctx.connect_clients(plan.clients().conns())?;

    let create_session = Request::Consul(ConsulRequest::CreateSession(SHORT_TTL_S));
    ctx.send_all(clients.clone(), create_session, CONNECT_TIMEOUT, "sessions could not be opened")?;
    let checks = Checks::register(&mut ctx, clients.clone(), SHORT_TTL_S)?;

    let start = ctx.clock.now();
    let mut failover = Failover::new(&checks, clients, pollers, start);
    while ctx.clock.now() < start + plan.schedule().secs() * SECOND {
        let now = ctx.clock.now();
        failover.send_due(&mut ctx.pool, now);
        for client_event in ctx.poll(now + 10 * MILLI)? {
            failover.on_event(&mut ctx.pool, client_event);
        }
    }

    checks.deregister(&mut ctx);
    Ok(failover.into_result())
}

/// The clients of `run_failover`, and what they have seen.
struct Failover<'a> {
    checks: &'a Checks,
    /// The clients that own a session each.
    clients: Range<usize>,
    /// One client for each server. It polls the number of passing checks.
    pollers: Range<usize>,
    /// Agents sync their checks to the catalog with a delay. So the polls of a server count only
    /// after it has reported all checks as passing once.
    synced_pollers: HashSet<usize>,
    start: u64,
    renewal_count: u64,
    poll_rounds: u64,
    poll_latency: Histogram<u64>,
    min_passing_checks: i64,
    lost_checks: u64,
    ended_sessions: HashSet<usize>,
    redial_count: u64,
}

impl Failover<'_> {
    fn new(
        checks: &Checks,
        clients: Range<usize>,
        pollers: Range<usize>,
        start: u64,
    ) -> Failover<'_> {
        Failover {
            checks,
            clients,
            pollers,
            synced_pollers: HashSet::new(),
            start,
            renewal_count: 0,
            poll_rounds: 0,
            poll_latency: histogram(),
            min_passing_checks: checks.clients.len() as i64,
            lost_checks: 0,
            ended_sessions: HashSet::new(),
            redial_count: 0,
        }
    }

    fn send_due<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, now: u64) {
        let check_count = self.checks.clients.len();
        while self.start + self.renewal_count * SECOND / check_count as u64 <= now {
            let index = self.renewal_count as usize % check_count;
            self.checks.renew(pool, index, TAG_CHECK);
            if index < self.clients.len() {
                pool.send(self.clients.start + index, Request::KeepAlive, TAG_SESSION);
            }
            self.renewal_count += 1;
        }

        if self.start + self.poll_rounds * POLL_INTERVAL <= now {
            let request = Request::Consul(ConsulRequest::CountPassing(&self.checks.service));
            self.pollers.clone().for_each(|client| pool.send(client, request, TAG_POLL));
            self.poll_rounds += 1;
        }
    }

    fn on_event<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client_event: ClientEvent) {
        let ClientEvent { client, event, time } = client_event;
        match event {
            Event::Disconnected => {
                self.redial_count += 1;
                pool.redial(client, pool.server(client));
            }
            // Only status 404 means that the session has ended. A server without a leader responds
            // with 500, and the session is simply renewed again later.
            Event::Done { tag: TAG_SESSION, code: 404, .. } => {
                _ = self.ended_sessions.insert(client)
            }
            Event::Done { tag: TAG_CHECK, code: 404, .. } => self.lost_checks += 1,
            Event::Done { tag: TAG_POLL, code: 0, value } => self.on_poll(client, value, time),
            _ => {}
        }
    }

    fn on_poll(&mut self, poller: usize, passing_checks: i64, now: u64) {
        if passing_checks == self.checks.clients.len() as i64 {
            self.synced_pollers.insert(poller);
        }

        if self.synced_pollers.contains(&poller) {
            self.min_passing_checks = self.min_passing_checks.min(passing_checks);
            let due_at = self.start + (self.poll_rounds - 1) * POLL_INTERVAL;
            record(&mut self.poll_latency, now.saturating_sub(due_at));
        }
    }

    fn into_result(self) -> JobResult {
        let failed_checks = self.checks.clients.len() as i64 - self.min_passing_checks;
        let flapped_checks = failed_checks as u64 + self.lost_checks;

        let mut metrics = Metrics::default();
        metrics.set("looks", self.poll_latency.len());
        metrics.set("sessions_ended_early", self.ended_sessions.len());
        metrics.set("checks_flapped", flapped_checks);
        metrics.set("redials", self.redial_count);
        metrics.set("errors", self.ended_sessions.len() as u64 + flapped_checks);

        let mut problems = Vec::new();
        if self.synced_pollers.len() < self.pollers.len() {
            problems.push("not every server had seen all checks before the end".into());
        }
        JobResult { metrics, latency: self.poll_latency, problems }
    }
}
