//! Looks for costs that are the product of two sizes, such as a long name that the server copies for each element of a list.
//!
//! A survey sends many small requests, each with one long list and one long text. A product stands out among them long before it
//! breaks a rule. Only the most expensive requests are then isolated, varied and enlarged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_base::Rng;
use quorate_harness::Protocol;

use super::execution::{Cost, Execution};
use super::finding::Rule;
use super::program::{Call, Dimension, Keys, Program, Start, Step};
use super::search::{Mode, Outcome, Search};
use super::sizes::magnitude;

/// The bytes of the long text in a survey, and the most bytes of the long list.
const TEXT_BYTES: std::ops::Range<usize> = 2 << 10..48 << 10;
const LIST_BYTES: usize = 10 << 10;
/// The number of reads after each write with a long list.
const READS: usize = 8;
/// A survey prefers calls that add records. It draws again this often to get one.
const REDRAWS: usize = 8;
const SURVEY_STEPS: usize = 150;
/// A survey ends at a step that takes longer.
pub const SURVEY_STEP_TIME: Duration = Duration::from_millis(8);
/// The number of other last elements that a long list gets.
const ENDINGS: usize = 16;
/// A size grows by `FACTOR` as long as the cost grows by `GAIN`.
const FACTOR: usize = 4;
const GAIN: f64 = 1.5;
/// A smaller share of the cost means that the server has taken another path.
const KEPT: f64 = 0.6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Metric {
    Allocated,
    Logged,
    Received,
    LongestTurn,
    /// The memory that buffers an unfinished request.
    Held,
    TimeWithoutPermission,
}

impl Metric {
    const ALL: [Metric; 6] = [
        Metric::Allocated,
        Metric::Logged,
        Metric::Received,
        Metric::LongestTurn,
        Metric::Held,
        Metric::TimeWithoutPermission,
    ];

    /// The initial keys, if they affect the usual value of this metric.
    fn group(self, keys: Keys) -> Keys {
        match (self, keys) {
            (Metric::Logged | Metric::Held, _) | (Metric::TimeWithoutPermission, Keys::Large) => Keys::None,
            _ => keys,
        }
    }

    /// Times are noisy, so their candidates get less attention.
    fn weight(self) -> f64 {
        if matches!(self, Metric::LongestTurn | Metric::TimeWithoutPermission) { 0.3 } else { 1.0 }
    }

    /// The bytes or nanoseconds beyond what is usual for a request of this size.
    fn of(self, call: &Call, cost: &Cost) -> f64 {
        let (amount, fixed, per_byte) = match self {
            Metric::Allocated => (cost.growth(), 256 << 10, 32),
            Metric::Logged => (cost.logged, 16 << 10, 6),
            Metric::Received => (cost.received, 32 << 10, 4),
            Metric::LongestTurn => (cost.longest.as_nanos() as usize, 4_000_000, 1000),
            Metric::Held if call.is_unfinished && cost.retained < 4 * cost.sent => {
                (cost.retained, 4 << 10, 0)
            }
            Metric::TimeWithoutPermission if cost.lacks_permission => {
                (cost.total.as_nanos() as usize, 3_000_000, 250)
            }
            Metric::Held | Metric::TimeWithoutPermission => return 0.0,
        };
        amount.saturating_sub(fixed + per_byte * cost.sent) as f64
    }
}

/// A program, and the cost of its last step.
struct Candidate {
    program: Program,
    metric: Metric,
    score: f64,
    is_logged: bool,
    /// The step may have run out of time, so that its real cost is higher.
    is_cut_short: bool,
}

/// The best candidate of one kind that has not been examined, and the time that earlier ones have taken.
#[derive(Default)]
struct Slot {
    best: Option<Candidate>,
    spent: Duration,
}

/// Candidates whose scores are comparable.
#[derive(Default)]
struct Group {
    /// By call, and by whether the server has logged it.
    slots: BTreeMap<(String, bool), Slot>,
    /// The highest score that has been selected.
    record: f64,
}

#[derive(Default)]
pub struct Candidates {
    groups: BTreeMap<(Metric, Keys), Group>,
    /// The calls that have added records. Their requests pass through all stages.
    writers: BTreeSet<(Protocol, usize)>,
    /// The calls that have returned much data from an initially empty state, without writing.
    readers: BTreeSet<(Protocol, usize)>,
}

impl Candidates {
    /// Considers each step, together with the writes before it.
    fn offer(&mut self, outcome: &Outcome) {
        let (start, mut writes) = (outcome.program.start, Vec::new());
        for (step, cost) in outcome.program.steps.iter().zip(&outcome.costs) {
            let Step::Call(call) = step else { continue };
            if cost.added > 0 {
                self.writers.insert((call.protocol, call.nth));
            }
            if start.keys == Keys::None
                && cost.logged == 0
                && cost.received > 2 * cost.sent + TEXT_BYTES.start
            {
                self.readers.insert((call.protocol, call.nth));
            }
            for metric in Metric::ALL {
                let (group, score) = (
                    self.groups.entry((metric, metric.group(start.keys))).or_default(),
                    metric.of(call, cost),
                );
                let slot = group.slots.entry((cost.name.clone(), cost.logged > 0)).or_default();
                if score > slot.best.as_ref().map_or(0.0, |best| best.score) {
                    let steps = writes.iter().copied().chain([step]).cloned().collect();
                    slot.best = Some(Candidate {
                        program: Program { start, steps },
                        metric,
                        score,
                        is_logged: cost.logged > 0,
                        is_cut_short: cost.total > SURVEY_STEP_TIME,
                    });
                }
            }
            writes.extend((cost.logged > 0).then_some(step));
        }
    }

