//! Finds the highest rate that meets a latency objective. A closed-loop run measures the maximum
//! throughput. A series of open-loop runs at increasing fractions of that throughput, the "ladder",
//! then gives the latency curve. Finally, a few bisection steps narrow the interval between the
//! highest passing rate and the failing rate above it.
//!
//! A trace has no closed loop. Its ladder doubles the number of copies instead.

use std::fmt::Write;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Result, anyhow};
use serde::Serialize;
use serde_json::{Value, json};

use super::outcome::Outcome;
use crate::clock::MILLI;
use crate::load::error::RunError;
use crate::load::measurement::Measurement;
use crate::load::observer::RunObserver;
use crate::load::run;
use crate::plan::Plan;
use crate::plan::replay::Replay;
use crate::results;
use crate::results::metrics::round;
use crate::results::output::run_json;
use crate::results::problems::{find_problems, min_sustained_rate};
use crate::results::text::format_reasons;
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
        let parse = |(percentile, limit): (&str, &str)| {
            Some(Objective {
                text: text.replace(' ', ""),
                quantile: parse_quantile(percentile.trim())?,
                max_latency_ns: parse_latency(limit.trim())?,
            })
        };
        let objective = text.split_once("<=").and_then(parse);
        objective
            .ok_or_else(|| anyhow!("{text:?} is not an objective such as p99<=5ms or max<=100ms"))
    }
}

fn parse_quantile(text: &str) -> Option<f64> {
    let percent = if text == "max" { 100.0 } else { text.strip_prefix('p')?.parse().ok()? };
    (0.0..=100.0).contains(&percent).then_some(percent / 100.0)
}

/// Parses a time of at least a microsecond, and returns it in nanoseconds.
fn parse_latency(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit_ns = match &text[digits.len()..] {
        "us" => 1e3,
        "ms" => 1e6,
        "s" => 1e9,
        _ => return None,
    };

    let nanos = digits.trim().parse::<f64>().ok()? * unit_ns;
    (nanos >= 1e3 && nanos.is_finite()).then_some(nanos as u64)
}

