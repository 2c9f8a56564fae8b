//! What the exploration has learnt: steps with distinct effects, and the most expensive program for
//! each call and metric.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::Rng;

use super::cost::{Cost, Limits, Metric, Rule};
use super::lab::Trial;
use super::program::{Program, Scale, Step};

/// A program replaces an elite only if its score is higher by this factor, which exceeds the usual
/// noise.
const IMPROVEMENT_MIN: f64 = 1.25;
/// A phase has a large fixed cost. It must cost this many times as much as in the initial state.
const PHASE_FACTOR_MIN: f64 = 2.5;
/// The elite of a cell is examined again once its score has risen by this factor.
const REEXAMINE_FACTOR: f64 = 2.0;
/// A step becomes a suspect if it exceeds the time that its charge allows by this factor.
const CLEAR_UNDERCHARGE: f64 = 1.5;
const BUILDER_STEPS_MAX: usize = 2;
/// Programs with at least this many earlier steps compete for the same cell.
const CELL_STEPS_MAX: usize = 3;
const TOURNAMENT_SIZE: usize = 4;

/// A program whose last step is expensive by `metric`.
#[derive(Clone)]
pub struct Candidate {
    pub name: String,
    pub scale: Scale,
    pub metric: Metric,
    pub program: Program,
    /// The index of the elite that this program is.
    elite_index: Option<usize>,
}

impl Candidate {
    fn group(&self) -> Group {
        (self.scale, self.metric, self.program.steps.last().is_some_and(Step::is_repeated))
    }
}

/// The elites whose scores are comparable: by scale, metric, and whether the last call is repeated.
type Group = (Scale, Metric, bool);

struct Elite {
    candidate: Candidate,
    score: f64,
    examined_score: f64,
}

/// A program whose last step has some effect, and how often the search has built on it.
struct Specimen {
    program: Program,
    uses: u32,
}

/// Specimens by the name of their last call, so that a call with many effects does not displace the
/// others.
#[derive(Default)]
struct Pool {
    by_name: Vec<Vec<Specimen>>,
    name_indexes: BTreeMap<String, usize>,
    /// The position of each specimen in its list, by the index of that list and by its signature.
    positions: BTreeMap<(usize, u64), usize>,
}

impl Pool {
    /// Keeps the shortest program for each effect.
    fn offer(&mut self, prefix: &Program, trial: &Trial) {
        let name_count = self.by_name.len();
        let index = *self.name_indexes.entry(trial.cost.name.clone()).or_insert(name_count);
        self.by_name.resize_with(name_count.max(index + 1), Vec::new);

        let specimens = &mut self.by_name[index];
        let key = (index, trial.cost.effect.signature);
        let position = *self.positions.entry(key).or_insert(specimens.len());
        let program = || prefix.clone().followed_by(std::slice::from_ref(&trial.step));
        match specimens.get_mut(position) {
            None => specimens.push(Specimen { program: program(), uses: 0 }),
            Some(old) if prefix.steps.len() + 1 < old.program.steps.len() => {
                old.program = program()
            }
            Some(_) => {}
        }
    }

    fn random_position(&self, rng: &mut Rng) -> Option<(usize, usize)> {
        // A call with many effects deserves more attention, so it wins a draw between two.
        let indexes = [(); 2].map(|()| rng.below(self.by_name.len().max(1) as u64) as usize);
        let index =
            indexes.into_iter().max_by_key(|index| self.by_name.get(*index).map(Vec::len))?;
        Some((index, rng.below(self.by_name.get(index)?.len() as u64) as usize))
    }
}

