//! `GET /v1/snapshot`: writes a consistent copy of the catalog. A tar header precedes its file and
//! holds the file's size, so the archive takes two passes. The first pass measures the size, and
//! the second writes the data.

use std::ops::Bound;

use quorate_base::tar;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::acl_records;
use super::format::{AUTOPILOT, COORDINATES, INDEX, KEY, QUERY, REGISTRATION, SESSION};
use crate::codecs::msgpack::{put_json, put_list_header, put_map_header, put_number, put_raw};
use crate::codecs::parse_json;
use crate::door::cursor::{ArchiveCursor, StepLimit};
use crate::door::host::{display_address, member_uuid};
use crate::door::json::BODY_BYTE;
use crate::door::prelude::*;
use crate::door::records::{
    parse_fields, put_check, put_node, put_query, put_service, put_session,
};
use crate::door::schema::parse_duration;
use crate::realm::records::{Coordinate, Entry, Grant, Node, Query, Service, Session, StoredEntry};
use crate::realm::tables::TableId;
use crate::realm::{SERVER_SERVICE, format_uuid};

/// The records of one table.
#[derive(Clone, Copy)]
enum Section {
    Table(TableId),
    Keys,
}

/// The tables in the order in which Consul restores them. Each record precedes the records that
/// refer to it.
const TABLES: &[Section] = &[
    Section::Table(TableId::Nodes),
    Section::Table(TableId::Services),
    Section::Table(TableId::Checks),
    Section::Table(TableId::Coordinates),
    Section::Table(TableId::Sessions),
    Section::Keys,
    Section::Table(TableId::Queries),
    Section::Table(TableId::Grants),
];

/// The keys of Consul's `index` table, each with the topic whose index supplies the value.
const INDEXES: &[(&str, Topic)] = &[
    ("nodes", Topic::Nodes),
    ("services", Topic::Services),
    ("checks", Topic::Checks),
    ("sessions", Topic::Sessions),
    ("kvs", Topic::Keys),
    ("tombstones", Topic::Keys),
    ("coordinates", Topic::Coordinates),
    ("prepared-queries", Topic::Queries),
];

pub fn save(
    _: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    reply.set_index(state.index().max(1));
    reply.content_type = "application/x-gzip";
    let part_bytes = reply.part_bytes();
    Ok(reply.write_archive(|archive, out| archive.step(context, state, part_bytes, out))?)
}

