//! Jobs are scripted workloads, such as watches, sessions, creates and restarts. Each job returns metrics and a latency
//! histogram, which are printed and stored like the results of a read/write workload.

mod background;
mod checks;
mod churn;
mod context;
mod create;
mod discover;
mod elect;
mod expire;
mod failover;
mod fanout;
mod health;
mod keep_alive;
mod leases;
mod lists;
mod lock;
mod mix;
mod phases;
mod restart;
mod storm;
mod watch_latency;

use std::io;

use context::JobContext;
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::clock::{Clock, MILLI, SECOND};
use crate::cluster::procfs::{self, MachineStats, Usage};
use crate::load::error::RunError;
use crate::load::pool::{ClientProtocol, consul::ConsulClient, etcd::EtcdClient, native::NativeClient, zk::ZkClient};
use crate::plan::Plan;
use crate::results::output::{histogram_json, round};
use crate::types::Job;
use crate::types::Protocol;

const CONNECT_TIMEOUT: u64 = 120 * SECOND;
const SESSION_MS: u32 = 30_000;
/// ZooKeeper's error code for a key that already exists. Jobs treat it as a successful create.
const NODE_EXISTS: i32 = -110;

pub struct JobResult {
    pub metrics: Map<String, Value>,
    pub latency: Histogram<u64>,
    pub problems: Vec<String>,
}

pub fn run(plan: &Plan, job: Job) -> Result<JobResult, RunError> {
    match plan.target {
        Protocol::Zk => run_with::<ZkClient>(plan, job),
        Protocol::Native => run_with::<NativeClient>(plan, job),
        Protocol::Etcd => run_with::<EtcdClient>(plan, job),
        Protocol::Consul => run_with::<ConsulClient>(plan, job),
        Protocol::Dns => Err(RunError::Prepare("DNS does not support scripted workloads".into())),
    }
}

fn run_with<T: ClientProtocol>(plan: &Plan, job: Job) -> Result<JobResult, RunError> {
    match job {
        Job::Create => create::run::<T>(plan),
        Job::Fanout => fanout::run::<T>(plan),
        Job::SessionChurn => churn::run::<T>(plan),
        Job::SessionExpiry => expire::run::<T>(plan),
        Job::Restart => restart::run(plan),
        Job::KeepAlive => keep_alive::run::<T>(plan),
        Job::LockChain => lock::run_chain::<T>(plan),
        Job::LockHerd => lock::run_herd::<T>(plan),
        Job::WatchLatency => watch_latency::run::<T>(plan),
        Job::Election => elect::run::<T>(plan),
        Job::ReconnectStorm => storm::run::<T>(plan),
        Job::ZkLatencySync => phases::run::<T>(plan, false),
        Job::ZkLatencyAsync => phases::run::<T>(plan, true),
        Job::KeeperRead => mix::run::<T, mix::KeeperWorkload<ListHeavy>>(plan),
        Job::KeeperWrite => mix::run::<T, mix::KeeperWorkload<MultiHeavy>>(plan),
        Job::TxnMixed | Job::TxnPut => mix::run::<T, mix::TxnWorkload>(plan),
        Job::Kube => mix::run::<T, mix::KubeWorkload<SteadyTraffic>>(plan),
        Job::KubeChurn => mix::run::<T, mix::KubeWorkload<ChurnTraffic>>(plan),
        Job::KubeEvents => mix::run::<T, mix::EventsWorkload>(plan),
        Job::KubeLists => lists::run::<T>(plan),
        Job::LeaseRenewal => leases::run_renewals::<T>(plan),
        Job::LeaseExpiry => leases::run_expiry::<T>(plan, 10),
        Job::LeaseExpiryLarge => leases::run_expiry::<T>(plan, 1000),
        Job::EtcdFailover => failover::run::<T>(plan),
        Job::Catalog => mix::run::<T, mix::CatalogWorkload<0>>(plan),
        Job::CatalogWithChecks => mix::run::<T, mix::CatalogWorkload<1>>(plan),
        Job::CheckRenewal => checks::run_renewals::<T>(plan),
        Job::ConsulFailover => checks::run_failover::<T>(plan),
        Job::CheckFailure => health::run_check_failures::<T>(plan),
        Job::Deregistration => health::run_deregistrations::<T>(plan),
        Job::BulkRegistration => health::run_registrations::<T>(plan),
        Job::ServiceDiscovery => discover::run::<T>(plan),
    }
}

struct ListHeavy;

