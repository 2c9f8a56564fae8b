//! Reads, claims and removes Consul's keys, sessions and catalog.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value as Json, json};

use super::catalog::{Check, Registration, Service, items, split_check_id, text};
use super::{Call, KEYS, KeyOp, NOT_FOUND, Query, Request, Verb, wire};
use crate::bindings::label_prefix;
use crate::mask::Names;
use crate::record::{self, Field, Name, Response, Version};
use crate::state::{Caller, StartingState, check};

fn request(call: Call) -> record::Request {
    record::Request::Consul(Request::new(call))
}

/// Returns null if nothing was found.
fn query(caller: &mut dyn Caller, server: usize, query: Query) -> Result<Json> {
    let action = format!("read /v1/{}", query.endpoint().0);
    let reply = check(caller.call(server, request(Call::Query(query)))?, &[NOT_FOUND], &action)?;
    match reply.code {
        0 => serde_json::from_slice(&reply.body).with_context(|| format!("cannot {action}")),
        _ => Ok(Json::Null),
    }
}

fn get(caller: &mut dyn Caller, server: usize, path: &str, name: &[u8]) -> Result<Json> {
    query(caller, server, Query::new(path, name.into(), 0))
}

fn keys_under(caller: &mut dyn Caller, prefix: &str) -> Result<Json> {
    query(caller, 0, Query::new("kv/", prefix.into(), KEYS))
}

fn values(object: &Json) -> impl Iterator<Item = &Json> {
    object.as_object().into_iter().flat_map(|object| object.values())
}

pub fn scan(caller: &mut dyn Caller, state: &mut StartingState<'_>) -> Result<()> {
    for session in items(&get(caller, 0, "session/list", b"")?) {
        let assigned = vec![state.masker().id(text(session, "ID"))];
        let response = Response { assigned, ..Response::default() };
        state.add(0, request(wire::parse_session(session)), response)?;
    }

    for key in items(&keys_under(caller, "")?).filter_map(Json::as_str) {
        for entry in items(&get(caller, 0, "kv/", key.as_bytes())?) {
            add_key(entry, state)?;
        }
    }

    let mut agents = BTreeSet::new();
    for server in 0..caller.server_count() {
        let name = text(&get(caller, server, "agent/self", b"")?["Config"], "NodeName").to_vec();
        if agents.insert(name) {
            add_agent(caller, server, state)?;
        }
    }

    let nodes = get(caller, 0, "catalog/nodes", b"")?;
    let nodes = items(&nodes).map(|node| text(node, "Node"));
    nodes.filter(|node| !agents.contains(*node)).try_for_each(|node| add_node(caller, node, state))
}

/// A read follows the write, because only a read returns the index.
fn add_key(entry: &Json, state: &mut StartingState<'_>) -> Result<()> {
    let masker = state.masker();
    let key = masker.key(text(entry, "Key"));
    let value = BASE64_STANDARD.decode(text(entry, "Value")).context("a value is malformed")?;
    let session = Some(text(entry, "Session")).filter(|id| !id.is_empty()).map(|id| masker.id(id));

    let verb = if session.is_some() { Verb::Lock } else { Verb::Set };
    let write = KeyOp { value: masker.value(&value), session, ..KeyOp::new(verb, key.clone()) };
    state.add(0, request(Call::Write(write)), Response::default())?;

    let index = entry["ModifyIndex"].as_u64().unwrap_or(0);
    let read = Query::new("kv/", key.clone(), 0);
    let version = |field| Version { name: key.clone(), field, order: index, number: index };
    let versions = vec![version(read.index_field()), version(Field::Modified)];
    state.add(0, request(Call::Query(read)), Response { versions, ..Response::default() })
}

fn add_agent(caller: &mut dyn Caller, server: usize, state: &mut StartingState<'_>) -> Result<()> {
    for service in values(&get(caller, server, "agent/services", b"")?) {
        let call = Call::RegisterService(Service::parse(service, state.masker()));
        state.add(server, request(call), Response::default())?;
    }
    for check in values(&get(caller, server, "agent/checks", b"")?) {
        let call = Call::RegisterCheck(Check::parse(check, &["CheckID"], state.masker()));
        state.add(server, request(call), Response::default())?;
    }
    Ok(())
}

fn add_node(caller: &mut dyn Caller, node: &[u8], state: &mut StartingState<'_>) -> Result<()> {
    let services = get(caller, 0, "catalog/node/", node)?;
    let checks = get(caller, 0, "health/node/", node)?;

    // The node's own checks have no service.
    for service in [&Json::Null].into_iter().chain(values(&services["Services"])) {
        let checks = items(&checks).filter(|check| text(check, "ServiceID") == text(service, "ID"));
        let json = json!({
            "Node": String::from_utf8_lossy(node),
            "Service": service,
            "Checks": Json::from_iter(checks.cloned()),
        });
        let call = Call::Register(Registration::parse(&json, state.masker()));
        state.add(0, request(call), Response::default())?;
    }
    Ok(())
}

pub fn claim(caller: &mut dyn Caller, root: &str) -> Result<bool> {
    let has_keys = items(&keys_under(caller, &format!("{root}/"))?).next().is_some();
    Ok(!has_keys && removals(caller, root)?.is_empty())
}

pub fn remove(caller: &mut dyn Caller, root: &str) -> Result<()> {
    let delete = Call::Write(KeyOp::new(Verb::DeleteTree, format!("{root}/").into()));
    for (server, call) in removals(caller, root)?.into_iter().chain([(0, delete)]) {
        check(caller.call(server, request(call))?, &[NOT_FOUND], "remove the replay's data")?;
    }
    Ok(())
}

/// The calls that remove the sessions, services, checks and nodes of a replay, with their servers.
fn removals(caller: &mut dyn Caller, root: &str) -> Result<Vec<(usize, Call)>> {
    let prefix = label_prefix(root);
    let own_name = |json: &Json, field| {
        let name = text(json, field);
        let label = split_check_id(name).map_or(name, |(service, _)| service);
        is_label_of_copy(label, &prefix).then(|| Name::from(name))
    };

    let mut calls = Vec::new();
    for session in items(&get(caller, 0, "session/list", b"")?) {
        let destroy = |_| (0, Call::DestroySession(text(session, "ID").into()));
        calls.extend(own_name(session, "Name").map(destroy));
    }

    for server in 0..caller.server_count() {
        let checks = get(caller, server, "agent/checks", b"")?;
        let checks = values(&checks).filter(|check| text(check, "ServiceID").is_empty());
        let ids = checks.filter_map(|check| own_name(check, "CheckID"));
        calls.extend(ids.map(|id| (server, Call::DeregisterCheck(id))));

        let services = get(caller, server, "agent/services", b"")?;
        let ids = values(&services).filter_map(|service| own_name(service, "ID"));
        calls.extend(ids.map(|id| (server, Call::DeregisterService(id))));
    }

    for node in items(&get(caller, 0, "catalog/nodes", b"")?) {
        let deregister =
            |node| (0, Call::Deregister { node, service: Name::new(), check: Name::new() });
        calls.extend(own_name(node, "Node").map(deregister));
    }
    Ok(calls)
}

/// Whether `prefix` is followed by the number of a copy and a hyphen.
fn is_label_of_copy(label: &[u8], prefix: &str) -> bool {
    let rest = label.strip_prefix(prefix.as_bytes()).unwrap_or_default();
    let digit_count = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    digit_count > 0 && rest.get(digit_count) == Some(&b'-')
}
