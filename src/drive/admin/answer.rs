//! Requests and replies of the admin door, without sockets.

use std::borrow::Cow;

use quorate_base::date;
use quorate_doors::probe::CHECK;
use quorate_observe::Text;
use quorate_pipeline::parcel::{Answer, Status};
use quorate_tls::Shown;
use quorate_wire::http1::{EMPTY_HEADERS, Front, take_head};
use serde_json::json;

use crate::admin::members;

/// A node that calls itself ready may be this many batches behind.
const READY_LAG: u64 = 100;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub query: String,
    pub keep: bool,
    /// Headers by which browsers tell which page a request comes from: see `browsers`.
    pub host: Option<String>,
    pub origin: Option<String>,
    pub site: Option<String>,
    /// The dashboard's script has made the request. Links, forms and other sites' scripts cannot add this header.
    pub is_scripted: bool,
    /// A health check has made the request, for whichever client registered it.
    pub is_check: bool,
    /// The admin token that the client presents. Empty if there is none.
    pub token: String,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Reply {
    pub code: u16,
    pub kind: &'static str,
    pub body: String,
    /// The content security policy, which limits what a browser may load and run.
    pub policy: Cow<'static, str>,
}

/// The page may load and run nothing.
pub const NOTHING: Cow<'static, str> = Cow::Borrowed("default-src 'none'; frame-ancestors 'none'");

impl Reply {
    pub fn text(code: u16, body: impl Into<String>) -> Reply {
        Reply { code, kind: "text/plain; version=0.0.4", body: body.into(), policy: NOTHING }
    }

    pub fn json(code: u16, value: serde_json::Value) -> Reply {
        Reply { code, kind: "application/json", body: format!("{value}\n"), policy: NOTHING }
    }

    pub fn error(code: u16, why: impl Into<String>) -> Reply {
        Reply::json(code, json!({ "error": why.into() }))
    }

    /// The text of an error, for the log.
    pub fn why(&self) -> String {
        let value: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        value["error"].as_str().unwrap_or_default().to_owned()
    }

    pub fn encode(&self, keep: bool) -> Vec<u8> {
        let reason = match self.code {
            200 => "OK",
            202 => "Accepted",
            400 => "Bad Request",
            403 => "Forbidden",
            404 => "Not Found",
            405 => "Method Not Allowed",
            409 => "Conflict",
            413 => "Content Too Large",
            _ => "Service Unavailable",
        };
        let Reply { code, kind, body, policy } = self;
        let connection = if keep { "keep-alive" } else { "close" };
        format!(
            "HTTP/1.1 {code} {reason}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\
             Connection: {connection}\r\nCache-Control: no-store\r\nContent-Security-Policy: {policy}\r\n\
             X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n\r\n{body}",
            body.len()
        )
        .into_bytes()
    }
}

/// The head of a response with a file of this length. The connection ends after it.
pub fn file_head(length: u64) -> String {
    format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/octet-stream\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n"
    )
}

/// Returns the first request in `input` and its length, including the body; `None`: more bytes are needed.
pub fn parse(input: &[u8], max: usize) -> Result<Option<(Request, usize)>, Reply> {
    let too_large = || Reply::error(413, format!("a request may have at most {max} bytes"));
    let (mut rest, mut headers) = (input, EMPTY_HEADERS);
    // No route uses a body, so `100 Continue` is discarded.
    let (head, body) = match take_head(&mut rest, &mut headers, &mut Vec::new()) {
        (Front::Whole(head), Some(body)) if body <= max as u64 => (head, body as usize),
        (Front::Whole(_), None) => return Err(Reply::error(400, "chunked bodies are not supported")),
        (Front::Need(_), _) if input.len() < max => return Ok(None),
        (Front::Whole(_) | Front::Need(_), _) => return Err(too_large()),
        (Front::Bad(_, why), _) => return Err(Reply::error(400, why)),
    };
    if rest.len() < body {
        return Ok(None);
    }
    let value =
        |name| head.headers.all(name).next().map(|value| String::from_utf8_lossy(value).trim().to_owned());
    let (path, query) = head.target.split_once('?').unwrap_or((head.target, ""));
    // A download link cannot set a header, so the token may be a parameter. It is removed, because the query is logged.
    let (tokens, query): (Vec<_>, Vec<_>) = query.split('&').partition(|part| part.starts_with("token="));
    let in_header = || Some(value("authorization")?.strip_prefix("Bearer ")?.to_owned());
    let token = tokens.first().map(|part| part["token=".len()..].to_owned()).or_else(in_header);
    let request = Request {
        method: head.method.to_owned(),
        path: path.to_owned(),
        query: query.join("&"),
        token: token.unwrap_or_default(),
        is_check: value(CHECK).is_some(),
        keep: !head.closes,
        host: value("host"),
        origin: value("origin"),
        site: value("sec-fetch-site"),
        is_scripted: value("x-quorate").is_some(),
    };
    Ok(Some((request, input.len() - rest.len() + body)))
}

