//! Looks for expensive programs at small, fixed sizes. A step can then raise its cost for each byte
//! only if that cost depends on more sizes at once.
//!
//! An execution builds a state with a few steps, and sends probes to copies of that state. Its
//! `Strategy` chooses both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_base::Rng;
use quorate_harness::{Protocol, cpu_time};

use super::archive::{Archive, Candidate};
use super::execution::Execution;
use super::forms::{Form, Forms};
use super::lab::{Lab, Mode};
use super::program::{COUNTS_ALL_PROBABILITY, Call, Program, Scale, Step};
use super::report::Report;

const PREFIX_STEPS_MAX: usize = 3;
const SURVEY_BUILDERS_MAX: u64 = 10;
/// A copy of the state receives at most this many probes.
const BATCH_PROBES_MAX: usize = 40;
const BATCH_READS_MAX: usize = 10;
/// The number of probes of `Strategy::Siblings`.
const SIBLING_PROBES: usize = 20;
/// The number of reads from which `Strategy::Fuzz` selects one to edit, and the number of edits.
const FUZZ_READS: usize = 100;
const FUZZ_EDITS: usize = 30;
const LARGE_RESPONSE_BYTES: usize = 100_000;
/// The probes of an execution take this long, plus three times the time of its prefix.
const PROBE_TIME_MIN: Duration = Duration::from_millis(15);
/// The share of the executions with a prefix that also run the phases.
const PHASE_PROBABILITY: f64 = 0.06;
/// The share of the random probes that use the same call as an earlier step, with other arguments.
const SIBLING_PROBABILITY: f64 = 0.15;
/// The share of the programs whose node has access control.
const AUTH_PROBABILITY: f64 = 0.15;
/// The share of the plain probes that are repeated.
const BURST_PROBABILITY: f64 = 0.15;
const OBJECT_CONFIRMATIONS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Strategy {
    /// Sends plain calls, alone or after one other, to find their forms.
    Discover,
    /// Builds a rich state from large versions of many forms, and probes it with other forms. One
    /// execution thus tries many combinations, and the examination removes the needless steps.
    Survey,
    /// Repeats two forms of which the second depends on the first, and probes that state in the same
    /// way. Other builders would often take their names.
    Pair,
    /// Stores long texts, and sends many patterns, filters or JSON to the calls that return them.
    Fuzz,
    /// Builds many objects without a record, such as watches. Then sends other requests of the same
    /// call in the same way, such as on the same stream.
    Siblings,
    /// Varies the most expensive program of a call.
    Mutate,
    /// Chooses all texts at random. A probe that builds something new becomes a step of later
    /// executions.
    Random,
}

/// Each strategy with its share of the time.
const STRATEGIES: [(Strategy, u32); 7] = [
    (Strategy::Discover, 2),
    (Strategy::Survey, 4),
    (Strategy::Pair, 2),
    (Strategy::Fuzz, 2),
    (Strategy::Siblings, 1),
    (Strategy::Mutate, 2),
    (Strategy::Random, 1),
];

pub struct Explorer {
    /// The protocol and the index of each call.
    calls: Vec<(Protocol, usize)>,
    /// The protocols whose costs the search judges. The others only build states.
    targets: Vec<Protocol>,
    forms: Forms,
    /// The time that each of `STRATEGIES` has had.
    times: [Duration; STRATEGIES.len()],
}

impl Explorer {
    pub fn new(targets: &[Protocol]) -> Explorer {
        let protocols: BTreeSet<Protocol> =
            targets.iter().flat_map(|protocol| [*protocol, protocol.write_protocol()]).collect();
        let calls_of = |protocol: Protocol| {
            (0..protocol.client(true).call_names().len()).map(move |index| (protocol, index))
        };
        Explorer {
            calls: protocols.into_iter().flat_map(calls_of).collect(),
            targets: targets.into(),
            forms: Forms::default(),
            times: Default::default(),
        }
    }

