//! Enlarges the sizes of an examined program while its cost is on course to break a rule. This
//! takes seconds, so the most promising programs come first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use quorate_harness::fixture::MEMORY_BYTES;

use super::cost::{Cost, Metric, Rule};
use super::examine::{GAIN_MIN, Product, SIZE_FACTOR};
use super::lab::{Lab, Mode, Outcome};
use super::program::{Dimension, Program, Step};
use super::report::Report;

/// No further run begins once the enlargement of a program has taken this long.
const ENLARGEMENT_TIME_MAX: Duration = Duration::from_secs(12);
/// While lengths grow, calls are repeated at most this many times.
const FEW_REPETITIONS: usize = 16;
const REPETITION_FACTOR: f64 = 3.0;
/// No protocol accepts a longer text or list.
const SIZE_MAX: usize = 4 << 20;
/// A program may send three times the node's memory budget, and take about this long.
const SENT_BYTES_MAX: usize = 3 * MEMORY_BYTES;
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(5);
/// Lengths stop growing at this time, which leaves room for more repetitions.
const LENGTHS_TIME_MAX: Duration = Duration::from_millis(300);
/// A lead need not wait for the turn of its group if it exceeds the earlier ones by this factor.
const OUTLIER_FACTOR: f64 = 2.5;

/// A simplified program whose last step is expensive by `metric`.
pub struct Lead {
    pub program: Program,
    /// The names of all steps.
    pub names: String,
    pub metric: Metric,
    pub score: f64,
    pub product: Option<Product>,
}

impl Lead {
    fn last_name(&self) -> &str {
        self.names.rsplit(" > ").next().unwrap_or_default()
    }

    /// The time for which a lead counts. A product gets twice the time of other costs.
    fn weighted(&self, time: Duration) -> Duration {
        if self.product.is_some() { time / 2 } else { time }
    }

    fn group(&self) -> Group {
        (self.product.is_none(), self.metric)
    }
}

/// The leads whose scores are comparable: by whether they lack a product, and by their metric.
type Group = (bool, Metric);

#[derive(Default)]
pub struct Enlarger {
    leads: Vec<Lead>,
    group_times: BTreeMap<Group, Duration>,
    /// The highest score among the enlarged leads of each group.
    group_scores: BTreeMap<Group, f64>,
    /// The time spent on each last call, for rules about time and about memory.
    call_times: BTreeMap<(String, bool), Duration>,
    /// The same for each product, which many similar calls can share.
    product_times: BTreeMap<(String, bool), Duration>,
    /// The calls of the large programs that the phases have followed.
    followed_by_phases: BTreeSet<String>,
}

impl Enlarger {
    pub fn add(&mut self, lead: Lead) {
        self.leads.push(lead);
    }

    /// Enlarges the best lead of the group that has had the least time. Returns false if there is
    /// no lead.
    pub fn enlarge_next(&mut self, lab: &mut Lab, report: &mut Report) -> Result<bool> {
        let Some(lead) = self.take_lead() else { return Ok(false) };
        let start_time = lab.cpu_time();

        let mut enlargement = Enlargement {
            lab,
            report,
            metric: lead.metric,
            product: lead.product,
            deadline: start_time + ENLARGEMENT_TIME_MAX,
            has_finding: false,
        };
        let program = enlargement.grow_lengths(&lead.program)?;
        let needs_phases = || self.followed_by_phases.insert(lead.names.clone());
        enlargement.grow_repetitions(program, needs_phases)?;

        let time = lab.cpu_time() - start_time;
        *self.group_times.entry(lead.group()).or_default() += lead.weighted(time);
        *self.call_times.entry(call_key(&lead)).or_default() += time;
        if let Some(key) = product_key(&lead) {
            *self.product_times.entry(key).or_default() += time;
        }
        Ok(true)
    }

    fn take_lead(&mut self) -> Option<Lead> {
        let group_time = |lead: &Lead| {
            let usual_score = self.group_scores.get(&lead.group()).copied().unwrap_or_default();
            let time = self.group_times.get(&lead.group()).copied().unwrap_or_default();
            let is_outlier = lead.score > usual_score * OUTLIER_FACTOR;
            (if is_outlier { Duration::ZERO } else { time }, lead.group())
        };
        let priority = |lead: &Lead| {
            let call_time = self.call_times.get(&call_key(lead));
            let product_time = product_key(lead).and_then(|key| self.product_times.get(&key));
            let time: Duration = call_time.into_iter().chain(product_time).sum();
            lead.score / (2.0 + time.as_secs_f64())
        };
        let (index, _) = self.leads.iter().enumerate().min_by(|(_, a), (_, b)| {
            group_time(a).cmp(&group_time(b)).then_with(|| priority(b).total_cmp(&priority(a)))
        })?;

        let lead = self.leads.swap_remove(index);
        let group_score = self.group_scores.entry(lead.group()).or_default();
        *group_score = group_score.max(lead.score);
        Some(lead)
    }
}

fn call_key(lead: &Lead) -> (String, bool) {
    (lead.last_name().into(), lead.metric.is_memory())
}

fn product_key(lead: &Lead) -> Option<(String, bool)> {
    let Product(first, second) = lead.product?;
    let sizes = BTreeSet::from([first, second].map(|size| size.to_string()));
    Some((format!("{sizes:?} of {}", lead.program.steps.len()), lead.metric.is_memory()))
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
