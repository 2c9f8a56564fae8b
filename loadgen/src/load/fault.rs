//! Injects faults. At a given time in the measurement window, loadgen kills, pauses or restarts servers, or runs a user-supplied
//! command.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use crate::cluster::leader::{Node, find_leader};
use crate::load::probe;
use crate::plan::{Fault, Plan};
use crate::types::FaultKind;
use crate::wire::{Op, OpKind};

/// How long to wait for a restarted server to serve requests.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The injected fault and its timing.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FaultReport {
    #[serde(rename = "what")]
    pub kind: String,
    pub node: Option<u64>,
    /// The time of the injection, in seconds since the start of the window.
    pub at_s: f64,
    /// The duration of the injection, such as the run time of the command or the length of the pause.
    #[serde(rename = "took_ms")]
    pub duration_ms: f64,
    /// The time from the first fault until all servers were serving again, or `None` if no server was restarted.
    #[serde(rename = "whole_after_ms")]
    pub recovery_ms: Option<f64>,
    /// The time from the restart of a killed follower until it had caught up.
    #[serde(rename = "in_sync_ms")]
    pub catch_up_ms: Option<f64>,
}

/// Injects the fault and returns a report. `at_s` is the current time, in seconds since the start of the measurement window.
/// Blocks until a paused server has resumed and all restarted servers are serving.
pub fn inject(fault: &Fault, plan: &Plan, at_s: f64) -> Result<FaultReport> {
    let start = Instant::now();
    let report = apply_fault(fault, plan)?;
    Ok(FaultReport { at_s, duration_ms: start.elapsed().as_secs_f64() * 1e3, ..report })
}

fn apply_fault(fault: &Fault, plan: &Plan) -> Result<FaultReport> {
    let mut report = FaultReport { kind: "command".into(), ..FaultReport::default() };
    if let Some(command) = &fault.command {
        run_shell("--fault-cmd", command, None)?;
        return Ok(report);
    }
    let fault_kind = fault.kind.expect("a fault has a kind or a command");
    report.kind = fault_kind.to_possible_value().expect("no variant is skipped").get_name().into();
    let leader = find_leader(plan.target, &plan.nodes, &plan.security)?;
    let followers = plan.nodes.iter().filter(|node| node.id != leader.id);
    let start = Instant::now();
    match fault_kind {
        FaultKind::Kill => send_signal(&leader, Signal::KILL)?,
        FaultKind::Pause => {
            send_signal(&leader, Signal::STOP)?;
            thread::sleep(Duration::from_secs_f64(fault.pause_secs));
            send_signal(&leader, Signal::CONT)?;
        }
        FaultKind::RollingRestart | FaultKind::RollingKill => {
            for node in followers.chain([&leader]) {
                send_signal(node, if fault_kind == FaultKind::RollingKill { Signal::KILL } else { Signal::TERM })?;
                restart_node(plan, node)?;
            }
        }
        FaultKind::FollowerOutage => {
            let node = followers.into_iter().next().context("there is no follower")?;
            send_signal(node, Signal::KILL)?;
            thread::sleep(Duration::from_secs_f64(fault.pause_secs));
            report.catch_up_ms = Some(measure_catch_up(plan, node)?);
            report.node = Some(node.id);
        }
    }
    if fault_kind.needs_restart() {
        report.recovery_ms = Some(start.elapsed().as_secs_f64() * 1e3);
    } else {
        report.node = Some(leader.id);
    }
    Ok(report)
}

/// Runs a shell command, with `$LOADGEN_NODE` set if `node` is given. `flag` names the command in error messages.
pub fn run_shell(flag: &str, command: &str, node: Option<u64>) -> Result<()> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdout(Stdio::null());
    if let Some(node) = node {
        shell.env("LOADGEN_NODE", node.to_string());
    }
    let status = shell.status().with_context(|| format!("cannot run {flag}"))?;
    ensure!(status.success(), "{flag} ended with {status}");
    Ok(())
}

fn send_signal(node: &Node, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(node.pid as i32).context("the cluster file has no pid for this node")?;
    kill_process(pid, signal).with_context(|| format!("cannot signal process {}", node.pid))
}

/// Waits for a node's process to exit, restarts the node, and waits until it serves reads.
fn restart_node(plan: &Plan, node: &Node) -> Result<()> {
    let command = plan.restart_cmd.as_deref().context("--restart-cmd is missing")?;
    let deadline = Instant::now() + RESTART_TIMEOUT;
    // A zombie counts as exited, because it has released its ports and files.
    let is_running = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid)).unwrap_or_default();
        !stat.is_empty() && !stat.contains(") Z ")
    };
    while is_running() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
    }
    run_shell("--restart-cmd", command, Some(node.id))?;
    while Instant::now() < deadline {
        if probe::is_serving(&probe::single_server_plan(plan, node.address), OpKind::Read) {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(20));
    }
    Err(anyhow!("node {} did not respond within {} s", node.id, RESTART_TIMEOUT.as_secs()))
}

/// Writes a marker key through another node, restarts `node`, and waits until `node` has the key. Returns the elapsed
/// milliseconds.
fn measure_catch_up(plan: &Plan, node: &Node) -> Result<f64> {
    let command = plan.restart_cmd.clone().context("--restart-cmd is missing")?;
    let other_node =
        plan.nodes.iter().find(|other_node| other_node.id != node.id).context("the cluster has only one server")?;
    let start = Instant::now();
    // Use the current time as the value's stamp, because no earlier run can have written it.
    let stamp = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |now| now.as_nanos() as u64);
    let marker = Op { kind: OpKind::Write, key: plan.keys, stamp };
    let other_plan = probe::single_server_plan(plan, other_node.address);
    probe::run_op(&other_plan, Op { kind: OpKind::Create, ..marker });
    probe::run_op(&other_plan, marker)
        .context("cannot write the key that is used to check whether a node has caught up")?;
    let id = node.id;
    let restart_thread = thread::spawn(move || run_shell("--restart-cmd", &command, Some(id)));
    let node_plan = probe::single_server_plan(plan, node.address);
    let read_marker = Op { kind: OpKind::Read, ..marker };
    while start.elapsed() < RESTART_TIMEOUT {
        if probe::run_op(&node_plan, read_marker) == Some(marker.stamp) {
            restart_thread.join().map_err(|_| anyhow!("the thread of --restart-cmd panicked"))??;
            return Ok(start.elapsed().as_secs_f64() * 1e3);
        }
        thread::sleep(Duration::from_millis(5));
    }
    Err(anyhow!("node {} has not caught up within {} s", node.id, RESTART_TIMEOUT.as_secs()))
}
