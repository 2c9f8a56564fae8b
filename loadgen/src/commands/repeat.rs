//! `--repeatable`: warms the servers up, waits until their machines are quiet, and repeats a window
//! that a machine has disturbed. The rule is the same for all systems. It keeps a window with a stall
//! that the machine does not explain.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::Context;
use serde_json::{Value, json};

use super::args::MeasureArgs;
use super::cluster::check_interrupt;
use super::outcome::Outcome;
use crate::hosts::{Process, Sample};
use crate::load::observer::NoopObserver;
use crate::load::run;
use crate::load::shared::is_interrupted;
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::results;
use crate::results::flaw::harmless_disturbance;
use crate::results::metrics::round;
use crate::types::{Exit, Failure, OrExit, WriteKind};

/// The kernel reports freed memory after two seconds, and continues every two seconds.
const QUIET_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// On a quiet machine, the processes other than the servers use less than this share of one core.
const OTHER_CORES_MAX: f64 = 0.25;

/// Calls `measure_window` once, or as often as `--repeatable` needs. It writes its files to `dir`.
pub fn measure(
    target: &TargetArgs,
    args: &MeasureArgs,
    dir: Option<&Path>,
    mut measure_window: impl FnMut(&MeasureArgs) -> Result<Outcome, Failure>,
) -> Result<Outcome, Failure> {
    if !args.load.repeatable {
        return measure_window(args);
    }

    let plan = args.plan(target)?;
    dir.map(results::prepare_dir).transpose().or_exit(Exit::Usage)?;
    let mut args = args.clone();
    if leaves_state_unchanged(&plan) {
        run::run(&plan.for_warmup(args.first_warmup_secs), None, &mut NoopObserver)?;
        args.load.no_preload |= !args.check;
    }

    let can_repeat = leaves_state_unchanged(&plan);
    let mut log = RepeatLog::default();
    loop {
        log.wait_until_quiet(plan.servers().processes(), Duration::from_secs(args.max_wait_secs));
        check_interrupt()?;

        let outcome = measure_window(&args)?;
        let has_repeats_left = can_repeat && log.discarded.len() < args.max_repeats;
        match reason_to_repeat(&outcome) {
            Some(reason) if has_repeats_left => {
                log.discard(&outcome.json, reason, dir).or_exit(Exit::Partial)?
            }
            _ => return log.finish(outcome, dir).or_exit(Exit::Partial),
        }
    }
}

/// Whether a further window would meet the same keys.
fn leaves_state_unchanged(plan: &Plan) -> bool {
    plan.job().is_none() && plan.ops().write_kind() != WriteKind::Insert
}

fn reason_to_repeat(Outcome { json, exit, .. }: &Outcome) -> Option<&str> {
    harmless_disturbance(json).filter(|_| matches!(exit, Exit::Success | Exit::Invalid))
}

/// What has happened before the window that counts.
#[derive(Default)]
struct RepeatLog {
    discarded: Vec<Value>,
    waiting_time: Duration,
    /// Whether the machines were quiet at the end of the last wait.
    was_quiet: bool,
}

impl RepeatLog {
    fn wait_until_quiet(&mut self, servers: &[Process], time_max: Duration) {
        let start = Instant::now();
        let mut quiet_since = start;
        let mut previous = Sample::take(servers);

        while quiet_since.elapsed() < QUIET_TIME && start.elapsed() < time_max && !is_interrupted()
        {
            thread::sleep(POLL_INTERVAL);
            let sample = Sample::take(servers);
            if !is_quiet(&previous, &sample, servers) {
                quiet_since = Instant::now();
            }
            previous = sample;
        }

        self.was_quiet = quiet_since.elapsed() >= QUIET_TIME;
        self.waiting_time += start.elapsed();
    }

    fn discard(&mut self, result: &Value, reason: &str, dir: Option<&Path>) -> anyhow::Result<()> {
        eprintln!("loadgen: repeating the window, because {reason}");
        let mut summary = json!({ "reason": reason });
        for figure in ["ops_per_s", "p50_us", "p99_us", "p999_us", "max_us"] {
            summary[figure] = result[figure].clone();
        }
        self.discarded.push(summary);

        let Some(dir) = dir else { return Ok(()) };
        let folder = dir.join(format!("discarded-{}", self.discarded.len()));
        move_files(dir, &folder).with_context(|| format!("cannot write {}", folder.display()))
    }

    fn finish(self, mut outcome: Outcome, dir: Option<&Path>) -> anyhow::Result<Outcome> {
        let latencies = self.discarded.iter().filter_map(|window| window["max_us"].as_f64());
        outcome.json["discarded_max_us"] = json!(latencies.reduce(f64::max));
        outcome.json["repeats"] = json!(self.discarded.len());
        outcome.json["discarded"] = json!(self.discarded);
        outcome.json["waited_s"] = round(self.waiting_time.as_secs_f64());
        outcome.json["was_quiet"] = json!(self.was_quiet);

        outcome.text += &format!(
            "repeated {} disturbed windows, and waited {:.0} s for a quiet machine{}\n",
            self.discarded.len(),
            self.waiting_time.as_secs_f64(),
            if self.was_quiet { "" } else { ", without success" }
        );

        if let Some(dir) = dir {
            results::write_result(dir, &outcome.json)
                .with_context(|| format!("cannot write to {}", dir.display()))?;
        }
        Ok(outcome)
    }
}

fn is_quiet(before: &Sample, after: &Sample, servers: &[Process]) -> bool {
    let machines = after.machines.since(&before.machines);
    let server_us = after.servers_since(before, servers).iter().map(|usage| usage.cpu_us()).sum();
    let other_time = Duration::from_micros(machines.busy_us.saturating_sub(server_us));
    machines.free_page_reports == 0 && other_time < POLL_INTERVAL.mul_f64(OTHER_CORES_MAX)
}

/// Moves the files of `dir` into the new directory `folder`.
fn move_files(dir: &Path, folder: &Path) -> io::Result<()> {
    fs::create_dir(folder)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::rename(entry.path(), folder.join(entry.file_name()))?;
        }
    }
    Ok(())
}
