//! Looks for costs that are the product of two sizes, such as a long name that the server copies
//! for each element of a list.
//!
//! A survey sends many small requests, each with one long list and one long text. A request whose
//! cost is such a product stands out long before it breaks a `Rule`. The search then isolates,
//! varies and enlarges only the most expensive requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use quorate_base::Rng;
use quorate_harness::Protocol;

use super::execution::Execution;
use super::finding::Rule;
use super::measurement::Cost;
use super::program::{Call, Dimension, InitialKeys, InitialState, Program, Step};
use super::search::{Mode, Outcome, Search};
use super::sizes::log_uniform;

/// The range of lengths for the long text in a survey's requests.
const TEXT_BYTES: std::ops::Range<usize> = 2 << 10..48 << 10;
/// The number of reads that a survey sends after each write with a long list, to see whether the
/// written data is expensive to read.
const READS_PER_WRITE: usize = 8;
/// A survey prefers calls that add records. It repeats the random choice up to this many times to
/// find such a call.
const RESAMPLES_MAX: usize = 8;
const SURVEY_STEPS: usize = 150;
/// A survey ends at the first step that exceeds this timeout.
pub const SURVEY_STEP_TIMEOUT: Duration = Duration::from_millis(8);
/// The number of alternatives that `vary_last_element` tries for the last element of a long list.
const LAST_ELEMENT_VARIANTS: usize = 16;
/// `enlarge` keeps multiplying a size by this factor as long as each step multiplies the cost by at
/// least `COST_GAIN_MIN`.
const GROWTH_FACTOR: usize = 4;
const COST_GAIN_MIN: f64 = 1.5;
/// If a changed program costs less than this fraction of the original, the search assumes that the
/// server has taken another code path.
const COST_RATIO_MIN: f64 = 0.6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Metric {
    Allocated,
    Logged,
    Received,
    LongestTurn,
    /// The memory that the node holds for an unfinished request.
    Buffered,
    TimeWithoutPermission,
}

impl Metric {
    const ALL: [Metric; 6] = {
        use Metric::*;
        [Allocated, Logged, Received, LongestTurn, Buffered, TimeWithoutPermission]
    };

    /// The `InitialKeys` under which scores of this metric are compared with each other. This is
    /// `keys` if they affect the metric's usual value, and `InitialKeys::None` otherwise.
    fn comparison_group(self, keys: InitialKeys) -> InitialKeys {
        match (self, keys) {
            (Metric::Logged | Metric::Buffered, _) => InitialKeys::None,
            (Metric::TimeWithoutPermission, InitialKeys::Large) => InitialKeys::None,
            _ => keys,
        }
    }

    /// The weight of this metric when a candidate is selected. Times are noisy, so they weigh less.
    fn weight(self) -> f64 {
        if matches!(self, Metric::LongestTurn | Metric::TimeWithoutPermission) { 0.3 } else { 1.0 }
    }

    /// Returns by how much the step exceeds what is usual for a request of its size, in bytes or
    /// nanoseconds depending on the metric.
    fn score(self, call: &Call, cost: &Cost) -> f64 {
        let (amount, fixed_allowance, allowance_per_byte) = match self {
            Metric::Allocated => (cost.memory_growth_bytes(), 256 << 10, 32),
            Metric::Logged => (cost.logged_bytes, 16 << 10, 6),
            Metric::Received => (cost.received_bytes, 32 << 10, 4),
            Metric::LongestTurn => (cost.longest_turn.as_nanos() as usize, 4_000_000, 1000),
            Metric::Buffered if call.is_unfinished && cost.retained_bytes < 4 * cost.sent_bytes => {
                (cost.retained_bytes, 4 << 10, 0)
            }
            Metric::TimeWithoutPermission if cost.lacks_permission => {
                (cost.total_time.as_nanos() as usize, 3_000_000, 250)
            }
            Metric::Buffered | Metric::TimeWithoutPermission => return 0.0,
        };
        amount.saturating_sub(fixed_allowance + allowance_per_byte * cost.sent_bytes) as f64
    }
}

/// A program whose last step was unusually expensive by `metric`, and which is therefore worth
/// enlarging.
struct Candidate {
    program: Program,
    metric: Metric,
    score: f64,
    /// Whether the last step made the node write to its log.
    is_logged: bool,
    /// Whether the last step reached the survey's timeout. If so, its real cost may be higher than
    /// `score` suggests.
    has_timed_out: bool,
}

/// The best unexamined candidate for one call, and the time spent examining that call's earlier
/// candidates.
#[derive(Default)]
struct CandidateSlot {
    best: Option<Candidate>,
    time_spent: Duration,
}

