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
mod fairness;
mod fanout;
mod health;
mod leases;
mod lists;
mod lock;
mod meter;
mod phases;
pub mod remote;
mod restart;
mod result;
mod storm;
mod watch_latency;

use result::JobResult;

use crate::hosts::inventory::LoadHosts;
use crate::load::error::RunError;
use crate::load::pool::ClientProtocol;
use crate::load::pool::consul::ConsulClient;
use crate::load::pool::etcd::EtcdClient;
use crate::load::pool::native::NativeClient;
use crate::load::pool::zk::ZkClient;
use crate::plan::Plan;
use crate::types::{Job, Protocol};

pub fn run(plan: &Plan, job: Job) -> Result<JobResult, RunError> {
    match plan.clients().hosts() {
        LoadHosts::Listed(hosts) => remote::run_on(&hosts[0], plan),
        _ => run_here(plan, job),
    }
}

fn run_here(plan: &Plan, job: Job) -> Result<JobResult, RunError> {
    match plan.protocol() {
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
        Job::LockChain => lock::run_chain::<T>(plan),
        Job::LockHerd => lock::run_herd::<T>(plan),
        Job::WatchLatency => watch_latency::run::<T>(plan),
        Job::Election => elect::run::<T>(plan),
        Job::ReconnectStorm => storm::run::<T>(plan),
        Job::ZkLatencySync => phases::run::<T>(plan, false),
        Job::ZkLatencyAsync => phases::run::<T>(plan, true),
        Job::KubeLists => lists::run::<T>(plan),
        Job::LeaseExpiry => leases::run_expiry::<T>(plan, 10),
        Job::LeaseExpiryLarge => leases::run_expiry::<T>(plan, 1000),
        Job::EtcdFailover => failover::run::<T>(plan),
        Job::ConsulFailover => checks::run_failover::<T>(plan),
        Job::CheckFailure => health::run_check_failures::<T>(plan),
        Job::Deregistration => health::run_deregistrations::<T>(plan),
        Job::BulkRegistration => health::run_registrations::<T>(plan),
        Job::ServiceDiscovery => discover::run::<T>(plan),
        Job::Neighbour(load) => fairness::run_neighbour::<T>(plan, load),
        Job::Heavy(load) => fairness::run_heavy::<T>(plan, load),
        Job::Shared(load) => fairness::run_shares::<T>(plan, load),
        Job::Surge => fairness::run_surge::<T>(plan),
    }
}
