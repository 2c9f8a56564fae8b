//! Examines an expensive program in four steps. The first three use small sizes, and are cheap.
//!
//! 1. Remove what the cost does not depend on.
//! 2. Repeat single calls for new names, if that multiplies the cost.
//! 3. Shrink two sizes separately and together, to see whether the cost is their product.
//! 4. Enlarge the sizes while the cost is on course to break a rule.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use quorate_harness::fixture::MEMORY_BYTES;

use super::archive::Candidate;
use super::cost::{Cost, Metric, Rule};
use super::lab::{Lab, Mode, Outcome};
use super::program::{Dimension, Program, Step};
use super::report::Report;
use crate::cost::finding::Finding;

/// A simpler program must keep this share of the score.
const KEPT_SCORE_MIN: f64 = 0.7;
/// A program with more repetitions must have this many times the score.
const MULTIPLIED_SCORE_MIN: f64 = 3.0;
/// No further run begins once the enlargement of a program has taken this long.
const ENLARGEMENT_TIME_MAX: Duration = Duration::from_secs(12);
/// The test for a product divides sizes by this factor, and the search for limits multiplies by it.
const SIZE_FACTOR: f64 = 4.0;
/// While lengths grow, calls are repeated at most this many times.
const FEW_REPETITIONS: usize = 16;
const REPETITION_FACTOR: f64 = 3.0;
/// A cost counts as growing if a larger size multiplies it by this factor.
const GAIN_MIN: f64 = 1.5;
/// No protocol accepts a longer text or list.
const SIZE_MAX: usize = 4 << 20;
/// A program may send three times the node's memory budget, and take about this long.
const SENT_BYTES_MAX: usize = 3 * MEMORY_BYTES;
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(5);
/// Lengths stop growing at this time, which leaves room for more repetitions.
const LENGTHS_TIME_MAX: Duration = Duration::from_millis(200);

/// Two sizes that multiply a cost. They may be the same size.
#[derive(Clone, Copy)]
pub struct Product(pub Dimension, pub Dimension);

#[derive(Default)]
pub struct Examiner {
    /// The simplified programs that have been enlarged, by their calls and dimensions, and by the
    /// magnitude of their cost.
    enlarged: BTreeSet<String>,
    /// The calls of the large programs that the phases have followed.
    followed_by_phases: BTreeSet<String>,
}

impl Examiner {
    pub fn examine(
        &mut self,
        candidate: &Candidate,
        lab: &mut Lab,
        report: &mut Report,
    ) -> Result<()> {
        let metric = candidate.metric;
        let mut program = candidate.program.clone();
        program.remove_unused();

        let Some(mut sample) = Sample::of_measurable(&program, lab) else {
            let outcome = lab.run(&program, Mode::Judge);
            return report.judge(&program, &outcome, None, lab).map(drop);
        };
        if metric.score(&sample.cost) <= 1.0 {
            return Ok(());
        }

        sample.simplify(metric, lab);
        sample.multiply(candidate, lab);
        let dimensions = sample.program.dimensions();
        let proxy = if metric.is_memory() { Metric::PeakBytes } else { Metric::AllocatedBytes };
        let magnitude = proxy.per_byte(&sample.cost).max(1.0).log(4.0) as u32;
        let key = format!("{} {dimensions:?} {proxy:?} {magnitude}", sample.names);
        if !self.enlarged.insert(key) {
            return Ok(());
        }

        let product = sample.find_product(metric, lab);
        report.add_growth(&sample.names, &sample.program, &sample.cost, metric, product, lab)?;

        let deadline = lab.cpu_time() + ENLARGEMENT_TIME_MAX;
        let mut enlargement =
            Enlargement { lab, report, metric, product, deadline, has_finding: false };
        let program = enlargement.grow_lengths(&sample.program)?;
        let needs_phases = || self.followed_by_phases.insert(sample.names.clone());
        enlargement.grow_repetitions(program, needs_phases)
    }
}

/// A small program, and the cost of its last step.
struct Sample {
    program: Program,
    /// The names of all steps.
    names: String,
    cost: Cost,
}

impl Sample {
    fn of(program: &Program, lab: &mut Lab) -> Option<Sample> {
        Sample::from_outcome(program, &lab.run(program, Mode::Measure))
    }

