//! Measures loadgen's own maximum rate (its ceiling) before the real run, by running the same load
//! against a null server, which returns constant responses. A result above half of the ceiling may
//! be limited by loadgen instead of the server.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use crate::hosts::inventory::LoadHosts;
use crate::hosts::{Host, Process};
use crate::load::error::RunError;
use crate::load::measurement::Ceiling;
use crate::load::observer::NoopObserver;
use crate::load::run;
use crate::plan::{self, Plan};
use crate::types::Job;

/// A throughput above this fraction of the ceiling is marked as limited by the client.
pub const CLIENT_BOUND_FRACTION: f64 = 0.5;

/// A null server process, which is killed on drop.
struct NullServer(Child);

impl NullServer {
    /// Starts a server for the plan's protocol, and returns it with its address.
    fn start(plan: &Plan) -> anyhow::Result<(NullServer, SocketAddr)> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["null", "--protocol", plan.target.name(), "--listen", "127.0.0.1:0"]);
        command.args(["--value-size", &plan.value_size.to_string()]).stdout(Stdio::piped());
        let mut server = NullServer(command.spawn()?);
        let mut line = String::new();
        BufReader::new(server.0.stdout.take().expect("piped")).read_line(&mut line)?;
        Ok((server, plan::resolve(line.trim().strip_prefix("listening on ").unwrap_or_default())?))
    }
}

impl Drop for NullServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Measures the ceiling for `secs` seconds. Returns `None` if `secs` is 0, or if the plan has a job
/// other than `Job::Create`, because the client's speed does not limit those jobs.
pub fn measure(plan: &Plan, secs: u64) -> Result<Option<Ceiling>, RunError> {
    // The null server is local, and has neither TLS nor the rivals' protocols.
    let is_supported =
        matches!(plan.load_hosts, LoadHosts::Local) && plan.target.has_reads() && !plan.tls;
    if secs == 0 || !is_supported || plan.job.is_some_and(|job| job != Job::Create) {
        return Ok(None);
    }
    let (server, address) = NullServer::start(plan)
        .map_err(|error| RunError::local(error.context("the null server")))?;
    let probe_plan = Plan {
        job: None,
        servers: vec![address],
        processes: vec![Process::existing(Host::local(), server.0.id(), None)],
        nodes: Vec::new(),
        fault: None,
        rate: 0.0,
        phases: Vec::new(),
        poisson: false,
        tick_us: 0,
        explain: false,
        preload: false,
        watchers: 0,
        warmup: 0,
        secs,
        ..plan.clone()
    };
    let measurement = run::run(&probe_plan, None, &mut NoopObserver)?;
    let ops = measurement.total.successes() * plan.batch as u64;
    let per_op = |cpu: u64| cpu as f64 / ops.max(1) as f64;
    let null_cpu_us: u64 =
        measurement.servers.iter().map(|(_, before, after)| after.cpu_since(before)).sum();
    Ok(Some(Ceiling {
        ops_per_s: ops as f64 / measurement.secs,
        p99_us: measurement.total.combined().latency.value_at_quantile(0.99) as f64 / 1e3,
        client_cpu_us_per_op: per_op(measurement.client_cpu_us),
        null_cpu_us_per_op: per_op(null_cpu_us),
        secs,
    }))
}
