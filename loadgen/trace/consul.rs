//! Consul's requests.

mod catalog;
mod client;
mod observer;
mod replies;
pub(crate) mod state;
mod wire;

use catalog::{Check, Registration, Service, Status};
pub(crate) use client::ConsulClient;
pub(crate) use observer::ConsulObserver;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::client::Reply;
use crate::mask::Names;
use crate::record::{Access, AccessKind, Class, Field, Name, Response, Value, Version};

const NOT_FOUND: i32 = 404;
/// A longer response is not parsed, so that it cannot delay the proxy.
const PARSED_BYTES_MAX: usize = 256 << 10;

pub(crate) fn is_failure(code: i32) -> bool {
    matches!(code, 401 | 403 | 429 | 500..)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    call: Call,
    accepts_gzip: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Call {
    Query(Query),
    Write(KeyOp),
    Txn(Vec<KeyOp>),
    /// The session belongs to the node of the agent that gets the request.
    CreateSession {
        ttl_ms: u64,
        lock_delay_ms: Option<u64>,
        deletes_keys: bool,
        has_checks: bool,
    },
    RenewSession(Name),
    DestroySession(Name),
    RegisterService(Service),
    DeregisterService(Name),
    RegisterCheck(Check),
    DeregisterCheck(Name),
    UpdateCheck {
        id: Name,
        status: Status,
        output: Value,
    },
    Register(Registration),
    /// An empty name is absent.
    Deregister {
        node: Name,
        service: Name,
        check: Name,
    },
}

/// A GET request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Query {
    /// An index into `ENDPOINTS`.
    endpoint: u8,
    name: Name,
    /// A bit for each of `QUERY_FLAGS`.
    flags: u16,
    tags: Vec<Name>,
    /// Unless this is 0, the query blocks until its result has a higher index.
    index: u64,
    wait_ms: u64,
}

/// What follows the path of an endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Nothing,
    Key,
    Label,
    Session,
}

/// Traces refer to these rows by position, so add new ones at the end.
const ENDPOINTS: [(&str, Subject); 27] = [
    ("kv/", Subject::Key),
    ("session/info/", Subject::Session),
    ("session/node/", Subject::Label),
    ("session/list", Subject::Nothing),
    ("health/service/", Subject::Label),
    ("health/checks/", Subject::Label),
    ("health/node/", Subject::Label),
    ("health/state/any", Subject::Nothing),
    ("health/state/passing", Subject::Nothing),
    ("health/state/warning", Subject::Nothing),
    ("health/state/critical", Subject::Nothing),
    ("catalog/service/", Subject::Label),
    ("catalog/node/", Subject::Label),
    ("catalog/node-services/", Subject::Label),
    ("catalog/services", Subject::Nothing),
    ("catalog/nodes", Subject::Nothing),
    ("catalog/datacenters", Subject::Nothing),
    ("agent/self", Subject::Nothing),
    ("agent/members", Subject::Nothing),
    ("agent/services", Subject::Nothing),
    ("agent/checks", Subject::Nothing),
    ("agent/service/", Subject::Label),
    ("agent/health/service/id/", Subject::Label),
    ("agent/health/service/name/", Subject::Label),
    ("status/leader", Subject::Nothing),
    ("status/peers", Subject::Nothing),
    ("coordinate/nodes", Subject::Nothing),
];

/// The parameters whose values do not matter. `separator` is always a slash in a replay.
const QUERY_FLAGS: [&str; 8] =
    ["recurse", "keys", "separator", "raw", "stale", "consistent", "cached", "passing"];
const RECURSE: u16 = 1 << 0;
const KEYS: u16 = 1 << 1;
const RAW: u16 = 1 << 3;

/// A write of a key, or an operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeyOp {
    verb: Verb,
    key: Name,
    value: Value,
    index: u64,
    session: Option<Name>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Verb {
    Set,
    Cas,
    Lock,
    Unlock,
    Delete,
    DeleteCas,
    DeleteTree,
    Get,
    GetTree,
    CheckIndex,
    CheckSession,
    CheckNotExists,
}

/// The verbs of a transaction.
const VERBS: [(Verb, &str); 12] = [
    (Verb::Set, "set"),
    (Verb::Cas, "cas"),
    (Verb::Lock, "lock"),
    (Verb::Unlock, "unlock"),
    (Verb::Delete, "delete"),
    (Verb::DeleteCas, "delete-cas"),
    (Verb::DeleteTree, "delete-tree"),
    (Verb::Get, "get"),
    (Verb::GetTree, "get-tree"),
    (Verb::CheckIndex, "check-index"),
    (Verb::CheckSession, "check-session"),
    (Verb::CheckNotExists, "check-not-exists"),
];

