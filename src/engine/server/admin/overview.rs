//! The cluster overview, which one node assembles from the status reports of all members.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::Servers;
use quorate_base::{Member, NodeId, Role, host_of};
use quorate_observe::date;
use quorate_pipeline::message::Status;
use quorate_runtime::clock;
use quorate_runtime::key_ring::KeyRing;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::findings;
use super::latencies::{LatencyTrackers, merge_histograms};
use super::member_status::{MemberStatus, mark_ignored, reports};
use super::node_client::NodeError;
use super::peer_client::{PEER_TIMEOUT, PeerError};
use super::status::{FileStatus, status_json};
use super::{heatmap, json};
use crate::reload::ReloadErrors;

/// Holds what this node knows about itself apart from the replica's status, and builds the reports.
pub struct Reporter {
    admin_address: Option<SocketAddr>,
    tls: Option<Arc<KeyRing>>,
    /// The errors of the files that have changed but could not be reloaded.
    reload_errors: ReloadErrors,
    trackers: RefCell<LatencyTrackers>,
    doors: Arc<Servers>,
}

impl Reporter {
    pub fn new(
        admin_address: Option<SocketAddr>,
        tls: Option<Arc<KeyRing>>,
        reload_errors: ReloadErrors,
        trackers: LatencyTrackers,
        doors: Arc<Servers>,
    ) -> Reporter {
        Reporter { admin_address, tls, reload_errors, trackers: RefCell::new(trackers), doors }
    }

    /// Must be called once per second.
    pub fn sample_latencies(&self) {
        self.trackers.borrow_mut().sample(clock::wall_ms() / 1000);
    }

    /// Returns this node's status report, which becomes part of the cluster overview on this node
    /// and on the other members.
    pub async fn local_status(&self, cluster: &Cluster) -> Result<Value, NodeError> {
        let status = cluster.node.cached_status().await?;
        let member = status.config.members().iter().find(|member| member.id == status.node);
        let peer_address = member.map_or("", |member| &member.address);
        let admin_url =
            self.admin_address.map(|address| url(address, self.tls.is_some(), peer_address));

        let problems = self.doors.problems().into_iter();
        let problems: Vec<_> = problems.map(|(message, remedy)| [message, remedy]).collect();

        Ok(json!({
            "status": status_json(&status, &self.file_status()),
            "clock_ms": clock::wall_ms(),
            "admin": admin_url,
            "latencies": self.trackers.borrow().to_json(),
            "problems": problems,
        }))
    }

    pub fn file_status(&self) -> FileStatus {
        let certificates =
            self.tls.as_ref().map(|tls| tls.current().cert_info.clone()).unwrap_or_default();
        FileStatus { certificates, reload_errors: self.reload_errors.current() }
    }

    pub fn local_heatmap(&self, component: &str, op: &str) -> Value {
        json!({ "hour": self.trackers.borrow().heatmap(component, op) })
    }

    /// Returns the last hour's latency heatmap for one kind of operation, merged over all reachable
    /// members.
    pub async fn heatmap(
        &self,
        cluster: &Cluster,
        component: &str,
        op: &str,
    ) -> Result<Value, NodeError> {
        let peers = cluster.node.cached_status().await?.other_members();
        let page = format!("hour {component} {op}");
        let mut reports = cluster.peers.query_all(&peers, &page, PEER_TIMEOUT).await;
        reports.push(Ok(self.local_heatmap(component, op)));

        let heatmaps = reports.iter().flatten().map(|report| &report["hour"]);
        Ok(heatmap::merge(heatmaps, clock::wall_ms() / 1000))
    }

    /// Queries all members for their status reports, and returns the cluster overview.
    pub async fn cluster_status(&self, cluster: &Cluster) -> Result<Value, NodeError> {
        let status = cluster.node.cached_status().await?;
        let local_report = self.local_status(cluster).await?;
        let peers = status.other_members();
        let peer_reports = cluster.peers.query_all(&peers, "node", PEER_TIMEOUT).await;

        let mut statuses = pair_with_members(&status, local_report, peer_reports);
        mark_ignored(&mut statuses);

        let expiry_cutoff = date::format(clock::wall_ms() + findings::EXPIRY_WARNING_MS);
        Ok(cluster_json(status.node, &statuses, &expiry_cutoff))
    }
}