#[derive(Default)]
pub struct Archive {
    /// For each scale, the steps that build a state, and all steps that the node accepts.
    builders: [Pool; Scale::ALL.len()],
    accepted_steps: [Pool; Scale::ALL.len()],
    elites: Vec<Elite>,
    /// The index of each elite, by its call, scale and metric, by whether the call is repeated, and
    /// by the number of earlier steps.
    cells: BTreeMap<(String, Scale, Metric, bool, usize), usize>,
    /// The programs that have crashed the node or broken a rule at a small size, by their last call
    /// and that problem. An entry becomes `None` when it is examined.
    suspects: BTreeMap<(String, String), Option<Candidate>>,
    /// The cost of each phase in the initial state.
    baselines: BTreeMap<String, Cost>,
    /// The time spent on mutating the elites of each call, and on examining them.
    exploring_times: BTreeMap<String, Duration>,
    examining_times: BTreeMap<(String, bool), Duration>,
    /// The time spent on examining each group.
    group_times: BTreeMap<Group, Duration>,
}

impl Archive {
    pub fn set_baseline(&mut self, cost: &Cost) {
        self.baselines.insert(cost.name.clone(), cost.clone());
    }

    /// Learns the effect of a step that has run after `prefix`.
    pub fn offer_builder(&mut self, scale: Scale, prefix: &Program, trial: &Trial) {
        let Trial { step, cost, crash } = trial;
        if !matches!(step, Step::Call(_)) || crash.is_some() || cost.is_rejected || cost.is_cut {
            return;
        }

        self.accepted_steps[scale as usize].offer(prefix, trial);
        if cost.effect.has_built && prefix.steps.len() < BUILDER_STEPS_MAX {
            self.builders[scale as usize].offer(prefix, trial);
        }
    }

    /// Learns the cost of such a step.
    pub fn offer_elite(&mut self, scale: Scale, prefix: &Program, trial: &Trial, limits: Limits) {
        let cost = &trial.cost;
        let candidate = |metric, elite_index| Candidate {
            name: cost.name.clone(),
            scale,
            metric,
            program: prefix.clone().followed_by(std::slice::from_ref(&trial.step)),
            elite_index,
        };

        // Noise makes many requests seem undercharged a little.
        let is_clear = |rule: &Rule| {
            *rule != Rule::Charge || limits.utilization(*rule, cost) > CLEAR_UNDERCHARGE
        };
        let rule = limits.broken_rules(cost).find(is_clear);
        let crash = trial.crash.as_ref().map(ToString::to_string);
        if let Some(problem) = crash.or(rule.map(|rule| rule.to_string())) {
            let metric = rule.map_or(Metric::Time, Rule::metric);
            let entry = self.suspects.entry((cost.name.clone(), problem));
            entry.or_insert_with(|| Some(candidate(metric, None)));
            return;
        }

        for metric in Metric::ALL {
            let score = metric.score(cost);
            let baseline = self.baselines.get(&cost.name).map_or(0.0, |cost| metric.amount(cost));
            if score <= 1.0 || metric.amount(cost) < baseline * PHASE_FACTOR_MIN {
                continue;
            }

            // What a single request retains is mostly a buffer, which the next request reuses.
            let is_single = matches!(&trial.step, Step::Call(call) if call.repetitions == 1);
            if metric == Metric::RetainedBytes && is_single {
                continue;
            }

            let step_count = prefix.steps.len().min(CELL_STEPS_MAX);
            let cell = (cost.name.clone(), scale, metric, trial.step.is_repeated(), step_count);
            let index = *self.cells.entry(cell).or_insert(self.elites.len());
            match self.elites.get_mut(index) {
                None => self.elites.push(Elite {
                    candidate: candidate(metric, Some(index)),
                    score,
                    examined_score: 0.0,
                }),
                Some(elite) if score > elite.score * IMPROVEMENT_MIN => {
                    elite.candidate = candidate(metric, Some(index));
                    elite.score = score;
                }
                Some(_) => {}
            }
        }
    }

    /// Selects a program that builds a state. Prefers those that have been used least.
    pub fn select_builder(&mut self, scale: Scale, rng: &mut Rng) -> Program {
        let pool = &mut self.builders[scale as usize];
        let entrants = (0..TOURNAMENT_SIZE).filter_map(|_| pool.random_position(rng));
        let winner = entrants.min_by_key(|(index, position)| pool.by_name[*index][*position].uses);
        let Some((index, position)) = winner else { return Program::default() };

        let specimen = &mut pool.by_name[index][position];
        specimen.uses += 1;
        specimen.program.clone()
    }

