//! Jobs are scripted workloads that exercise watches, sessions, locks, restarts and the like. Each
//! job returns metrics and a latency histogram, which are printed and stored like the results of a
//! read/write workload.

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
mod meter;
mod mix;
mod phases;
mod restart;
mod storm;
mod watch_latency;

use context::JobContext;
use hdrhistogram::Histogram;
use meter::{UsageMeter, Window};
use serde_json::{Map, Value, json};

use crate::clock::{MILLI, SECOND};
use crate::load::error::RunError;
use crate::load::pool::{
    ClientProtocol, consul::ConsulClient, etcd::EtcdClient, native::NativeClient, zk::ZkClient,
};
use crate::plan::Plan;
use crate::results::output::{format_reasons, histogram_json, round};
use crate::types::{Job, Protocol};

const CONNECT_TIMEOUT: u64 = 120 * SECOND;
const SESSION_MS: u32 = 30_000;
/// ZooKeeper's error code for a znode that already exists. Jobs accept it as a success when they
/// create their keys.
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
        other => {
            Err(RunError::Prepare(format!("{} does not support scripted workloads", other.name())))
        }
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
        Job::KeeperRead | Job::KeeperWrite => mix::run::<T, mix::KeeperWorkload>(plan),
        Job::TxnMixed | Job::TxnPut => mix::run::<T, mix::TxnWorkload>(plan),
        Job::Kube | Job::KubeChurn => mix::run::<T, mix::KubeWorkload>(plan),
        Job::KubeEvents => mix::run::<T, mix::EventsWorkload>(plan),
        Job::KubeLists => lists::run::<T>(plan),
        Job::LeaseRenewal => leases::run_renewals::<T>(plan),
        Job::LeaseExpiry => leases::run_expiry::<T>(plan, 10),
        Job::LeaseExpiryLarge => leases::run_expiry::<T>(plan, 1000),
        Job::EtcdFailover => failover::run::<T>(plan),
        Job::Catalog | Job::CatalogWithChecks => mix::run::<T, mix::CatalogWorkload>(plan),
        Job::CheckRenewal => checks::run_renewals::<T>(plan),
        Job::ConsulFailover => checks::run_failover::<T>(plan),
        Job::CheckFailure => health::run_check_failures::<T>(plan),
        Job::Deregistration => health::run_deregistrations::<T>(plan),
        Job::BulkRegistration => health::run_registrations::<T>(plan),
        Job::ServiceDiscovery => discover::run::<T>(plan),
    }
}

fn millis(nanos: u64) -> Value {
    round(nanos as f64 / MILLI as f64)
}

fn median(values: &mut [u64]) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

/// Returns the job's result and its plan as the JSON object that is printed and stored.
pub fn to_json(plan: &Plan, result: &JobResult) -> Value {
    let mut object = histogram_json(&result.latency);
    object.insert("job".into(), json!(plan.job));
    object.insert("clients".into(), plan.client_count().into());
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
        plan.client_count(),
        plan.servers.len()
    );
    if let Value::Object(object) = to_json(plan, result) {
        for (name, value) in object.iter().filter(|(_, value)| value.is_number()) {
            text.push_str(&format!("{name:<28} {value:>14}\n"));
        }
        for (name, op_stats) in object.iter().filter(|(_, value)| value["samples"].is_number()) {
            let [rate, p50, p99, errors] = ["ops_per_s", "p50_us", "p99_us", "errors"]
                .map(|field| op_stats[field].as_f64().unwrap_or(0.0));
            text += &format!(
                "{name:<18} {rate:>10.0} ops/s  p50 {p50:>8.0} us  p99 {p99:>8.0} us  {errors} \
                 errors\n"
            );
        }
    }
    text + &format_reasons("PARTIAL", &result.problems)
}
