//! The main loop: mutate a program, execute it, probe the resulting state with random calls, and confirm and shrink findings.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use quorate_base::Rng;

use super::Args;
use super::execution::{Cost, Execution, Meter};
use super::fixture::Protocol;
use super::node::{ROUND_BYTES, Turn, cpu_time};
use super::population::Population;
use super::program::{Program, Step};
use super::recording::{Recording, isolated};

/// The number of random calls after a program. Within these bounds they get half as much time as the program.
const PROBES: std::ops::Range<usize> = 16..300;

/// The time of a turn that does nothing.
const TURN_OVERHEAD: Duration = Duration::from_micros(5);

/// The result of one execution.
struct Outcome {
    /// The steps that ran, including the probes, and their costs.
    program: Program,
    costs: Vec<Cost>,
    recording: Recording,
    turns: usize,
    longest: Duration,
    spent: Duration,
    has_panicked: bool,
}

impl Outcome {
    fn last_name(&self) -> String {
        self.costs.last().map(|cost| cost.name.clone()).unwrap_or_default()
    }
}

pub struct Search<'a> {
    args: &'a Args,
    protocol: Protocol,
    meter: Meter,
    population: Population,
    /// By call: the longest turn of a finding before shrinking, and after it.
    examined: BTreeMap<String, Duration>,
    findings: BTreeMap<String, Turn>,
    start: Instant,
    executions: u64,
}

