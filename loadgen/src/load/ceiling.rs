//! Measures loadgen's own maximum rate (its ceiling) before the real run, by running the same load
//! against a null server, which returns constant responses. A result above half of the ceiling may
//! be limited by loadgen instead of the server.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use crate::cluster::file::resolve;
use crate::hosts::inventory::LoadHosts;
use crate::hosts::{Host, Process};
use crate::load::error::RunError;
use crate::load::measurement::Ceiling;
use crate::load::observer::NoopObserver;
use crate::load::run;
use crate::plan::Plan;
use crate::types::Job;

/// A throughput above this fraction of the ceiling is marked as limited by the client.
pub const CLIENT_BOUND_FRACTION: f64 = 0.5;

/// A null server process, which is killed on drop.
struct NullServer {
    child: Child,
}

impl NullServer {
    /// Starts a server for the plan's protocol, and returns it with its address.
    fn start(plan: &Plan) -> anyhow::Result<(NullServer, SocketAddr)> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["null", "--protocol", plan.protocol().name(), "--listen", "127.0.0.1:0"]);
        command
            .args(["--value-size", &plan.keys().value_size().to_string()])
            .stdout(Stdio::piped());
        let mut server = NullServer { child: command.spawn()? };

        let mut line = String::new();
        BufReader::new(server.child.stdout.take().expect("piped")).read_line(&mut line)?;
        let address = line.trim().strip_prefix("listening on ").unwrap_or_default();
        Ok((server, resolve(address)?))
    }
}

impl Drop for NullServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Measures the ceiling for `secs` seconds. Returns `None` if `secs` is 0, or if the plan has a job
/// other than `Job::Create`, because the client's speed does not limit those jobs.
pub fn measure(plan: &Plan, secs: u64) -> Result<Option<Ceiling>, RunError> {
    // The null server is local, and has neither TLS nor the rivals' protocols.
    let is_local = matches!(plan.clients().hosts(), LoadHosts::Local);
    let is_supported = is_local && plan.protocol().has_reads() && !plan.servers().uses_tls();
    // The null server has no watches or leases, which a workload file may need.
    let is_supported = is_supported && plan.mix().is_none();
    if secs == 0 || !is_supported || plan.job().is_some_and(|job| job != Job::Create) {
        return Ok(None);
    }

    let (server, address) = NullServer::start(plan)
        .map_err(|error| RunError::local(error.context("the null server")))?;
    let process = Process::existing(Host::local(), server.child.id(), None);
    let null_plan = plan.for_null_server(address, process, secs);
    let measurement = run::run(&null_plan, None, &mut NoopObserver)?;

    let total = measurement.ops.total();
    let ops = total.successes() * plan.ops().batch_size() as u64;
    let per_op = |cpu_us: u64| cpu_us as f64 / ops.max(1) as f64;
    Ok(Some(Ceiling {
        ops_per_s: ops as f64 / measurement.secs,
        p99_us: total.combined().latency.value_at_quantile(0.99) as f64 / 1e3,
        client_cpu_us_per_op: per_op(measurement.client_cpu_us),
        null_cpu_us_per_op: per_op(measurement.usage.server_cpu_us()),
        secs,
    }))
}
