//! Runs the subcommands and determines their exit codes.

pub mod abuse;
pub mod args;
pub mod compare;
pub mod ladder;

use std::fs::File;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use args::Command;

use crate::load::progress::Progress;
use crate::plan::Plan;
use crate::types::{Exit, Failure, OrExit};

pub fn main(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Run(args) => run_command(*args),
        Command::List => {
            print!("{}", crate::plan::workload::list());
            Ok(Exit::Success)
        }
        Command::Compare(args) => compare_command(&args),
        Command::Report(args) => crate::results::report::run_command(&args),
        Command::Env(args) => {
            println!("{:#}", crate::cluster::env::describe(&args.data));
            Ok(Exit::Success)
        }
        Command::Verify(args) => verify_command(&args),
        Command::Idle(args) => {
            let metrics = crate::sessions::run(&args).or_exit(Exit::Partial)?;
            print!("{metrics}");
            Ok(Exit::Success)
        }
        Command::Abuse(args) => {
            let (args, _servers) = start_servers(*args, |args| (&mut args.target, &args.programs))?;
            abuse::run_command(&args)
        }
        Command::Null(args) => null_command(&args),
        Command::Worker => {
            crate::load::subprocess::run_child().or_exit(Exit::Usage)?;
            Ok(Exit::Success)
        }
    }
}

fn run_command(args: args::RunArgs) -> Result<Exit, Failure> {
    let (args, _servers) = start_servers(args, |args| (&mut args.target, &args.programs))?;
    run_workload(&args)
}

/// Starts a cluster if the arguments specify a system but no running cluster or servers. Dropping the returned cluster stops it.
fn start_servers<A>(
    mut args: A,
    select_args: impl Fn(&mut A) -> (&mut crate::plan::args::TargetArgs, &crate::cluster::systems::ProgramPaths),
) -> Result<(A, Option<crate::cluster::systems::RunningCluster>), Failure> {
    let (target, programs) = select_args(&mut args);
    let (Some(system), None, true) = (target.system, &target.cluster, target.servers.is_empty()) else {
        return Ok((args, None));
    };
    let cluster = crate::cluster::systems::RunningCluster::start(system, programs).or_exit(Exit::CannotConnect)?;
    target.cluster = Some(cluster.cluster_file());
    Ok((args, Some(cluster)))
}

fn run_workload(args: &args::RunArgs) -> Result<Exit, Failure> {
    let plan = Plan::with_fault(&args.target, &args.load, &args.fault, args.check)
        .and_then(crate::load::run::choose_servers)
        .or_exit(Exit::Usage)?;
    if let Some(dir) = &args.results {
        crate::results::prepare_dir(dir).or_exit(Exit::Usage)?;
    }
    if let Some(objective) = &args.ladder {
        return ladder_command(args, &plan, objective);
    }
    let ceiling = crate::load::ceiling::measure(&plan, args.ceiling)?;
    if let Some(job) = plan.job {
        return job_command(args, &plan, job, ceiling);
    }
    let mut progress = Progress::new();
    let history = args.check.then(|| {
        let name = format!("loadgen-{}.jsonl", std::process::id());
        args.history.clone().unwrap_or_else(|| std::env::temp_dir().join(name))
    });
    let measurement = crate::load::run::run(&plan, history.as_ref(), &mut progress);
    progress.clear();
    let mut measurement = crate::load::measurement::Measurement { ceiling, ..measurement? };
    let report = history.as_ref().and_then(|path| {
        let result = check_history(path, &measurement.history, args.history.is_some());
        // If the history cannot be loaded, report the measurements anyway, with a note.
        result.map_err(|error| measurement.notes.push(format!("the history was not checked: {error:#}"))).ok()
    });
    if let Some(dir) = &args.results {
        let json = crate::results::output::run_json(&plan, &measurement, report.as_ref());
        if let Err(error) = crate::results::write(dir, &plan, &measurement, &json) {
            let error = format!("{}: {error}; the results were not saved completely", dir.display());
            eprintln!("loadgen: {error}");
            measurement.notes.push(error);
        }
    }
    if args.json {
        println!("{}", crate::results::output::run_json(&plan, &measurement, report.as_ref()));
    } else {
        print!("{}", crate::results::output::format_table(&plan, &measurement, report.as_ref()));
    }
    if report.is_some_and(|report| !report.passed()) {
        return Ok(Exit::CheckFailed);
    }
    let problems = crate::results::output::find_problems(&plan, &measurement);
    Ok(match (problems.partial.is_empty(), problems.invalid.is_empty()) {
        (false, _) => Exit::Partial,
        (true, false) => Exit::Invalid,
        (true, true) => Exit::Success,
    })
}

