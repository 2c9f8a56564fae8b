//! Generates load from several processes, on this machine or on others. The coordinator gives each
//! worker the plan and a common time origin, and merges their histograms, write gaps and histories.

pub mod child;
mod messages;

use std::net::TcpListener;
use std::path::Path;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use messages::{ChildConfig, ChildMessage, POD_TIMEOUT, ParentMessage};
use serde::Serialize;

use crate::check::history::{HistoryEntry, HistoryWriter};
use crate::clock::{Clock, MILLI};
use crate::drivers::security::Credentials;
use crate::hosts::inventory::LoadHosts;
use crate::hosts::link::Link;
use crate::hosts::{Host, in_parallel};
use crate::load::error::RunError;
use crate::load::gaps::WriteGaps;
use crate::load::recorder::SecondReport;
use crate::load::shared::{SharedState, is_interrupted};
use crate::load::worker::{RunContext, SETUP_STEPS, history_part_path};
use crate::plan::Plan;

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
    trace_path: Option<String>,
    /// See `ChildConfig::epoch`.
    epoch: u64,
    report: WorkerReport,
}

pub struct ProcessPool {
    proxies: Mutex<Vec<Proxy>>,
    reports: Mutex<Vec<WorkerReport>>,
    longest_round_trip: u64,
}

/// A worker that has greeted the coordinator.
struct Connection {
    host: String,
    link: Link,
    credentials: Option<Credentials>,
    /// Where the worker finds the trace to replay, unless the plan says so.
    trace_path: Option<String>,
}

fn start_workers(plan: &Plan, hosts: &[Arc<Host>]) -> Result<Vec<Connection>> {
    let count_per_host = plan.clients().procs() / hosts.len();
    // One login at a time for each host, because sshd limits concurrent logins.
    let start_on =
        |host: &Arc<Host>| Vec::from_iter((0..count_per_host).map(|_| start_worker(plan, host)));
    in_parallel(hosts, start_on).into_iter().flatten().collect()
}

fn start_worker(plan: &Plan, host: &Host) -> Result<Connection> {
    let credentials = Some(credentials_on(host, plan)?);
    let trace_path = plan.replay().map(|replay| host.upload(replay.path())).transpose()?;
    let link = host.start_subcommand("worker")?;
    Ok(Connection { host: host.name.clone(), link, credentials, trace_path })
}

/// Copies the certificates to `host`, and returns the credentials for a process there.
pub fn credentials_on(host: &Host, plan: &Plan) -> Result<Credentials> {
    let mut credentials = plan.servers().credentials().clone();
    let files = [&mut credentials.tls_ca, &mut credentials.tls_cert, &mut credentials.tls_key];
    for path in files.into_iter().flatten() {
        *path = host.upload(path)?.into();
    }

    // These may come from the environment, which ssh does not pass on.
    let security = plan.servers().security();
    credentials.user = security.user.as_ref().map(|(name, password)| format!("{name}:{password}"));
    credentials.token = security.token.clone();
    Ok(credentials)
}

fn accept_pods(listener: &TcpListener, count: usize) -> Result<Vec<Connection>> {
    let mut pods = Vec::new();
    let start = Instant::now();
    listener.set_nonblocking(true)?;

    while pods.len() < count {
        let can_wait = start.elapsed() < POD_TIMEOUT && !is_interrupted();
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
            Ok(link) => {
                let host = address.ip().to_string();
                pods.push(Connection { host, link, credentials: None, trace_path: None })
            }
            Err(error) => eprintln!("loadgen: ignoring {address}: {error:#}"),
        }
    }
    Ok(pods)
}

impl ProcessPool {
    /// Returns `None` if this process generates the whole load.
    pub fn spawn(plan: &Plan, clock: Clock) -> Result<Option<ProcessPool>> {
        let connections = match plan.clients().hosts() {
            LoadHosts::Local if plan.clients().procs() == 1 => return Ok(None),
            LoadHosts::Local => start_workers(plan, &[Host::local()])?,
            LoadHosts::Listed(hosts) => start_workers(plan, hosts)?,
            LoadHosts::Pods(listener) => accept_pods(listener, plan.clients().procs())?,
        };

        let mut proxies = Vec::new();
        for (index, connection) in connections.into_iter().enumerate() {
            let Connection { host, link, credentials, trace_path } = connection;
            let report = WorkerReport { host, ..WorkerReport::default() };
            let mut proxy = Proxy { index, link, credentials, trace_path, epoch: 0, report };
            let epoch = proxy.compare_clocks(clock);
            proxy.epoch = epoch.with_context(|| format!("the worker on {}", proxy.report.host))?;
            proxies.push(proxy);
        }

        let longest_round_trip =
            proxies.iter().map(|proxy| 2_000 * proxy.report.clock_error_us).max().unwrap_or(0);
        let proxies = Mutex::new(proxies);
        Ok(Some(ProcessPool { proxies, reports: Mutex::default(), longest_round_trip }))
    }

