//! Generates load from several processes. The parent sends commands to each child's standard input. The child reports finished
//! steps and per-second measurements on its standard output. All processes share one time origin, so their histograms, write gaps
//! and histories can be merged.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::clock::{Clock, SECOND};
use crate::cluster::procfs;
use crate::load::error::RunError;
use crate::load::record::GapTracker;
use crate::load::recorder::SecondReport;
use crate::load::shared::{SharedState, stop_flag};
use crate::load::worker::{RunContext, SETUP_STEPS, spawn_workers};
use crate::plan::Plan;
use crate::wire::security::{Credentials, SecurityConfig};

/// The first line that a child reads.
#[derive(Serialize, Deserialize)]
struct ChildConfig {
    plan: Plan,
    credentials: Credentials,
    server_names: Vec<(String, SocketAddr)>,
    history_path: Option<PathBuf>,
    /// The index of the child among all child processes.
    index: usize,
    /// The reading of the machine's monotonic clock at which the parent's `Clock` was zero.
    epoch: u64,
}

/// The parent's commands after the initial `ChildConfig`, one per line.
#[derive(Serialize, Deserialize)]
enum ParentMessage {
    Continue,
    Begin { warmup_start: u64 },
}

/// A message from a child to the parent, sent as one JSON line.
#[derive(Serialize, Deserialize)]
enum ChildMessage {
    StepDone,
    Failed(RunError),
    SecondReport(SecondReport),
    Ended { gaps: Vec<(u64, u64)>, error: Option<RunError>, last_error: Option<String>, notes: Vec<String> },
}

struct ChildProcess {
    child: Child,
    input: ChildStdin,
    output: BufReader<std::process::ChildStdout>,
}

/// The parent's handles to its child processes.
pub struct ProcessPool {
    pids: Vec<Pid>,
    children: Mutex<Vec<ChildProcess>>,
    /// For each finished child, its long intervals without an acknowledged write.
    gaps: Mutex<Vec<Vec<(u64, u64)>>>,
}

impl ProcessPool {
    pub fn spawn(plan: &Plan, history_path: Option<&Path>, clock: Clock) -> Result<ProcessPool> {
        let program = std::env::current_exe().context("cannot find the loadgen executable")?;
        let mut children = Vec::new();
        for index in 0..plan.procs {
            let mut child = Command::new(&program)
                .arg("worker")
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .with_context(|| format!("cannot start {}", program.display()))?;
            let config = ChildConfig {
                plan: plan.clone(),
                credentials: plan.credentials.clone(),
                server_names: plan.server_names.clone(),
                history_path: history_path.map(Path::to_path_buf),
                index,
                epoch: clock.epoch(),
            };
            let mut input = child.stdin.take().expect("piped");
            let output = BufReader::new(child.stdout.take().expect("piped"));
            send_message(&mut input, &config).context("cannot send the plan to a worker process")?;
            children.push(ChildProcess { child, input, output });
        }
        let pids = children.iter().map(|process| Pid::from_child(&process.child)).collect();
        Ok(ProcessPool { pids, children: Mutex::new(children), gaps: Mutex::new(Vec::new()) })
    }

    /// Starts a proxy thread for each child. The proxy calls `SharedState::finish_step` on the child's behalf, and forwards the
    /// child's reports.
    pub fn spawn_proxies<'env>(
        &'env self,
        scope: &'env Scope<'env, '_>,
        shared: &'env SharedState,
        report_sender: &Sender<SecondReport>,
    ) {
        for process in self.children.lock().expect("not poisoned").drain(..) {
            let report_sender = report_sender.clone();
            scope.spawn(move || self.proxy_child(process, shared, report_sender));
        }
    }

    fn proxy_child(&self, process: ChildProcess, shared: &SharedState, report_sender: Sender<SecondReport>) {
        let ChildProcess { mut child, mut input, mut output } = process;
        let child_died = || RunError::Local("a worker process died".into());
        for _ in 0..SETUP_STEPS {
            let step_result = match receive_message(&mut output) {
                Some(ChildMessage::StepDone) => Ok(()),
                Some(ChildMessage::Failed(error)) => Err(error),
                _ => Err(child_died()),
            };
            let should_continue = shared.finish_step(step_result);
            if !should_continue || send_message(&mut input, &ParentMessage::Continue).is_err() {
                let _ = (child.kill(), child.wait());
                return;
            }
        }
        // Wait until the main thread has either set the start time or failed to start the watchers.
        if !shared.finish_step(Ok(())) {
            let _ = (child.kill(), child.wait());
            return;
        }
        let _ = send_message(
            &mut input,
            &ParentMessage::Begin { warmup_start: shared.warmup_start.load(Ordering::SeqCst) },
        );
        loop {
            match receive_message(&mut output) {
                Some(ChildMessage::SecondReport(report)) => _ = report_sender.send(report),
                Some(ChildMessage::Ended { gaps, error, last_error, notes }) => {
                    self.gaps.lock().expect("not poisoned").push(gaps);
                    if let Some(error) = error {
                        shared.add_note(error.to_string());
                    }
                    if last_error.is_some() {
                        *shared.last_error.lock().expect("not poisoned") = last_error;
                    }
                    notes.into_iter().for_each(|note| shared.add_note(note));
                    break;
                }
                _ => {
                    shared.add_note("a worker process died; its measurements are missing".into());
                    break;
                }
            }
        }
        let _ = child.wait();
    }

    pub fn cpu_us(&self) -> u64 {
        let pids = self.pids.iter().map(|pid| pid.as_raw_nonzero().get() as u32);
        pids.filter_map(procfs::usage).map(|usage| usage.cpu_us).sum()
    }

    /// Makes all children stop early and report their measurements.
    pub fn interrupt(&self) {
        for &pid in &self.pids {
            let _ = kill_process(pid, Signal::INT);
        }
    }

    /// Returns the length and the start of the longest interval in which no child had a write acknowledged.
    pub fn longest_gap(&self) -> (u64, u64) {
        let longest_gap = self.gaps().into_iter().max_by_key(|(from, to)| to - from);
        longest_gap.map_or((GapTracker::RECORDED_GAP_MIN, 0), |(from, to)| (to - from, from))
    }

    pub fn gaps(&self) -> Vec<(u64, u64)> {
        let gaps_per_child = self.gaps.lock().expect("not poisoned");
        gaps_per_child.iter().cloned().reduce(|common, gaps| intersect(&common, &gaps)).unwrap_or_default()
    }
}

