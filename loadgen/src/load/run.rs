//! Coordinates one run: connect, preload the keys, warm up, measure, and wait for late responses.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Once};
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow, ensure};

use crate::clock::{Clock, MILLI, SECOND};
use crate::hosts::procfs;
use crate::load::aggregator::Aggregator;
use crate::load::conditions::Probes;
use crate::load::error::RunError;
use crate::load::fault::{self, FaultReport};
use crate::load::gaps::{GapTracker, WriteGaps};
use crate::load::measurement::Measurement;
use crate::load::observer::RunObserver;
use crate::load::probe;
use crate::load::recorder::SecondReport;
use crate::load::replay;
use crate::load::shared::{SharedState, is_interrupted, stop_flag};
use crate::load::subprocess::ProcessPool;
use crate::load::tail::{self, StealSample};
use crate::load::usage::UsageSampler;
use crate::load::watchers::{WatcherPool, WatcherStats};
use crate::load::worker::{RunContext, SETUP_STEPS, history_part_path, spawn_workers};
use crate::plan::Plan;
use crate::types::Protocol;

fn sleep_unless_stopped(clock: Clock, deadline: u64, is_stopped: impl Fn() -> bool) {
    while clock.now() < deadline && !is_stopped() {
        clock.sleep_until(deadline.min(clock.now() + 50 * MILLI));
    }
}

/// Runs the plan. If `history_path` is given, each thread records its history in a file whose name
/// is derived from that path.
pub fn run(
    plan: &Plan,
    history_path: Option<&Path>,
    observer: &mut dyn RunObserver,
) -> Result<Measurement, RunError> {
    if plan.protocol() == Protocol::Dns && plan.keys().needs_preload() {
        probe::register_instances(plan)?;
        return run(&plan.without_preload(), history_path, observer);
    }

    if plan.replay().is_some_and(|replay| replay.root().is_none()) {
        return replay::with_root(plan, |plan| run(plan, history_path, observer));
    }

    let clock = Clock::start();
    let processes =
        ProcessPool::spawn(plan, clock).map_err(|error| RunError::Connect(format!("{error:#}")))?;
    let probes = plan.is_repeatable().then(|| Probes::start(plan, clock)).transpose();
    let probes = probes.map_err(|error| RunError::Connect(format!("{error:#}")))?;
    let thread_count =
        if processes.is_some() { plan.clients().procs() } else { plan.clients().threads() };

    let gap_tracker = &Arc::new(match plan.faults().fault() {
        Some(_) => GapTracker::recording_all_gaps(),
        None => GapTracker::default(),
    });
    let shared = &SharedState::new(1 + thread_count, stop_flag());
    let context = RunContext { plan, history_path, clock, gap_tracker, shared };

    let (report_sender, reports) = channel();
    let measurement = thread::scope(|scope| {
        match &processes {
            Some(processes) => processes.spawn_proxies(scope, context, &report_sender),
            None => spawn_workers(scope, context, 0..plan.clients().threads(), &report_sender),
        }
        drop(report_sender);
        coordinate(context, &reports, processes.as_ref(), probes, observer)
    });
    measurement.ok_or_else(|| {
        shared.take_error().unwrap_or_else(|| RunError::Local("a load thread ended early".into()))
    })
}

/// Coordinates the run from the main thread. Returns `None` on failure, with the error in
/// `SharedState`.
fn coordinate(
    run: RunContext<'_>,
    reports: &Receiver<SecondReport>,
    processes: Option<&ProcessPool>,
    probes: Option<Probes>,
    observer: &mut dyn RunObserver,
) -> Option<Measurement> {
    let RunContext { plan, clock, gap_tracker, shared, .. } = run;
    if !(0..SETUP_STEPS).all(|_| shared.finish_step(Ok(()))) {
        return None;
    }
    let (watchers, watchers_result) = match WatcherPool::start(plan, clock) {
        Ok(watchers) => (watchers, Ok(())),
        Err(error) => (None, Err(error)),
    };
    if plan.replay().is_some() {
        observer.on_replay_start(plan);
    }
    observer.on_ready();

    let lead_time =
        processes.map_or(20 * MILLI, |pool| 100 * MILLI + 2 * pool.longest_round_trip());
    let warmup_start = clock.now() + lead_time;
    let window = plan.schedule().window(warmup_start);
    gap_tracker.on_write(window.start);
    shared.set_warmup_start(warmup_start);
    if !shared.finish_step(watchers_result) {
        return None;
    }
    if let Some(watchers) = &watchers {
        watchers.set_window(window.start, window.end);
    }

    let aggregator = Aggregator::new(plan, warmup_start);
    let mut coordinator =
        Coordinator { run, reports, processes, probes, observer, watchers, aggregator, window };
    coordinator.follow_warmup(warmup_start);
    coordinator.measure()
}

