//! Runs a job on a load host. Only the coordinator can reach the servers' hosts, so it reads their
//! resource usage for the job.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::result::JobResult;
use crate::drivers::security::Credentials;
use crate::hosts::link::Link;
use crate::hosts::{Host, Process};
use crate::load::error::RunError;
use crate::load::shared::is_interrupted;
use crate::load::subprocess::credentials_on;
use crate::plan::Plan;

#[derive(Serialize, Deserialize)]
struct JobConfig {
    plan: Plan,
    credentials: Credentials,
    server_names: Vec<(String, SocketAddr)>,
    /// The pid of each server, and the boot id of its machine.
    processes: Vec<(u32, String)>,
}

#[derive(Serialize, Deserialize)]
enum JobMessage {
    /// Asks for the resource usage of the server with this index.
    Sample(usize),
    Ended(Box<Result<JobResult, RunError>>),
}

pub fn run_on(host: &Host, plan: &Plan) -> Result<JobResult, RunError> {
    let result = follow(host, plan).unwrap_or_else(|error| Err(RunError::local(error)));
    let mut result = result.map_err(|error| error.on_host(&host.name))?;
    result.metrics.set("load_host", host.name.clone());
    Ok(result)
}

fn follow(host: &Host, plan: &Plan) -> Result<Result<JobResult, RunError>> {
    let processes = plan.servers().processes();
    let identify = |process: &Process| (process.pid(), process.host.facts.boot_id.clone());
    let config = JobConfig {
        plan: plan.clone(),
        credentials: credentials_on(host, plan)?,
        server_names: plan.servers().names().to_vec(),
        processes: processes.iter().map(identify).collect(),
    };
    let mut link = host.start_subcommand("job")?;
    link.send(&config);

    loop {
        ensure!(!is_interrupted(), "the run was interrupted");
        match link.receive_or_heartbeat()? {
            Some(JobMessage::Sample(index)) => {
                let sample = processes.get(index).context("it named an unknown server")?.sample();
                link.send(&sample.map_err(|error| format!("{error:#}")));
            }
            Some(JobMessage::Ended(result)) => return Ok(*result),
            None => {}
        }
    }
}

/// Runs one job for the coordinator at the other end of `link`.
pub fn serve(link: Link) -> Result<()> {
    let mut link = link.greet();
    let JobConfig { mut plan, credentials, server_names, processes } = link.receive()?;
    let Some(job) = plan.job() else { bail!("the plan has no job") };
    plan.reload_security(&credentials, &server_names)?;
    exit_with_coordinator(&link);

    let link = Arc::new(Mutex::new(link));
    let relay = |(index, (pid, boot_id))| {
        let link = link.clone();
        let host = Host::relayed(boot_id, move || request_sample(&link, index));
        Process::existing(host, pid, None)
    };
    plan.set_processes(processes.into_iter().enumerate().map(relay).collect());

    let result = Box::new(super::run_here(&plan, job));
    link.lock().expect("not poisoned").send(&JobMessage::Ended(result));
    Ok(())
}

fn request_sample(link: &Mutex<Link>, index: usize) -> Result<Value> {
    let mut link = link.lock().expect("not poisoned");
    link.send(&JobMessage::Sample(index));
    link.receive::<Result<Value, String>>()?.map_err(|error| anyhow!(error))
}

/// A job has no way to stop early, so the whole process ends when the coordinator has gone.
fn exit_with_coordinator(link: &Link) {
    let has_ended = link.has_ended.clone();
    thread::spawn(move || {
        while !has_ended.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(100));
        }
        std::process::exit(0)
    });
}
