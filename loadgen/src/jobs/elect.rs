//! Leader election among clients, using a lock. The lock's holder either resigns or crashes. After
//! a crash, the lock is free only when the holder's session has expired. The job measures the time
//! until all candidates know that there is a new holder.

use std::collections::HashSet;

use super::context::{JobContext, WaitError};
use super::meter::UsageMeter;
use super::result::{JobResult, median};
use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{
    ClientEvent, ClientPool, ClientProtocol, Event, LOCK_HELD, Request, WATCH_KEY_MISSING,
};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::millis;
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
    /// holder.
    fn wait_for_leader<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
        candidates: &[usize],
    ) -> Result<usize, RunError> {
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
            (Ok(()), Some(holder)) => Ok(holder),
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

    /// Waits until a candidate other than `holder` leads, and returns it.
    fn wait_for_successor<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
        holder: usize,
    ) -> Result<usize, RunError> {
        self.holder = None;
        self.informed_clients.clear();
        let candidates = Vec::from_iter(ctx.own_clients().filter(|client| *client != holder));
        self.wait_for_leader(ctx, &candidates)
    }

    /// Lets the holder release the lock, and returns its successor.
    fn resign<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
        holder: usize,
        handovers: &mut Handovers,
    ) -> Result<usize, RunError> {
        let start = ctx.clock.now();
        ctx.pool.send(holder, Request::Delete(&self.key), TAG_RESIGN);

        let successor = self.wait_for_successor(ctx, holder)?;
        handovers.after_resignation.push(self.last_informed_at - start);
        Ok(successor)
    }

    /// Disconnects the holder, and returns its successor. The holder then gets a new session.
    fn crash<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
        holder: usize,
        handovers: &mut Handovers,
    ) -> Result<usize, RunError> {
        let start = ctx.clock.now();
        let expires_at = ctx.pool.last_send_at(holder) + u64::from(SESSION_MS) * MILLI;
        ctx.pool.disconnect(holder);

        let successor = self.wait_for_successor(ctx, holder)?;
        handovers.after_crash.push(self.last_informed_at - start);
        handovers.after_expiry.push(self.last_informed_at.saturating_sub(expires_at));

        ctx.pool.reset_session(holder);
        ctx.wait_until_ready(holder)?;
        ctx.open_sessions(holder..holder + 1)?;
        Ok(successor)
    }
}

/// The times from the end of one leader until all candidates knew the next.
#[derive(Default)]
struct Handovers {
    after_resignation: Vec<u64>,
    after_crash: Vec<u64>,
    /// The same crashes, counted from the time at which the holder's session was due to expire.
    after_expiry: Vec<u64>,
}

impl Handovers {
    fn into_result(mut self, meter: UsageMeter<'_>) -> JobResult {
        let count = self.after_resignation.len() + self.after_crash.len();
        let mut metrics = meter.stop(count as u64);
        metrics.set("elections", count);
        metrics.set("resigned_ms", millis(median(&mut self.after_resignation)));
        if !self.after_crash.is_empty() {
            metrics.set("died_ms", millis(median(&mut self.after_crash)));
            metrics.set("after_due_ms", millis(median(&mut self.after_expiry)));
            metrics.set("session_ms", SESSION_MS);
        }

        let mut latency = histogram();
        self.after_resignation.iter().for_each(|time| record(&mut latency, *time));
        JobResult { metrics, latency, problems: Vec::new() }
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let key = format!("{}/elect-{}", ctx.create_root()?, unique_run_id());
    ctx.open_sessions(ctx.own_clients())?;

    let candidates = Vec::from_iter(ctx.own_clients());
    let mut election = Election { key, ..Election::default() };
    for &client in &candidates {
        ctx.pool.send(client, Request::Acquire(&election.key), TAG_ACQUIRE);
    }
    let mut holder = election.wait_for_leader(&mut ctx, &candidates)?;

    // A Consul session cannot be renewed on a connection with a pending watch, so crashes are not
    // tested with Consul.
    let can_crash = plan.protocol() != Protocol::Consul;
    let meter = UsageMeter::start(plan, ctx.clock);
    let deadline = ctx.clock.now() + plan.schedule().secs() * SECOND;
    let mut handovers = Handovers::default();
    while ctx.clock.now() < deadline
        || handovers.after_resignation.is_empty()
        || (can_crash && handovers.after_crash.is_empty())
    {
        let next_holder =
            if can_crash && handovers.after_resignation.len() > handovers.after_crash.len() {
                election.crash(&mut ctx, holder, &mut handovers)?
            } else {
                election.resign(&mut ctx, holder, &mut handovers)?
            };

        // The former holder becomes a candidate again.
        ctx.pool.send(holder, Request::Acquire(&election.key), TAG_ACQUIRE);
        election.wait_for_leader(&mut ctx, &candidates)?;
        holder = next_holder;
    }

    Ok(handovers.into_result(meter))
}