/// Returns the intersection of two sorted lists of intervals.
fn intersect(left: &[(u64, u64)], right: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let (mut index, mut intersection) = (0, Vec::new());
    for &(from, to) in left {
        while index < right.len() && right[index].1 <= from {
            index += 1;
        }
        let overlaps = right[index..].iter().take_while(|(begin, _)| *begin < to);
        intersection.extend(overlaps.map(|&(begin, end)| (begin.max(from), end.min(to))));
    }
    intersection
}

fn send_message(writer: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line)?;
    writer.flush()
}

fn receive_message<T: for<'a> Deserialize<'a>>(reader: &mut impl BufRead) -> Option<T> {
    let mut line = String::new();
    reader.read_line(&mut line).ok().filter(|length| *length > 0)?;
    serde_json::from_str(&line).ok()
}

/// The entry point of a child process (`loadgen worker`).
pub fn run_child() -> Result<()> {
    let mut input = io::stdin().lock();
    let mut config: ChildConfig =
        receive_message(&mut input).context("this command is internal; use `loadgen run --procs`")?;
    config.plan.security = SecurityConfig::load(&config.credentials, config.plan.target, &config.server_names)?;
    run_workers(&config, &mut input);
    Ok(())
}

fn run_workers(config: &ChildConfig, input: &mut impl BufRead) {
    let plan = &config.plan;
    let clock = Clock::from_epoch(config.epoch);
    let shared = SharedState::new(plan.threads + 1, stop_flag());
    let gap_tracker = Arc::new(GapTracker::recording_all_gaps());
    let (report_sender, reports) = channel();
    let context = RunContext {
        plan,
        history_path: config.history_path.as_deref(),
        clock,
        gap_tracker: &gap_tracker,
        shared: &shared,
    };
    let first_thread = config.index * plan.threads;
    thread::scope(|scope| {
        spawn_workers(scope, context, first_thread..first_thread + plan.threads, &report_sender);
        drop(report_sender);
        let mut out = io::stdout();
        let parent_died = || RunError::Local("the parent process has exited".into());
        for _ in 0..SETUP_STEPS {
            let should_continue = shared.finish_step_with(Ok(()), |all_ok| {
                let error = shared.take_error();
                let message = if all_ok {
                    ChildMessage::StepDone
                } else {
                    ChildMessage::Failed(error.unwrap_or_else(parent_died))
                };
                send_message(&mut out, &message).map_err(|_| parent_died())?;
                match receive_message(input) {
                    Some(ParentMessage::Continue) if all_ok => Ok(()),
                    _ => Err(parent_died()),
                }
            });
            if !should_continue {
                return;
            }
        }
        let Some(ParentMessage::Begin { warmup_start }) = receive_message(input) else { std::process::exit(1) };
        gap_tracker.on_write(warmup_start + plan.warmup * SECOND);
        shared.warmup_start.store(warmup_start, Ordering::SeqCst);
        shared.finish_step(Ok(()));
        while let Ok(report) = reports.recv() {
            let _ = send_message(&mut out, &ChildMessage::SecondReport(report));
        }
        gap_tracker.on_write((warmup_start + (plan.warmup + plan.secs) * SECOND).min(clock.now()));
        let final_message = ChildMessage::Ended {
            gaps: gap_tracker.recorded_gaps(),
            error: shared.take_error(),
            last_error: shared.last_error.lock().expect("not poisoned").take(),
            notes: std::mem::take(&mut *shared.notes.lock().expect("not poisoned")),
        };
        let _ = send_message(&mut out, &final_message);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overall_gap_is_the_overlap_of_the_gaps_of_all_processes() {
        let left = [(0, 10), (20, 30), (50, 90)];
        let right = [(5, 25), (40, 60), (70, 71), (85, 100)];
        assert_eq!(intersect(&left, &right), [(5, 10), (20, 25), (50, 60), (70, 71), (85, 90)]);
        assert_eq!(intersect(&left, &[]), []);
    }
}
