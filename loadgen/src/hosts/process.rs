//! A server process on some host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};
use rustix::process::Signal;

use super::agent::Request;
use super::host::Host;
use super::procfs::{MachineStats, Usage};
use super::shell::in_parallel;
use super::storage::Storage;

/// The shell code for a server that loadgen has started.
#[derive(Debug)]
pub struct Script {
    /// Sets the node's variables, and enters its directory.
    pub prelude: String,
    pub start: String,
    /// Succeeds only on the leader.
    pub is_leader: Option<String>,
    /// A directory on the file system that holds the server's data.
    pub data_root: PathBuf,
    pub storage: Storage,
}

#[derive(Clone, Debug)]
pub struct Process {
    pub host: Arc<Host>,
    /// A directory on the disk that holds the server's data.
    data_dir: Option<PathBuf>,
    pid: Arc<AtomicU32>,
    pub script: Option<Arc<Script>>,
}

impl Process {
    pub fn existing(host: Arc<Host>, pid: u32, data_dir: Option<PathBuf>) -> Process {
        Process { host, data_dir, pid: Arc::new(pid.into()), script: None }
    }

    pub fn start(host: Arc<Host>, script: Script) -> Result<Process> {
        let data_dir = Some(script.data_root.clone());
        let process =
            Process { script: Some(script.into()), ..Process::existing(host, 0, data_dir) };
        process.restart().map(|()| process)
    }

    pub fn pid(&self) -> u32 {
        self.pid.load(Ordering::Relaxed)
    }

    pub fn restart(&self) -> Result<()> {
        let Script { prelude, start, storage, .. } =
            self.script.as_deref().context("pass --restart-cmd")?;
        self.stop();

        let script = format!("{prelude}\nexec >>log 2>&1\n{start}");
        let pid = self.host.call(Request::Spawn(script, storage.limits()))?;
        self.pid.store(pid, Ordering::Relaxed);
        Ok(())
    }

    /// Kills the process if loadgen has started it.
    pub fn stop(&self) {
        _ = self.host.call::<()>(Request::Stop(self.pid()));
    }

    /// Runs a script with the server's variables, and returns its output.
    pub fn run(&self, script: &str) -> Result<String> {
        let prelude = self.script.as_ref().map_or("", |script| &script.prelude);
        self.host.call(Request::Run(format!("PID={}\n{prelude}\n{script}", self.pid())))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.host.call(Request::Signal(self.pid(), signal.as_raw()))
    }

    pub fn is_running(&self) -> bool {
        self.host.call(Request::IsRunning(self.pid())).unwrap_or(false)
    }

    pub fn usage(&self) -> Option<Usage> {
        let (usage, _) = self.sample().ok()?;
        usage
    }

    pub fn sample(&self) -> Result<(Option<Usage>, MachineStats)> {
        self.host.call(Request::Sample(self.pid(), self.data_dir.clone()))
    }
}

/// A server's resource usage at two points in time.
#[derive(Clone, Copy, Debug)]
pub struct UsageChange {
    pub pid: u32,
    pub before: Usage,
    pub after: Usage,
}

impl UsageChange {
    pub fn cpu_us(&self) -> u64 {
        self.after.cpu_since(&self.before)
    }

    pub fn disk_write_bytes(&self) -> u64 {
        self.after.disk_write_bytes.saturating_sub(self.before.disk_write_bytes)
    }

    pub fn context_switches(&self) -> u64 {
        self.after.context_switches.saturating_sub(self.before.context_switches)
    }
}

/// The resource usage of all servers at one time.
#[derive(Clone, Default)]
pub struct Sample {
    /// The usage of each server that exists.
    pub servers: Vec<Option<Usage>>,
    /// The sum over the servers' machines, or this machine if no server is known.
    pub machines: MachineStats,
    /// Set if a host did not respond.
    pub error: Option<String>,
}

impl Sample {
    pub fn take(processes: &[Process]) -> Sample {
        if processes.is_empty() {
            return Sample { machines: MachineStats::now(None), ..Sample::default() };
        }

        let mut sample = Sample::default();
        let mut machines = BTreeMap::new();
        for (process, result) in processes.iter().zip(in_parallel(processes, Process::sample)) {
            let (usage, machine) = result
                .map_err(|error| sample.error = Some(format!("{error:#}")))
                .unwrap_or_default();
            sample.servers.push(usage);
            machines.insert(&process.host.facts.boot_id, machine);
        }

        sample.machines = machines.into_values().fold(MachineStats::default(), MachineStats::plus);
        sample
    }

    /// Returns the change for each server that is in both samples.
    pub fn servers_since(&self, earlier: &Sample, processes: &[Process]) -> Vec<UsageChange> {
        let change = |(index, process): (usize, &Process)| {
            let before = earlier.servers[index]?;
            let after = self.servers[index]?;
            Some(UsageChange { pid: process.pid(), before, after })
        };
        processes.iter().enumerate().filter_map(change).collect()
    }
}
