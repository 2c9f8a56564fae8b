//! Runs the subcommands and determines their exit codes.

mod abuse;
mod args;
mod cluster;
mod compare;
mod describe;
mod folder;
mod kubernetes;
mod ladder;
mod measure;
mod outcome;
mod record;
mod repeat;
mod start;
mod suite;

use std::io::{self, Write};
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use args::{EnvArgs, NullArgs, RunArgs, VerifyArgs};
use clap::{Parser, Subcommand};
use outcome::print_result;
use serde_json::json;

use crate::check::{export, verify};
use crate::cluster::deployment::Deployment;
use crate::cluster::file::resolve;
use crate::hosts::inventory::{HostArgs, Inventory};
use crate::hosts::link::Link;
use crate::load::subprocess::child;
use crate::null;
use crate::plan::args::TargetArgs;
use crate::plan::{Plan, catalogue};
use crate::results;
use crate::types::{Exit, Failure, OrExit, Protocol};

/// Benchmarks ZooKeeper, etcd, Consul and quorate over their own protocols.
#[derive(Parser, Debug)]
#[command(name = "loadgen", version, after_help = EXIT_CODES)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 success, 1 a check failed, 2 usage error, 3 cannot \
    connect, 4 partial run (the measurements so far are printed), 5 invalid run (late sends, or \
    the client was the bottleneck), 6 a regression or a missed target, 7 the noise is too large to \
    rule out a regression";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a workload against a cluster and measure it
    Run(Box<RunArgs>),
    /// Stand between clients and their servers, and write a trace of the traffic
    Record(Box<record::RecordArgs>),
    /// Summarize a trace: its mix, sizes, hot prefixes, bursts and watchers
    Describe(describe::DescribeArgs),
    /// List the named workloads, with their sources and published results
    List {
        /// Print the file of this workload instead, as a starting point for your own
        name: Option<String>,
    },
    /// Compare two systems, or two versions of one, in interleaved runs, with a confidence interval
    Compare(Box<compare::CompareArgs>),
    /// Run the systems, workloads and rounds of a TOML file, and write a report
    Suite(Box<suite::SuiteArgs>),
    /// Generate the page and the tables of a results folder, or a static site, from raw files
    Report(results::report::ReportArgs),
    /// Print this machine's properties, in the format of env.json in a results directory
    Env(EnvArgs),
    /// Check a stored history again, or convert it for another checker
    Verify(VerifyArgs),
    /// Start a system with fresh data, and keep it running until Ctrl-C
    Start(Box<start::StartArgs>),
    /// Run abusive clients and measure their impact on well-behaved clients
    Abuse(Box<abuse::AbuseArgs>),
    /// Run a null server with constant valid responses, to find the client's maximum rate
    Null(NullArgs),
    /// Run as a child process of a run with --procs or --hosts
    #[command(hide = true)]
    Worker,
    /// Run a scripted workload for a loadgen on another host
    #[command(hide = true)]
    Job,
    /// Start and watch servers for a loadgen on another host
    #[command(hide = true)]
    Agent,
    /// Record the pauses of this machine, for a run with --repeatable
    #[command(hide = true)]
    PauseProbe,
}

pub fn main(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Run(args) => return run_command(*args),
        Command::Abuse(mut args) => {
            let _cluster = connect(&mut args.target, &args.hosts)?;
            return abuse::run_command(&args);
        }
        Command::Record(args) => return record::run_command(&args),
        Command::Describe(args) => return describe::run_command(&args),
        Command::Suite(args) => return suite::run_command(&args),
        Command::Compare(args) => return compare::run_command(&args),
        Command::Start(args) => return start::run_command(&args),
        Command::Report(args) => return results::report::run_command(&args),
        Command::Verify(args) => return verify_command(&args),
        Command::Null(args) => return null_command(&args),
        Command::List { name: None } => print!("{}", catalogue::list()),
        Command::List { name: Some(name) } => print_workload_file(&name).or_exit(Exit::Usage)?,
        Command::Env(args) => println!("{:#}", crate::hosts::env::describe(&args.data)),
        Command::Worker => {
            let link = Link::new(io::stdin(), io::stdout());
            child::serve(link, &Default::default()).or_exit(Exit::Usage)?;
        }
        Command::Job => {
            crate::jobs::remote::serve(Link::new(io::stdin(), io::stdout())).or_exit(Exit::Usage)?
        }
        Command::Agent => crate::hosts::agent::serve(),
        Command::PauseProbe => crate::hosts::pause_probe::serve(),
    }
    Ok(Exit::Success)
}