    pub fn measure_baselines(&self, lab: &mut Lab, archive: &mut Archive) {
        for phase in Step::PHASES {
            let outcome = lab
                .run(&Program::default().followed_by(std::slice::from_ref(phase)), Mode::Measure);
            outcome.trials.iter().for_each(|trial| archive.set_baseline(&trial.cost));
        }
    }

    /// Only looks for forms, which most other strategies need.
    pub fn discover(
        &mut self,
        lab: &mut Lab,
        archive: &mut Archive,
        report: &mut Report,
        rng: &mut Rng,
    ) {
        self.execute(Strategy::Discover, lab, archive, report, rng);
    }

    /// Runs one execution with the strategy that is furthest behind its share.
    pub fn explore(
        &mut self,
        lab: &mut Lab,
        archive: &mut Archive,
        report: &mut Report,
        rng: &mut Rng,
    ) {
        let weighted_time = |index: &usize| self.times[*index] / STRATEGIES[*index].1;
        let indexes = (0..STRATEGIES.len()).filter(|index| self.can_use(STRATEGIES[*index].0));
        let index = indexes.min_by_key(weighted_time).unwrap_or(0);

        let start_time = lab.cpu_time();
        self.execute(STRATEGIES[index].0, lab, archive, report, rng);
        self.times[index] += lab.cpu_time() - start_time;
    }

    /// Whether there are forms for this strategy.
    fn can_use(&self, strategy: Strategy) -> bool {
        match strategy {
            Strategy::Pair => !self.forms.pairs.is_empty(),
            Strategy::Fuzz => !self.forms.editable_reads.is_empty(),
            Strategy::Siblings => !self.forms.object_builders.is_empty(),
            Strategy::Discover | Strategy::Survey | Strategy::Mutate | Strategy::Random => true,
        }
    }

    fn execute(
        &mut self,
        strategy: Strategy,
        lab: &mut Lab,
        archive: &mut Archive,
        report: &mut Report,
        rng: &mut Rng,
    ) {
        let plan = self.plan(strategy, archive, rng);
        let Plan { strategy, scale, prefix, elite } = &plan;

        let prober = Prober { explorer: self, archive, plan: &plan };
        let mut probe_rng = rng.fork();
        let has_phases = match strategy {
            Strategy::Discover | Strategy::Fuzz | Strategy::Siblings => false,
            Strategy::Survey | Strategy::Pair => rng.chance(3.0 * PHASE_PROBABILITY),
            _ => !prefix.steps.is_empty() && rng.chance(PHASE_PROBABILITY),
        };
        let outcome = lab.run_then(prefix, Mode::Explore, |execution| {
            prober.send_batches(execution, has_phases, &mut probe_rng)
        });

        for (index, trial) in outcome.trials.iter().enumerate() {
            let earlier_steps = prefix.prefix(index.min(prefix.steps.len()));
            archive.offer_builder(*scale, &earlier_steps, trial);
            if self.is_target(&trial.step) {
                archive.offer_elite(*scale, &earlier_steps, trial, lab.limits);
            }
            let is_warm_up =
                outcome.trials.get(index + 1).is_some_and(|next| next.step == trial.step);
            if *strategy == Strategy::Discover && index >= prefix.steps.len() && !is_warm_up {
                self.forms.offer(prefix, trial);
                if !prefix.steps.is_empty() {
                    self.forms.offer_pair(prefix, &outcome.trials[0], trial, lab);
                }
            }
            if matches!(&trial.step, Step::Call(call) if call.is_typical()) {
                report.count_charge(*scale, &trial.cost);
            }
        }

        if let Some(elite) = elite {
            archive.charge_exploration(&elite.name, outcome.cpu_time);
        }
    }

    fn is_target(&self, step: &Step) -> bool {
        match step {
            Step::Call(call) => self.targets.contains(&call.protocol),
            _ => self.targets.iter().any(|protocol| *protocol == protocol.write_protocol()),
        }
    }

