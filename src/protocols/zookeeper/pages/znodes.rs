//! Pages for a znode's details and for its children.

use std::ops::ControlFlow;

use quorate_api::Meter;
use quorate_api::browse::{PageQuery, PageResult, PageSize, page_json, to_latin1, value_json};
use quorate_observe::date;
use serde_json::{Value, json};

use crate::realm::acl::{describe_entry, entries};
use crate::realm::jute::AclEntry;
use crate::realm::{NodeKind, ReadView};

pub fn node(tree: &ReadView, query: &PageQuery, meter: &Meter) -> PageResult {
    let Some(node) = tree.node(&query.target, meter)? else { return Ok(None) };
    let data = tree.data(&query.target, node, meter)?;
    let stat = node.stat();
    let zxid = |zxid: i64| format!("0x{zxid:x}");
    let date = |ms: i64| date::format(ms as u64);

    Ok(Some(json!({
        "kind": kind_name(node.kind()),
        "stat": [
            ["czxid", zxid(stat.czxid)], ["ctime", date(stat.ctime)],
            ["mzxid", zxid(stat.mzxid)], ["mtime", date(stat.mtime)],
            ["pzxid", zxid(stat.pzxid)], ["cversion", stat.cversion.to_string()],
            ["dataVersion", stat.version.to_string()], ["aclVersion", stat.aversion.to_string()],
            ["ephemeralOwner", format!("0x{:x}", stat.ephemeral_owner)],
            ["dataLength", stat.data_length.to_string()],
            ["numChildren", stat.num_children.to_string()],
        ],
        "acl": entries(tree.acl(node, meter)).map(acl_entry_json).collect::<Vec<_>>(),
        "value": data.map(value_json),
    })))
}

pub fn children(tree: &ReadView, query: &PageQuery, meter: &Meter) -> PageResult {
    if tree.node(&query.target, meter)?.is_none() {
        return Ok(None);
    }

    let mut rows = Vec::new();
    let mut size = PageSize::default();
    let mut last_name = Vec::new();
    let mut has_more = false;
    tree.children(&query.target, &query.after, meter, |name, node| {
        has_more = size.is_full();
        if has_more {
            return ControlFlow::Break(());
        }

        size.add_row(name);
        rows.push(json!({
            "name": to_latin1(name),
            "kind": kind_name(node.kind()),
            "children": node.children(),
            "length": node.data_len(),
        }));
        last_name = name.to_vec();
        ControlFlow::Continue(())
    })?;

    Ok(Some(page_json(rows, &last_name, has_more)))
}

fn kind_name(kind: NodeKind) -> String {
    match kind {
        NodeKind::Persistent => "persistent".into(),
        NodeKind::Ephemeral { session } => format!("ephemeral, of session 0x{session:x}"),
        NodeKind::Container => "container".into(),
        NodeKind::Ttl { ttl_ms, .. } => format!("TTL of {ttl_ms} ms"),
    }
}

fn acl_entry_json(entry: AclEntry<'_>) -> Value {
    let [scheme, id, perms] = describe_entry(entry);
    json!({ "scheme": scheme, "id": id, "perms": perms })
}
