//! Converts between recorded requests and Consul's HTTP requests.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use quorate_codecs::http1::{percent_decode, percent_encode};
use serde_json::{Value as Json, json};

use super::catalog::{
    Check, Registration, Service, Status, duration_ms, field, filler_text, items, live_label,
    mask_label, optional_label, parse_duration, text,
};
use super::{Call, ENDPOINTS, KeyOp, QUERY_FLAGS, Query, Subject, VERBS, Verb};
use crate::bindings::Bindings;
use crate::mask::{Masker, Names};
use crate::record::Field;

/// Consul accepts no longer transaction.
const JSON_BYTES_MAX: usize = 512 << 10;

struct Parser<'a> {
    masker: &'a Masker,
    parameters: Vec<(&'a str, Vec<u8>)>,
    body: &'a [u8],
}

/// Returns `None` if the request is unknown or malformed.
pub fn parse(method: &str, target: &str, body: &[u8], masker: &Masker) -> Option<Call> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let path = percent_decode(path.strip_prefix("/v1/")?.as_bytes(), false)?;

    let parameters = query.split('&').map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Some((name, percent_decode(value.as_bytes(), true)?))
    });
    let parser = Parser { masker, parameters: parameters.collect::<Option<_>>()?, body };

    match (method, path.strip_prefix(b"kv/")) {
        ("GET", _) => parser.query(&path).map(Call::Query),
        ("PUT", Some(key)) => Some(Call::Write(parser.put(key))),
        ("DELETE", Some(key)) => Some(Call::Write(parser.delete(key))),
        ("PUT", None) => parser.command(str::from_utf8(&path).ok()?),
        _ => None,
    }
}

impl Parser<'_> {
    fn all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.parameters.iter().filter(move |pair| pair.0 == name).map(|pair| &pair.1[..])
    }

    fn get(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.all(name).next()?).ok()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    fn json(&self) -> Option<Json> {
        match self.body.len() {
            0 => Some(Json::Null),
            1..=JSON_BYTES_MAX => serde_json::from_slice(self.body).ok(),
            _ => None,
        }
    }

    fn query(&self, path: &[u8]) -> Option<Query> {
        let (endpoint, name) =
            ENDPOINTS.iter().enumerate().find_map(|(index, (prefix, subject))| {
                let rest = path.strip_prefix(prefix.as_bytes())?;
                let name = match subject {
                    Subject::Nothing => rest.is_empty().then(Vec::new)?,
                    Subject::Key => self.masker.key(rest),
                    Subject::Label => mask_label(rest, self.masker),
                    Subject::Session => self.masker.id(rest),
                };
                Some((index as u8, name))
            })?;

        let is_set =
            |flag| self.get(flag).is_some_and(|value| flag != "passing" || value != "false");
        let flags = QUERY_FLAGS.into_iter().enumerate();
        Some(Query {
            endpoint,
            name,
            flags: flags.map(|(bit, flag)| u16::from(is_set(flag)) << bit).sum(),
            tags: self.all("tag").map(|tag| self.masker.label(tag)).collect(),
            index: self.number("index").unwrap_or(0),
            wait_ms: self.get("wait").and_then(parse_duration).unwrap_or(0),
        })
    }

    fn put(&self, key: &[u8]) -> KeyOp {
        let session = |name| self.all(name).next().map(|id| self.masker.id(id));
        let (verb, session) = match (session("acquire"), session("release")) {
            (_, Some(session)) => (Verb::Unlock, Some(session)),
            (Some(session), _) => (Verb::Lock, Some(session)),
            _ if self.get("cas").is_some() => (Verb::Cas, None),
            _ => (Verb::Set, None),
        };

        let index = self.number("cas").unwrap_or(0);
        KeyOp {
            verb,
            key: self.masker.key(key),
            value: self.masker.value(self.body),
            index,
            session,
        }
    }

    fn delete(&self, key: &[u8]) -> KeyOp {
        let verb = match self.get("cas") {
            _ if self.get("recurse").is_some() => Verb::DeleteTree,
            Some(_) => Verb::DeleteCas,
            None => Verb::Delete,
        };
        KeyOp { index: self.number("cas").unwrap_or(0), ..KeyOp::new(verb, self.masker.key(key)) }
    }

    /// Parses a PUT request that does not write a single key.
    fn command(&self, path: &str) -> Option<Call> {
        let masker = self.masker;
        let label = |label: &str| mask_label(label.as_bytes(), masker);
        let parts = Vec::from_iter(path.splitn(4, '/'));

        Some(match parts[..] {
            ["txn"] => {
                Call::Txn(items(&self.json()?).map(|op| self.txn_op(op)).collect::<Option<_>>()?)
            }
            ["session", "create"] => parse_session(&self.json()?),
            ["session", "renew", id] => Call::RenewSession(masker.id(id.as_bytes())),
            ["session", "destroy", id] => Call::DestroySession(masker.id(id.as_bytes())),
            ["catalog", "register"] => Call::Register(Registration::parse(&self.json()?, masker)),
            ["catalog", "deregister"] => {
                let json = self.json()?;
                let [node, service, check] = ["Node", "ServiceID", "CheckID"]
                    .map(|name| mask_label(text(&json, name), masker));
                Call::Deregister { node, service, check }
            }
            ["agent", "service", "register"] => {
                Call::RegisterService(Service::parse(&self.json()?, masker))
            }
            ["agent", "service", "deregister", id] => Call::DeregisterService(label(id)),
            ["agent", "check", "register"] => {
                Call::RegisterCheck(Check::parse(&self.json()?, &["ID", "CheckID", "Name"], masker))
            }
            ["agent", "check", "deregister", id] => Call::DeregisterCheck(label(id)),
            ["agent", "check", "update", id] => {
                let json = self.json()?;
                let output = masker.value(text(&json, "Output"));
                Call::UpdateCheck {
                    id: label(id),
                    status: Status::parse(text(&json, "Status")),
                    output,
                }
            }
            ["agent", "check", status @ ("pass" | "warn" | "fail"), id] => {
                let output = masker.value(self.all("note").next().unwrap_or_default());
                Call::UpdateCheck {
                    id: label(id),
                    status: Status::parse(status.as_bytes()),
                    output,
                }
            }
            _ => return None,
        })
    }

    /// Operations on the catalog make a transaction unknown.
    fn txn_op(&self, op: &Json) -> Option<KeyOp> {
        let op = field(op, "KV");
        let session = text(op, "Session");
        Some(KeyOp {
            verb: VERBS.iter().find(|(_, name)| name.as_bytes() == text(op, "Verb"))?.0,
            key: self.masker.key(text(op, "Key")),
            value: self.masker.value(&BASE64_STANDARD.decode(text(op, "Value")).ok()?),
            index: field(op, "Index").as_u64().unwrap_or(0),
            session: (!session.is_empty()).then(|| self.masker.id(session)),
        })
    }
}