    fn plan(&self, strategy: Strategy, archive: &mut Archive, rng: &mut Rng) -> Plan {
        let elite = (strategy == Strategy::Mutate).then(|| archive.select_elite(rng)).flatten();
        let scale = match &elite {
            Some(elite) => elite.scale,
            None if matches!(strategy, Strategy::Discover | Strategy::Fuzz) => Scale::Payloads,
            None if strategy == Strategy::Siblings => Scale::Counts,
            None => *rng.pick(&Scale::ALL),
        };

        let prefix = match (strategy, &elite) {
            (_, Some(elite)) if rng.chance(0.4) => {
                let prefix = elite.program.prefix(elite.program.steps.len() - 1);
                self.enriched(prefix, scale, rng)
            }
            (_, Some(elite)) => mutate_prefix(elite, archive, rng),
            (Strategy::Discover, _) => self.plain_prefix(rng),
            (Strategy::Survey, _) => {
                let has_auth = rng.chance(2.0 * AUTH_PROBABILITY);
                self.enriched(Program { has_auth, ..Program::default() }, scale, rng)
            }
            (Strategy::Pair, _) => {
                let pair = self.forms.pairs.pick(rng).map(|form| form.program.clone());
                pair.map_or_else(Program::default, |pair| {
                    pair.varied(scale, 2.0 * COUNTS_ALL_PROBABILITY, rng)
                })
            }
            (Strategy::Fuzz, _) => {
                let program = self.forms.long_builders.pick(rng).map(|form| form.program.clone());
                program.map_or_else(Program::default, |program| program.varied(scale, 1.0, rng))
            }
            (Strategy::Siblings, _) => {
                let form = self.forms.object_builders.pick(rng);
                form.map_or_else(Program::default, |form| {
                    form.large_builder(scale, rng).on_one_stream()
                })
            }
            _ => random_prefix(scale, archive, rng),
        };
        Plan { strategy, scale, prefix, elite }
    }

    fn plain_prefix(&self, rng: &mut Rng) -> Program {
        let form = rng.chance(0.6).then(|| self.forms.first_builders.pick(rng)).flatten();
        let has_auth = rng.chance(AUTH_PROBABILITY);
        form.map_or(Program { has_auth, ..Program::default() }, |form| form.program.clone())
    }

    /// Appends large versions of random builders.
    fn enriched(&self, mut prefix: Program, scale: Scale, rng: &mut Rng) -> Program {
        for _ in prefix.steps.len() as u64..rng.between(2, SURVEY_BUILDERS_MAX) {
            let builders = match rng.below(6) {
                0..2 if scale == Scale::Payloads => &self.forms.long_builders,
                0..2 => &self.forms.builders_by_call,
                2..4 => &self.forms.pairs,
                _ => &self.forms.builders,
            };
            let Some(form) = builders.pick(rng) else { continue };
            if prefix.has_auth || !form.program.has_auth {
                prefix.steps.extend(form.large_builder(scale, rng).steps);
            }
        }
        prefix
    }
}

/// What an execution does.
struct Plan {
    strategy: Strategy,
    scale: Scale,
    prefix: Program,
    elite: Option<Candidate>,
}

fn random_prefix(scale: Scale, archive: &mut Archive, rng: &mut Rng) -> Program {
    let mut prefix = Program { has_auth: rng.chance(AUTH_PROBABILITY), ..Program::default() };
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
    let steps_max = PREFIX_STEPS_MAX.max(prefix.steps.len());
    while prefix.steps.len() + builder.steps.len() > steps_max {
        prefix.steps.remove(rng.below(prefix.steps.len() as u64) as usize);
    }

    let position = if rng.chance(0.7) { prefix.steps.len() } else { 0 };
    prefix.has_auth |= builder.has_auth;
    prefix.steps.splice(position..position, builder.steps);
}

/// Repeats a step that has retained memory. Buffers soon stop growing, but objects add up.
fn confirm_objects(execution: &mut Execution<'_>, step: &Step) {
    for _ in 0..OBJECT_CONFIRMATIONS {
        if execution.has_ended() || !execution.probe(step).effect.has_objects {
            return;
        }
    }
}

/// Chooses and sends probes in the child process.
struct Prober<'a> {
    explorer: &'a Explorer,
    archive: &'a Archive,
    plan: &'a Plan,
}

