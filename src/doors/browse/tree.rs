//! Pages for a znode's details and for its children.

use quorate_base::date;
use quorate_realms::tree::acl::{entries, perm};
use quorate_realms::tree::jute::AclEntry;
use quorate_realms::tree::{Kind, Picture};
use serde_json::{Value, json};

use super::{ROWS, Wish, letters, page, value};

pub fn node(tree: &Picture, wish: &Wish) -> Option<Value> {
    let (node, list) = tree.node(&wish.at)?;
    let stat = node.stat();
    let zxid = |zxid: i64| format!("0x{zxid:x}");
    let date = |ms: i64| date::date(ms as u64);
    Some(json!({
        "kind": kind(node.kind()),
        "stat": [
            ["czxid", zxid(stat.czxid)], ["ctime", date(stat.ctime)],
            ["mzxid", zxid(stat.mzxid)], ["mtime", date(stat.mtime)],
            ["pzxid", zxid(stat.pzxid)], ["cversion", stat.cversion.to_string()],
            ["dataVersion", stat.version.to_string()], ["aclVersion", stat.aversion.to_string()],
            ["ephemeralOwner", format!("0x{:x}", stat.ephemeral_owner)],
            ["dataLength", stat.data_length.to_string()], ["numChildren", stat.num_children.to_string()],
        ],
        "acl": entries(list).map(allowed).collect::<Vec<_>>(),
        "value": node.data().map(value),
    }))
}

pub fn children(tree: &Picture, wish: &Wish) -> Option<Value> {
    tree.node(&wish.at)?;
    let (mut rows, mut last, mut more) = (Vec::new(), Vec::new(), false);
    tree.children(&wish.at, &wish.after, |name, node| {
        more = rows.len() == ROWS;
        if !more {
            rows.push(json!({
                "name": letters(name),
                "kind": kind(node.kind()),
                "children": node.children(),
                "length": node.data().map_or(0, <[u8]>::len),
            }));
            last = name.to_vec();
        }
        !more
    });
    Some(page(rows, &last, more))
}

fn kind(kind: Kind) -> String {
    match kind {
        Kind::Plain => "persistent".into(),
        Kind::Ephemeral { session } => format!("ephemeral, of session 0x{session:x}"),
        Kind::Container => "container".into(),
        Kind::Ttl { ms, .. } => format!("TTL of {ms} ms"),
    }
}

/// Formats an ACL entry. Omits the hash of a digest id, because it would allow offline password guessing.
fn allowed(entry: AclEntry<'_>) -> Value {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    let (scheme, mut id) = (text(entry.scheme), text(entry.id));
    if scheme == "digest" {
        id.truncate(id.find(':').unwrap_or(id.len()));
    }
    let perms =
        [(perm::CREATE, 'c'), (perm::DELETE, 'd'), (perm::READ, 'r'), (perm::WRITE, 'w'), (perm::ADMIN, 'a')];
    let perms: String =
        perms.iter().filter(|(perm, _)| entry.perms & perm != 0).map(|(_, sign)| sign).collect();
    json!({ "scheme": scheme, "id": id, "perms": perms })
}
