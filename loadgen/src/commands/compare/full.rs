//! `compare --full`: measures everything that the page shows. The ladder comes first, because it
//! finds a rate for a load that has none. The load at that rate and two faults follow.

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};

use super::{CompareArgs, Comparison, Side, Stage};
use crate::commands::args::MeasureArgs;
use crate::commands::ladder::Objective;
use crate::commands::outcome::print_result;
use crate::plan::Plan;
use crate::plan::args::LoadArgs;
use crate::results::report::{self, Summary, VERDICTS_FILE};
use crate::types::{Exit, Failure, FaultKind, OrExit};

const LADDER: &str = "ladder";
const STEADY: &str = "steady";
const FAULTS: [(&str, FaultKind); 2] = [("kill", FaultKind::Kill), ("pause", FaultKind::Pause)];

/// Three pairs would give intervals twice as wide, and no verdict after one invalid run.
const PAIRS: u16 = 4;
/// A ladder has about ten steps, so each gets only a part of `--secs`.
const STEPS_PER_WINDOW: u64 = 4;

/// Replaces a `--secs` of 0, which stands for the whole of a trace.
const TRACE_SECS: u64 = 15;

const SECS_BEFORE_FAULT: u64 = 2;
const SECS_AFTER_FAULT: u64 = 5;

pub fn run(args: &CompareArgs, objective: &Objective) -> Result<Exit, Failure> {
    let ladder = ladder_stage(args, objective);
    let sides = args.sides(&ladder.measure).or_exit(Exit::Usage)?;
    if sides[0].plan.job().is_some() || sides[0].plan.faults().default_kind().is_some() {
        let reason = "--full needs a workload that accepts --rate and has no fault of its own";
        return Err(anyhow!(reason)).or_exit(Exit::Usage);
    }
    let has_own_rate = has_own_rate(args, &sides[0]).or_exit(Exit::Usage)?;

    let has_faults = sides.iter().all(survives_its_leader);
    if !has_faults {
        eprintln!("loadgen: --full omits the faults; they need three nodes that loadgen starts");
    }
    let faults = if has_faults { &FAULTS[..] } else { &[] };
    let names = [STEADY, LADDER].into_iter().chain(faults.iter().map(|(name, _)| *name));

    let mut comparison = Comparison::open(args, sides, &Vec::from_iter(names))?;
    let abort_reason = match comparison.run_stages(&ladder, has_own_rate, faults) {
        Err(failure) if !comparison.has_result(&ladder) => return Err(failure),
        result => result.err().map(|failure| format!("{:#}", failure.error)),
    };
    comparison.conclude(abort_reason).or_exit(Exit::Partial)
}

/// Whether the flags or the workload set a rate. `--poisson` and `--tick-us` may still await one.
fn has_own_rate(args: &CompareArgs, side: &Side) -> Result<bool> {
    let load = LoadArgs { poisson: false, tick_us: 0, ..base_flags(args).load };
    Ok(Plan::from_args(&side.target, &load)?.schedule().is_open_loop())
}

fn survives_its_leader(side: &Side) -> bool {
    side.target.system.as_ref().is_some_and(|system| system.nodes >= 3)
}

/// The flags of the command line, with a window of limited length.
fn base_flags(args: &CompareArgs) -> MeasureArgs {
    let mut measure = args.measure.clone();
    if measure.load.secs == 0 {
        measure.load.secs = TRACE_SECS;
    }
    measure
}

fn ladder_stage(args: &CompareArgs, objective: &Objective) -> Stage {
    let mut measure = base_flags(args);
    measure.ladder = Some(objective.clone());
    measure.check = false;
    measure.load.rate = 0.0;
    measure.load.secs = measure.load.secs.div_ceil(STEPS_PER_WINDOW);
    measure.load.warmup = measure.load.warmup.min(1);
    Stage { name: LADDER.into(), measure, pair_count: args.pairs.unwrap_or(PAIRS) }
}

fn fault_stage(steady: &Stage, (name, kind): (&str, FaultKind)) -> Stage {
    let mut measure = steady.measure.clone();
    measure.fault.fault = Some(kind);
    measure.fault.fault_at = Some(SECS_BEFORE_FAULT as f64);
    measure.load.secs = (measure.fault.pause_secs.ceil() as u64)
        .saturating_add(SECS_BEFORE_FAULT + SECS_AFTER_FAULT);
    Stage { name: name.into(), measure, pair_count: steady.pair_count }
}

