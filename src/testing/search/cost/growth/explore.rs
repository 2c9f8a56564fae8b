//! Looks for expensive programs at small, fixed sizes. A step can then raise its cost for each byte
//! only if that cost depends on more sizes at once.
//!
//! An execution builds a state with a few steps, and sends probes to copies of that state. A probe
//! that builds something new becomes a step of later executions.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_base::Rng;
use quorate_harness::{Protocol, cpu_time};

use super::archive::{Archive, Candidate};
use super::execution::Execution;
use super::lab::{Lab, Mode};
use super::program::{Call, Program, Scale, Step};
use super::report::Report;

const PREFIX_STEPS_MAX: usize = 3;
/// A copy of the state receives at most this many probes.
const BATCH_PROBES_MAX: usize = 40;
/// The probes of an execution take this long, plus twice the time of its prefix.
const PROBE_TIME_MIN: Duration = Duration::from_millis(15);
/// The share of the executions with a prefix that also run the phases.
const PHASE_PROBABILITY: f64 = 0.06;
/// The share of the random probes that use the same call as an earlier step, with other arguments.
const SIBLING_PROBABILITY: f64 = 0.15;

pub struct Explorer {
    /// The protocol and the index of each call.
    calls: Vec<(Protocol, usize)>,
}

impl Explorer {
    pub fn new(protocols: &[Protocol]) -> Explorer {
        let protocols: BTreeSet<Protocol> =
            protocols.iter().flat_map(|protocol| [*protocol, protocol.write_protocol()]).collect();
        let calls_of = |protocol: Protocol| {
            (0..protocol.client(true).call_names().len()).map(move |index| (protocol, index))
        };
        Explorer { calls: protocols.into_iter().flat_map(calls_of).collect() }
    }

    pub fn measure_baselines(&self, lab: &mut Lab, archive: &mut Archive) {
        for phase in Step::PHASES {
            let outcome = lab
                .run(&Program::default().followed_by(std::slice::from_ref(phase)), Mode::Measure);
            outcome.trials.iter().for_each(|trial| archive.set_baseline(&trial.cost));
        }
    }

    /// Runs one execution.
    pub fn explore(
        &self,
        lab: &mut Lab,
        archive: &mut Archive,
        report: &mut Report,
        rng: &mut Rng,
    ) {
        let elite = rng.chance(0.45).then(|| archive.select_elite(rng)).flatten();
        let scale = elite.as_ref().map_or(*rng.pick(&Scale::ALL), |elite| elite.scale);
        let prefix = match &elite {
            Some(elite) => mutate_prefix(elite, archive, rng),
            None => random_prefix(scale, archive, rng),
        };

        let prober =
            Prober { explorer: self, archive, scale, prefix: &prefix, elite: elite.as_ref() };
        let mut probe_rng = rng.fork();
        let has_phases = !prefix.steps.is_empty() && rng.chance(PHASE_PROBABILITY);
        let outcome = lab.run_then(&prefix, Mode::Explore, |execution| {
            prober.send_batches(execution, has_phases, &mut probe_rng)
        });

        for (index, trial) in outcome.trials.iter().enumerate() {
            archive.offer(scale, &prefix.prefix(index.min(prefix.steps.len())), trial, lab.limits);
            if matches!(&trial.step, Step::Call(call) if call.is_typical()) {
                report.count_charge(scale, &trial.cost);
            }
        }
        if let Some(elite) = elite {
            archive.charge_exploration(&elite.name, outcome.cpu_time);
        }
    }
}

fn random_prefix(scale: Scale, archive: &mut Archive, rng: &mut Rng) -> Program {
    let mut prefix = Program { has_auth: rng.chance(0.15), ..Program::default() };
    for _ in 0..*rng.pick(&[0, 1, 1, 1, 2, 2]) {
        add_builder(&mut prefix, scale, archive, rng);
    }
    prefix
}

