//! Faults of the leader or of all servers: SIGKILL or SIGSTOP at a second of the window, or a command of the user.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use crate::cluster::leader::{Node, leader};
use crate::load::probe;
use crate::plan::{Fault, Plan};
use crate::wire::{Kind, Op};
use crate::words::{Harm, ReadMode};

/// How long a restarted server may take.
const RETURN: Duration = Duration::from_secs(60);

/// The injected fault and its timing.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Done {
    pub what: String,
    pub node: Option<u64>,
    /// From the beginning of the window.
    pub at_s: f64,
    /// How long the fault took: the run of a command, a pause.
    pub took_ms: f64,
    /// From the first fault until all servers were back; `None`: not measured.
    pub whole_after_ms: Option<f64>,
    /// From the restart of a follower that was away until it had caught up.
    pub in_sync_ms: Option<f64>,
}

/// Injects the fault now, and returns what was done. Before this returns, a pause has ended and servers that were to
/// restart are back.
pub fn act(fault: &Fault, plan: &Plan, at_s: f64) -> Result<Done, String> {
    let began = Instant::now();
    let mut done = harm(fault, plan)?;
    (done.at_s, done.took_ms) = (at_s, began.elapsed().as_secs_f64() * 1e3);
    Ok(done)
}

fn harm(fault: &Fault, plan: &Plan) -> Result<Done, String> {
    let mut done = Done { what: "command".into(), ..Done::default() };
    if let Some(command) = &fault.command {
        shell("--fault-cmd", command, None)?;
        return Ok(done);
    }
    let harm = fault.harm.expect("a fault is a harm or a command");
    done.what = format!("{harm:?}").to_lowercase();
    let leader = leader(plan.target, &plan.nodes, &plan.access)?;
    let followers = plan.nodes.iter().filter(|node| node.id != leader.id);
    let began = Instant::now();
    match harm {
        Harm::Kill => signal(&leader, Signal::KILL)?,
        Harm::Pause => {
            signal(&leader, Signal::STOP)?;
            thread::sleep(Duration::from_secs_f64(fault.pause_secs));
            signal(&leader, Signal::CONT)?;
        }
        Harm::Roll => {
            for node in followers.chain([&leader]) {
                signal(node, Signal::TERM)?;
                come_back(plan, node)?;
            }
        }
        Harm::Each => {
            for node in followers.chain([&leader]) {
                signal(node, Signal::KILL)?;
                come_back(plan, node)?;
            }
        }
        Harm::Away => {
            let node = followers.into_iter().next().ok_or("there is no follower")?;
            signal(node, Signal::KILL)?;
            thread::sleep(Duration::from_secs_f64(fault.pause_secs));
            done.in_sync_ms = Some(catch_up(plan, node)?);
            done.node = Some(node.id);
        }
    }
    if harm.needs_restart() {
        done.whole_after_ms = Some(began.elapsed().as_secs_f64() * 1e3);
    }
    done.node = done.node.or((!harm.needs_restart()).then_some(leader.id));
    Ok(done)
}

/// `node`: the node that the command is about, in `$LOADGEN_NODE`.
pub fn shell(flag: &str, command: &str, node: Option<u64>) -> Result<(), String> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdout(Stdio::null());
    if let Some(node) = node {
        shell.env("LOADGEN_NODE", node.to_string());
    }
    match shell.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{flag} ended with {status}")),
        Err(error) => Err(format!("{flag}: {error}")),
    }
}

fn signal(node: &Node, signal: Signal) -> Result<(), String> {
    let pid = Pid::from_raw(node.pid as i32).ok_or("a pid of 0")?;
    kill_process(pid, signal).map_err(|error| format!("pid {}: {error}", node.pid))
}

/// Restarts a node when its process has ended, and waits until it answers.
fn come_back(plan: &Plan, node: &Node) -> Result<(), String> {
    let command = plan.restart.as_deref().ok_or("--restart-cmd is missing")?;
    let until = Instant::now() + RETURN;
    // A zombie only waits for its parent: its ports and files are free.
    let is_there = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid)).unwrap_or_default();
        !stat.is_empty() && !stat.contains(") Z ")
    };
    while is_there() && Instant::now() < until {
        thread::sleep(Duration::from_millis(20));
    }
    shell("--restart-cmd", command, Some(node.id))?;
    while Instant::now() < until {
        if probe::answers(&probe::probe(plan, node.address, ReadMode::Local)) {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(20));
    }
    Err(format!("node {} does not answer within {} s", node.id, RETURN.as_secs()))
}

/// Restarts a node, writes a key to another one, and waits until the node has that key. Returns the milliseconds since
/// its start.
fn catch_up(plan: &Plan, node: &Node) -> Result<f64, String> {
    let command = plan.restart.clone().ok_or("--restart-cmd is missing")?;
    let other = plan.nodes.iter().find(|other| other.id != node.id).ok_or("there is one server only")?;
    let began = Instant::now();
    // A value that no earlier run can have written.
    let stamp = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |now| now.as_nanos() as u64);
    let mark = Op { kind: Kind::Write, key: plan.keys, stamp };
    let elsewhere = probe::probe(plan, other.address, ReadMode::Local);
    probe::ask_one(&elsewhere, Op { kind: Kind::Create, ..mark });
    probe::ask_one(&elsewhere, mark)
        .ok_or("cannot write the key that is used to check whether a node has caught up")?;
    let id = node.id;
    let started = thread::spawn(move || shell("--restart-cmd", &command, Some(id)));
    let here = probe::probe(plan, node.address, ReadMode::Local);
    let look = Op { kind: Kind::Read, ..mark };
    while began.elapsed() < RETURN {
        if probe::ask_one(&here, look) == Some(mark.stamp) {
            started.join().map_err(|_| "the thread of --restart-cmd died")??;
            return Ok(began.elapsed().as_secs_f64() * 1e3);
        }
        thread::sleep(Duration::from_millis(5));
    }
    Err(format!("node {} has not caught up within {} s", node.id, RETURN.as_secs()))
}
