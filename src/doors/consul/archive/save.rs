//! `GET /v1/snapshot`: writes a consistent copy of the catalog. A tar header precedes its file and holds the file's size, so this
//! takes two passes: one to measure and one to write.

use std::ops::Bound;

use quorate_realms::catalog::records::{Check, Coordinate, Entry, Grant, Node, Query, Service, Session};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{State, uuid};
use quorate_wire::msgpack::{put_json, put_list, put_map, put_number, put_raw};
use quorate_wire::tar;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::format::{AUTOPILOT, COORDINATES, INDEX, KEY, QUERY, REGISTRATION, SESSION};
use super::grants;
use crate::context::Context;
use crate::cursor::ArchiveCursor;
use crate::host::{display_address, id_of};
use crate::progress::ReadResult;
use crate::records::{fields, put_check, put_node, put_plain, put_service, put_session};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::nanos;

/// The limits of one turn.
const RECORDS: usize = 250;
const BYTES: usize = 64 << 10;

/// The tables in the order in which Consul restores them: records precede those that refer to them.
const PLACES: &[Place] = &[
    Place::Nodes,
    Place::Services,
    Place::Checks,
    Place::Coordinates,
    Place::Sessions,
    Place::Keys,
    Place::Queries,
    Place::Grants,
];

/// The names in Consul's index table, with the matching topics.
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
    reply.kind = "application/x-gzip";
    Ok(reply.write_archive(|archive, out| archive.step(context, state, out)))
}

impl ArchiveCursor {
    /// Does one turn's work. The first pass produces no output. Returns true after the last part.
    fn step(&mut self, context: &Context<'_>, state: &State, out: &mut Vec<u8>) -> bool {
        let mut part = Vec::new();
        let is_first = self.table == 0 && self.next.is_empty();
        if is_first && self.is_measured {
            self.put_meta(context, state, &mut part);
        }
        let start = part.len();
        if is_first {
            put_map(&mut part, 1);
            put_raw(&mut part, b"LastIndex");
            put_number(&mut part, state.index());
        }
        let is_last = self.put_records(state, &mut part);
        if !self.is_measured {
            self.size += part.len() as u64;
            if is_last {
                (self.table, self.next, self.is_measured) = (0, Vec::new(), true);
            }
            return false;
        }
        self.sum.update(&part[start..]);
        if is_last {
            part.resize(part.len() + tar::padding(self.size), 0);
            let sum = self.sum.clone().finish();
            self.sums += &format!("{}  state.bin\n", hex::encode(sum.as_ref()));
            put_file(&mut part, "SHA256SUMS", self.sums.as_bytes());
            part.extend_from_slice(&tar::END);
        }
        self.gzip.put(&mut self.press, &part, is_last, out);
        is_last
    }

    /// Writes `meta.json` and the tar header of `state.bin`.
    fn put_meta(&mut self, context: &Context<'_>, state: &State, out: &mut Vec<u8>) {
        let standing = context.standing;
        let server = |member: &quorate_realms::Member| {
            let id = id_of(standing.cluster, member.node);
            json!({"Suffrage": u8::from(!member.votes), "ID": id, "Address": display_address(member)})
        };
        let servers: Vec<Value> = standing.members.iter().map(server).collect();
        let meta = json!({
            "Version": 1,
            "ID": format!("{}-{}", standing.epoch.0, state.index()),
            "Index": state.index(),
            "Term": standing.epoch.0,
            "Peers": null,
            "Configuration": {"Servers": servers},
            "ConfigurationIndex": 1,
            "Size": self.size,
        });
        let meta = format!("{meta}\n");
        self.sums = format!("{}  meta.json\n", hex::encode(digest(&SHA256, meta.as_bytes()).as_ref()));
        put_file(out, "meta.json", meta.as_bytes());
        tar::put_head(out, "state.bin", self.size);
    }

    fn put_records(&mut self, state: &State, out: &mut Vec<u8>) -> bool {
        let (mut left, start) = (RECORDS, out.len());
        while let Some(place) = PLACES.get(self.table) {
            for (key, record) in state.table(*place).ascend(Bound::Included(&self.next)) {
                if left == 0 || out.len() - start >= BYTES {
                    self.next = key.to_vec();
                    return false;
                }
                left -= 1;
                put_record(out, state, *place, &key.to_vec(), record);
            }
            (self.table, self.next) = (self.table + 1, Vec::new());
        }
        if let Some(setting) = state.setting() {
            let mut config = fields(setting.body);
            for name in ["LastContactThreshold", "ServerStabilizationTime"] {
                config.insert(name.into(), nanos(&config[name]).unwrap_or_default().0.into());
            }
            out.push(AUTOPILOT);
            put_json(out, &config.into());
        }
        for (name, topic) in INDEXES {
            out.push(INDEX);
            put_json(out, &json!({"Key": name, "Value": state.changed(*topic).max(1)}));
        }
        true
    }
}

