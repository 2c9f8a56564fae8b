//! Generates load from several processes, on this machine or on others. The coordinator gives each
//! worker the plan and a common time origin, and merges their histograms, write gaps and histories.

pub mod child;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::check::history::{HistoryEntry, HistoryWriter};
use crate::clock::{Clock, MILLI, wall_time};
use crate::drivers::security::Credentials;
use crate::hosts::inventory::LoadHosts;
use crate::hosts::link::Link;
use crate::hosts::{Host, in_parallel};
use crate::load::error::RunError;
use crate::load::record::GapTracker;
use crate::load::recorder::SecondReport;
use crate::load::shared::stop_flag;
use crate::load::worker::{RunContext, SETUP_STEPS, history_part_path};
use crate::plan::Plan;

/// The clocks are compared in this many round trips, and the shortest one counts.
const CLOCK_PROBES: usize = 10;
/// How long the coordinator waits for Kubernetes to start all pods.
const POD_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Serialize, Deserialize)]
struct ChildConfig {
    plan: Plan,
    /// `None` for a pod, which has its own copy. Its connection is not encrypted.
    credentials: Option<Credentials>,
    server_names: Vec<(String, SocketAddr)>,
    records_history: bool,
    /// The index of the worker among all workers.
    index: usize,
    /// The reading of the worker's monotonic clock at which the coordinator's `Clock` was zero.
    epoch: u64,
}

#[derive(Serialize, Deserialize)]
enum ParentMessage {
    ReadClock,
    Configure(Box<ChildConfig>),
    Continue,
    Begin { warmup_start: u64 },
    Interrupt,
    SendHistory,
}

#[derive(Serialize, Deserialize)]
enum ChildMessage {
    Clock {
        monotonic: u64,
        wall: u64,
    },
    StepDone,
    Failed(RunError),
    SecondReport(SecondReport),
    Ended {
        gaps: Vec<(u64, u64)>,
        last_error: Option<String>,
        realtime_error: Option<String>,
        notes: Vec<String>,
        cpu_us: u64,
        longest_pause: u64,
    },
    /// A part of the history. The last part is empty.
    History(Vec<HistoryEntry>),
}

/// One worker's part in a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WorkerReport {
    pub host: String,
    /// How far the host's wall clock is ahead of the coordinator's. No figure depends on it.
    pub clock_offset_us: i64,
    /// How far the worker's schedule may be off: half a round trip, plus the drift during the run.
    pub clock_error_us: u64,
    pub cpu_us: u64,
    pub sends: u64,
    pub late_sends: u64,
    /// The longest time in the window for which the worker's process did not run.
    pub longest_pause_ms: u64,
    /// Why the worker did not finish.
    pub failure: Option<String>,
    #[serde(skip)]
    gaps: Vec<(u64, u64)>,
}

/// The coordinator's end of the connection to a worker.
struct Proxy {
    index: usize,
    link: Link,
    credentials: Option<Credentials>,
    /// See `ChildConfig::epoch`.
    epoch: u64,
    report: WorkerReport,
}

pub struct ProcessPool {
    proxies: Mutex<Vec<Proxy>>,
    reports: Mutex<Vec<WorkerReport>>,
    pub longest_round_trip: u64,
}

type Connection = (String, Link, Option<Credentials>);

fn start_worker(plan: &Plan, host: &Host) -> Result<Connection> {
    let mut credentials = plan.credentials.clone();
    for path in [&mut credentials.tls_ca, &mut credentials.tls_cert, &mut credentials.tls_key]
        .into_iter()
        .flatten()
    {
        *path = host.upload(path)?.into();
    }
    // These may come from the environment, which ssh does not pass on.
    credentials.user =
        plan.security.user.as_ref().map(|(name, password)| format!("{name}:{password}"));
    credentials.token = plan.security.token.clone();
    Ok((host.name.clone(), host.start_worker()?, Some(credentials)))
}