    fn from_outcome(program: &Program, outcome: &Outcome) -> Option<Sample> {
        let cost = outcome.cost(program.steps.len() - 1)?.clone();
        Some(Sample { program: program.clone(), names: outcome.names(), cost })
    }

    /// Shrinks a program that takes too long. Returns `None` if that does not help, or if the node
    /// panics.
    fn of_measurable(program: &Program, lab: &mut Lab) -> Option<Sample> {
        let outcome = lab.run(program, Mode::Measure);
        if matches!(outcome.trials.last()?.crash, Some(Finding::Panic { .. })) {
            return None;
        }
        let shrink = || Sample::of(&program.scaled(&program.dimensions(), 1.0 / SIZE_FACTOR), lab);
        Sample::from_outcome(program, &outcome).or_else(shrink)
    }

    fn simplify(&mut self, metric: Metric, lab: &mut Lab) {
        // Noise only adds time, so a second measurement may be more accurate.
        let second_score = Sample::of(&self.program, lab).map(|other| metric.score(&other.cost));
        let mut score = metric.score(&self.cost).min(second_score.unwrap_or(f64::MAX));

        // A simplification that has failed once is not tried again.
        let mut failure_count = 0;
        while let Some(program) = self.program.simplifications().get(failure_count) {
            let is_as_expensive =
                |other: &Sample| metric.score(&other.cost) >= score * KEPT_SCORE_MIN;
            match Sample::of(program, lab).filter(is_as_expensive) {
                Some(simpler_sample) => {
                    *self = simpler_sample;
                    self.program.remove_unused();
                    if metric.is_memory() {
                        score = score.max(metric.score(&self.cost));
                    }
                }
                None => failure_count += 1,
            }
        }
    }

    fn multiply(&mut self, Candidate { metric, scale, .. }: &Candidate, lab: &mut Lab) {
        loop {
            let programs = self.program.multiplications(*scale);
            let samples = programs.iter().filter_map(|program| Sample::of(program, lab));
            let score = |sample: &Sample| metric.score(&sample.cost);
            let best = samples.max_by(|a, b| score(a).total_cmp(&score(b)));

            match best.filter(|best| score(best) >= score(self) * MULTIPLIED_SCORE_MIN) {
                Some(best) => *self = best,
                None => return,
            }
        }
    }

    /// Looks for two sizes of which the cost is the product, whereas the bytes of the last step are
    /// not.
    fn find_product(&self, metric: Metric, lab: &mut Lab) -> Option<Product> {
        let values = |cost: &Cost| [metric.amount(cost), cost.bytes.sent as f64];
        let mut shrink = |dimensions: &[Dimension]| {
            let program = self.program.scaled(dimensions, 1.0 / SIZE_FACTOR);
            Sample::of(&program, lab).map(|sample| values(&sample.cost))
        };

        let large = values(&self.cost);
        let dimensions = self.program.dimensions().into_iter();
        let mut factors: Vec<_> = dimensions
            .filter_map(|dimension| Some((dimension, shrink(&[dimension])?)))
            .filter(|(_, small)| small[0] * GAIN_MIN < large[0])
            .collect();
        factors.sort_by(|a, b| a.1[0].total_cmp(&b.1[0]));

        // Try the pairs of different sizes first, and then each size with itself.
        let count = factors.len();
        let pairs =
            (0..count).flat_map(|first| (first + 1..count).map(move |other| (first, other)));
        pairs.chain((0..count).map(|index| (index, index))).find_map(|(first, second)| {
            let (a, small_a) = factors[first];
            let (b, small_b) = factors[second];
            let both = shrink(&[a, b])?;
            let multiplies =
                |i: usize| is_product([large[i], small_a[i], small_b[i], both[i]], a == b);
            (multiplies(0) && !multiplies(1)).then_some(Product(a, b))
        })
    }
}

