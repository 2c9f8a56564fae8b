//! Runs the subcommands and determines their exit codes.

pub mod abuse;
pub mod args;
pub mod compare;
pub mod ladder;

use std::fs::File;
use std::io::{self, Write};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use args::Command;
use serde_json::{Value, json};

use crate::check::verify;
use crate::cluster::systems::{ProgramPaths, RunningCluster};
use crate::jobs;
use crate::load::measurement::{Ceiling, Measurement};
use crate::load::progress::Progress;
use crate::load::{ceiling, run};
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::results::{self, output};
use crate::types::{Exit, Failure, Job, OrExit};

pub fn main(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Run(mut args) => {
            let _cluster = start_cluster(&mut args.target, &args.programs)?;
            return run_command(&args);
        }
        Command::Abuse(mut args) => {
            let _cluster = start_cluster(&mut args.target, &args.programs)?;
            return abuse::run_command(&args);
        }
        Command::Compare(args) => return compare::run_command(&args),
        Command::Report(args) => return results::report::run_command(&args),
        Command::Verify(args) => return verify_command(&args),
        Command::Null(args) => return null_command(&args),
        Command::List => print!("{}", crate::plan::workload::list()),
        Command::Env(args) => println!("{:#}", crate::cluster::env::describe(&args.data)),
        Command::Idle(args) => print!("{}", crate::sessions::run(&args).or_exit(Exit::Partial)?),
        Command::Worker => crate::load::subprocess::run_child().or_exit(Exit::Usage)?,
    }
    Ok(Exit::Success)
}

/// Starts a cluster if the arguments name a system but no running servers. The cluster stops when the returned value is dropped.
fn start_cluster(target: &mut TargetArgs, programs: &ProgramPaths) -> Result<Option<RunningCluster>, Failure> {
    let (Some(system), None, true) = (target.system, &target.cluster, target.servers.is_empty()) else {
        return Ok(None);
    };
    let cluster = RunningCluster::start(system, programs).or_exit(Exit::CannotConnect)?;
    target.cluster = Some(cluster.cluster_file());
    Ok(Some(cluster))
}

fn print_result(wants_json: bool, json: &Value, text: &str) {
    if wants_json { println!("{json}") } else { print!("{text}") }
}

/// Calls `write` with the results directory, if there is one. If `write` fails, prints an error message and also returns it.
fn save_results(dir: Option<&Path>, write: impl FnOnce(&Path) -> io::Result<()>) -> Option<String> {
    let dir = dir?;
    let error = write(dir).err()?;
    let message = format!("{}: {error}; the results were not saved completely", dir.display());
    eprintln!("loadgen: {message}");
    Some(message)
}

fn run_command(args: &args::RunArgs) -> Result<Exit, Failure> {
    let plan = Plan::from_run_args(&args.target, &args.load, &args.fault, args.check);
    let plan = plan.and_then(run::choose_servers).or_exit(Exit::Usage)?;
    if let Some(dir) = &args.results {
        results::prepare_dir(dir).or_exit(Exit::Usage)?;
    }
    if let Some(objective) = &args.ladder {
        return ladder_command(args, &plan, objective);
    }
    let ceiling = ceiling::measure(&plan, args.ceiling)?;
    if let Some(job) = plan.job {
        return job_command(args, &plan, job, ceiling);
    }
    let history_path = args.check.then(|| {
        let name = format!("loadgen-{}.jsonl", std::process::id());
        args.history.clone().unwrap_or_else(|| std::env::temp_dir().join(name))
    });
    let mut measurement = Measurement { ceiling, ..run::run(&plan, history_path.as_deref(), &mut Progress::new())? };
    let report = history_path.as_ref().and_then(|path| {
        let result = check_history(path, &measurement.history_files, args.history.is_some());
        // If the history cannot be loaded, report the measurements anyway, with a note.
        result.map_err(|error| measurement.notes.push(format!("the history was not checked: {error:#}"))).ok()
    });
    let json = output::run_json(&plan, &measurement, report.as_ref());
    let save_error = save_results(args.results.as_deref(), |dir| results::write(dir, &plan, &measurement, &json));
    // Build the JSON again, so that the printed result includes any error from saving it.
    measurement.notes.extend(save_error);
    let json = output::run_json(&plan, &measurement, report.as_ref());
    print_result(args.json, &json, &output::format_table(&plan, &measurement, report.as_ref()));
    if report.is_some_and(|report| !report.passed()) {
        return Ok(Exit::CheckFailed);
    }
    Ok(output::find_problems(&plan, &measurement).exit_code())
}

fn ladder_command(args: &args::RunArgs, plan: &Plan, objective: &ladder::Objective) -> Result<Exit, Failure> {
    if plan.job.is_some() {
        return Err(anyhow!("--ladder supports only read/write workloads")).or_exit(Exit::Usage);
    }
    let result = ladder::find_max_rate(plan, objective, args.results.as_deref(), &mut Progress::new())?;
    let save_error = save_results(args.results.as_deref(), |dir| results::write_result(dir, &result.json));
    print_result(args.json, &result.json, &result.text);
    Ok(if save_error.is_some() { Exit::Partial } else { result.exit })
}

fn job_command(args: &args::RunArgs, plan: &Plan, job: Job, ceiling: Option<Ceiling>) -> Result<Exit, Failure> {
    if args.check || args.fault.fault_at.is_some() {
        return Err(anyhow!("this workload supports neither --check nor --fault-at")).or_exit(Exit::Usage);
    }
    let mut result = jobs::run(plan, job)?;
    if let Some(ceiling) = ceiling {
        let rate = result.metrics.get("ops_per_s").and_then(Value::as_f64);
        let is_client_bound = rate.is_some_and(|rate| rate > ceiling.ops_per_s * ceiling::CLIENT_BOUND_FRACTION);
        result.metrics.insert("ceiling".into(), json!(ceiling));
        result.metrics.insert("client_bound".into(), is_client_bound.into());
    }
    let json = jobs::to_json(plan, &result);
    result
        .problems
        .extend(save_results(args.results.as_deref(), |dir| results::write_job(dir, &json, &result.latency)));
    print_result(args.json, &jobs::to_json(plan, &result), &jobs::to_text(plan, &result));
    Ok(if result.problems.is_empty() { Exit::Success } else { Exit::Partial })
}

/// Concatenates the per-thread history files `part_paths` into `path`, and verifies the whole history.
fn check_history(path: &Path, part_paths: &[PathBuf], should_keep_file: bool) -> Result<verify::Report> {
    let error_context = || format!("cannot write the history {}", path.display());
    let mut merged_file = File::create(path).with_context(error_context)?;
    for part in part_paths {
        io::copy(&mut File::open(part).with_context(error_context)?, &mut merged_file).with_context(error_context)?;
        std::fs::remove_file(part).with_context(error_context)?;
    }
    let entries = verify::load(path)?;
    if !should_keep_file {
        std::fs::remove_file(path).with_context(error_context)?;
    }
    Ok(verify::verify(entries))
}

fn verify_command(args: &args::VerifyArgs) -> Result<Exit, Failure> {
    let report = verify::verify(verify::load(&args.file).or_exit(Exit::Usage)?);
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
    let stall = args.stall_at.zip(args.stall_ms).map(|(start_secs, duration_ms)| crate::null::Stall {
        start_after: Duration::from_secs_f64(start_secs),
        duration: Duration::from_millis(duration_ms),
    });
    crate::null::serve(args.protocol, listener, args.value_size, stall).or_exit(Exit::Partial)?;
    Ok(Exit::Success)
}