/// The main thread of a run whose load has begun.
struct Coordinator<'a> {
    run: RunContext<'a>,
    reports: &'a Receiver<SecondReport>,
    processes: Option<&'a ProcessPool>,
    probes: Option<Probes>,
    observer: &'a mut dyn RunObserver,
    watchers: Option<WatcherPool>,
    aggregator: Aggregator<'a>,
    window: Range<u64>,
}

impl Coordinator<'_> {
    fn sleep_until(&self, deadline: u64) {
        sleep_unless_stopped(self.run.clock, deadline, || self.run.shared.is_stopped());
    }

    fn follow_warmup(&mut self, warmup_start: u64) {
        for second in 1..=self.run.plan.schedule().warmup_secs() {
            self.sleep_until(warmup_start + second * SECOND);
            self.aggregator.drain(self.reports, self.observer);
        }
        self.sleep_until(self.window.start);
    }

    fn measure(mut self) -> Option<Measurement> {
        let RunContext { plan, history_path, clock, shared, .. } = self.run;
        let mut sampler = UsageSampler::start(plan.servers().processes());
        let cpu_before_us = procfs::process_cpu_us();
        let steal_thread = self.spawn_steal_sampler();
        let fault_thread = self.spawn_fault_injector();

        self.follow_window(&mut sampler);
        let own_cpu_us = procfs::process_cpu_us() - cpu_before_us;
        self.end_window()?;

        let Coordinator { reports, processes, observer, watchers, aggregator, window, .. } = self;
        let ops = aggregator.finish(reports, observer);
        let conditions = self.probes.map(|probes| probes.stop().judge(plan, &window, &ops));
        let watcher_stats = watchers.map(WatcherPool::stop);
        note_failures(shared, watcher_stats.as_ref());

        let tail = steal_thread.and_then(|thread| thread.join().ok()).and_then(|samples| {
            let causes = tail::explain(plan, clock, &window, ops.total(), &samples);
            causes.map_err(|error| shared.add_note(error.to_string())).ok()
        });
        let incidents = shared.take_incidents();
        if let Some(error) = incidents.realtime_error() {
            warn_not_realtime(error);
        }

        let (write_gaps, client_cpu_us, part_count) = match processes {
            Some(pool) => (pool.write_gaps(window.start), pool.cpu_us(), plan.clients().procs()),
            None => {
                let gaps = WriteGaps::from_tracker(self.run.gap_tracker, window.start);
                (gaps, own_cpu_us, plan.clients().threads())
            }
        };
        let part_path = |part| Some(history_part_path(history_path?, part));

        Some(Measurement {
            secs: (window.end - window.start) as f64 / 1e9,
            ops,
            write_gaps,
            usage: sampler.finish(),
            client_cpu_us,
            workers: processes.map(ProcessPool::reports).unwrap_or_default(),
            fault: fault_thread.map(join_fault_injector),
            watcher_stats,
            tail: tail.unwrap_or_default(),
            conditions,
            ceiling: None,
            history_files: (0..part_count).filter_map(part_path).collect(),
            incidents,
        })
    }

    fn spawn_steal_sampler(&self) -> Option<JoinHandle<Vec<StealSample>>> {
        let RunContext { plan, clock, .. } = self.run;
        let end = self.window.end;
        plan.explains_tail().then(|| thread::spawn(move || tail::sample_stolen_time(clock, end)))
    }

    fn spawn_fault_injector(&self) -> Option<JoinHandle<Result<FaultReport>>> {
        let RunContext { plan, clock, .. } = self.run;
        let fault = plan.faults().fault()?.clone();
        let plan = plan.clone();
        let start = self.window.start;

        Some(thread::spawn(move || {
            sleep_unless_stopped(clock, start + (fault.at_secs * 1e9) as u64, is_interrupted);
            ensure!(!is_interrupted(), "the run was interrupted");
            fault::inject(&fault, &plan, (clock.now() - start) as f64 / 1e9)
        }))
    }

    fn follow_window(&mut self, sampler: &mut UsageSampler<'_>) {
        let RunContext { plan, shared, .. } = self.run;
        for second in 1..=plan.schedule().secs() {
            self.sleep_until(self.window.start + second * SECOND);
            sampler.end_second();
            if shared.is_stopped() {
                break;
            }
            if second < plan.schedule().secs() {
                self.aggregator.drain(self.reports, self.observer);
            }
        }

        if let Some(error) = sampler.error() {
            shared.add_note(format!("a server's usage is unknown: {error}"));
        }
    }

    /// Shortens the window if the run was interrupted. Returns `None` if nothing was measured.
    fn end_window(&mut self) -> Option<()> {
        let RunContext { plan, clock, gap_tracker, shared, .. } = self.run;
        let start = self.window.start;
        let now = clock.now();

        if shared.is_stopped() && now < self.window.end {
            if now < start + MILLI {
                let reason = "the run was interrupted before anything was measured";
                shared.set_error(RunError::Local(reason.into()));
                return None;
            }
            if let Some(watchers) = &self.watchers {
                watchers.set_window(start, now);
            }

            let elapsed_secs = (now - start) as f64 / 1e9;
            let secs = plan.schedule().secs();
            shared.add_note(format!("the run was interrupted after {elapsed_secs:.1} of {secs} s"));
        }

        self.window.end = self.window.end.min(now);
        gap_tracker.on_write(self.window.end);
        Some(())
    }
}

