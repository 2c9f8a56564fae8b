//! Measures keep-alive throughput. Each client renews its own lease or session in a closed loop.

use super::context::connection_problems;
use super::{JobContext, JobResult, SESSION_MS, Window};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

const TAG_KEEP_ALIVE: u32 = 1;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    ctx.open_sessions(0..plan.conns)?;
    let clock = ctx.clock;
    let mut window = Window::new(plan, clock);
    let mut sent_at = Vec::new();
    for client in 0..plan.conns {
        sent_at.push(clock.now());
        ctx.pool.send(client, Request::KeepAlive, TAG_KEEP_ALIVE);
    }
    let mut latency = histogram();
    let mut renewals = 0u64;
    let mut errors = 0u64;
    let result = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        if let Event::Done { tag: TAG_KEEP_ALIVE, code, .. } = event {
            if window.contains(time) {
                record(&mut latency, time - sent_at[client]);
                renewals += u64::from(code == 0);
                errors += u64::from(code != 0);
            }
            sent_at[client] = clock.now();
            pool.send(client, Request::KeepAlive, TAG_KEEP_ALIVE);
        }
        if event == Event::Disconnected { Err(()) } else { Ok(false) }
    });
    Ok(JobResult {
        metrics: window.finish(renewals, errors),
        latency,
        problems: connection_problems(result),
    })
}