/// The candidates for one metric and one kind of initial state, whose scores can be compared with
/// each other.
#[derive(Default)]
struct Group {
    /// The key is the name of the call, and whether the request made the node write to its log.
    slots: BTreeMap<(String, bool), CandidateSlot>,
    /// The highest score among the candidates that have been selected from this group.
    best_score: f64,
}

#[derive(Default)]
pub struct Candidates {
    groups: BTreeMap<(Metric, InitialKeys), Group>,
    /// The calls that have been seen to add records to the state.
    writing_calls: BTreeSet<(Protocol, usize)>,
    /// The calls that have returned a large response without writing to the log, in an execution
    /// that started without keys.
    reading_calls: BTreeSet<(Protocol, usize)>,
}

impl Candidates {
    /// Offers each step of `outcome` as a candidate for every metric. A step is kept if it beats
    /// the best score of its call. Its program then consists of the step and the writes that came
    /// before it.
    fn offer(&mut self, outcome: &Outcome) {
        let initial_state = outcome.program.initial_state;
        let mut writes = Vec::new();
        for (step, cost) in outcome.program.steps.iter().zip(&outcome.costs) {
            let Step::Call(call) = step else { continue };
            if cost.added_records > 0 {
                self.writing_calls.insert((call.protocol, call.index));
            }
            if initial_state.keys == InitialKeys::None
                && cost.logged_bytes == 0
                && cost.received_bytes > 2 * cost.sent_bytes + TEXT_BYTES.start
            {
                self.reading_calls.insert((call.protocol, call.index));
            }
            for metric in Metric::ALL {
                let group = self
                    .groups
                    .entry((metric, metric.comparison_group(initial_state.keys)))
                    .or_default();
                let score = metric.score(call, cost);
                let slot =
                    group.slots.entry((cost.name.clone(), cost.logged_bytes > 0)).or_default();
                if score > slot.best.as_ref().map_or(0.0, |best| best.score) {
                    let steps = writes.iter().copied().chain([step]).cloned().collect();
                    slot.best = Some(Candidate {
                        program: Program { initial_state, steps },
                        metric,
                        score,
                        is_logged: cost.logged_bytes > 0,
                        has_timed_out: cost.total_time > SURVEY_STEP_TIMEOUT,
                    });
                }
            }
            writes.extend((cost.logged_bytes > 0).then_some(step));
        }
    }

    /// Selects the slot whose candidate is examined next. Prefers scores that are high for their
    /// group, and prefers groups and calls on which little time has been spent.
    fn select(&mut self) -> Option<&mut CandidateSlot> {
        let score = |slot: &CandidateSlot| slot.best.as_ref().map_or(0.0, |best| best.score);
        let priority = |slot: &CandidateSlot| score(slot) / (0.5 + slot.time_spent.as_secs_f64());
        let best_per_group =
            self.groups.iter_mut().filter_map(|((metric, _), Group { slots, best_score })| {
                let time_spent: Duration = slots.values().map(|slot| slot.time_spent).sum();
                let filled_slots = slots.values_mut().filter(|slot| slot.best.is_some());
                let slot = filled_slots.max_by(|a, b| priority(a).total_cmp(&priority(b)))?;
                let baseline = if *best_score > 0.0 { *best_score } else { score(slot) };
                Some((
                    metric.weight() * priority(slot) / baseline / (0.5 + time_spent.as_secs_f64()),
                    slot,
                    best_score,
                ))
            });
        let (_, slot, best_score) = best_per_group.max_by(|a, b| a.0.total_cmp(&b.0))?;
        *best_score = best_score.max(score(slot));
        Some(slot)
    }
}

