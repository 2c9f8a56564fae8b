//! Closed-loop workloads that mix several kinds of requests. Each client has one request in flight,
//! and the workload chooses the next request.

mod catalog;
mod events;
mod keeper;
mod kube;
mod txn;

pub use catalog::CatalogWorkload;
pub use events::EventsWorkload;
pub use keeper::KeeperWorkload;
pub use kube::KubeWorkload;
use quorate_base::Rng;
use serde_json::Value;
pub use txn::TxnWorkload;

use super::context::connection_problems;
use super::{JobContext, JobResult, SESSION_MS, Window};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event};
use crate::load::record::{OpStats, code_name, record};
use crate::plan::Plan;
use crate::results::output::summary_json;

/// The tag of the one request that a client has in flight.
const TAG_REQUEST: u32 = 1;
/// The tag of a client's watch.
const TAG_WATCH: u32 = 2;

/// A workload that generates the clients' requests and interprets the responses.
pub trait MixedWorkload<T: ClientProtocol>: Sized {
    /// The names under which the operation kinds are reported.
    const OP_NAMES: &'static [&'static str];
    /// The number of leading entries in `OP_NAMES` that are writes. The result also shows their
    /// combined statistics.
    const WRITE_KIND_COUNT: usize = 0;

    /// Creates the keys and leases that the workload needs.
    fn prepare(ctx: &mut JobContext<'_, T>) -> Result<Self, RunError>;

    /// Sends the client's next request with the tag `TAG_REQUEST`. Returns the request's kind as an
    /// index into `OP_NAMES`.
    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize;

    /// Handles the response to the client's request.
    fn on_done(
        &mut self,
        _pool: &mut ClientPool<T>,
        _client: usize,
        code: i32,
        _value: i64,
    ) -> Outcome {
        Outcome::from_code(code)
    }

    fn on_watch_fired(&mut self, _client: usize) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Failed,
    /// The operation continues with another request, which `on_done` has already sent.
    Retry,
}

impl Outcome {
    fn from_code(code: i32) -> Outcome {
        if code == 0 { Outcome::Done } else { Outcome::Failed }
    }
}

/// Returns a random index into `weights`. The probability of each index is proportional to its
/// weight.
fn pick_weighted(rng: &mut Rng, weights: &[u64]) -> usize {
    let sample = rng.below(weights.iter().sum());
    let mut cumulative_weight = 0;
    let index = weights.iter().position(|weight| {
        cumulative_weight += weight;
        sample < cumulative_weight
    });
    index.expect("the sample is below the total weight")
}

pub fn run<T: ClientProtocol, M: MixedWorkload<T>>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let mut workload = M::prepare(&mut ctx)?;
    let clock = ctx.clock;
    let mut window = Window::new(plan, clock);
    // The send time and the kind of each client's outstanding operation.
    let mut pending_ops: Vec<(u64, usize)> = (0..plan.conns)
        .map(|client| (clock.now(), workload.send_next(&mut ctx.pool, client)))
        .collect();
    let mut op_stats = vec![OpStats::default(); M::OP_NAMES.len()];
    let mut retries = 0u64;
    let mut notifications = 0u64;
    let mut last_error = None;
    let result = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        let is_in_window = window.contains(time);
        match event {
            Event::Done { tag: TAG_REQUEST, code, value } => {
                let outcome = workload.on_done(pool, client, code, value);
                if outcome == Outcome::Retry {
                    retries += u64::from(is_in_window);
                    return Ok(false);
                }
                let (sent_at, kind) = pending_ops[client];
                if is_in_window {
                    record(&mut op_stats[kind].latency, time - sent_at);
                    op_stats[kind].successes += u64::from(outcome == Outcome::Done);
                    op_stats[kind].errors += u64::from(outcome == Outcome::Failed);
                }
                if outcome == Outcome::Failed {
                    last_error = Some(code);
                }
                pending_ops[client] = (clock.now(), workload.send_next(pool, client));
            }
            Event::WatchFired => {
                notifications += u64::from(is_in_window);
                workload.on_watch_fired(client);
            }
            Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(false)
    });
    let total_stats = OpStats::sum(&op_stats);
    let mut metrics = window.finish(total_stats.successes, total_stats.errors);
    let to_json = |stats: &OpStats| Value::Object(summary_json(stats, plan.secs));
    metrics.extend(
        M::OP_NAMES.iter().zip(&op_stats).map(|(name, stats)| (name.to_string(), to_json(stats))),
    );
    if M::WRITE_KIND_COUNT > 0 {
        metrics.insert("writes".into(), to_json(&OpStats::sum(&op_stats[..M::WRITE_KIND_COUNT])));
    }
    metrics.insert("retries".into(), retries.into());
    metrics.insert("notifications".into(), notifications.into());
    let mut problems = connection_problems(result);
    if total_stats.successes == 0 {
        problems.push("no operation succeeded".into());
    }
    if let Some(code) = last_error {
        metrics.insert("last_error".into(), code_name(plan.target, code).into());
    }
    Ok(JobResult { metrics, latency: total_stats.latency, problems })
}