impl Query {
    /// `path` is that of a row of `ENDPOINTS`.
    fn new(path: &str, name: Name, flags: u16) -> Query {
        let endpoint = ENDPOINTS.iter().position(|row| row.0 == path).expect("a known endpoint");
        Query { endpoint: endpoint as u8, name, flags, ..Query::default() }
    }

    fn endpoint(&self) -> (&'static str, Subject) {
        ENDPOINTS[usize::from(self.endpoint) % ENDPOINTS.len()]
    }

    fn is_list(&self) -> bool {
        self.flags & (RECURSE | KEYS) != 0
    }

    /// The field under which the bindings keep the index of this query's result.
    fn index_field(&self) -> Field {
        Field::Query(if self.is_list() { !self.endpoint } else { self.endpoint })
    }

    fn kind(&self) -> &'static str {
        let (path, subject) = self.endpoint();
        match path.split('/').next() {
            _ if subject == Subject::Key && self.index > 0 => "kv-watch",
            _ if self.index > 0 => "catalog-watch",
            Some("kv") if self.is_list() => "kv-list",
            Some("kv") => "kv-get",
            Some("session") => "session-info",
            Some("health") => "health",
            Some("catalog") => "catalog",
            _ => "agent-info",
        }
    }

    fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        let subject = self.endpoint().1;
        let kind = match subject {
            _ if self.index > 0 => AccessKind::Watch,
            Subject::Key if self.is_list() => AccessKind::List,
            _ => AccessKind::Read,
        };

        if subject != Subject::Nothing || self.index > 0 {
            accesses.push(Access { kind, name: &self.name, is_key: subject == Subject::Key });
        }
        if self.index > 0 {
            // The index may come from the previous long poll.
            accesses.push(Access::other(AccessKind::Compare, &self.name));
        }
    }

    fn interpret(&self, reply: &Reply, names: &dyn Names, response: &mut Response) {
        let version = |name, field, number| Version { name, field, order: reply.index, number };
        // A long poll that has timed out. In a replay, the two indexes are not comparable.
        response.outcome.is_negative = (1..=self.index).contains(&reply.index);
        if reply.index > 0 {
            response.versions.push(version(self.name.clone(), self.index_field(), reply.index));
        }
        if self.endpoint().1 != Subject::Key || self.flags & (KEYS | RAW) != 0 {
            return;
        }

        for entry in reply.json().as_array().into_iter().flatten() {
            if let (Some(key), Some(index)) = (entry["Key"].as_str(), entry["ModifyIndex"].as_u64())
            {
                response.versions.push(version(names.key(key.as_bytes()), Field::Modified, index));
            }
        }
    }
}

impl KeyOp {
    fn new(verb: Verb, key: Name) -> KeyOp {
        KeyOp { verb, key, value: Value::default(), index: 0, session: None }
    }

    fn has_value(&self) -> bool {
        matches!(self.verb, Verb::Set | Verb::Cas | Verb::Lock | Verb::Unlock)
    }

    fn class(&self) -> Class {
        match self.verb {
            Verb::Set | Verb::Delete | Verb::DeleteTree => Class::Write,
            Verb::Cas | Verb::Lock | Verb::Unlock | Verb::DeleteCas => Class::ConditionalWrite,
            _ => Class::Read,
        }
    }

    fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        let kind = match self.class() {
            _ if self.verb == Verb::GetTree => AccessKind::List,
            Class::Read => AccessKind::Read,
            _ => AccessKind::Write(self.has_value().then_some(self.value)),
        };
        accesses.push(Access::key(kind, &self.key));

        if self.verb == Verb::DeleteTree {
            accesses.push(Access::other(AccessKind::List, &self.key));
        }
        if self.index > 0 {
            accesses.push(Access::other(AccessKind::Compare, &self.key));
        }
        if let Some(session) = &self.session {
            accesses.extend([Access::other(AccessKind::Read, session), Access::AFTER_SESSION_ENDS]);
        }
    }
}

impl Request {
    fn new(call: Call) -> Request {
        Request { call, accepts_gzip: false }
    }