/// Returns half of what the slower system carries, rounded down to two digits. If a ladder has met
/// the objective at no rate, a quarter of its highest throughput stands for what it carries.
fn common_rate(ladders: &[[Value; 2]]) -> Option<f64> {
    let carried_rate = |ladder: &Value| {
        ladder["within_per_s"].as_f64().or(ladder["closed_ops_per_s"].as_f64().map(|max| max / 4.0))
    };
    let median = |side: usize| {
        let rates = Vec::from_iter(ladders.iter().filter_map(|pair| carried_rate(&pair[side])));
        Summary::from_values(&rates).map(|summary| summary.median)
    };

    let rate = median(0)?.min(median(1)?) / 2.0;
    let step = 10f64.powf(rate.log10().floor() - 1.0).max(1.0);
    (rate >= 1.0).then(|| (rate / step).floor() * step)
}

impl Comparison<'_> {
    fn run_stages(
        &mut self,
        ladder: &Stage,
        has_own_rate: bool,
        faults: &[(&str, FaultKind)],
    ) -> Result<(), Failure> {
        self.run_stage(ladder)?;

        let mut measure = base_flags(self.args);
        if !has_own_rate {
            let rate = common_rate(&self.pairs).context("the ladders found no rate; pass --rate");
            measure.load.rate = rate.or_exit(Exit::Partial)?;
        }

        let steady = Stage { name: STEADY.into(), measure, pair_count: ladder.pair_count };
        self.run_stage(&steady)?;
        faults.iter().try_for_each(|fault| self.run_stage(&fault_stage(&steady, *fault)))
    }

    fn run_stage(&mut self, stage: &Stage) -> Result<(), Failure> {
        self.pairs.clear();
        for number in 1..=stage.pair_count {
            eprintln!("{}: pair {number} of {}", stage.name, stage.pair_count);
            self.run_pair(stage)?;
        }
        Ok(())
    }

    fn has_result(&self, stage: &Stage) -> bool {
        let result = |side: &Side| self.folder.run_dir(&stage.name, &side.label, 1);
        self.sides.iter().all(|side| result(side).join("result.json").exists())
    }

    /// Writes the page, and prints its sentences.
    fn conclude(&self, abort_reason: Option<String>) -> Result<Exit> {
        if let Some(reason) = &abort_reason {
            eprintln!("loadgen: the comparison ended early: {reason}");
            self.folder.write(VERDICTS_FILE, &json!({ "partial": reason }))?;
        }

        let sentences = report::write_folder(&self.folder.dir)?.sentences;
        let json = json!({ "sentences": sentences, "partial": abort_reason });
        print_result(self.args.json, &json, &(sentences.join("\n\n") + "\n"));
        self.announce_page();
        Ok(self.exit.or_worse(Exit::for_run(abort_reason.is_some(), false)))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::{Cli, Command};

    #[test]
    fn the_common_rate_is_half_of_what_the_slower_system_carries() {
        let ladder =
            |within: Option<f64>| json!({ "within_per_s": within, "closed_ops_per_s": 8e3 });
        let pairs = [100.0, 4690.0, 7000.0].map(|rate| [ladder(Some(9e4)), ladder(Some(rate))]);
        assert_eq!(common_rate(&pairs), Some(2300.0));
        assert_eq!(common_rate(&pairs.map(|[a, b]| [b, a])), Some(2300.0));

        assert_eq!(common_rate(&[[ladder(None), ladder(Some(9e4))]]), Some(1000.0));
        assert_eq!(common_rate(&[[ladder(Some(0.0)), ladder(None)]]), None);
    }

    #[test]
    fn the_ladder_of_a_load_with_a_rate_begins_with_a_closed_loop() {
        for load in ["--rate 500 --poisson", "--workload dbt-write-qps"] {
            let line = format!("loadgen compare --a null --b null {load} --full");
            let Command::Compare(args) = Cli::parse_from(line.split(' ')).command else { panic!() };

            let stage = ladder_stage(&args, args.full.as_ref().unwrap());
            let target = crate::plan::args::TargetArgs {
                target: Some(crate::types::Protocol::Etcd),
                ..Default::default()
            };
            let plan = Plan::from_args(&target, &stage.measure.load_args()).unwrap();
            assert!(!plan.schedule().is_open_loop(), "{load}");
        }
    }
}