    /// Returns a random step that the node has accepted before.
    pub fn accepted_step(&self, scale: Scale, rng: &mut Rng) -> Option<Step> {
        let pool = &self.accepted_steps[scale as usize];
        let (index, position) = pool.random_position(rng)?;
        pool.by_name[index][position].program.steps.last().cloned()
    }

    /// Selects an elite to mutate. Prefers the calls on which little time has been spent, and then
    /// high scores.
    pub fn select_elite(&self, rng: &mut Rng) -> Option<Candidate> {
        let priority = |elite: &&Elite| {
            let time = self.exploring_times.get(&elite.candidate.name).copied().unwrap_or_default();
            elite.score.ln_1p() / (0.1 + time.as_secs_f64())
        };
        let entrants = (0..TOURNAMENT_SIZE.min(self.elites.len())).map(|_| rng.pick(&self.elites));
        let winner = entrants.max_by(|a, b| priority(a).total_cmp(&priority(b)))?;
        Some(winner.candidate.clone())
    }

    pub fn charge_exploration(&mut self, name: &str, time: Duration) {
        *self.exploring_times.entry(name.into()).or_default() += time;
    }

    /// Takes the next program to examine: a suspect, or the best elite of the group that has had
    /// the least time.
    pub fn next_candidate(&mut self) -> Option<Candidate> {
        if let Some(suspect) = self.suspects.values_mut().find_map(Option::take) {
            return Some(suspect);
        }

        let group_time = |elite: &Elite| {
            let group = elite.candidate.group();
            (self.group_times.get(&group).copied().unwrap_or_default(), group)
        };
        let priority = |elite: &Elite| {
            let key = (elite.candidate.name.clone(), elite.candidate.metric.is_memory());
            let time = self.examining_times.get(&key).copied().unwrap_or_default();
            elite.score.sqrt() / (0.5 + time.as_secs_f64())
        };
        let elites = self.elites.iter_mut();
        let elite = elites
            .filter(|elite| elite.score > elite.examined_score * REEXAMINE_FACTOR)
            .min_by(|a, b| {
                group_time(a).cmp(&group_time(b)).then_with(|| priority(b).total_cmp(&priority(a)))
            })?;

        elite.examined_score = elite.score;
        Some(elite.candidate.clone())
    }

    /// Replaces an elite by its examined form, or frees its cell if it has turned out to be cheap.
    /// The cell of a long program is freed in any case, so that one defect does not hide others.
    pub fn correct(&mut self, candidate: &Candidate, examined: Option<(Program, f64)>) {
        let Some(elite) = candidate.elite_index.map(|index| &mut self.elites[index]) else {
            // Noise must not hide a later suspect of the same call.
            if examined.is_none() && candidate.metric == Rule::Charge.metric() {
                self.suspects.remove(&(candidate.name.clone(), Rule::Charge.to_string()));
            }
            return;
        };

        elite.score = 1.0;
        if let Some((program, score)) = examined {
            elite.candidate.program = program;
            if candidate.program.steps.len() <= CELL_STEPS_MAX {
                elite.score = score;
            }
        }
        elite.examined_score = elite.score;
    }

    pub fn charge_examination(&mut self, candidate: &Candidate, time: Duration) {
        let key = (candidate.name.clone(), candidate.metric.is_memory());
        *self.examining_times.entry(key).or_default() += time;
        *self.group_times.entry(candidate.group()).or_default() += time;
    }

    pub fn builder_count(&self) -> usize {
        self.builders.iter().map(|pool| pool.positions.len()).sum()
    }

    /// Each elite with its score, and whether it has been examined.
    pub fn elites(&self) -> impl Iterator<Item = (&Candidate, f64, bool)> {
        self.elites.iter().map(|elite| (&elite.candidate, elite.score, elite.examined_score > 0.0))
    }
}
