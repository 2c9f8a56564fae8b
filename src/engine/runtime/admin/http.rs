//! The admin port's requests and replies. This module performs no I/O.

use std::borrow::Cow;

use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use quorate_base::{Incarnation, Member, Role, Step};
use quorate_doors::probe::CHECK_HEADER;
use quorate_pipeline::message::{AdminResponse, Status};
use quorate_tls::CertInfo;
use serde_json::json;
use quorate_observe::{date, MetricsWriter};

use crate::admin::node_client::NodeError;

/// A node reports that it is ready only if at most this many committed batches remain to be
/// applied.
const READY_LAG_MAX: u64 = 100;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub query: String,
    /// The `Host` header. The module `csrf` uses it with `origin` and `fetch_site` to detect
    /// cross-site requests.
    pub host: Option<String>,
    pub origin: Option<String>,
    pub fetch_site: Option<String>,
    /// Whether the request has the dashboard script's `X-Quorate` header. Links, forms and
    /// cross-site scripts cannot add it.
    pub is_from_dashboard: bool,
    /// Whether a Consul health check sent the request. Any client that can register a check can
    /// cause such a request.
    pub is_health_check: bool,
    /// The admin token that the client presents. Empty if there is none.
    pub token: String,
}

impl Request {
    pub fn from_head(head: &Parts) -> Request {
        let header = |name: &str| {
            head.headers
                .get(name)
                .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
        };
        // A download link cannot set a header, so the token may be a parameter. Remove that
        // parameter, because the query is logged.
        let parameters = head.uri.query().unwrap_or_default().split('&');
        let (tokens, parameters): (Vec<_>, Vec<_>) =
            parameters.partition(|part| part.starts_with("token="));
        let header_token = || Some(header("authorization")?.strip_prefix("Bearer ")?.to_owned());
        let token =
            tokens.first().map(|part| part["token=".len()..].to_owned()).or_else(header_token);
        Request {
            method: head.method.to_string(),
            path: head.uri.path().to_owned(),
            query: parameters.join("&"),
            token: token.unwrap_or_default(),
            is_health_check: head.headers.contains_key(CHECK_HEADER),
            host: header("host"),
            origin: header("origin"),
            fetch_site: header("sec-fetch-site"),
            is_from_dashboard: head.headers.contains_key("x-quorate"),
        }
    }

