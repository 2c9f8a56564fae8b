//! Jobs for Consul's TTL checks. They measure the cost of thousands of checks, and detect checks or
//! sessions that expire although their owner renews them.

use std::collections::HashSet;

use serde_json::Map;

use super::leases::renew_on_schedule;
use super::{CONNECT_TIMEOUT, JobContext, JobResult, SESSION_MS};
use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::consul::ConsulRequest;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

/// The TTL of a check. A check is renewed three times per TTL.
const TTL_S: u64 = 30;
const RENEW_INTERVAL: u64 = 10 * SECOND;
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
        first_client: usize,
        ttl_s: u64,
    ) -> Result<Checks, RunError> {
        let service = format!("loadgen-{}", unique_run_id());
        let count = ctx.plan.client_count();
        let mut clients = vec![first_client; count];
        let send = |pool: &mut ClientPool<_>, client, index: usize, tag| {
            clients[index] = client;
            let id = format!("{service}-{index}");
            pool.send(
                client,
                Request::Consul(ConsulRequest::Register { service: &service, id: &id, ttl_s }),
                tag,
            );
        };
        let client_range = first_client..first_client + ctx.plan.conns;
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
        pool.send(
            self.clients[index],
            Request::Consul(ConsulRequest::UpdateCheck { id: &id, is_healthy: true }),
            tag,
        );
    }

    /// Asks the server of client 0 for the number of passing checks.
    fn count_passing<T: ClientProtocol>(
        &self,
        ctx: &mut JobContext<'_, T>,
    ) -> Result<i64, RunError> {
        ctx.query_number(0, Request::Consul(ConsulRequest::CountPassing(&self.service)))
    }

    /// Waits until the catalog shows all checks as passing. Agents sync their checks to the catalog
    /// with a delay.
    fn wait_until_passing(
        &self,
        ctx: &mut JobContext<'_, impl ClientProtocol>,
    ) -> Result<(), RunError> {
        let deadline = ctx.clock.now() + CATALOG_TIMEOUT;
        while self.count_passing(ctx)? < self.clients.len() as i64 {
            if ctx.clock.now() > deadline {
                return Err(RunError::Prepare(
                    "the catalog does not show all checks in time".into(),
                ));
            }
            ctx.pause(100 * MILLI);
        }
        Ok(())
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

pub fn run_renewals<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let checks = Checks::register(&mut ctx, 0, TTL_S)?;
    checks.wait_until_passing(&mut ctx)?;
    let parse_renewal = |event| match event {
        Event::Done { tag, code, .. } => Some((tag as usize, code == 0)),
        _ => None,
    };
    let send = |pool: &mut ClientPool<T>, index| checks.renew(pool, index, index as u32);
    let mut result = renew_on_schedule(&mut ctx, RENEW_INTERVAL, send, parse_renewal)?;
    if result.problems.is_empty() {
        let critical_count = checks.clients.len() as i64 - checks.count_passing(&mut ctx)?;
        result.metrics.insert("critical".into(), critical_count.into());
        checks.deregister(&mut ctx);
    }
    Ok(result)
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
    let clock = ctx.clock;
    let first_poller = ctx.connect_clients(plan.servers.len())?;
    let pollers = first_poller..first_poller + plan.servers.len();
    let first_client = ctx.connect_clients(plan.conns)?;
    let create_session = Request::Consul(ConsulRequest::CreateSession(SHORT_TTL_S));
    ctx.send_all(
        first_client..first_client + plan.conns,
        create_session,
        CONNECT_TIMEOUT,
        "sessions could not be opened",
    )?;
    let checks = Checks::register(&mut ctx, first_client, SHORT_TTL_S)?;
    let start = clock.now();
    let count = plan.client_count();
    let deadline = start + plan.secs * SECOND;
    let mut renewal_count = 0;
    let mut poll_rounds = 0;
    let mut redial_count = 0u64;
    let mut ended_sessions = HashSet::new();
    let mut lost_checks = 0u64;
    let mut min_passing_checks = count as i64;
    let mut poll_count = 0u64;
    let mut latency = histogram();
    // Agents sync their checks to the catalog with a delay. So ignore the polls of a server until
    // it has reported all checks as passing once.
    let mut synced_pollers = HashSet::new();
    while clock.now() < deadline {
        let now = clock.now();
        while start + renewal_count * SECOND / count as u64 <= now {
            let index = renewal_count as usize % count;
            checks.renew(&mut ctx.pool, index, TAG_CHECK);
            if index < plan.conns {
                ctx.pool.send(first_client + index, Request::KeepAlive, TAG_SESSION);
            }
            renewal_count += 1;
        }
        if start + poll_rounds * POLL_INTERVAL <= now {
            let count_request = Request::Consul(ConsulRequest::CountPassing(&checks.service));
            pollers.clone().for_each(|client| ctx.pool.send(client, count_request, TAG_POLL));
            poll_rounds += 1;
        }
        for client_event in ctx.poll(now + 10 * MILLI)? {
            match client_event.event {
                Event::Disconnected => {
                    redial_count += 1;
                    ctx.pool.redial(client_event.client, ctx.pool.server(client_event.client));
                }
                // Only status 404 means that the session has ended. A server without a leader
                // responds with 500, and the session is simply renewed again later.
                Event::Done { tag: TAG_SESSION, code: 404, .. } => {
                    drop(ended_sessions.insert(client_event.client))
                }
                Event::Done { tag: TAG_CHECK, code: 404, .. } => lost_checks += 1,
                Event::Done { tag: TAG_POLL, code: 0, value } => {
                    if value == count as i64 {
                        synced_pollers.insert(client_event.client);
                    }
                    if !synced_pollers.contains(&client_event.client) {
                        continue;
                    }
                    poll_count += 1;
                    min_passing_checks = min_passing_checks.min(value);
                    record(
                        &mut latency,
                        client_event.time.saturating_sub(start + (poll_rounds - 1) * POLL_INTERVAL),
                    );
                }
                _ => {}
            }
        }
    }
    checks.deregister(&mut ctx);
    let flapped_checks = (count as i64 - min_passing_checks) as u64 + lost_checks;
    let mut metrics = Map::new();
    metrics.insert("looks".into(), poll_count.into());
    metrics.insert("sessions_ended_early".into(), ended_sessions.len().into());
    metrics.insert("checks_flapped".into(), flapped_checks.into());
    metrics.insert("redials".into(), redial_count.into());
    metrics.insert("errors".into(), (ended_sessions.len() as u64 + flapped_checks).into());
    let is_unsynced = synced_pollers.len() < plan.servers.len();
    let problems = Vec::from_iter(
        is_unsynced.then(|| "not every server had seen all checks before the end".into()),
    );
    Ok(JobResult { metrics, latency, problems })
}
