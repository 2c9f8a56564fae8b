//! Describes requests to the edge's accounts.

use quorate_api::accounts::{KeySpace, Label};
use quorate_api::door::Cx;
use quorate_kv::ops::{ArchivedOp, ArchivedQuery, ArchivedStep, ArchivedTxn, ArchivedWrite};

pub static KEYS: KeySpace = KeySpace { protocol: "native", kind: "key" };

#[inline]
pub fn begin_write(cx: &mut Cx<'_>, write: &ArchivedWrite) {
    match &write.ops[..] {
        [ArchivedOp::Put(put)] => cx.begin_point_request(|| KEYS.label("put", &put.key)),
        [op] => cx.begin_request(label(op, None)),
        [first_op, ..] => cx.begin_request(label(first_op, Some("write"))),
        [] => cx.begin_request(KEYS.label("write", b"")),
    }
}

#[inline]
pub fn begin_read(cx: &mut Cx<'_>, query: &ArchivedQuery) {
    let label = match query {
        ArchivedQuery::Range(range) if range.end.is_empty() => {
            return cx.begin_point_request(|| KEYS.label("get", &range.key));
        }
        ArchivedQuery::Range(range) => KEYS.label("range", &range.key),
        ArchivedQuery::HistoryQuery(history) => KEYS.label("history", &history.key),
        ArchivedQuery::Lease { .. } => KEYS.label("lease", b""),
        ArchivedQuery::Leases { .. } => KEYS.label("leases", b""),
        ArchivedQuery::Totals => KEYS.label("totals", b""),
    };
    cx.begin_request(label);
}

/// `operation` replaces the name of `op`.
fn label<'a>(op: &'a ArchivedOp, operation: Option<&'static str>) -> Label<'a> {
    let (name, key): (_, &[u8]) = match op {
        ArchivedOp::Put(put) => ("put", &put.key),
        ArchivedOp::Delete(delete) => ("delete", &delete.key),
        ArchivedOp::Txn(txn) => ("txn", first_key(txn).unwrap_or_default()),
        ArchivedOp::Grant(_) => ("grant", b""),
        ArchivedOp::Revoke { .. } => ("revoke", b""),
        ArchivedOp::Compact { .. } => ("compact", b""),
    };
    KEYS.label(operation.unwrap_or(name), key)
}

fn first_key(txn: &ArchivedTxn) -> Option<&[u8]> {
    let root = txn.nodes.first()?;
    if let Some(compare) = root.compares.first() {
        return Some(&compare.key);
    }

    match root.then.first()? {
        ArchivedStep::Put(put) => Some(&put.key),
        ArchivedStep::Delete(delete) => Some(&delete.key),
        ArchivedStep::Range(range) => Some(&range.key),
        ArchivedStep::Node(_) => None,
    }
}
