//! Measures a cold start from a log or a snapshot. The job writes data, kills all servers, drops
//! the page cache if permitted, and runs the user's restart command. It reports the time until the
//! first successful read and write.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Map, Value};

use super::{JobResult, millis};
use crate::clock::{Clock, SECOND};
use crate::drivers::OpKind;
use crate::load::error::RunError;
use crate::load::fault;
use crate::load::observer::NoopObserver;
use crate::load::probe;
use crate::load::record::histogram;
use crate::load::run;
use crate::plan::Plan;

const RESTART_TIMEOUT: u64 = fault::RESTART_TIMEOUT.as_secs() * SECOND;
const FILL_DEPTH: usize = 32;
const FILL_KEYS: u64 = 10_000;

pub fn run(plan: &Plan) -> Result<JobResult, RunError> {
    let fill_plan = Plan {
        job: None,
        depth: FILL_DEPTH,
        keys: FILL_KEYS,
        reads: 0.0,
        warmup: 0,
        ..plan.clone()
    };
    let fill_result = run::run(&fill_plan, None, &mut NoopObserver)?;
    let log_bytes: u64 = fill_result
        .servers
        .iter()
        .map(|(_, before, after)| after.disk_write_bytes - before.disk_write_bytes)
        .sum();
    if let Some(command) = &plan.snapshot_cmd {
        fault::run_command("--snapshot-cmd", command, &plan.processes).map_err(RunError::local)?;
    }
    // A failure means that the process has already exited.
    plan.processes.iter().for_each(|process| _ = process.signal(Signal::KILL));
    std::thread::sleep(Duration::from_millis(500));
    let is_cache_cold = plan
        .processes
        .iter()
        .all(|process| process.run("echo 3 >/proc/sys/vm/drop_caches").is_ok());

    let clock = Clock::start();
    let command = plan.restart_cmd.clone();
    let processes = plan.processes.clone();
    let restart = std::thread::spawn(move || fault::restart(command.as_deref(), &processes, None));
    let probe_plan = Plan { keys: 1, ..plan.clone() };
    let mut first_read_at = 0;
    let mut first_write_at = 0;
    let mut attempts = 0u64;
    while clock.now() < RESTART_TIMEOUT && (first_read_at == 0 || first_write_at == 0) {
        attempts += 1;
        if first_read_at == 0 && probe::is_serving(&probe_plan, OpKind::Read) {
            first_read_at = clock.now();
        }
        if first_write_at == 0 && probe::is_serving(&probe_plan, OpKind::Write) {
            first_write_at = clock.now();
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let error = restart.join().expect("the thread does not panic").err();
    let mut problems = Vec::from_iter(error.map(|error| format!("{error:#}")));
    let mut metrics = Map::new();
    for (name, time) in [("reads_after_ms", first_read_at), ("writes_after_ms", first_write_at)] {
        if time == 0 {
            problems.push(format!("{name}: no success within {} s", RESTART_TIMEOUT / SECOND));
        } else {
            metrics.insert(name.into(), millis(time));
        }
    }
    metrics.insert("written_ops".into(), fill_result.total.write.successes.into());
    metrics.insert("written_bytes_all_servers".into(), log_bytes.into());
    metrics.insert("cold".into(), Value::Bool(is_cache_cold));
    metrics.insert("tries".into(), attempts.into());
    metrics.insert("errors".into(), fill_result.total.errors().into());
    Ok(JobResult { metrics, latency: histogram(), problems })
}
