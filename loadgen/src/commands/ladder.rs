//! Finds the highest rate that meets a latency objective. A closed-loop run measures the maximum
//! throughput. A series of open-loop runs at increasing fractions of that throughput, the "ladder",
//! then gives the latency curve. Finally, a few bisection steps narrow the interval between the
//! highest passing rate and the failing rate above it.

use std::fmt::Write;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Result, anyhow};
use serde::Serialize;
use serde_json::{Value, json};

use super::measure::Outcome;
use crate::clock::MILLI;
use crate::load::error::RunError;
use crate::load::measurement::Measurement;
use crate::load::observer::RunObserver;
use crate::load::run;
use crate::plan::Plan;
use crate::results;
use crate::results::output;
use crate::types::{Exit, LADDER_FRACTIONS};

const BISECTION_STEPS: usize = 3;
const INVALID_REASON: &str = "the result depends on a step in which the client was too slow";

#[derive(Clone, Debug, Serialize)]
pub struct Objective {
    text: String,
    quantile: f64,
    #[serde(rename = "at_most_ns")]
    max_latency_ns: u64,
}

impl FromStr for Objective {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Objective> {
        let syntax_error =
            || anyhow!("{text:?} is not an objective such as p99<=5ms or max<=100ms");
        let (percentile, limit) = text.split_once("<=").ok_or_else(syntax_error)?;
        let quantile = match percentile.trim() {
            "max" => 1.0,
            percentile => {
                percentile
                    .strip_prefix('p')
                    .and_then(|text| text.parse::<f64>().ok())
                    .ok_or_else(syntax_error)?
                    / 100.0
            }
        };
        let limit = limit.trim();
        let digits = limit.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
        let unit_ns = match &limit[digits.len()..] {
            "us" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            _ => return Err(syntax_error()),
        };
        let limit_ns = digits.trim().parse::<f64>().map_err(|_| syntax_error())? * unit_ns;
        if !(0.0..=1.0).contains(&quantile) || limit_ns < 1e3 || !limit_ns.is_finite() {
            return Err(syntax_error());
        }
        Ok(Objective { text: text.replace(' ', ""), quantile, max_latency_ns: limit_ns as u64 })
    }
}

/// The result of one open-loop run at a fixed rate.
struct RateStep {
    rate: f64,
    json: Value,
    /// The reasons why this rate misses the objective. Empty if it meets the objective.
    misses: Vec<String>,
    is_invalid: bool,
}

pub fn find_max_rate(
    plan: &Plan,
    objective: &Objective,
    dir: Option<&Path>,
    observer: &mut dyn RunObserver,
) -> Result<Outcome, RunError> {
    let closed_loop_measurement = run::run(plan, None, observer)?;
    let max_rate = closed_loop_measurement.total.successes() as f64 * plan.batch as f64
        / closed_loop_measurement.secs;
    let mut partial_reasons = output::find_problems(plan, &closed_loop_measurement).partial_reasons;
    let closed_loop_json = output::run_json(plan, &closed_loop_measurement, None);
    let mut steps: Vec<RateStep> = Vec::new();
    let mut step_number = 0;
    let mut save_step =
        |plan: &Plan, measurement: &Measurement, json: &Value, name: &str| -> Option<String> {
            step_number += 1;
            let dir = dir?.join("steps").join(format!("{step_number:02}-{name}"));
            results::write(&dir, plan, measurement, json)
                .err()
                .map(|error| format!("{}: {error}", dir.display()))
        };
    partial_reasons.extend(save_step(plan, &closed_loop_measurement, &closed_loop_json, "closed"));
    let try_rate = |rate: f64| -> Option<bool> {
        if !partial_reasons.is_empty() || rate == 0.0 {
            return None;
        }
        let step_plan = Plan { rate, preload: false, ..plan.clone() };
        let measurement = match run::run(&step_plan, None, observer) {
            Ok(measurement) => measurement,
            Err(error) => {
                partial_reasons.push(format!("at {rate:.0}/s: {error}"));
                return None;
            }
        };
        let problems = output::find_problems(&step_plan, &measurement);
        let json = output::run_json(&step_plan, &measurement, None);
        partial_reasons.extend(save_step(&step_plan, &measurement, &json, &format!("{rate:.0}")));
        let should_stop = !measurement.notes.is_empty();
        partial_reasons.extend(problems.partial_reasons);
        let mut misses = Vec::new();
        let stats = measurement.total.combined();
        let latency = stats.latency.value_at_quantile(objective.quantile);
        if latency > objective.max_latency_ns {
            misses.push(format!("{:.2} ms", latency as f64 / MILLI as f64));
        }
        if stats.errors > 0 {
            misses.push(format!("{} errors", stats.errors));
        }
        let achieved_rate = stats.successes as f64 / measurement.secs;
        if achieved_rate
            < output::min_sustained_rate(rate, measurement.secs, objective.max_latency_ns)
        {
            misses.push(format!("{achieved_rate:.0}/s of {rate:.0}/s"));
        }
        let meets_objective = misses.is_empty();
        steps.push(RateStep {
            rate,
            json,
            misses,
            is_invalid: !problems.invalid_reasons.is_empty(),
        });
        (!should_stop).then_some(meets_objective)
    };
    let passing_rate = search(max_rate, try_rate);
    steps.sort_by(|a, b| a.rate.total_cmp(&b.rate));
    Ok(report(plan, objective, max_rate, passing_rate, steps, closed_loop_json, partial_reasons))
}