/// For probes without the right to see: whether the node is ready, but not why.
pub fn bare(reply: &Reply) -> Reply {
    Reply::text(reply.code, if reply.code == 200 { "ready\n" } else { "not ready\n" })
}

pub fn readyz(status: Result<Status, String>) -> Reply {
    let status = match status {
        Ok(status) => status,
        Err(why) => return Reply::text(503, why + "\n"),
    };
    let lag = status.decided.max(status.commit).0.saturating_sub(status.applied.0);
    match (&status.halted, status.leader) {
        (Some(why), _) => Reply::text(503, format!("halted: {why}\n")),
        _ if status.removed => Reply::text(503, "this node has been removed from the cluster: stop it\n"),
        (None, None) => Reply::text(503, status.impasse.unwrap_or("no leader".into()) + "\n"),
        // ZooKeeper's door refuses clients in this state.
        (None, Some(leader)) if !status.serving => {
            Reply::text(503, format!("node {leader} leads, but no quorum has confirmed it yet\n"))
        }
        (None, Some(_)) if !status.founded => Reply::text(
            503,
            "waiting until the founding members are recorded in the log, which requires all of them to run\n",
        ),
        (None, Some(_)) if lag > READY_LAG => Reply::text(503, format!("catching up, {lag} batches to go\n")),
        // Reads and deletions still work, so clients should still be sent here.
        (None, Some(leader)) if status.room.refuses => Reply::text(
            200,
            format!(
                "ready, node {leader} leads; the disks are full, and writes that add data are refused: delete data, or give \
                 the nodes more space\n"
            ),
        ),
        (None, Some(leader)) if status.room.full => Reply::text(
            200,
            format!("ready, node {leader} leads; the disk of this node is full: free some space on it\n"),
        ),
        (None, Some(leader)) => Reply::text(200, format!("ready, node {leader} leads\n")),
    }
}

pub fn status(status: Result<Status, String>, files: &Files) -> Reply {
    match status {
        Ok(status) => Reply::json(200, shown(&status, files)),
        Err(why) => Reply::error(503, why),
    }
}

/// The files that a node reads apart from its data.
#[derive(Debug, Default)]
pub struct Files {
    /// The certificates in force.
    pub certificates: Vec<Shown>,
    /// Why newer files are not in force.
    pub refused: Vec<String>,
}

