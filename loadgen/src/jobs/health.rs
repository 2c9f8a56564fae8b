//! Jobs that register service instances in Consul's catalog and watch the health of a service.

use super::fanout::{measure_fanout, memory_mb};
use super::{JobContext, JobResult, SESSION_MS, UsageMeter};
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::consul::ConsulRequest;
use crate::load::pool::{ClientPool, ClientProtocol, Request};
use crate::plan::Plan;
use crate::results::output::round;

/// The number of instances of the watched service.
const INSTANCE_COUNT: usize = 10;
/// The TTL of the health checks. It is longer than any run, so a check fails only when the job
/// reports a failure.
const TTL_S: u64 = 3600;
/// The number of connections that fill the catalog. Each has `IN_FLIGHT_MAX` outstanding requests.
const PRELOAD_CLIENTS: usize = 50;
const IN_FLIGHT_MAX: usize = 4;
/// The same ratio as in Consul's own benchmark, which ran 172,000 instances on 10,000 nodes.
const INSTANCES_PER_NODE: usize = 17;

/// Measures the fan-out latency while one of ten instances alternately fails and recovers.
pub fn run_check_failures<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_clients(1)?;
    let service = format!("loadgen-{}", unique_run_id());
    let ids: Vec<String> = (0..INSTANCE_COUNT).map(|index| format!("{service}-{index}")).collect();
    for id in &ids {
        let request = ConsulRequest::Register { service: &service, id, ttl_s: TTL_S };
        ctx.call(writer, Request::Consul(request), "register an instance")?;
    }
    let update_check = |round| {
        Request::Consul(ConsulRequest::UpdateCheck { id: &ids[0], is_healthy: round % 2 == 1 })
    };
    let result = measure_fanout(
        &mut ctx,
        writer,
        Request::Consul(ConsulRequest::WatchHealth(&service)),
        update_check,
    )?;
    for id in &ids {
        let _ = ctx.call(
            writer,
            Request::Consul(ConsulRequest::Deregister(id)),
            "deregister an instance",
        );
    }
    Ok(result)
}

/// Measures the fan-out latency while one of ten instances alternately leaves and rejoins a large
/// catalog.
pub fn run_deregistrations<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_clients(PRELOAD_CLIENTS)?;
    let other_instance_count = plan.client_count() * INSTANCES_PER_NODE;
    let send_registration = |pool: &mut ClientPool<T>, client, index: usize, tag| {
        let node = format!("loadgen-vm-{}", index / INSTANCES_PER_NODE);
        let id = format!("loadgen-{index}");
        let service = format!("loadgen-{}", index % (other_instance_count / INSTANCE_COUNT).max(1));
        let request = ConsulRequest::CatalogRegister {
            node: &node,
            service: &service,
            id: &id,
            check_count: 1,
        };
        pool.send(client, Request::Consul(request), tag);
    };
    let clients = writer..writer + PRELOAD_CLIENTS;
    ctx.run_batch_with_retries(
        clients,
        other_instance_count,
        IN_FLIGHT_MAX,
        send_registration,
        "instances could not be registered",
    )?;
    let service = format!("loadgen-{}", unique_run_id());
    let nodes: Vec<String> =
        (0..INSTANCE_COUNT).map(|index| format!("{service}-{index}")).collect();
    let register_request = |node| {
        Request::Consul(ConsulRequest::CatalogRegister {
            node,
            service: &service,
            id: node,
            check_count: 1,
        })
    };
    for node in &nodes {
        ctx.call(writer, register_request(node), "register an instance")?;
    }
    let change = |round| {
        if round % 2 == 1 {
            register_request(&nodes[0])
        } else {
            Request::Consul(ConsulRequest::CatalogDeregister(&nodes[0]))
        }
    };
    let mut result = measure_fanout(
        &mut ctx,
        writer,
        Request::Consul(ConsulRequest::WatchHealth(&service)),
        change,
    )?;
    result.metrics.insert("instances".into(), (other_instance_count + INSTANCE_COUNT).into());
    Ok(result)
}

/// Measures the time and memory needed to register many services, each with three health checks.
pub fn run_registrations<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let meter = UsageMeter::start(plan, ctx.clock);
    let send_registration = |pool: &mut ClientPool<T>, client, index: usize| {
        let node = format!("loadgen-host-{}", index / 10);
        let name = format!("loadgen-service-{index}");
        let request = ConsulRequest::CatalogRegister {
            node: &node,
            service: &name,
            id: &name,
            check_count: 3,
        };
        pool.send(client, Request::Consul(request), index as u32);
    };
    let start = ctx.clock.now();
    let result = ctx.run_batch(0..plan.conns, plan.client_count(), 1, send_registration)?;
    let secs = (ctx.clock.now() - start) as f64 / 1e9;
    let failure_count = result.failed_indexes.len();
    let mut metrics = meter.stop((plan.client_count() - failure_count) as u64);
    metrics.insert("ops_per_s".into(), round((plan.client_count() - failure_count) as f64 / secs));
    metrics.insert("errors".into(), failure_count.into());
    ctx.pause(SECOND);
    if !plan.processes.is_empty() {
        metrics
            .insert("rss_mb_per_node".into(), round(memory_mb(plan) / plan.processes.len() as f64));
    }
    let problems = if failure_count > 0 {
        vec![format!("{failure_count} services were rejected")]
    } else {
        Vec::new()
    };
    Ok(JobResult { metrics, latency: result.latency, problems })
}
