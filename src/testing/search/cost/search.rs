//! The main loop of the cost search. It shares the time among the strategies, executes their
//! programs, and confirms and shrinks the findings.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_base::Rng;
use quorate_harness::{Node, Protocol, ROUND_BYTES, Setup, cpu_time};

use super::Args;
use super::child::{self, Report};
use super::execution::{Execution, Meter, TIME_BUDGET};
use super::finding::{Finding, Rule};
use super::measurement::Cost;
use super::population::Population;
use super::program::{InitialKeys, InitialState, Program, Step};
use super::recording::{self, REPLAYS};
use super::scaling::{Candidates, SURVEY_STEP_TIMEOUT};
use super::sizes::SizeGenerator;
use super::weights::Weights;
use crate::planted;

/// The minimum and maximum number of probes, which are random calls sent after a program. Once the
/// minimum is reached, probing stops when it has taken as long as the program itself.
const PROBE_COUNT_RANGE: std::ops::Range<usize> = 64..2000;
/// This many probes at the start are variants of the program's last step, instead of unrelated
/// calls.
const VARIANT_PROBES: usize = 40;
/// The kernel kills an execution after this many seconds of CPU time.
const CPU_SECONDS_MAX: u64 = 5;
/// The time of a turn that does nothing.
const TURN_OVERHEAD: Duration = Duration::from_micros(20);
/// The maximum number of executions that `shrink` spends on one finding.
const SHRINKS_MAX: usize = 14;
/// The approximate time of an execution without steps, which is the cost of the fork.
const FORK_TIME: Duration = Duration::from_millis(3);
/// The number of keys in a state with large values, and the size of each value.
const LARGE_VALUES: (usize, usize) = (20, 128 << 10);

type Strategy = fn(&mut Search<'_>, &mut Rng) -> Result<()>;

/// The strategies that generate inputs, each with its relative share of the time.
const STRATEGIES: [(Strategy, u32); 5] = [
    (|search, rng| search.evolve(true, rng), 1),
    (|search, rng| search.evolve(false, rng), 2),
    (|search, rng| search.survey(rng), 10),
    (|search, rng| search.scale(rng), 5),
    (|search, rng| search.flood(rng), 4),
];

/// The result of one execution.
#[derive(Clone, Default)]
pub struct Outcome {
    /// The steps that ran, including the probes. For each step, `costs` has its cost and
    /// `request_samples` the start of its request.
    pub program: Program,
    pub costs: Vec<Cost>,
    request_samples: Vec<String>,
    /// The finding that the last step caused, if any.
    finding: Option<Finding>,
}

impl Outcome {
    fn from_reports(initial_state: InitialState, reports: Vec<Report<Step, Cost>>) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.program.initial_state = initial_state;
        for report in reports {
            match report {
                Report::Started(step, name, sample) => {
                    outcome.program.steps.push(step);
                    outcome.costs.push(Cost { name, ..Cost::default() });
                    outcome.request_samples.push(sample);
                }
                Report::Ended(cost) => {
                    *outcome.costs.last_mut().expect("the step has begun") = cost
                }
                Report::Found(finding) => outcome.finding = Some(finding),
            }
        }
        outcome
    }

    fn signature(&self) -> Option<String> {
        Some(format!(
            "{}: {}",
            self.costs.last().map_or("start", |cost| &cost.name),
            self.finding.as_ref()?
        ))
    }
}

/// What an execution does besides running its program.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// After the program, sends random calls generated from this seed.
    Probe(u64),
    /// After the program, sends the requests of a survey (see `scaling`), generated from this seed.
    Survey(u64),
    /// After the program, sends a flood (see `flood`), generated from this seed.
    Flood(u64),
    /// Ends the execution if a step takes longer than this.
    Measure(Duration),
    /// Checks whether a finding can be reproduced.
    Repeat,
    /// Runs with the planted bug disabled.
    WithoutBug,
    /// Writes the network events to this file.
    Record(&'a File),
}

