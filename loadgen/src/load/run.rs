//! Coordinates one run: connect, preload the keys, warm up, measure, and wait for late responses.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use anyhow::{Result, anyhow};

use crate::clock::{Clock, MILLI, SECOND};
use crate::cluster::leader::find_leader;
use crate::hosts::Sample;
use crate::hosts::procfs::{self, Usage};
use crate::load::aggregator::Aggregator;
use crate::load::error::RunError;
use crate::load::fault;
use crate::load::measurement::Measurement;
use crate::load::observer::RunObserver;
use crate::load::probe;
use crate::load::record::GapTracker;
use crate::load::recorder::SecondReport;
use crate::load::shared::{SharedState, stop_flag};
use crate::load::subprocess::ProcessPool;
use crate::load::tail;
use crate::load::watchers::WatcherPool;
use crate::load::worker::{RunContext, SETUP_STEPS, history_part_path, spawn_workers};
use crate::plan::Plan;
use crate::types::{Protocol, ServerSelection};

fn sleep_unless_stopped(clock: Clock, deadline: u64, is_stopped: &impl Fn() -> bool) {
    while clock.now() < deadline && !is_stopped() {
        clock.sleep_until(deadline.min(clock.now() + 50 * MILLI));
    }
}

/// Restricts `plan.servers` to the leader or to the followers, if the plan requests that.
pub fn choose_servers(mut plan: Plan) -> Result<Plan> {
    if plan.spread != ServerSelection::All && plan.servers.len() > 1 {
        plan.nodes = plan.all_nodes();
        let leader = find_leader(plan.target, &plan.nodes, &plan.security)?.address;
        plan.servers
            .retain(|&address| (address == leader) == (plan.spread == ServerSelection::Leader));
    }
    Ok(plan)
}

/// Runs the plan. If `history_path` is given, each thread records its history in a file whose name
/// is derived from that path.
pub fn run(
    plan: &Plan,
    history_path: Option<&Path>,
    observer: &mut dyn RunObserver,
) -> Result<Measurement, RunError> {
    if plan.target == Protocol::Dns && plan.preload {
        probe::register_instances(plan)?;
        return run(&Plan { preload: false, ..plan.clone() }, history_path, observer);
    }
    let clock = Clock::start();
    let gap_tracker = Arc::new(if plan.fault.is_some() {
        GapTracker::recording_all_gaps()
    } else {
        GapTracker::default()
    });
    let (report_sender, reports) = channel();
    let processes =
        ProcessPool::spawn(plan, clock).map_err(|error| RunError::Connect(format!("{error:#}")))?;
    let shared = SharedState::new(
        1 + if processes.is_some() { plan.procs } else { plan.threads },
        stop_flag(),
    );
    let context =
        RunContext { plan, history_path, clock, gap_tracker: &gap_tracker, shared: &shared };
    let measurement = thread::scope(|scope| {
        match &processes {
            Some(processes) => processes.spawn_proxies(scope, context, &report_sender),
            None => spawn_workers(scope, context, 0..plan.threads, &report_sender),
        }
        drop(report_sender);
        coordinate(context, &reports, processes.as_ref(), observer)
    });
    measurement.ok_or_else(|| {
        shared.take_error().unwrap_or_else(|| RunError::Local("a load thread ended early".into()))
    })
}

