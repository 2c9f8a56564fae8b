//! Pages for sessions and for the waiters of a lock.

use quorate_api::browse::{ROWS_MAX, VISITS_MAX, queue_json};
use serde_json::{Value, json};

use super::ephemerals::{EphemeralScan, parse_lock_path};
use crate::realm::{NodeKind, ReadView};

/// Lists sessions, sorted by their number of ephemeral znodes. Sessions without ephemeral znodes
/// fill the rest of the page.
pub fn list(tree: &ReadView, scan: &EphemeralScan) -> Value {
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
    let rows: Vec<Value> = top_sessions.into_rows().filter_map(to_row).collect();
    json!({ "rows": rows, "all": session_count })
}

/// Lists the sessions that hold or wait for a lock.
pub fn lock_queue(tree: &ReadView, lock_path: &[u8]) -> Value {
    let mut contenders = Vec::new();
    let mut remaining_visits = VISITS_MAX;
    tree.children(lock_path, b"", |name, node| {
        let path = [lock_path, b"/", name].concat();
        if let NodeKind::Ephemeral { session } = node.kind()
            && let Some((_, sequence)) = parse_lock_path(&path)
        {
            contenders.push((sequence, session));
        }

        remaining_visits -= 1;
        remaining_visits > 0
    });
    queue_json(contenders)
}