pub fn parse_session(json: &Json) -> Call {
    let is_empty_list = |name| field(json, name).as_array().is_some_and(Vec::is_empty);
    Call::CreateSession {
        ttl_ms: duration_ms(field(json, "TTL")).unwrap_or(0),
        lock_delay_ms: duration_ms(field(json, "LockDelay")),
        deletes_keys: text(json, "Behavior") == b"delete",
        has_checks: !is_empty_list("Checks") && !is_empty_list("NodeChecks"),
    }
}

pub struct HttpRequest {
    pub method: &'static str,
    /// What follows `/v1/`.
    pub target: String,
    pub body: Vec<u8>,
}

/// Encodes a name for a path. A server would resolve the segment `..`, which could leave the prefix
/// of the copy.
fn escape(name: impl AsRef<[u8]>) -> String {
    let path = percent_encode(name.as_ref());
    Vec::from_iter(path.split('/').map(|part| if part == ".." { "__" } else { part })).join("/")
}

fn live_session(name: &[u8], bindings: &Bindings) -> String {
    match bindings.live_id(name) {
        Ok(id) => escape(id),
        Err(number) => format!("00000000-0000-0000-0000-{:012x}", number >> 16),
    }
}

pub fn encode(call: &Call, bindings: &Bindings) -> HttpRequest {
    let put = |target: String, body: Option<Json>| {
        let body = body.map(|json| json.to_string().into_bytes()).unwrap_or_default();
        HttpRequest { method: "PUT", target, body }
    };
    let label = |label| escape(live_label(label, bindings));

    match call {
        Call::Query(query) => {
            HttpRequest { method: "GET", target: query_target(query, bindings), body: Vec::new() }
        }
        Call::Write(op) => encode_write(op, bindings),
        Call::Txn(ops) => {
            put("txn".into(), Some(ops.iter().map(|op| txn_op(op, bindings)).collect()))
        }
        Call::CreateSession { ttl_ms, lock_delay_ms, deletes_keys, has_checks } => {
            let mut json = json!({
                "Name": live_label(b"", bindings),
                "TTL": if *ttl_ms == 0 { String::new() } else { format!("{ttl_ms}ms") },
                "Behavior": if *deletes_keys { "delete" } else { "release" },
            });
            if let Some(delay_ms) = lock_delay_ms {
                json["LockDelay"] = format!("{delay_ms}ms").into();
            }
            if !has_checks {
                json["Checks"] = json!([]);
            }
            put("session/create".into(), Some(json))
        }
        Call::RenewSession(id) => {
            put(format!("session/renew/{}", live_session(id, bindings)), None)
        }
        Call::DestroySession(id) => {
            put(format!("session/destroy/{}", live_session(id, bindings)), None)
        }
        Call::RegisterService(service) => {
            put("agent/service/register".into(), Some(service.to_agent_json(bindings)))
        }
        Call::DeregisterService(id) => put(format!("agent/service/deregister/{}", label(id)), None),
        Call::RegisterCheck(check) => {
            put("agent/check/register".into(), Some(check.to_agent_json(bindings)))
        }
        Call::DeregisterCheck(id) => put(format!("agent/check/deregister/{}", label(id)), None),
        Call::UpdateCheck { id, status, output } => {
            let json = json!({ "Status": status.name(), "Output": filler_text(*output) });
            put(format!("agent/check/update/{}", label(id)), Some(json))
        }
        Call::Register(registration) => {
            put("catalog/register".into(), Some(registration.to_json(bindings)))
        }
        Call::Deregister { node, service, check } => {
            let json = json!({
                "Node": live_label(node, bindings),
                "ServiceID": optional_label(service, bindings),
                "CheckID": optional_label(check, bindings),
            });
            put("catalog/deregister".into(), Some(json))
        }
    }
}