impl Prober<'_> {
    fn send_batches(&self, execution: &mut Execution<'_>, has_phases: bool, rng: &mut Rng) {
        let reporter = execution.reporter;
        let time_max = PROBE_TIME_MIN + 3 * cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID);
        let mut time = Duration::ZERO;

        if let Some(step) = self.plan.elite.as_ref().and_then(|elite| elite.program.steps.last()) {
            time += reporter.run_in_copy(|| drop(execution.probe(step)));
        }
        for phase in
            Step::PHASES.iter().filter(|phase| has_phases && self.explorer.is_target(phase))
        {
            reporter.run_in_copy(|| drop(execution.probe(phase)));
        }
        match self.plan.strategy {
            Strategy::Survey | Strategy::Pair => return self.send_round(execution, rng),
            Strategy::Fuzz => return self.fuzz_texts(execution, rng),
            Strategy::Siblings => return self.send_siblings(execution, rng),
            Strategy::Discover | Strategy::Mutate | Strategy::Random => {}
        }

        while time < time_max {
            let mut batch_rng = rng.fork();
            let batch_time = time_max - time;
            time += reporter.run_in_copy(|| self.send_batch(execution, batch_time, &mut batch_rng));
        }
    }

    /// Sends plain requests of the last call in the prefix, each to its own copy of the state.
    fn send_siblings(&self, execution: &mut Execution<'_>, rng: &mut Rng) {
        let Some((_, call)) = self.plan.prefix.calls().last() else { return };
        let steps =
            (0..SIBLING_PROBES).map(|_| Step::Call(call.plain_sibling(self.plan.scale, rng)));

        let reporter = execution.reporter;
        for step in steps.filter(|step| self.explorer.is_target(step)) {
            reporter.run_in_copy(|| drop(execution.probe(&step)));
        }
    }

    /// Sends each call at least once.
    fn send_round(&self, execution: &mut Execution<'_>, rng: &mut Rng) {
        let mut forms = self.explorer.forms.by_call.round(rng);
        forms.retain(|form| {
            form.program.steps.last().is_some_and(|step| self.explorer.is_target(step))
        });
        let (reads, writes): (Vec<_>, Vec<_>) = forms.into_iter().partition(|form| form.is_read);
        let reporter = execution.reporter;
        for batch in reads.chunks(BATCH_READS_MAX).chain(writes.chunks(1)) {
            let steps = Vec::from_iter(batch.iter().filter_map(|form| self.form_probe(form, rng)));
            reporter.run_in_copy(|| {
                for step in &steps {
                    if execution.probe(step).effect.is_large || execution.has_ended() {
                        return;
                    }
                }
            });
        }
    }

    /// Sends reads with random patterns, filters or JSON. Then edits these texts in the slowest
    /// read, and keeps each edit that makes it slower. Only the uncharged time of a turn counts.
    fn fuzz_texts(&self, execution: &mut Execution<'_>, rng: &mut Rng) {
        let models = self.large_editable_reads(execution, rng);
        if models.is_empty() {
            return;
        }

        let scale = self.plan.scale;
        let mut slowest: Option<(Call, Duration)> = None;

        for index in 0..FUZZ_READS + FUZZ_EDITS {
            let call = match &slowest {
                Some((call, _)) if index >= FUZZ_READS => call.clone().edited(scale, rng),
                _ => rng.pick(&models).editable_sibling(scale, rng).widened(scale),
            };
            let cost = execution.probe(&Step::Call(call.clone()));
            if cost.effect.is_large || execution.has_ended() {
                return;
            }

            let time = cost.times.uncharged_turn;
            if !cost.is_rejected && slowest.as_ref().is_none_or(|(_, max)| time > *max) {
                slowest = Some((call, time));
            }
        }
    }

    /// Sends forms of the calls that can have an editable text. Returns those with a large response.
    fn large_editable_reads(&self, execution: &mut Execution<'_>, rng: &mut Rng) -> Vec<Call> {
        let Forms { by_call, editable_reads, .. } = &self.explorer.forms;
        let mut calls = BTreeMap::new();

        for form in by_call.round_among(editable_reads, rng).iter().filter(|form| form.is_read) {
            let Some(step @ Step::Call(call)) = form.program.steps.last() else { continue };
            if !self.explorer.is_target(step) {
                continue;
            }

            let cost = execution.probe(step);
            if execution.has_ended() {
                return Vec::new();
            }
            if cost.bytes.received >= LARGE_RESPONSE_BYTES {
                calls.insert(cost.name, call.clone());
            }
        }
        calls.into_values().collect()
    }

    /// The last step of a form, as it is or in a large version.
    fn form_probe(&self, form: &Form, rng: &mut Rng) -> Option<Step> {
        let mut program = form.program.clone();
        match (form.is_read, rng.below(8)) {
            (_, 0..4) => {}
            (true, 4..6) => program.widen(self.plan.scale),
            _ => program = program.varied(self.plan.scale, COUNTS_ALL_PROBABILITY, rng),
        }
        program.steps.pop()
    }

    /// Sends probes until one of them changes the state much. If there is an elite, most batches
    /// mutate its last call, and continue from each mutation that has raised the score.
    fn send_batch(&self, execution: &mut Execution<'_>, time_max: Duration, rng: &mut Rng) {
        let elite = self.plan.elite.as_ref().filter(|_| rng.chance(0.7));
        let mut best_step = elite.and_then(|elite| elite.program.steps.last().cloned());
        let mut best_score = None;

        for _ in 0..BATCH_PROBES_MAX {
            let step = match &best_step {
                Some(step @ Step::Call(_)) => self.mutated(step.clone(), rng),
                _ => self.new_probe(rng),
            };
            let cost = execution.probe(&step);
            let is_late = cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID) > time_max;
            // A form must not depend on an earlier probe.
            let is_discovering = self.plan.strategy == Strategy::Discover;
            if is_discovering && cost.effect.has_objects {
                confirm_objects(execution, &step);
            }
            let has_changed = cost.effect.is_large || is_discovering && cost.effect.has_built;
            if has_changed || execution.has_ended() || is_late {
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

    fn new_probe(&self, rng: &mut Rng) -> Step {
        match self.plan.strategy {
            Strategy::Discover if rng.chance(BURST_PROBABILITY) => {
                Step::Call(self.discovery_call(rng).into_plain(rng).into_burst())
            }
            Strategy::Discover => Step::Call(self.discovery_call(rng).into_plain(rng)),
            _ => self.random_probe(rng),
        }
    }

    /// Prefers the call of the earlier step, and the calls that have many forms.
    fn discovery_call(&self, rng: &mut Rng) -> Call {
        let model = match rng.below(8) {
            0 => Some(&self.plan.prefix),
            1..4 => self.explorer.forms.by_call.pick_weighted(rng),
            _ => None,
        };
        match model.and_then(|program| program.calls().last()) {
            Some((_, call)) => call.sibling(self.plan.scale, rng),
            None => self.random_call(rng),
        }
    }

    fn random_call(&self, rng: &mut Rng) -> Call {
        let (protocol, index) = *rng.pick(&self.explorer.calls);
        Call::random(protocol, index, self.plan.scale, rng)
    }

    fn random_probe(&self, rng: &mut Rng) -> Step {
        if !self.plan.prefix.steps.is_empty()
            && rng.chance(SIBLING_PROBABILITY)
            && let Step::Call(call) = rng.pick(&self.plan.prefix.steps)
        {
            return Step::Call(call.sibling(self.plan.scale, rng));
        }

        match rng.chance(0.6).then(|| self.archive.accepted_step(self.plan.scale, rng)).flatten() {
            Some(step) if rng.chance(0.4) => step,
            Some(step) => self.mutated(step, rng),
            None => Step::Call(self.random_call(rng)),
        }
    }

    fn mutated(&self, mut step: Step, rng: &mut Rng) -> Step {
        if let Step::Call(call) = &mut step {
            (0..rng.between(1, 2)).for_each(|_| call.mutate(self.plan.scale, rng));
        }
        step
    }
}