fn note_failures(shared: &SharedState, watcher_stats: Option<&WatcherStats>) {
    if let Some(WatcherStats { error: Some(error), .. }) = watcher_stats {
        shared.add_note(format!("a watcher failed: {error}"));
    }
    if let Some(error) = shared.take_error() {
        shared.add_note(format!("a load thread failed: {error}"));
    }
}

/// Warns only once, because a suite has hundreds of runs.
pub fn warn_not_realtime(error: &str) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        eprintln!(
            "loadgen: --realtime has no effect ({error}); run as root, or allow it with `ulimit -r 2`"
        );
    });
}

fn join_fault_injector(thread: JoinHandle<Result<FaultReport>>) -> Result<FaultReport> {
    thread.join().unwrap_or_else(|_| Err(anyhow!("the fault injection thread panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::observer::NoopObserver;
    use crate::results::problems::find_problems;

    #[test]
    fn an_error_of_a_load_thread_makes_the_result_partial() {
        let plan = crate::plan::tests::plan("--warmup 0 --secs 1").unwrap();
        let shared = &SharedState::new(2, Arc::default());
        let (report_sender, reports) = channel();
        let measurement = thread::scope(|scope| {
            // This thread acts as a worker that completes the set-up, waits for the start, and then
            // fails.
            scope.spawn(move || {
                (0..=SETUP_STEPS).for_each(|_| assert!(shared.finish_step(Ok(()))));
                shared.set_error(RunError::Local("epoll: bad file descriptor".into()));
                drop(report_sender);
            });
            let context = RunContext {
                plan: &plan,
                history_path: None,
                clock: Clock::start(),
                gap_tracker: &Arc::default(),
                shared,
            };
            coordinate(context, &reports, None, None, &mut NoopObserver)
        });
        let problems = find_problems(&plan, &measurement.unwrap());
        assert!(
            problems.partial_reasons.iter().any(|problem| problem.contains("bad file descriptor")),
            "{problems:?}"
        );
    }
}
