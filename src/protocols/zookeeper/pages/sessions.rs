//! Pages for sessions and for the waiters of a lock.

use std::ops::ControlFlow;

use quorate_api::browse::{ROWS_MAX, VISITS_MAX, queue_json};
use quorate_api::{Meter, ReadError};
use serde_json::{Value, json};

use super::ephemerals::{EphemeralScan, parse_lock_path};
use crate::realm::{NodeKind, ReadView};

/// Lists sessions, sorted by their number of ephemeral znodes. Sessions without ephemeral znodes
/// fill the rest of the page.
pub fn list(tree: &ReadView, scan: &EphemeralScan, meter: &Meter) -> Result<Value, ReadError> {
    let ids = tree.session_ids(ROWS_MAX, meter)?;
    let mut top_sessions = scan.sessions.clone();
    let owners: Vec<u64> = scan.sessions.clone().into_rows().map(|(_, id)| id).collect();
    ids.into_iter().filter(|id| !owners.contains(id)).for_each(|id| top_sessions.insert(0, id));

    let to_row = |(ephemerals, id): (u64, u64)| {
        let session = tree.session(id, meter)?; // The session may have ended since the scan.
        Some(json!({
            "id": format!("{id:x}"),
            "ephemerals": ephemerals,
            "timeout_ms": session.timeout_ms,
            "node": session.owner.node().0,
        }))
    };
    let rows: Vec<Value> = top_sessions.into_rows().filter_map(to_row).collect();
    Ok(json!({ "rows": rows, "all": tree.session_count() }))
}

/// Lists the sessions that hold or wait for a lock.
pub fn lock_queue(tree: &ReadView, lock_path: &[u8], meter: &Meter) -> Result<Value, ReadError> {
    let mut contenders = Vec::new();
    let mut remaining_visits = VISITS_MAX;
    tree.children(lock_path, b"", meter, |name, node| {
        let path = [lock_path, b"/", name].concat();
        if let NodeKind::Ephemeral { session } = node.kind()
            && let Some((_, sequence)) = parse_lock_path(&path)
        {
            contenders.push((sequence, session));
        }

        remaining_visits -= 1;
        if remaining_visits > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(queue_json(contenders))
}
