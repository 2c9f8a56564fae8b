//! Converts a snapshot's records into catalog operations. Unsupported records are counted and
//! skipped.

use std::collections::{BTreeMap, VecDeque};

use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_tables::PAYLOAD_MAX;
use serde_json::Value as Json;

use super::acl_records;
use super::format::{
    AUTOPILOT, COORDINATES, INDEX, KEY, QUERY, REGISTRATION, SESSION, TOMBSTONE, number_field,
    string_field,
};
use crate::codecs::msgpack::Value;
use crate::door::catalog::put_registration;
use crate::door::coordinates::put_coordinate;
use crate::door::definitions::Registrant;
use crate::door::error::ok_unless_exhausted;
use crate::door::kv::VALUE_MAX;
use crate::door::ops::Ops;
use crate::door::queries::put_definition;
use crate::door::records::parse_uuid;
use crate::door::schema;
use crate::door::sessions::with_session;
use crate::realm::ops::{Op, Verb};
use crate::realm::records::{AutopilotConfig, Entry, LOCK_INDEX_MAX};
use crate::realm::{SERF_CHECK_ID, SERVER_SERVICE, restored_bytes};

/// The maximum size in bytes of a chunk of operations. The command that stages a chunk also holds
/// two numbers.
const CHUNK_BYTES_MAX: usize = PAYLOAD_MAX - 2 * size_of::<u64>();
/// The deepest JSON that `serde_json` parses. The door could not read a deeper record from the
/// catalog.
const JSON_DEPTH_MAX: usize = 127;

/// The work of converting a record, besides parsing and writing its bytes.
const RECORD_IMPORT_COST: usize = 4 << 10;

/// The copies of a record's JSON that exist at once while it is converted.
const JSON_COPIES: usize = 4;

pub struct Importer {
    /// The chunks that precede `ops`. A small part of an archive can expand to several of them.
    full_chunks: VecDeque<Vec<u8>>,
    ops: Ops,
    datacenter: String,
    /// The node names of this cluster's servers. If the snapshot has a node of the same name, that
    /// node becomes the server's.
    server_names: Vec<String>,
    /// Whether this cluster's servers are already in the catalog. If so, their records take
    /// precedence over the snapshot's.
    has_registered_servers: bool,
    /// Whether to restore sessions and their locks.
    with_sessions: bool,
    /// The highest index in the snapshot.
    pub last_index: u64,
    /// The memory that the operations so far will take in the catalog.
    pub restored_bytes: u64,
    /// The number of imported records of each type.
    pub imported: BTreeMap<&'static str, u64>,
    /// The number of skipped records of each type.
    pub skipped: BTreeMap<&'static str, u64>,
}

impl Importer {
    pub fn new(
        datacenter: &str,
        server_names: Vec<String>,
        has_registered_servers: bool,
        with_sessions: bool,
    ) -> Importer {
        Importer {
            full_chunks: VecDeque::new(),
            ops: Ops::without_header(),
            datacenter: datacenter.into(),
            server_names,
            has_registered_servers,
            with_sessions,
            last_index: 1,
            restored_bytes: 0,
            imported: BTreeMap::new(),
            skipped: BTreeMap::new(),
        }
    }

    /// Takes the next chunk of encoded operations, if at least `bytes_min` bytes are buffered. A
    /// chunk fits into one command.
    pub fn take_chunk(&mut self, bytes_min: usize) -> Option<Vec<u8>> {
        if let Some(chunk) = self.full_chunks.pop_front() {
            return Some(chunk);
        }
        let has_enough = !self.ops.payload.is_empty() && self.ops.payload.len() >= bytes_min;
        has_enough.then(|| std::mem::take(&mut self.ops.payload))
    }

    /// The size of the operations that `take_chunk` has not returned yet.
    pub fn buffered_bytes(&self) -> usize {
        self.full_chunks.iter().map(Vec::len).sum::<usize>() + self.ops.payload.len()
    }

    pub fn observe_index(&mut self, index: u64) {
        self.last_index = self.last_index.max(index);
    }

