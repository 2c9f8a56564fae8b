//! The elites: the most expensive programs so far, one for each `Goal` and `Shape`. Keeping them
//! separate prevents one expensive call from dominating the search.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::Rng;

use super::execution::nominal_time;
use super::measurement::Cost;
use super::program::{FEW_REPETITIONS, InitialState, Program, Step};

/// A program replaces an elite only if it is better by this factor, which exceeds the usual
/// measurement noise.
const IMPROVEMENT_MIN: f64 = 1.25;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Goal {
    LongestTurn,
    PerByteSent,
    PerByteStored,
    UncountedWork,
    /// Rewards steps that add records or leave requests pending. A large state is not a defect, but
    /// it can make other calls expensive.
    Records,
    Memory,
    WastedTime,
    LongestWrite,
    MemoryPerByte,
    LoggedPerByte,
}

const GOALS: [(Goal, &str); 10] = [
    (Goal::LongestTurn, "longest turn within the limit, ms"),
    (Goal::PerByteSent, "ns per byte sent or received"),
    (Goal::PerByteStored, "ns per call and byte stored earlier"),
    (Goal::UncountedWork, "CPU time as a multiple of the counted work"),
    (Goal::Records, "records stored and requests pending"),
    (Goal::Memory, "MiB allocated"),
    (Goal::WastedTime, "ms per write without effect"),
    (Goal::LongestWrite, "ms for which one request holds all writes"),
    (Goal::MemoryPerByte, "bytes allocated per byte sent"),
    (Goal::LoggedPerByte, "bytes logged per byte sent"),
];

impl Goal {
    /// Rates a step for this goal. A higher score means a more expensive step. The constants in the
    /// divisors prevent tiny steps from scoring high through their fixed costs.
    fn score(self, cost: &Cost) -> f64 {
        let requests = cost.requests.max(1);
        let nanos = cost.total_time.as_nanos() as f64;
        match self {
            Goal::LongestTurn => cost.longest_turn.as_secs_f64() * 1e3,
            Goal::PerByteSent => nanos / (cost.sent_bytes + cost.received_bytes + 1000) as f64,
            Goal::PerByteStored => {
                nanos
                    / requests as f64
                    / (cost.state_bytes + cost.sent_bytes as u64 + 10_000) as f64
            }
            Goal::UncountedWork => nanos / (nominal_time(cost.work).as_nanos() + 500_000) as f64,
            Goal::Records => cost.added_records as f64 + cost.pending_requests as f64,
            Goal::WastedTime => cost.wasted_time.as_secs_f64() * 1e3 / requests as f64,
            Goal::LongestWrite => cost.write_time.as_secs_f64() * 1e3 / requests as f64,
            Goal::Memory => cost.memory_growth_bytes() as f64 / f64::from(1 << 20),
            Goal::MemoryPerByte => {
                cost.memory_growth_bytes() as f64 / (cost.sent_bytes + 10_000) as f64
            }
            Goal::LoggedPerByte => {
                cost.logged_bytes as f64 / (cost.sent_bytes + 20_000 * requests) as f64
            }
        }
    }
}

/// A class of steps: the call name, the initial state, and whether the step lacks permission,
/// repeats often and has a long text.
type Shape = (String, InitialState, [bool; 3]);

fn shape(initial_state: InitialState, step: &Step, cost: &Cost) -> Shape {
    let is_long = matches!(step, Step::Call(call) if call.has_long_text());
    (
        cost.name.clone(),
        initial_state,
        [cost.lacks_permission, cost.requests > FEW_REPETITIONS, is_long],
    )
}

struct Elite {
    name: String,
    score: f64,
    /// The score, reduced according to the time that the program's earlier steps take. This favors
    /// programs without useless steps.
    fitness: f64,
    program: Program,
}