    pub fn longest_round_trip(&self) -> u64 {
        self.longest_round_trip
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

    /// The CPU time that all workers have used within the window.
    pub fn cpu_us(&self) -> u64 {
        self.reports().iter().map(|report| report.cpu_us).sum()
    }

    /// The intervals in which no worker had a write acknowledged.
    pub fn write_gaps(&self, window_start: u64) -> WriteGaps {
        let finished = self.reports().into_iter().filter(|report| report.failure.is_none());
        WriteGaps::from_workers(finished.map(|report| report.gaps), window_start)
    }
}

impl Proxy {
    /// Returns an estimate of `ChildConfig::epoch`.
    fn compare_clocks(&mut self, clock: Clock) -> Result<u64> {
        let remote = clock.compare(|| {
            self.link.send(&ParentMessage::ReadClock);
            match self.link.receive()? {
                ChildMessage::Clock(reading) => Ok(reading),
                _ => bail!("it did not send its time"),
            }
        })?;

        self.report.clock_offset_us = remote.wall_offset / 1_000;
        self.report.clock_error_us = self.report.clock_error_us.max(remote.error.div_ceil(1_000));
        Ok(remote.epoch.max(0) as u64)
    }

    /// Returns false if this or another worker has failed.
    fn set_up(&mut self, RunContext { plan, history_path, shared, .. }: RunContext<'_>) -> bool {
        let replay = plan.replay().zip(self.trace_path.take());
        let replay = replay.map(|(replay, path)| replay.at_path(path.into()));
        self.link.send(&ParentMessage::Configure(Box::new(ChildConfig {
            plan: replay.map_or_else(|| plan.clone(), |replay| plan.with_replay(replay)),
            credentials: self.credentials.take(),
            server_names: plan.servers().names().to_vec(),
            records_history: history_path.is_some(),
            index: self.index,
            epoch: self.epoch,
        })));

        for _ in 0..SETUP_STEPS {
            let result = self.await_step(shared);
            if !shared.finish_step(result.map_err(|error| error.on_host(&self.report.host))) {
                return false;
            }
            self.link.send(&ParentMessage::Continue);
        }

        // Wait until the main thread has either set the start time or failed to start the watchers.
        shared.finish_step(Ok(()))
    }

    /// Waits for the worker's result of one step of the set-up.
    fn await_step(&mut self, shared: &SharedState) -> Result<(), RunError> {
        loop {
            let message = self.link.receive_or_heartbeat();
            if shared.is_stopped() {
                return Err(RunError::Local("interrupted".into()));
            }

            match message.map_err(RunError::local)? {
                Some(ChildMessage::Failed(error)) => return Err(error),
                Some(_) => return Ok(()),
                None => {}
            }
        }
    }

    /// Lets the worker run the load, and collects its results.
    fn follow(&mut self, run: RunContext<'_>, seconds: &Sender<SecondReport>) -> Result<()> {
        self.link.send(&ParentMessage::Begin { warmup_start: run.shared.warmup_start() });
        self.relay_seconds(run.shared, seconds)?;

        let drift = self.compare_clocks(run.clock)?.abs_diff(self.epoch);
        self.report.clock_error_us += drift.div_ceil(1_000);

        let Some(history_path) = run.history_path else { return Ok(()) };
        self.fetch_history(run.plan, &history_part_path(history_path, self.index))
    }

    /// Passes the worker's reports on to the main thread, until the worker's load has ended.
    fn relay_seconds(
        &mut self,
        shared: &SharedState,
        seconds: &Sender<SecondReport>,
    ) -> Result<()> {
        loop {
            match self.link.receive_or_heartbeat()? {
                Some(ChildMessage::SecondReport(second)) => {
                    self.report.sends += second.stats.sends;
                    self.report.late_sends += second.stats.late_sends;
                    _ = seconds.send(second);
                }
                Some(ChildMessage::Ended { gaps, incidents, cpu_us, longest_pause }) => {
                    self.report.gaps = gaps;
                    self.report.cpu_us = cpu_us;
                    self.report.longest_pause_ms = longest_pause / MILLI;
                    shared.incidents().merge(&self.report.host, incidents);
                    return Ok(());
                }
                _ => {}
            }

            if shared.is_stopped() {
                self.link.send(&ParentMessage::Interrupt);
            }
        }
    }

    /// Widens each operation by the error of the clock, so that no check can mistake that error for
    /// a violation.
    fn fetch_history(&mut self, plan: &Plan, path: &Path) -> Result<()> {
        let context = || format!("cannot write {}", path.display());
        let mut writer =
            HistoryWriter::create(path, plan.ops().read_mode()).with_context(context)?;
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