/// Returns each member with its report. `peer_reports` has the order of `Status::other_members`.
fn pair_with_members(
    status: &Status,
    local_report: Value,
    peer_reports: Vec<Result<Value, PeerError>>,
) -> Vec<MemberStatus> {
    let members = status.config.members();
    let mut peer_reports = peer_reports.into_iter();

    let mut statuses = Vec::new();
    for member in members {
        let report = if member.id == status.node {
            Ok(local_report.clone())
        } else {
            peer_reports.next().expect("each other member was queried")
        };
        statuses.push(MemberStatus { member: member.clone(), report });
    }

    if !members.iter().any(|member| member.id == status.node) {
        // Show this node even though it is still joining or has been removed.
        let member = Member::new(status.node, Default::default(), Role::Learner, "");
        statuses.push(MemberStatus { member, report: Ok(local_report) });
    }
    statuses
}

/// Returns the URL under which a browser reaches the admin port. If the port listens on a wildcard
/// address, the URL contains the host of `peer_address`, the node's address for other members.
fn url(address: SocketAddr, is_tls: bool, peer_address: &str) -> String {
    let scheme = if is_tls { "https" } else { "http" };
    match host_of(peer_address) {
        host if host.is_empty() || !address.ip().is_unspecified() => {
            format!("{scheme}://{address}")
        }
        host if host.contains(':') => format!("{scheme}://[{host}]:{}", address.port()),
        host => format!("{scheme}://{host}:{}", address.port()),
    }
}

/// Builds the response of `/cluster`. Certificates that expire before `expiry_cutoff` are reported
/// as findings.
fn cluster_json(queried_node: NodeId, statuses: &[MemberStatus], expiry_cutoff: &str) -> Value {
    let max_commit = statuses.iter().map(|node| node.status_number("commit")).max().unwrap_or(0);
    let epoch = statuses.iter().map(|node| node.status_number("epoch")).max().unwrap_or(0);

    // Ignore nodes in an older epoch, because they have missed the last election.
    let current_nodes = statuses.iter().filter(|node| node.status_number("epoch") == epoch);
    let leader = current_nodes.filter_map(|node| node.status()?["leader"].as_u64()).next();

    let members: Vec<Value> =
        statuses.iter().map(|node| member_json(node, leader, max_commit)).collect();
    let leader_status = find_leader(statuses, leader).and_then(MemberStatus::status);
    let cluster = statuses.iter().find_map(|node| node.status()?["cluster"].as_str());

    json!({
        "queried_node": queried_node.0,
        "cluster": cluster,
        "leader": leader,
        "leader_change": leader_status.map(|status| &status["leader_change"]),
        "epoch": epoch,
        "commit": max_commit,
        "members": members,
        "plan": leader_status.map(|status| &status["plan"]),
        "findings": findings::diagnose(statuses, leader, max_commit, expiry_cutoff),
        "operations": operation_stats(statuses),
        "write_breakdown": write_latency_breakdown(statuses, leader),
        "throughput_history": throughput_history(statuses),
        "kinds": operation_kinds(statuses),
    })
}

fn find_leader(statuses: &[MemberStatus], leader: Option<u64>) -> Option<&MemberStatus> {
    statuses.iter().find(|node| leader == Some(u64::from(node.id())))
}

fn member_json(node: &MemberStatus, leader: Option<u64>, max_commit: u64) -> Value {
    let Member { id, role, address, .. } = &node.member;
    let is_voter = *role == Role::Voter;
    let report = match &node.report {
        Ok(report) => report,
        Err(error) => {
            return json!({
                "id": id.0,
                "role": "unreachable",
                "is_voter": is_voter,
                "address": address,
                "error": error.to_string(),
            });
        }
    };

    let status = &report["status"];
    let role = match role {
        _ if leader == Some(u64::from(id.0)) => "leader",
        Role::Learner => "learner",
        Role::Voter if status["leader"].is_null() => "leaderless",
        Role::Voter => "follower",
    };

    let trackers = json::items(&report["latencies"]["protocols"]);
    // `sum` would give -0.0 for an empty list.
    let rate = trackers.fold(0.0, |total, tracker| total + rate(report, tracker));

    json!({
        "id": id.0,
        "role": role,
        "is_voter": is_voter,
        "address": address,
        "admin": report["admin"],
        "snapshot": status["snapshot"],
        "version": status["version"],
        "epoch": status["epoch"],
        "applied": status["applied"],
        "lag": max_commit.saturating_sub(node.status_number("applied")),
        "disk": status["disk"],
        "checkpoint": status["checkpoint"],
        "rate": rate,
        "clock_ahead_ms": report["ahead_ms"],
        "status": status,
    })
}

