//! The commands, and how each of them ends.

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
use crate::words::{Exit, Failure};

pub fn main(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Run(args) => run_command(*args),
        Command::List => {
            print!("{}", crate::plan::workload::list());
            Ok(Exit::Done)
        }
        Command::Compare(args) => compare_command(&args),
        Command::Report(args) => crate::results::report::command(&args),
        Command::Env(args) => {
            println!("{:#}", crate::cluster::env::json(&args.data));
            Ok(Exit::Done)
        }
        Command::Verify(args) => verify_command(&args),
        Command::Idle(args) => {
            let figures = crate::sessions::run(&args)
                .map_err(|error| Failure::new(Exit::Partial, error.to_string()))?;
            print!("{figures}");
            Ok(Exit::Done)
        }
        Command::Abuse(args) => {
            let (args, _servers) = started(*args, |args| (&mut args.place, &args.programs))?;
            abuse::command(&args)
        }
        Command::Null(args) => null_command(&args),
        Command::Part => {
            crate::load::part::obey().map_err(|why| Failure::new(Exit::Usage, why))?;
            Ok(Exit::Done)
        }
    }
}

fn run_command(args: args::Run) -> Result<Exit, Failure> {
    let (args, _servers) = started(args, |args| (&mut args.place, &args.programs))?;
    run_there(&args)
}

/// Starts the servers if a system is given by name, and no cluster or server. They stop when the second value is dropped.
fn started<A>(
    mut args: A,
    place: impl Fn(&mut A) -> (&mut crate::plan::args::Place, &crate::cluster::systems::Where),
) -> Result<(A, Option<crate::cluster::systems::Running>), Failure> {
    let (at, programs) = place(&mut args);
    let (Some(system), None, true) = (at.system, &at.cluster, at.servers.is_empty()) else {
        return Ok((args, None));
    };
    let running = crate::cluster::systems::Running::start(system, programs)
        .map_err(|why| Failure::new(Exit::CannotConnect, why))?;
    at.cluster = Some(running.cluster());
    Ok((args, Some(running)))
}

