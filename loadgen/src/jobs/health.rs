//! Jobs that register service instances in Consul's catalog and watch the health of a service.

use std::ops::Range;

use super::context::{JobContext, SESSION_MS};
use super::fanout::{measure_fanout, memory_mb};
use super::meter::UsageMeter;
use super::result::JobResult;
use crate::clock::{SECOND, unique_run_id};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, ConsulRequest, Request};
use crate::plan::Plan;
use crate::results::metrics::round;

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
    let writer = ctx.connect_client()?;

    let service = format!("loadgen-{}", unique_run_id());
    let ids: Vec<String> = (0..INSTANCE_COUNT).map(|index| format!("{service}-{index}")).collect();
    for id in &ids {
        let request = ConsulRequest::Register { service: &service, id, ttl_s: TTL_S };
        ctx.call(writer, Request::Consul(request), "register an instance")?;
    }

    let update_check = |round| {
        Request::Consul(ConsulRequest::UpdateCheck { id: &ids[0], is_healthy: round % 2 == 1 })
    };
    let watch = Request::Consul(ConsulRequest::WatchHealth(&service));
    let result = measure_fanout(&mut ctx, writer, watch, update_check)?;

    for id in &ids {
        let request = Request::Consul(ConsulRequest::Deregister(id));
        let _ = ctx.call(writer, request, "deregister an instance");
    }
    Ok(result)
}

/// Measures the fan-out latency while one of ten instances alternately leaves and rejoins a large
/// catalog.
pub fn run_deregistrations<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let clients = ctx.connect_clients(PRELOAD_CLIENTS)?;
    let writer = clients.start;
    let other_instance_count = plan.clients().count() * INSTANCES_PER_NODE;
    fill_catalog(&mut ctx, clients, other_instance_count)?;

    let service = format!("loadgen-{}", unique_run_id());
    let nodes = Vec::from_iter((0..INSTANCE_COUNT).map(|index| format!("{service}-{index}")));
    for node in &nodes {
        ctx.call(writer, registration(node, &service, node, 1), "register an instance")?;
    }

    let change = |round| match round % 2 {
        0 => Request::Consul(ConsulRequest::CatalogDeregister(&nodes[0])),
        _ => registration(&nodes[0], &service, &nodes[0], 1),
    };
    let watch = Request::Consul(ConsulRequest::WatchHealth(&service));
    let mut result = measure_fanout(&mut ctx, writer, watch, change)?;
    result.metrics.set("instances", other_instance_count + INSTANCE_COUNT);
    Ok(result)
}

/// Registers `count` instances of services that nobody watches.
fn fill_catalog<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    clients: Range<usize>,
    count: usize,
) -> Result<(), RunError> {
    let service_count = (count / INSTANCE_COUNT).max(1);
    let send = |pool: &mut ClientPool<T>, client, index: usize, tag| {
        let node = format!("loadgen-vm-{}", index / INSTANCES_PER_NODE);
        let service = format!("loadgen-{}", index % service_count);
        pool.send(client, registration(&node, &service, &format!("loadgen-{index}"), 1), tag);
    };

    let description = "instances could not be registered";
    ctx.run_batch_with_retries(clients, count, IN_FLIGHT_MAX, send, description)
}

fn registration<'a>(
    node: &'a str,
    service: &'a str,
    id: &'a str,
    check_count: usize,
) -> Request<'a> {
    Request::Consul(ConsulRequest::CatalogRegister { node, service, id, check_count })
}

/// Measures the time and memory needed to register many services, each with three health checks.
pub fn run_registrations<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let send = |pool: &mut ClientPool<T>, client, index: usize| {
        let node = format!("loadgen-host-{}", index / 10);
        let name = format!("loadgen-service-{index}");
        pool.send(client, registration(&node, &name, &name, 3), index as u32);
    };

    let meter = UsageMeter::start(plan, ctx.clock);
    let start = ctx.clock.now();
    let result = ctx.run_batch(ctx.own_clients(), plan.clients().count(), 1, send)?;
    let secs = (ctx.clock.now() - start) as f64 / 1e9;

    let failures = result.failed_indexes.len();
    let successes = plan.clients().count() - failures;
    let mut metrics = meter.stop(successes as u64);
    metrics.set("ops_per_s", round(successes as f64 / secs));
    metrics.set("errors", failures);

    ctx.pause(SECOND);
    if let node_count @ 1.. = plan.servers().processes().len() {
        metrics.set("rss_mb_per_node", round(memory_mb(plan) / node_count as f64));
    }

    let problem = (failures > 0).then(|| format!("{failures} services were rejected"));
    Ok(JobResult { metrics, latency: result.latency, problems: Vec::from_iter(problem) })
}
