//! Encodes the JSON responses of the v2 API.

use std::fmt::Write;

use quorate_api::door::ClusterView;
use quorate_api::{Exhausted, Meter, Rate};
use quorate_codecs::etcd;
use quorate_frames::reply::{Reply, Status};
use quorate_observe::date;
use serde_json::{Value, json};

use crate::door::codec::cluster;
use crate::v2::ActionCounts;
use crate::v2::ops::{ACTIONS, Action, Event, Node, NodeKind, reply_flag, strip_ancestor};

/// The error codes of the v2 API.
pub mod code {
    pub const KEY_NOT_FOUND: u16 = 100;
    pub const TEST_FAILED: u16 = 101;
    pub const NOT_FILE: u16 = 102;
    pub const NOT_DIR: u16 = 104;
    pub const NODE_EXIST: u16 = 105;
    pub const ROOT_READ_ONLY: u16 = 107;
    pub const DIR_NOT_EMPTY: u16 = 108;
    pub const PREV_VALUE_REQUIRED: u16 = 201;
    pub const TTL_NAN: u16 = 202;
    pub const INDEX_NAN: u16 = 203;
    pub const INVALID_FIELD: u16 = 209;
    pub const INVALID_FORM: u16 = 210;
    pub const REFRESH_VALUE: u16 = 211;
    pub const REFRESH_TTL_REQUIRED: u16 = 212;
    pub const RAFT_INTERNAL: u16 = 300;
    pub const EVENT_INDEX_CLEARED: u16 = 401;
}

/// A v2 error.
#[derive(Debug, PartialEq, Eq)]
pub struct V2Error {
    pub code: u16,
    pub cause: String,
    pub index: u64,
}

impl From<Exhausted> for V2Error {
    fn from(error: Exhausted) -> V2Error {
        V2Error::new(code::RAFT_INTERNAL, error.to_string())
    }
}

impl V2Error {
    /// Creates an error that the door has detected without asking the realm. Such an error reports
    /// the index 0.
    pub fn new(code: u16, cause: impl Into<String>) -> V2Error {
        V2Error { code, cause: cause.into(), index: 0 }
    }

    pub fn http_status(&self) -> u16 {
        match self.code {
            code::KEY_NOT_FOUND => 404,
            code::TEST_FAILED | code::NODE_EXIST => 412,
            code::NOT_FILE | code::DIR_NOT_EMPTY => 403,
            code::RAFT_INTERNAL => 500,
            _ => 400,
        }
    }

    pub fn to_json(&self) -> String {
        let message = match self.code {
            code::KEY_NOT_FOUND => "Key not found",
            code::TEST_FAILED => "Compare failed",
            code::NOT_FILE => "Not a file",
            code::NOT_DIR => "Not a directory",
            code::NODE_EXIST => "Key already exists",
            code::ROOT_READ_ONLY => "Root is read only",
            code::DIR_NOT_EMPTY => "Directory not empty",
            code::PREV_VALUE_REQUIRED => "PrevValue is Required in POST form",
            code::TTL_NAN => "The given TTL in POST form is not a number",
            code::INDEX_NAN => "The given index in POST form is not a number",
            code::INVALID_FIELD => "Invalid field",
            code::INVALID_FORM => "Invalid POST form",
            code::REFRESH_VALUE => "Value provided on refresh",
            code::REFRESH_TTL_REQUIRED => "A TTL must be provided on refresh",
            code::EVENT_INDEX_CLEARED => "The event in requested index is outdated and cleared",
            _ => "Raft Internal Error",
        };
        let mut body = json!({ "errorCode": self.code, "message": message, "index": self.index });
        if !self.cause.is_empty() {
            body["cause"] = json!(self.cause);
        }
        format!("{body}\n")
    }
}

/// The realm's reply to a key request, with its event in JSON.
pub enum KeyReply {
    /// The realm has not executed the request.
    Rejected(Status),
    Error(V2Error),
    NeedsClock,
    /// `event` is `None` if a watch has no event yet.
    Done {
        index: u64,
        event: Option<EncodedEvent>,
    },
}

pub struct EncodedEvent {
    pub index: u64,
    pub is_creation: bool,
    pub text: String,
}

impl KeyReply {
    /// If `omits_node` is true, the event of a set, create, update or swap has no `node` and no
    /// `prevNode`.
    pub fn convert(bytes: &[u8], omits_node: bool, meter: &Meter) -> Result<KeyReply, Exhausted> {
        let reply = match Reply::decode(&mut &bytes[..]) {
            Some(reply) if reply.status == Status::Ok => reply,
            Some(reply) => return Ok(KeyReply::Rejected(reply.status)),
            None => return Ok(KeyReply::Rejected(Status::Malformed)),
        };
        let index = reply.revision;

        if reply.flags & reply_flag::ERROR != 0 {
            let (code, cause) = reply.body.split_first_chunk().unwrap_or((&[0, 0], &[]));
            let cause = String::from_utf8_lossy(cause).into_owned();
            meter.charge_each(Rate::ENCODE, cause.len());
            charge_escapes(cause.as_bytes(), meter)?;
            return Ok(KeyReply::Error(V2Error { code: u16::from_le_bytes(*code), cause, index }));
        }
        if reply.flags & reply_flag::NEEDS_CLOCK != 0 {
            return Ok(KeyReply::NeedsClock);
        }

        let Some(event) = Event::decode(reply.body) else {
            return Ok(KeyReply::Done { index, event: None });
        };
        meter.try_charge_each(Rate::ENCODE, bytes.len())?;
        let text = encode_event(&event, omits_node, meter)?;
        let event = EncodedEvent { index: event.index(), is_creation: event.is_creation(), text };
        Ok(KeyReply::Done { index, event: Some(event) })
    }
}

