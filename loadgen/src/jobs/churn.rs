//! Session churn. Each client repeatedly connects, creates an ephemeral key and closes its session.

use super::context::{JobContext, SESSION_MS};
use super::meter::Window;
use super::result::JobResult;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::OpStats;
use crate::plan::Plan;

const TAG_CREATE: u32 = 1;
const TAG_CLOSE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let first_client = ctx.connect_client()? + 1;
    let root = ctx.create_root()?;

    let clock = ctx.clock;
    let conns = plan.clients().conns();
    let mut window = Window::new(plan, clock);
    let mut start_times = vec![clock.now(); conns];
    let mut session_counts = vec![0u64; conns];
    for index in 0..conns {
        ctx.pool.add(plan.servers().address_for(index));
    }

    let mut stats = OpStats::default();
    let _ = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        let Some(index) = client.checked_sub(first_client) else { return Ok(false) };

        match event {
            Event::Ready => {
                session_counts[index] += 1;
                let key = format!("{root}/churn-{index}-{}", session_counts[index]);
                pool.send(client, Request::create_ephemeral(&key), TAG_CREATE);
            }
            Event::Done { tag: TAG_CREATE, code, .. } => {
                stats.errors += u64::from(code != 0);
                pool.send(client, Request::CloseSession, TAG_CLOSE);
            }
            Event::Done { tag: TAG_CLOSE, .. } => {
                if time >= window.start {
                    stats.add(time - start_times[index], true);
                }
                start_times[index] = clock.now();
                pool.disconnect(client);
                pool.reset_session(client);
            }
            Event::Disconnected => {
                stats.errors += 1;
                start_times[index] = clock.now();
                pool.reset_session(client);
            }
            _ => {}
        }
        Ok(false)
    });

    Ok(window.into_result(stats, Vec::new()))
}
