//! Runs the phases of zk-latencies in sequence: create, set, get and delete znodes, then create, watch and delete ephemeral
//! znodes. Finally waits until every watch has fired.

use serde_json::{Map, Value};

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, Event, Request};
use crate::load::record::histogram;
use crate::plan::Plan;
use crate::results::output::{histogram_json, round};
use crate::types::Protocol;

/// The number of znodes at small scale. Full scale uses 10,000.
const NODES: u64 = 1000;
const NOTIFICATION_TIMEOUT: u64 = 60 * SECOND;

/// Returns the limit on outstanding requests per connection. With `all_at_once`, it is as high as the protocol and this client
/// allow.
fn max_in_flight(target: Protocol, all_at_once: bool) -> usize {
    match (all_at_once, target) {
        (false, _) => 1,
        (true, Protocol::Zk | Protocol::Native) => usize::MAX,
        // More requests would exceed the connection's initial flow-control window.
        (true, Protocol::Etcd) => 100,
        (true, Protocol::Consul | Protocol::Dns) => 16,
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan, all_at_once: bool) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let first_client = ctx.connect_clients(plan.conns)?;
    let root = ctx.create_root(first_client)?;
    ctx.open_sessions(first_client, plan.conns)?;
    let clock = ctx.clock;
    let (nodes, in_flight) = (plan.scale_up(NODES) as usize, max_in_flight(plan.target, all_at_once));
    let persistent = |index: usize| format!("{root}/lat-{index:06}");
    let run_id = unique_run_id();
    let ephemeral = |index: usize| format!("{root}/eph-{run_id}-{index:06}");
    type SendFn<'a, T> = Box<dyn Fn(&mut ClientPool<T>, usize, usize) + 'a>;
    fn sender<'a, T: ClientProtocol>(
        key: impl Fn(usize) -> String + 'a,
        make_request: fn(&str) -> Request<'_>,
    ) -> SendFn<'a, T> {
        Box::new(move |pool, client, index| pool.send(client, make_request(&key(index)), index as u32))
    }
    let mut phases: Vec<(&str, SendFn<'_, T>)> = vec![
        ("create", sender(persistent, |key| Request::Create { key, ephemeral: false })),
        ("set", sender(persistent, |key| Request::Put(key))),
        ("get", sender(persistent, |key| Request::Get { key, revision: 0, stale: false })),
        ("delete", sender(persistent, |key| Request::Delete(key))),
        ("create_ephemeral", sender(ephemeral, |key| Request::Create { key, ephemeral: true })),
    ];
    // Skip watches on Consul, where a blocking query occupies its connection.
    let has_watches = plan.target != Protocol::Consul;
    if has_watches {
        phases.push(("watch", sender(ephemeral, |key| Request::WatchOnce(key))));
    }
    phases.push(("delete_ephemeral", sender(ephemeral, |key| Request::Delete(key))));

    let mut metrics = Map::new();
    let meter = UsageMeter::start(plan, clock);
    let (mut latency, mut errors, mut notifications) = (histogram(), 0, 0);
    let (start, mut phase_start) = (clock.now(), 0);
    for (name, send) in &phases {
        phase_start = clock.now();
        let mut phase_latency = histogram();
        let clients = first_client..first_client + plan.conns;
        let result = ctx.run_batch(
            clients,
            nodes,
            in_flight,
            |pool, client, index| send(pool, client, index),
            &mut phase_latency,
        )?;
        let secs = (clock.now() - phase_start) as f64 / 1e9;
        let failed = result.failed.len() as u64;
        errors += failed;
        notifications += result.notifications;
        latency.add(&phase_latency).expect("same bounds");
        let mut object = histogram_json(&phase_latency);
        object.insert("ops_per_s".into(), round(nodes as f64 / secs));
        object.insert("ms_per_op".into(), round(secs * 1e3 / nodes as f64));
        object.insert("errors".into(), failed.into());
        metrics.insert((*name).into(), Value::Object(object));
    }
    let mut problems = Vec::new();
    if has_watches {
        let deadline = if notifications < nodes as u64 { clock.now() + NOTIFICATION_TIMEOUT } else { 0 };
        let _ = ctx.run_until(deadline, |_, received| {
            notifications += u64::from(received.event == Event::WatchFired);
            Ok(notifications >= nodes as u64)
        });
        metrics.insert("all_told_ms".into(), super::millis(clock.now() - phase_start));
        if notifications < nodes as u64 {
            problems.push(format!("{} notifications did not arrive", nodes as u64 - notifications));
        }
    }
    let ops = (nodes * phases.len()) as u64 - errors;
    meter.stop(plan, clock, ops, &mut metrics);
    metrics.insert("ops_per_s".into(), round(ops as f64 / ((clock.now() - start) as f64 / 1e9)));
    metrics.insert("nodes".into(), nodes.into());
    metrics.insert("errors".into(), errors.into());
    Ok(JobResult { metrics, latency, problems })
}