fn run_there(args: &args::Run) -> Result<Exit, Failure> {
    let plan = Plan::with_fault(&args.place, &args.load, &args.fault, args.check)
        .and_then(crate::load::run::choose_servers)
        .map_err(|why| Failure::new(Exit::Usage, why))?;
    if let Some(dir) = &args.results {
        crate::results::claim(dir).map_err(|why| Failure::new(Exit::Usage, why))?;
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
    let measured = crate::load::run::run(&plan, history.as_ref(), &mut progress);
    progress.clear();
    let mut measured = crate::load::run::Measured { ceiling, ..measured.map_err(Failure::from)? };
    let report = history.as_ref().and_then(|path| {
        let checked = check_history(path, &measured.history, args.history.is_some());
        // The figures are still reported, with a note that the history was not checked.
        checked.map_err(|why| measured.notes.push(format!("the history was not checked: {why}"))).ok()
    });
    if let Some(dir) = &args.results {
        let json = crate::results::output::json(&plan, &measured, report.as_ref());
        if let Err(error) = crate::results::write(dir, &plan, &measured, &json) {
            let why = format!("{}: {error}; the printed figures were not saved completely", dir.display());
            eprintln!("loadgen: {why}");
            measured.notes.push(why);
        }
    }
    if args.json {
        println!("{}", crate::results::output::json(&plan, &measured, report.as_ref()));
    } else {
        print!("{}", crate::results::output::table(&plan, &measured, report.as_ref()));
    }
    if report.is_some_and(|report| !report.passed()) {
        return Ok(Exit::CheckFailed);
    }
    let faults = crate::results::output::faults(&plan, &measured);
    Ok(match (faults.partial.is_empty(), faults.invalid.is_empty()) {
        (false, _) => Exit::Partial,
        (true, false) => Exit::Invalid,
        (true, true) => Exit::Done,
    })
}

fn ladder_command(args: &args::Run, plan: &Plan, objective: &ladder::Objective) -> Result<Exit, Failure> {
    if plan.job.is_some() {
        return Err(Failure::new(Exit::Usage, "--ladder is for loads of reads and writes"));
    }
    let mut progress = Progress::new();
    let climbed = ladder::climb(plan, objective, args.results.as_deref(), &mut progress);
    progress.clear();
    let mut climbed = climbed.map_err(Failure::from)?;
    if let Some(dir) = &args.results
        && let Err(error) = crate::results::write_ladder(dir, &climbed.json)
    {
        eprintln!("loadgen: {}: {error}; the printed figures were not saved completely", dir.display());
        climbed.partial = true;
    }
    if args.json {
        println!("{}", climbed.json);
    } else {
        print!("{}", climbed.text);
    }
    Ok(match (climbed.partial, climbed.invalid) {
        (true, _) => Exit::Partial,
        (false, true) => Exit::Invalid,
        (false, false) => Exit::Done,
    })
}

fn job_command(
    args: &args::Run,
    plan: &Plan,
    job: crate::words::Job,
    ceiling: Option<crate::load::ceiling::Ceiling>,
) -> Result<Exit, Failure> {
    if args.check || args.fault.fault_at.is_some() {
        return Err(Failure::new(Exit::Usage, "this workload takes neither --check nor --fault-at"));
    }
    let mut ended = crate::jobs::run(plan, job).map_err(Failure::from)?;
    if let Some(ceiling) = ceiling {
        let bound = ended.figures.get("ops_per_s").and_then(serde_json::Value::as_f64);
        let bound = bound.is_some_and(|ops| ops > ceiling.ops_per_s * crate::load::ceiling::SHARE_MAX);
        ended.figures.insert("ceiling".into(), serde_json::json!(ceiling));
        ended.figures.insert("client_bound".into(), bound.into());
    }
    let json = crate::jobs::json(plan, &ended);
    if let Some(dir) = &args.results
        && let Err(error) = crate::results::write_job(dir, &json, &ended.latency)
    {
        let why = format!("{}: {error}; the printed figures were not saved completely", dir.display());
        eprintln!("loadgen: {why}");
        ended.partial.push(why);
    }
    if args.json {
        println!("{}", crate::jobs::json(plan, &ended))
    } else {
        print!("{}", crate::jobs::text(plan, &ended))
    }
    Ok(if ended.partial.is_empty() { Exit::Done } else { Exit::Partial })
}

/// Puts the threads' parts together and verifies the whole.
fn check_history(path: &Path, parts: &[PathBuf], keep: bool) -> Result<crate::check::verify::Report, String> {
    let local = |error: std::io::Error| format!("{}: {error}", path.display());
    let mut whole = File::create(path).map_err(local)?;
    for part in parts {
        std::io::copy(&mut File::open(part).map_err(local)?, &mut whole).map_err(local)?;
        std::fs::remove_file(part).map_err(local)?;
    }
    let lines = crate::check::verify::load(path)?;
    if !keep {
        std::fs::remove_file(path).map_err(local)?;
    }
    Ok(crate::check::verify::verify(lines))
}

fn compare_command(args: &args::Compare) -> Result<Exit, Failure> {
    let outcome = compare::compare(args)?;
    if args.json {
        println!("{}", outcome.json);
    } else {
        print!("{}", outcome.text);
    }
    Ok(outcome.exit)
}

fn verify_command(args: &args::Verify) -> Result<Exit, Failure> {
    let lines = crate::check::verify::load(&args.file).map_err(|why| Failure::new(Exit::Usage, why))?;
    let report = crate::check::verify::verify(lines);
    if args.json {
        println!("{}", serde_json::json!(report));
    } else {
        print!("{}", report.text());
    }
    Ok(if report.passed() { Exit::Done } else { Exit::CheckFailed })
}

fn null_command(args: &args::Null) -> Result<Exit, Failure> {
    let usage = |why: String| Failure::new(Exit::Usage, why);
    let address = crate::plan::resolve(&args.listen).map_err(usage)?;
    if args.protocol == crate::words::Protocol::Dns {
        let socket = UdpSocket::bind(address).map_err(|error| usage(format!("{address}: {error}")))?;
        println!("listening on {}", socket.local_addr().map_err(|error| usage(error.to_string()))?);
        return crate::null::dns::serve(&socket)
            .map(|()| Exit::Done)
            .map_err(|error| Failure::new(Exit::Partial, error.to_string()));
    }
    let listener = TcpListener::bind(address)
        .map_err(|error| usage(format!("{address}: {error}; pass another --listen")))?;
    let address = listener.local_addr().map_err(|error| usage(error.to_string()))?;
    println!("listening on {address}");
    let _ = std::io::stdout().flush();
    let stall = args.stall_at.zip(args.stall_ms).map(|(at, length)| crate::null::Stall {
        at: Duration::from_secs_f64(at),
        length: Duration::from_millis(length),
    });
    crate::null::serve(args.protocol, listener, args.value_size, stall)
        .map_err(|error| Failure::new(Exit::Partial, error.to_string()))?;
    Ok(Exit::Done)
}
