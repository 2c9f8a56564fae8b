//! `loadgen pause-probe`: records when a machine stands still.
//!
//! The probe is a process of its own, so a pause of loadgen or of a server does not affect it. It
//! has a real-time thread on each CPU, which no server can delay by keeping that CPU busy.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

use super::host::Host;
use super::link::Link;
use super::procfs::{self, DiskRequests};
use super::shell::raise_priority;
use crate::clock::periods::{Periods, length};
use crate::clock::{Clock, MILLI, Reading, monotonic_now};

const WAKE_INTERVAL: u64 = 2 * MILLI;
/// A shorter delay is the usual time that an idle CPU needs to wake up.
const DELAY_MIN: u64 = MILLI / 2;
/// Busy CPUs are often late together by less than this.
const PAUSE_MIN: u64 = 3 * MILLI;
/// This is above the priority of `--realtime`.
const PRIORITY: u8 = 2;
const CPUS_MAX: usize = 16;

const REPORT_POLL_INTERVAL: u64 = 20 * MILLI;
/// The kernel counts a free page report when it ends. It may have stalled the disk for this long.
const REPORT_TIME: u64 = 100 * MILLI;
const DISK_POLL_INTERVAL: u64 = 5 * MILLI;

/// What has happened to a machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MachineEvents {
    /// All CPUs stood still.
    pub pauses: Periods,
    /// At least one CPU stood still. A long operation in the kernel has the same effect.
    pub cpu_pauses: Periods,
    /// The kernel returned free memory to the hypervisor.
    pub free_page_reports: Periods,
    /// Some disk had requests, and completed none of them.
    pub disk_stalls: Periods,
    /// Why the pauses are unknown.
    pub error: Option<String>,
}

#[derive(Serialize, Deserialize)]
enum Request {
    ReadClock,
    Stop,
}

/// The handle of a running probe.
pub struct PauseProbe {
    link: Link,
    /// The probe's time at which the clock of the run was zero.
    epoch: i64,
}

impl PauseProbe {
    pub fn start(host: &Host, clock: Clock) -> Result<PauseProbe> {
        let mut link = host.start_subcommand("pause-probe")?;
        let remote = clock.compare(|| {
            link.send(&Request::ReadClock);
            link.receive()
        })?;
        Ok(PauseProbe { link, epoch: remote.epoch })
    }

    /// Returns the events, in the time of the run.
    pub fn stop(mut self) -> Result<MachineEvents> {
        self.link.send(&Request::Stop);
        let events: MachineEvents = self.link.receive()?;
        Ok(MachineEvents {
            pauses: events.pauses.since(self.epoch),
            cpu_pauses: events.cpu_pauses.since(self.epoch),
            free_page_reports: events.free_page_reports.since(self.epoch),
            disk_stalls: events.disk_stalls.since(self.epoch),
            error: events.error,
        })
    }
}

pub fn serve() {
    let mut link = Link::new(io::stdin(), io::stdout()).greet();
    let is_stopped = &AtomicBool::new(false);

    thread::scope(|scope| {
        let reports = scope.spawn(|| watch_reports(is_stopped));
        let disk_stalls = scope.spawn(|| watch_disks(is_stopped));
        let spawn_watcher = |cpu| scope.spawn(move || watch_cpu(cpu, is_stopped));
        let watchers = Vec::from_iter(probed_cpus().into_iter().map(spawn_watcher));

        while let Ok(Request::ReadClock) = link.receive() {
            link.send(&Reading::now());
        }
        is_stopped.store(true, Ordering::Relaxed);

        let pauses = watchers.into_iter().map(|watcher| watcher.join().expect("no panic"));
        let mut events = match pauses.collect::<Result<Vec<_>, _>>() {
            Ok(pauses) => combine(&pauses),
            Err(error) => MachineEvents { error: Some(error), ..MachineEvents::default() },
        };
        events.free_page_reports = reports.join().expect("no panic");
        events.disk_stalls = disk_stalls.join().expect("no panic");
        link.send(&events);
    });
}

fn combine(pauses_by_cpu: &[Periods]) -> MachineEvents {
    let pauses = pauses_by_cpu.iter().cloned().reduce(|all, other| all.intersection(&other));
    let pauses = pauses.unwrap_or_default();
    MachineEvents {
        pauses: pauses.iter().filter(|pause| length(pause) >= PAUSE_MIN).collect(),
        cpu_pauses: pauses_by_cpu.iter().flat_map(Periods::iter).collect(),
        ..MachineEvents::default()
    }
}

/// The CPUs that this process may use, regardless of the mask that it has inherited.
fn probed_cpus() -> Vec<usize> {
    let mut all_cpus = CpuSet::new();
    (0..CpuSet::MAX_CPU).for_each(|cpu| all_cpus.set(cpu));
    _ = sched_setaffinity(None, &all_cpus);

    let allowed_cpus = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|cpu| allowed_cpus.is_set(*cpu)).take(CPUS_MAX).collect()
}

fn watch_cpu(cpu: usize, is_stopped: &AtomicBool) -> Result<Periods, String> {
    raise_priority(PRIORITY)?;
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    sched_setaffinity(None, &cpus).map_err(|error| format!("cannot run on CPU {cpu}: {error}"))?;

    let mut pauses = Vec::new();
    while !is_stopped.load(Ordering::Relaxed) {
        // All threads wake at the same times, so that they notice a common pause together.
        let now = monotonic_now();
        let due_at = (now + 1).next_multiple_of(WAKE_INTERVAL);
        thread::sleep(Duration::from_nanos(due_at - now));

        let woken_at = monotonic_now();
        if woken_at > due_at + DELAY_MIN {
            pauses.push(due_at..woken_at);
        }
    }
    Ok(Periods::from_iter(pauses))
}

fn watch_reports(is_stopped: &AtomicBool) -> Periods {
    let Some(mut count) = procfs::free_page_reports() else { return Periods::default() };
    let mut counted_at = monotonic_now();
    let mut reports: Vec<Range<u64>> = Vec::new();

    while !is_stopped.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_nanos(REPORT_POLL_INTERVAL));
        let new_count = procfs::free_page_reports().unwrap_or(count);
        let now = monotonic_now();
        if new_count != count {
            reports.push(counted_at.saturating_sub(REPORT_TIME)..now);
        }
        (count, counted_at) = (new_count, now);
    }
    Periods::from_iter(reports)
}

fn watch_disks(is_stopped: &AtomicBool) -> Periods {
    let mut disks = procfs::disk_requests();
    let mut read_at = monotonic_now();
    let mut stalls = Vec::new();

    while !is_stopped.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_nanos(DISK_POLL_INTERVAL));
        let new_disks = procfs::disk_requests();
        let now = monotonic_now();
        if disks.iter().zip(&new_disks).any(|(before, after)| has_stalled(before, after)) {
            stalls.push(read_at..now);
        }
        (disks, read_at) = (new_disks, now);
    }
    Periods::from_iter(stalls)
}

fn has_stalled(before: &DiskRequests, after: &DiskRequests) -> bool {
    before.in_flight > 0 && after.in_flight > 0 && before.completed == after.completed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_pauses_only_if_all_its_cpus_do() {
        let in_millis = |pause: Range<u64>| pause.start * MILLI..pause.end * MILLI;
        let pauses = [[0..10, 50..60], [2..12, 58..70]];
        let events = combine(&pauses.map(|pauses| Periods::from_iter(pauses.map(in_millis))));
        assert_eq!(events.pauses.time_within(0..u64::MAX), 8 * MILLI);
        assert_eq!(events.cpu_pauses.time_within(0..u64::MAX), 32 * MILLI);
    }
}