fn ladder_command(args: &args::RunArgs, plan: &Plan, objective: &ladder::Objective) -> Result<Exit, Failure> {
    if plan.job.is_some() {
        return Err(anyhow!("--ladder supports only read/write workloads")).or_exit(Exit::Usage);
    }
    let mut progress = Progress::new();
    let result = ladder::find_max_rate(plan, objective, args.results.as_deref(), &mut progress);
    progress.clear();
    let mut result = result?;
    if let Some(dir) = &args.results
        && let Err(error) = crate::results::write_ladder(dir, &result.json)
    {
        eprintln!("loadgen: {}: {error}; the results were not saved completely", dir.display());
        result.is_partial = true;
    }
    if args.json {
        println!("{}", result.json);
    } else {
        print!("{}", result.text);
    }
    Ok(match (result.is_partial, result.invalid) {
        (true, _) => Exit::Partial,
        (false, true) => Exit::Invalid,
        (false, false) => Exit::Success,
    })
}

fn job_command(
    args: &args::RunArgs,
    plan: &Plan,
    job: crate::types::Job,
    ceiling: Option<crate::load::measurement::Ceiling>,
) -> Result<Exit, Failure> {
    if args.check || args.fault.fault_at.is_some() {
        return Err(anyhow!("this workload supports neither --check nor --fault-at")).or_exit(Exit::Usage);
    }
    let mut result = crate::jobs::run(plan, job)?;
    if let Some(ceiling) = ceiling {
        let client_bound = result.metrics.get("ops_per_s").and_then(serde_json::Value::as_f64);
        let client_bound =
            client_bound.is_some_and(|ops| ops > ceiling.ops_per_s * crate::load::ceiling::CLIENT_BOUND_FRACTION);
        result.metrics.insert("ceiling".into(), serde_json::json!(ceiling));
        result.metrics.insert("client_bound".into(), client_bound.into());
    }
    let json = crate::jobs::to_json(plan, &result);
    if let Some(dir) = &args.results
        && let Err(error) = crate::results::write_job(dir, &json, &result.latency)
    {
        let error = format!("{}: {error}; the results were not saved completely", dir.display());
        eprintln!("loadgen: {error}");
        result.problems.push(error);
    }
    if args.json {
        println!("{}", crate::jobs::to_json(plan, &result))
    } else {
        print!("{}", crate::jobs::to_text(plan, &result))
    }
    Ok(if result.problems.is_empty() { Exit::Success } else { Exit::Partial })
}

/// Concatenates the per-thread history files and verifies the result.
fn check_history(path: &Path, parts: &[PathBuf], keep_file: bool) -> Result<crate::check::verify::Report> {
    let context = || format!("cannot write the history {}", path.display());
    let mut merged = File::create(path).with_context(context)?;
    for part in parts {
        std::io::copy(&mut File::open(part).with_context(context)?, &mut merged).with_context(context)?;
        std::fs::remove_file(part).with_context(context)?;
    }
    let entries = crate::check::verify::load(path)?;
    if !keep_file {
        std::fs::remove_file(path).with_context(context)?;
    }
    Ok(crate::check::verify::verify(entries))
}

fn compare_command(args: &args::CompareArgs) -> Result<Exit, Failure> {
    let outcome = compare::compare(args)?;
    if args.json {
        println!("{}", outcome.json);
    } else {
        print!("{}", outcome.text);
    }
    Ok(outcome.exit)
}

fn verify_command(args: &args::VerifyArgs) -> Result<Exit, Failure> {
    let entries = crate::check::verify::load(&args.file).or_exit(Exit::Usage)?;
    let report = crate::check::verify::verify(entries);
    if args.json {
        println!("{}", serde_json::json!(report));
    } else {
        print!("{}", report.to_text());
    }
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