#[derive(Default)]
pub struct Population {
    elites: [Vec<Elite>; GOALS.len()],
    /// For each shape, the index of its elite in each list of `elites`.
    elite_indexes: BTreeMap<Shape, usize>,
    /// For each call name, the time spent running programs that were derived from the call's
    /// elites.
    time_by_call: BTreeMap<String, Duration>,
}

impl Population {
    /// Makes `prefix` followed by `step` the elite of each goal for which it beats the current
    /// elite. `time_before` is the time that `prefix` took, and `cost` is the cost of `step`.
    pub fn offer(&mut self, prefix: &Program, time_before: Duration, step: &Step, cost: &Cost) {
        let shape_count = self.elite_indexes.len();
        let index = *self
            .elite_indexes
            .entry(shape(prefix.initial_state, step, cost))
            .or_insert(shape_count);
        for (elites, (goal, _)) in self.elites.iter_mut().zip(GOALS) {
            let score = goal.score(cost);
            let fitness = score / (1.0 + time_before.as_secs_f64() * 200.0).sqrt();
            if elites.get(index).is_none_or(|best| fitness > best.fitness * IMPROVEMENT_MIN) {
                let mut program = prefix.clone();
                program.steps.push(step.clone());
                let elite = Elite { name: cost.name.clone(), score, fitness, program };
                if index == shape_count { elites.push(elite) } else { elites[index] = elite }
            }
        }
    }

    /// Whether the step is the first of its shape, or beats the best step of that shape for some
    /// goal.
    pub fn is_progress(&self, initial_state: InitialState, step: &Step, cost: &Cost) -> bool {
        let Some(&index) = self.elite_indexes.get(&shape(initial_state, step, cost)) else {
            return true;
        };
        let best_scores = self.elites.iter().map(|elites| elites[index].score);
        best_scores.zip(GOALS).any(|(best, (goal, _))| goal.score(cost) > best * IMPROVEMENT_MIN)
    }

    /// Selects a program to mutate, and returns it with the name of its last call. The tournament
    /// prefers high scores, and calls on which the search has spent little time.
    pub fn select(&self, rng: &mut Rng) -> (String, Program) {
        self.tournament(rng.pick::<Vec<Elite>>(&self.elites), rng)
    }

    /// Selects a program that builds a large state.
    pub fn select_builder(&self, rng: &mut Rng) -> (String, Program) {
        self.tournament(
            &self.elites[*rng.pick(&[Goal::Records, Goal::LoggedPerByte]) as usize],
            rng,
        )
    }

    fn tournament(&self, elites: &[Elite], rng: &mut Rng) -> (String, Program) {
        let priority = |elite: &Elite| {
            elite.fitness.sqrt()
                / (0.1 + self.time_by_call.get(&elite.name).map_or(0.0, Duration::as_secs_f64))
        };
        let entrants = (0..elites.len().min(2 << rng.below(5))).map(|_| rng.pick(elites));
        let winner = entrants.max_by(|a, b| priority(a).total_cmp(&priority(b)));
        winner.map(|elite| (elite.name.clone(), elite.program.clone())).unwrap_or_default()
    }

    pub fn charge(&mut self, name: String, time: Duration) {
        *self.time_by_call.entry(name).or_default() += time;
    }

    pub fn contains(&self, name: &str) -> bool {
        self.elite_indexes.keys().any(|(call_name, ..)| call_name == name)
    }

    /// Prints the five most expensive calls for each goal.
    pub fn report(&self) {
        for (elites, (_, title)) in self.elites.iter().zip(GOALS) {
            println!("{title} (single measurements):");
            let mut sorted_elites: Vec<&Elite> = elites.iter().collect();
            sorted_elites.sort_by(|a, b| b.score.total_cmp(&a.score));
            let mut seen_names = std::collections::BTreeSet::new();
            for elite in
                sorted_elites.into_iter().filter(|elite| seen_names.insert(&elite.name)).take(5)
            {
                println!("{:12.1}  {} ({})", elite.score, elite.name, elite.program.initial_state);
            }
        }
    }
}