fn accept_pods(listener: &TcpListener, count: usize) -> Result<Vec<Connection>> {
    let mut pods = Vec::new();
    let start = Instant::now();
    listener.set_nonblocking(true)?;
    while pods.len() < count {
        let can_wait = start.elapsed() < POD_TIMEOUT && !stop_flag().load(Ordering::Relaxed);
        ensure!(
            can_wait,
            "only {} of {count} workers have connected; check the Job's other pods",
            pods.len()
        );
        let Ok((stream, address)) = listener.accept() else {
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        match Link::over_tcp(stream)?.await_greeting() {
            Ok(link) => pods.push((address.ip().to_string(), link, None)),
            Err(error) => eprintln!("loadgen: ignoring {address}: {error:#}"),
        }
    }
    Ok(pods)
}

impl ProcessPool {
    /// Returns `None` if this process generates the whole load.
    pub fn spawn(plan: &Plan, clock: Clock) -> Result<Option<ProcessPool>> {
        let start_on = |hosts: &[std::sync::Arc<Host>]| {
            // One login at a time for each host, because sshd limits concurrent logins.
            let start_all = |host: &Host| {
                Vec::from_iter((0..plan.procs / hosts.len()).map(|_| start_worker(plan, host)))
            };
            in_parallel(hosts, |host| start_all(host))
                .into_iter()
                .flatten()
                .collect::<Result<Vec<_>>>()
        };
        let connections = match &plan.load_hosts {
            LoadHosts::Local if plan.procs == 1 => return Ok(None),
            LoadHosts::Local => start_on(&[Host::local()])?,
            LoadHosts::Listed(hosts) => start_on(hosts)?,
            LoadHosts::Pods(listener) => accept_pods(listener, plan.procs)?,
        };
        let mut proxies = Vec::new();
        for (index, (host, link, credentials)) in connections.into_iter().enumerate() {
            let report = WorkerReport { host, ..WorkerReport::default() };
            let mut proxy = Proxy { index, link, credentials, epoch: 0, report };
            proxy.epoch = proxy
                .compare_clocks(clock)
                .with_context(|| format!("the worker on {}", proxy.report.host))?;
            proxies.push(proxy);
        }
        let longest_round_trip =
            proxies.iter().map(|proxy| 2_000 * proxy.report.clock_error_us).max().unwrap_or(0);
        Ok(Some(ProcessPool {
            proxies: proxies.into(),
            reports: Mutex::default(),
            longest_round_trip,
        }))
    }

    /// Starts a thread for each worker, which takes part in the steps of the run on its behalf.
    pub fn spawn_proxies<'a>(
        &'a self,
        scope: &'a Scope<'a, '_>,
        run: RunContext<'a>,
        seconds: &Sender<SecondReport>,
    ) {
        for mut proxy in self.proxies.lock().expect("not poisoned").drain(..) {
            let seconds = seconds.clone();
            scope.spawn(move || {
                if proxy.set_up(run) {
                    proxy.report.failure =
                        proxy.follow(run, &seconds).err().map(|error| format!("{error:#}"));
                    self.reports.lock().expect("not poisoned").push(proxy.report);
                }
            });
        }
    }

    pub fn reports(&self) -> Vec<WorkerReport> {
        let mut reports = self.reports.lock().expect("not poisoned").clone();
        reports.sort_by(|a, b| a.host.cmp(&b.host));
        reports
    }

    /// Returns the length and the start of the longest interval in which no worker had a write
    /// acknowledged.
    pub fn longest_gap(&self) -> (u64, u64) {
        let longest_gap = self.gaps().into_iter().max_by_key(|(from, to)| to - from);
        longest_gap.map_or((GapTracker::RECORDED_GAP_MIN, 0), |(from, to)| (to - from, from))
    }

    pub fn gaps(&self) -> Vec<(u64, u64)> {
        let gaps = self
            .reports()
            .into_iter()
            .filter(|report| report.failure.is_none())
            .map(|report| report.gaps);
        gaps.reduce(|common, gaps| intersect(&common, &gaps)).unwrap_or_default()
    }
}

impl Proxy {
    /// Returns an estimate of `ChildConfig::epoch`.
    fn compare_clocks(&mut self, clock: Clock) -> Result<u64> {
        let mut probes = Vec::new();
        for _ in 0..CLOCK_PROBES {
            let sent_at = clock.now();
            let own_wall = wall_time();
            self.link.send(&ParentMessage::ReadClock);
            let ChildMessage::Clock { monotonic, wall } = self.link.receive()? else {
                bail!("it did not send its time")
            };
            let delay = (clock.now() - sent_at) / 2;
            probes.push((
                delay,
                monotonic.saturating_sub(sent_at + delay),
                wall.wrapping_sub(own_wall + delay) as i64,
            ));
        }
        let (delay, epoch, wall_offset) = probes.into_iter().min().expect("there are probes");
        self.report.clock_offset_us = wall_offset / 1_000;
        self.report.clock_error_us = self.report.clock_error_us.max(delay.div_ceil(1_000));
        Ok(epoch)
    }

