//! The status of the whole cluster as one node sees it: the answers of all members, side by side.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use quorate_base::{Member, NodeId, Role, date, host_of};
use serde_json::{Value, json};

use super::answer::{self, Files};
use super::findings::{self, Finding};
use super::latencies::gathered;
use super::others::PATIENCE;
use super::{Backend, hour};
use crate::clock;

/// A member of the newest configuration with its answer, or the reason why there is none.
pub struct MemberStatus {
    pub member: Member,
    pub said: Result<Value, String>,
}

impl MemberStatus {
    pub fn id(&self) -> u8 {
        self.member.id.0
    }

    pub fn status(&self) -> Option<&Value> {
        self.said.as_ref().ok().map(|said| &said["status"])
    }

    pub fn number(&self, key: &str) -> u64 {
        self.status().and_then(|status| status[key].as_u64()).unwrap_or(0)
    }
}

impl Backend {
    /// This node's status, for its own pages and for other nodes.
    pub async fn itself(&self) -> Result<Value, String> {
        let status = self.questions.cached_status().await?;
        let peer = status.config.members().iter().find(|member| member.id == status.node);
        let admin = self.admin.map(|at| url(at, self.tls.is_some(), peer.map_or("", |own| &own.address)));
        let troubles: Vec<_> =
            self.doors.browser.troubles().into_iter().map(|(what, remedy)| [what, remedy]).collect();
        Ok(json!({
            "status": answer::shown(&status, &self.files()),
            "clock_ms": clock::wall_ms(),
            "admin": admin,
            "paces": self.trackers.borrow().shown(),
            "troubles": troubles,
        }))
    }

    pub fn files(&self) -> Files {
        let certificates = self.tls.as_ref().map(|tls| tls.now().shown.clone()).unwrap_or_default();
        Files { certificates, refused: self.refused.now() }
    }

    /// Latencies of one kind of operation over the last hour, for all members that answer.
    pub async fn hour(&self, of: &str, op: &str) -> Result<Value, String> {
        let status = self.questions.cached_status().await?;
        let others = status.others();
        let mut said = self.others.ask(&others, &format!("hour {of} {op}"), PATIENCE).await;
        said.push(Ok(json!({ "hour": self.trackers.borrow().hour(of, op) })));
        let hours = said.iter().filter_map(|said| said.as_ref().ok()).map(|said| &said["hour"]);
        Ok(hour::gathered(hours, clock::wall_ms() / 1000))
    }

    /// The status of all members.
    pub async fn cluster(&self) -> Result<Value, String> {
        let status = self.questions.cached_status().await?;
        let own = self.itself().await?;
        let (config, is_me) = (&status.config, |id: NodeId| id == status.node);
        let mut said = self.others.ask(&status.others(), "node", PATIENCE).await.into_iter();
        let tell = |member: &Member| {
            let said = if is_me(member.id) { Ok(own.clone()) } else { said.next().expect("each was asked") };
            MemberStatus { member: member.clone(), said }
        };
        let mut told: Vec<MemberStatus> = config.members().iter().map(tell).collect();
        if !config.members().iter().any(|member| is_me(member.id)) {
            // This node is joining or has been removed. It is shown all the same.
            let member = Member::new(status.node, Default::default(), Role::Learner, "");
            told.push(MemberStatus { member, said: Ok(own) });
        }
        Ok(cluster(Some(status.node.0.into()), &told, &date::date(clock::wall_ms() + findings::SOON_MS)))
    }
}

/// The URL of this door for a browser. If it listens at all addresses, that is the host of the node's peer address.
fn url(at: SocketAddr, in_tls: bool, peer: &str) -> String {
    let scheme = if in_tls { "https" } else { "http" };
    match host_of(peer) {
        host if at.ip().is_unspecified() && host.contains(':') => {
            format!("{scheme}://[{host}]:{}", at.port())
        }
        host if at.ip().is_unspecified() && !host.is_empty() => format!("{scheme}://{host}:{}", at.port()),
        _ => format!("{scheme}://{at}"),
    }
}

/// `soon`: certificates that expire before this date are reported.
fn cluster(asked: Option<u64>, told: &[MemberStatus], soon: &str) -> Value {
    let newest = told.iter().map(|one| one.number("commit")).max().unwrap_or(0);
    let epoch = told.iter().map(|one| one.number("epoch")).max().unwrap_or(0);
    // A node in an older epoch has missed the last election.
    let of_epoch = told.iter().filter(|one| one.number("epoch") == epoch);
    let leader = of_epoch.filter_map(|one| one.status()?["leader"].as_u64()).next();
    let members: Vec<Value> = told.iter().map(|one| member(one, leader, newest)).collect();
    let findings = findings::all(told, leader, newest, soon);
    let leading = told.iter().find(|one| leader == Some(u64::from(one.id())));
    let cluster = told.iter().find_map(|one| one.status()?["cluster"].as_str());
    json!({
        "asked": asked,
        "cluster": cluster,
        "leader": leader,
        "epoch": epoch,
        "commit": newest,
        "members": members,
        "plan": leading.and_then(MemberStatus::status).map(|status| &status["plan"]),
        "findings": findings.iter().map(Finding::shown).collect::<Vec<_>>(),
        "operations": speeds(told),
        "way": way(told, leader),
        "past": past(told),
        "kinds": kinds(told),
    })
}

