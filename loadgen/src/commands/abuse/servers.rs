//! Monitors the servers' resident memory and election counts during an attack.

use serde::Serialize;

use crate::cluster::leader::{Node, exchange, get_json, http_get};
use crate::drivers::security::SecurityConfig;
use crate::hosts::Process;
use crate::plan::Plan;
use crate::types::Protocol;

/// One server's resident memory in MB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct MemoryUsage {
    pub pid: u32,
    /// The last sample before the attack.
    pub before_mb: u64,
    pub peak_mb: u64,
    pub after_mb: u64,
}

pub struct ServerMonitor {
    target: Protocol,
    nodes: Vec<Node>,
    processes: Vec<Process>,
    security: SecurityConfig,
    memory: Vec<MemoryUsage>,
    term_before_attack: Option<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub memory: Vec<MemoryUsage>,
    /// The number of elections since the attack began, or `None` if no server reports it.
    pub elections: Option<u64>,
}

impl ServerMonitor {
    pub fn new(plan: &Plan) -> ServerMonitor {
        let unsampled =
            |process: &Process| MemoryUsage { pid: process.pid(), ..MemoryUsage::default() };
        let memory = plan.servers().processes().iter().map(unsampled).collect();
        ServerMonitor {
            target: plan.protocol(),
            nodes: plan.servers().all_nodes(),
            processes: plan.servers().processes().to_vec(),
            security: plan.servers().security().clone(),
            memory,
            term_before_attack: None,
        }
    }

    /// Samples each server's memory. The caller does so once per second, and sets `is_baseline`
    /// until the attack begins.
    pub fn sample_memory(&mut self, is_baseline: bool) {
        for (memory, process) in self.memory.iter_mut().zip(&self.processes) {
            // Keep the last sample of a server that has died.
            let Some(usage) = process.usage() else { continue };
            memory.after_mb = usage.rss_kb / 1024;
            if is_baseline {
                memory.before_mb = memory.after_mb;
                memory.peak_mb = memory.after_mb;
            }
            memory.peak_mb = memory.peak_mb.max(memory.after_mb);
        }
    }

    pub fn record_term(&mut self) {
        self.term_before_attack = self.newest_term();
    }

    pub fn report(self) -> Report {
        let terms = self.term_before_attack.zip(self.newest_term());
        let elections = terms.map(|(before, after)| after.saturating_sub(before));
        Report { memory: self.memory, elections }
    }

    fn newest_term(&self) -> Option<u64> {
        self.nodes.iter().filter_map(|node| fetch_term(self.target, node, &self.security)).max()
    }
}

/// Fetches the node's term, or an equivalent number that grows with each election.
fn fetch_term(target: Protocol, node: &Node, security: &SecurityConfig) -> Option<u64> {
    if let Some(admin) = node.admin {
        return get_json(admin, "/status", &SecurityConfig::default())?["epoch"].as_u64();
    }

    match target {
        Protocol::Zk => zk_epoch(&exchange(node.address, b"srvr", security)?),
        Protocol::Etcd => etcd_leader_changes(&http_get(node.address, "/metrics", security)?),
        Protocol::Consul => {
            let agent = get_json(node.address, "/v1/agent/self", security)?;
            agent["Stats"]["raft"]["term"].as_str()?.parse().ok()
        }
        _ => None,
    }
}

/// Parses ZooKeeper's epoch, the upper 32 bits of the zxid, from the output of the `srvr` command.
fn zk_epoch(response: &str) -> Option<u64> {
    let zxid = response.lines().find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    u64::from_str_radix(zxid.trim(), 16).ok().map(|zxid| zxid >> 32)
}

fn etcd_leader_changes(metrics: &str) -> Option<u64> {
    let line = metrics
        .lines()
        .find_map(|line| line.strip_prefix("etcd_server_leader_changes_seen_total "))?;
    line.trim().parse::<f64>().ok().map(|count| count as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_counts_are_parsed_for_each_system() {
        assert_eq!(zk_epoch("Zookeeper version: 3\nZxid: 0x700000012\nMode: leader\n"), Some(7));
        assert_eq!(
            etcd_leader_changes("# HELP x\netcd_server_leader_changes_seen_total 3\n"),
            Some(3)
        );
        assert_eq!((zk_epoch("srvr is not executed"), etcd_leader_changes("")), (None, None));
    }
}