pub fn shown(s: &Status, files: &Files) -> serde_json::Value {
    let members: Vec<_> = s.config.members().iter().map(members::shown).collect();
    let certificates = files.certificates.iter().map(|Shown { what, file, name, until }| {
        json!({ "what": what, "file": file, "name": name, "until": until })
    });
    let plan: Vec<_> = s.config.plan.steps.iter().map(members::planned).collect();

    json!({
        "node": s.node.0,
        "cluster": s.cluster.to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "leader": s.leader.map(|id| id.0),
        "epoch": s.epoch.0,
        "commit": s.commit.0,
        "applied": s.applied.0,
        "lag": s.decided.max(s.commit).0.saturating_sub(s.applied.0),
        "durable": s.durable.0,
        "last": s.last.0,
        "base": s.base.0,
        "snapshot": s.snapshot.0,
        "incarnation": s.incarnation.to_string(),
        "life": s.boot.0,
        "unknown": s.unknown,
        "bad_supers": s.counts.bad_supers,
        "level": s.level,
        "newest_level": s.newest,
        "impasse": s.impasse,
        "halted": s.halted,
        "removed": s.removed,
        "disk": {
            "bound": s.room.bound,
            "taken": s.room.taken,
            "state": s.room.state,
            "state_max": s.room.state_max,
            "refuses": s.room.refuses,
            "full": s.room.full,
            "owes": s.owes,
            "lag_ms": s.disk_lag.as_millis(),
        },
        "checkpoint": s.checkpoint.iter().map(|number| (number.name.to_owned(), json!(number.value))).collect::<serde_json::Map<_, _>>(),
        "damaged": s.damaged,
        "members": members,
        "plan": plan,
        "certificates": certificates.collect::<Vec<_>>(),
        "files_refused": files.refused,
    })
}

pub fn done(answer: Result<Answer, String>) -> Reply {
    match answer {
        Ok(Answer::Done) => Reply::json(200, json!({ "done": true })),
        Ok(Answer::At(index)) => Reply::json(200, json!({ "done": true, "index": index.0 })),
        Ok(Answer::Refused(why)) => Reply::error(409, why),
        Ok(Answer::Status(_) | Answer::Traces(_)) => {
            Reply::error(503, "the node sent an unexpected response")
        }
        Err(why) => Reply::error(503, why),
    }
}

/// The node's own state as metrics.
pub fn gauges(text: &mut Text, s: &Status) {
    let leads = u64::from(s.leader == Some(s.node));
    for (name, help, value) in [
        ("leader", "The leader's id, 0 without one.", s.leader.map_or(0, |id| u64::from(id.0))),
        ("leads", "1 on the leader.", leads),
        ("epoch", "The current epoch.", s.epoch.0),
        ("commit_index", "The last batch known to be committed.", s.commit.0),
        ("applied_index", "The last batch applied.", s.applied.0),
        ("durable_index", "The last batch on this node's disk.", s.durable.0),
        ("last_index", "The last batch of this node's log.", s.last.0),
        ("base_index", "Index of the log's base snapshot.", s.base.0),
        ("unknown_slots", "Batches of the log that wait for an intact copy.", s.unknown),
        (
            "bad_supers",
            "Copies of the superblock that were damaged when this node started.",
            s.counts.bad_supers,
        ),
        ("halted", "1 if this node has stopped permanently.", u64::from(s.halted.is_some())),
        ("removed", "1 if this node has been removed from the cluster.", u64::from(s.removed)),
        ("disk_bound_bytes", "Size limit of the data directory.", s.room.bound),
        ("disk_taken_bytes", "Space used by the data directory.", s.room.taken),
        ("state_bytes", "Size of a snapshot of the current state.", s.room.state),
        ("state_max_bytes", "Size of the largest state that fits on this node's disk.", s.room.state_max),
        (
            "disk_refuses",
            "1 on a leader that rejects writes that add data, because no majority has disk space for them.",
            u64::from(s.room.refuses),
        ),
        (
            "disk_full",
            "1 on a node whose disk had no room for the last file that it needed.",
            u64::from(s.room.full),
        ),
        ("disk_owes_bytes", "Batches that wait in memory for this node's disk.", s.owes),
        ("disk_lag_ms", "How long the oldest batch has waited for this node's disk.", s.disk_lag.as_millis()),
        ("life", "Boot number, which increases with each start of the node.", s.boot.0),
        ("elections", "Elections that this node began.", s.counts.elections),
        ("repairs", "Damaged batches that were repaired from peers.", s.counts.repairs),
        ("installs", "Snapshots installed from peers.", s.counts.installs),
        ("resends", "Batches sent again to a peer.", s.counts.resends),
        ("strangers", "Ignored responses from incarnations that no configuration names.", s.counts.strangers),
    ] {
        text.gauge(name, help, &[], value);
    }
    s.checkpoint.iter().for_each(|number| text.number("checkpoint", *number, &[]));
}

