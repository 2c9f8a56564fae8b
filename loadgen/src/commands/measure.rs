//! Runs one measurement, for `run`, `compare` and `suite`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use serde_json::json;

use super::args::MeasureArgs;
use super::outcome::save_results;
use super::{ladder, repeat};
use crate::check::verify;
use crate::commands::outcome::Outcome;
use crate::hosts::inventory::LoadHosts;
use crate::jobs;
use crate::load::measurement::{Ceiling, Measurement};
use crate::load::observer::RunObserver;
use crate::load::progress::Progress;
use crate::load::{ceiling, run};
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::results;
use crate::results::output::run_json;
use crate::results::problems::find_problems;
use crate::results::text::format_table;
use crate::types::{Exit, Failure, Job, OrExit};

pub fn measure(
    target: &TargetArgs,
    args: &MeasureArgs,
    dir: Option<&Path>,
) -> Result<Outcome, Failure> {
    repeat::measure(target, args, dir, |args| {
        measure_window(target, args, dir, &mut Progress::new())
    })
}

/// Measures once, even with `--repeatable`. The observer follows a plain load.
pub fn measure_window(
    target: &TargetArgs,
    args: &MeasureArgs,
    dir: Option<&Path>,
    observer: &mut dyn RunObserver,
) -> Result<Outcome, Failure> {
    let plan = args.plan(target)?;
    if let Some(dir) = dir {
        results::prepare_dir(dir).or_exit(Exit::Usage)?;
    }

    if let Some(objective) = &args.ladder {
        return run_ladder(dir, &plan, objective);
    }
    if plan.replay().is_some() && args.ceiling > 0 {
        return Err(anyhow!("--ceiling and --trace cannot be combined")).or_exit(Exit::Usage);
    }
    let ceiling = ceiling::measure(&plan, args.ceiling)?;
    match plan.job() {
        Some(_) if args.check || args.fault.fault_at.is_some() => {
            Err(anyhow!("this workload supports neither --check nor --fault-at"))
                .or_exit(Exit::Usage)
        }
        Some(job) => {
            warn_about_unused_hosts(target, job);
            run_job(dir, &plan, job, ceiling)
        }
        None => run_load(dir, &plan, args, ceiling, observer),
    }
}

fn warn_about_unused_hosts(target: &TargetArgs, job: Job) {
    match &target.load_hosts {
        LoadHosts::Listed(_) if job.needs_coordinator() => {
            eprintln!("loadgen: this workload runs on this machine instead of the load hosts")
        }
        LoadHosts::Listed(hosts) if hosts.len() > 1 => {
            eprintln!("loadgen: this workload is scripted, so it runs on {} alone", hosts[0].name)
        }
        _ => {}
    }
}

fn run_load(
    dir: Option<&Path>,
    plan: &Plan,
    args: &MeasureArgs,
    ceiling: Option<Ceiling>,
    observer: &mut dyn RunObserver,
) -> Result<Outcome, Failure> {
    let needs_temp_dir = args.check && args.history.is_none();
    let temp_dir = needs_temp_dir.then(tempfile::tempdir).transpose().or_exit(Exit::Usage)?;
    let temp_path = temp_dir.as_ref().map(|dir| dir.path().join("history.jsonl"));
    let history_path = args.history.clone().or(temp_path);

    let mut measurement = run::run(plan, history_path.as_deref(), observer)?;
    measurement.ceiling = ceiling;

    // If the history cannot be loaded, report the measurements anyway, with a note.
    let report = history_path.map(|path| check_history(&path, &measurement)).transpose();
    let report = report.unwrap_or_else(|error| {
        measurement.incidents.add_note(format!("the history was not checked: {error:#}"));
        None
    });

    let json = run_json(plan, &measurement, report.as_ref());
    if let Some(error) = save_results(dir, |dir| results::write(dir, plan, &measurement, &json)) {
        measurement.incidents.add_note(error);
    }

    // Build the JSON again, so that the printed result includes any error from saving it.
    let json = run_json(plan, &measurement, report.as_ref());
    let text = format_table(plan, &measurement, report.as_ref());
    let exit = match report {
        Some(report) if !report.passed() => Exit::CheckFailed,
        _ => find_problems(plan, &measurement).exit_code(),
    };
    Ok(Outcome { json, text, exit })
}

fn run_ladder(
    dir: Option<&Path>,
    plan: &Plan,
    objective: &ladder::Objective,
) -> Result<Outcome, Failure> {
    if plan.job().is_some() {
        return Err(anyhow!("--ladder does not support scripted workloads")).or_exit(Exit::Usage);
    }

    let result = ladder::find_max_rate(plan, objective, dir, &mut Progress::new())?;
    let save_error = save_results(dir, |dir| results::write_result(dir, &result.json));
    Ok(Outcome { exit: if save_error.is_some() { Exit::Partial } else { result.exit }, ..result })
}

fn run_job(
    dir: Option<&Path>,
    plan: &Plan,
    job: Job,
    ceiling: Option<Ceiling>,
) -> Result<Outcome, Failure> {
    let mut result = jobs::run(plan, job)?;
    if let Some(ceiling) = ceiling {
        let rate = result.metrics.number("ops_per_s");
        let is_client_bound =
            rate.is_some_and(|rate| rate > ceiling.ops_per_s * ceiling::CLIENT_BOUND_FRACTION);
        result.metrics.set("ceiling", json!(ceiling));
        result.metrics.set("client_bound", is_client_bound);
    }

    let json = result.to_json(plan);
    let save_error = save_results(dir, |dir| results::write_job(dir, &json, &result.latency));
    result.problems.extend(save_error);

    let exit = Exit::for_run(!result.problems.is_empty(), false);
    Ok(Outcome { json: result.to_json(plan), text: result.to_text(plan), exit })
}

/// Concatenates the threads' history files into `path`, and verifies the whole history.
fn check_history(path: &Path, measurement: &Measurement) -> Result<verify::Report> {
    if let Some(worker) = measurement.workers.iter().find(|worker| worker.failure.is_some()) {
        bail!("the part from {} is incomplete", worker.host);
    }

    concatenate(&measurement.history_files, path)
        .with_context(|| format!("cannot write the history {}", path.display()))?;
    Ok(verify::verify(verify::load(path)?))
}

/// Moves the contents of `parts` into one new file.
fn concatenate(parts: &[PathBuf], path: &Path) -> io::Result<()> {
    let mut merged_file = File::create(path)?;
    for part in parts {
        io::copy(&mut File::open(part)?, &mut merged_file)?;
        std::fs::remove_file(part)?;
    }
    Ok(())
}