/// Connects to the hosts, and starts the system that the arguments name. That stops when the
/// returned value is dropped.
fn connect(target: &mut TargetArgs, hosts: &HostArgs) -> Result<Option<Deployment>, Failure> {
    let inventory = Inventory::connect(hosts, target.system.is_some())?;
    let cluster =
        target.system.as_ref().map(|system| cluster::start(system, &inventory)).transpose()?;
    *target = cluster::attach(target, &inventory, cluster.as_ref()).or_exit(Exit::Usage)?;
    Ok(cluster)
}

fn run_command(mut args: RunArgs) -> Result<Exit, Failure> {
    if let Some(image) = &args.print_job {
        return print_job(image, &args);
    }

    let _cluster = connect(&mut args.target, &args.hosts)?;
    if let Some(address) = &args.job_coordinator {
        match kubernetes::join(address, &args.target.credentials).or_exit(Exit::CannotConnect)? {
            Some(pods) => args.target.load_hosts = pods,
            None => return Ok(Exit::Success),
        }
    }

    let outcome = measure::measure(&args.target, &args.measure, args.results.as_deref())?;
    print_result(args.json, &outcome.json, &outcome.text);
    Ok(outcome.exit)
}

fn print_job(image: &str, args: &RunArgs) -> Result<Exit, Failure> {
    // The servers' names and the certificates exist only in the pods.
    let target = TargetArgs { target: args.target.target, ..TargetArgs::default() };
    let plan = Plan::from_args(&target, &args.measure.load_args()).or_exit(Exit::Usage)?;

    let worker_count = if plan.job().is_some() { 0 } else { plan.clients().procs() };
    println!("{:#}", kubernetes::manifest(image, worker_count));
    Ok(Exit::Success)
}

fn print_workload_file(name: &str) -> Result<()> {
    let file = catalogue::file(name)?;
    let file = file.with_context(|| format!("{name} is not a workload file; try k8s-mix"))?;
    print!("{}", file.text);
    Ok(())
}

fn verify_command(args: &VerifyArgs) -> Result<Exit, Failure> {
    let entries = verify::load(&args.file).or_exit(Exit::Usage)?;
    if let Some(format) = args.export {
        let result = export::write(entries, format, io::BufWriter::new(io::stdout().lock()));
        result.context("cannot write the history").or_exit(Exit::Partial)?;
        return Ok(Exit::Success);
    }

    let report = verify::verify(entries);
    print_result(args.json, &json!(report), &report.to_text());
    Ok(if report.passed() { Exit::Success } else { Exit::CheckFailed })
}

fn null_command(args: &NullArgs) -> Result<Exit, Failure> {
    let address = resolve(&args.listen).or_exit(Exit::Usage)?;
    let bind_context = || format!("cannot bind --listen {address}");
    if args.protocol == Protocol::Dns {
        let socket = UdpSocket::bind(address).with_context(bind_context).or_exit(Exit::Usage)?;
        println!("listening on {}", socket.local_addr().or_exit(Exit::Usage)?);
        return null::dns::serve(&socket).map(|()| Exit::Success).or_exit(Exit::Partial);
    }

    let listener = TcpListener::bind(address).with_context(bind_context).or_exit(Exit::Usage)?;
    println!("listening on {}", listener.local_addr().or_exit(Exit::Usage)?);
    let _ = io::stdout().flush();

    let stall = args.stall_at.zip(args.stall_ms).map(|(start_secs, duration_ms)| null::Stall {
        start_after: Duration::from_secs_f64(start_secs),
        duration: Duration::from_millis(duration_ms),
    });
    null::serve(args.protocol, listener, args.value_size, stall).or_exit(Exit::Partial)?;
    Ok(Exit::Success)
}