/// When certificates and revocation lists expire, for alerts.
pub fn ends(text: &mut Text, certificates: &[Shown]) {
    for one in certificates {
        let Some(ends) = date::read(&one.until) else { continue };
        let (file, help) = (
            one.file.display().to_string(),
            "Expiry time of a loaded certificate or revocation list, in seconds since 1970.",
        );
        text.gauge("certificate_ends_seconds", help, &[("what", one.what), ("file", &file)], ends / 1000);
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{Index, NodeId};
    use quorate_pipeline::parcel::RoomStatus;

    use super::*;

    fn asked(text: &str) -> Request {
        parse(text.as_bytes(), 1000).unwrap().unwrap().0
    }

    #[test]
    fn only_complete_requests_are_parsed() {
        let text = "POST /transfer?to=2 HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabcGET";
        for end in 0..text.len() - 3 {
            assert_eq!(parse(&text.as_bytes()[..end], 1000).unwrap(), None, "{end}");
        }
        let (request, len) = parse(text.as_bytes(), 1000).unwrap().unwrap();
        assert_eq!(
            (request.path.as_str(), request.query.as_str(), request.keep),
            ("/transfer", "to=2", true)
        );
        assert_eq!(&text[len..], "GET");
        assert!(!asked("GET / HTTP/1.1\r\nConnection: close\r\n\r\n").keep);
        assert!(!asked("GET / HTTP/1.0\r\n\r\n").keep);
        assert_eq!(parse(b"\x00\x01", 1000).unwrap_err().code, 400);
        assert_eq!(parse(&[b'a'; 1001], 1000).unwrap_err().code, 413);
        assert_eq!(parse(b"GET / HTTP/1.1\r\nContent-Length: 9999\r\n\r\n", 1000).unwrap_err().code, 413);
    }

    #[test]
    fn a_ready_node_has_a_leader_and_has_caught_up() {
        let led = Status {
            leader: Some(NodeId(2)),
            serving: true,
            founded: true,
            commit: Index(20_000),
            applied: Index(19_950),
            ..Status::default()
        };
        assert_eq!(readyz(Ok(led.clone())).code, 200);
        assert_eq!(readyz(Ok(Status { applied: Index(5), ..led.clone() })).code, 503);
        assert_eq!(readyz(Ok(Status { decided: Index(99_999), ..led.clone() })).code, 503);
        assert_eq!(readyz(Ok(Status { leader: None, ..led.clone() })).code, 503);
        let stuck = Status { leader: None, impasse: Some("nobody can lead: why".into()), ..led.clone() };
        assert!(readyz(Ok(stuck.clone())).body.contains("nobody can lead"));
        assert!(status(Ok(stuck), &Files::default()).body.contains("nobody can lead"));
        let full = RoomStatus { full: true, ..RoomStatus::default() };
        for room in [full, RoomStatus { refuses: true, ..full }] {
            let reply = readyz(Ok(Status { room, ..led.clone() }));
            assert!(reply.code == 200 && reply.body.contains("full"), "{reply:?}");
        }
        // Elected, but no batch has reached its disk yet. A cluster with slow disks was called ready and then refused clients.
        assert_eq!(readyz(Ok(Status { serving: false, ..led.clone() })).code, 503);
        // If a founder failed now, all the others would have to wait for it.
        assert_eq!(readyz(Ok(Status { founded: false, ..led.clone() })).code, 503);
        let removed = readyz(Ok(Status { removed: true, ..led.clone() }));
        assert!(removed.code == 503 && removed.body.contains("removed"));
        assert_eq!(readyz(Ok(Status { halted: Some("disk".into()), ..led.clone() })).code, 503);
        assert_eq!(readyz(Err("gone".into())).code, 503);
        let counts = quorate_replica::Counts { bad_supers: 1, ..Default::default() };
        let body = status(Ok(Status { counts, ..led }), &Files::default()).body;
        assert!(
            body.contains("\"bad_supers\":1") && body.contains("\"lag\":50") && body.contains("\"leader\":2"),
            "{body}"
        );
    }
}