fn put_file(out: &mut Vec<u8>, name: &str, text: &[u8]) {
    tar::put_head(out, name, text.len() as u64);
    out.extend_from_slice(text);
    out.resize(out.len() + tar::padding(text.len() as u64), 0);
}

/// Parses the JSON that `write` produces.
fn shown(write: impl FnOnce(&mut Vec<u8>)) -> Value {
    let mut out = Vec::new();
    write(&mut out);
    serde_json::from_slice(&out).unwrap_or_default()
}

/// The node's fields in a registration record.
fn registration(node: &Node<'_>) -> Value {
    let mut fields = shown(|out| put_node(out, node));
    fields["NodeMeta"] = fields["Meta"].take();
    fields
}

fn put_record(out: &mut Vec<u8>, state: &State, place: Place, key: &[u8], record: &[u8]) {
    let node = || {
        let name = key.split(|byte| *byte == 0).next().unwrap_or_default();
        state.node(std::str::from_utf8(name).unwrap_or_default()).unwrap_or_default()
    };
    let (kind, value) = match place {
        Place::Keys => return put_key(out, key, &Entry::open(record).unwrap_or_default()),
        Place::Grants => return grants::put(out, state, key, &Grant::open(record).unwrap_or_default()),
        Place::Nodes => (REGISTRATION, registration(&Node::open(record).unwrap_or_default())),
        Place::Services => {
            let mut fields = registration(&node());
            let service = Service::open(record).unwrap_or_default();
            fields["Service"] = shown(|out| put_service(out, &service));
            (REGISTRATION, fields)
        }
        Place::Checks => {
            let (mut fields, node) = (registration(&node()), node());
            let check = Check::open(record).unwrap_or_default();
            let service = state.service(node.name, check.service).unwrap_or_default();
            fields["Check"] = shown(|out| put_check(out, node.name, &check, &service));
            if let Some(definition) = fields["Check"]["Definition"].as_object_mut() {
                for name in ["Interval", "Timeout", "DeregisterCriticalServiceAfter", "TTL"] {
                    definition
                        .entry(name)
                        .and_modify(|text| *text = nanos(text).unwrap_or_default().0.into());
                }
            }
            (REGISTRATION, fields)
        }
        Place::Coordinates => {
            let found = Coordinate::open(record).unwrap_or_default();
            let mut fields = fields(found.body);
            fields.insert("Node".into(), found.node.into());
            out.push(COORDINATES);
            put_list(out, 1);
            return put_json(out, &fields.into());
        }
        Place::Sessions => {
            let id = key.try_into().unwrap_or(&[0; 16]);
            let session = Session::open(record).unwrap_or_default();
            (SESSION, shown(|out| put_session(out, id, &session)))
        }
        _ => {
            let id = key.try_into().unwrap_or(&[0; 16]);
            let query = Query::open(record).unwrap_or_default();
            (QUERY, shown(|out| put_plain(out, id, &query)))
        }
    };
    out.push(kind);
    put_json(out, &value);
}

/// Writes an entry directly, because keys and values may hold bytes that JSON cannot.
fn put_key(out: &mut Vec<u8>, key: &[u8], entry: &Entry<'_>) {
    out.push(KEY);
    put_map(out, 7);
    for (name, bytes) in [
        (&b"Key"[..], key),
        (b"Value", entry.value),
        (b"Session", entry.session.as_ref().map(uuid).unwrap_or_default().as_bytes()),
    ] {
        put_raw(out, name);
        match bytes {
            [] => out.push(0xc0), // MessagePack's nil.
            bytes => put_raw(out, bytes),
        }
    }
    for (name, number) in [
        (&b"LockIndex"[..], entry.lock),
        (b"Flags", entry.flags),
        (b"CreateIndex", entry.create),
        (b"ModifyIndex", entry.modify),
    ] {
        put_raw(out, name);
        put_number(out, number);
    }
}
