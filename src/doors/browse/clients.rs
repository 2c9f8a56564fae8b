//! Pages that list sessions, leases and locks, largest first, and pages that list the waiters of a
//! lock.

use std::collections::BTreeMap;

use quorate_consul::realm::format_uuid;
use quorate_consul::realm::tables::TableId;
use quorate_kv as kv;
use quorate_kv::ops::RangeParams;
use quorate_zookeeper::realm::NodeKind;
use serde_json::{Value, json};

use super::ephemerals::{EphemeralScan, LockQueues, add_contender, parse_lock_path};
use super::{PageQuery, ROWS_MAX, StateView, TopN, to_latin1};

/// The maximum total number of leases, keys or znodes that may be scanned for one page.
const VISITS_MAX: usize = 100_000;

/// Lists ZooKeeper sessions, sorted by their number of ephemeral znodes. Sessions without ephemeral
/// znodes fill the rest of the page.
pub fn sessions(StateView { tree, .. }: &StateView, scan: &EphemeralScan) -> Value {
    let (session_count, ids) = tree.sessions();
    let mut top_sessions = scan.sessions.clone();
    let owners: Vec<u64> = scan.sessions.clone().into_rows().map(|(_, id)| id).collect();
    ids.take(ROWS_MAX).filter(|id| !owners.contains(id)).for_each(|id| top_sessions.insert(0, id));
    let to_row = |(ephemerals, id): (u64, u64)| {
        let session = tree.session(id)?; // The session may have ended since the scan.
        Some(json!({
            "id": format!("{id:x}"),
            "ephemerals": ephemerals,
            "timeout_ms": session.timeout_ms,
            "node": session.owner.node().0,
        }))
    };
    json!({ "rows": top_sessions.into_rows().filter_map(to_row).collect::<Vec<_>>(), "all": session_count })
}

/// Lists leases, sorted by their number of keys.
pub fn leases(keys: &kv::ReadView) -> Value {
    let mut top_leases = TopN::default();
    let mut remaining_visits = VISITS_MAX;
    for (lease, ttl_s) in keys.leases() {
        let key_count = keys.lease_keys(lease).take(remaining_visits).count();
        top_leases.insert(key_count as u64, (lease, ttl_s));
        remaining_visits = remaining_visits.saturating_sub(1 + key_count);
        if remaining_visits == 0 {
            break;
        }
    }
    let to_row = |(key_count, (lease, ttl_s))| json!({ "id": format!("{lease:x}"), "keys": key_count, "ttl_s": ttl_s });
    json!({ "rows": top_leases.into_rows().map(to_row).collect::<Vec<_>>(), "all": keys.lease_count() })
}

/// Lists locks, sorted by their number of waiters. Locks are recognized by the znodes and keys that
/// the usual lock and election recipes create. Keys held by Consul sessions are listed too, but
/// their waiters are unknown.
pub fn locks(view: &StateView, scan: &EphemeralScan) -> Value {
    let mut top_locks = TopN::default();
    let mut add_queues = |kind: &'static str, queues: &LockQueues| {
        for (name, queue) in queues {
            top_locks.insert(
                queue.contender_count - 1,
                (kind, name.clone(), format!("{:x}", queue.holder)),
            );
        }
    };
    add_queues("znodes", &scan.queues);
    add_queues("keys", &key_lock_queues(&view.keys));
    for (lock_key, _) in
        view.catalog.table(TableId::SessionLocks).ascend(std::ops::Bound::Unbounded).take(ROWS_MAX)
    {
        let lock_key = lock_key.to_vec();
        if let Some((session, key)) = lock_key.split_first_chunk::<16>() {
            top_locks.insert(0, ("entries", key.to_vec(), format_uuid(session)));
        }
    }
    let to_row = |(waiter_count, (kind, name, holder)): (u64, (&str, Vec<u8>, String))| {
        let name = to_latin1(&name);
        json!({ "kind": kind, "name": name, "holder": holder, "waiting": waiter_count })
    };
    json!({ "rows": top_locks.into_rows().map(to_row).collect::<Vec<_>>() })
}

/// Finds etcd-style locks. Each contender creates the key `NAME/LEASE`, attached to that lease.
fn key_lock_queues(keys: &kv::ReadView) -> LockQueues {
    let mut queues = BTreeMap::new();
    let mut remaining_visits = VISITS_MAX;
    for (lease, _) in keys.leases() {
        let suffix = format!("/{lease:x}");
        for key in keys.lease_keys(lease).take(remaining_visits) {
            if let Some(name) = key.strip_suffix(suffix.as_bytes())
                && let Some(record) = keys.record(&key)
            {
                add_contender(&mut queues, name, record.create_revision, lease);
            }
            remaining_visits -= 1;
        }
        remaining_visits = remaining_visits.saturating_sub(1);
        if remaining_visits == 0 {
            break;
        }
    }
    queues
}

/// Lists the sessions or leases that hold or wait for the lock `target`, in order of arrival.
/// `is_key_lock` selects a lock made of etcd keys instead of znodes.
pub fn lock_queue(
    view: &StateView,
    PageQuery { target, .. }: &PageQuery,
    is_key_lock: bool,
) -> Value {
    let mut queue = Vec::new();
    let mut remaining_visits = VISITS_MAX;
    if is_key_lock {
        let prefix = [target, &b"/"[..]].concat();
        let params = RangeParams { revision: view.keys.revision(), ..RangeParams::default() };
        let mut resume_key = Some(prefix.clone());
        while let Some(start_key) =
            resume_key.filter(|key| remaining_visits > 0 && key.starts_with(&prefix))
        {
            resume_key =
                view.keys.scan((&start_key, b"\0"), &params, &mut remaining_visits, |record, _| {
                    let name = record.key.strip_prefix(&prefix[..]);
                    if record.lease != 0 && name == Some(format!("{:x}", record.lease).as_bytes()) {
                        queue.push((record.create_revision, record.lease));
                    }
                    name.is_some()
                });
        }
    } else {
        view.tree.children(target, b"", |name, node| {
            let path = [target, &b"/"[..], name].concat();
            if let (NodeKind::Ephemeral { session }, Some((_, sequence))) =
                (node.kind(), parse_lock_path(&path))
            {
                queue.push((sequence, session));
            }
            remaining_visits -= 1;
            remaining_visits > 0
        });
    }
    queue.sort_unstable();
    let queue_len = queue.len();
    let to_row =
        |(sequence, owner): (u64, u64)| json!({ "sequence": sequence, "id": format!("{owner:x}") });
    json!({ "rows": queue.into_iter().take(ROWS_MAX).map(to_row).collect::<Vec<_>>(), "all": queue_len })
}