    pub(crate) fn kind(&self) -> (&'static str, Class) {
        match &self.call {
            Call::Query(query) if query.index > 0 => (query.kind(), Class::LongPoll),
            Call::Query(query) => (query.kind(), Class::Read),
            Call::Write(op) => match op.verb {
                Verb::Set => ("kv-put", op.class()),
                Verb::Cas => ("kv-cas", op.class()),
                Verb::Lock => ("kv-acquire", op.class()),
                Verb::Unlock => ("kv-release", op.class()),
                _ => ("kv-delete", op.class()),
            },
            Call::Txn(ops) if ops.iter().all(|op| op.class() == Class::Read) => {
                ("txn-read", Class::Read)
            }
            Call::Txn(ops) if ops.iter().all(|op| op.class() == Class::Write) => {
                ("txn", Class::Write)
            }
            Call::Txn(_) => ("txn-if", Class::ConditionalWrite),
            Call::CreateSession { .. } => ("session-create", Class::Write),
            Call::RenewSession(_) => ("session-renew", Class::Read),
            Call::DestroySession(_) => ("session-destroy", Class::Write),
            Call::RegisterService(_) | Call::RegisterCheck(_) | Call::Register(_) => {
                ("register", Class::Write)
            }
            Call::DeregisterService(_) | Call::DeregisterCheck(_) | Call::Deregister { .. } => {
                ("deregister", Class::Write)
            }
            Call::UpdateCheck { .. } => ("check-update", Class::Write),
        }
    }

    pub(crate) fn values(&self) -> Vec<Value> {
        match &self.call {
            Call::Write(op) => vec![op.value],
            Call::Txn(ops) => ops.iter().map(|op| op.value).collect(),
            Call::RegisterService(service) => service.values().collect(),
            Call::RegisterCheck(check) => vec![check.output],
            Call::UpdateCheck { output, .. } => vec![*output],
            Call::Register(Registration { service, checks, .. }) => {
                let outputs = checks.iter().map(|check| check.output);
                service.iter().flat_map(Service::values).chain(outputs).collect()
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        let write = |name: &'a Name| Access::other(AccessKind::Write(None), name);
        match &self.call {
            Call::Query(query) => query.add_accesses(accesses),
            Call::Write(op) => op.add_accesses(accesses),
            Call::Txn(ops) => ops.iter().for_each(|op| op.add_accesses(accesses)),
            Call::CreateSession { .. } => {}
            Call::RenewSession(id) => accesses.push(Access::other(AccessKind::Read, id)),
            Call::DestroySession(id) => accesses.extend([write(id), Access::ENDS_SESSION]),
            Call::RegisterService(service) => {
                accesses.push(write(&service.id));
                accesses.extend(service.checks.iter().map(|check| write(&check.id)));
            }
            Call::RegisterCheck(Check { id, service, .. }) => {
                accesses.extend([write(id), Access::other(AccessKind::Read, service)]);
            }
            Call::DeregisterService(id) | Call::DeregisterCheck(id) => accesses.push(write(id)),
            Call::UpdateCheck { id, .. } => {
                accesses.push(write(id));
                let service = catalog::split_check_id(id).map(|(service, _)| service);
                accesses.extend(service.map(|service| Access::other(AccessKind::Read, service)));
            }
            Call::Register(Registration { node, service, .. }) => {
                accesses.push(Access::other(AccessKind::Needs, node));
                accesses.push(write(service.as_ref().map_or(node, |service| &service.id)));
            }
            Call::Deregister { node, service, .. } => {
                accesses.push(write(if service.is_empty() { node } else { service }));
            }
        }
    }

    pub(crate) fn interpret(&self, reply: &Reply, names: &dyn Names, response: &mut Response) {
        match &self.call {
            Call::Query(query) => query.interpret(reply, names, response),
            Call::Write(_) => response.outcome.is_negative = reply.json() == false,
            Call::Txn(_) => {
                for result in reply.json()["Results"].as_array().into_iter().flatten() {
                    let entry = &result["KV"];
                    if let (Some(key), Some(index)) =
                        (entry["Key"].as_str(), entry["ModifyIndex"].as_u64())
                    {
                        let name = names.key(key.as_bytes());
                        let field = Field::Modified;
                        response.versions.push(Version {
                            name,
                            field,
                            order: index,
                            number: index,
                        });
                    }
                }
            }
            Call::CreateSession { .. } => {
                response
                    .assigned
                    .extend(reply.json()["ID"].as_str().map(|id| names.id(id.as_bytes())));
            }
            _ => {}
        }
    }
}

impl Reply {
    /// Returns null if the body is not JSON, or too long.
    fn json(&self) -> Json {
        let meter = quorate_base::meter::Meter::unlimited();
        let unpack =
            || quorate_codecs::gzip::decompress(&self.body, PARSED_BYTES_MAX, &meter).ok()?;
        let unpacked = if self.is_gzip { unpack() } else { None };

        let text = unpacked.as_ref().unwrap_or(&self.body);
        let text = if text.len() > PARSED_BYTES_MAX { &[][..] } else { text };
        serde_json::from_slice(text).unwrap_or_default()
    }
}
