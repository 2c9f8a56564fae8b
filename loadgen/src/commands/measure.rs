//! Runs one measurement, for `run`, `compare` and `suite`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};

use super::args::MeasureArgs;
use super::ladder;
use crate::check::verify;
use crate::jobs;
use crate::load::measurement::{Ceiling, Measurement};
use crate::load::observer::RunObserver;
use crate::load::progress::Progress;
use crate::load::{ceiling, run};
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::results::{self, output};
use crate::types::{Exit, Failure, Job, OrExit};

pub struct Outcome {
    pub json: Value,
    pub text: String,
    pub exit: Exit,
}

/// Calls `write` with the results directory, if there is one. If `write` fails, prints an error
/// message and also returns it.
pub fn save_results(
    dir: Option<&Path>,
    write: impl FnOnce(&Path) -> io::Result<()>,
) -> Option<String> {
    let dir = dir?;
    let error = write(dir).err()?;
    let message = format!("{}: {error}; the results were not saved completely", dir.display());
    eprintln!("loadgen: {message}");
    Some(message)
}

pub fn measure(
    target: &TargetArgs,
    args: &MeasureArgs,
    dir: Option<&Path>,
) -> Result<Outcome, Failure> {
    measure_with(target, args, dir, &mut Progress::new())
}

/// Like `measure`, with another observer for a plain load.
pub fn measure_with(
    target: &TargetArgs,
    args: &MeasureArgs,
    dir: Option<&Path>,
    observer: &mut dyn RunObserver,
) -> Result<Outcome, Failure> {
    let plan = Plan::from_run_args(target, &args.load_args(), &args.fault, args.check);
    let plan = plan.and_then(run::choose_servers).or_exit(Exit::Usage)?;
    if let Some(dir) = dir {
        results::prepare_dir(dir).or_exit(Exit::Usage)?;
    }
    if let Some(objective) = &args.ladder {
        return run_ladder(dir, &plan, objective);
    }
    let ceiling = ceiling::measure(&plan, args.ceiling)?;
    if let Some(job) = plan.job {
        if args.check || args.fault.fault_at.is_some() {
            return Err(anyhow!("this workload supports neither --check nor --fault-at"))
                .or_exit(Exit::Usage);
        }
        return run_job(dir, &plan, job, ceiling);
    }
    let temp_dir = (args.check && args.history.is_none())
        .then(tempfile::tempdir)
        .transpose()
        .or_exit(Exit::Usage)?;
    let history_path =
        args.history.clone().or(temp_dir.as_ref().map(|dir| dir.path().join("history.jsonl")));
    let mut measurement =
        Measurement { ceiling, ..run::run(&plan, history_path.as_deref(), observer)? };
    let report = history_path.as_ref().and_then(|path| {
        let result = match measurement.workers.iter().find(|worker| worker.failure.is_some()) {
            Some(worker) => Err(anyhow!("the part from {} is incomplete", worker.host)),
            None => check_history(path, &measurement.history_files),
        };
        // If the history cannot be loaded, report the measurements anyway, with a note.
        result
            .map_err(|error| {
                measurement.notes.push(format!("the history was not checked: {error:#}"))
            })
            .ok()
    });
    let json = output::run_json(&plan, &measurement, report.as_ref());
    let save_error = save_results(dir, |dir| results::write(dir, &plan, &measurement, &json));
    // Build the JSON again, so that the printed result includes any error from saving it.
    measurement.notes.extend(save_error);
    let json = output::run_json(&plan, &measurement, report.as_ref());
    let text = output::format_table(&plan, &measurement, report.as_ref());
    let has_failed = report.is_some_and(|report| !report.passed());
    let exit = if has_failed {
        Exit::CheckFailed
    } else {
        output::find_problems(&plan, &measurement).exit_code()
    };
    Ok(Outcome { json, text, exit })
}

fn run_ladder(
    dir: Option<&Path>,
    plan: &Plan,
    objective: &ladder::Objective,
) -> Result<Outcome, Failure> {
    if plan.job.is_some() {
        return Err(anyhow!("--ladder supports only read/write workloads")).or_exit(Exit::Usage);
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
        let rate = result.metrics.get("ops_per_s").and_then(Value::as_f64);
        let is_client_bound =
            rate.is_some_and(|rate| rate > ceiling.ops_per_s * ceiling::CLIENT_BOUND_FRACTION);
        result.metrics.insert("ceiling".into(), json!(ceiling));
        result.metrics.insert("client_bound".into(), is_client_bound.into());
    }
    let json = jobs::to_json(plan, &result);
    result
        .problems
        .extend(save_results(dir, |dir| results::write_job(dir, &json, &result.latency)));
    let exit = Exit::for_run(!result.problems.is_empty(), false);
    Ok(Outcome { json: jobs::to_json(plan, &result), text: jobs::to_text(plan, &result), exit })
}

/// Concatenates the per-thread history files `part_paths` into `path`, and verifies the whole
/// history.
fn check_history(path: &Path, part_paths: &[PathBuf]) -> Result<verify::Report> {
    let error_context = || format!("cannot write the history {}", path.display());
    let mut merged_file = File::create(path).with_context(error_context)?;
    for part in part_paths {
        io::copy(&mut File::open(part).with_context(error_context)?, &mut merged_file)
            .with_context(error_context)?;
        std::fs::remove_file(part).with_context(error_context)?;
    }
    Ok(verify::verify(verify::load(path)?))
}
