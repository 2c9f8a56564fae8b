//! Sessions, leases and locks, those that cost most first, and who waits for a lock.

use std::collections::BTreeMap;

use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::uuid;
use quorate_realms::kv;
use quorate_realms::kv::ops::Bounds;
use quorate_realms::tree::Kind;
use serde_json::{Value, json};

use super::owners::{Lines, Owned, place_in_line, stand};
use super::{Picture, ROWS, Top, Wish, letters};

/// Leases, and keys of all of them together, that one page may look at.
const VISITS: usize = 100_000;

/// Of ZooKeeper's clients, by their ephemerals. Those without any are only there to fill the page.
pub fn sessions(Picture { tree, .. }: &Picture, owned: &Owned) -> Value {
    let (all, ids) = tree.sessions();
    let mut top = owned.sessions.clone();
    let owners: Vec<u64> = owned.sessions.clone().into_rows().map(|(_, id)| id).collect();
    ids.take(ROWS).filter(|id| !owners.contains(id)).for_each(|id| top.offer(0, id));
    let row = |(ephemerals, id): (u64, u64)| {
        let session = tree.session(id)?; // Gone meanwhile.
        Some(json!({
            "id": format!("{id:x}"),
            "ephemerals": ephemerals,
            "timeout_ms": session.timeout_ms,
            "node": session.owner.node().0,
        }))
    };
    json!({ "rows": top.into_rows().filter_map(row).collect::<Vec<_>>(), "all": all })
}

/// By the keys that end with them.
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

/// What is locked, by how many wait for it: znodes and keys as the recipes for locks and elections make them, and keys of
/// Consul's sessions, which do not show who waits.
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

/// A client that wants a lock makes a key below the lock's name, which is called like its lease and ends with it.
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

/// Who stands in line for a znode's lock, or a key's: sessions or leases, in their order.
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