fn member(told: &MemberStatus, leader: Option<u64>, newest: u64) -> Value {
    let Member { id, role, address, .. } = &told.member;
    let votes = *role == Role::Voter;
    let said = match &told.said {
        Ok(said) => said,
        Err(why) => {
            return json!({ "id": id.0, "role": "silent", "votes": votes, "address": address, "error": why });
        }
    };
    let status = &said["status"];
    let role = match role {
        _ if leader == Some(u64::from(id.0)) => "leader",
        Role::Learner => "learner",
        Role::Voter if status["leader"].is_null() => "leaderless",
        Role::Voter => "follower",
    };
    let trackers = said["paces"]["doors"].as_array().into_iter().flatten();
    let rate = trackers.fold(0.0, |sum, tracker| sum + rate(said, tracker)); // An empty sum would be -0.
    json!({
        "id": id.0,
        "role": role,
        "votes": votes,
        "address": address,
        "admin": said["admin"],
        "snapshot": status["snapshot"],
        "version": status["version"],
        "epoch": status["epoch"],
        "applied": status["applied"],
        "lag": newest.saturating_sub(told.number("applied")),
        "disk": status["disk"],
        "checkpoint": status["checkpoint"],
        "rate": rate,
        "clock_ahead_ms": said["ahead_ms"],
        "status": status,
    })
}

/// Operations per second, of one kind at one node.
fn rate(said: &Value, tracker: &Value) -> f64 {
    let pairs = tracker["took"].as_array().into_iter().flatten();
    let count: u64 = pairs.filter_map(|pair| pair[1].as_u64()).sum();
    count as f64 / said["paces"]["seconds"].as_u64().unwrap_or(1).max(1) as f64
}

/// Average seconds that a write spends in each stage, by the leader's recent batches. The rest of the clients' latency is due to
/// edges, queues and the way from a follower to the leader.
fn way(told: &[MemberStatus], leader: Option<u64>) -> Option<Value> {
    let leading = told.iter().find(|one| leader == Some(u64::from(one.id())))?.said.as_ref().ok()?;
    let mean = |all: Vec<&Value>| {
        let took = gathered(all.into_iter());
        (!took.is_empty()).then(|| took.mean() / 1e9)
    };
    let stage = |name: &str| {
        let all = leading["paces"]["stages"].as_array()?;
        mean(all.iter().filter(|tracker| tracker["op"] == name).map(|tracker| &tracker["took"]).collect())
    };
    let said = told.iter().filter_map(|one| one.said.as_ref().ok());
    let trackers = said.flat_map(|said| said["paces"]["doors"].as_array().into_iter().flatten());
    let whole =
        mean(trackers.filter(|tracker| tracker["op"] == "write").map(|tracker| &tracker["took"]).collect())?;
    let (commit, disk, apply) = (stage("commit")?, stage("disk")?, stage("apply")?);
    let disk = disk.min(commit);
    let rest = (whole - commit - apply).max(0.0);
    Some(json!({ "disk": disk, "peers": commit - disk, "apply": apply, "rest": rest }))
}

/// Latencies and rates of each kind of operation over all nodes; in seconds.
fn speeds(told: &[MemberStatus]) -> Vec<Value> {
    let mut kinds: BTreeMap<(&str, &str), (Vec<&Value>, f64)> = BTreeMap::new();
    for said in told.iter().filter_map(|one| one.said.as_ref().ok()) {
        for tracker in said["paces"]["doors"].as_array().into_iter().flatten() {
            let (door, op) =
                (tracker["of"].as_str().unwrap_or_default(), tracker["op"].as_str().unwrap_or_default());
            let (all, sum) = kinds.entry((door, op)).or_default();
            all.push(&tracker["took"]);
            *sum += rate(said, tracker);
        }
    }
    let shown = |((door, op), (all, rate)): ((&str, &str), (Vec<&Value>, f64))| {
        let took = gathered(all.into_iter());
        let within = |quantile: f64| took.value_at_quantile(quantile) as f64 / 1e9;
        json!({
            "of": door, "op": op, "rate": rate, "mean": took.mean() / 1e9,
            "p50": within(0.5), "p99": within(0.99), "p999": within(0.999), "worst": within(1.0),
        })
    };
    kinds.into_iter().map(shown).collect()
}