impl Search<'_> {
    pub fn survey(&mut self, rng: &mut Rng) -> Result<()> {
        let keys = *rng.pick(&InitialKeys::ALL);
        let program = Program {
            initial_state: InitialState { has_auth: rng.chance(0.5), keys },
            steps: Vec::new(),
        };
        let outcome = self.execute(&program, Mode::Survey(rng.next_u64()));
        for (step, cost) in outcome.program.steps.iter().zip(&outcome.costs) {
            if let Step::Call(call) = step {
                self.weights.charge((call.protocol, call.index), keys, cost.elapsed);
            }
        }
        self.candidates.offer(&outcome);
        self.confirm(outcome)
    }

    /// Generates and sends the requests of a survey. Runs in the child process.
    pub fn send_survey(
        &self,
        execution: &mut Execution<'_>,
        initial_state: InitialState,
        rng: &mut Rng,
    ) {
        let reading_calls = Vec::from_iter(self.candidates.reading_calls.iter().copied());
        // All steps use long texts of the same length, so that a read can refer to a name that an
        // earlier write has created.
        let text_bytes = (TEXT_BYTES.start * log_uniform(rng, TEXT_BYTES.end / TEXT_BYTES.start))
            .min(self.sizes.max);
        for _ in 0..SURVEY_STEPS {
            if execution.has_ended {
                break;
            }
            let mut call_id = self.weights.choose(initial_state.keys, rng);
            for _ in 0..RESAMPLES_MAX {
                if !self.candidates.writing_calls.contains(&call_id) {
                    call_id = self.weights.choose(initial_state.keys, rng);
                }
            }
            let mut call = Call::random(call_id, &self.sizes, rng);
            call.is_anonymous = initial_state.has_auth && rng.chance(0.3);
            call.enlarge_list_and_texts(
                text_bytes,
                execution.object_ids(call_id.0),
                &self.sizes,
                rng,
            );
            let can_read = call.width > 0
                && initial_state.keys == InitialKeys::None
                && !reading_calls.is_empty();
            if execution.step(&Step::Call(call)).added_records == 0 || !can_read {
                continue;
            }
            for _ in 0..READS_PER_WRITE {
                let mut read = Call::random(*rng.pick(&reading_calls), &self.sizes, rng);
                read.repetitions = 1;
                read.width = 0;
                read.is_anonymous = false;
                if !execution.has_ended {
                    execution.step(&Step::Call(read).with_short_texts());
                }
            }
        }
    }

    /// Takes the most promising candidate, and varies and enlarges it in an attempt to break a
    /// `Rule`.
    pub fn scale(&mut self, rng: &mut Rng) -> Result<()> {
        let mut candidates = std::mem::take(&mut self.candidates);
        let time_before = self.time_spent;
        let mut variants = Vec::new();
        if let Some(slot) = candidates.select()
            && let Some(mut candidate) = slot.best.take()
        {
            if self.isolate(&mut candidate)? {
                variants = self.vary_last_element(&mut candidate, rng)?;
                self.enlarge(&mut candidate)?;
                if matches!(
                    candidate.metric,
                    Metric::Allocated | Metric::Buffered | Metric::TimeWithoutPermission
                ) {
                    self.repeat(&candidate.program)?;
                }
            }
            slot.time_spent += self.time_spent - time_before;
        }
        variants.iter().for_each(|outcome| candidates.offer(outcome));
        self.candidates = candidates;
        Ok(())
    }

    /// Executes a program, and reports its finding, if any. Returns `None` if the search is done or
    /// the last step did not run.
    fn try_execute(
        &mut self,
        program: &Program,
        step_timeout: Duration,
    ) -> Result<Option<Outcome>> {
        if self.is_done() {
            return Ok(None);
        }
        let outcome = self.execute(program, Mode::Measure(step_timeout));
        self.confirm(outcome.clone())?;
        Ok((outcome.costs.len() == program.steps.len()).then_some(outcome))
    }

    /// Executes `program`, and returns the ratio of its score to the candidate's score. If the
    /// ratio is at least `min_factor`, `program` replaces the candidate's program.
    fn try_replace(
        &mut self,
        candidate: &mut Candidate,
        program: Program,
        min_factor: f64,
    ) -> Result<f64> {
        let cost = self
            .try_execute(&program, 3 * SURVEY_STEP_TIMEOUT)?
            .and_then(|mut outcome| outcome.costs.pop());
        let (Some(Step::Call(call)), Some(cost)) = (program.steps.last(), cost) else {
            return Ok(0.0);
        };
        let score = candidate.metric.score(call, &cost);
        let factor = score / candidate.score;
        if factor >= min_factor {
            candidate.program = program;
            candidate.score = score;
        }
        Ok(factor)
    }

    /// Removes earlier writes that do not affect the cost of the last step. Returns true if at most
    /// three writes remain.
    fn isolate(&mut self, candidate: &mut Candidate) -> Result<bool> {
        let mut try_remove = |candidate: &mut Candidate, range| {
            let mut program = candidate.program.clone();
            program.steps.drain(range);
            self.try_replace(candidate, program, COST_RATIO_MIN)
                .map(|factor| factor >= COST_RATIO_MIN)
        };
        let write_count = candidate.program.steps.len() - 1;
        if try_remove(candidate, 0..write_count)? {
            return Ok(true);
        }
        loop {
            let write_count = candidate.program.steps.len() - 1;
            if write_count < 2
                || !(try_remove(candidate, 0..write_count / 2)?
                    || try_remove(candidate, write_count / 2..write_count)?)
            {
                return Ok((1..=3).contains(&write_count));
            }
        }
    }

    /// If the cost of the last step depends on the length of a list, runs variants with a different
    /// last element, because one element can change how the server executes the whole list. Half of
    /// the variants are sent by an anonymous client.
    fn vary_last_element(
        &mut self,
        candidate: &mut Candidate,
        rng: &mut Rng,
    ) -> Result<Vec<Outcome>> {
        let mut program = candidate.program.clone();
        let mut outcomes = Vec::new();
        let last_index = program.steps.len() - 1;
        if let Step::Call(call @ Call { width: 1.., last_element_seed: None, .. }) =
            program.steps[last_index].clone()
            && (candidate.has_timed_out
                || self.try_replace(
                    candidate,
                    program.resized(Dimension::Width(last_index), 1),
                    f64::MAX,
                )? < COST_RATIO_MIN)
        {
            for index in 0..LAST_ELEMENT_VARIANTS {
                let mut call = call.clone();
                call.last_element_seed = Some(rng.next_u64());
                if index >= LAST_ELEMENT_VARIANTS / 2 {
                    program.initial_state.has_auth = true;
                    call.is_anonymous = true;
                }
                program.steps[last_index] = Step::Call(call);
                outcomes.extend(self.try_execute(&program, SURVEY_STEP_TIMEOUT)?);
            }
        }
        // Keep only the variants that write to the log when the candidate does not, or the reverse.
        // The other variants would duplicate the candidate.
        outcomes
            .retain(|outcome| (outcome.costs[last_index].logged_bytes > 0) != candidate.is_logged);
        Ok(outcomes)
    }

    /// Enlarges the program's dimensions in turn, so that no single dimension uses up the maximum
    /// size of a request.
    fn enlarge(&mut self, candidate: &mut Candidate) -> Result<()> {
        let mut growing_dimensions = candidate.program.dimensions();
        let mut limited_dimensions = Vec::new();
        while let Some((dimension, size)) = growing_dimensions.pop() {
            let larger_size = (size * GROWTH_FACTOR).min(dimension.max_size()).min(self.sizes.max);
            if larger_size > size {
                let may_hit_limit =
                    candidate.metric == Metric::Logged || matches!(dimension, Dimension::Width(_));
                match self.try_replace(
                    candidate,
                    candidate.program.resized(dimension, larger_size),
                    COST_GAIN_MIN,
                )? {
                    COST_GAIN_MIN.. => growing_dimensions.insert(0, (dimension, larger_size)),
                    ..COST_RATIO_MIN if may_hit_limit => limited_dimensions
                        .push((dimension, self.sizes.limits_between(size, larger_size))),
                    _ => {}
                }
            }
        }
        // For these dimensions, a larger size lowered the cost, which indicates a server limit. A
        // binary search finds the longest list or command that the server accepts.
        for (dimension, sizes) in limited_dimensions {
            let mut rest = &sizes[..];
            while let (smaller_sizes, [size, larger_sizes @ ..]) = rest.split_at(rest.len() / 2) {
                let factor =
                    self.try_replace(candidate, candidate.program.resized(dimension, *size), 0.9)?;
                rest = if factor >= 0.9 { larger_sizes } else { smaller_sizes };
            }
        }
        Ok(())
    }

    /// Increases the repetitions of the last request, as long as each increase brings the step
    /// closer to the limit of some rule.
    fn repeat(&mut self, program: &Program) -> Result<()> {
        let dimension = Dimension::Repetitions(program.steps.len() - 1);
        let limit = self.args.turn_limit();
        let mut previous_utilizations = [0.0; Rule::ALL.len()];
        for repetitions in [1, 6, 36, 216, 1296] {
            let outcome = self.try_execute(&program.resized(dimension, repetitions), 2 * limit)?;
            let Some(cost) = outcome.and_then(|mut outcome| outcome.costs.pop()) else { break };
            let utilizations = Rule::ALL.map(|rule| rule.utilization(&cost, limit));
            let is_growing = utilizations
                .iter()
                .zip(previous_utilizations)
                .any(|(utilization, previous)| *utilization > 3.0 * previous);
            if !is_growing
                || cost.requests < repetitions
                || utilizations.iter().any(|utilization| *utilization > 1.0)
            {
                break;
            }
            previous_utilizations = utilizations;
        }
        Ok(())
    }
}
