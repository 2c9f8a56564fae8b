//! Session churn. Each client repeatedly connects, creates an ephemeral key and closes its session.

use super::{JobContext, JobResult, SESSION_MS, Window};
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

const TAG_CREATE: u32 = 1;
const TAG_CLOSE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let setup_client = ctx.connect_clients(1)?;
    let root = ctx.create_root()?;
    let clock = ctx.clock;
    let mut window = Window::new(plan, clock);
    let first_client = setup_client + 1;
    let mut start_times = vec![clock.now(); plan.conns];
    let mut session_counts = vec![0u64; plan.conns];
    for index in 0..plan.conns {
        ctx.pool.add(plan.servers[index % plan.servers.len()]);
    }
    let mut latency = histogram();
    let mut closed_sessions = 0u64;
    let mut errors = 0u64;
    let _ = ctx.run_until(window.end, |pool, client_event| {
        window.advance(client_event.time);
        let Some(index) = client_event.client.checked_sub(first_client) else { return Ok(false) };
        match client_event.event {
            Event::Ready => {
                session_counts[index] += 1;
                let key = format!("{root}/churn-{index}-{}", session_counts[index]);
                pool.send(
                    client_event.client,
                    Request::Create { key: &key, is_ephemeral: true },
                    TAG_CREATE,
                );
            }
            Event::Done { tag: TAG_CREATE, code, .. } => {
                errors += u64::from(code != 0);
                pool.send(client_event.client, Request::CloseSession, TAG_CLOSE);
            }
            Event::Done { tag: TAG_CLOSE, .. } => {
                if client_event.time >= window.start {
                    record(&mut latency, client_event.time - start_times[index]);
                    closed_sessions += 1;
                }
                start_times[index] = clock.now();
                pool.disconnect(client_event.client);
                pool.reset_session(client_event.client);
            }
            Event::Disconnected => {
                errors += 1;
                start_times[index] = clock.now();
                pool.reset_session(client_event.client);
            }
            _ => {}
        }
        Ok(false)
    });
    Ok(JobResult { metrics: window.finish(closed_sessions, errors), latency, problems: Vec::new() })
}