/// Coordinates the run from the main thread. Returns `None` on failure, with the error in
/// `shared.error`.
fn coordinate(
    RunContext { plan, history_path, clock, gap_tracker, shared }: RunContext<'_>,
    reports: &Receiver<SecondReport>,
    processes: Option<&ProcessPool>,
    observer: &mut dyn RunObserver,
) -> Option<Measurement> {
    for _ in 0..SETUP_STEPS {
        if !shared.finish_step(Ok(())) {
            return None;
        }
    }
    let watchers = WatcherPool::start(plan, clock);
    observer.on_ready();
    let warmup_start = clock.now()
        + processes.map_or(20 * MILLI, |pool| 100 * MILLI + 2 * pool.longest_round_trip);
    let start = warmup_start + plan.warmup * SECOND;
    let end = warmup_start + (plan.warmup + plan.secs) * SECOND;
    gap_tracker.on_write(start);
    shared.warmup_start.store(warmup_start, Ordering::SeqCst);
    let (watchers, watchers_result) = match watchers {
        Ok(watchers) => (watchers, Ok(())),
        Err(error) => (None, Err(error)),
    };
    if !shared.finish_step(watchers_result) {
        return None;
    }
    if let Some(watchers) = &watchers {
        watchers.set_window(start, end);
    }

    let mut aggregator = Aggregator::new(plan, warmup_start);
    let is_stopped = || shared.stop_flag.load(Ordering::Relaxed);
    for second in 1..=plan.warmup {
        sleep_unless_stopped(clock, warmup_start + second * SECOND, &is_stopped);
        aggregator.drain(reports, observer);
    }
    sleep_unless_stopped(clock, start, &is_stopped);
    let first_sample = Sample::take(&plan.processes);
    let client_cpu_before = procfs::process_cpu_us();
    let steal_sampler =
        plan.explain.then(|| thread::spawn(move || tail::sample_stolen_time(clock, end)));
    let fault = plan.fault.clone().map(|fault| {
        let plan = plan.clone();
        thread::spawn(move || {
            let is_stopped = || stop_flag().load(Ordering::Relaxed);
            sleep_unless_stopped(clock, start + (fault.at_secs * 1e9) as u64, &is_stopped);
            anyhow::ensure!(!is_stopped(), "the run was interrupted");
            fault::inject(&fault, &plan, (clock.now() - start) as f64 / 1e9)
        })
    });
    let mut server_series = Vec::new();
    let mut machine_series = Vec::new();
    let mut sample = first_sample.clone();
    for second in 1..=plan.secs {
        sleep_unless_stopped(clock, start + second * SECOND, &is_stopped);
        let previous = std::mem::replace(&mut sample, Sample::take(&plan.processes));
        // Keep the last sample of a server that has died.
        sample
            .servers
            .iter_mut()
            .zip(previous.servers)
            .for_each(|(usage, previous)| *usage = usage.or(previous));
        server_series.push(Usage::sum(sample.servers.iter().flatten()));
        machine_series.push(sample.machines.since(&previous.machines));
        if is_stopped() {
            break;
        }
        if second < plan.secs {
            aggregator.drain(reports, observer);
        }
    }
    let own_cpu_us = procfs::process_cpu_us() - client_cpu_before;
    sample
        .error
        .iter()
        .for_each(|error| shared.add_note(format!("a server's usage is unknown: {error}")));
    let now = clock.now();
    if is_stopped() && now < end {
        if now < start + MILLI {
            shared.set_error(RunError::Local(
                "the run was interrupted before anything was measured".into(),
            ));
            return None;
        }
        if let Some(watchers) = &watchers {
            watchers.set_window(start, now);
        }
        shared.add_note(format!(
            "the run was interrupted after {:.1} of {} s",
            (now - start) as f64 / 1e9,
            plan.secs
        ));
    }
    let end = end.min(now);
    gap_tracker.on_write(end);
    // The channel closes once all threads have finished waiting for late responses.
    while let Ok(report) = reports.recv() {
        aggregator.add(report, observer);
    }
    aggregator.finish(observer);
    let (longest_gap, gap_start) = processes.map_or(
        (gap_tracker.longest_gap(), gap_tracker.longest_gap_start()),
        ProcessPool::longest_gap,
    );
    let watcher_stats = watchers.map(WatcherPool::stop);
    if let Some(message) =
        watcher_stats.as_ref().and_then(|watcher_stats| watcher_stats.error.as_ref())
    {
        shared.add_note(format!("a watcher failed: {message}"));
    }
    if let Some(error) = shared.take_error() {
        shared.add_note(format!("a load thread failed: {error}"));
    }
    let explain =
        |samples: Vec<_>| tail::explain(plan, clock, (start, end), &aggregator.total, &samples);
    let tail = steal_sampler.and_then(|thread| {
        explain(thread.join().ok()?).map_err(|error| shared.add_note(error.to_string())).ok()
    });
    if let Some(error) = &*shared.realtime_error.lock().expect("not poisoned") {
        eprintln!(
            "loadgen: --realtime has no effect ({error}); run as root, or allow it with `ulimit -r \
             1`"
        );
    }
    let notes = std::mem::take(&mut *shared.notes.lock().expect("not poisoned"));
    let workers = processes.map(ProcessPool::reports).unwrap_or_default();
    Some(Measurement {
        secs: (end - start) as f64 / 1e9,
        total: aggregator.total,
        phases: aggregator.phases,
        series: aggregator.series,
        histograms: aggregator.histograms,
        max_gap: (plan.reads < 100.0).then_some(longest_gap),
        max_gap_start: gap_start.saturating_sub(start),
        write_gaps: processes.map_or_else(|| gap_tracker.recorded_gaps(), ProcessPool::gaps),
        servers: sample.servers_since(&first_sample, &plan.processes),
        server_series,
        client_cpu_us: processes
            .map_or(own_cpu_us, |_| workers.iter().map(|worker| worker.cpu_us).sum()),
        workers,
        machine: sample.machines.since(&first_sample.machines),
        machine_series,
        fault: fault.map(|thread| {
            thread.join().unwrap_or_else(|_| Err(anyhow!("the fault injection thread panicked")))
        }),
        watcher_stats,
        tail: tail.unwrap_or_default(),
        ceiling: None,
        history_files: (0..processes.map_or(plan.threads, |_| plan.procs))
            .filter_map(|thread| Some(history_part_path(history_path?, thread)))
            .collect(),
        last_error: shared.last_error.lock().expect("not poisoned").take(),
        realtime_error: shared.realtime_error.lock().expect("not poisoned").take(),
        notes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::observer::NoopObserver;
    use crate::results::output::find_problems;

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
            coordinate(context, &reports, None, &mut NoopObserver)
        });
        let problems = find_problems(&plan, &measurement.unwrap());
        assert!(
            problems.partial_reasons.iter().any(|problem| problem.contains("bad file descriptor")),
            "{problems:?}"
        );
    }
}