/// Judges the four corners of a factorial experiment: the amount with both sizes large, with the
/// first small, with the second small, and with both small. It uses only differences, so a constant
/// part has no influence.
fn is_product([large, small_a, small_b, both]: [f64; 4], is_same_size: bool) -> bool {
    // How much more the first size matters when the second is large. For a sum, this is 1. For a
    // product, it is `SIZE_FACTOR`. If two sizes must match, as do the numbers of parents and of
    // their children, it is far higher.
    let linear_ratio = if is_same_size { SIZE_FACTOR } else { 1.0 };
    let ratio = (large - small_a) / (small_b - both) / linear_ratio;
    (SIZE_FACTOR * 0.55..SIZE_FACTOR * 3.0).contains(&ratio)
}

struct Enlargement<'a> {
    lab: &'a mut Lab,
    report: &'a mut Report,
    metric: Metric,
    product: Option<Product>,
    /// In the CPU time of the lab.
    deadline: Duration,
    /// Whether a step has broken a rule that the metric predicts, so that nothing needs to grow.
    has_finding: bool,
}

impl Enlargement<'_> {
    fn run(&mut self, program: &Program) -> Result<Outcome> {
        let outcome = self.lab.run(program, Mode::Judge);
        let rules = self.report.judge(program, &outcome, self.product, self.lab)?;
        let final_rule = if self.metric.is_memory() { Rule::Memory } else { Rule::Turn };
        self.has_finding |= rules.contains(&final_rule);
        Ok(outcome)
    }

    fn should_stop(&self) -> bool {
        self.has_finding || self.lab.is_out_of_time() || self.lab.cpu_time() > self.deadline
    }

    /// Enlarges each size within the requests, while the node accepts them and the cost grows.
    fn grow_lengths(&mut self, program: &Program) -> Result<Program> {
        let (repetitions, lengths): (Vec<_>, Vec<_>) =
            program.dimensions().into_iter().partition(is_repetitions);
        if lengths.is_empty() {
            return Ok(program.clone());
        }

        let most = repetitions.iter().map(|dimension| program.size(*dimension)).max().unwrap_or(1);
        let mut program =
            program.scaled(&repetitions, (FEW_REPETITIONS as f64 / most as f64).min(1.0));
        let mut outcome = self.run(&program)?;

        // The sizes grow in turn, so that none of them uses up the limit of a request.
        let mut queue: Vec<_> = lengths.into_iter().map(|length| (length, SIZE_FACTOR)).collect();
        while let Some((dimension, factor)) = queue.pop() {
            let larger_program = program.scaled(&[dimension], factor);
            let is_too_large =
                larger_program.size(dimension) > SIZE_MAX || outcome.cpu_time > LENGTHS_TIME_MAX;
            if is_too_large || self.should_stop() {
                continue;
            }

            let larger_outcome = self.run(&larger_program)?;
            let gain = self.amount(&program, &larger_outcome) / self.amount(&program, &outcome);
            if is_accepted_alike(&outcome, &larger_outcome) && gain >= factor.powf(0.3) {
                program = larger_program;
                outcome = larger_outcome;
                queue.splice(..0, (factor == SIZE_FACTOR).then_some((dimension, factor)));
            } else if factor == SIZE_FACTOR {
                queue.insert(0, (dimension, 2.0));
            }
        }
        Ok(program)
    }

    fn amount(&self, program: &Program, outcome: &Outcome) -> f64 {
        outcome.cost(program.steps.len() - 1).map_or(0.0, |cost| self.metric.amount(cost))
    }

    /// Repeats all calls more often. The phases follow the first large program, if `needs_phases`
    /// agrees.
    fn grow_repetitions(
        &mut self,
        mut program: Program,
        mut needs_phases: impl FnMut() -> bool,
    ) -> Result<()> {
        let dimensions = repeatable_steps(&program);
        let last_index = program.steps.len() - 1;
        let mut phases: &[Step] = &[];
        let mut earlier: Option<(Cost, Duration)> = None;

        while !self.should_stop() {
            let outcome = self.run(&program.clone().followed_by(phases))?;
            let Some(cost) = outcome.cost(last_index).filter(|_| !dimensions.is_empty()) else {
                break;
            };
            let trials = &outcome.trials[..=last_index];
            let time: Duration = trials.iter().map(|trial| trial.cost.times.total).sum();

            let time_gain = earlier.as_ref().map_or(REPETITION_FACTOR, |(_, earlier_time)| {
                time.div_duration_f64(*earlier_time).max(REPETITION_FACTOR)
            });
            let sent_bytes = cost.bytes.sent + cost.bytes.sent_by_earlier_steps;
            let stages_left = (PROGRAM_TIME_MAX.div_duration_f64(time).log(time_gain))
                .min((SENT_BYTES_MAX as f64 / sent_bytes as f64).log(REPETITION_FACTOR));
            let is_promising = |(earlier_cost, _): &(Cost, Duration)| {
                self.is_promising(earlier_cost, cost, stages_left)
            };
            if stages_left < 0.4 || !earlier.as_ref().is_none_or(is_promising) {
                break;
            }

            let factor = REPETITION_FACTOR.powf(stages_left.min(1.0));
            let is_large =
                stages_left < 1.4 || cost.bytes.state as f64 * factor > MEMORY_BYTES as f64;
            let ends_with_call = matches!(program.steps[last_index], Step::Call(_));
            phases = if is_large && ends_with_call && needs_phases() { Step::PHASES } else { &[] };
            program = program.scaled(&dimensions, factor);
            earlier = Some((cost.clone(), time));
        }
        Ok(())
    }

    /// Whether the last step would break a rule within `stages_left` enlargements, if it went on
    /// growing as it did from `earlier` to `cost`.
    fn is_promising(&self, earlier: &Cost, cost: &Cost, stages_left: f64) -> bool {
        let will_break = |rule| {
            let utilization = self.lab.limits.utilization(rule, cost);
            let gain = utilization / self.lab.limits.utilization(rule, earlier);
            utilization <= 1.0 && gain >= GAIN_MIN && utilization * gain.powf(stages_left) > 1.0
        };
        if !self.metric.is_memory() {
            return [Rule::Turn, Rule::Charge].into_iter().any(will_break);
        }

        // Eviction keeps the heap level for a while, so only a state above the budget can show how
        // much memory it cannot free.
        let grows = self.metric.amount(cost) >= self.metric.amount(earlier) * GAIN_MIN;
        let state_grows = cost.bytes.state as f64 >= earlier.bytes.state as f64 * GAIN_MIN;
        grows || state_grows && cost.bytes.state < 2 * MEMORY_BYTES
    }
}

