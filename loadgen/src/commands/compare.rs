//! Compares two systems, A and B, in interleaved runs (A B B A). Each pair of runs gives a ratio A/B per metric. The result is
//! the median ratio, with a bootstrap confidence interval. An interval that includes 1 means "no difference". A system that
//! loadgen starts gets empty data directories for every run.

mod folder;

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use clap::ValueEnum;
use quorate_base::Rng;
use serde_json::{Value, json};

use super::args::CompareArgs;
use crate::cluster::systems::{ProgramPaths, RunningCluster, System};
use crate::load::progress::Progress;
use crate::load::run;
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::results;
use crate::results::output;
use crate::results::report::NOISE_ROUNDS;
use crate::types::{Exit, Failure, Job, OrExit, Protocol};

const RESAMPLE_COUNT: usize = 10_000;
/// The minimum number of pairs for a meaningful bootstrap interval.
const PAIRS_MIN: usize = 5;
const JVM_WARMUP_SECS: u64 = 10;

/// The compared metrics. Each has `Some(true)` if a higher value is better, `Some(false)` if a lower value is better, and `None`
/// if it is reported without a verdict.
const METRICS: [(&str, Option<bool>); 14] = [
    ("ops_per_s", Some(true)),
    ("p50_us", Some(false)),
    ("p99_us", Some(false)),
    ("p999_us", Some(false)),
    ("max_gap_ms", Some(false)),
    ("events_per_s", Some(true)),
    ("last_ms", Some(false)),
    ("gone_after_due_ms", Some(false)),
    ("server_cpu_us_per_op", Some(false)),
    ("client_cpu_us_per_op", None),
    ("server_rss_mb", Some(false)),
    ("disk_bytes_per_op", Some(false)),
    ("wire_bytes_per_op", None),
    ("flushes_per_s", None),
];

/// One of the two compared systems. loadgen either starts it for each run or uses a running cluster.
#[derive(Clone, Debug)]
enum Side {
    Managed(System, ProgramPaths),
    Existing(Protocol, String),
}

impl Side {
    fn parse(text: &str, paths: &ProgramPaths) -> Result<Side> {
        let (name, program) = text.split_once('@').map_or((text, None), |(name, path)| (name, Some(path)));
        if let Ok(system) = System::from_str(name, true) {
            if let Some(missing_path) = program.filter(|path| !Path::new(path).exists()) {
                bail!("{missing_path:?} does not exist; write the path of the program after {name}@");
            }
            return Ok(Side::Managed(system, ProgramPaths { program: program.map(PathBuf::from), ..paths.clone() }));
        }
        let (target, cluster) = text.split_once('=').with_context(|| {
            format!(
                "{text:?} is not SYSTEM, SYSTEM@PROGRAM or TARGET=CLUSTER.json; \
                 `loadgen compare --help` lists the systems"
            )
        })?;
        let target = Protocol::from_str(target, true).map_err(|_| anyhow!("{target} is not a known protocol"))?;
        Ok(Side::Existing(target, cluster.into()))
    }