    /// Prefers scores that are high for their group, and groups and calls that have used little time.
    fn select(&mut self) -> Option<&mut Slot> {
        let score = |slot: &Slot| slot.best.as_ref().map_or(0.0, |best| best.score);
        let merit = |slot: &Slot| score(slot) / (0.5 + slot.spent.as_secs_f64());
        let leaders = self.groups.iter_mut().filter_map(|((metric, _), Group { slots, record })| {
            let spent: Duration = slots.values().map(|slot| slot.spent).sum();
            let slot = slots
                .values_mut()
                .filter(|slot| slot.best.is_some())
                .max_by(|a, b| merit(a).total_cmp(&merit(b)))?;
            let usual = if *record > 0.0 { *record } else { score(slot) };
            Some((metric.weight() * merit(slot) / usual / (0.5 + spent.as_secs_f64()), slot, record))
        });
        let (_, slot, record) = leaders.max_by(|a, b| a.0.total_cmp(&b.0))?;
        *record = record.max(score(slot));
        Some(slot)
    }
}

impl Search<'_> {
    pub fn survey(&mut self, rng: &mut Rng) -> Result<(), String> {
        let keys = *rng.pick(&[Keys::None, Keys::Many, Keys::Large]);
        let program = Program { start: Start { is_guarded: rng.chance(0.5), keys }, steps: Vec::new() };
        let outcome = self.execute(&program, Mode::Survey(rng.next_u64()));
        for (step, cost) in outcome.program.steps.iter().zip(&outcome.costs) {
            if let Step::Call(call) = step {
                self.weights.charge((call.protocol, call.nth), keys == Keys::Many, cost.spent);
            }
        }
        self.candidates.offer(&outcome);
        self.confirm(outcome)
    }

    /// The child's part of a survey.
    pub fn send_survey(&self, execution: &mut Execution<'_>, start: Start, rng: &mut Rng) {
        let readers = Vec::from_iter(self.candidates.readers.iter().copied());
        // All steps share the long text, so that a read can name what a write has created.
        let length =
            (TEXT_BYTES.start * magnitude(rng, TEXT_BYTES.end / TEXT_BYTES.start)).min(self.sizes.most);
        for _ in 0..SURVEY_STEPS {
            if execution.has_ended() {
                break;
            }
            let mut kind = self.weights.choose(start.keys == Keys::Many, rng);
            for _ in 0..REDRAWS {
                if !self.candidates.writers.contains(&kind) {
                    kind = self.weights.choose(start.keys == Keys::Many, rng);
                }
            }
            let mut call = Call::random(kind, &self.sizes, rng);
            call.is_stranger = start.is_guarded && rng.chance(0.3);
            call.enlarge_pair(length, LIST_BYTES, execution.ids(kind.0), &self.sizes, rng);
            let may_read = call.width > 0 && start.keys == Keys::None && !readers.is_empty();
            if execution.step(&Step::Call(call)).added == 0 || !may_read {
                continue;
            }
            for _ in 0..READS {
                let mut read = Call::random(*rng.pick(&readers), &self.sizes, rng);
                (read.times, read.width, read.is_stranger) = (1, 0, false);
                if !execution.has_ended() {
                    execution.step(&Step::Call(read).with_short_texts());
                }
            }
        }
    }

    /// Tries to make the most promising candidate break a rule.
    pub fn scale(&mut self, rng: &mut Rng) -> Result<(), String> {
        let (mut candidates, before) = (std::mem::take(&mut self.candidates), self.spent);
        let mut variants = Vec::new();
        if let Some(slot) = candidates.select()
            && let Some(mut candidate) = slot.best.take()
        {
            if self.isolate(&mut candidate)? {
                variants = self.vary_ending(&mut candidate, rng)?;
                self.enlarge(&mut candidate)?;
                if matches!(
                    candidate.metric,
                    Metric::Allocated | Metric::Held | Metric::TimeWithoutPermission
                ) {
                    self.repeat(&candidate.program)?;
                }
            }
            slot.spent += self.spent - before;
        }
        variants.iter().for_each(|outcome| candidates.offer(outcome));
        self.candidates = candidates;
        Ok(())
    }

    /// Executes a program, and reports its finding. Returns nothing unless the last step has run.
    fn attempt(&mut self, program: &Program, step_time: Duration) -> Result<Option<Outcome>, String> {
        if self.is_done() {
            return Ok(None);
        }
        let outcome = self.execute(program, Mode::Measure(step_time));
        self.confirm(outcome.clone())?;
        Ok((outcome.costs.len() == program.steps.len()).then_some(outcome))
    }

    /// Replaces the candidate's program if its score changes by at least the factor `least`. Returns the actual factor.
    fn compare(&mut self, candidate: &mut Candidate, program: Program, least: f64) -> Result<f64, String> {
        let cost = self.attempt(&program, 3 * SURVEY_STEP_TIME)?.and_then(|mut outcome| outcome.costs.pop());
        let (Some(Step::Call(call)), Some(cost)) = (program.steps.last(), cost) else { return Ok(0.0) };
        let score = candidate.metric.of(call, &cost);
        let factor = score / candidate.score;
        if factor >= least {
            (candidate.program, candidate.score) = (program, score);
        }
        Ok(factor)
    }

    /// Removes the writes on which the cost does not depend. Returns whether few steps remain.
    fn isolate(&mut self, candidate: &mut Candidate) -> Result<bool, String> {
        let mut remove = |candidate: &mut Candidate, range| {
            let mut program = candidate.program.clone();
            program.steps.drain(range);
            self.compare(candidate, program, KEPT).map(|factor| factor >= KEPT)
        };
        let writes = candidate.program.steps.len() - 1;
        if remove(candidate, 0..writes)? {
            return Ok(true);
        }
        loop {
            let writes = candidate.program.steps.len() - 1;
            if writes < 2 || !(remove(candidate, 0..writes / 2)? || remove(candidate, writes / 2..writes)?) {
                return Ok((1..=3).contains(&writes));
            }
        }
    }

    /// One element can change how the server executes a whole list. If the cost depends on a list, tries other last elements,
    /// half of them without permission.
    fn vary_ending(&mut self, candidate: &mut Candidate, rng: &mut Rng) -> Result<Vec<Outcome>, String> {
        let (mut program, mut outcomes) = (candidate.program.clone(), Vec::new());
        let last = program.steps.len() - 1;
        if let Step::Call(call @ Call { width: 1.., ending: None, .. }) = program.steps[last].clone()
            && (candidate.is_cut_short
                || self.compare(candidate, program.resized(Dimension::Width(last), 1), f64::MAX)? < KEPT)
        {
            for nth in 0..ENDINGS {
                let mut call = call.clone();
                call.ending = Some(rng.next_u64());
                if nth >= ENDINGS / 2 {
                    (program.start.is_guarded, call.is_stranger) = (true, true);
                }
                program.steps[last] = Step::Call(call);
                outcomes.extend(self.attempt(&program, SURVEY_STEP_TIME)?);
            }
        }
        // The other variants would only repeat this candidate.
        outcomes.retain(|outcome| (outcome.costs[last].logged > 0) != candidate.is_logged);
        Ok(outcomes)
    }

    /// Enlarges the sizes in turns, so that no single one uses up the limit of a request.
    fn enlarge(&mut self, candidate: &mut Candidate) -> Result<(), String> {
        let (mut growing, mut limited) = (candidate.program.dimensions(), Vec::new());
        while let Some((dimension, size)) = growing.pop() {
            let larger = (size * FACTOR).min(dimension.most()).min(self.sizes.most);
            if larger > size {
                match self.compare(candidate, candidate.program.resized(dimension, larger), GAIN)? {
                    GAIN.. => growing.insert(0, (dimension, larger)),
                    ..KEPT
                        if candidate.metric == Metric::Logged || matches!(dimension, Dimension::Width(_)) =>
                    {
                        limited.push((dimension, self.sizes.between(size, larger)))
                    }
                    _ => {}
                }
            }
        }
        // The cost has dropped at a limit. A binary search finds the longest list or command that the server accepts.
        for (dimension, sizes) in limited {
            let mut rest = &sizes[..];
            while let (smaller, [size, larger @ ..]) = rest.split_at(rest.len() / 2) {
                let factor = self.compare(candidate, candidate.program.resized(dimension, *size), 0.9)?;
                rest = if factor >= 0.9 { larger } else { smaller };
            }
        }
        Ok(())
    }

    /// Repeats the last request ever more often, as long as that brings it closer to the limit of some rule.
    fn repeat(&mut self, program: &Program) -> Result<(), String> {
        let (dimension, limit) = (Dimension::Times(program.steps.len() - 1), self.args.limit());
        let mut highest = [0.0; Rule::ALL.len()];
        for times in [1, 6, 36, 216, 1296] {
            let outcome = self.attempt(&program.resized(dimension, times), 2 * limit)?;
            let Some(cost) = outcome.and_then(|mut outcome| outcome.costs.pop()) else { break };
            let loads = Rule::ALL.map(|rule| rule.load(&cost, limit));
            let grows = loads.iter().zip(highest).any(|(load, before)| *load > 3.0 * before);
            if !grows || cost.requests < times || loads.iter().any(|load| *load > 1.0) {
                break;
            }
            highest = loads;
        }
        Ok(())
    }
}
