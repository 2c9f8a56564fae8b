//! Encodes the JSON responses of the v2 API.

use std::fmt::Write;

use quorate_door::ClusterView;
use quorate_realms::v2::ActionCounts;
use quorate_realms::v2::ops::{ACTIONS, Action, Event, Node, NodeKind, strip_ancestor};
use quorate_wire::{date, etcd};
use serde_json::{Value, json};

use crate::codec::cluster;

/// A v2 error.
#[derive(Debug, PartialEq, Eq)]
pub struct V2Error {
    pub code: u16,
    pub cause: String,
    pub index: u64,
}

impl V2Error {
    /// An error that the door detects itself, and which therefore has no index.
    pub fn new(code: u16, cause: impl Into<String>) -> V2Error {
        V2Error { code, cause: cause.into(), index: 0 }
    }

    pub fn http_status(&self) -> u16 {
        match self.code {
            100 => 404,
            101 | 105 => 412,
            102 | 108 => 403,
            110 => 401,
            300 | 301 => 500,
            _ => 400,
        }
    }

    pub fn to_json(&self) -> String {
        let message = match self.code {
            100 => "Key not found",
            101 => "Compare failed",
            102 => "Not a file",
            104 => "Not a directory",
            105 => "Key already exists",
            107 => "Root is read only",
            108 => "Directory not empty",
            201 => "PrevValue is Required in POST form",
            202 => "The given TTL in POST form is not a number",
            203 => "The given index in POST form is not a number",
            209 => "Invalid field",
            210 => "Invalid POST form",
            211 => "Value provided on refresh",
            212 => "A TTL must be provided on refresh",
            401 => "The event in requested index is outdated and cleared",
            _ => "Raft Internal Error",
        };
        let mut body = json!({ "errorCode": self.code, "message": message, "index": self.index });
        if !self.cause.is_empty() {
            body["cause"] = json!(self.cause);
        }
        format!("{body}\n")
    }
}

/// Encodes an event. With `omits_node`, the event of a write omits its nodes.
pub fn encode_event(event: &Event<'_>, omits_node: bool) -> String {
    let name = ACTIONS[event.action as usize].1;
    let is_write = matches!(event.action, Action::Set | Action::Create | Action::Update | Action::CompareAndSwap);
    let mut out = format!("{{\"action\":\"{name}\"");
    if event.action == Action::Get {
        out.push_str(",\"node\":");
        write_tree(&mut out, event);
    } else if !(is_write && omits_node) {
        for ((path, node), name) in event.nodes().zip(["node", "prevNode"]) {
            let _ = write!(out, ",\"{name}\":");
            write_node(&mut out, path, &node, event.now);
            out.push('}');
        }
    }
    out.push_str("}\n");
    out
}

/// Encodes a node with its descendants. The event lists them in preorder.
fn write_tree(out: &mut String, event: &Event<'_>) {
    // The directories whose JSON is still open, and whether each has children.
    let mut open_dirs: Vec<(&[u8], bool)> = Vec::new();
    let close = |out: &mut String, has_nodes: bool| out.push_str(if has_nodes { "]}" } else { "}" });
    for (path, node) in event.nodes() {
        while let Some((_, has_nodes)) = open_dirs.pop_if(|(ancestor, _)| strip_ancestor(path, ancestor).is_none()) {
            close(out, has_nodes);
        }
        if let Some((_, has_nodes)) = open_dirs.last_mut() {
            out.push_str(if std::mem::replace(has_nodes, true) { "," } else { ",\"nodes\":[" });
        }
        write_node(out, path, &node, event.now);
        open_dirs.push((path, false));
    }
    while let Some((_, has_nodes)) = open_dirs.pop() {
        close(out, has_nodes);
    }
}

/// Encodes a node without its closing brace.
fn write_node(out: &mut String, path: &[u8], node: &Node<'_>, now: u64) {
    let quoted = |bytes: &[u8]| Value::from(String::from_utf8_lossy(bytes)).to_string();
    if path.is_empty() {
        return out.push_str("{\"dir\":true"); // The root has no key and no indexes.
    }
    let _ = write!(out, "{{\"modifiedIndex\":{},\"createdIndex\":{}", node.modified_index, node.created_index);
    let _ = write!(out, ",\"key\":{}", quoted(path));
    match node.kind {
        NodeKind::File => _ = write!(out, ",\"value\":{}", quoted(node.value)),
        NodeKind::Dir => out.push_str(",\"dir\":true"),
        NodeKind::Deleted => {}
    }
    if node.expires_at > 0 {
        let ttl_s = node.expires_at.saturating_sub(now).div_ceil(1_000_000_000);
        let _ = write!(out, ",\"expiration\":\"{}\"", date::format(node.expires_ms));
        if ttl_s > 0 {
            let _ = write!(out, ",\"ttl\":{ttl_s}");
        }
    }
}

pub fn members(cluster_view: &ClusterView, scheme: &str, announcements: &[u8]) -> Vec<Value> {
    let to_json = |etcd::Member { id, name, peer_urls, client_urls, .. }| json!({ "id": format!("{id:x}"), "name": name, "peerURLs": peer_urls, "clientURLs": client_urls });
    cluster::members(cluster_view, scheme, announcements).into_iter().map(to_json).collect()
}

/// The body of `/v2/stats/store`.
pub fn store_stats(counts: &ActionCounts, watchers: usize) -> Value {
    let mut body = json!({ "watchers": watchers, "expireCount": counts[Action::Expire as usize][0] });
    for ((_, name), [succeeded, failed]) in ACTIONS.iter().zip(counts).take(7) {
        let name = if matches!(*name, "get" | "set") { format!("{name}s") } else { (*name).to_owned() };
        body[format!("{name}Success")] = json!(succeeded);
        body[format!("{name}Fail")] = json!(failed);
    }
    body
}
