//! Measures a cold start from a log or a snapshot. The job writes data, kills all servers, drops
//! the page cache if permitted, and runs the user's restart command. It reports the time until the
//! first successful read and write.

use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use super::result::JobResult;
use crate::clock::{Clock, SECOND};
use crate::drivers::OpKind;
use crate::hosts::{Process, UsageChange};
use crate::load::error::RunError;
use crate::load::observer::NoopObserver;
use crate::load::record::histogram;
use crate::load::{fault, probe, run};
use crate::plan::Plan;
use crate::results::metrics::{Metrics, millis};

const RESTART_TIMEOUT: u64 = fault::RESTART_TIMEOUT.as_secs() * SECOND;
const FILL_DEPTH: usize = 32;

pub fn run(plan: &Plan) -> Result<JobResult, RunError> {
    let fill = run::run(&plan.for_filling(FILL_DEPTH), None, &mut NoopObserver)?;
    let processes = plan.servers().processes();
    if let Some(command) = plan.faults().snapshot_cmd() {
        fault::run_command("--snapshot-cmd", command, processes).map_err(RunError::local)?;
    }
    let is_cache_cold = kill_and_drop_caches(processes);

    let clock = Clock::start();
    let restart_cmd = plan.faults().restart_cmd();
    let (recovery, restart_result) = thread::scope(|scope| {
        let restart = scope.spawn(|| fault::restart(restart_cmd, processes, None));
        (Recovery::watch(plan, clock), restart.join().expect("the thread does not panic"))
    });

    let mut metrics = Metrics::default();
    let mut problems = Vec::from_iter(restart_result.err().map(|error| format!("{error:#}")));
    let Recovery { first_read_at, first_write_at, attempts } = recovery;
    for (name, time) in [("reads_after_ms", first_read_at), ("writes_after_ms", first_write_at)] {
        match time {
            Some(time) => metrics.set(name, millis(time)),
            None => {
                problems.push(format!("{name}: no success within {} s", RESTART_TIMEOUT / SECOND))
            }
        }
    }

    let log_bytes: u64 = fill.usage.servers().iter().map(UsageChange::disk_write_bytes).sum();
    metrics.set("written_ops", fill.ops.total().write.successes);
    metrics.set("written_bytes_all_servers", log_bytes);
    metrics.set("cold", is_cache_cold);
    metrics.set("tries", attempts);
    metrics.set("errors", fill.ops.total().errors());
    Ok(JobResult { metrics, latency: histogram(), problems })
}

/// Returns whether the page caches of all hosts are now empty.
fn kill_and_drop_caches(processes: &[Process]) -> bool {
    // A failure means that the process has already exited.
    processes.iter().for_each(|process| _ = process.signal(Signal::KILL));
    thread::sleep(Duration::from_millis(500));
    processes.iter().all(|process| process.run("echo 3 >/proc/sys/vm/drop_caches").is_ok())
}

/// When the restarted servers first served each kind of request.
#[derive(Default)]
struct Recovery {
    first_read_at: Option<u64>,
    first_write_at: Option<u64>,
    attempts: u64,
}

impl Recovery {
    fn watch(plan: &Plan, clock: Clock) -> Recovery {
        let probe = |kind| probe::is_serving(plan, kind).then(|| clock.now());

        let mut recovery = Recovery::default();
        while clock.now() < RESTART_TIMEOUT
            && (recovery.first_read_at.is_none() || recovery.first_write_at.is_none())
        {
            recovery.attempts += 1;
            recovery.first_read_at = recovery.first_read_at.or_else(|| probe(OpKind::Read));
            recovery.first_write_at = recovery.first_write_at.or_else(|| probe(OpKind::Write));
            thread::sleep(Duration::from_millis(5));
        }
        recovery
    }
}