impl mix::KeeperProfile for ListHeavy {
    const WEIGHTS: [u64; 4] = [20, 2, 2, 75];
    const NAME_LEN: usize = 10;
    const MULTI_WRITES: bool = false;
}

struct MultiHeavy;

impl mix::KeeperProfile for MultiHeavy {
    const WEIGHTS: [u64; 4] = [20, 5, 5, 70];
    const NAME_LEN: usize = 50;
    const MULTI_WRITES: bool = true;
}

struct SteadyTraffic;

impl mix::TrafficProfile for SteadyTraffic {
    const WRITE_WEIGHTS: [u64; 3] = [90, 5, 5];
    const HAS_READS: bool = true;
}

struct ChurnTraffic;

impl mix::TrafficProfile for ChurnTraffic {
    const WRITE_WEIGHTS: [u64; 3] = [0, 40, 60];
    const HAS_READS: bool = false;
}

/// Resource usage between two points in time.
struct UsageMeter {
    servers: Vec<(u32, Option<Usage>)>,
    machine: MachineStats,
    client_cpu_us: u64,
    start: u64,
}

impl UsageMeter {
    fn start(plan: &Plan, clock: Clock) -> UsageMeter {
        UsageMeter {
            servers: plan.pids.iter().map(|&pid| (pid, procfs::usage(pid))).collect(),
            machine: MachineStats::now(plan.disk.as_deref()),
            client_cpu_us: procfs::process_cpu_us(),
            start: clock.now(),
        }
    }

    /// Adds the usage since `start` to `metrics`, both in total and per operation.
    fn stop(&self, plan: &Plan, clock: Clock, ops: u64, metrics: &mut Map<String, Value>) {
        let secs = (clock.now() - self.start) as f64 / 1e9;
        let per_op = |cpu: u64| if ops == 0 { Value::Null } else { round(cpu as f64 / ops as f64) };
        let usages: Vec<(u32, Usage, Usage)> =
            self.servers.iter().filter_map(|&(pid, before)| Some((pid, before?, procfs::usage(pid)?))).collect();
        if !usages.is_empty() {
            let cpu: u64 = usages.iter().map(|(_, before, after)| after.cpu_since(before)).sum();
            metrics.insert("server_cpu_us_per_op".into(), per_op(cpu));
            metrics.insert("server_cpu_percent".into(), round(cpu as f64 / 1e4 / secs));
        }
        metrics.insert("client_cpu_us_per_op".into(), per_op(procfs::process_cpu_us() - self.client_cpu_us));
        metrics.insert("servers".into(), usages.iter().map(crate::results::output::server_json).collect());
        let machine = MachineStats::now(plan.disk.as_deref()).since(&self.machine);
        crate::results::output::add_machine_metrics(plan, &machine, secs, metrics);
    }
}

fn local_error(error: io::Error) -> RunError {
    RunError::Local(error.to_string())
}

fn millis(nanos: u64) -> Value {
    round(nanos as f64 / MILLI as f64)
}

fn median(values: &mut [u64]) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

/// The whole result, as it is printed and stored.
pub fn to_json(plan: &Plan, result: &JobResult) -> Value {
    let mut object = histogram_json(&result.latency);
    object.insert("job".into(), json!(plan.job));
    object.insert("clients".into(), plan.clients().into());
    object.extend(result.metrics.clone());
    object.insert("invalid".into(), json!([]));
    object.insert("partial".into(), json!(result.problems));
    object.insert("plan".into(), json!(plan));
    Value::Object(object)
}

/// Formats the result with one metric per line.
pub fn to_text(plan: &Plan, result: &JobResult) -> String {
    let mut text = format!(
        "{:?}, {}, {} clients on {} server(s)\n",
        plan.target,
        plan.workload.as_deref().unwrap_or_default(),
        plan.clients(),
        plan.servers.len()
    );
    if let Value::Object(object) = to_json(plan, result) {
        for (name, value) in object.iter().filter(|(_, value)| value.is_number()) {
            text.push_str(&format!("{name:<28} {value:>14}\n"));
        }
        for (name, kind) in object.iter().filter(|(_, value)| value["samples"].is_number()) {
            let cell = |field: &str| kind[field].as_f64().unwrap_or(0.0);
            text.push_str(&format!(
                "{name:<18} {:>10.0} ops/s  p50 {:>8.0} us  p99 {:>8.0} us  {} errors\n",
                cell("ops_per_s"),
                cell("p50_us"),
                cell("p99_us"),
                cell("errors")
            ));
        }
    }
    result.problems.iter().for_each(|error| text.push_str(&format!("PARTIAL: {error}\n")));
    text
}
