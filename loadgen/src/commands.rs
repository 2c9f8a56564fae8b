//! Runs the subcommands and determines their exit codes.

pub mod abuse;
pub mod args;
mod cluster;
pub mod compare;
mod folder;
mod kubernetes;
pub mod ladder;
mod measure;
mod suite;

use std::io::{self, Write};
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use args::Command;
use serde_json::{Value, json};

use crate::check::{export, verify};
use crate::cluster::deployment::Deployment;
use crate::hosts::inventory::{HostArgs, Inventory};
use crate::hosts::link::Link;
use crate::load::subprocess::child;
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::results;
use crate::types::{Exit, Failure, OrExit};

pub fn main(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Run(args) => return run_command(*args),
        Command::Abuse(mut args) => {
            let _cluster = connect(&mut args.target, &args.hosts)?;
            return abuse::run_command(&args);
        }
        Command::Suite(args) => return suite::run_command(&args),
        Command::Compare(args) => return compare::run_command(&args),
        Command::Report(args) => return results::report::run_command(&args),
        Command::Verify(args) => return verify_command(&args),
        Command::Null(args) => return null_command(&args),
        Command::List => print!("{}", crate::plan::workload::list()),
        Command::Env(args) => println!("{:#}", crate::hosts::env::describe(&args.data)),
        Command::Idle(args) => print!("{}", crate::sessions::run(&args).or_exit(Exit::Partial)?),
        Command::Worker => child::serve(Link::new(io::stdin(), io::stdout()), &Default::default())
            .or_exit(Exit::Usage)?,
        Command::Agent => crate::hosts::agent::serve(),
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

fn run_command(mut args: args::RunArgs) -> Result<Exit, Failure> {
    if let Some(image) = &args.print_job {
        // The servers' names and the certificates exist only in the pods.
        let target = TargetArgs { target: args.target.target, ..TargetArgs::default() };
        let plan = Plan::from_args(&target, &args.measure.load_args()).or_exit(Exit::Usage)?;
        println!(
            "{:#}",
            kubernetes::manifest(image, if plan.job.is_some() { 0 } else { plan.procs })
        );
        return Ok(Exit::Success);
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

fn print_result(wants_json: bool, json: &Value, text: &str) {
    if wants_json { println!("{json}") } else { print!("{text}") }
}

fn verify_command(args: &args::VerifyArgs) -> Result<Exit, Failure> {
    let entries = verify::load(&args.file).or_exit(Exit::Usage)?;
    if let Some(format) = args.export {
        let result = export::write(entries, format, io::BufWriter::new(io::stdout().lock()));
        return result
            .context("cannot write the history")
            .map(|()| Exit::Success)
            .or_exit(Exit::Partial);
    }
    let report = verify::verify(entries);
    print_result(args.json, &json!(report), &report.to_text());
    Ok(if report.passed() { Exit::Success } else { Exit::CheckFailed })
}

fn null_command(args: &args::NullArgs) -> Result<Exit, Failure> {
    let address = crate::plan::resolve(&args.listen).or_exit(Exit::Usage)?;
    let bind_context = || format!("cannot bind --listen {address}");
    if args.protocol == crate::types::Protocol::Dns {
        let socket = UdpSocket::bind(address).with_context(bind_context).or_exit(Exit::Usage)?;
        println!("listening on {}", socket.local_addr().or_exit(Exit::Usage)?);
        return crate::null::dns::serve(&socket).map(|()| Exit::Success).or_exit(Exit::Partial);
    }
    let listener = TcpListener::bind(address).with_context(bind_context).or_exit(Exit::Usage)?;
    let address = listener.local_addr().or_exit(Exit::Usage)?;
    println!("listening on {address}");
    let _ = std::io::stdout().flush();
    let stall =
        args.stall_at.zip(args.stall_ms).map(|(start_secs, duration_ms)| crate::null::Stall {
            start_after: Duration::from_secs_f64(start_secs),
            duration: Duration::from_millis(duration_ms),
        });
    crate::null::serve(args.protocol, listener, args.value_size, stall).or_exit(Exit::Partial)?;
    Ok(Exit::Success)
}