/// Keeps the steps before the elite's last one, adds a builder to them, or changes one of them.
fn mutate_prefix(elite: &Candidate, archive: &mut Archive, rng: &mut Rng) -> Program {
    let mut prefix = elite.program.prefix(elite.program.steps.len() - 1);
    let index = rng.below(prefix.steps.len().max(1) as u64) as usize;
    match (rng.below(4), prefix.steps.get_mut(index)) {
        (0, _) => {}
        (1, Some(Step::Call(call))) => call.mutate(elite.scale, rng),
        _ => add_builder(&mut prefix, elite.scale, archive, rng),
    }
    prefix
}

fn add_builder(prefix: &mut Program, scale: Scale, archive: &mut Archive, rng: &mut Rng) {
    let builder = archive.select_builder(scale, rng);
    while prefix.steps.len() + builder.steps.len() > PREFIX_STEPS_MAX {
        prefix.steps.remove(rng.below(prefix.steps.len() as u64) as usize);
    }

    let position = if rng.chance(0.7) { prefix.steps.len() } else { 0 };
    prefix.has_auth |= builder.has_auth;
    prefix.steps.splice(position..position, builder.steps);
}

/// Chooses and sends probes in the child process.
struct Prober<'a> {
    explorer: &'a Explorer,
    archive: &'a Archive,
    scale: Scale,
    prefix: &'a Program,
    elite: Option<&'a Candidate>,
}

impl Prober<'_> {
    fn send_batches(&self, execution: &mut Execution<'_>, has_phases: bool, rng: &mut Rng) {
        let reporter = execution.reporter;
        let time_max = PROBE_TIME_MIN + 2 * cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID);
        let mut time = Duration::ZERO;

        if let Some(step) = self.elite.and_then(|elite| elite.program.steps.last()) {
            time += reporter.run_in_copy(|| drop(execution.probe(step)));
        }
        for phase in Step::PHASES.iter().filter(|_| has_phases) {
            reporter.run_in_copy(|| drop(execution.probe(phase)));
        }
        while time < time_max {
            let mut batch_rng = rng.fork();
            let batch_time = time_max - time;
            time += reporter.run_in_copy(|| self.send_batch(execution, batch_time, &mut batch_rng));
        }
    }

    /// Sends probes until one of them changes the state much. If there is an elite, most batches
    /// mutate its last call, and continue from each mutation that has raised the score.
    fn send_batch(&self, execution: &mut Execution<'_>, time_max: Duration, rng: &mut Rng) {
        let elite = self.elite.filter(|_| rng.chance(0.7));
        let mut best_step = elite.and_then(|elite| elite.program.steps.last().cloned());
        let mut best_score = None;

        for _ in 0..BATCH_PROBES_MAX {
            let step = match &best_step {
                Some(step @ Step::Call(_)) => self.mutated(step.clone(), rng),
                _ => self.random_probe(rng),
            };
            let cost = execution.probe(&step);
            let is_late = cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID) > time_max;
            if cost.effect.is_large || execution.has_ended() || is_late {
                return;
            }

            let Some(elite) = elite.filter(|elite| elite.name == cost.name) else { continue };
            let score = elite.metric.score(&cost);
            if score > *best_score.get_or_insert(score.max(1.0)) {
                best_score = Some(score);
                best_step = Some(step);
            }
        }
    }

    fn random_probe(&self, rng: &mut Rng) -> Step {
        if !self.prefix.steps.is_empty()
            && rng.chance(SIBLING_PROBABILITY)
            && let Step::Call(call) = rng.pick(&self.prefix.steps)
        {
            return Step::Call(call.sibling(self.scale, rng));
        }

        match rng.chance(0.6).then(|| self.archive.accepted_step(self.scale, rng)).flatten() {
            Some(step) if rng.chance(0.4) => step,
            Some(step) => self.mutated(step, rng),
            None => {
                let (protocol, index) = *rng.pick(&self.explorer.calls);
                Step::Call(Call::random(protocol, index, self.scale, rng))
            }
        }
    }

    fn mutated(&self, mut step: Step, rng: &mut Rng) -> Step {
        if let Step::Call(call) = &mut step {
            (0..rng.between(1, 2)).for_each(|_| call.mutate(self.scale, rng));
        }
        step
    }
}
