//! The main loop: mutate a program, execute it, probe the resulting state with random calls, and confirm and shrink findings.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_base::Rng;
use quorate_harness::{Node, Protocol, ROUND_BYTES, Setup, cpu_time};

use super::child::{self, Report};
use super::execution::{BUDGET, Cost, Execution, Meter};
use super::finding::{Finding, Rule};
use super::population::Population;
use super::program::{Keys, Program, Start, Step};
use super::recording::{self, REPLAYS};
use super::scaling::{Candidates, SURVEY_STEP_TIME};
use super::sizes::Sizes;
use super::weights::Weights;
use super::{Args, Planted};

/// The number of random calls after a program. Within these bounds they get as much time as the program.
const PROBES: std::ops::Range<usize> = 64..2000;
/// This many of the first probes are variants of the program's last step.
const VARIANTS: usize = 40;
/// The time of a turn that does nothing.
const TURN_OVERHEAD: Duration = Duration::from_micros(20);
/// The executions that shrinking may take.
const SHRINKS_MAX: usize = 14;
/// The time of an execution without steps.
const FORK_TIME: Duration = Duration::from_millis(3);
/// The number of keys in a state with large values, and the size of each value.
const LARGE_VALUES: (usize, usize) = (20, 128 << 10);

type Strategy = fn(&mut Search<'_>, &mut Rng) -> Result<(), String>;

/// The ways to find the next input, and their shares of the time.
const STRATEGIES: [(Strategy, u32); 4] = [
    (|search, rng| search.evolve(true, rng), 1),
    (|search, rng| search.evolve(false, rng), 2),
    (|search, rng| search.survey(rng), 10),
    (|search, rng| search.scale(rng), 5),
];

/// The result of one execution.
#[derive(Clone, Default)]
pub struct Outcome {
    /// The steps that ran, including the probes, with the cost and the first bytes of each.
    pub program: Program,
    pub costs: Vec<Cost>,
    samples: Vec<String>,
    /// What the last step has caused.
    finding: Option<Finding>,
}

impl Outcome {
    fn signature(&self) -> Option<String> {
        Some(format!("{}: {}", self.costs.last().map_or("start", |cost| &cost.name), self.finding.as_ref()?))
    }
}

/// What an execution does besides running its program.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// Continues with random calls from this seed.
    Probe(u64),
    /// Continues with the requests of a survey from this seed.
    Survey(u64),
    /// Gives each step only this much time.
    Measure(Duration),
    Repeat,
    WithoutBug,
    Record(&'a File),
}

pub struct Search<'a> {
    pub args: &'a Args,
    protocol: Protocol,
    meter: Meter,
    pub sizes: Sizes,
    pub weights: Weights,
    pub candidates: Candidates,
    /// The time of all executions, according to the meter.
    pub spent: Duration,
    /// The initial states. Only child processes change them.
    nodes: BTreeMap<Setup, Node>,
    population: Population,
    /// The signatures of the findings.
    findings: BTreeSet<String>,
    children_time: Duration,
    executions: u64,
}