impl Objective {
    /// Returns the reasons why a run at `rate` misses this objective.
    fn misses(&self, rate: f64, measurement: &Measurement) -> Vec<String> {
        let stats = measurement.ops.total().combined();
        let latency = stats.latency.value_at_quantile(self.quantile);
        let achieved_rate = stats.successes as f64 / measurement.secs;

        let mut misses = Vec::new();
        if latency > self.max_latency_ns {
            misses.push(format!("{:.2} ms", latency as f64 / MILLI as f64));
        }
        if stats.errors > 0 {
            misses.push(format!("{} errors", stats.errors));
        }
        if achieved_rate < min_sustained_rate(rate, measurement.secs, self.max_latency_ns) {
            misses.push(format!("{achieved_rate:.0}/s of {rate:.0}/s"));
        }
        misses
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

impl RateStep {
    fn to_json(&self) -> Value {
        json!({
            "rate": self.rate,
            "kept": self.misses.is_empty(),
            "misses": self.misses,
            "result": self.json,
        })
    }

    fn to_row(&self) -> String {
        let [ops, p50, p99, p999] = ["ops_per_s", "p50_us", "p99_us", "p999_us"]
            .map(|field| self.json[field].as_f64().unwrap_or(0.0));
        let verdict = if self.is_invalid {
            format!("INVALID: {}", self.json["invalid"][0].as_str().unwrap_or_default())
        } else if self.misses.is_empty() {
            "met".into()
        } else {
            format!("missed: {}", self.misses.join(", "))
        };

        let rate = self.rate;
        format!("{rate:>12.0} {ops:>12.0} {p50:>10.0} {p99:>10.0} {p999:>10.0}  {verdict}\n")
    }
}

/// The runs of one search so far.
struct Ladder<'a> {
    plan: &'a Plan,
    objective: &'a Objective,
    dir: Option<&'a Path>,
    run_count: usize,
    steps: Vec<RateStep>,
    partial_reasons: Vec<String>,
}

pub fn find_max_rate(
    plan: &Plan,
    objective: &Objective,
    dir: Option<&Path>,
    observer: &mut dyn RunObserver,
) -> Result<Outcome, RunError> {
    if let Some(replay) = plan.replay() {
        return Ok(find_max_copies(Ladder::new(plan, objective, dir), replay, observer));
    }

    let closed_loop = run::run(plan, None, observer)?;
    let max_rate = closed_loop.ops.total().successes() as f64 * plan.ops().batch_size() as f64
        / closed_loop.secs;

    let partial_reasons = find_problems(plan, &closed_loop).partial_reasons;
    let mut ladder = Ladder { partial_reasons, ..Ladder::new(plan, objective, dir) };
    let closed_loop_json = ladder.save("closed", plan, &closed_loop);

    let passing_rate = search(max_rate, |rate| ladder.try_rate(rate, observer));
    let mut outcome = ladder.report(&format!("closed loop: {max_rate:.0} ops/s"), passing_rate);
    outcome.json["closed_ops_per_s"] = round(max_rate);
    outcome.json["closed"] = closed_loop_json;
    Ok(outcome)
}

fn find_max_copies(
    mut ladder: Ladder<'_>,
    replay: &Replay,
    observer: &mut dyn RunObserver,
) -> Outcome {
    let copies_max = replay.copies_max(ladder.plan.clients().procs());
    let copies = search_copies(copies_max, |copies| {
        ladder.try_plan(&ladder.plan.with_replay(replay.with_copies(copies)), observer)
    });

    let passing = (copies > 0).then(|| replay.with_copies(copies));
    let heading = format!("copies of {} at speed {}", replay.name(), replay.speed());
    let mut outcome = ladder.report(&heading, passing.as_ref().map_or(0.0, Replay::rate));
    outcome.json["times_recorded"] = json!(passing.as_ref().map(|replay| round(replay.times())));
    outcome.json["is_lower_bound"] = json!(copies == copies_max);

    if let Some(passing) = passing {
        outcome.text += &format!("the recorded traffic fits {} times\n", round(passing.times()));
    }
    if copies == copies_max {
        outcome.text += "more copies would need too many connections; raise --speed to go on\n";
    }
    outcome
}

impl<'a> Ladder<'a> {
    fn new(plan: &'a Plan, objective: &'a Objective, dir: Option<&'a Path>) -> Ladder<'a> {
        Ladder {
            plan,
            objective,
            dir,
            run_count: 0,
            steps: Vec::new(),
            partial_reasons: Vec::new(),
        }
    }

    /// Writes the files of a run if there is a results directory, and returns the run's result.
    fn save(&mut self, name: &str, plan: &Plan, measurement: &Measurement) -> Value {
        let json = run_json(plan, measurement, None);
        self.run_count += 1;

        if let Some(dir) = self.dir {
            let dir = dir.join("steps").join(format!("{:02}-{name}", self.run_count));
            if let Err(error) = results::write(&dir, plan, measurement, &json) {
                self.partial_reasons.push(format!("{}: {error}", dir.display()));
            }
        }
        json
    }

    /// Returns whether an open loop at `rate` meets the objective, or `None` to end the search.
    fn try_rate(&mut self, rate: f64, observer: &mut dyn RunObserver) -> Option<bool> {
        if rate == 0.0 { None } else { self.try_plan(&self.plan.at_rate(rate), observer) }
    }

    fn try_plan(&mut self, plan: &Plan, observer: &mut dyn RunObserver) -> Option<bool> {
        if !self.partial_reasons.is_empty() {
            return None;
        }

        let rate = plan.schedule().rate();
        let measurement = match run::run(plan, None, observer) {
            Ok(measurement) => measurement,
            Err(error) => {
                self.partial_reasons.push(format!("at {rate:.0}/s: {error}"));
                return None;
            }
        };

        let json = self.save(&format!("{rate:.0}"), plan, &measurement);
        let problems = find_problems(plan, &measurement);
        self.partial_reasons.extend(problems.partial_reasons);

        let misses = self.objective.misses(rate, &measurement);
        let meets_objective = misses.is_empty();
        let is_invalid = !problems.invalid_reasons.is_empty();
        self.steps.push(RateStep { rate, json, misses, is_invalid });
        measurement.incidents.notes().is_empty().then_some(meets_objective)
    }

    fn report(mut self, heading: &str, passing_rate: f64) -> Outcome {
        let first_rate = self.steps.first().map_or(0.0, |step| step.rate);
        self.steps.sort_by(|a, b| a.rate.total_cmp(&b.rate));

        // A run in which loadgen itself was too slow invalidates the result only if the result
        // depends on that run.
        let deciding_rate = passing_rate.max(first_rate);
        let is_invalid =
            self.steps.iter().any(|step| step.is_invalid && step.rate <= deciding_rate);
        let invalid_reasons = Vec::from_iter(is_invalid.then(|| INVALID_REASON.to_string()));

        let text = self.format_table(heading, passing_rate)
            + &format_reasons("INVALID", &invalid_reasons)
            + &format_reasons("PARTIAL", &self.partial_reasons);
        let json = json!({
            "objective": self.objective,
            "within_per_s": (passing_rate > 0.0).then(|| round(passing_rate)),
            "invalid": invalid_reasons,
            "partial": self.partial_reasons,
            "steps": Vec::from_iter(self.steps.iter().map(RateStep::to_json)),
            "plan": self.plan,
        });
        Outcome { json, text, exit: Exit::for_run(!self.partial_reasons.is_empty(), is_invalid) }
    }

    fn format_table(&self, heading: &str, passing_rate: f64) -> String {
        let secs = self.plan.schedule().secs();
        let mut text = format!("{heading}; open loops of {secs} s each:\n");
        let _ = writeln!(
            text,
            "{:>12} {:>12} {:>10} {:>10} {:>10}",
            "rate/s", "ops/s", "p50 us", "p99 us", "p99.9 us"
        );
        text.extend(self.steps.iter().map(RateStep::to_row));

        let objective = &self.objective.text;
        if passing_rate > 0.0 {
            text + &format!("highest rate found that meets {objective}: {passing_rate:.0}/s\n")
        } else {
            text + &format!("no tested rate meets {objective}\n")
        }
    }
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

/// Like `search`, for a number of copies up to `copies_max`.
fn search_copies(copies_max: usize, mut try_copies: impl FnMut(usize) -> Option<bool>) -> usize {
    let mut passing = 0;
    let mut failing = None;
    let doubled = |copies: &usize| (*copies < copies_max).then(|| copies_max.min(2 * copies));
    for copies in std::iter::successors(Some(1), doubled) {
        match try_copies(copies) {
            Some(true) => (passing, failing) = (copies, None),
            Some(false) if failing.is_none() => failing = Some(copies),
            Some(false) => break,
            None => return passing,
        }
    }

    let mut failing = failing.unwrap_or(passing);
    for _ in 0..BISECTION_STEPS {
        let copies = usize::midpoint(passing, failing);
        match (copies > passing).then(|| try_copies(copies)).flatten() {
            Some(true) => passing = copies,
            Some(false) => failing = copies,
            None => break,
        }
    }
    passing
}

/// Rounds a rate before it is tried, so that the reported rate equals the tested rate.
fn round_rate(rate: f64) -> f64 {
    (rate * 1000.0).round() / 1000.0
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
            min_sustained_rate(1000.0, secs, objective.max_latency_ns)
        };
        assert!((required_rate("p99<=5ms", 1.0) - 985.0).abs() < 1e-6);
        assert!((required_rate("p99<=5ms", 10.0) - 989.5).abs() < 1e-6);
        // Even a lax objective requires nearly the full rate.
        assert!((required_rate("p99<=5s", 1.0) - 940.0).abs() < 1e-6);
    }

    #[test]
    fn the_reported_rate_equals_the_tested_rate() {
        for rate in [12_345.0 * 0.7, 8_643.0 * 0.9625, 77_777.0 * 0.98125] {
            assert_eq!(round(round_rate(rate)).as_f64(), Some(round_rate(rate)));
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