fn query_target(query: &Query, bindings: &Bindings) -> String {
    let (path, subject) = query.endpoint();
    let name = match subject {
        Subject::Nothing => String::new(),
        Subject::Key => escape(bindings.live_key(&query.name)),
        Subject::Label => escape(live_label(&query.name, bindings)),
        Subject::Session => live_session(&query.name, bindings),
    };

    let mut parameters = Vec::new();
    for (bit, flag) in QUERY_FLAGS.into_iter().enumerate() {
        if query.flags >> bit & 1 == 1 {
            parameters.push(if flag == "separator" { "separator=/" } else { flag }.to_string());
        }
    }
    for tag in &query.tags {
        parameters.push(format!("tag={}", percent_encode(tag).replace(['&', '+', ';'], "_")));
    }
    if query.index > 0 {
        let index = bindings.position(&query.name, query.index_field(), query.index);
        parameters.push(format!("index={index}"));
    }
    if query.wait_ms > 0 {
        parameters.push(format!("wait={}ms", bindings.wait_ms(query.wait_ms)));
    }

    let separator = if parameters.is_empty() { "" } else { "?" };
    format!("{path}{name}{separator}{}", parameters.join("&"))
}

fn encode_write(op: &KeyOp, bindings: &Bindings) -> HttpRequest {
    let index = bindings.position(&op.key, Field::Modified, op.index);
    let session = || live_session(op.session.as_deref().unwrap_or_default(), bindings);
    let (method, parameters) = match op.verb {
        Verb::Set => ("PUT", String::new()),
        Verb::Cas => ("PUT", format!("?cas={index}")),
        Verb::Lock => ("PUT", format!("?acquire={}", session())),
        Verb::Unlock => ("PUT", format!("?release={}", session())),
        Verb::Delete => ("DELETE", String::new()),
        Verb::DeleteCas => ("DELETE", format!("?cas={index}")),
        Verb::DeleteTree => ("DELETE", "?recurse".into()),
        _ => ("GET", String::new()),
    };

    let target = format!("kv/{}{parameters}", escape(bindings.live_key(&op.key)));
    HttpRequest { method, target, body: op.value.filler() }
}

fn txn_op(op: &KeyOp, bindings: &Bindings) -> Json {
    let verb = VERBS.iter().find(|(verb, _)| *verb == op.verb).expect("the table has each verb").1;
    json!({ "KV": {
        "Verb": verb,
        "Key": String::from_utf8_lossy(&bindings.live_key(&op.key)),
        "Value": op.has_value().then(|| BASE64_STANDARD.encode(op.value.filler())),
        "Index": bindings.position(&op.key, Field::Modified, op.index),
        "Session": op.session.as_ref().map_or(String::new(), |id| live_session(id, bindings)),
    } })
}