impl Search<'_> {
    /// Returns the number of findings.
    pub fn run(args: &Args, protocol: Protocol) -> Result<usize, String> {
        let meter = Meter { limit: args.limit(), is_repeatable: args.executions.is_some(), step_time: None };
        let (nodes, population, findings, children_time, executions) = Default::default();
        let sizes = Sizes::read(args.size_max);
        let checks = if cfg!(debug_assertions) { "with" } else { "without" };
        let (Args { seed, keys, .. }, limits) = (args, sizes.limits.len());
        println!(
            "cost search: {protocol:?}, seed {seed}, limit {:?}, {keys} keys, {limits} sizes, {checks} debug assertions",
            meter.limit
        );
        let mut search = Search {
            args,
            protocol,
            meter,
            sizes,
            weights: Weights::new(protocol),
            candidates: Candidates::default(),
            spent: Duration::ZERO,
            nodes,
            population,
            findings,
            children_time,
            executions,
        };
        let mut rng = Rng::new(args.seed);
        let mut spent = [Duration::ZERO; STRATEGIES.len()];
        while !search.is_done() {
            let next = spent.iter_mut().zip(STRATEGIES).min_by_key(|(spent, (_, share))| **spent / *share);
            let ((spent, (strategy, _)), before) = (next.expect("there are strategies"), search.spent);
            strategy(&mut search, &mut rng)?;
            *spent += (search.spent - before).max(FORK_TIME);
        }
        search.report();
        Ok(search.findings.len())
    }

    fn cpu_time(&self) -> Duration {
        cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID) + self.children_time
    }

    pub fn is_done(&self) -> bool {
        let is_late = self.cpu_time().as_secs() >= self.args.secs;
        let has_found_bug = self.args.bug.is_some() && !self.findings.is_empty();
        has_found_bug || self.args.executions.map_or(is_late, |most| self.executions >= most)
    }

    fn evolve(&mut self, starts_empty: bool, rng: &mut Rng) -> Result<(), String> {
        let (mut parent, mut program) = self.population.select(rng);
        // Try this call in the state that another call builds.
        if rng.chance(0.3) {
            let last = program.steps.pop();
            (parent, program) = self.population.select_builder(rng);
            program.steps.extend(last.filter(|_| rng.chance(0.7)));
        }
        program.mutate(&self.population.select(rng).1, &self.sizes, rng);
        // Short programs are fast, and show the cost of a call by itself.
        if starts_empty {
            (parent, program) = Default::default();
        }
        if starts_empty || rng.chance(0.2) {
            program.start = Start { is_guarded: rng.chance(0.5), keys: *rng.pick(&[Keys::None, Keys::Many]) };
            program.steps.drain(..program.steps.len().saturating_sub(1));
        }
        let outcome = self.execute(&program, Mode::Probe(rng.next_u64()));
        let spent = outcome.costs.iter().map(|cost| cost.spent).sum();
        self.population.charge(parent, spent);
        let harmless = outcome.costs.len().saturating_sub(outcome.finding.is_some().into());
        for (at, (step, cost)) in outcome.program.steps.iter().zip(&outcome.costs[..harmless]).enumerate() {
            if starts_empty && let Step::Call(call) = step {
                self.weights.charge((call.protocol, call.nth), program.start.keys == Keys::Many, cost.spent);
            }
            let before = at.min(program.steps.len());
            let time = outcome.costs[..before].iter().map(|cost| cost.total).sum();
            self.population.offer(program.start, &program.steps[..before], time, step, cost);
        }
        self.confirm(outcome)
    }

    /// Reports the outcome's finding if it is new and can be reproduced.
    pub fn confirm(&mut self, mut outcome: Outcome) -> Result<(), String> {
        self.end_at_long_turn(&mut outcome);
        let is_wanted = |signature: &str| self.args.only.as_ref().is_none_or(|only| only.is_match(signature));
        let Some(signature) = outcome
            .signature()
            .filter(|signature| is_wanted(signature) && !self.findings.contains(signature))
        else {
            return Ok(());
        };
        if self.is_due_to_bug(&outcome)
            && (1..REPLAYS).all(|_| self.reproduce(&outcome.program, &signature).is_some())
        {
            println!("finding after {}: {signature}", self.progress());
            let outcome = self.shrink(outcome, &signature);
            self.record(&outcome, &signature)?;
            self.findings.insert(signature);
        }
        Ok(())
    }

    fn setup(&self, Start { is_guarded, keys }: Start) -> Setup {
        let (count, value_bytes) = match keys {
            Keys::None => (None, 0),
            Keys::Many => (Some(self.args.keys), 0),
            Keys::Large => (Some(LARGE_VALUES.0), LARGE_VALUES.1.min(self.args.size_max)),
        };
        Setup { is_guarded, keys: count.map(|count| (self.protocol, count)), value_bytes, ..Setup::default() }
    }

    pub fn execute(&mut self, program: &Program, mode: Mode<'_>) -> Outcome {
        let setup = self.setup(program.start);
        let mut node = self.nodes.remove(&setup).unwrap_or_else(|| Node::new(setup));
        let in_child = |reporter: &child::Reporter| {
            self.args.bug.iter().filter(|_| !matches!(mode, Mode::WithoutBug)).for_each(Planted::enable);
            let file = if let Mode::Record(file) = mode { Some(file) } else { None };
            let step_time = match mode {
                Mode::Survey(_) => Some(SURVEY_STEP_TIME),
                Mode::Measure(time) => Some(time),
                _ => None,
            };
            let meter = Meter { step_time, ..self.meter };
            let mut execution = Execution::new(&mut node, setup.is_guarded, meter, reporter, file);
            if self.protocol.writer() == Protocol::Consul {
                execution.fill_catalog();
            }
            let steps = program
                .steps
                .iter()
                .map_while(|step| (!execution.has_ended()).then(|| (step, execution.step(step))));
            let last = steps.fold(None, |_, last| Some(last));
            match mode {
                Mode::Probe(seed) => self.probe(&mut execution, program.start, last, &mut Rng::new(seed)),
                Mode::Survey(seed) => self.send_survey(&mut execution, program.start, &mut Rng::new(seed)),
                _ => {}
            }
            execution.broken.inspect(|rule| reporter.send(&Report::Found(Finding::Exceeded(*rule))));
        };
        // SAFETY: the cost search starts no threads.
        let (reports, time) = unsafe { child::run(in_child) };
        self.nodes.insert(setup, node);
        self.children_time += time;
        let mut outcome = Outcome::default();
        outcome.program.start = program.start;
        for report in reports {
            match report {
                Report::Begun(step, name, sample) => {
                    outcome.program.steps.push(step);
                    outcome.costs.push(Cost { name, ..Cost::default() });
                    outcome.samples.push(sample);
                }
                Report::Ended(cost) => *outcome.costs.last_mut().expect("the step has begun") = cost,
                Report::Found(finding) => outcome.finding = Some(finding),
            }
        }
        // Noise causes confirmations, so they must not change the course of a repeatable search.
        let is_confirmation = matches!(mode, Mode::Repeat | Mode::WithoutBug | Mode::Record(_));
        self.executions += u64::from(!is_confirmation);
        if !self.meter.is_repeatable {
            self.spent += time;
        } else if !is_confirmation {
            self.spent += FORK_TIME + outcome.costs.iter().map(|cost| cost.spent).sum::<Duration>();
        }
        outcome
    }

    fn probe(&self, execution: &mut Execution<'_>, start: Start, last: Option<(&Step, Cost)>, rng: &mut Rng) {
        let end = if last.is_some() { execution.spent * 2 } else { Duration::MAX };
        // Repetitions tend to use up the rest of the execution's time.
        let may_amplify = last.is_some() && rng.chance(0.25);
        let amplified = |step: &Step, cost: &Cost| self.amplified(start, step, cost, may_amplify);
        let mut next = last.as_ref().and_then(|(step, cost)| amplified(step, cost));
        // Long texts are slow to generate, so only the first probes have them. The others explore the state that these leave.
        let long_until =
            execution.spent + BUDGET.mul_f64(rng.unit().powi(if start.keys == Keys::Many { 6 } else { 1 }));
        for nth in 0..PROBES.end {
            if execution.has_ended() || next.is_none() && nth >= PROBES.start && execution.spent > end {
                break;
            }
            let model = last.as_ref().filter(|_| nth < VARIANTS);
            let step = next.or_else(|| model?.0.variant(&self.sizes, rng)).unwrap_or_else(|| {
                let step = Step::random(self.weights.choose(start.keys == Keys::Many, rng), &self.sizes, rng);
                if execution.spent > long_until { step.with_short_texts() } else { step }
            });
            next = amplified(&step, &execution.step(&step));
        }
    }

    /// Returns the step with more repetitions if it is the worst of its kind so far, and more of it might break a rule.
    fn amplified(&self, start: Start, step: &Step, cost: &Cost, has_time: bool) -> Option<Step> {
        let Step::Call(mut call) = step.clone() else { return None };
        let factor = ROUND_BYTES.checked_div(cost.sent)?;
        let is_slow = cost.longest.saturating_sub(TURN_OVERHEAD) * factor as u32 > self.meter.limit;
        // A call that adds records may get slower with each of them.
        let grows = factor > 0 && cost.added > call.times as u64;
        let holds_memory = cost.growth() > cost.requests * ROUND_BYTES + 8 * cost.logged;
        let serves_stranger = Rule::WorkWithoutPermission.load(cost, self.meter.limit) > 0.0;
        call.times = cost.requests * 8;
        let is_promising = (has_time && (is_slow || grows || holds_memory) || serves_stranger)
            && call.times <= self.sizes.most.min(8192);
        (is_promising && self.population.is_progress(start, step, cost)).then_some(Step::Call(call))
    }

    /// A repeatable execution continues after a long turn, so that noise does not change the search.
    fn end_at_long_turn(&self, outcome: &mut Outcome) {
        if outcome.finding.is_none()
            && let Some(at) = outcome.costs.iter().position(|cost| cost.slowest.0 > self.meter.limit)
        {
            outcome.costs.truncate(at + 1);
            outcome.program.steps.truncate(at + 1);
            outcome.finding = Some(Finding::Exceeded(Rule::Turn));
        }
    }

    fn reproduce(&mut self, program: &Program, signature: &str) -> Option<Outcome> {
        let mut outcome = self.execute(program, Mode::Repeat);
        self.end_at_long_turn(&mut outcome);
        (outcome.signature()? == signature).then_some(outcome)
    }

    /// A planted bug counts as found only if the same steps break no rule without it, and cost less than half as much.
    fn is_due_to_bug(&mut self, outcome: &Outcome) -> bool {
        if self.args.bug.is_none() {
            return true;
        }
        let control = self.execute(&outcome.program, Mode::WithoutBug);
        let is_cheaper = match (&outcome.finding, outcome.costs.last(), control.costs.last()) {
            (Some(Finding::Exceeded(rule)), Some(with), Some(without)) => {
                2.0 * rule.load(without, self.meter.limit) < rule.load(with, self.meter.limit)
            }
            _ => true,
        };
        control.finding.is_none() && control.costs.len() == outcome.costs.len() && is_cheaper
    }

    /// Removes ever shorter runs of steps while the finding remains.
    fn shrink(&mut self, mut best: Outcome, signature: &str) -> Outcome {
        let (mut at, mut length) = (0, best.program.steps.len());
        for _ in 0..SHRINKS_MAX {
            let last = best.program.steps.len().saturating_sub(1);
            if at >= last {
                (at, length) = (0, if length > 1 { length.min(last).div_ceil(2) } else { 0 });
            }
            if length == 0 {
                break;
            }
            let mut program = best.program.clone();
            program.steps.drain(at..last.min(at + length));
            match self.reproduce(&program, signature) {
                Some(outcome) => best = outcome,
                None => at += length,
            }
        }
        best
    }

    fn record(&mut self, outcome: &Outcome, signature: &str) -> Result<(), String> {
        if let Some(Finding::Panic { message, .. }) = &outcome.finding {
            println!("  {message}");
        }
        println!("  {}", outcome.program.start);
        let steps = outcome.program.steps.iter().zip(&outcome.costs).zip(&outcome.samples);
        for (at, ((step, cost), sample)) in steps.enumerate().skip(outcome.costs.len().saturating_sub(4)) {
            println!("  {at}. {} ({step}) {sample}", cost.name);
            if !cost.total.is_zero() {
                println!("     {cost}");
            }
        }
        let Some(directory) = &self.args.keep else { return Ok(()) };
        let words: Vec<&str> =
            signature.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
        let path = directory.join(format!("{:?}-{}.gz", self.protocol, words.join("-")).to_lowercase());
        let written =
            std::fs::create_dir_all(directory).and_then(|()| self.write_recording(&outcome.program, &path));
        written.map_err(|why| format!("cannot write {}: {why}; check --keep", path.display()))
    }

    fn write_recording(&mut self, program: &Program, path: &Path) -> io::Result<()> {
        let mut plain = tempfile::tempfile()?;
        recording::write_setup(&plain, self.setup(program.start))?;
        self.execute(program, Mode::Record(&plain));
        plain.rewind()?;
        let mut out = GzEncoder::new(File::create(path)?, Compression::default());
        io::copy(&mut plain, &mut out)?;
        out.try_finish()
    }

    fn progress(&self) -> String {
        format!("{:.1} s of CPU time, {} executions", self.cpu_time().as_secs_f64(), self.executions)
    }

    fn report(&self) {
        if !self.meter.is_repeatable && self.args.bug.is_none() {
            self.population.report();
        }
        let names = self.protocol.client(false).names();
        let covered = names.iter().filter(|name| self.population.has(name)).count();
        println!("{}, {covered} of {} calls, {} findings", self.progress(), names.len(), self.findings.len());
        self.findings.iter().for_each(|signature| println!("  {signature}"));
    }
}
