//! Closed-loop workloads that mix several kinds of requests. Each client has one request in flight,
//! and the workload chooses the next request.

pub mod catalog;
pub mod events;
pub mod keeper;
pub mod kube;
pub mod txn;

use quorate_base::Rng;

use super::context::{JobContext, SESSION_MS, connection_problems};
use super::meter::Window;
use super::result::JobResult;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event};
use crate::load::record::{OpStats, code_name};
use crate::plan::Plan;
use crate::results::metrics::Metrics;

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

/// The operation that a client has in flight.
#[derive(Clone, Copy)]
struct PendingOp {
    sent_at: u64,
    /// An index into `OP_NAMES`.
    kind: usize,
}

#[derive(Default)]
struct MixStats {
    by_kind: Vec<OpStats>,
    retries: u64,
    notifications: u64,
    last_error: Option<i32>,
}

pub fn run<T: ClientProtocol, M: MixedWorkload<T>>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let mut workload = M::prepare(&mut ctx)?;
    let start_op = |workload: &mut M, pool: &mut ClientPool<T>, client| PendingOp {
        sent_at: pool.clock.now(),
        kind: workload.send_next(pool, client),
    };

    let mut window = Window::new(plan, ctx.clock);
    let mut pending_ops = Vec::from_iter(
        ctx.own_clients().map(|client| start_op(&mut workload, &mut ctx.pool, client)),
    );
    let by_kind = vec![OpStats::default(); M::OP_NAMES.len()];
    let mut stats = MixStats { by_kind, ..MixStats::default() };

    let result = ctx.run_until(window.end, |pool, ClientEvent { client, event, time }| {
        window.advance(time);
        let is_in_window = window.contains(time);
        match event {
            Event::Done { tag: TAG_REQUEST, code, value } => {
                let outcome = workload.on_done(pool, client, code, value);
                if outcome == Outcome::Retry {
                    stats.retries += u64::from(is_in_window);
                    return Ok(false);
                }

                let PendingOp { sent_at, kind } = pending_ops[client];
                if is_in_window {
                    stats.by_kind[kind].add(time - sent_at, outcome == Outcome::Done);
                }
                if outcome == Outcome::Failed {
                    stats.last_error = Some(code);
                }
                pending_ops[client] = start_op(&mut workload, pool, client);
            }
            Event::WatchFired => {
                stats.notifications += u64::from(is_in_window);
                workload.on_watch_fired(client);
            }
            Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(false)
    });

    Ok(report::<T, M>(plan, window, stats, connection_problems(result)))
}

fn report<T: ClientProtocol, M: MixedWorkload<T>>(
    plan: &Plan,
    window: Window<'_>,
    stats: MixStats,
    mut problems: Vec<String>,
) -> JobResult {
    let total = OpStats::sum(&stats.by_kind);
    if total.successes == 0 {
        problems.push("no operation succeeded".into());
    }
    let mut result = window.into_result(total, problems);

    let metrics = &mut result.metrics;
    let summarize = |op_stats: &OpStats| Metrics::from_op_stats(op_stats, plan.schedule().secs());
    for (name, op_stats) in M::OP_NAMES.iter().zip(&stats.by_kind) {
        metrics.set(name, summarize(op_stats));
    }
    if M::WRITE_KIND_COUNT > 0 {
        metrics.set("writes", summarize(&OpStats::sum(&stats.by_kind[..M::WRITE_KIND_COUNT])));
    }

    metrics.set("retries", stats.retries);
    metrics.set("notifications", stats.notifications);
    if let Some(code) = stats.last_error {
        metrics.set("last_error", code_name(plan.protocol(), code));
    }
    result
}