/// Returns the highest rate for which `try_rate` has returned true, or 0. A result of `None` ends
/// the search.
fn search(max_rate: f64, mut try_rate: impl FnMut(f64) -> Option<bool>) -> f64 {
    let mut passing_rate = 0.0;
    let mut failing_rate = None;
    for rate in LADDER_FRACTIONS.map(|fraction| round_rate(max_rate * fraction)) {
        match try_rate(rate) {
            // One stall of the machine can fail any step, so a success overrides the failure below
            // it.
            Some(true) => (passing_rate, failing_rate) = (rate, None),
            Some(false) if failing_rate.is_none() => failing_rate = Some(rate),
            Some(false) => break,
            None => return passing_rate,
        }
    }
    for _ in 0..BISECTION_STEPS {
        let rate = round_rate(f64::midpoint(passing_rate, failing_rate.unwrap_or(max_rate)));
        match try_rate(rate) {
            Some(true) => passing_rate = rate,
            Some(false) => failing_rate = Some(rate),
            None => break,
        }
    }
    passing_rate
}

/// Rounds a rate before it is tried, so that the reported rate equals the tested rate.
fn round_rate(rate: f64) -> f64 {
    (rate * 1000.0).round() / 1000.0
}

fn report(
    plan: &Plan,
    objective: &Objective,
    max_rate: f64,
    passing_rate: f64,
    steps: Vec<RateStep>,
    closed_loop_json: Value,
    partial_reasons: Vec<String>,
) -> Outcome {
    let mut text =
        format!("closed loop: {max_rate:.0} ops/s; open loops of {} s each:\n", plan.secs);
    let _ = writeln!(
        text,
        "{:>12} {:>12} {:>10} {:>10} {:>10}",
        "rate/s", "ops/s", "p50 us", "p99 us", "p99.9 us"
    );
    let mut steps_json = Vec::new();
    for step in &steps {
        let [rate, p50, p99, p999] = ["ops_per_s", "p50_us", "p99_us", "p999_us"]
            .map(|field| step.json[field].as_f64().unwrap_or(0.0));
        let verdict = match (step.misses.is_empty(), step.is_invalid) {
            (_, true) => {
                format!("INVALID: {}", step.json["invalid"][0].as_str().unwrap_or_default())
            }
            (true, _) => "met".into(),
            (false, _) => format!("missed: {}", step.misses.join(", ")),
        };
        let _ = writeln!(
            text,
            "{:>12.0} {rate:>12.0} {p50:>10.0} {p99:>10.0} {p999:>10.0}  {verdict}",
            step.rate
        );
        steps_json.push(
            json!({ "rate": step.rate, "kept": step.misses.is_empty(), "misses": step.misses,
            "result": step.json }),
        );
    }
    // A run in which loadgen itself was too slow invalidates the result only if the result depends
    // on that run.
    let is_invalid = steps.iter().any(|step| {
        step.is_invalid && step.rate <= passing_rate.max(max_rate * LADDER_FRACTIONS[0])
    });
    let best_rate = if passing_rate > 0.0 { output::round(passing_rate) } else { Value::Null };
    let _ = match passing_rate > 0.0 {
        true => {
            writeln!(text, "highest rate found that meets {}: {passing_rate:.0}/s", objective.text)
        }
        false => writeln!(text, "no tested rate meets {}", objective.text),
    };
    if is_invalid {
        let _ = writeln!(text, "INVALID: {INVALID_REASON}");
    }
    text += &output::format_reasons("PARTIAL", &partial_reasons);
    let invalid_reasons = Vec::from_iter(is_invalid.then_some(INVALID_REASON));
    let json = json!({
        "objective": objective, "closed_ops_per_s": output::round(max_rate), "within_per_s": best_rate,
        "invalid": invalid_reasons, "partial": partial_reasons, "steps": steps_json, "closed": closed_loop_json, "plan": plan,
    });
    Outcome { json, text, exit: Exit::for_run(!partial_reasons.is_empty(), is_invalid) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_step_does_not_decide_the_result() {
        for stalled_rate in [0.0, 100.0, 500.0] {
            assert_eq!(search(1000.0, |rate| Some(rate <= 760.0 && rate != stalled_rate)), 750.0);
        }
    }

    #[test]
    fn the_required_rate_allows_for_requests_in_flight_at_the_end() {
        let required_rate = |text: &str, secs| {
            let objective: Objective = text.parse().expect("an objective");
            output::min_sustained_rate(1000.0, secs, objective.max_latency_ns)
        };
        assert!((required_rate("p99<=5ms", 1.0) - 985.0).abs() < 1e-6);
        assert!((required_rate("p99<=5ms", 10.0) - 989.5).abs() < 1e-6);
        // Even a lax objective requires nearly the full rate.
        assert!((required_rate("p99<=5s", 1.0) - 940.0).abs() < 1e-6);
    }

    #[test]
    fn the_reported_rate_equals_the_tested_rate() {
        for rate in [12_345.0 * 0.7, 8_643.0 * 0.9625, 77_777.0 * 0.98125] {
            assert_eq!(output::round(round_rate(rate)).as_f64(), Some(round_rate(rate)));
        }
    }

    #[test]
    fn objectives_are_parsed() {
        let parse = |text: &str| {
            text.parse::<Objective>()
                .ok()
                .map(|objective| (objective.quantile, objective.max_latency_ns))
        };
        assert_eq!(parse("p99<=5ms"), Some((0.99, 5_000_000)));
        assert_eq!(parse("p99.9 <= 250us"), Some((0.9990000000000001, 250_000)));
        assert_eq!(parse("max<=1.5s"), Some((1.0, 1_500_000_000)));
        for text in ["p99", "p99<5ms", "p101<=5ms", "p99<=5", "p99<=0ms", "mean<=1ms"] {
            assert!(parse(text).is_none(), "{text}");
        }
    }
}
