//! The resources that the servers and their machines use during the measurement window.

use crate::hosts::procfs::{MachineStats, Usage};
use crate::hosts::{Process, Sample, UsageChange};

/// One second of the window.
#[derive(Debug)]
pub struct SecondUsage {
    /// The sum of all servers' counters at the end of the second.
    pub servers: Usage,
    /// The activity of the machines within the second.
    pub machines: MachineStats,
}

/// Covers the servers that existed at the start of the window. For a server that has died, the last
/// sample stands for the end.
#[derive(Debug)]
pub struct ResourceUsage {
    servers: Vec<UsageChange>,
    machines: MachineStats,
    seconds: Vec<SecondUsage>,
}

impl ResourceUsage {
    pub fn servers(&self) -> &[UsageChange] {
        &self.servers
    }

    pub fn server_cpu_us(&self) -> u64 {
        self.servers.iter().map(UsageChange::cpu_us).sum()
    }

    /// The sum of all servers' counters at the start of the window.
    pub fn at_start(&self) -> Usage {
        Usage::sum(self.servers.iter().map(|server| &server.before))
    }

    pub fn at_end(&self) -> Usage {
        Usage::sum(self.servers.iter().map(|server| &server.after))
    }

    /// The activity of the servers' disks and of the loopback interface. It includes all other
    /// processes of the machines.
    pub fn machines(&self) -> &MachineStats {
        &self.machines
    }

    pub fn seconds(&self) -> &[SecondUsage] {
        &self.seconds
    }
}

/// Builds a `ResourceUsage` from one sample per second.
pub struct UsageSampler<'a> {
    processes: &'a [Process],
    first: Sample,
    latest: Sample,
    seconds: Vec<SecondUsage>,
}

impl UsageSampler<'_> {
    pub fn start(processes: &[Process]) -> UsageSampler<'_> {
        let first = Sample::take(processes);
        UsageSampler { processes, latest: first.clone(), first, seconds: Vec::new() }
    }

    pub fn end_second(&mut self) {
        let previous = std::mem::replace(&mut self.latest, Sample::take(self.processes));
        // Keep the last sample of a server that has died.
        for (usage, previous_usage) in self.latest.servers.iter_mut().zip(previous.servers) {
            *usage = usage.or(previous_usage);
        }

        self.seconds.push(SecondUsage {
            servers: Usage::sum(self.latest.servers.iter().flatten()),
            machines: self.latest.machines.since(&previous.machines),
        });
    }

    /// Why a host is missing from the latest sample.
    pub fn error(&self) -> Option<&str> {
        self.latest.error.as_deref()
    }

    pub fn finish(self) -> ResourceUsage {
        ResourceUsage {
            servers: self.latest.servers_since(&self.first, self.processes),
            machines: self.latest.machines.since(&self.first.machines),
            seconds: self.seconds,
        }
    }
}
