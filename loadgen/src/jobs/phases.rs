//! Runs the phases of the zk-latencies benchmark in sequence: create, set, get and delete znodes,
//! then create, watch and delete ephemeral znodes. At the end, the job waits until every watch has
//! fired.

use hdrhistogram::Histogram;

use super::context::{JobContext, SESSION_MS};
use super::meter::UsageMeter;
use super::result::JobResult;
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::load::record::histogram;
use crate::plan::Plan;
use crate::results::metrics::{Metrics, millis, round};
use crate::types::Protocol;

/// The number of znodes with `--scale small`. The full scale has ten times as many.
const SMALL_SCALE_NODES: u64 = 1000;
const NOTIFICATION_TIMEOUT: u64 = 60 * SECOND;

/// Returns the limit on outstanding requests per connection. With `is_async`, the limit is as high
/// as the protocol and this client allow.
fn max_in_flight(target: Protocol, is_async: bool) -> usize {
    match (is_async, target) {
        (false, _) => 1,
        (true, Protocol::Zk | Protocol::Native) => usize::MAX,
        // More requests would exceed HTTP/2's initial flow-control window.
        (true, Protocol::Etcd) => 100,
        (true, _) => 16,
    }
}

type RequestBuilder = fn(&str) -> Request<'_>;

/// The totals of the phases so far.
struct Phases {
    node_count: usize,
    in_flight_max: usize,
    latency: Histogram<u64>,
    errors: u64,
    notifications: u64,
    /// When the latest phase began.
    last_start: u64,
    metrics: Metrics,
}

impl Phases {
    /// Sends one request for each of the keys that begin with `prefix`.
    fn run<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
        name: &str,
        prefix: &str,
        make_request: RequestBuilder,
    ) -> Result<(), RunError> {
        let send = |pool: &mut ClientPool<T>, client, index: usize| {
            pool.send(client, make_request(&format!("{prefix}-{index:06}")), index as u32)
        };

        self.last_start = ctx.clock.now();
        let result = ctx.run_batch(ctx.own_clients(), self.node_count, self.in_flight_max, send)?;
        let secs = (ctx.clock.now() - self.last_start) as f64 / 1e9;

        let failure_count = result.failed_indexes.len() as u64;
        self.errors += failure_count;
        self.notifications += result.notifications;
        self.latency.add(&result.latency).expect("same bounds");

        let mut metrics = Metrics::from_latency(&result.latency);
        metrics.set("ops_per_s", round(self.node_count as f64 / secs));
        metrics.set("ms_per_op", round(secs * 1e3 / self.node_count as f64));
        metrics.set("errors", failure_count);
        self.metrics.set(name, metrics);
        Ok(())
    }

    /// Waits until every watch has fired. Returns a problem if some have not.
    fn await_notifications<T: ClientProtocol>(
        &mut self,
        ctx: &mut JobContext<'_, T>,
    ) -> Option<String> {
        let expected = self.node_count as u64;
        let deadline =
            if self.notifications < expected { ctx.clock.now() + NOTIFICATION_TIMEOUT } else { 0 };
        let _ = ctx.run_until(deadline, |_, client_event| {
            self.notifications += u64::from(client_event.event == Event::WatchFired);
            Ok(self.notifications >= expected)
        });
        self.metrics.set("all_told_ms", millis(ctx.clock.now() - self.last_start));

        let missing = expected.saturating_sub(self.notifications);
        (missing > 0).then(|| format!("{missing} notifications did not arrive"))
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan, is_async: bool) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let root = ctx.create_root()?;
    ctx.open_sessions(ctx.own_clients())?;

    let persistent = &format!("{root}/lat");
    let ephemeral = &format!("{root}/eph-{}", unique_run_id());
    // Skip watches on Consul, where a blocking query occupies its connection.
    let has_watches = plan.protocol() != Protocol::Consul;
    let mut phases = Phases {
        node_count: plan.scale_up(SMALL_SCALE_NODES) as usize,
        in_flight_max: max_in_flight(plan.protocol(), is_async),
        latency: histogram(),
        errors: 0,
        notifications: 0,
        last_start: 0,
        metrics: Metrics::default(),
    };

    let meter = UsageMeter::start(plan, ctx.clock);
    let start = ctx.clock.now();
    let get: RequestBuilder = |key| Request::Get { key, revision: 0, is_stale: false };
    phases.run(&mut ctx, "create", persistent, |key| Request::create(key))?;
    phases.run(&mut ctx, "set", persistent, |key| Request::Put(key))?;
    phases.run(&mut ctx, "get", persistent, get)?;
    phases.run(&mut ctx, "delete", persistent, |key| Request::Delete(key))?;
    phases.run(&mut ctx, "create_ephemeral", ephemeral, |key| Request::create_ephemeral(key))?;
    if has_watches {
        phases.run(&mut ctx, "watch", ephemeral, |key| Request::WatchOnce(key))?;
    }
    phases.run(&mut ctx, "delete_ephemeral", ephemeral, |key| Request::Delete(key))?;
    let problem = if has_watches { phases.await_notifications(&mut ctx) } else { None };

    let Phases { node_count, latency, errors, mut metrics, .. } = phases;
    let ops = latency.len() - errors;
    metrics.extend(meter.stop(ops));
    let secs = (ctx.clock.now() - start) as f64 / 1e9;
    metrics.set("ops_per_s", round(ops as f64 / secs));
    metrics.set("nodes", node_count);
    metrics.set("errors", errors);
    Ok(JobResult { metrics, latency, problems: Vec::from_iter(problem) })
}