    fn name(&self) -> &'static str {
        match self {
            Side::Managed(system, _) => system.name(),
            Side::Existing(target, _) => target.name(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ratio {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

impl Ratio {
    /// Computes the median of the per-pair ratios and its 95% bootstrap confidence interval.
    pub fn bootstrap(ratios: &[f64], seed: u64) -> Option<Ratio> {
        if ratios.is_empty() {
            return None;
        }
        let mut rng = Rng::new(seed);
        let mut medians: Vec<f64> = (0..RESAMPLE_COUNT)
            .map(|_| median(&mut (0..ratios.len()).map(|_| *rng.pick(ratios)).collect::<Vec<_>>()))
            .collect();
        medians.sort_by(f64::total_cmp);
        let quantile = |fraction: f64| medians[((RESAMPLE_COUNT - 1) as f64 * fraction) as usize];
        Some(Ratio { median: median(&mut ratios.to_vec()), low: quantile(0.025), high: quantile(0.975) })
    }

    pub fn is_significant(&self) -> bool {
        self.low > 1.0 || self.high < 1.0
    }
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 }
}

/// Returns the order of the two runs in each pair, where `true` stands for system A. The order alternates, so that a gradual
/// change in the machine's speed favours neither system.
pub fn run_order(pairs: usize) -> Vec<[bool; 2]> {
    (0..pairs).map(|pair| if pair % 2 == 0 { [true, false] } else { [false, true] }).collect()
}

pub fn run_command(args: &CompareArgs) -> Result<Exit, Failure> {
    let parse_side = |text: &str| Side::parse(text, &args.programs).or_exit(Exit::Usage);
    let (a, b) = (parse_side(&args.a)?, parse_side(&args.b)?);
    let folder = args.results.as_deref().map(|dir| folder::open(dir, args, &a, &b)).transpose().or_exit(Exit::Usage)?;
    let run_dir = |side: usize, round: &str| folder.as_ref().map(|folder| folder.run_dir(side, round));
    let (mut pairs, mut noise_pair, mut exit, mut abort_reason) = (Vec::new(), None, Exit::Success, None);
    let mut run_pairs = || -> Result<(), Failure> {
        for (index, order) in run_order(args.pairs).into_iter().enumerate() {
            let (mut result_a, mut result_b) = (Value::Null, Value::Null);
            for is_a in order {
                let results_dir = run_dir(usize::from(!is_a), &(index + 1).to_string());
                let result = run_once(args, if is_a { &a } else { &b }, results_dir, &mut exit)?;
                if is_a { result_a = result } else { result_b = result }
            }
            pairs.push((result_a, result_b));
        }
        if !args.no_noise {
            // Run A twice more to estimate the noise.
            let mut run_a = |round| run_once(args, &a, run_dir(0, round), &mut exit);
            noise_pair = Some((run_a(NOISE_ROUNDS[0])?, run_a(NOISE_ROUNDS[1])?));
        }
        Ok(())
    };
    if let Err(failure) = run_pairs() {
        if pairs.is_empty() {
            return Err(failure);
        }
        abort_reason = Some(format!("{:#}", failure.error));
        exit = Exit::Partial;
    }
    let (json, text) = report(args, &pairs, noise_pair.as_ref(), abort_reason, exit);
    if let Some(Err(error)) = folder.map(|folder| folder.write_verdicts(&json)) {
        eprintln!("loadgen: {error:#}; the results were not saved completely");
        exit = Exit::Partial;
    }
    super::print_result(args.json, &json, &text);
    Ok(exit)
}

/// Returns the warm-up time for both systems. If loadgen starts ZooKeeper for each run, the warm-up is long enough for the JVM's
/// JIT compiler.
fn warmup_secs(args: &CompareArgs) -> u64 {
    let needs_jit = |side| matches!(Side::parse(side, &args.programs), Ok(Side::Managed(System::Zookeeper, _)));
    if needs_jit(&args.a) || needs_jit(&args.b) { args.load.warmup.max(JVM_WARMUP_SECS) } else { args.load.warmup }
}

/// Runs the workload once against `side` and returns the result as JSON. Updates `exit` if the run is partial or invalid.
fn run_once(args: &CompareArgs, side: &Side, results_dir: Option<PathBuf>, exit: &mut Exit) -> Result<Value, Failure> {
    let (target, cluster, _running_cluster) = match side {
        Side::Managed(system, programs) => {
            let running_cluster =
                RunningCluster::start(*system, programs).context(system.name()).or_exit(Exit::CannotConnect)?;
            (system.protocol(), running_cluster.cluster_file(), Some(running_cluster))
        }
        Side::Existing(target, cluster) => (*target, cluster.into(), None),
    };
    let target_args = TargetArgs { target: Some(target), cluster: Some(cluster), ..TargetArgs::default() };
    let mut plan = Plan::from_args(&target_args, &args.load).and_then(run::choose_servers).or_exit(Exit::Usage)?;
    plan.warmup = warmup_secs(args);
    if let Some(job) = plan.job {
        return run_job(&plan, job, results_dir, exit);
    }
    let measurement = run::run(&plan, None, &mut Progress::new())?;
    match output::find_problems(&plan, &measurement).exit_code() {
        Exit::Partial => *exit = Exit::Partial,
        run_exit if *exit == Exit::Success => *exit = run_exit,
        _ => {}
    }
    let json = output::run_json(&plan, &measurement, None);
    if let Some(dir) = results_dir {
        results::write(&dir, &plan, &measurement, &json)
            .with_context(|| format!("cannot write to {}", dir.display()))
            .or_exit(Exit::Partial)?;
    }
    Ok(json)
}

/// Runs a scripted workload once and returns the result as JSON.
fn run_job(plan: &Plan, job: Job, results_dir: Option<PathBuf>, exit: &mut Exit) -> Result<Value, Failure> {
    if matches!(job, Job::Restart | Job::ReconnectStorm) {
        let error = anyhow!("compare does not support workloads that kill servers; use `loadgen run` for each system");
        return Err(error).or_exit(Exit::Usage);
    }
    let result = crate::jobs::run(plan, job)?;
    if !result.problems.is_empty() {
        *exit = Exit::Partial;
    }
    let json = crate::jobs::to_json(plan, &result);
    if let Some(dir) = results_dir {
        results::write_job(&dir, &json, &result.latency)
            .with_context(|| format!("cannot write to {}", dir.display()))
            .or_exit(Exit::Partial)?;
    }
    Ok(json)
}

/// Returns the comparison as JSON and as a text table.
fn report(
    args: &CompareArgs,
    pairs: &[(Value, Value)],
    noise: Option<&(Value, Value)>,
    abort_reason: Option<String>,
    exit: Exit,
) -> (Value, String) {
    let load = &args.load;
    let secs = if load.phases.is_empty() { load.secs } else { load.phases.iter().map(|phase| phase.secs).sum() };
    let mut text = format!(
        "A = {}, B = {}, {} pairs, A B B A; {}, windows of {secs} s after {} s\n",
        args.a,
        args.b,
        pairs.len(),
        load.workload.as_deref().unwrap_or("custom workload"),
        warmup_secs(args)
    );
    let _ = writeln!(
        text,
        "{:<22} {:>12} {:>12} {:>8} {:>17} {:>8}  verdict",
        "", "A median", "B median", "A/B", "95 % interval", "A/A"
    );
    let mut rows = Vec::new();
    for (metric, is_higher_better) in METRICS {
        let value_of = |result: &Value| result[metric].as_f64().filter(|value| *value > 0.0);
        let values: Vec<(f64, f64)> = pairs.iter().filter_map(|(a, b)| Some((value_of(a)?, value_of(b)?))).collect();
        let ratios: Vec<f64> = values.iter().map(|(a, b)| a / b).collect();
        let Some(ratio) = Ratio::bootstrap(&ratios, args.load.seed) else { continue };
        let noise_ratio = noise.and_then(|(a, b)| Some(value_of(a)? / value_of(b)?));
        // A difference counts as noise if two runs of the same system differ at least as much.
        let is_within_noise =
            noise_ratio.is_some_and(|noise_ratio| (ratio.median.ln()).abs() <= noise_ratio.ln().abs());
        let verdict = match is_higher_better {
            None => "",
            Some(_) if !ratio.is_significant() || is_within_noise => "no difference",
            Some(is_higher_better) if (ratio.median > 1.0) == is_higher_better => "A better",
            Some(_) => "B better",
        };
        let (mut values_a, mut values_b): (Vec<f64>, Vec<f64>) = values.into_iter().unzip();
        let _ = writeln!(
            text,
            "{metric:<22} {:>12.1} {:>12.1} {:>8.3} {:>8.3}-{:<8.3} {:>8}  {verdict}",
            median(&mut values_a),
            median(&mut values_b),
            ratio.median,
            ratio.low,
            ratio.high,
            noise_ratio.map_or("-".into(), |noise_ratio| format!("{noise_ratio:.3}"))
        );
        rows.push(json!({
            "figure": metric, "a": median(&mut values_a), "b": median(&mut values_b), "ratio": ratio.median,
            "low": ratio.low, "high": ratio.high, "ratios": ratios, "noise": noise_ratio, "verdict": verdict,
        }));
    }
    if pairs.len() < PAIRS_MIN {
        let _ = writeln!(
            text,
            "{} pairs: their interval is only the range of the ratios; run at least {PAIRS_MIN} for a confidence interval",
            pairs.len()
        );
    }
    let has_shortfall = |result: &Value| result["behind"].as_array().is_some_and(|list| !list.is_empty());
    if pairs.iter().any(|(a, b)| has_shortfall(a) || has_shortfall(b)) {
        text.push_str("BEHIND: a system did not sustain --rate, so its latencies reflect a growing queue\n");
    }
    if exit == Exit::Invalid || exit == Exit::Partial {
        text.push_str("Some runs are INVALID or PARTIAL; to see why, repeat them with `loadgen run`\n");
    }
    if let Some(error) = &abort_reason {
        let _ = writeln!(text, "PARTIAL: aborted after {} pairs: {error}", pairs.len());
    }
    let runs: Vec<Value> = pairs.iter().map(|(a, b)| json!({ "a": a, "b": b })).collect();
    let json = json!({
        "figures": rows, "pairs": runs, "invalid": exit == Exit::Invalid, "partial": abort_reason,
    });
    (json, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_order_alternates_between_pairs() {
        assert_eq!(run_order(3), [[true, false], [false, true], [true, false]]);
    }

    #[test]
    fn a_clear_difference_is_significant_and_noise_is_not() {
        let clear_ratio = Ratio::bootstrap(&[2.0, 2.1, 1.9, 2.05, 1.95], 1).expect("pairs");
        assert!(
            clear_ratio.is_significant()
                && clear_ratio.median == 2.0
                && clear_ratio.low >= 1.9
                && clear_ratio.high <= 2.1,
            "{clear_ratio:?}"
        );
        let noise = Ratio::bootstrap(&[0.9, 1.1, 1.02, 0.98, 1.0], 1).expect("pairs");
        assert!(!noise.is_significant(), "{noise:?}");
        assert_eq!(Ratio::bootstrap(&[], 1), None);
    }
}