/// Returns the operations per second in `tracker`, which is the entry for one kind of operation in
/// a node's `report`.
fn rate(report: &Value, tracker: &Value) -> f64 {
    let count: u64 = json::items(&tracker["histogram"]).filter_map(|pair| pair[1].as_u64()).sum();
    count as f64 / report["latencies"]["seconds"].as_u64().unwrap_or(1).max(1) as f64
}

/// Returns the mean time in seconds that a write spends in each stage, based on the leader's recent
/// batches. The remaining client latency comes from edges, queues and forwarding to the leader.
fn write_latency_breakdown(statuses: &[MemberStatus], leader: Option<u64>) -> Option<Value> {
    let door_trackers =
        reports(statuses).flat_map(|report| json::items(&report["latencies"]["protocols"]));
    let total = mean_seconds(door_trackers, "write")?;

    let leader_report = find_leader(statuses, leader)?.report.as_ref().ok()?;
    let stage_seconds =
        |name| mean_seconds(json::items(&leader_report["latencies"]["stages"]), name);
    let commit = stage_seconds("commit")?;
    let disk = stage_seconds("disk")?.min(commit);
    let apply = stage_seconds("apply")?;

    let rest = (total - commit - apply).max(0.0);
    Some(json!({ "disk": disk, "peers": commit - disk, "apply": apply, "rest": rest }))
}

/// Returns the mean latency of the operation `op`, or `None` if `trackers` contain no samples of
/// that operation.
fn mean_seconds<'a>(trackers: impl Iterator<Item = &'a Value>, op: &str) -> Option<f64> {
    let trackers = trackers.filter(|tracker| tracker["op"] == op);
    let latency = merge_histograms(trackers.map(|tracker| &tracker["histogram"]));
    (!latency.is_empty()).then(|| latency.mean() / 1e9)
}

/// Returns the cluster-wide rate (per second) and latency percentiles (in seconds) of each kind of
/// operation.
fn operation_stats(statuses: &[MemberStatus]) -> Vec<Value> {
    let mut kinds: BTreeMap<(&str, &str), OperationTotal<'_>> = BTreeMap::new();
    for report in reports(statuses) {
        for tracker in json::items(&report["latencies"]["protocols"]) {
            let door = json::text(&tracker["source"]);
            let op = json::text(&tracker["op"]);

            let total = kinds.entry((door, op)).or_default();
            total.histograms.push(&tracker["histogram"]);
            total.rate += rate(report, tracker);
        }
    }

    kinds.iter().map(|((door, op), total)| total.to_json(door, op)).collect()
}

/// What all members have reported about one kind of operation.
#[derive(Default)]
struct OperationTotal<'a> {
    histograms: Vec<&'a Value>,
    rate: f64,
}

impl OperationTotal<'_> {
    fn to_json(&self, door: &str, op: &str) -> Value {
        let latency = merge_histograms(self.histograms.iter().copied());
        let percentile = |quantile: f64| latency.value_at_quantile(quantile) as f64 / 1e9;

        json!({
            "source": door,
            "op": op,
            "rate": self.rate,
            "mean": latency.mean() / 1e9,
            "p50": percentile(0.5),
            "p99": percentile(0.99),
            "p999": percentile(0.999),
            "max": percentile(1.0),
        })
    }
}

/// Returns the kinds of operation that any node has served since it started.
fn operation_kinds(statuses: &[MemberStatus]) -> BTreeSet<(&str, &str)> {
    let entries = reports(statuses).flat_map(|report| json::items(&report["latencies"]["kinds"]));
    entries.filter_map(|kind| Some((kind[0].as_str()?, kind[1].as_str()?))).collect()
}

/// Returns the cluster-wide operation count for each recent second, oldest first.
fn throughput_history(statuses: &[MemberStatus]) -> Vec<u64> {
    let mut totals = Vec::new();
    for report in reports(statuses) {
        let counts = json::items(&report["latencies"]["throughput_history"]);
        for (seconds_ago, count) in counts.rev().enumerate() {
            totals.resize(totals.len().max(seconds_ago + 1), 0);
            totals[seconds_ago] += count.as_u64().unwrap_or(0);
        }
    }

    totals.reverse();
    totals
}

