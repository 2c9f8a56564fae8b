//! The crowd's cost to the servers: resident memory, read by pid, and elections, from the counter that each system has
//! for them.

use serde::Serialize;
use serde_json::Value;

use crate::cluster::leader::{Node, exchange, http};
use crate::cluster::procfs;
use crate::plan::Plan;
use crate::wire::access::Access;
use crate::words::Protocol;

/// One server's resident memory in MB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Memory {
    pub pid: u32,
    /// Just before the crowd came.
    pub before_mb: u64,
    pub most_mb: u64,
    pub after_mb: u64,
}

pub struct Servers {
    target: Protocol,
    nodes: Vec<Node>,
    access: Access,
    memory: Vec<Memory>,
    term: Option<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub memory: Vec<Memory>,
    /// Since the crowd came; `None` if no server reports its elections.
    pub elections: Option<u64>,
}

impl Servers {
    pub fn of(plan: &Plan) -> Servers {
        let memory = plan.pids.iter().map(|&pid| Memory { pid, ..Memory::default() }).collect();
        Servers {
            target: plan.target,
            nodes: plan.all_nodes(),
            access: plan.access.clone(),
            memory,
            term: None,
        }
    }

    /// Called once a second; `before`: the crowd has not come yet.
    pub fn look(&mut self, before: bool) {
        for one in &mut self.memory {
            // A server that has died keeps its last figures.
            let Some(usage) = procfs::usage(one.pid) else { continue };
            one.after_mb = usage.rss_kb / 1024;
            if before {
                (one.before_mb, one.most_mb) = (one.after_mb, one.after_mb);
            }
            one.most_mb = one.most_mb.max(one.after_mb);
        }
    }

    pub fn note_term(&mut self) {
        self.term = self.newest_term();
    }

    pub fn report(self) -> Report {
        let elections = self.term.zip(self.newest_term()).map(|(before, after)| after.saturating_sub(before));
        Report { memory: self.memory, elections }
    }

    fn newest_term(&self) -> Option<u64> {
        self.nodes.iter().filter_map(|node| term(self.target, node, &self.access)).max()
    }
}

/// A number that grows with each election.
fn term(target: Protocol, node: &Node, access: &Access) -> Option<u64> {
    if let Some(admin) = node.admin {
        let status: Value = serde_json::from_str(&http(admin, "/status", &Access::default())?).ok()?;
        return status["epoch"].as_u64();
    }
    match target {
        Protocol::Zk => zk_epoch(&exchange(node.address, b"srvr", access)?),
        Protocol::Etcd => etcd_changes(&http(node.address, "/metrics", access)?),
        Protocol::Consul => {
            let agent: Value = serde_json::from_str(&http(node.address, "/v1/agent/self", access)?).ok()?;
            agent["Stats"]["raft"]["term"].as_str()?.parse().ok()
        }
        Protocol::Native | Protocol::Dns => None,
    }
}

/// The upper half of the newest zxid.
fn zk_epoch(said: &str) -> Option<u64> {
    let zxid = said.lines().find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    u64::from_str_radix(zxid.trim(), 16).ok().map(|zxid| zxid >> 32)
}

fn etcd_changes(metrics: &str) -> Option<u64> {
    let line =
        metrics.lines().find_map(|line| line.strip_prefix("etcd_server_leader_changes_seen_total "))?;
    line.trim().parse::<f64>().ok().map(|count| count as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_system_counts_its_elections() {
        assert_eq!(zk_epoch("Zookeeper version: 3\nZxid: 0x700000012\nMode: leader\n"), Some(7));
        assert_eq!(etcd_changes("# HELP x\netcd_server_leader_changes_seen_total 3\n"), Some(3));
        assert_eq!((zk_epoch("srvr is not executed"), etcd_changes("")), (None, None));
    }
}
