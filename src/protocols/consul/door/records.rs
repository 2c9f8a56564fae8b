//! Writes the catalog's records as the JSON objects of Consul's API.

use quorate_base::meter::{Exhausted, Meter};
use serde_json::{Map, Value};

use crate::codecs::parse_json;
use crate::door::json::{JsonObject, ObjectWriter, put_base64, put_decimal, put_text, put_value};
use crate::realm::records::{CRITICAL, Check, Entry, Id, Node, Query, Service, Session};
use crate::realm::{SERF_CHECK_ID, format_uuid};

/// Shown in place of a secret to callers who may not write ACLs.
pub const REDACTED: &str = "<hidden>";
/// The output of `serfHealth` for a host that does not respond.
pub const UNREACHABLE_OUTPUT: &str = "Agent not live or unreachable";

pub fn put_entry(out: &mut Vec<u8>, key: &[u8], entry: &Entry<'_>) {
    // Key reads are a hot path, so this function bypasses `ObjectWriter`.
    out.extend_from_slice(b"{\"LockIndex\":");
    put_decimal(out, entry.lock_index);
    out.extend_from_slice(b",\"Key\":");
    put_text(out, &String::from_utf8_lossy(key));
    out.extend_from_slice(b",\"Flags\":");
    put_decimal(out, entry.flags);
    out.extend_from_slice(b",\"Value\":");
    match entry.value {
        [] => out.extend_from_slice(b"null"),
        value => put_base64(out, value),
    }
    if let Some(session) = &entry.session {
        out.extend_from_slice(b",\"Session\":");
        put_text(out, &format_uuid(session));
    }
    out.extend_from_slice(b",\"CreateIndex\":");
    put_decimal(out, entry.create);
    out.extend_from_slice(b",\"ModifyIndex\":");
    put_decimal(out, entry.modify);
    out.push(b'}');
}

pub fn put_node(out: &mut Vec<u8>, node: &Node<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", node.id);
    object.text("Node", node.name);
    object.text("Address", node.address);
    object.raw_fields(node.body);
    object.end_with_indexes(node.create, node.modify);
}

pub fn put_service(out: &mut Vec<u8>, service: &Service<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", service.id);
    object.text("Service", service.name);
    object.raw("Tags", service.tags);
    object.raw_fields(service.body);
    object.end_with_indexes(service.create, service.modify);
}

/// Writes a check as JSON. `service` is the check's service, or the default value for a node check.
pub fn put_check(out: &mut Vec<u8>, node: &str, check: &Check<'_>, service: &Service<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("Node", node);
    object.text("CheckID", check.id);
    object.text("Status", check.status);
    let is_dead_agent = check.id == SERF_CHECK_ID && check.ttl > 0 && check.status == CRITICAL;
    object.text("Output", if is_dead_agent { UNREACHABLE_OUTPUT } else { check.output });
    object.text("ServiceID", check.service);
    object.text("ServiceName", service.name);
    object.raw("ServiceTags", if service.tags.is_empty() { "[]" } else { service.tags });
    object.raw_fields(check.body);
    object.end_with_indexes(check.create, check.modify);
}

pub fn put_session(out: &mut Vec<u8>, id: &[u8; 16], session: &Session<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", &format_uuid(id));
    object.text("Node", session.node);
    object.raw_fields(session.body);
    object.end_with_indexes(session.create, session.modify);
}

/// Parses a record's `body`, which holds the fields of a JSON object without the enclosing braces.
pub fn parse_fields(body: &str, meter: &Meter) -> Result<JsonObject, Exhausted> {
    Ok(parse_json(format!("{{{body}}}").as_bytes(), meter)?.unwrap_or_default())
}

pub fn parse_tags(service: &Service<'_>, meter: &Meter) -> Result<Vec<String>, Exhausted> {
    Ok(parse_json(service.tags.as_bytes(), meter)?.unwrap_or_default())
}

/// Writes a node and one of its services as one flat object, for `/v1/catalog/service/`.
pub fn put_instance(
    out: &mut Vec<u8>,
    node: &Node<'_>,
    service: &Service<'_>,
    meter: &Meter,
) -> Result<(), Exhausted> {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", node.id);
    object.text("Node", node.name);
    object.text("Address", node.address);

    for (name, value) in parse_fields(node.body, meter)? {
        put_value(object.field(if name == "Meta" { "NodeMeta" } else { &name }), &value);
    }

    object.text("ServiceID", service.id);
    object.text("ServiceName", service.name);
    object.raw("ServiceTags", service.tags);
    let mut service_fields = parse_fields(service.body, meter)?;
    // This endpoint always includes these fields, and shows missing metadata as an empty object.
    let defaults = [
        ("Kind", "".into()),
        ("Port", 0.into()),
        ("SocketPath", "".into()),
        ("Meta", Map::new().into()),
    ];

    for (name, default) in defaults {
        let value = service_fields.entry(name).or_insert(Value::Null);
        if value.is_null() {
            *value = default;
        }
    }
    service_fields.remove("PeerName");
    for (name, value) in service_fields {
        put_value(object.field(&format!("Service{name}")), &value);
    }

    object.end_with_indexes(service.create, service.modify);
    Ok(())
}

pub fn put_query(out: &mut Vec<u8>, id: &Id, query: &Query<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", &format_uuid(id));
    object.text("Name", query.name);
    object.raw_fields(query.body);
    object.end_with_indexes(query.create, query.modify);
}

/// Parses a UUID. Returns `None` if it is malformed.
pub fn parse_uuid(text: &str) -> Option<Id> {
    let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b'-').collect();
    let mut id = [0; 16];
    if text.len() != 36 || digits.len() != 32 {
        return None;
    }
    hex::decode_to_slice(digits, &mut id).ok()?;
    Some(id)
}