    /// Returns false if this or another worker has failed.
    fn set_up(&mut self, RunContext { plan, history_path, shared, .. }: RunContext<'_>) -> bool {
        self.link.send(&ParentMessage::Configure(Box::new(ChildConfig {
            plan: plan.clone(),
            credentials: self.credentials.take(),
            server_names: plan.server_names.clone(),
            records_history: history_path.is_some(),
            index: self.index,
            epoch: self.epoch,
        })));
        for _ in 0..SETUP_STEPS {
            let result = loop {
                match self.link.receive_or_heartbeat() {
                    _ if shared.stop_flag.load(Ordering::Relaxed) => {
                        break Err(RunError::Local("interrupted".into()));
                    }
                    Ok(None) => {}
                    Ok(Some(ChildMessage::Failed(error))) => break Err(error),
                    result => break result.map(drop).map_err(RunError::local),
                }
            };
            if !shared.finish_step(result.map_err(|error| error.on_host(&self.report.host))) {
                return false;
            }
            self.link.send(&ParentMessage::Continue);
        }
        // Wait until the main thread has either set the start time or failed to start the watchers.
        shared.finish_step(Ok(()))
    }

    fn follow(&mut self, run: RunContext<'_>, seconds: &Sender<SecondReport>) -> Result<()> {
        let shared = run.shared;
        self.link.send(&ParentMessage::Begin {
            warmup_start: shared.warmup_start.load(Ordering::SeqCst),
        });
        loop {
            match self.link.receive_or_heartbeat()? {
                Some(ChildMessage::SecondReport(second)) => {
                    self.report.sends += second.stats.sends;
                    self.report.late_sends += second.stats.late_sends;
                    _ = seconds.send(second);
                }
                Some(ChildMessage::Ended {
                    gaps,
                    last_error,
                    realtime_error,
                    notes,
                    cpu_us,
                    longest_pause,
                }) => {
                    self.report.gaps = gaps;
                    self.report.cpu_us = cpu_us;
                    self.report.longest_pause_ms = longest_pause / MILLI;
                    if last_error.is_some() {
                        *shared.last_error.lock().expect("not poisoned") = last_error;
                    }
                    if let Some(error) = realtime_error {
                        let error = format!("on {}: {error}", self.report.host);
                        *shared.realtime_error.lock().expect("not poisoned") = Some(error);
                    }
                    notes.into_iter().for_each(|note| {
                        shared.add_note(format!("on {}: {note}", self.report.host))
                    });
                    break;
                }
                _ => {}
            }
            if shared.stop_flag.load(Ordering::Relaxed) {
                self.link.send(&ParentMessage::Interrupt);
            }
        }
        let drift = self.compare_clocks(run.clock)?.abs_diff(self.epoch);
        self.report.clock_error_us += drift.div_ceil(1_000);
        run.history_path.map_or(Ok(()), |path| {
            self.fetch_history(run.plan, &history_part_path(path, self.index))
        })
    }

    /// Widens each operation by the error of the clock, so that no check can mistake that error for
    /// a violation.
    fn fetch_history(&mut self, plan: &Plan, path: &Path) -> Result<()> {
        let context = || format!("cannot write {}", path.display());
        let mut writer = HistoryWriter::create(path, plan.read_mode).with_context(context)?;
        let error = 1_000 * self.report.clock_error_us;
        self.link.send(&ParentMessage::SendHistory);
        while let ChildMessage::History(entries) = self.link.receive()?
            && !entries.is_empty()
        {
            for entry in entries {
                writer.push(&HistoryEntry {
                    start_ns: entry.start_ns.saturating_sub(error),
                    end_ns: entry.end_ns + error,
                    ..entry
                });
            }
        }
        writer.finish().with_context(context)
    }
}

/// Returns the intersection of two sorted lists of intervals.
fn intersect(left: &[(u64, u64)], right: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut index = 0;
    let mut intersection = Vec::new();
    for &(from, to) in left {
        while index < right.len() && right[index].1 <= from {
            index += 1;
        }
        let overlaps = right[index..].iter().take_while(|(begin, _)| *begin < to);
        intersection.extend(overlaps.map(|&(begin, end)| (begin.max(from), end.min(to))));
    }
    intersection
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
