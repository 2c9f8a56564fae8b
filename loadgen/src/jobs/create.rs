//! The create benchmark that the ZooKeeper paper adopts from Chubby. Each client repeatedly creates
//! a key, waits for the response, and then deletes the key without waiting.

use super::context::connection_problems;
use super::{JobContext, JobResult, SESSION_MS, Window};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;

const TAG_CREATE: u32 = 1;
const TAG_DELETE: u32 = 2;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let root = ctx.create_root()?;
    let clock = ctx.clock;
    let mut window = Window::new(plan, clock);
    let key = |client: usize, index: u64| format!("{root}/create-{client}-{index:010}");
    // The key index and the send time of each client's outstanding create.
    let mut pending_creates = Vec::new();
    for client in 0..plan.conns {
        pending_creates.push((0, clock.now()));
        ctx.pool.send(
            client,
            Request::Create { key: &key(client, 0), is_ephemeral: false },
            TAG_CREATE,
        );
    }
    let mut latency = histogram();
    let mut create_count = 0u64;
    let mut errors = 0u64;
    let mut last_response_at = window.start;
    let mut max_gap = 0;
    let result = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        match event {
            Event::Done { tag: TAG_CREATE, code, .. } => {
                let (index, sent_at) = pending_creates[client];
                if window.contains(time) {
                    record(&mut latency, time - sent_at);
                    max_gap = max_gap.max(time.saturating_sub(last_response_at));
                    last_response_at = time;
                    create_count += u64::from(code == 0);
                    errors += u64::from(code != 0);
                }
                pending_creates[client] = (index + 1, clock.now());
                pool.send(client, Request::Delete(&key(client, index)), TAG_DELETE);
                pool.send(
                    client,
                    Request::Create { key: &key(client, index + 1), is_ephemeral: false },
                    TAG_CREATE,
                );
            }
            Event::Done { tag: TAG_DELETE, code, .. } => {
                errors += u64::from(window.contains(time) && code != 0)
            }
            Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(false)
    });
    let mut metrics = window.finish(create_count, errors);
    metrics.insert("max_gap_ms".into(), super::millis(max_gap));
    Ok(JobResult { metrics, latency, problems: connection_problems(result) })
}
