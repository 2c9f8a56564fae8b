//! Examines an expensive program at small sizes, which is cheap.
//!
//! 1. Remove what the cost does not depend on.
//! 2. Repeat single calls for new names, or lengthen their lists, if that multiplies the cost.
//! 3. Shrink two sizes separately and together, to see whether the cost is their product.

use std::collections::BTreeSet;

use anyhow::Result;

use super::archive::{Archive, Candidate};
use super::cost::{Cost, Metric};
use super::enlarge::{Enlarger, Lead};
use super::lab::{Lab, Mode, Outcome};
use super::program::{Dimension, Program, Step};
use super::report::Report;
use crate::cost::finding::Finding;

/// A simpler program must keep this share of the score.
const KEPT_SCORE_MIN: f64 = 0.7;
/// A cost that needs more steps is a sum of many small parts, or noise.
const STEPS_MAX: usize = 4;
/// A program with more repetitions must have this many times the score.
const MULTIPLIED_SCORE_MIN: f64 = 3.0;
/// The test for a product divides sizes by this factor, and the enlargement multiplies by it.
pub const SIZE_FACTOR: f64 = 4.0;
/// A cost counts as growing if a larger size multiplies it by this factor.
pub const GAIN_MIN: f64 = 1.5;

/// Two sizes that multiply a cost. They may be the same size.
#[derive(Clone, Copy)]
pub struct Product(pub Dimension, pub Dimension);

#[derive(Default)]
pub struct Examiner {
    /// The simplified programs that have become leads, by their calls and dimensions, and by the
    /// magnitude of their cost.
    known_leads: BTreeSet<String>,
}

impl Examiner {
    /// Returns false if the archive has no program to examine.
    pub fn examine_next(
        &mut self,
        archive: &mut Archive,
        enlarger: &mut Enlarger,
        lab: &mut Lab,
        report: &mut Report,
    ) -> Result<bool> {
        let Some(candidate) = archive.next_candidate() else { return Ok(false) };
        let start_time = lab.cpu_time();
        let examined = self.examine(&candidate, enlarger, lab, report)?;

        archive.correct(&candidate, examined);
        archive.charge_examination(&candidate, lab.cpu_time() - start_time);
        Ok(true)
    }

    /// Passes a new lead to `enlarger`. Returns the simplified program with its score, unless the
    /// program turns out to be cheap.
    fn examine(
        &mut self,
        candidate: &Candidate,
        enlarger: &mut Enlarger,
        lab: &mut Lab,
        report: &mut Report,
    ) -> Result<Option<(Program, f64)>> {
        let metric = candidate.metric;
        let mut program = candidate.program.clone();
        program.remove_unused();

        let Some(mut sample) = Sample::of_measurable(&program, lab) else {
            let outcome = lab.run(&program, Mode::Judge);
            report.judge(&program, &outcome, None, lab)?;
            return Ok(None);
        };
        if metric.score(&sample.cost) <= 1.0 {
            return Ok(None);
        }

        if !sample.simplify(metric, lab) {
            return Ok(None);
        }

        if metric == Metric::StoredBytes {
            sample.share_earlier_objects(lab);
        }
        sample.multiply(candidate, lab);
        let score = metric.score(&sample.cost);
        if self.known_leads.insert(sample.key(metric)) {
            let product = sample.find_product(metric, lab);
            let Sample { program, names, cost } = &sample;
            report.add_growth(names, program, cost, metric, product, lab)?;
            enlarger.add(Lead {
                program: program.clone(),
                names: names.clone(),
                metric,
                score,
                product,
            });
        }
        Ok(Some((sample.program, score)))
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

    fn key(&self, metric: Metric) -> String {
        let proxy = if metric.is_memory() { Metric::PeakBytes } else { Metric::AllocatedBytes };
        let magnitude = proxy.per_byte(&self.cost).max(1.0).log(4.0) as u32;
        format!("{} {:?} {proxy:?} {magnitude}", self.names, self.program.dimensions())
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

    /// Returns false if the cost is doubtful, or has no clear cause.
    fn simplify(&mut self, metric: Metric, lab: &mut Lab) -> bool {
        // Noise only adds time, so a second measurement may be more accurate.
        let second_score = Sample::of(&self.program, lab).map(|other| metric.score(&other.cost));
        let mut score = metric.score(&self.cost).min(second_score.unwrap_or(f64::MAX));
        if score <= 1.0 {
            return false;
        }

        // A simplification that has failed once is not tried again. The first ones remove a step.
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

            if failure_count >= STEPS_MAX && self.program.steps.len() > STEPS_MAX {
                return false;
            }
        }
        true
    }

    /// If the last step copies earlier objects, one of them may serve all its repetitions. A client
    /// then needs far fewer bytes to fill the memory.
    fn share_earlier_objects(&mut self, lab: &mut Lab) {
        if !self.program.steps.iter().rev().skip(1).any(Step::is_repeated) {
            return;
        }

        let score_min = Metric::StoredBytes.score(&self.cost) * KEPT_SCORE_MIN;
        let programs = self.program.attachments();
        let mut samples = programs.iter().filter_map(|program| Sample::of(program, lab));
        if let Some(sample) =
            samples.find(|sample| Metric::StoredBytes.score(&sample.cost) >= score_min)
        {
            *self = sample;
        }
    }

    fn multiply(&mut self, Candidate { metric, scale, .. }: &Candidate, lab: &mut Lab) {
        loop {
            // Repeating a read only adds up its costs.
            let step_count = self.program.steps.len() - usize::from(self.cost.bytes.changed == 0);
            let mut programs = self.program.multiplications(*scale, step_count);
            programs.extend(self.program.widenings(*scale, step_count));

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