pub struct Search<'a> {
    pub args: &'a Args,
    protocol: Protocol,
    meter: Meter,
    pub sizes: SizeGenerator,
    pub weights: Weights,
    pub candidates: Candidates,
    /// The total time of all executions, as `meter` measures it.
    pub time_spent: Duration,
    /// One prepared node for each initial state. Executions run in forked children, so these nodes
    /// never change.
    nodes: BTreeMap<Setup, Node>,
    population: Population,
    /// The call and the violated rule of each finding that has been reported, so that it is
    /// reported only once.
    finding_signatures: BTreeSet<String>,
    children_cpu_time: Duration,
    executions: u64,
}

impl Search<'_> {
    /// Runs the search for one protocol. Returns the number of findings.
    pub fn run(args: &Args, protocol: Protocol) -> Result<usize> {
        let meter = Meter {
            turn_limit: args.turn_limit(),
            is_repeatable: args.executions.is_some(),
            step_timeout: None,
        };
        let sizes = SizeGenerator::from_source(args.size_max);
        let build_kind = if cfg!(debug_assertions) {
            "with debug assertions"
        } else {
            "without debug assertions"
        };
        let Args { seed, keys, .. } = args;
        let limit_count = sizes.limits.len();
        println!(
            "cost search: {protocol:?}, seed {seed}, limit {:?}, {keys} keys, {limit_count} sizes, \
             {build_kind}",
            meter.turn_limit
        );
        let mut search = Search {
            args,
            protocol,
            meter,
            sizes,
            weights: Weights::new(protocol),
            candidates: Candidates::default(),
            time_spent: Duration::ZERO,
            nodes: BTreeMap::new(),
            population: Population::default(),
            finding_signatures: BTreeSet::new(),
            children_cpu_time: Duration::ZERO,
            executions: 0,
        };
        let mut rng = Rng::new(args.seed);
        let mut strategy_time = [Duration::ZERO; STRATEGIES.len()];
        while !search.is_done() {
            let next_strategy = strategy_time
                .iter_mut()
                .zip(STRATEGIES)
                .min_by_key(|(time, (_, share))| **time / *share);
            let (strategy_time, (strategy, _)) = next_strategy.expect("there are strategies");
            let time_before = search.time_spent;
            strategy(&mut search, &mut rng)?;
            *strategy_time += (search.time_spent - time_before).max(FORK_TIME);
        }
        search.report();
        Ok(search.finding_signatures.len())
    }

    fn cpu_time(&self) -> Duration {
        cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID) + self.children_cpu_time
    }

    pub fn is_done(&self) -> bool {
        let is_out_of_time = self.cpu_time().as_secs() >= self.args.secs;
        let has_found_bug = planted::is_selected() && !self.finding_signatures.is_empty();
        has_found_bug || self.args.executions.map_or(is_out_of_time, |max| self.executions >= max)
    }

    fn evolve(&mut self, starts_empty: bool, rng: &mut Rng) -> Result<()> {
        let (mut parent_call, mut program) = self.population.select(rng);
        // Replace the program with one that builds a large state, and usually keep the original
        // last step, so that it runs in that state.
        if rng.chance(0.3) {
            let last_step = program.steps.pop();
            (parent_call, program) = self.population.select_builder(rng);
            program.steps.extend(last_step.filter(|_| rng.chance(0.7)));
        }
        program.mutate(&self.population.select(rng).1, &self.sizes, rng);
        // Start from an empty program. Short programs are fast, and show the cost of a call by
        // itself.
        if starts_empty {
            (parent_call, program) = Default::default();
        }
        if starts_empty || rng.chance(0.2) {
            program.initial_state = InitialState {
                has_auth: rng.chance(0.5),
                keys: *rng.pick(&[InitialKeys::None, InitialKeys::Many]),
            };
            program.steps.drain(..program.steps.len().saturating_sub(1));
        }
        let outcome = self.execute(&program, Mode::Probe(rng.next_u64()));
        let time_spent = outcome.costs.iter().map(|cost| cost.elapsed).sum();
        self.population.charge(parent_call, time_spent);
        let passing_steps = outcome.costs.len().saturating_sub(outcome.finding.is_some().into());
        for (index, (step, cost)) in
            outcome.program.steps.iter().zip(&outcome.costs[..passing_steps]).enumerate()
        {
            if starts_empty && let Step::Call(call) = step {
                self.weights.charge(
                    (call.protocol, call.index),
                    program.initial_state.keys,
                    cost.elapsed,
                );
            }
            let prefix_len = index.min(program.steps.len());
            let prefix_time = outcome.costs[..prefix_len].iter().map(|cost| cost.total_time).sum();
            let prefix = Program {
                initial_state: program.initial_state,
                steps: program.steps[..prefix_len].into(),
            };
            self.population.offer(&prefix, prefix_time, step, cost);
        }
        self.confirm(outcome)
    }

    /// Reports the outcome's finding if it is new and can be reproduced.
    pub fn confirm(&mut self, mut outcome: Outcome) -> Result<()> {
        self.end_at_long_turn(&mut outcome);
        let is_wanted = |signature: &str| {
            self.args.only.as_ref().is_none_or(|pattern| pattern.is_match(signature))
        };
        let signature = outcome
            .signature()
            .filter(|text| is_wanted(text) && !self.finding_signatures.contains(text));
        let Some(signature) = signature else { return Ok(()) };
        if self.is_due_to_bug(&outcome)
            && (1..REPLAYS).all(|_| self.reproduce(&outcome.program, &signature).is_some())
        {
            println!("finding after {}: {signature}", self.progress());
            let outcome = self.shrink(outcome, &signature);
            self.record(&outcome, &signature)?;
            self.finding_signatures.insert(signature);
        }
        Ok(())
    }

    fn setup(&self, InitialState { has_auth, keys }: InitialState) -> Setup {
        let (count, value_bytes) = match keys {
            InitialKeys::None => (None, 0),
            InitialKeys::Many => (Some(self.args.keys), 0),
            InitialKeys::Large => (Some(LARGE_VALUES.0), LARGE_VALUES.1.min(self.args.size_max)),
        };
        Setup {
            has_auth,
            keys: count.map(|count| (self.protocol, count)),
            value_bytes,
            ..Setup::default()
        }
    }

    pub fn execute(&mut self, program: &Program, mode: Mode<'_>) -> Outcome {
        let setup = self.setup(program.initial_state);
        let mut node = self.nodes.remove(&setup).unwrap_or_else(|| Node::new(setup));
        let run_in_child =
            |reporter: &child::Reporter| self.run_program(&mut node, program, mode, reporter);
        // SAFETY: the cost search starts no threads.
        let (reports, time) = unsafe { child::run(CPU_SECONDS_MAX, run_in_child) };
        self.nodes.insert(setup, node);
        self.children_cpu_time += time;
        let outcome = Outcome::from_reports(program.initial_state, reports);

        // Executions that confirm a finding can result from timing noise. Do not count them, so
        // that they cannot change the course of a repeatable search.
        let is_confirmation = matches!(mode, Mode::Repeat | Mode::WithoutBug | Mode::Record(_));
        self.executions += u64::from(!is_confirmation);
        if !self.meter.is_repeatable {
            self.time_spent += time;
        } else if !is_confirmation {
            self.time_spent +=
                FORK_TIME + outcome.costs.iter().map(|cost| cost.elapsed).sum::<Duration>();
        }
        outcome
    }

    /// The part of an execution that runs in the child process.
    fn run_program(
        &self,
        node: &mut Node,
        program: &Program,
        mode: Mode<'_>,
        reporter: &child::Reporter,
    ) {
        planted::set_enabled(!matches!(mode, Mode::WithoutBug));
        let file = if let Mode::Record(file) = mode { Some(file) } else { None };
        let step_timeout = match mode {
            Mode::Survey(_) => Some(SURVEY_STEP_TIMEOUT),
            Mode::Measure(time) => Some(time),
            _ => None,
        };
        let meter = Meter { step_timeout, ..self.meter };
        let mut execution = Execution::new(node, meter, reporter, file);
        if self.protocol.write_protocol() == Protocol::Consul {
            execution.fill_catalog();
        }

        let steps = program
            .steps
            .iter()
            .map_while(|step| (!execution.has_ended).then(|| (step, execution.step(step))));
        let last_step = steps.fold(None, |_, step| Some(step));
        match mode {
            Mode::Probe(seed) => {
                self.probe(&mut execution, program.initial_state, last_step, &mut Rng::new(seed))
            }
            Mode::Survey(seed) => {
                self.send_survey(&mut execution, program.initial_state, &mut Rng::new(seed))
            }
            Mode::Flood(seed) => self.send_flood(&mut execution, &mut Rng::new(seed)),
            _ => {}
        }

        execution.violated_rule.inspect(|rule| reporter.send_finding(Finding::Exceeded(*rule)));
    }

    fn probe(
        &self,
        execution: &mut Execution<'_>,
        initial_state: InitialState,
        last_step: Option<(&Step, Cost)>,
        rng: &mut Rng,
    ) {
        let deadline = if last_step.is_some() { execution.elapsed * 2 } else { Duration::MAX };
        // Repetitions tend to use up the rest of the execution's time, so only some executions try
        // them.
        let can_amplify = last_step.is_some() && rng.chance(0.25);
        let amplify =
            |step: &Step, cost: &Cost| self.amplify(initial_state, step, cost, can_amplify);
        let mut next_step = last_step.as_ref().and_then(|(step, cost)| amplify(step, cost));
        // Long texts are slow to generate, so only the first probes have them. Later probes explore
        // the resulting state.
        let long_texts_until = execution.elapsed
            + TIME_BUDGET.mul_f64(
                rng.next_f64().powi(if initial_state.keys == InitialKeys::Many { 6 } else { 1 }),
            );
        for index in 0..PROBE_COUNT_RANGE.end {
            if execution.has_ended
                || next_step.is_none()
                    && index >= PROBE_COUNT_RANGE.start
                    && execution.elapsed > deadline
            {
                break;
            }
            let original_step = last_step.as_ref().filter(|_| index < VARIANT_PROBES);
            let step = next_step
                .or_else(|| original_step?.0.variant(&self.sizes, rng))
                .unwrap_or_else(|| {
                    let step = Step::random(
                        self.weights.choose(initial_state.keys, rng),
                        &self.sizes,
                        rng,
                    );
                    if execution.elapsed > long_texts_until {
                        step.with_short_texts()
                    } else {
                        step
                    }
                });
            next_step = amplify(&step, &execution.step(&step));
        }
    }

    /// Returns the step with eight times as many repetitions, if it is the most expensive of its
    /// `Shape` so far and repeating it might violate a rule. If `has_time` is false, only work
    /// without permission justifies this.
    fn amplify(
        &self,
        initial_state: InitialState,
        step: &Step,
        cost: &Cost,
        has_time: bool,
    ) -> Option<Step> {
        let Step::Call(mut call) = step.clone() else { return None };
        let factor = ROUND_BYTES.checked_div(cost.sent_bytes)?;
        let is_slow =
            cost.longest_turn.saturating_sub(TURN_OVERHEAD) * factor as u32 > self.meter.turn_limit;
        // A call that adds records may get slower with each of them.
        let adds_records = factor > 0 && cost.added_records > call.repetitions as u64;
        let holds_memory =
            cost.memory_growth_bytes() > cost.requests * ROUND_BYTES + 8 * cost.logged_bytes;
        let serves_anonymous =
            Rule::WorkWithoutPermission.utilization(cost, self.meter.turn_limit) > 0.0;
        call.repetitions = cost.requests * 8;
        let is_promising = (has_time && (is_slow || adds_records || holds_memory)
            || serves_anonymous)
            && call.repetitions <= self.sizes.max.min(8192);
        (is_promising && self.population.is_progress(initial_state, step, cost))
            .then_some(Step::Call(call))
    }

    /// If a step had a turn over the time limit, truncates the outcome after the first such step
    /// and sets the finding. A repeatable execution does not stop at that step by itself, so that
    /// timing noise cannot change the course of the search.
    fn end_at_long_turn(&self, outcome: &mut Outcome) {
        if outcome.finding.is_none()
            && let Some(index) =
                outcome.costs.iter().position(|cost| cost.slowest_turn.0 > self.meter.turn_limit)
        {
            outcome.costs.truncate(index + 1);
            outcome.program.steps.truncate(index + 1);
            outcome.finding = Some(Finding::Exceeded(Rule::Turn));
        }
    }

    fn reproduce(&mut self, program: &Program, signature: &str) -> Option<Outcome> {
        let mut outcome = self.execute(program, Mode::Repeat);
        self.end_at_long_turn(&mut outcome);
        (outcome.signature()? == signature).then_some(outcome)
    }

    /// A planted bug counts as found only if, without the bug, the same steps violate no rule and
    /// cost less than half as much.
    fn is_due_to_bug(&mut self, outcome: &Outcome) -> bool {
        if !planted::is_selected() {
            return true;
        }
        let control_outcome = self.execute(&outcome.program, Mode::WithoutBug);
        let is_cheaper =
            match (&outcome.finding, outcome.costs.last(), control_outcome.costs.last()) {
                (Some(Finding::Exceeded(rule)), Some(with_bug), Some(without_bug)) => {
                    2.0 * rule.utilization(without_bug, self.meter.turn_limit)
                        < rule.utilization(with_bug, self.meter.turn_limit)
                }
                _ => true,
            };
        control_outcome.finding.is_none()
            && control_outcome.costs.len() == outcome.costs.len()
            && is_cheaper
    }

    /// Minimizes the program by removing ever shorter runs of steps, and keeps each removal after
    /// which the finding still occurs.
    fn shrink(&mut self, mut smallest_outcome: Outcome, signature: &str) -> Outcome {
        let mut index = 0;
        let mut run_length = smallest_outcome.program.steps.len();
        for _ in 0..SHRINKS_MAX {
            let last_index = smallest_outcome.program.steps.len().saturating_sub(1);
            if index >= last_index {
                index = 0;
                run_length =
                    if run_length > 1 { run_length.min(last_index).div_ceil(2) } else { 0 };
            }
            if run_length == 0 {
                break;
            }
            let mut program = smallest_outcome.program.clone();
            program.steps.drain(index..last_index.min(index + run_length));
            match self.reproduce(&program, signature) {
                Some(outcome) => smallest_outcome = outcome,
                None => index += run_length,
            }
        }
        smallest_outcome
    }

    fn record(&mut self, outcome: &Outcome, signature: &str) -> Result<()> {
        if let Some(Finding::Panic { message, .. }) = &outcome.finding {
            println!("  {message}");
        }
        println!("  {}", outcome.program.initial_state);
        let steps = outcome.program.steps.iter().zip(&outcome.costs).zip(&outcome.request_samples);
        for (index, ((step, cost), sample)) in
            steps.enumerate().skip(outcome.costs.len().saturating_sub(4))
        {
            println!("  {index}. {} ({step}) {sample}", cost.name);
            if !cost.total_time.is_zero() {
                println!("     {cost}");
            }
        }
        let Some(directory) = &self.args.keep else { return Ok(()) };
        let path = directory.join(recording::file_name(self.protocol, signature));
        let result = std::fs::create_dir_all(directory)
            .and_then(|()| self.write_recording(&outcome.program, &path));
        result.map_err(|error| anyhow!("cannot write {}: {error}; check --keep", path.display()))
    }

    fn write_recording(&mut self, program: &Program, path: &Path) -> io::Result<()> {
        let mut raw_file = tempfile::tempfile()?;
        recording::write_setup(&raw_file, self.setup(program.initial_state))?;
        self.execute(program, Mode::Record(&raw_file));
        raw_file.rewind()?;
        let mut out = GzEncoder::new(File::create(path)?, Compression::default());
        io::copy(&mut raw_file, &mut out)?;
        out.try_finish()
    }

    fn progress(&self) -> String {
        format!(
            "{:.1} s of CPU time, {} executions",
            self.cpu_time().as_secs_f64(),
            self.executions
        )
    }

    fn report(&self) {
        if !self.meter.is_repeatable && !planted::is_selected() {
            self.population.report();
        }
        let names = self.protocol.client(false).call_names();
        let covered_calls = names.iter().filter(|name| self.population.contains(name)).count();
        println!(
            "{}, {covered_calls} of {} calls, {} findings",
            self.progress(),
            names.len(),
            self.finding_signatures.len()
        );
        self.finding_signatures.iter().for_each(|signature| println!("  {signature}"));
    }
}