impl Search<'_> {
    /// Returns the number of findings.
    pub fn run(args: &Args, protocol: Protocol) -> Result<usize, String> {
        let meter = Meter { limit: args.limit(), is_repeatable: args.executions.is_some() };
        let (population, examined, findings) = Default::default();
        let mut search = Search {
            args,
            protocol,
            meter,
            population,
            examined,
            findings,
            start: Instant::now(),
            executions: 0,
        };
        let build = if cfg!(debug_assertions) { "dev" } else { "optimized" };
        println!("cost search: {protocol:?}, seed {}, limit {:?}, {build} build", args.seed, meter.limit);
        let mut rng = Rng::new(args.seed);
        while !search.is_done() {
            search.evolve(&mut rng)?;
        }
        search.report();
        Ok(search.findings.len())
    }

    fn is_done(&self) -> bool {
        let is_late = self.start.elapsed().as_secs() >= self.args.secs;
        let has_found_bug = self.args.bug.is_some() && !self.findings.is_empty();
        has_found_bug || self.args.executions.map_or(is_late, |most| self.executions >= most)
    }

    fn evolve(&mut self, rng: &mut Rng) -> Result<(), String> {
        let (mut parent, mut program) = self.population.select(rng);
        // Try this call in the state that another call builds.
        if rng.chance(0.3) {
            let last = program.steps.pop();
            (parent, program) = self.population.select_builder(rng);
            program.steps.extend(last.filter(|_| rng.chance(0.7)));
        }
        program.mutate(&self.population.select(rng).1, rng);
        // Short programs are fast, and show the cost of a call by itself.
        if rng.chance(0.2) {
            program.is_guarded = rng.chance(0.5);
            program.steps.drain(..program.steps.len().saturating_sub(1));
        }
        let outcome = self.execute(&program, Some(rng.fork()));
        self.executions += 1;
        self.population.charge(parent, outcome.spent);
        for (at, (step, cost)) in outcome.program.steps.iter().zip(&outcome.costs).enumerate() {
            if cost.longest <= self.meter.limit && !outcome.has_panicked {
                let before = at.min(program.steps.len());
                let time = outcome.costs[..before].iter().map(|cost| cost.total).sum();
                self.population.offer(program.is_guarded, &program.steps[..before], time, step, cost);
            }
        }
        let name = outcome.last_name();
        if outcome.has_panicked && self.args.bug.is_none() && !self.findings.contains_key(&name) {
            return self.record(&outcome, Turn { stage: "panic", ..Turn::default() });
        }
        // A known finding is examined again only if it has become much worse.
        if !outcome.has_panicked
            && outcome.longest > self.examined.get(&name).map_or(self.meter.limit, |known| *known * 3)
        {
            self.examine(outcome, program.steps.len())?;
        }
        Ok(())
    }

    fn execute(&self, program: &Program, mut probes: Option<Rng>) -> Outcome {
        isolated(self.args.bug, || {
            let mut execution = Execution::new(self.protocol, program.is_guarded, self.meter);
            let (mut steps, mut costs, mut program_time) = (Vec::new(), Vec::new(), Duration::ZERO);
            let mut has_panicked = false;
            while !execution.has_ended() && !has_panicked {
                let probed = steps.len().saturating_sub(program.steps.len());
                if probed == 0 {
                    program_time = execution.spent;
                }
                let has_time =
                    probed < PROBES.start || probed < PROBES.end && execution.spent < program_time * 3 / 2;
                let larger =
                    steps.last().zip(costs.last()).and_then(|(step, cost)| self.amplified(step, cost));
                let step = match (program.steps.get(steps.len()), &mut probes) {
                    (Some(step), _) => step.clone(),
                    (None, Some(_)) if larger.is_some() => larger.expect("just checked"),
                    (None, Some(rng)) if has_time => {
                        let model = program.steps.last().filter(|_| probed < PROBES.start / 2);
                        model
                            .and_then(|model| model.variant(rng))
                            .unwrap_or_else(|| Step::random(self.protocol, rng))
                    }
                    _ => break,
                };
                let cost = catch_unwind(AssertUnwindSafe(|| execution.step(&step)));
                has_panicked = cost.is_err();
                costs.push(cost.unwrap_or_else(|_| Cost { name: "panic".into(), ..Cost::default() }));
                steps.push(step);
            }
            let Execution { node, recording, spent, .. } = execution;
            let longest = node.turns.iter().map(|turn| turn.cpu).max().unwrap_or_default();
            let program = Program { is_guarded: program.is_guarded, steps };
            Outcome { program, costs, recording, turns: node.turns.len(), longest, spent, has_panicked }
        })
    }

    /// Returns the step with more repetitions if a full round of such input might exceed the limit.
    fn amplified(&self, step: &Step, cost: &Cost) -> Option<Step> {
        let Step::Call(mut call) = step.clone() else { return None };
        let factor = ROUND_BYTES.checked_div(cost.sent)?;
        let is_slow = cost.longest.saturating_sub(TURN_OVERHEAD) * factor as u32 > self.meter.limit;
        // A call that adds records may get slower with each of them. Half of these calls are tried.
        let grows = cost.added > call.times as u64 && call.seed.is_multiple_of(2);
        call.times *= (factor + 1).min(8);
        (factor > 0 && (is_slow || grows) && call.times <= ROUND_BYTES / 8).then_some(Step::Call(call))
    }

    /// Records a long turn as a finding if replays confirm it. The probes begin at step `first_probe`.
    fn examine(&mut self, outcome: Outcome, first_probe: usize) -> Result<(), String> {
        let (limit, bug) = (self.meter.limit, self.args.bug);
        let measure =
            |outcome: &Outcome, bug, limit| outcome.recording.longest_turn(bug, Some(outcome.turns), limit);
        // A planted bug counts as found only if the same input is much cheaper without the bug.
        let is_relevant = |outcome: &Outcome, cpu: Duration| {
            bug.is_none() || measure(outcome, None, Duration::MAX).cpu < limit.min(cpu / 3)
        };
        if !is_relevant(&outcome, outcome.longest) || measure(&outcome, bug, Duration::MAX).cpu <= limit {
            return Ok(());
        }
        let (name, longest) = (outcome.last_name(), outcome.longest);
        let outcome = self.shrink(outcome, first_probe);
        let turn = measure(&outcome, bug, limit);
        if turn.cpu <= limit || !is_relevant(&outcome, turn.cpu) {
            return Ok(());
        }
        self.examined.insert(name, longest);
        self.record(&outcome, turn)
    }

    /// Removes steps and resets sizes while the turn stays nearly as long.
    fn shrink(&self, mut best: Outcome, first_probe: usize) -> Outcome {
        let enough = self.meter.limit.max(best.longest / 2);
        let attempt = |best: &mut Outcome, change: &dyn Fn(&mut Vec<Step>) -> Option<()>| {
            let mut program = best.program.clone();
            let outcome = change(&mut program.steps).map(|()| self.execute(&program, None));
            if let Some(outcome) = outcome.filter(|outcome| outcome.longest > enough && !outcome.has_panicked)
            {
                *best = outcome;
            }
        };
        let remove = |steps: &mut Vec<Step>, from: usize, end: usize| {
            let range = from..end.min(steps.len().saturating_sub(1));
            (!range.is_empty()).then(|| drop(steps.drain(range)))
        };
        attempt(&mut best, &|steps| remove(steps, 0, usize::MAX));
        attempt(&mut best, &|steps| remove(steps, first_probe, usize::MAX));
        for at in (0..first_probe).rev() {
            attempt(&mut best, &|steps| remove(steps, at, at + 1));
        }
        attempt(&mut best, &|steps| match steps.last_mut()? {
            Step::Call(call) if call.times > 1 => {
                call.times = 1;
                Some(())
            }
            _ => None,
        });
        best
    }

    fn record(&mut self, outcome: &Outcome, turn: Turn) -> Result<(), String> {
        let name = outcome.last_name();
        if self.findings.get(&name).is_some_and(|known| known.cpu > turn.cpu) {
            return Ok(());
        }
        println!("finding after {}: {name}: {turn}", self.progress());
        let steps = outcome.program.steps.iter().zip(&outcome.costs);
        for (at, (step, Cost { name, sent, received, sample, .. })) in steps.enumerate() {
            if at < 5 || at + 1 == outcome.costs.len() {
                let sample: String = sample
                    .iter()
                    .map(|&byte| if matches!(byte, b' '..=b'~') { byte.into() } else { '.' })
                    .collect();
                println!("  {at}. {name} ({step}; {sent} bytes sent, {received} received) {sample}");
            }
        }
        if let Some(directory) = &self.args.keep {
            let words: Vec<&str> =
                name.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
            let path = directory.join(format!("{:?}-{}.gz", self.protocol, words.join("-")).to_lowercase());
            let written = std::fs::create_dir_all(directory)
                .and_then(|()| std::fs::write(&path, outcome.recording.encode()?));
            written.map_err(|why| format!("cannot write {}: {why}; check --keep", path.display()))?;
        }
        self.findings.insert(name, turn);
        Ok(())
    }

    fn progress(&self) -> String {
        let cpu = cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID).as_secs_f64();
        format!(
            "{} s of wall time, {cpu:.1} s of CPU time, {} executions",
            self.start.elapsed().as_secs(),
            self.executions
        )
    }

    fn report(&self) {
        if !self.meter.is_repeatable && self.args.bug.is_none() {
            self.population.report();
        }
        let names = self.protocol.client().names();
        let covered = names.iter().filter(|name| self.population.has(name)).count();
        println!("{}, {covered} of {} calls, {} findings", self.progress(), names.len(), self.findings.len());
        self.findings.iter().for_each(|(name, turn)| println!("  {name}: {turn}"));
    }
}