    pub fn import_record(
        &mut self,
        kind: u8,
        value: &Value<'_>,
        meter: &Meter,
    ) -> Result<(), Exhausted> {
        let label = match kind {
            REGISTRATION => "registrations",
            KEY => "keys",
            SESSION => "sessions",
            COORDINATES => "coordinates",
            QUERY => "prepared queries",
            AUTOPILOT => "autopilot settings",
            TOMBSTONE => return Ok(()),
            INDEX => {
                self.observe_index(value.get("Value").as_u64());
                return Ok(());
            }
            12 => "intentions",
            13..=15 => "certificates of the mesh",
            17 => "tokens",
            19 => "policies",
            22 => "configuration entries",
            23 => "roles",
            25 => "binding rules",
            27 => "auth methods",
            29..=31 => return Ok(()), // Internal bookkeeping of Consul's servers.
            32 | 33 => "virtual addresses of the mesh",
            35..=40 => "peers",
            _ => "others",
        };

        if kind != KEY {
            let json_bytes = value.json_text_bytes();
            meter.check_memory(JSON_COPIES * json_bytes)?;
            meter.try_charge_each(Rate::ENCODE, json_bytes)?;
        }

        let record_start = self.ops.payload.len();
        // The catalog stores the service or check of a registration without the object that
        // encloses it.
        let depth_max = JSON_DEPTH_MAX + usize::from(kind == REGISTRATION);
        let is_converted = match acl_records::acl_kind(kind) {
            _ if value.depth() > depth_max => false,
            Some(acl_kind) => {
                self.observe_index(value.get("ModifyIndex").as_u64());
                acl_records::import(acl_kind, value, &self.datacenter, &mut self.ops, meter)?
                    .is_some()
            }
            None if kind == KEY => self.import_key(value),
            None => self.import_object(kind, value.to_json(), meter)?,
        };

        meter.charge(RECORD_IMPORT_COST + Rate::ENCODE.cost(self.ops.payload.len() - record_start));
        let fits = self.end_record(record_start);
        let counts = if is_converted && fits { &mut self.imported } else { &mut self.skipped };
        *counts.entry(label).or_default() += 1;
        meter.check_memory(self.buffered_bytes())
    }

    /// Moves the operations from the offset `start` on to a new chunk if the current one is full.
    /// Drops them and returns false if no chunk can hold them.
    fn end_record(&mut self, start: usize) -> bool {
        let payload = &mut self.ops.payload;
        if payload.len() - start > CHUNK_BYTES_MAX {
            payload.truncate(start);
            return false;
        }

        self.restored_bytes += restored_bytes(&payload[start..]);
        if payload.len() > CHUNK_BYTES_MAX {
            let record_ops = payload.split_off(start);
            self.full_chunks.push_back(std::mem::replace(payload, record_ops));
        }
        true
    }

    fn set_indexes(&mut self, create: u64, modify: u64) {
        self.observe_index(modify);
        self.ops.push(&Op::SetIndexes(create, modify));
    }

    fn import_key(&mut self, value: &Value<'_>) -> bool {
        if value.get("Value").as_bytes().len() > VALUE_MAX {
            return false;
        }
        let read_number = |name| value.get(name).as_u64();
        let holder = std::str::from_utf8(value.get("Session").as_bytes()).ok().and_then(parse_uuid);
        let session = holder.filter(|_| self.with_sessions);
        let flags = read_number("Flags");
        let lock_index = read_number("LockIndex").min(LOCK_INDEX_MAX);
        self.set_indexes(read_number("CreateIndex"), read_number("ModifyIndex"));
        // A locked key is restored with `Verb::Lock`, which increments `LockIndex`. Subtract one to
        // compensate.
        let lock_index = lock_index - u64::from(session.is_some() && lock_index > 0);
        let entry = Entry {
            flags,
            lock_index,
            session,
            value: value.get("Value").as_bytes(),
            ..Entry::default()
        };
        let verb = if session.is_some() { Verb::Lock } else { Verb::Set };
        self.ops.push(&Op::Key(verb, value.get("Key").as_bytes(), entry));
        true
    }