fn is_repetitions(dimension: &Dimension) -> bool {
    matches!(dimension, Dimension::Repetitions(_))
}

/// The calls that are repeated, and the earlier calls with long lists. If there are none, the last
/// call.
fn repeatable_steps(program: &Program) -> Vec<Dimension> {
    let last_index = program.steps.len() - 1;
    let mut steps: Vec<usize> = program
        .calls()
        .filter(|(index, call)| call.repetitions > 1 || call.width > 0 && *index < last_index)
        .map(|(index, _)| index)
        .collect();
    if steps.is_empty() {
        steps.extend(program.calls().last().map(|(index, _)| index));
    }
    steps.into_iter().map(Dimension::Repetitions).collect()
}

/// Whether the node has treated each step of a larger program as it did in the smaller one.
fn is_accepted_alike(smaller: &Outcome, larger: &Outcome) -> bool {
    (0..smaller.trials.len()).all(|index| {
        let (Some(small), Some(large)) = (smaller.cost(index), larger.cost(index)) else {
            return false;
        };
        let has_stopped_building = small.effect.has_built && !large.effect.has_built;
        small.is_rejected == large.is_rejected && !has_stopped_building
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(cost: impl Fn(f64, f64) -> f64) -> bool {
        is_product([cost(64.0, 64.0), cost(16.0, 64.0), cost(64.0, 16.0), cost(16.0, 16.0)], false)
    }

    fn judge_one_size(cost: impl Fn(f64) -> f64) -> bool {
        is_product([cost(64.0), cost(16.0), cost(16.0), cost(4.0)], true)
    }

    #[test]
    fn only_a_product_passes_the_factorial_test() {
        assert!(judge(|a, b| 5000.0 + a * b));
        assert!(judge(|a, b| 10.0 * (a + b) + a * b));
        assert!(!judge(|a, b| 5000.0 + a + b));
        assert!(!judge(|a, b| a.min(b)));
        assert!(!judge(|_, _| 1.0));

        assert!(judge_one_size(|a| 5000.0 + a * a));
        assert!(!judge_one_size(|a| 5000.0 + a));
    }
}
