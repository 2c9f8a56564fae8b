//! Pages for sessions, leases and locks, with the largest first, and for the waiters of a lock.

use std::collections::BTreeMap;

use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::uuid;
use quorate_realms::kv;
use quorate_realms::kv::ops::Bounds;
use quorate_realms::tree::Kind;
use serde_json::{Value, json};

use super::owners::{Lines, Owned, place_in_line, stand};
use super::{Picture, ROWS, Top, Wish, letters};

/// The maximum number of leases and keys, in total, that one page may scan.
const VISITS: usize = 100_000;

/// ZooKeeper sessions, sorted by their number of ephemeral znodes. Sessions without any fill the rest of the page.
pub fn sessions(Picture { tree, .. }: &Picture, owned: &Owned) -> Value {
    let (all, ids) = tree.sessions();
    let mut top = owned.sessions.clone();
    let owners: Vec<u64> = owned.sessions.clone().into_rows().map(|(_, id)| id).collect();
    ids.take(ROWS).filter(|id| !owners.contains(id)).for_each(|id| top.offer(0, id));
    let row = |(ephemerals, id): (u64, u64)| {
        let session = tree.session(id)?; // The session may have ended since the scan.
        Some(json!({
            "id": format!("{id:x}"),
            "ephemerals": ephemerals,
            "timeout_ms": session.timeout_ms,
            "node": session.owner.node().0,
        }))
    };
    json!({ "rows": top.into_rows().filter_map(row).collect::<Vec<_>>(), "all": all })
}

/// Leases, sorted by their number of keys.
pub fn leases(keys: &kv::Picture) -> Value {
    let (mut top, mut left) = (Top::default(), VISITS);
    for (lease, ttl_s) in keys.leases() {
        let count = keys.keys_of(lease).take(left).count();
        top.offer(count as u64, (lease, ttl_s));
        left = left.saturating_sub(1 + count);
        if left == 0 {
            break;
        }
    }
    let row = |(count, (lease, ttl_s)): (u64, (u64, u64))| {
        let id = format!("{lease:x}");
        json!({ "id": id, "keys": count, "ttl_s": ttl_s })
    };
    json!({ "rows": top.into_rows().map(row).collect::<Vec<_>>(), "all": keys.lease_count() })
}

/// Locks, sorted by their number of waiters. Recognizes the znodes and keys of the usual lock and election recipes. Also lists
/// keys held by Consul sessions, whose waiters are unknown.
pub fn locks(picture: &Picture, owned: &Owned) -> Value {
    let mut top = Top::default();
    let mut add = |of: &'static str, lines: &Lines| {
        for (name, line) in lines {
            top.offer(line.people - 1, (of, name.clone(), format!("{:x}", line.holder)));
        }
    };
    add("znodes", &owned.lines);
    add("keys", &queues(&picture.keys));
    for (held, _) in picture.catalog.table(Place::Held).ascend(std::ops::Bound::Unbounded).take(ROWS) {
        let held = held.to_vec();
        if let Some((session, key)) = held.split_first_chunk::<16>() {
            top.offer(0, ("entries", key.to_vec(), uuid(session)));
        }
    }
    let row = |(waiting, (of, name, holder)): (u64, (&str, Vec<u8>, String))| {
        let name = letters(&name);
        json!({ "of": of, "name": name, "holder": holder, "waiting": waiting })
    };
    json!({ "rows": top.into_rows().map(row).collect::<Vec<_>>() })
}

/// Finds etcd-style locks. Each contender creates the key `NAME/LEASE`, attached to that lease.
fn queues(keys: &kv::Picture) -> Lines {
    let (mut lines, mut left) = (BTreeMap::new(), VISITS);
    for (lease, _) in keys.leases() {
        let ending = format!("/{lease:x}");
        for key in keys.keys_of(lease).take(left) {
            if let Some(name) = key.strip_suffix(ending.as_bytes())
                && let Some(record) = keys.record(&key)
            {
                stand(&mut lines, name, record.create, lease);
            }
            left -= 1;
        }
        left = left.saturating_sub(1);
        if left == 0 {
            break;
        }
    }
    lines
}

/// The sessions or leases that hold or wait for a lock, in order of arrival.
pub fn line(picture: &Picture, Wish { at, .. }: &Wish, of_keys: bool) -> Value {
    let (mut line, mut left) = (Vec::new(), VISITS);
    if of_keys {
        let (from, bounds) =
            ([at, &b"/"[..]].concat(), Bounds { revision: picture.keys.revision(), ..Bounds::default() });
        picture.keys.scan((&from, b"\0"), &bounds, &mut left, |record, _| {
            let name = record.key.strip_prefix(&from[..]);
            if record.lease != 0 && name == Some(format!("{:x}", record.lease).as_bytes()) {
                line.push((record.create, record.lease));
            }
            name.is_some()
        });
    } else {
        picture.tree.children(at, b"", |name, node| {
            let path = [at, &b"/"[..], name].concat();
            if let (Kind::Ephemeral { session }, Some((_, came))) = (node.kind(), place_in_line(&path)) {
                line.push((came, session));
            }
            left -= 1;
            left > 0
        });
    }
    line.sort_unstable();
    let all = line.len();
    let row = |(came, who): (u64, u64)| json!({ "came": came, "id": format!("{who:x}") });
    json!({ "rows": line.into_iter().take(ROWS).map(row).collect::<Vec<_>>(), "all": all })
}
