//! Runs the phases of the zk-latencies benchmark in sequence: create, set, get and delete znodes,
//! then create, watch and delete ephemeral znodes. At the end, the job waits until every watch has
//! fired.

use serde_json::{Map, Value};

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::histogram;
use crate::plan::Plan;
use crate::results::output::{histogram_json, round};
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

pub fn run<T: ClientProtocol>(plan: &Plan, is_async: bool) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let root = ctx.create_root()?;
    ctx.open_sessions(0..plan.conns)?;
    let clock = ctx.clock;
    let node_count = plan.scale_up(SMALL_SCALE_NODES) as usize;
    let in_flight_max = max_in_flight(plan.target, is_async);
    let persistent_prefix = format!("{root}/lat");
    let ephemeral_prefix = format!("{root}/eph-{}", unique_run_id());
    type RequestBuilder = fn(&str) -> Request<'_>;
    let phases: [(&str, &str, RequestBuilder); 7] = [
        ("create", &persistent_prefix, |key| Request::Create { key, is_ephemeral: false }),
        ("set", &persistent_prefix, |key| Request::Put(key)),
        ("get", &persistent_prefix, |key| Request::Get { key, revision: 0, is_stale: false }),
        ("delete", &persistent_prefix, |key| Request::Delete(key)),
        ("create_ephemeral", &ephemeral_prefix, |key| Request::Create { key, is_ephemeral: true }),
        ("watch", &ephemeral_prefix, |key| Request::WatchOnce(key)),
        ("delete_ephemeral", &ephemeral_prefix, |key| Request::Delete(key)),
    ];
    // Skip watches on Consul, where a blocking query occupies its connection.
    let has_watches = plan.target != Protocol::Consul;
    let phases: Vec<_> =
        phases.into_iter().filter(|(name, ..)| has_watches || *name != "watch").collect();

    let mut metrics = Map::new();
    let meter = UsageMeter::start(plan, clock);
    let mut latency = histogram();
    let mut errors = 0;
    let mut notifications = 0;
    let start = clock.now();
    let mut phase_start = 0;
    for (name, prefix, make_request) in &phases {
        phase_start = clock.now();
        let result =
            ctx.run_batch(0..plan.conns, node_count, in_flight_max, |pool, client, index| {
                pool.send(client, make_request(&format!("{prefix}-{index:06}")), index as u32)
            })?;
        let secs = (clock.now() - phase_start) as f64 / 1e9;
        let failure_count = result.failed_indexes.len() as u64;
        errors += failure_count;
        notifications += result.notifications;
        latency.add(&result.latency).expect("same bounds");
        let mut phase_json = histogram_json(&result.latency);
        phase_json.insert("ops_per_s".into(), round(node_count as f64 / secs));
        phase_json.insert("ms_per_op".into(), round(secs * 1e3 / node_count as f64));
        phase_json.insert("errors".into(), failure_count.into());
        metrics.insert((*name).into(), Value::Object(phase_json));
    }
    let mut problems = Vec::new();
    if has_watches {
        let deadline =
            if notifications < node_count as u64 { clock.now() + NOTIFICATION_TIMEOUT } else { 0 };
        let _ = ctx.run_until(deadline, |_, client_event| {
            notifications += u64::from(client_event.event == Event::WatchFired);
            Ok(notifications >= node_count as u64)
        });
        metrics.insert("all_told_ms".into(), super::millis(clock.now() - phase_start));
        if notifications < node_count as u64 {
            problems.push(format!(
                "{} notifications did not arrive",
                node_count as u64 - notifications
            ));
        }
    }
    let ops = (node_count * phases.len()) as u64 - errors;
    metrics.extend(meter.stop(ops));
    metrics.insert("ops_per_s".into(), round(ops as f64 / ((clock.now() - start) as f64 / 1e9)));
    metrics.insert("nodes".into(), node_count.into());
    metrics.insert("errors".into(), errors.into());
    Ok(JobResult { metrics, latency, problems })
}