fn encode_event(event: &Event<'_>, omits_node: bool, meter: &Meter) -> Result<String, Exhausted> {
    let name = ACTIONS[event.action as usize].1;
    let is_write = matches!(
        event.action,
        Action::Set | Action::Create | Action::Update | Action::CompareAndSwap
    );
    let mut out = format!("{{\"action\":\"{name}\"");
    if event.action == Action::Get {
        out.push_str(",\"node\":");
        write_tree(&mut out, event, meter)?;
    } else if !(is_write && omits_node) {
        for ((path, node), name) in event.nodes().zip(["node", "prevNode"]) {
            let _ = write!(out, ",\"{name}\":");
            write_node(&mut out, path, &node, event.now, meter)?;
            out.push('}');
        }
    }
    out.push_str("}\n");
    Ok(out)
}

/// Encodes a node with its descendants. The event lists the nodes in preorder.
fn write_tree(out: &mut String, event: &Event<'_>, meter: &Meter) -> Result<(), Exhausted> {
    // The path of each node whose JSON object is still open, and whether a child of that node has
    // been written.
    let mut open_dirs: Vec<(&[u8], bool)> = Vec::new();
    let close_dir =
        |out: &mut String, has_nodes: bool| out.push_str(if has_nodes { "]}" } else { "}" });
    for (path, node) in event.nodes() {
        while let Some((_, has_nodes)) =
            open_dirs.pop_if(|(ancestor, _)| strip_ancestor(path, ancestor).is_none())
        {
            close_dir(out, has_nodes);
        }
        if let Some((_, has_nodes)) = open_dirs.last_mut() {
            out.push_str(if std::mem::replace(has_nodes, true) { "," } else { ",\"nodes\":[" });
        }
        write_node(out, path, &node, event.now, meter)?;
        open_dirs.push((path, false));
    }
    while let Some((_, has_nodes)) = open_dirs.pop() {
        close_dir(out, has_nodes);
    }
    Ok(())
}

/// Appends a node as a JSON object without the closing brace. `now` is the time from which the
/// remaining TTL is computed.
fn write_node(
    out: &mut String,
    path: &[u8],
    node: &Node<'_>,
    now: u64,
    meter: &Meter,
) -> Result<(), Exhausted> {
    charge_escapes(node.value, meter)?;
    let start = out.len();
    write_fields(out, path, node, now);

    meter.reserve(out.len() - start)?;
    meter.try_charge(Rate::RECORD.cost(2) + Rate::TRANSFER.cost(out.len() - start))
}

/// Charges the five bytes that JSON adds to each control character.
fn charge_escapes(text: &[u8], meter: &Meter) -> Result<(), Exhausted> {
    let control_count = text.iter().filter(|byte| **byte < b' ').count();
    meter.try_charge_each(Rate::ENCODE, 5 * control_count)
}

fn write_fields(out: &mut String, path: &[u8], node: &Node<'_>, now: u64) {
    let quote = |bytes: &[u8]| Value::from(String::from_utf8_lossy(bytes)).to_string();
    if path.is_empty() {
        return out.push_str("{\"dir\":true"); // The root has no key and no indexes.
    }
    let _ = write!(
        out,
        "{{\"modifiedIndex\":{},\"createdIndex\":{}",
        node.modified_index, node.created_index
    );
    let _ = write!(out, ",\"key\":{}", quote(path));
    match node.kind {
        NodeKind::File => _ = write!(out, ",\"value\":{}", quote(node.value)),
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
    let to_json = |member: etcd::Member| {
        json!({
            "id": format!("{:x}", member.id),
            "name": member.name,
            "peerURLs": member.peer_urls,
            "clientURLs": member.client_urls,
        })
    };
    cluster::members(cluster_view, scheme, announcements).into_iter().map(to_json).collect()
}

/// The body of `/v2/stats/store`.
pub fn store_stats(counts: &ActionCounts, watcher_count: usize) -> Value {
    let mut body =
        json!({ "watchers": watcher_count, "expireCount": counts[Action::Expire as usize][0] });
    for ((_, name), [success_count, failure_count]) in ACTIONS.iter().zip(counts).take(7) {
        let name =
            if matches!(*name, "get" | "set") { format!("{name}s") } else { (*name).to_owned() };
        body[format!("{name}Success")] = json!(success_count);
        body[format!("{name}Fail")] = json!(failure_count);
    }
    body
}
