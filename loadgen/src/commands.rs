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

use args::Command;

use crate::load::progress::Progress;
use crate::plan::Plan;
use crate::types::{Exit, Failure};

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
            let metrics =
                crate::sessions::run(&args).map_err(|error| Failure::new(Exit::Partial, error.to_string()))?;
            print!("{metrics}");
            Ok(Exit::Success)
        }
        Command::Abuse(args) => {
            let (args, _servers) = start_servers(*args, |args| (&mut args.place, &args.programs))?;
            abuse::run_command(&args)
        }
        Command::Null(args) => null_command(&args),
        Command::Part => {
            crate::load::subprocess::run_child().map_err(|error| Failure::new(Exit::Usage, error))?;
            Ok(Exit::Success)
        }
    }
}

fn run_command(args: args::RunArgs) -> Result<Exit, Failure> {
    let (args, _servers) = start_servers(args, |args| (&mut args.place, &args.programs))?;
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
    let cluster = crate::cluster::systems::RunningCluster::start(system, programs)
        .map_err(|error| Failure::new(Exit::CannotConnect, error))?;
    target.cluster = Some(cluster.cluster_file());
    Ok((args, Some(cluster)))
}

fn run_workload(args: &args::RunArgs) -> Result<Exit, Failure> {
    let plan = Plan::with_fault(&args.place, &args.load, &args.fault, args.check)
        .and_then(crate::load::run::choose_servers)
        .map_err(|error| Failure::new(Exit::Usage, error))?;
    if let Some(dir) = &args.results {
        crate::results::prepare_dir(dir).map_err(|error| Failure::new(Exit::Usage, error))?;
    }
    if let Some(objective) = &args.ladder {
        return ladder_command(args, &plan, objective);
    }
    let ceiling = crate::load::ceiling::measure(&plan, args.ceiling).map_err(Failure::from)?;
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
    let mut measurement = crate::load::run::Measurement { ceiling, ..measurement.map_err(Failure::from)? };
    let report = history.as_ref().and_then(|path| {
        let result = check_history(path, &measurement.history, args.history.is_some());
        // If the history cannot be loaded, report the measurements anyway, with a note.
        result.map_err(|error| measurement.notes.push(format!("the history was not checked: {error}"))).ok()
    });
    if let Some(dir) = &args.results {
        let json = crate::results::output::run_json(&plan, &measurement, report.as_ref());
        if let Err(error) = crate::results::write(dir, &plan, &measurement, &json) {
            let error = format!("{}: {error}; the printed figures were not saved completely", dir.display());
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
        return Err(Failure::new(Exit::Usage, "--ladder is for loads of reads and writes"));
    }
    let mut progress = Progress::new();
    let result = ladder::find_max_rate(plan, objective, args.results.as_deref(), &mut progress);
    progress.clear();
    let mut result = result.map_err(Failure::from)?;
    if let Some(dir) = &args.results
        && let Err(error) = crate::results::write_ladder(dir, &result.json)
    {
        eprintln!("loadgen: {}: {error}; the printed figures were not saved completely", dir.display());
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
    ceiling: Option<crate::load::ceiling::Ceiling>,
) -> Result<Exit, Failure> {
    if args.check || args.fault.fault_at.is_some() {
        return Err(Failure::new(Exit::Usage, "this workload takes neither --check nor --fault-at"));
    }
    let mut result = crate::jobs::run(plan, job).map_err(Failure::from)?;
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
        let error = format!("{}: {error}; the printed figures were not saved completely", dir.display());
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
fn check_history(path: &Path, parts: &[PathBuf], keep_file: bool) -> Result<crate::check::verify::Report, String> {
    let path_error = |error: std::io::Error| format!("{}: {error}", path.display());
    let mut merged = File::create(path).map_err(path_error)?;
    for part in parts {
        std::io::copy(&mut File::open(part).map_err(path_error)?, &mut merged).map_err(path_error)?;
        std::fs::remove_file(part).map_err(path_error)?;
    }
    let entries = crate::check::verify::load(path)?;
    if !keep_file {
        std::fs::remove_file(path).map_err(path_error)?;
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
    let entries = crate::check::verify::load(&args.file).map_err(|error| Failure::new(Exit::Usage, error))?;
    let report = crate::check::verify::verify(entries);
    if args.json {
        println!("{}", serde_json::json!(report));
    } else {
        print!("{}", report.to_text());
    }
    Ok(if report.passed() { Exit::Success } else { Exit::CheckFailed })
}

fn null_command(args: &args::NullArgs) -> Result<Exit, Failure> {
    let usage_error = |error: String| Failure::new(Exit::Usage, error);
    let address = crate::plan::resolve(&args.listen).map_err(usage_error)?;
    if args.protocol == crate::types::Protocol::Dns {
        let socket = UdpSocket::bind(address).map_err(|error| usage_error(format!("{address}: {error}")))?;
        println!("listening on {}", socket.local_addr().map_err(|error| usage_error(error.to_string()))?);
        return crate::null::dns::serve(&socket)
            .map(|()| Exit::Success)
            .map_err(|error| Failure::new(Exit::Partial, error.to_string()));
    }
    let listener = TcpListener::bind(address)
        .map_err(|error| usage_error(format!("{address}: {error}; pass another --listen")))?;
    let address = listener.local_addr().map_err(|error| usage_error(error.to_string()))?;
    println!("listening on {address}");
    let _ = std::io::stdout().flush();
    let stall = args.stall_at.zip(args.stall_ms).map(|(start_secs, duration_ms)| crate::null::Stall {
        start_after: Duration::from_secs_f64(start_secs),
        duration: Duration::from_millis(duration_ms),
    });
    crate::null::serve(args.protocol, listener, args.value_size, stall)
        .map_err(|error| Failure::new(Exit::Partial, error.to_string()))?;
    Ok(Exit::Success)
}
