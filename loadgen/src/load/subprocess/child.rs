//! A worker process: `loadgen worker`, or a pod of a Kubernetes Job.

use std::net::TcpStream;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

use super::messages::{ChildConfig, ChildMessage, POD_TIMEOUT, ParentMessage};
use crate::check::verify;
use crate::clock::{Clock, MILLI, Reading};
use crate::drivers::security::Credentials;
use crate::hosts::link::Link;
use crate::hosts::procfs::process_cpu_us;
use crate::load::error::RunError;
use crate::load::gaps::GapTracker;
use crate::load::recorder::SecondReport;
use crate::load::shared::SharedState;
use crate::load::worker::{RunContext, SETUP_STEPS, history_part_path, spawn_workers};

/// How often the main thread looks for an interrupt. Its delays also show pauses of the whole
/// process.
const POLL_INTERVAL: u64 = 50 * MILLI;
const HISTORY_ENTRIES_PER_MESSAGE: usize = 100;

/// Takes part in the runs of the coordinator at `address`, until that has exited.
pub fn serve_job(address: &str, credentials: &Credentials) -> Result<()> {
    let start = Instant::now();
    let mut has_connected = false;
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => {
                has_connected = true;
                serve(Link::over_tcp(stream)?, credentials)?;
            }
            Err(_) if has_connected => return Ok(()),
            Err(_) if start.elapsed() < POD_TIMEOUT => thread::sleep(Duration::from_millis(200)),
            Err(error) => bail!("cannot reach the Job's first pod at {address}: {error}"),
        }
    }
}

/// Takes part in one run.
pub fn serve(link: Link, own_credentials: &Credentials) -> Result<()> {
    let mut link = link.greet();
    let mut history = None;
    while let Ok(message) = link.receive() {
        match message {
            ParentMessage::ReadClock => link.send(&ChildMessage::Clock(Reading::now())),
            ParentMessage::Configure(mut config) => {
                let credentials = config.credentials.as_ref().unwrap_or(own_credentials);
                config.plan.reload_security(credentials, &config.server_names)?;

                history = config.records_history.then(|| History::create(&config)).transpose()?;
                let history_path = history.as_ref().map(History::path);
                run_threads(&config, history_path.as_deref(), &mut link);
            }
            ParentMessage::SendHistory => {
                history.take().context("no history was recorded")?.send(&link)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// The temporary files in which the threads of this process record their operations.
struct History {
    dir: TempDir,
    threads: Range<usize>,
}

impl History {
    fn create(config: &ChildConfig) -> Result<History> {
        let dir = tempfile::tempdir().context("cannot store the history")?;
        Ok(History { dir, threads: config.threads() })
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("history")
    }

    fn send(&self, link: &Link) -> Result<()> {
        for thread in self.threads.clone() {
            let entries = verify::load(&history_part_path(&self.path(), thread))?;
            for part in entries.chunks(HISTORY_ENTRIES_PER_MESSAGE) {
                link.send(&ChildMessage::History(part.to_vec()));
            }
        }

        link.send(&ChildMessage::History(Vec::new()));
        Ok(())
    }
}

fn run_threads(config: &ChildConfig, history_path: Option<&Path>, link: &mut Link) {
    let plan = &config.plan;
    let clock = Clock::from_epoch(config.epoch);
    let shared = &SharedState::new(plan.clients().threads() + 1, link.has_ended.clone());
    let gap_tracker = &Arc::new(GapTracker::recording_all_gaps());
    let run = RunContext { plan, history_path, clock, gap_tracker, shared };

    let (sender, seconds) = channel();
    thread::scope(|scope| {
        spawn_workers(scope, run, config.threads(), &sender);
        drop(sender);
        if !(0..SETUP_STEPS).all(|_| finish_step(shared, link)) {
            return;
        }

        match link.receive() {
            Ok(ParentMessage::Begin { warmup_start }) => measure(run, warmup_start, &seconds, link),
            _ => _ = shared.finish_step(Err(cancelled())),
        }
    });
}

/// Waits for this process's threads, reports their result, and waits for the other workers.
fn finish_step(shared: &SharedState, link: &mut Link) -> bool {
    shared.finish_step_with(Ok(()), |_| {
        link.send(&shared.take_error().map_or(ChildMessage::StepDone, ChildMessage::Failed));
        link.receive::<ParentMessage>().map(drop).map_err(|_| cancelled())
    })
}

fn cancelled() -> RunError {
    RunError::Local("the coordinator has ended the run".into())
}

/// Measures the CPU time and the pauses of this process within the window.
struct SelfMonitor {
    window: Range<u64>,
    cpu_at_start: Option<u64>,
    cpu_at_end: Option<u64>,
    /// The time for which the next call of `on_wake` is planned.
    wake_at: u64,
    longest_pause: u64,
}

impl SelfMonitor {
    fn new(window: Range<u64>) -> SelfMonitor {
        let wake_at = window.start;
        SelfMonitor { window, cpu_at_start: None, cpu_at_end: None, wake_at, longest_pause: 0 }
    }

    /// Returns how long the thread may sleep before it calls this again.
    fn on_wake(&mut self, now: u64) -> Duration {
        let Range { start, end } = self.window;
        let pause = now.min(end).saturating_sub(self.wake_at.max(start));
        self.longest_pause = self.longest_pause.max(pause);

        self.wake_at = now + POLL_INTERVAL;
        for (time, cpu_us) in [(start, &mut self.cpu_at_start), (end, &mut self.cpu_at_end)] {
            if now < time {
                self.wake_at = self.wake_at.min(time);
            } else {
                cpu_us.get_or_insert_with(process_cpu_us);
            }
        }
        Duration::from_nanos(self.wake_at - now)
    }

    fn cpu_us(&self) -> u64 {
        let Some(cpu_at_start) = self.cpu_at_start else { return 0 };
        self.cpu_at_end.unwrap_or_else(process_cpu_us) - cpu_at_start
    }
}

fn measure(
    run: RunContext<'_>,
    warmup_start: u64,
    seconds: &Receiver<SecondReport>,
    link: &mut Link,
) {
    let RunContext { plan, clock, gap_tracker, shared, .. } = run;
    let window = plan.schedule().window(warmup_start);
    gap_tracker.on_write(window.start);
    shared.set_warmup_start(warmup_start);
    shared.finish_step(Ok(()));

    let mut monitor = SelfMonitor::new(window.clone());
    loop {
        match seconds.recv_timeout(monitor.on_wake(clock.now())) {
            Ok(second) => link.send(&ChildMessage::SecondReport(second)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        if link.is_interrupted() {
            shared.stop();
        }
    }

    gap_tracker.on_write(window.end.min(clock.now()));
    if let Some(error) = shared.take_error() {
        shared.add_note(error.to_string());
    }
    link.send(&ChildMessage::Ended {
        gaps: gap_tracker.recorded_gaps(),
        incidents: shared.take_incidents(),
        cpu_us: monitor.cpu_us(),
        longest_pause: monitor.longest_pause,
    });
}
