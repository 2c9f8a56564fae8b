//! Jobs in which each client does nothing but renew its own lease or session.

use super::context::{JobContext, SESSION_MS, connection_problems};
use super::meter::Window;
use super::renewals::{Renewal, renew_on_schedule};
use super::result::JobResult;
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event, Request};
use crate::load::record::OpStats;
use crate::plan::Plan;

const TAG_KEEP_ALIVE: u32 = 1;

const IDLE_SESSION_MS: u32 = 10_000;
/// This is short enough that the pool sends no heartbeats of its own.
const IDLE_INTERVAL: u64 = 3 * SECOND;

/// Measures what idle sessions cost the servers. Each client sends its keep-alives on schedule.
pub fn run_idle<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, IDLE_SESSION_MS)?;
    ctx.open_sessions(ctx.own_clients())?;

    let send =
        |pool: &mut ClientPool<T>, client| pool.send(client, Request::KeepAlive, client as u32);
    renew_on_schedule(&mut ctx, IDLE_INTERVAL, send, Renewal::from_tag)
}

/// Measures the throughput of keep-alives in a closed loop.
pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    ctx.open_sessions(ctx.own_clients())?;

    let clock = ctx.clock;
    let mut window = Window::new(plan, clock);
    let mut sent_at = Vec::new();
    for client in ctx.own_clients() {
        sent_at.push(clock.now());
        ctx.pool.send(client, Request::KeepAlive, TAG_KEEP_ALIVE);
    }

    let mut stats = OpStats::default();
    let result = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        if let Event::Done { tag: TAG_KEEP_ALIVE, code, .. } = event {
            if window.contains(time) {
                stats.add(time - sent_at[client], code == 0);
            }
            sent_at[client] = clock.now();
            pool.send(client, Request::KeepAlive, TAG_KEEP_ALIVE);
        }
        if event == Event::Disconnected { Err(()) } else { Ok(false) }
    });

    Ok(window.into_result(stats, connection_problems(result)))
}
