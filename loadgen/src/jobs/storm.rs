//! Reconnection storm. Kills a follower that serves many sessions, measures how long the sessions
//! take to resume on other servers, and counts the lost sessions.

use rustix::process::Signal;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter, millis};
use crate::clock::SECOND;
use crate::cluster::leader::find_leader;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

const TAG_KEEP_ALIVE: u32 = 1;
const RECONNECT_TIMEOUT: u64 = 60 * SECOND;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let leader = find_leader(plan.target, &plan.nodes, &plan.security)
        .map_err(|error| RunError::Prepare(format!("{error:#}")))?;
    let follower = plan.nodes.iter().find(|node| node.id != leader.id && node.process.is_some());
    let victim = follower
        .ok_or_else(|| RunError::Prepare("the cluster file has no pid of a follower".into()))?
        .clone();
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let clock = ctx.clock;
    ctx.open_sessions(0..plan.conns)?;
    ctx.pause(plan.warmup * SECOND);
    let affected_count =
        (0..plan.conns).filter(|client| ctx.pool.server(*client) == victim.address).count();
    let other_servers: Vec<_> =
        plan.servers.iter().copied().filter(|server| *server != victim.address).collect();
    if affected_count == 0 || other_servers.is_empty() {
        return Err(RunError::Prepare(
            "the follower has no clients, or it is the only server".into(),
        ));
    }
    let meter = UsageMeter::start(plan, clock);
    victim.process().and_then(|process| process.signal(Signal::KILL)).map_err(RunError::local)?;
    let killed_at = clock.now();
    let mut latency = histogram();
    let mut reconnected_count = 0usize;
    let mut lost_sessions = 0u64;
    let mut redial_count = 0u64;
    let mut reconnect_times = Vec::new();
    let _ = ctx.run_until(killed_at + RECONNECT_TIMEOUT, |pool, client_event| {
        match client_event.event {
            Event::Disconnected => {
                redial_count += 1;
                pool.redial(
                    client_event.client,
                    other_servers
                        [(client_event.client + redial_count as usize) % other_servers.len()],
                );
            }
            Event::Ready => pool.send(client_event.client, Request::KeepAlive, TAG_KEEP_ALIVE),
            Event::Done { tag: TAG_KEEP_ALIVE, code, .. } => {
                lost_sessions += u64::from(code != 0);
                reconnected_count += 1;
                record(&mut latency, client_event.time - killed_at);
                reconnect_times.push(client_event.time - killed_at);
            }
            _ => {}
        }
        Ok(reconnected_count == affected_count)
    });
    reconnect_times.sort_unstable();
    let mut metrics = meter.stop(reconnected_count as u64);
    metrics.insert("held".into(), affected_count.into());
    metrics.insert("sessions_lost".into(), lost_sessions.into());
    metrics.insert("redials".into(), redial_count.into());
    let mut problems = Vec::new();
    match reconnect_times.get((affected_count * 99).div_ceil(100) - 1) {
        Some(&time) => drop(metrics.insert("back_99_ms".into(), millis(time))),
        None => problems.push(format!(
            "{} of {affected_count} clients did not reconnect within {} s",
            affected_count - reconnected_count,
            RECONNECT_TIMEOUT / SECOND
        )),
    }
    metrics.insert("errors".into(), lost_sessions.into());
    Ok(JobResult { metrics, latency, problems })
}
