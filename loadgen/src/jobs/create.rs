//! The create benchmark that the ZooKeeper paper adopts from Chubby. Each client repeatedly creates
//! a key, waits for the response, and then deletes the key without waiting.

use super::context::{JobContext, SESSION_MS, connection_problems};
use super::meter::Window;
use super::result::JobResult;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::OpStats;
use crate::plan::Plan;
use crate::results::metrics::millis;

const TAG_CREATE: u32 = 1;
const TAG_DELETE: u32 = 2;

#[derive(Clone, Copy)]
struct PendingCreate {
    key_index: u64,
    sent_at: u64,
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let root = ctx.create_root()?;
    let key = |client: usize, index: u64| format!("{root}/create-{client}-{index:010}");

    let clock = ctx.clock;
    let mut window = Window::new(plan, clock);
    let mut pending_creates = Vec::new();
    for client in ctx.own_clients() {
        pending_creates.push(PendingCreate { key_index: 0, sent_at: clock.now() });
        ctx.pool.send(client, Request::create(&key(client, 0)), TAG_CREATE);
    }

    let mut stats = OpStats::default();
    let mut last_response_at = window.start;
    let mut max_gap = 0;
    let wait_result = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        match event {
            Event::Done { tag: TAG_CREATE, code, .. } => {
                let PendingCreate { key_index, sent_at } = pending_creates[client];
                if window.contains(time) {
                    stats.add(time - sent_at, code == 0);
                    max_gap = max_gap.max(time.saturating_sub(last_response_at));
                    last_response_at = time;
                }

                let next = PendingCreate { key_index: key_index + 1, sent_at: clock.now() };
                pending_creates[client] = next;
                pool.send(client, Request::Delete(&key(client, key_index)), TAG_DELETE);
                pool.send(client, Request::create(&key(client, next.key_index)), TAG_CREATE);
            }
            Event::Done { tag: TAG_DELETE, code, .. } => {
                stats.errors += u64::from(window.contains(time) && code != 0)
            }
            Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(false)
    });

    let mut result = window.into_result(stats, connection_problems(wait_result));
    result.metrics.set("max_gap_ms", millis(max_gap));
    Ok(result)
}