/// The kinds of operations that there have been since the nodes started.
fn kinds(told: &[MemberStatus]) -> BTreeSet<(&str, &str)> {
    let said = told.iter().filter_map(|one| one.said.as_ref().ok());
    let all = said.flat_map(|said| said["paces"]["kinds"].as_array().into_iter().flatten());
    all.filter_map(|kind| Some((kind[0].as_str()?, kind[1].as_str()?))).collect()
}

/// The number of operations in each of the last seconds over all nodes, the newest last.
fn past(told: &[MemberStatus]) -> Vec<u64> {
    let mut sum = Vec::new();
    for said in told.iter().filter_map(|one| one.said.as_ref().ok()) {
        for (ago, count) in said["paces"]["past"].as_array().into_iter().flatten().rev().enumerate() {
            sum.resize(sum.len().max(ago + 1), 0);
            sum[ago] += count.as_u64().unwrap_or(0);
        }
    }
    sum.reverse();
    sum
}

#[cfg(test)]
pub mod tests {
    use quorate_base::Incarnation;

    use super::*;

    /// The answer of a healthy voter of three, after `spoil` has changed it.
    pub fn told(id: u8, spoil: impl FnOnce(&mut Value)) -> MemberStatus {
        let mut said = json!({
            "status": {
                "node": id, "leader": 1, "epoch": 7, "commit": 900, "applied": 900, "version": "1.0.0",
                "unknown": 0, "disk": { "bound": 1000, "taken": 10, "state": 1, "state_max": 100, "lag_ms": 0 },
            },
            "paces": { "seconds": 10, "past": [5, id], "doors": [
                { "of": "toy", "op": "write", "took": [[1_000_000, 99], [u64::from(id) * 100_000_000, 1]] },
            ] },
        });
        spoil(&mut said);
        let member = Member::new(NodeId(id), Incarnation(1), Role::Voter, format!("10.0.0.{id}:7400"));
        MemberStatus { member, said: Ok(said) }
    }

    pub fn silent(id: u8) -> MemberStatus {
        MemberStatus { said: Err("its process does not run".into()), ..told(id, |_| {}) }
    }

    #[test]
    fn members_are_listed_together_and_their_operations_are_summed() {
        let behind = told(2, |said| said["status"]["applied"] = 860.into());
        let page = cluster(Some(2), &[told(1, |_| {}), behind, silent(3)], "");
        let roles: Vec<_> =
            page["members"].as_array().unwrap().iter().map(|one| one["role"].as_str()).collect();
        assert_eq!(roles, [Some("leader"), Some("follower"), Some("silent")]);
        assert_eq!((page["members"][1]["lag"].as_u64(), page["leader"].as_u64()), (Some(40), Some(1)));
        assert_eq!(page["past"], json!([10, 3]));
        let write = &page["operations"][0];
        assert_eq!((write["of"].as_str(), write["rate"].as_f64()), (Some("toy"), Some(20.0)));
        assert!(
            write["p50"].as_f64().unwrap() < 0.0011 && write["worst"].as_f64().unwrap() > 0.19,
            "{write}"
        );
    }

    #[test]
    fn write_latency_is_broken_down_by_stage() {
        let took = |ms: u64| json!([[ms * 1_000_000, 10]]);
        let stages = |commit, disk, apply| {
            let stage = |(op, ms)| json!({ "of": "batch", "op": op, "took": took(ms) });
            json!([("commit", commit), ("disk", disk), ("apply", apply)].map(stage))
        };
        let leading = told(1, |said| {
            said["paces"]["stages"] = stages(5, 3, 1);
            said["paces"]["doors"] = json!([{ "of": "toy", "op": "write", "took": took(10) }]);
        });
        let other = told(2, |said| {
            said["paces"]["stages"] = stages(50, 50, 50);
            said["paces"]["doors"] = json!([{ "of": "toy", "op": "read", "took": took(500) }]);
        });
        let all = [leading, other];
        let way = way(&all, Some(1)).unwrap();
        for (part, ms) in [("disk", 3.0), ("peers", 2.0), ("apply", 1.0), ("rest", 4.0)] {
            assert!((way[part].as_f64().unwrap() * 1e3 - ms).abs() < 0.1, "{way}");
        }
        assert!(super::way(&all, None).is_none());
    }

    #[test]
    fn links_use_the_address_at_which_the_door_listens() {
        let at = |listen: &str, peer: &str| url(listen.parse().unwrap(), false, peer);
        assert_eq!(at("127.0.0.1:7470", "10.0.0.1:7400"), "http://127.0.0.1:7470");
        assert_eq!(at("0.0.0.0:7470", "node-1.example:7400"), "http://node-1.example:7470");
        assert_eq!(at("[::]:7470", "[fe80::1]:7400"), "http://[fe80::1]:7470");
    }
}
