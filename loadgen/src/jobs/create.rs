//! Chubby's benchmark, as described in the ZooKeeper paper. Each worker repeatedly creates a key synchronously and deletes it
//! asynchronously.

use serde_json::Map;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::output::round;

const TAG_CREATE: u32 = 1;
const TAG_DELETE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let first_client = ctx.connect_clients(plan.conns)?;
    let root = ctx.create_root(first_client)?;
    let clock = ctx.clock;
    let (window_start, window_end) =
        (clock.now() + plan.warmup * SECOND, clock.now() + (plan.warmup + plan.secs) * SECOND);
    let key = |client: usize, index: u64| format!("{root}/create-{}-{index:010}", client - first_client);
    let mut pending = vec![(0u64, 0u64); plan.conns];
    for client in first_client..first_client + plan.conns {
        pending[client - first_client] = (0, clock.now());
        ctx.pool.send(client, Request::Create { key: &key(client, 0), ephemeral: false }, TAG_CREATE);
    }
    let mut latency = histogram();
    let (mut created, mut errors, mut meter, mut last_done) = (0u64, 0u64, None, window_start);
    let mut max_gap = 0;
    let result = ctx.run_until(window_end, |pool, received| {
        if meter.is_none() && received.time >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        let in_window = (window_start..window_end).contains(&received.time);
        match received.event {
            Event::Done { tag: TAG_CREATE, code, .. } => {
                let (index, sent_at) = pending[received.client - first_client];
                if in_window {
                    record(&mut latency, received.time - sent_at);
                    max_gap = max_gap.max(received.time.saturating_sub(last_done));
                    last_done = received.time;
                    created += u64::from(code == 0);
                    errors += u64::from(code != 0);
                }
                pending[received.client - first_client] = (index + 1, clock.now());
                pool.send(received.client, Request::Delete(&key(received.client, index)), TAG_DELETE);
                pool.send(
                    received.client,
                    Request::Create { key: &key(received.client, index + 1), ephemeral: false },
                    TAG_CREATE,
                );
            }
            Event::Done { tag: TAG_DELETE, code, .. } => errors += u64::from(in_window && code != 0),
            Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(false)
    });
    let mut metrics = Map::new();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, created, &mut metrics);
    }
    metrics.insert("ops_per_s".into(), round(created as f64 / plan.secs as f64));
    metrics.insert("max_gap_ms".into(), super::millis(max_gap));
    metrics.insert("errors".into(), errors.into());
    let problems = match result {
        Err(Some(error)) => vec![format!("a worker lost its connection: {error}")],
        _ => Vec::new(),
    };
    Ok(JobResult { metrics, latency, problems })
}
