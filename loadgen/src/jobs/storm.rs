//! Reconnection storm. Kills a follower that serves many sessions, measures how long the sessions
//! take to resume on other servers, and counts the lost sessions.

use rustix::process::Signal;

use super::context::{JobContext, SESSION_MS};
use super::meter::UsageMeter;
use super::result::JobResult;
use crate::clock::SECOND;
use crate::cluster::leader::Node;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::millis;

const TAG_KEEP_ALIVE: u32 = 1;
const RECONNECT_TIMEOUT: u64 = 60 * SECOND;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let victim = find_follower(plan)?;
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    ctx.open_sessions(ctx.own_clients())?;
    ctx.pause(plan.schedule().warmup_secs() * SECOND);

    let affected_count =
        ctx.own_clients().filter(|client| ctx.pool.server(*client) == victim.address).count();
    let mut other_servers = plan.servers().addresses().to_vec();
    other_servers.retain(|server| *server != victim.address);
    if affected_count == 0 || other_servers.is_empty() {
        let reason = "the follower has no clients, or it is the only server";
        return Err(RunError::Prepare(reason.into()));
    }

    let meter = UsageMeter::start(plan, ctx.clock);
    victim.process().and_then(|process| process.signal(Signal::KILL)).map_err(RunError::local)?;
    let killed_at = ctx.clock.now();

    let mut storm = Storm { affected_count, ..Storm::default() };
    let deadline = killed_at + RECONNECT_TIMEOUT;
    let _ = ctx.run_until(deadline, |pool, ClientEvent { client, event, time }| {
        match event {
            Event::Disconnected => {
                storm.redial_count += 1;
                pool.redial(
                    client,
                    other_servers[(client + storm.redial_count) % other_servers.len()],
                );
            }
            Event::Ready => pool.send(client, Request::KeepAlive, TAG_KEEP_ALIVE),
            Event::Done { tag: TAG_KEEP_ALIVE, code, .. } => {
                storm.lost_sessions += u64::from(code != 0);
                storm.reconnect_times.push(time - killed_at);
            }
            _ => {}
        }
        Ok(storm.reconnect_times.len() == affected_count)
    });

    Ok(storm.into_result(meter))
}

/// Returns a follower that loadgen can kill.
fn find_follower(plan: &Plan) -> Result<&Node, RunError> {
    let leader =
        plan.servers().find_leader().map_err(|error| RunError::Prepare(format!("{error:#}")))?;
    let follower =
        plan.servers().nodes().iter().find(|node| node.id != leader.id && node.process.is_some());
    follower.ok_or_else(|| RunError::Prepare("the cluster file has no pid of a follower".into()))
}

/// What became of the clients of the killed follower.
#[derive(Default)]
struct Storm {
    affected_count: usize,
    /// For each client that is back, the time from the kill to its first response.
    reconnect_times: Vec<u64>,
    redial_count: usize,
    lost_sessions: u64,
}

impl Storm {
    fn into_result(self, meter: UsageMeter<'_>) -> JobResult {
        let Storm { affected_count, mut reconnect_times, redial_count, lost_sessions } = self;
        let mut metrics = meter.stop(reconnect_times.len() as u64);
        metrics.set("held", affected_count);
        metrics.set("sessions_lost", lost_sessions);
        metrics.set("redials", redial_count);
        metrics.set("errors", lost_sessions);

        let mut problems = Vec::new();
        reconnect_times.sort_unstable();
        match reconnect_times.get((affected_count * 99).div_ceil(100) - 1) {
            Some(&time) => metrics.set("back_99_ms", millis(time)),
            None => problems.push(format!(
                "{} of {affected_count} clients did not reconnect within {} s",
                affected_count - reconnect_times.len(),
                RECONNECT_TIMEOUT / SECOND
            )),
        }

        let mut latency = histogram();
        reconnect_times.iter().for_each(|time| record(&mut latency, *time));
        JobResult { metrics, latency, problems }
    }
}