    fn import_object(&mut self, kind: u8, value: Json, meter: &Meter) -> Result<bool, Exhausted> {
        Ok(match kind {
            REGISTRATION => self.import_registration(value),
            SESSION => {
                let id = parse_uuid(string_field(&value, "ID")).filter(|_| self.with_sessions);
                let (Some(id), Some(object)) = (id, value.as_object()) else { return Ok(false) };
                self.set_indexes(
                    number_field(&value, "CreateIndex"),
                    number_field(&value, "ModifyIndex"),
                );
                let node = string_field(&value, "Node");
                with_session(object, node, |session| self.ops.push(&Op::CreateSession(id, session)))
                    .is_ok()
            }
            COORDINATES => {
                let mut coordinates =
                    value.as_array().into_iter().flatten().filter_map(Json::as_object);
                coordinates.all(|coordinate| put_coordinate(coordinate, &mut self.ops).is_ok())
            }
            QUERY => {
                let Some(id) = parse_uuid(string_field(&value, "ID")) else { return Ok(false) };
                if !self.with_sessions && !string_field(&value, "Session").is_empty() {
                    return Ok(false);
                }
                self.set_indexes(
                    number_field(&value, "CreateIndex"),
                    number_field(&value, "ModifyIndex"),
                );
                let Some(query) = value.as_object() else { return Ok(false) };
                ok_unless_exhausted(put_definition(query, Verb::Set, &id, &mut self.ops, meter))?
                    .is_some()
            }
            AUTOPILOT => {
                let body = value
                    .as_object()
                    .and_then(|items| schema::normalize(schema::AUTOPILOT, items).ok());
                let config = body
                    .as_ref()
                    .map(|body| AutopilotConfig { body, ..AutopilotConfig::default() });
                config.map(|config| self.ops.push(&Op::Autopilot(Verb::Set, config))).is_some()
            }
            _ => false,
        })
    }

    /// Converts the registration of a node, a service or a check. In a snapshot, a node precedes
    /// its services and checks. Returns false if the record is skipped.
    fn import_registration(&mut self, mut value: Json) -> bool {
        let is_server = self
            .server_names
            .iter()
            .any(|name| name.eq_ignore_ascii_case(string_field(&value, "Node")));
        let nested_field =
            ["Service", "Check"].into_iter().find(|name| value[*name].is_object()).unwrap_or("");
        let record = if nested_field.is_empty() { &value } else { &value[nested_field] };
        let create = number_field(record, "CreateIndex");
        let modify = number_field(record, "ModifyIndex");

        let is_server_record = match nested_field {
            "Service" => string_field(record, "ID") == SERVER_SERVICE,
            "Check" => {
                is_server
                    && self.has_registered_servers
                    && string_field(record, "CheckID") == SERF_CHECK_ID
            }
            _ => is_server && self.has_registered_servers,
        };

        if is_server_record {
            if nested_field == "Service" && !(is_server && self.has_registered_servers) {
                self.set_indexes(create, modify);
                self.release_node_name(value);
            }
            return false;
        }

        let Some(object) = value.as_object_mut() else { return false };
        // Consul's snapshots hold service mesh settings even for services outside the mesh. Drop
        // them, because the API does not show them.
        if let Some(service) = object.get_mut("Service").and_then(Json::as_object_mut) {
            let is_native = service.get("Connect").is_some_and(|connect| connect["Native"] == true);
            let is_plain = schema::text(service, "Kind") == Ok("") && !is_native;
            service.retain(|name, _| !is_plain || !["Proxy", "Connect"].contains(&&**name));
        }

        object.insert("SkipNodeUpdate".into(), (!nested_field.is_empty()).into());
        if is_server {
            object.remove("ID"); // The server has a different id in this cluster.
        }

        self.set_indexes(create, modify);
        put_registration(
            std::mem::take(object),
            &self.datacenter,
            Registrant::default(),
            &mut self.ops,
        )
        .is_ok()
    }

    /// Clears the id of a former server's node, so that a new server with the same name can take it
    /// over.
    fn release_node_name(&mut self, value: Json) {
        let Json::Object(mut object) = value else { return };
        object.retain(|name, _| !["ID", "Service", "SkipNodeUpdate"].contains(&&**name));
        let _ = put_registration(object, &self.datacenter, Registrant::default(), &mut self.ops);
    }
}