impl ArchiveCursor {
    /// Does one turn's work. The first pass only measures `state.bin` and produces no output.
    /// Returns true when the archive is complete.
    fn step(
        &mut self,
        context: &Context<'_>,
        state: Reader<'_>,
        part_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, ReadError> {
        let mut part = Vec::new();
        let is_first = self.table_index == 0 && self.next_key.is_empty();
        if is_first && self.is_measured {
            self.put_meta(context, state, &mut part);
        }

        let start = part.len();
        if is_first {
            put_map_header(&mut part, 1);
            put_raw(&mut part, b"LastIndex");
            put_number(&mut part, state.index());
        }

        let is_last =
            self.put_records(state, StepLimit::new(state, start + part_bytes), &mut part)?;
        if !self.is_measured {
            self.state_bytes += part.len() as u64;
            if is_last {
                self.table_index = 0;
                self.next_key = Vec::new();
                self.is_measured = true;
            }
            return Ok(false);
        }

        self.hasher.update(&part[start..]);
        if is_last {
            part.resize(part.len() + tar::padding(self.state_bytes), 0);
            let checksum = self.hasher.clone().finish();
            self.checksums += &format!("{}  state.bin\n", hex::encode(checksum.as_ref()));
            put_file(&mut part, "SHA256SUMS", self.checksums.as_bytes());
            part.extend_from_slice(&tar::END_MARKER);
        }

        self.gzip.put(&mut self.compressor, &part, is_last, out, context.meter);
        Ok(is_last)
    }

    /// Writes `meta.json` and the tar header of `state.bin`.
    fn put_meta(&mut self, context: &Context<'_>, state: Reader<'_>, out: &mut Vec<u8>) {
        let cluster_view = context.cluster_view;
        let server_json = |member: &quorate_api::Member| {
            let id = member_uuid(cluster_view.cluster, member.node);
            json!({
                "Suffrage": u8::from(!member.is_voter),
                "ID": id,
                "Address": display_address(member),
            })
        };
        let servers: Vec<Value> = cluster_view.members.iter().map(server_json).collect();
        let meta = json!({
            "Version": 1,
            "ID": format!("{}-{}", cluster_view.epoch.0, state.index()),
            "Index": state.index(),
            "Term": cluster_view.epoch.0,
            "Peers": null,
            "Configuration": {"Servers": servers},
            "ConfigurationIndex": 1,
            "Size": self.state_bytes,
        });
        let meta = format!("{meta}\n");
        self.checksums =
            format!("{}  meta.json\n", hex::encode(digest(&SHA256, meta.as_bytes()).as_ref()));
        put_file(out, "meta.json", meta.as_bytes());
        tar::put_header(out, "state.bin", self.state_bytes);
    }

    /// Writes the next records. Returns true after the last one. An error leaves the cursor
    /// unchanged.
    fn put_records(
        &mut self,
        state: Reader<'_>,
        mut limit: StepLimit<'_>,
        out: &mut Vec<u8>,
    ) -> Result<bool, ReadError> {
        let mut last_node = LastNode::default();
        for (table_index, &section) in TABLES.iter().enumerate().skip(self.table_index) {
            let table = match section {
                Section::Table(table_id) => state.table(table_id).as_paged(),
                Section::Keys => state.keys(),
            };
            let start_key = if table_index == self.table_index { &self.next_key[..] } else { &[] };
            let mut records = table.ascend(Bound::Included(start_key), state.access())?;

            while let Some((key, record)) = records.try_next()? {
                let key = key.to_vec();
                if limit.is_reached(out.len()) {
                    self.table_index = table_index;
                    self.next_key = key;
                    return Ok(false);
                }

                let start = out.len();
                match section {
                    Section::Table(table_id) => {
                        put_record(out, state, table_id, &key, record, &mut last_node)?
                    }
                    Section::Keys => {
                        let entry = StoredEntry::open(record).unwrap_or_default();
                        put_key(out, &key, &state.load(&key, entry)?);
                    }
                }
                state.meter().charge_each(BODY_BYTE, out.len() - start);
            }
        }

        if let Some(autopilot) = state.autopilot_config() {
            let mut config = parse_fields(autopilot.body, state.meter())?;
            for name in ["LastContactThreshold", "ServerStabilizationTime"] {
                config.insert(
                    name.into(),
                    parse_duration(&config[name]).unwrap_or_default().0.into(),
                );
            }
            out.push(AUTOPILOT);
            put_json(out, &config.into());
        }

        for (name, topic) in INDEXES {
            out.push(INDEX);
            put_json(out, &json!({"Key": name, "Value": state.topic_index(*topic).max(1)}));
        }
        Ok(true)
    }
}

fn put_file(out: &mut Vec<u8>, name: &str, content: &[u8]) {
    tar::put_header(out, name, content.len() as u64);
    out.extend_from_slice(content);
    out.resize(out.len() + tar::padding(content.len() as u64), 0);
}

/// Parses the JSON that `write` produces.
fn to_json(meter: &Meter, write: impl FnOnce(&mut Vec<u8>)) -> Result<Value, Exhausted> {
    let mut out = Vec::new();
    write(&mut out);
    Ok(parse_json(&out, meter)?.unwrap_or_default())
}

/// Returns the JSON fields that describe a node in a registration record.
fn registration_fields(node: &Node<'_>, meter: &Meter) -> Result<Value, Exhausted> {
    let mut fields = to_json(meter, |out| put_node(out, node))?;
    fields["NodeMeta"] = fields["Meta"].take();
    Ok(fields)
}

/// The node of the latest service or check. Its record can be large, so it is read only once for
/// consecutive records.
#[derive(Default)]
struct LastNode {
    key: Vec<u8>,
    name: String,
}

impl LastNode {
    /// Returns the name of the node to which the service or check with this key belongs.
    fn name_for(&mut self, state: Reader<'_>, key: &[u8]) -> &str {
        let node_key = key.split(|byte| *byte == 0).next().unwrap_or_default();
        if self.key != node_key {
            let folded_name = std::str::from_utf8(node_key).unwrap_or_default();
            self.name = state.node_name(folded_name).unwrap_or_default().into();
            self.key = node_key.into();
        }
        &self.name
    }
}

/// Returns the fields with which a registration refers to a node that has been restored already.
fn node_reference(name: &str) -> Value {
    json!({"Node": name, "SkipNodeUpdate": true})
}

fn put_record(
    out: &mut Vec<u8>,
    state: Reader<'_>,
    table: TableId,
    key: &[u8],
    record: &[u8],
    last_node: &mut LastNode,
) -> Result<(), ReadError> {
    let meter = state.meter();

    let (kind, value) = match table {
        TableId::Grants => {
            return acl_records::export(out, state, key, &Grant::open(record).unwrap_or_default());
        }
        TableId::Nodes => {
            (REGISTRATION, registration_fields(&Node::open(record).unwrap_or_default(), meter)?)
        }
        TableId::Services => {
            let node = last_node.name_for(state, key);
            let service = Service::open(record).unwrap_or_default();

            // Our restore writes the node of a former server again, from this record.
            let mut fields = if service.id == SERVER_SERVICE {
                registration_fields(&state.node(node).unwrap_or_default(), meter)?
            } else {
                node_reference(node)
            };
            fields["Service"] = to_json(meter, |out| put_service(out, &service))?;
            (REGISTRATION, fields)
        }
        TableId::Checks => {
            let node = last_node.name_for(state, key);
            let check = state.open_check(key, record).unwrap_or_default();

            // Consul's restore copies the name and the tags from the check's service.
            let service = Service::default();
            let mut fields = node_reference(node);
            fields["Check"] = to_json(meter, |out| put_check(out, node, &check, &service))?;
            convert_durations(&mut fields["Check"]);
            (REGISTRATION, fields)
        }
        TableId::Coordinates => {
            let coordinate = Coordinate::open(record).unwrap_or_default();
            let mut fields = parse_fields(coordinate.body, meter)?;
            fields.insert("Node".into(), coordinate.node.into());
            out.push(COORDINATES);
            put_list_header(out, 1);
            put_json(out, &fields.into());
            return Ok(());
        }
        TableId::Sessions => {
            let id = key.try_into().unwrap_or(&[0; 16]);
            let session = Session::open(record).unwrap_or_default();
            (SESSION, to_json(meter, |out| put_session(out, id, &session))?)
        }
        _ => {
            let id = key.try_into().unwrap_or(&[0; 16]);
            let query = Query::open(record).unwrap_or_default();
            (QUERY, to_json(meter, |out| put_query(out, id, &query))?)
        }
    };

    out.push(kind);
    put_json(out, &value);
    Ok(())
}

/// Rewrites the durations in a check's definition as nanoseconds, which is how Consul stores them.
fn convert_durations(check: &mut Value) {
    if let Some(definition) = check["Definition"].as_object_mut() {
        for name in ["Interval", "Timeout", "DeregisterCriticalServiceAfter", "TTL"] {
            definition
                .entry(name)
                .and_modify(|text| *text = parse_duration(text).unwrap_or_default().0.into());
        }
    }
}

/// Writes a key-value entry as MessagePack. Other records are converted through JSON, but JSON
/// cannot hold an entry's arbitrary bytes.
fn put_key(out: &mut Vec<u8>, key: &[u8], entry: &Entry<'_>) {
    out.push(KEY);
    put_map_header(out, 7);
    let session = entry.session.as_ref().map(format_uuid).unwrap_or_default();
    for (name, bytes) in
        [(&b"Key"[..], key), (b"Value", entry.value), (b"Session", session.as_bytes())]
    {
        put_raw(out, name);
        match bytes {
            [] => out.push(0xc0), // MessagePack's nil.
            bytes => put_raw(out, bytes),
        }
    }
    for (name, number) in [
        (&b"LockIndex"[..], entry.lock_index),
        (b"Flags", entry.flags),
        (b"CreateIndex", entry.create),
        (b"ModifyIndex", entry.modify),
    ] {
        put_raw(out, name);
        put_number(out, number);
    }
}
