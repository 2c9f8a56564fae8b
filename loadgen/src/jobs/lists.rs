//! Imitates the load of restarting Kubernetes API servers. One client lists all objects once a
//! second, alternating between streaming and pagination. A second client requests all objects but
//! never reads the response.

use serde_json::Value;

use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::etcd::requests::EtcdRequest;
use crate::load::pool::{ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::plan::workload::Scale;
use crate::results::output::{histogram_json, round};

/// The number of objects at full scale. The small scale uses a hundredth of them, to shorten their
/// creation before the run.
const FULL_SCALE_OBJECTS: u64 = 100_000;
const PAGE_SIZE: u32 = 500;
/// The number of create requests in flight on each connection. Together they must fit into HTTP/2's
/// initial flow-control window.
const IN_FLIGHT_MAX: usize = 16;
const TAG_STALLED: u32 = 1;

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let clock = ctx.clock;
    let prefix = format!("{}/registry/pods", ctx.create_root()?);
    let object_count =
        if plan.scale == Some(Scale::Full) { FULL_SCALE_OBJECTS } else { FULL_SCALE_OBJECTS / 100 };
    let key = |index: u64| format!("{prefix}/ns-{:02}/pod-{index:08}", index * 10 / object_count);
    if plan.preload {
        ctx.create_keys(object_count as usize, IN_FLIGHT_MAX, |index| key(index as u64))?;
    }
    let stalled_client = ctx.connect_clients(1)?;
    ctx.pool.send(stalled_client, Request::Etcd(EtcdRequest::ListStream(&prefix)), TAG_STALLED);
    ctx.pool.stop_reading(stalled_client);

    let start = clock.now();
    let meter = UsageMeter::start(plan, clock);
    let mut latencies = [("stream", histogram()), ("pages", histogram())];
    let mut complete_lists = 0u64;
    let mut errors = 0u64;
    let mut was_disconnected = false;
    for index in 0..plan.secs {
        let due_time = start + index * SECOND;
        let _ = ctx.run_until(due_time.max(clock.now()), |_, client_event| {
            was_disconnected |=
                client_event.client == stalled_client && client_event.event == Event::Disconnected;
            Ok(false)
        });
        let record_count = if index % 2 == 0 {
            ctx.query_number(0, Request::Etcd(EtcdRequest::ListStream(&prefix)))? as u64
        } else {
            let mut record_count = 0;
            loop {
                let start = key(record_count);
                let is_first = record_count == 0;
                let page = EtcdRequest::ListPage {
                    prefix: &prefix,
                    start: &start,
                    limit: PAGE_SIZE,
                    is_first,
                };
                let page_len = ctx.query_number(0, Request::Etcd(page))? as u64;
                record_count += page_len;
                if page_len < u64::from(PAGE_SIZE) || record_count >= object_count {
                    break record_count;
                }
            }
        };
        record(&mut latencies[index as usize % 2].1, clock.now() - due_time);
        complete_lists += u64::from(record_count == object_count);
        errors += u64::from(record_count != object_count);
    }
    let mut metrics = meter.stop(complete_lists);
    let mut latency = histogram();
    for (name, mode_latency) in &latencies {
        latency.add(mode_latency).expect("same bounds");
        metrics.insert((*name).into(), Value::Object(histogram_json(mode_latency)));
    }
    let secs = (clock.now() - start) as f64 / 1e9;
    metrics.insert("ops_per_s".into(), round(complete_lists as f64 / secs));
    metrics.insert("records_per_s".into(), round((complete_lists * object_count) as f64 / secs));
    metrics.insert("objects".into(), object_count.into());
    metrics.insert("still_reader_cut".into(), was_disconnected.into());
    metrics.insert("errors".into(), errors.into());
    let problems =
        if errors > 0 { vec![format!("{errors} lists were incomplete")] } else { Vec::new() };
    Ok(JobResult { metrics, latency, problems })
}
