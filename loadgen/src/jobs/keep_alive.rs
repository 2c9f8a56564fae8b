//! Measures keep-alive throughput. Each client renews its own lease or session in a closed loop.

use serde_json::Map;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::round;

const TAG_KEEP_ALIVE: u32 = 1;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let first_client = ctx.connect_clients(plan.conns)?;
    ctx.open_sessions(first_client, plan.conns)?;
    let clock = ctx.clock;
    let window_start = clock.now() + plan.warmup * SECOND;
    let window_end = window_start + plan.secs * SECOND;
    let mut sent_at = vec![0; plan.conns];
    for (index, sent_at) in sent_at.iter_mut().enumerate() {
        *sent_at = clock.now();
        ctx.pool.send(first_client + index, Request::KeepAlive, TAG_KEEP_ALIVE);
    }
    let mut latency = histogram();
    let (mut renewals, mut errors, mut meter) = (0u64, 0u64, None);
    let result = ctx.run_until(window_end, |pool, received| {
        if meter.is_none() && received.time >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        match received.event {
            Event::Done { tag: TAG_KEEP_ALIVE, code, .. } => {
                let sent_at = &mut sent_at[received.client - first_client];
                if (window_start..window_end).contains(&received.time) {
                    record(&mut latency, received.time - *sent_at);
                    renewals += u64::from(code == 0);
                    errors += u64::from(code != 0);
                }
                *sent_at = clock.now();
                pool.send(received.client, Request::KeepAlive, TAG_KEEP_ALIVE);
                Ok(false)
            }
            Event::Disconnected => Err(()),
            _ => Ok(false),
        }
    });
    let mut metrics = Map::new();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, renewals, &mut metrics);
    }
    metrics.insert("ops_per_s".into(), round(renewals as f64 / plan.secs as f64));
    metrics.insert("errors".into(), errors.into());
    let problems = match result {
        Err(Some(error)) => vec![format!("a client lost its connection: {error}")],
        _ => Vec::new(),
    };
    Ok(JobResult { metrics, latency, problems })
}
