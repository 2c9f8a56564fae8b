//! Closed-loop workloads that mix several kinds of requests. Each client has one request in flight, and the workload chooses the
//! next.

mod catalog;
mod events;
mod keeper;
mod kube;
mod txn;

pub use catalog::CatalogWorkload;
pub use events::EventsWorkload;
use hdrhistogram::Histogram;
pub use keeper::{KeeperProfile, KeeperWorkload};
pub use kube::{KubeWorkload, TrafficProfile};
use serde_json::{Map, Value};
pub use txn::TxnWorkload;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, Event};
use crate::load::record::{code_name, histogram, record};
use crate::plan::Plan;
use crate::results::output::{histogram_json, round};

/// The tag of the one request that a client has in flight.
const TAG_REQUEST: u32 = 1;
/// The tag of a client's watch.
const TAG_WATCH: u32 = 2;

/// A workload that generates the clients' requests and interprets the responses.
pub trait MixedWorkload<T: ClientProtocol>: Sized {
    /// The names under which the operation kinds are reported.
    const OP_NAMES: &'static [&'static str];
    /// The number of leading entries in `OP_NAMES` that are writes. These are also reported together.
    const WRITE_KINDS: usize = 0;

    /// Creates the keys and leases that the workload needs.
    fn prepare(ctx: &mut JobContext<'_, T>, first_client: usize) -> Result<Self, RunError>;

    /// Sends the next request of client `first_client + index` with the tag `TAG_REQUEST`. Returns the request's kind as an index
    /// into `OP_NAMES`.
    fn send_next(&mut self, pool: &mut ClientPool<T>, first_client: usize, index: usize) -> usize;

    fn on_done(
        &mut self,
        pool: &mut ClientPool<T>,
        first_client: usize,
        index: usize,
        code: i32,
        value: i64,
    ) -> Outcome;

    fn on_watch_fired(&mut self, _index: usize) {}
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

struct OpStats {
    ok: u64,
    errors: u64,
    latency: Histogram<u64>,
}

pub fn run<T: ClientProtocol, M: MixedWorkload<T>>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let first_client = ctx.connect_clients(plan.conns)?;
    let mut workload = M::prepare(&mut ctx, first_client)?;
    let clock = ctx.clock;
    let window_start = clock.now() + plan.warmup * SECOND;
    let window_end = window_start + plan.secs * SECOND;
    let mut in_flight = Vec::new();
    for index in 0..plan.conns {
        let sent_at = clock.now();
        in_flight.push((workload.send_next(&mut ctx.pool, first_client, index), sent_at));
    }
    let mut op_stats: Vec<OpStats> =
        M::OP_NAMES.iter().map(|_| OpStats { ok: 0, errors: 0, latency: histogram() }).collect();
    let (mut retries, mut notifications, mut meter) = (0u64, 0u64, None);
    let mut last_error: Option<i32> = None;
    let result = ctx.run_until(window_end, |pool, received| {
        if meter.is_none() && received.time >= window_start {
            meter = Some(UsageMeter::start(plan, clock));
        }
        let in_window = (window_start..window_end).contains(&received.time);
        let index = received.client - first_client;
        match received.event {
            Event::Done { tag: TAG_REQUEST, code, value } => {
                let outcome = workload.on_done(pool, first_client, index, code, value);
                if outcome == Outcome::Retry {
                    retries += u64::from(in_window);
                    return Ok(false);
                }
                let (kind, sent_at) = in_flight[index];
                if in_window {
                    let ok = outcome == Outcome::Done;
                    record(&mut op_stats[kind].latency, received.time - sent_at);
                    op_stats[kind].ok += u64::from(ok);
                    op_stats[kind].errors += u64::from(!ok);
                }
                if outcome == Outcome::Failed {
                    last_error = Some(code);
                }
                let sent_at = clock.now();
                in_flight[index] = (workload.send_next(pool, first_client, index), sent_at);
            }
            Event::WatchFired => {
                notifications += u64::from(in_window);
                workload.on_watch_fired(index);
            }
            Event::Disconnected => return Err(()),
            _ => {}
        }
        Ok(false)
    });
    let mut metrics = Map::new();
    let ok: u64 = op_stats.iter().map(|kind| kind.ok).sum();
    let errors: u64 = op_stats.iter().map(|kind| kind.errors).sum();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, ok, &mut metrics);
    }
    let (mut latency, mut writes) = (histogram(), histogram());
    let per_s = |count: u64| round(count as f64 / plan.secs as f64);
    for (index, (name, kind)) in M::OP_NAMES.iter().zip(&op_stats).enumerate() {
        latency.add(&kind.latency).expect("same bounds");
        if index < M::WRITE_KINDS {
            writes.add(&kind.latency).expect("same bounds");
        }
        let mut object = histogram_json(&kind.latency);
        object.insert("ops_per_s".into(), per_s(kind.ok));
        object.insert("errors".into(), kind.errors.into());
        metrics.insert((*name).into(), Value::Object(object));
    }
    if M::WRITE_KINDS > 0 {
        let mut object = histogram_json(&writes);
        let sum_writes = |field: fn(&OpStats) -> u64| op_stats[..M::WRITE_KINDS].iter().map(field).sum::<u64>();
        object.insert("ops_per_s".into(), per_s(sum_writes(|kind| kind.ok)));
        object.insert("errors".into(), sum_writes(|kind| kind.errors).into());
        metrics.insert("writes".into(), Value::Object(object));
    }
    metrics.insert("ops_per_s".into(), per_s(ok));
    metrics.insert("retries".into(), retries.into());
    metrics.insert("notifications".into(), notifications.into());
    metrics.insert("errors".into(), errors.into());
    let mut problems = Vec::new();
    if let Err(Some(error)) = result {
        problems.push(format!("a client lost its connection: {error}"));
    }
    if ok == 0 {
        problems.push("no operation succeeded".into());
    }
    if let Some(code) = last_error {
        metrics.insert("last_error".into(), code_name(plan.target, code).into());
    }
    Ok(JobResult { metrics, latency, problems })
}