#[cfg(test)]
pub mod tests {
    use quorate_base::Incarnation;

    use super::*;

    /// Returns the status of a healthy voter, after applying `modify` to its report.
    pub fn healthy_member(id: u8, modify: impl FnOnce(&mut Value)) -> MemberStatus {
        let histogram = json!([[1_000_000, 99], [u64::from(id) * 100_000_000, 1]]);
        let mut report = json!({
            "status": {
                "node": id, "leader": 1, "epoch": 7, "commit": 900, "applied": 900,
                "version": "1.0.0", "damaged_batches": 0,
                "disk": {
                    "limit_bytes": 1000, "used_bytes": 10, "state_bytes": 1,
                    "state_max_bytes": 100, "lag_ms": 0,
                },
            },
            "latencies": { "seconds": 10, "throughput_history": [5, id], "protocols": [
                { "source": "toy", "op": "write", "histogram": histogram },
            ] },
        });
        modify(&mut report);
        let member =
            Member::new(NodeId(id), Incarnation(1), Role::Voter, format!("10.0.0.{id}:7400"));
        MemberStatus { member, report: Ok(report) }
    }

    pub fn unreachable_member(id: u8) -> MemberStatus {
        MemberStatus { report: Err(PeerError::NotRunning), ..healthy_member(id, |_| {}) }
    }

    #[test]
    fn members_are_listed_together_and_their_operations_are_summed() {
        let lagging_member = healthy_member(2, |report| report["status"]["applied"] = 860.into());
        let page = cluster_json(
            NodeId(2),
            &[healthy_member(1, |_| {}), lagging_member, unreachable_member(3)],
            "",
        );
        let roles: Vec<_> =
            page["members"].as_array().unwrap().iter().map(|node| node["role"].as_str()).collect();
        assert_eq!(roles, [Some("leader"), Some("follower"), Some("unreachable")]);
        assert_eq!(
            (page["members"][1]["lag"].as_u64(), page["leader"].as_u64()),
            (Some(40), Some(1))
        );
        assert_eq!(page["throughput_history"], json!([10, 3]));
        let write_stats = &page["operations"][0];
        assert_eq!(
            (write_stats["source"].as_str(), write_stats["rate"].as_f64()),
            (Some("toy"), Some(20.0))
        );
        assert!(
            write_stats["p50"].as_f64().unwrap() < 0.0011
                && write_stats["max"].as_f64().unwrap() > 0.19,
            "{write_stats}"
        );
    }

    #[test]
    fn write_latency_is_broken_down_by_stage() {
        let latency = |ms: u64| json!([[ms * 1_000_000, 10]]);
        let stages = |commit, disk, apply| {
            let stage = |(op, ms)| json!({ "source": "batch", "op": op, "histogram": latency(ms) });
            json!([("commit", commit), ("disk", disk), ("apply", apply)].map(stage))
        };
        let leader_status = healthy_member(1, |report| {
            report["latencies"]["stages"] = stages(5, 3, 1);
            report["latencies"]["protocols"] =
                json!([{ "source": "toy", "op": "write", "histogram": latency(10) }]);
        });
        let follower = healthy_member(2, |report| {
            report["latencies"]["stages"] = stages(50, 50, 50);
            report["latencies"]["protocols"] =
                json!([{ "source": "toy", "op": "read", "histogram": latency(500) }]);
        });
        let statuses = [leader_status, follower];
        let breakdown = write_latency_breakdown(&statuses, Some(1)).unwrap();
        for (part, ms) in [("disk", 3.0), ("peers", 2.0), ("apply", 1.0), ("rest", 4.0)] {
            assert!((breakdown[part].as_f64().unwrap() * 1e3 - ms).abs() < 0.1, "{breakdown}");
        }
        assert!(super::write_latency_breakdown(&statuses, None).is_none());
    }

    #[test]
    fn links_use_the_address_of_the_admin_port() {
        let url_for = |listen: &str, peer: &str| url(listen.parse().unwrap(), false, peer);
        assert_eq!(url_for("127.0.0.1:7470", "10.0.0.1:7400"), "http://127.0.0.1:7470");
        assert_eq!(url_for("0.0.0.0:7470", "node-1.example:7400"), "http://node-1.example:7470");
        assert_eq!(url_for("[::]:7470", "[fe80::1]:7400"), "http://[fe80::1]:7470");
    }
}
