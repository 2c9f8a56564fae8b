//! Converts a snapshot's records into catalog operations. Unsupported records are counted and skipped.

use std::collections::BTreeMap;

use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Entry, Setting};
use quorate_realms::catalog::{HOST, SERVERS};
use quorate_wire::msgpack::Value;
use serde_json::{Map, Value as Json};

use super::format::{
    AUTOPILOT, COORDINATES, INDEX, KEY, QUERY, REGISTRATION, SESSION, TOMBSTONE, number, text,
};
use super::grants;
use crate::catalog::put_registration;
use crate::coordinates::put_coordinate;
use crate::definitions::Registrant;
use crate::kv::VALUE_MAX;
use crate::ops::Ops;
use crate::queries::put_definition;
use crate::records::parse_uuid;
use crate::sessions::with_session;
use crate::shapes;

pub struct Importer {
    ops: Ops,
    datacenter: String,
    /// The names of this cluster's servers. A server takes over the snapshot's node of the same name.
    servers: Vec<String>,
    /// The servers are already in the catalog, so their own records take precedence.
    are_there: bool,
    /// Whether to restore sessions and their locks.
    with_sessions: bool,
    has_login: bool,
    /// The highest index in the snapshot.
    pub last_index: u64,
    pub taken: BTreeMap<&'static str, u64>,
    pub left_out: BTreeMap<&'static str, u64>,
}

impl Importer {
    pub fn new(datacenter: &str, servers: Vec<String>, are_there: bool, with_sessions: bool) -> Importer {
        Importer {
            ops: Ops::bare(),
            datacenter: datacenter.into(),
            servers,
            are_there,
            with_sessions,
            has_login: true,
            last_index: 1,
            taken: BTreeMap::new(),
            left_out: BTreeMap::new(),
        }
    }

    /// Takes the buffered operations if they amount to at least `least` bytes.
    pub fn chunk(&mut self, least: usize) -> Option<Vec<u8>> {
        let has_some = !self.ops.payload.is_empty() && self.ops.payload.len() >= least;
        has_some.then(|| std::mem::take(&mut self.ops.payload))
    }

    /// Leaves out auth methods and binding rules, for a cluster below their feature level.
    pub fn without_login(self) -> Importer {
        Importer { has_login: false, ..self }
    }

    pub fn see_index(&mut self, index: u64) {
        self.last_index = self.last_index.max(index);
    }

    pub fn take(&mut self, kind: u8, value: &Value<'_>) {
        let name = match kind {
            REGISTRATION => "registrations",
            KEY => "keys",
            SESSION => "sessions",
            COORDINATES => "coordinates",
            QUERY => "prepared queries",
            AUTOPILOT => "autopilot settings",
            TOMBSTONE => return,
            INDEX => return self.see_index(value.get("Value").number()),
            12 => "intentions",
            13..=15 => "certificates of the mesh",
            17 => "tokens",
            19 => "policies",
            22 => "configuration entries",
            23 => "roles",
            25 => "binding rules",
            27 => "auth methods",
            29..=31 => return, // Internal bookkeeping of Consul's servers.
            32 | 33 => "virtual addresses of the mesh",
            35..=40 => "peers",
            _ => "others",
        };
        let is_taken = match kind {
            KEY => self.take_key(value),
            25 | 27 if !self.has_login => false,
            17 | 19 | 23 | 25 | 27 => {
                self.see_index(value.get("ModifyIndex").number());
                grants::kind(kind)
                    .and_then(|kind| grants::take(kind, value, &self.datacenter, &mut self.ops))
                    .is_some()
            }
            _ => self.take_object(kind, value.to_json()),
        };
        let counts = if is_taken { &mut self.taken } else { &mut self.left_out };
        *counts.entry(name).or_default() += 1;
    }

    fn at(&mut self, create: u64, modify: u64) {
        self.see_index(modify);
        self.ops.push(&Op::At(create, modify));
    }

