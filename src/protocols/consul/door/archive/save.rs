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
use crate::door::cursor::ArchiveCursor;
use crate::door::host::{display_address, member_uuid};
use crate::door::prelude::*;
use crate::door::records::{
    parse_fields, put_check, put_node, put_query, put_service, put_session,
};
use crate::door::schema::parse_duration;
use crate::realm::format_uuid;
use crate::realm::records::{Check, Coordinate, Entry, Grant, Node, Query, Service, Session};
use crate::realm::tables::TableId;

/// The maximum number of records written in one turn.
const RECORDS_PER_TURN: usize = 250;
/// A turn ends once it has written this many bytes of records.
const BYTES_PER_TURN: usize = 64 << 10;

/// The tables in the order in which Consul restores them. Each record precedes the records that
/// refer to it.
const TABLES: &[TableId] = &[
    TableId::Nodes,
    TableId::Services,
    TableId::Checks,
    TableId::Coordinates,
    TableId::Sessions,
    TableId::Keys,
    TableId::Queries,
    TableId::Grants,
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

pub fn save(_: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    reply.set_index(state.index().max(1));
    reply.content_type = "application/x-gzip";
    Ok(reply.write_archive(|archive, out| archive.step(context, state, out)))
}

impl ArchiveCursor {
    /// Does one turn's work. The first pass only measures `state.bin` and produces no output.
    /// Returns true when the archive is complete.
    fn step(&mut self, context: &Context<'_>, state: &State, out: &mut Vec<u8>) -> bool {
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

        let is_last = self.put_records(state, &mut part);
        if !self.is_measured {
            self.state_bytes += part.len() as u64;
            if is_last {
                self.table_index = 0;
                self.next_key = Vec::new();
                self.is_measured = true;
            }
            return false;
        }

        self.hasher.update(&part[start..]);
        if is_last {
            part.resize(part.len() + tar::padding(self.state_bytes), 0);
            let checksum = self.hasher.clone().finish();
            self.checksums += &format!("{}  state.bin\n", hex::encode(checksum.as_ref()));
            put_file(&mut part, "SHA256SUMS", self.checksums.as_bytes());
            part.extend_from_slice(&tar::END_MARKER);
        }

        self.gzip.put(&mut self.compressor, &part, is_last, out);
        is_last
    }

    /// Writes `meta.json` and the tar header of `state.bin`.
    fn put_meta(&mut self, context: &Context<'_>, state: &State, out: &mut Vec<u8>) {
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

    fn put_records(&mut self, state: &State, out: &mut Vec<u8>) -> bool {
        let mut remaining_records = RECORDS_PER_TURN;
        let start = out.len();
        while let Some(table) = TABLES.get(self.table_index) {
            for (key, record) in state.table(*table).ascend(Bound::Included(&self.next_key)) {
                if remaining_records == 0 || out.len() - start >= BYTES_PER_TURN {
                    self.next_key = key.to_vec();
                    return false;
                }
                remaining_records -= 1;
                put_record(out, state, *table, &key.to_vec(), record);
            }
            self.table_index += 1;
            self.next_key = Vec::new();
        }

        if let Some(autopilot) = state.autopilot_config() {
            let mut config = parse_fields(autopilot.body);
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
        true
    }
}

fn put_file(out: &mut Vec<u8>, name: &str, content: &[u8]) {
    tar::put_header(out, name, content.len() as u64);
    out.extend_from_slice(content);
    out.resize(out.len() + tar::padding(content.len() as u64), 0);
}

/// Parses the JSON that `write` produces.
fn to_json(write: impl FnOnce(&mut Vec<u8>)) -> Value {
    let mut out = Vec::new();
    write(&mut out);
    serde_json::from_slice(&out).unwrap_or_default()
}

/// Returns the JSON fields that describe a node in a registration record.
fn registration_fields(node: &Node<'_>) -> Value {
    let mut fields = to_json(|out| put_node(out, node));
    fields["NodeMeta"] = fields["Meta"].take();
    fields
}

fn put_record(out: &mut Vec<u8>, state: &State, table: TableId, key: &[u8], record: &[u8]) {
    let node = || {
        let name = key.split(|byte| *byte == 0).next().unwrap_or_default();
        state.node(std::str::from_utf8(name).unwrap_or_default()).unwrap_or_default()
    };

    let (kind, value) = match table {
        TableId::Keys => return put_key(out, key, &Entry::open(record).unwrap_or_default()),
        TableId::Grants => {
            return acl_records::export(out, state, key, &Grant::open(record).unwrap_or_default());
        }
        TableId::Nodes => {
            (REGISTRATION, registration_fields(&Node::open(record).unwrap_or_default()))
        }
        TableId::Services => {
            let mut fields = registration_fields(&node());
            let service = Service::open(record).unwrap_or_default();
            fields["Service"] = to_json(|out| put_service(out, &service));
            (REGISTRATION, fields)
        }
        TableId::Checks => {
            let node = node();
            let mut fields = registration_fields(&node);
            let check = Check::open(record).unwrap_or_default();
            let service = state.service(node.name, check.service).unwrap_or_default();
            fields["Check"] = to_json(|out| put_check(out, node.name, &check, &service));
            convert_durations(&mut fields["Check"]);
            (REGISTRATION, fields)
        }
        TableId::Coordinates => {
            let coordinate = Coordinate::open(record).unwrap_or_default();
            let mut fields = parse_fields(coordinate.body);
            fields.insert("Node".into(), coordinate.node.into());
            out.push(COORDINATES);
            put_list_header(out, 1);
            return put_json(out, &fields.into());
        }
        TableId::Sessions => {
            let id = key.try_into().unwrap_or(&[0; 16]);
            let session = Session::open(record).unwrap_or_default();
            (SESSION, to_json(|out| put_session(out, id, &session)))
        }
        _ => {
            let id = key.try_into().unwrap_or(&[0; 16]);
            let query = Query::open(record).unwrap_or_default();
            (QUERY, to_json(|out| put_query(out, id, &query)))
        }
    };

    out.push(kind);
    put_json(out, &value);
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