    /// Creates a request without headers. `target` is the path, followed by an optional query.
    pub fn new(method: &str, target: &str) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Request {
            method: method.into(),
            path: path.into(),
            query: query.into(),
            ..Request::default()
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Reply {
    pub code: u16,
    pub content_type: &'static str,
    pub body: String,
    /// The content security policy, which limits what a browser may load and run.
    pub csp: Cow<'static, str>,
}

/// A content security policy that lets the page load and run nothing.
pub const CSP_DENY_ALL: Cow<'static, str> =
    Cow::Borrowed("default-src 'none'; frame-ancestors 'none'");

impl Reply {
    pub fn text(code: u16, body: impl Into<String>) -> Reply {
        Reply {
            code,
            content_type: "text/plain; version=0.0.4",
            body: body.into(),
            csp: CSP_DENY_ALL,
        }
    }

    pub fn json(code: u16, value: serde_json::Value) -> Reply {
        Reply {
            code,
            content_type: "application/json",
            body: format!("{value}\n"),
            csp: CSP_DENY_ALL,
        }
    }

    pub fn error(code: u16, reason: impl Into<String>) -> Reply {
        Reply::json(code, json!({ "error": reason.into() }))
    }

    /// Returns the error message in the body, or an empty string if the body has none.
    pub fn error_text(&self) -> String {
        let value: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        value["error"].as_str().unwrap_or_default().to_owned()
    }

    pub fn into_response(self) -> hyper::Response<String> {
        let response = hyper::Response::builder()
            .status(self.code)
            .header(CONTENT_TYPE, self.content_type)
            .header(CACHE_CONTROL, "no-store")
            .header(CONTENT_SECURITY_POLICY, &*self.csp)
            .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header(REFERRER_POLICY, "no-referrer")
            .body(self.body);
        // Building can fail, because other members supply the status code of a forwarded request
        // and the URLs in the policy.
        response.unwrap_or_else(|error| {
            Reply::error(503, format!("cannot build the response: {error}")).into_response()
        })
    }
}

impl From<NodeError> for Reply {
    fn from(error: NodeError) -> Reply {
        Reply::error(503, error.to_string())
    }
}

/// An invalid argument of a request. The text says what was expected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadRequest(pub String);

impl From<&str> for BadRequest {
    fn from(text: &str) -> BadRequest {
        BadRequest(text.to_owned())
    }
}

impl From<BadRequest> for Reply {
    fn from(error: BadRequest) -> Reply {
        Reply::error(400, error.0)
    }
}

/// Returns the number of committed batches that the node has not applied yet.
fn apply_lag(status: &Status) -> u64 {
    status.leader_commit.max(status.commit).0.saturating_sub(status.applied.0)
}

pub fn readyz(status: Result<Status, NodeError>) -> Reply {
    let not_ready = |reason: &str| Reply::text(503, format!("{reason}\n"));
    let status = match status {
        Ok(status) => status,
        Err(error) => return not_ready(&error.to_string()),
    };
    let lag = apply_lag(&status);
    match (&status.halt_reason, status.leader) {
        (Some(reason), _) => not_ready(&format!("halted: {reason}")),
        _ if status.removed => not_ready("this node has been removed from the cluster: stop it"),
        (None, None) => not_ready(status.election_deadlock.as_deref().unwrap_or("no leader")),
        // The ZooKeeper door rejects clients in this state, so the node is not ready.
        (None, Some(leader)) if !status.serving => {
            not_ready(&format!("node {leader} is the leader, but no quorum has confirmed it yet"))
        }
        _ if !status.is_bootstrapped => not_ready(
            "waiting until the founding members are recorded in the log, which requires all of \
             them to run",
        ),
        _ if status.is_stateless => not_ready("waiting for the state from a peer"),
        _ if lag > READY_LAG_MAX => not_ready(&format!("catching up, {lag} batches to go")),
        (None, Some(leader)) => {
            // A node with a full disk is still ready, because it serves reads and deletions.
            let warning = if status.disk.rejects_writes {
                "; the disks are full, and writes that add data are rejected: delete data, or give \
                 the nodes more space"
            } else if status.disk.is_full {
                "; the disk of this node is full: free some space on it"
            } else {
                ""
            };
            Reply::text(200, format!("ready, node {leader} is the leader{warning}\n"))
        }
    }
}

/// The status of a node's reloadable files, such as its certificates.
#[derive(Debug, Default)]
pub struct FileStatus {
    /// The certificates in use.
    pub certificates: Vec<CertInfo>,
    /// The errors of changed files that could not be reloaded.
    pub reload_errors: Vec<String>,
}

pub fn status_json(status: &Status, files: &FileStatus) -> serde_json::Value {
    let members: Vec<_> = status.config.members().iter().map(member_json).collect();
    let certificates = files.certificates.iter().map(|CertInfo { kind, file, name, expires_at }| {
        json!({ "kind": kind, "file": file, "name": name, "expires_at": expires_at })
    });
    let plan: Vec<_> = status.config.plan.steps.iter().map(step_json).collect();
    let known_boots = status.known_boots.iter().map(|(id, boot)| (id.to_string(), boot.0.into()));

    json!({
        "node": status.node.0,
        "cluster": status.cluster.to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "leader": status.leader.map(|id| id.0),
        "epoch": status.epoch.0,
        "commit": status.commit.0,
        "applied": status.applied.0,
        "lag": apply_lag(status),
        "durable": status.durable.0,
        "last": status.last_index.0,
        "base": status.base.0,
        "snapshot": status.snapshot.0,
        "incarnation": status.incarnation.to_string(),
        "boot_count": status.boot.0,
        "damaged_batches": status.unknown_slots,
        "damaged_superblocks": status.replica_stats.bad_superblocks,
        "level": status.level,
        "max_level": status.max_level,
        "election_deadlock": status.election_deadlock,
        "halted": status.halt_reason,
        "removed": status.removed,
        "known_boot_counts": serde_json::Map::from_iter(known_boots),
        "rolled_back_members": Vec::from_iter(status.rolled_back_members.iter().map(|id| id.0)),
        "disk": {
            "limit_bytes": status.disk.limit_bytes,
            "used_bytes": status.disk.used_bytes,
            "state_bytes": status.disk.state_bytes,
            "state_max_bytes": status.disk.state_bytes_max,
            "rejects_writes": status.disk.rejects_writes,
            "full": status.disk.is_full,
            "pending_bytes": status.unwritten_bytes,
            "lag_ms": status.disk_lag.as_millis(),
        },
        "checkpoint": status.checkpoint_metrics.iter().map(|metric| (metric.name.to_owned(), json!(metric.value))).collect::<serde_json::Map<_, _>>(),
        "damaged_locations": status.damaged_leaves,
        "members": members,
        "plan": plan,
        "certificates": certificates.collect::<Vec<_>>(),
        "reload_errors": files.reload_errors,
    })
}

fn member_json(member: &Member) -> serde_json::Value {
    let role = if member.role == Role::Voter { "voter" } else { "learner" };
    let incarnation = match member.incarnation {
        Incarnation::UNKNOWN => serde_json::Value::Null,
        incarnation => incarnation.to_string().into(),
    };
    let key = member.key.map(|key| format!("{key:?}"));
    json!({ "id": member.id.0, "role": role, "address": member.address, "incarnation": incarnation, "key": key })
}

fn step_json(step: &Step) -> serde_json::Value {
    match step {
        Step::AddLearner { id, address, .. } => json!({ "add_learner": id.0, "address": address }),
        Step::Promote { id } => json!({ "promote": id.0 }),
        Step::Remove { id } => json!({ "remove": id.0 }),
        Step::UpdateAddress { id, address } => json!({ "update": id.0, "address": address }),
    }
}

pub fn command_reply(response: Result<AdminResponse, NodeError>) -> Reply {
    match response {
        Ok(AdminResponse::Done) => Reply::json(200, json!({ "done": true })),
        Ok(AdminResponse::ProposedAt(index)) => {
            Reply::json(200, json!({ "done": true, "index": index.0 }))
        }
        Ok(AdminResponse::Rejected(reason)) => Reply::error(409, reason),
        Ok(AdminResponse::Status(_) | AdminResponse::Traces(_)) => {
            NodeError::UnexpectedResponse.into()
        }
        Err(error) => error.into(),
    }
}

/// Writes the node's status as Prometheus metrics.
pub fn write_gauges(text: &mut MetricsWriter, status: &Status) {
    let stats = &status.replica_stats;
    let disk = &status.disk;
    for (name, help, value) in [
        (
            "leader_id",
            "The leader's id, 0 without one.",
            status.leader.map_or(0, |id| u64::from(id.0)),
        ),
        (
            "is_leader",
            "1 if this node is the leader.",
            u64::from(status.leader == Some(status.node)),
        ),
        ("epoch", "The current epoch (the term in Raft).", status.epoch.0),
        ("commit_index", "The last batch known to be committed.", status.commit.0),
        ("applied_index", "The last batch applied.", status.applied.0),
        ("durable_index", "The last batch on this node's disk.", status.durable.0),
        ("last_index", "The last batch of this node's log.", status.last_index.0),
        ("base_index", "The checkpoint after which the log begins.", status.base.0),
        (
            "damaged_batches",
            "Damaged batches of the log that wait for repair from a peer.",
            status.unknown_slots,
        ),
        (
            "damaged_superblocks",
            "Copies of the superblock that were damaged when this node started.",
            stats.bad_superblocks,
        ),
        (
            "halted",
            "1 if this node has stopped permanently.",
            u64::from(status.halt_reason.is_some()),
        ),
        ("removed", "1 if this node has been removed from the cluster.", u64::from(status.removed)),
        ("disk_limit_bytes", "Size limit of the data directory.", disk.limit_bytes),
        ("disk_used_bytes", "Space used by the data directory.", disk.used_bytes),
        ("state_bytes", "Size of a snapshot of the current state.", disk.state_bytes),
        (
            "state_max_bytes",
            "Size of the largest state that fits on this node's disk.",
            disk.state_bytes_max,
        ),
        (
            "disk_rejects_writes",
            "1 on a leader that rejects writes that add data, because no majority has disk space \
             for them.",
            u64::from(disk.rejects_writes),
        ),
        (
            "disk_full",
            "1 on a node whose disk had no space for the last file that it needed.",
            disk.is_full.into(),
        ),
        (
            "log_pending_bytes",
            "Size of the batches that wait in memory for this node's disk.",
            status.unwritten_bytes,
        ),
        ("boot_count", "Times that this node has started on its data directory.", status.boot.0),
    ] {
        text.gauge(name, help, &[], value);
    }
    let disk_lag = status.disk_lag.0 as f64 / 1e9;
    text.gauge(
        "disk_lag_seconds",
        "How long the oldest batch has waited for this node's disk.",
        &[],
        disk_lag,
    );
    for (name, help, value) in [
        ("elections", "Elections that this node has started.", stats.elections),
        ("repaired_batches", "Damaged batches that were repaired from peers.", stats.repairs),
        (
            "state_transfers",
            "Times that this node has installed the state of a peer.",
            stats.installs,
        ),
        ("resent_batches", "Batches that were sent to a peer again.", stats.resends),
        (
            "ignored_responses",
            "Responses that were ignored because their sender is not a member.",
            stats.outsider_messages,
        ),
    ] {
        text.counter(name, help, &[], value);
    }
    status.checkpoint_metrics.iter().for_each(|metric| text.metric("checkpoint", *metric, &[]));
}

/// Writes the expiry times of certificates and revocation lists as gauges, for alerting.
pub fn write_expiry_gauges(text: &mut MetricsWriter, certificates: &[CertInfo]) {
    for cert in certificates {
        let Some(expiry_ms) = date::parse(&cert.expires_at) else { continue };
        let file = cert.file.display().to_string();
        let help = "Expiry time of a loaded certificate or revocation list, in seconds since 1970.";
        text.gauge(
            "certificate_expiry_seconds",
            help,
            &[("kind", cert.kind), ("file", &file)],
            expiry_ms / 1000,
        );
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{Index, NodeId};
    use quorate_pipeline::message::DiskStatus;

    use super::*;

    #[test]
    fn a_token_is_removed_from_the_query() {
        let (head, ()) =
            hyper::Request::get("/snapshot?a=1&token=secret&b").body(()).unwrap().into_parts();
        let expected = Request { token: "secret".into(), ..Request::new("GET", "/snapshot?a=1&b") };
        assert_eq!(Request::from_head(&head), expected);
    }

    #[test]
    fn a_ready_node_has_a_leader_and_has_caught_up() {
        let ready_status = Status {
            leader: Some(NodeId(2)),
            serving: true,
            is_bootstrapped: true,
            commit: Index(20_000),
            applied: Index(19_950),
            ..Status::default()
        };
        assert_eq!(readyz(Ok(ready_status.clone())).code, 200);
        assert_eq!(readyz(Ok(Status { applied: Index(5), ..ready_status.clone() })).code, 503);
        assert_eq!(
            readyz(Ok(Status { leader_commit: Index(99_999), ..ready_status.clone() })).code,
            503
        );
        assert_eq!(readyz(Ok(Status { leader: None, ..ready_status.clone() })).code, 503);
        assert_eq!(readyz(Ok(Status { is_stateless: true, ..ready_status.clone() })).code, 503);
        let deadlock_status = Status {
            leader: None,
            election_deadlock: Some("nobody can lead: why".into()),
            ..ready_status.clone()
        };
        assert!(readyz(Ok(deadlock_status.clone())).body.contains("nobody can lead"));
        assert_eq!(
            status_json(&deadlock_status, &FileStatus::default())["election_deadlock"],
            "nobody can lead: why"
        );
        let full_disk = DiskStatus { is_full: true, ..DiskStatus::default() };
        for disk in [full_disk, DiskStatus { rejects_writes: true, ..full_disk }] {
            let reply = readyz(Ok(Status { disk, ..ready_status.clone() }));
            assert!(reply.code == 200 && reply.body.contains("full"), "{reply:?}");
        }
        // Regression test: a leader with a slow disk was reported as ready before its first batch
        // was durable, but rejected clients.
        assert_eq!(readyz(Ok(Status { serving: false, ..ready_status.clone() })).code, 503);
        // The node is not ready until the log records the founding members. Before that, one failed
        // member blocks all others.
        assert_eq!(readyz(Ok(Status { is_bootstrapped: false, ..ready_status.clone() })).code, 503);
        let reply = readyz(Ok(Status { removed: true, ..ready_status.clone() }));
        assert!(reply.code == 503 && reply.body.contains("removed"));
        assert_eq!(
            readyz(Ok(Status { halt_reason: Some("disk".into()), ..ready_status.clone() })).code,
            503
        );
        assert_eq!(readyz(Err(NodeError::Unresponsive)).code, 503);
        let replica_stats =
            quorate_replica::ReplicaStats { bad_superblocks: 1, ..Default::default() };
        let json = status_json(&Status { replica_stats, ..ready_status }, &FileStatus::default());
        assert_eq!(["damaged_superblocks", "lag", "leader"].map(|key| &json[key]), [1, 50, 2]);
    }
}
