//! A worker process: `loadgen worker`, or a pod of a Kubernetes Job.

use std::net::TcpStream;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::{ChildConfig, ChildMessage, POD_TIMEOUT, ParentMessage};
use crate::check::verify;
use crate::clock::{Clock, MILLI, SECOND, monotonic_now, wall_time};
use crate::drivers::security::{Credentials, SecurityConfig};
use crate::hosts::link::Link;
use crate::hosts::procfs::process_cpu_us;
use crate::load::error::RunError;
use crate::load::record::GapTracker;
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
            ParentMessage::ReadClock => {
                link.send(&ChildMessage::Clock { monotonic: monotonic_now(), wall: wall_time() })
            }
            ParentMessage::Configure(mut config) => {
                let credentials = config.credentials.as_ref().unwrap_or(own_credentials);
                config.plan.security =
                    SecurityConfig::load(credentials, config.plan.target, &config.server_names)?;
                let dir = config
                    .records_history
                    .then(tempfile::tempdir)
                    .transpose()
                    .context("cannot store the history")?;
                let path = dir.as_ref().map(|dir| dir.path().join("history"));
                let threads =
                    config.index * config.plan.threads..(config.index + 1) * config.plan.threads;
                run_threads(&config, threads.clone(), path.as_deref(), &mut link);
                history = path.map(|path| (dir, path, threads));
            }
            ParentMessage::SendHistory => {
                let (_dir, path, threads) = history.take().context("no history was recorded")?;
                for thread in threads {
                    for entries in verify::load(&history_part_path(&path, thread))?
                        .chunks(HISTORY_ENTRIES_PER_MESSAGE)
                    {
                        link.send(&ChildMessage::History(entries.to_vec()));
                    }
                }
                link.send(&ChildMessage::History(Vec::new()));
            }
            _ => {}
        }
    }
    Ok(())
}

fn run_threads(
    config: &ChildConfig,
    threads: Range<usize>,
    history_path: Option<&Path>,
    link: &mut Link,
) {
    let plan = &config.plan;
    let clock = Clock::from_epoch(config.epoch);
    let shared = &SharedState::new(plan.threads + 1, link.has_ended.clone());
    let gap_tracker = &Arc::new(GapTracker::recording_all_gaps());
    let (sender, seconds) = channel();
    let run = RunContext { plan, history_path, clock, gap_tracker, shared };
    let cancelled = || RunError::Local("the coordinator has ended the run".into());
    thread::scope(|scope| {
        spawn_workers(scope, run, threads, &sender);
        drop(sender);
        let is_set_up = (0..SETUP_STEPS).all(|_| {
            shared.finish_step_with(Ok(()), |_| {
                link.send(
                    &shared.take_error().map_or(ChildMessage::StepDone, ChildMessage::Failed),
                );
                link.receive::<ParentMessage>().map(drop).map_err(|_| cancelled())
            })
        });
        match is_set_up.then(|| link.receive()) {
            Some(Ok(ParentMessage::Begin { warmup_start })) => {
                measure(run, warmup_start, &seconds, link)
            }
            Some(_) => _ = shared.finish_step(Err(cancelled())),
            None => {}
        }
    });
}

fn measure(
    run: RunContext<'_>,
    warmup_start: u64,
    seconds: &Receiver<SecondReport>,
    link: &mut Link,
) {
    let RunContext { plan, clock, gap_tracker, shared, .. } = run;
    let start = warmup_start + plan.warmup * SECOND;
    let end = warmup_start + (plan.warmup + plan.secs) * SECOND;
    gap_tracker.on_write(start);
    shared.warmup_start.store(warmup_start, Ordering::SeqCst);
    shared.finish_step(Ok(()));
    let mut cpu_at_start = None;
    let mut cpu_at_end = None;
    let mut longest_pause = 0;
    let mut wake_at = start;
    loop {
        let now = clock.now();
        longest_pause = now.min(end).saturating_sub(wake_at.max(start)).max(longest_pause);
        wake_at = now + POLL_INTERVAL;
        for (time, cpu_us) in [(start, &mut cpu_at_start), (end, &mut cpu_at_end)] {
            match now < time {
                true => wake_at = wake_at.min(time),
                false => _ = cpu_us.get_or_insert_with(process_cpu_us),
            }
        }
        match seconds.recv_timeout(Duration::from_nanos(wake_at - now)) {
            Ok(second) => link.send(&ChildMessage::SecondReport(second)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        shared.stop_flag.fetch_or(link.is_interrupted(), Ordering::Relaxed);
    }
    gap_tracker.on_write(end.min(clock.now()));
    shared.take_error().into_iter().for_each(|error| shared.add_note(error.to_string()));
    link.send(&ChildMessage::Ended {
        gaps: gap_tracker.recorded_gaps(),
        last_error: shared.last_error.lock().expect("not poisoned").take(),
        realtime_error: shared.realtime_error.lock().expect("not poisoned").take(),
        notes: std::mem::take(&mut *shared.notes.lock().expect("not poisoned")),
        cpu_us: cpu_at_start.map_or(0, |cpu_us| cpu_at_end.unwrap_or_else(process_cpu_us) - cpu_us),
        longest_pause,
    });
}
