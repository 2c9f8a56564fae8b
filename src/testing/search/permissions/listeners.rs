//! Requests that stay open and wait for changes: watches, observers, lock waiters and blocking
//! queries.

use quorate_base::Rng;
use quorate_calls::responses::format_request;
use quorate_frames::ops::HistoryQuery;
use quorate_frames::wire::{Hello, RequestKind, put_frame};
use quorate_zookeeper::door::wire::write_frame;
use quorate_zookeeper::realm::jute::Write;
use quorate_zookeeper::realm::ops::op;
use serde_json::{Value, json};

use super::owner::zk_handshake;
use super::roles::{Role, SECRET, base64};
use crate::cluster::Port;

/// A watch for a future revision starts at most this many revisions after the current one.
pub const FUTURE_REVISIONS_MAX: u64 = 8;

/// The mode of ZooKeeper's `addWatch` for a persistent watch on a whole subtree.
const ZK_RECURSIVE: i32 = 1;

pub struct Listener {
    pub description: String,
    pub port: Port,
    pub request: Vec<u8>,
}

/// The etcd keys of a zone that listeners wait for.
pub struct Keys {
    pub watched: String,
    /// The key of the leader that an observer follows.
    pub leader: String,
    /// The keys that hold a lock and win a campaign. Their names contain a secret, so the responses
    /// to their successors do too.
    pub holders: [String; 2],
}

impl Keys {
    pub fn new(zone: &str) -> Keys {
        Keys {
            watched: format!("{zone}/watched/key"),
            leader: format!("{zone}/observed/0"),
            holders: ["lock", "campaign"].map(|kind| format!("{zone}/{kind}-{SECRET}/0")),
        }
    }
}

/// Returns start revisions for watches: none, a past one, the next one and a future one. The lock
/// and the campaign of `etcd` use up two revisions.
fn start_revisions(revision: u64, rng: &mut Rng) -> [u64; 4] {
    [0, revision, revision + 1, revision + rng.between(4, FUTURE_REVISIONS_MAX)]
}

/// The name of the lock or election to which a contender's key belongs, in base64.
fn name_of(key: &str) -> String {
    base64(key.trim_end_matches("/0"))
}

/// Returns calls to etcd's gateway. `headers` holds the caller's token, and `revision` is the
/// current revision.
pub fn etcd(keys: &Keys, headers: &str, revision: u64, rng: &mut Rng) -> Vec<Listener> {
    let call = |path: &str, body: Value| Listener {
        description: format!("{path} {body} at revision {revision}"),
        port: Port::Etcd,
        request: format_request("POST", &format!("/v3/{path}"), headers, &body.to_string()).into(),
    };
    let mut listeners = vec![
        call("election/observe", json!({ "name": name_of(&keys.leader) })),
        call("lock/lock", json!({ "name": name_of(&keys.holders[0]) })),
        call("election/campaign", json!({ "name": name_of(&keys.holders[1]) })),
    ];
    for start_revision in start_revisions(revision, rng) {
        let range_end = if rng.chance(0.5) { String::new() } else { format!("{}z", keys.watched) };
        let watch = json!({
            "key": base64(&keys.watched), "range_end": base64(range_end),
            "start_revision": start_revision, "prev_kv": rng.chance(0.5),
        });
        listeners.push(call("watch", json!({ "create_request": watch })));
    }
    listeners
}

/// Returns watches of the native protocol, which has only anonymous clients.
pub fn native(keys: &Keys, revision: u64, rng: &mut Rng) -> Vec<Listener> {
    let watch = |start_revision| {
        let query = HistoryQuery {
            key: keys.watched.clone().into(),
            revision: start_revision,
            ..HistoryQuery::default()
        };
        let mut request = Vec::new();
        put_frame(&mut request, RequestKind::Hello as u8, 0, &Hello::default().encode());
        put_frame(&mut request, RequestKind::Watch as u8, 1, &query.encode());

        let description =
            format!("native watch from revision {start_revision} at revision {revision}");
        Listener { description, port: Port::Native, request }
    };
    start_revisions(revision, rng).map(watch).into()
}

/// Returns blocking queries on the key, the node, the service and the events that are named `zone`.
/// `index` is the current index.
pub fn consul(zone: &str, token: &str, index: u64, rng: &mut Rng) -> Vec<Listener> {
    let targets = [
        format!("kv/{zone}?index={index}"),
        format!("kv/{zone}?recurse&index={index}"),
        format!("kv/{zone}?recurse&since={index}&index={index}"),
        format!("catalog/service/{zone}?index={index}"),
        format!("catalog/node/{zone}?index={index}"),
        format!("health/service/{zone}?index={index}"),
        format!("health/checks/{zone}?index={index}"),
        format!("health/node/{zone}?index={index}"),
        format!("event/list?name={zone}&index=1"),
    ];
    let query = |target: String| {
        let target = format!("/v1/{target}{}", rng.pick(&["", "&stale"]));
        let request =
            format_request("GET", &target, &format!("X-Consul-Token: {token}\r\n"), "").into();
        Listener { description: target, port: Port::Consul, request }
    };
    targets.map(query).into()
}

/// Returns the guest's watch on the subtree at `path`.
pub fn zk(path: &str) -> Vec<Listener> {
    let mut request = zk_handshake(&Role::Guest.account());
    write_frame(&mut request, |out| {
        out.put_i32(2);
        out.put_i32(op::ADD_WATCH);
        out.put_bytes(path.as_bytes());
        out.put_i32(ZK_RECURSIVE);
    });
    vec![Listener { description: format!("addWatch {path}"), port: Port::Zk, request }]
}
