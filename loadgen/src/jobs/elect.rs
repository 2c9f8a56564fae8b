//! Leader election among clients, using a lock. The lock's holder either resigns or crashes. After
//! a crash, the lock is free only when the holder's session has expired. The job measures the time
//! until all candidates know that there is a new holder.

use std::collections::HashSet;

use super::context::WaitError;
use super::{JobContext, JobResult, UsageMeter, median, millis};
use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{
    ClientEvent, ClientPool, ClientProtocol, Event, LOCK_HELD, Request, WATCH_KEY_MISSING,
};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::types::Protocol;

const SESSION_MS: u32 = 5_000;
const ELECTION_TIMEOUT: u64 = 30 * SECOND;
const TAG_ACQUIRE: u32 = 1;
const TAG_WATCH: u32 = 2;
const TAG_RESIGN: u32 = 3;

/// The state of the election lock, as the candidates have observed it.
#[derive(Default)]
struct Election {
    key: String,
    holder: Option<usize>,
    /// The time at which the last candidate learned that the lock is held.
    last_informed_at: u64,
    informed_clients: HashSet<usize>,
    watching_clients: HashSet<usize>,
}

impl Election {
    /// Handles an event that a candidate has received. A watch notification says only that the key
    /// has changed, so the candidate reacts by trying to acquire the lock again.
    fn on_event<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client_event: ClientEvent,
    ) -> Result<(), ()> {
        let ClientEvent { client, event, time } = client_event;
        match event {
            Event::WatchFired | Event::Done { tag: TAG_WATCH, code: WATCH_KEY_MISSING, .. } => {
                self.watching_clients.remove(&client);
                pool.send(client, Request::Acquire(&self.key), TAG_ACQUIRE);
            }
            Event::Done { tag: TAG_ACQUIRE, code: code @ (0 | LOCK_HELD), .. } => {
                if code == 0 {
                    self.holder = Some(client);
                } else {
                    pool.send(client, Request::WatchOnce(&self.key), TAG_WATCH);
                }
                if self.informed_clients.insert(client) {
                    self.last_informed_at = time;
                }
            }
            Event::Done { tag: TAG_WATCH, .. } => drop(self.watching_clients.insert(client)),
            Event::Done { tag: TAG_ACQUIRE, .. } | Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(())
    }

    /// Waits until one candidate holds the lock and all other candidates watch it. Returns the
    /// holder, and the time at which the last candidate learned that the lock is held.
    fn wait_for_leader<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
        candidates: &[usize],
    ) -> Result<(usize, u64), RunError> {
        let result = ctx.run_until(ctx.clock.now() + ELECTION_TIMEOUT, |pool, client_event| {
            self.on_event(pool, client_event)?;
            let is_settled = |client: &usize| {
                self.holder == Some(*client) || self.watching_clients.contains(client)
            };
            let are_all_informed = candidates
                .iter()
                .all(|client| self.informed_clients.contains(client) && is_settled(client));
            Ok(self.holder.is_some() && are_all_informed)
        });
        match (result, self.holder) {
            (Ok(()), Some(holder)) => Ok((holder, self.last_informed_at)),
            (Err(WaitError::Failed(error)), _) => {
                Err(RunError::Prepare(format!("a candidate lost its connection: {error}")))
            }
            _ => {
                let secs = ELECTION_TIMEOUT / SECOND;
                Err(RunError::Prepare(format!(
                    "no leader was elected and known to all candidates within {secs} s"
                )))
            }
        }
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let key = format!("{}/elect-{}", ctx.create_root()?, unique_run_id());
    ctx.open_sessions(0..plan.conns)?;
    let candidates: Vec<usize> = (0..plan.conns).collect();
    let mut election = Election { key, ..Election::default() };
    candidates
        .iter()
        .for_each(|&client| ctx.pool.send(client, Request::Acquire(&election.key), TAG_ACQUIRE));
    let mut holder = election.wait_for_leader(&mut ctx, &candidates)?.0;
    let meter = UsageMeter::start(plan, clock);
    let mut resign_failover_times = Vec::new();
    let mut crash_failover_times = Vec::new();
    let mut expiry_delays = Vec::new();
    let mut latency = histogram();
    let deadline = clock.now() + plan.secs * SECOND;
    // A Consul session cannot be renewed on a connection with a pending watch, so crashes are not
    // tested with Consul.
    let can_crash = plan.target != Protocol::Consul;
    while clock.now() < deadline
        || resign_failover_times.is_empty()
        || (can_crash && crash_failover_times.is_empty())
    {
        let should_crash = can_crash && resign_failover_times.len() > crash_failover_times.len();
        let start = clock.now();
        let expires_at = ctx.pool.last_send_at(holder) + u64::from(SESSION_MS) * MILLI;
        let other_candidates: Vec<usize> =
            candidates.iter().copied().filter(|client| *client != holder).collect();
        election.holder = None;
        election.informed_clients.clear();
        if should_crash {
            ctx.pool.disconnect(holder);
        } else {
            ctx.pool.send(holder, Request::Delete(&election.key), TAG_RESIGN);
        }
        let (next_holder, last_informed_at) =
            election.wait_for_leader(&mut ctx, &other_candidates)?;
        if should_crash {
            crash_failover_times.push(last_informed_at - start);
            expiry_delays.push(last_informed_at.saturating_sub(expires_at));
            ctx.pool.reset_session(holder);
            ctx.wait_until_ready(holder)?;
            ctx.open_sessions(holder..holder + 1)?;
        } else {
            record(&mut latency, last_informed_at - start);
            resign_failover_times.push(last_informed_at - start);
        }
        // The former holder becomes a candidate again.
        ctx.pool.send(holder, Request::Acquire(&election.key), TAG_ACQUIRE);
        election.wait_for_leader(&mut ctx, &candidates)?;
        holder = next_holder;
    }
    let mut metrics = meter.stop((resign_failover_times.len() + crash_failover_times.len()) as u64);
    metrics.insert(
        "elections".into(),
        (resign_failover_times.len() + crash_failover_times.len()).into(),
    );
    metrics.insert("resigned_ms".into(), millis(median(&mut resign_failover_times)));
    if !crash_failover_times.is_empty() {
        metrics.insert("died_ms".into(), millis(median(&mut crash_failover_times)));
        metrics.insert("after_due_ms".into(), millis(median(&mut expiry_delays)));
        metrics.insert("session_ms".into(), SESSION_MS.into());
    }
    Ok(JobResult { metrics, latency, problems: Vec::new() })
}
