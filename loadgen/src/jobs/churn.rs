//! Session churn. Each client repeatedly connects, creates an ephemeral key and closes its session.

use serde_json::Map;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::round;

const TAG_CREATE: u32 = 1;
const TAG_CLOSE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let setup_client = ctx.connect_clients(1)?;
    let root = ctx.create_root(setup_client)?;
    let clock = ctx.clock;
    let (window_start, window_end) =
        (clock.now() + plan.warmup * SECOND, clock.now() + (plan.warmup + plan.secs) * SECOND);
    let first_client = setup_client + 1;
    let mut start_times = vec![clock.now(); plan.conns];
    let mut session_counts = vec![0u64; plan.conns];
    for index in 0..plan.conns {
        ctx.pool.add(plan.servers[index % plan.servers.len()]);
    }
    let mut latency = histogram();
    let (mut sessions, mut errors, mut meter) = (0u64, 0u64, None);
    let _ = ctx.run_until(window_end, |pool, received| {
        if meter.is_none() && received.time >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        let Some(index) = received.client.checked_sub(first_client) else { return Ok(false) };
        match received.event {
            Event::Ready => {
                session_counts[index] += 1;
                let key = format!("{root}/churn-{index}-{}", session_counts[index]);
                pool.send(received.client, Request::Create { key: &key, ephemeral: true }, TAG_CREATE);
            }
            Event::Done { tag: TAG_CREATE, code, .. } => {
                errors += u64::from(code != 0);
                pool.send(received.client, Request::CloseSession, TAG_CLOSE);
            }
            Event::Done { tag: TAG_CLOSE, .. } => {
                if received.time >= window_start {
                    record(&mut latency, received.time - start_times[index]);
                    sessions += 1;
                }
                start_times[index] = clock.now();
                pool.disconnect(received.client);
                pool.reset_session(received.client);
            }
            Event::Disconnected => {
                errors += 1;
                start_times[index] = clock.now();
                pool.reset_session(received.client);
            }
            _ => {}
        }
        Ok(false)
    });
    let mut metrics = Map::new();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, sessions, &mut metrics);
    }
    metrics.insert("ops_per_s".into(), round(sessions as f64 / plan.secs as f64));
    metrics.insert("errors".into(), errors.into());
    Ok(JobResult { metrics, latency, problems: Vec::new() })
}