    fn take_key(&mut self, value: &Value<'_>) -> bool {
        if value.get("Value").raw().len() > VALUE_MAX {
            return false;
        }
        let number = |name| value.get(name).number();
        let holder = std::str::from_utf8(value.get("Session").raw()).ok().and_then(parse_uuid);
        let session = holder.filter(|_| self.with_sessions);
        let (flags, lock) = (number("Flags"), number("LockIndex"));
        self.at(number("CreateIndex"), number("ModifyIndex"));
        // Acquiring the lock increments `LockIndex` again.
        let lock = lock - u64::from(session.is_some() && lock > 0);
        let entry = Entry { flags, lock, session, value: value.get("Value").raw(), ..Entry::default() };
        let verb = if session.is_some() { Verb::Lock } else { Verb::Set };
        self.ops.push(&Op::Key(verb, value.get("Key").raw(), entry));
        true
    }

    fn take_object(&mut self, kind: u8, mut value: Json) -> bool {
        match kind {
            REGISTRATION => self.take_registration(value),
            SESSION => {
                let id = parse_uuid(text(&value, "ID")).filter(|_| self.with_sessions);
                let (Some(id), Some(object)) = (id, value.as_object()) else { return false };
                self.at(number(&value, "CreateIndex"), number(&value, "ModifyIndex"));
                let ops = &mut self.ops;
                with_session(object, text(&value, "Node"), |session| ops.push(&Op::Open(id, session))).is_ok()
            }
            COORDINATES => {
                let all = value.as_array_mut().map(std::mem::take).unwrap_or_default();
                all.iter().filter_map(Json::as_object).all(|one| put_coordinate(one, &mut self.ops).is_ok())
            }
            QUERY => {
                let Some(id) = parse_uuid(text(&value, "ID")) else { return false };
                if !self.with_sessions && !text(&value, "Session").is_empty() {
                    return false;
                }
                self.at(number(&value, "CreateIndex"), number(&value, "ModifyIndex"));
                value
                    .as_object()
                    .is_some_and(|query| put_definition(query, Verb::Set, &id, &mut self.ops).is_ok())
            }
            AUTOPILOT => {
                let body = value.as_object().and_then(|all| shapes::body(shapes::AUTOPILOT, all).ok());
                let setting = body.as_ref().map(|body| Setting { body, ..Setting::default() });
                setting.map(|setting| self.ops.push(&Op::Setting(Verb::Set, setting))).is_some()
            }
            _ => false,
        }
    }

    /// Converts the registration of a node, a service or a check. A node precedes its services and checks.
    fn take_registration(&mut self, mut value: Json) -> bool {
        let is_server = self.servers.iter().any(|name| name.eq_ignore_ascii_case(text(&value, "Node")));
        let has = |name: &str| value[name].is_object();
        let part = if has("Service") {
            "Service"
        } else if has("Check") {
            "Check"
        } else {
            ""
        };
        let of = if part.is_empty() { &value } else { &value[part] };
        let (create, modify) = (number(of, "CreateIndex"), number(of, "ModifyIndex"));
        let is_own = match part {
            "Service" => text(of, "ID") == SERVERS,
            "Check" => is_server && self.are_there && text(of, "CheckID") == HOST,
            _ => is_server && self.are_there,
        };
        if is_own {
            if part == "Service" && !(is_server && self.are_there) {
                self.at(create, modify);
                self.free_name(value);
            }
            return false;
        }
        let Some(object) = value.as_object_mut() else { return false };
        // Snapshots hold mesh settings even for plain services, but the API does not show them.
        if let Some(service) = object.get_mut("Service").and_then(Json::as_object_mut) {
            let is_native = service.get("Connect").is_some_and(|connect| connect["Native"] == true);
            let is_plain = shapes::text(service, "Kind") == Ok("") && !is_native;
            service.retain(|name, _| !is_plain || !["Proxy", "Connect"].contains(&&**name));
        }
        object.insert("SkipNodeUpdate".into(), (!part.is_empty()).into());
        if is_server {
            object.remove("ID"); // The server has a different id in this cluster.
        }
        self.at(create, modify);
        put_registration(
            std::mem::take::<Map<_, _>>(object),
            &self.datacenter,
            Registrant::default(),
            &mut self.ops,
        )
        .is_ok()
    }

    /// Clears the id of a former server's node, so that a new server with the same name can take it over.
    fn free_name(&mut self, mut value: Json) {
        let Some(object) = value.as_object_mut() else { return };
        object.retain(|name, _| !["ID", "Service", "SkipNodeUpdate"].contains(&&**name));
        let _ = put_registration(
            std::mem::take::<Map<_, _>>(object),
            &self.datacenter,
            Registrant::default(),
            &mut self.ops,
        );
    }
}
