//! `/v1/agent/service/`: the services of the client's host.

use std::net::IpAddr;

use quorate_base::sum::hash128;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Service};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::tables::key;
use quorate_realms::catalog::topics::Notice;
use quorate_realms::catalog::{SERVERS, State};
use serde_json::{Map, Value, json};

use super::checks::{self, Draft, is_status};
use crate::catalog::ServiceParts;
use crate::config::DATACENTER;
use crate::context::Context;
use crate::definitions::Definition;
use crate::host::Host;
use crate::json::{Object, put_value};
use crate::ops::{Ops, Plan, WriteResult, respond_empty};
use crate::progress::{Progress, ReadResult};
use crate::records::fields;
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::Request;
use crate::rows;
use crate::shapes::{self, decode};

/// The maximum number of checks in one registration. All of them are converted in one turn.
const CHECKS_MAX: usize = 256;

pub fn register(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let mut object = decode(&request.body)?;
    // An agent shows missing metadata as `{}`, whereas the catalog shows `null`.
    if shapes::get(&object, "Meta").is_null() {
        object.insert("Meta".into(), Map::new().into());
    }
    let bad = |why: String| Refused::new(400, why);
    if shapes::text(&object, "Name").map_err(decode_error)?.is_empty() {
        return Err(bad("Missing service name".into()));
    }
    complete(&mut object).map_err(bad)?;
    let parts = ServiceParts::read(&object, "Name")?;
    let one = shapes::get(&object, "Check");
    let many = shapes::get(&object, "Checks").as_array().map_or(&[][..], Vec::as_slice);
    let all: Vec<_> = std::iter::once(one).chain(many).filter_map(checks::non_empty).collect();
    if all.len() > CHECKS_MAX {
        let text =
            format!("a registration has at most {CHECKS_MAX} checks; add more with /v1/agent/check/register");
        return Err(Refused::new(413, text));
    }
    let definitions = all.iter().map(|check| Definition::read(check)).collect::<Result<Vec<_>, _>>();
    let definitions = definitions.map_err(|why| bad(format!("Invalid check: {why}")))?;

    let host = context.agent(request, state)?;
    let definitions: Vec<_> = definitions.into_iter().map(|one| one.with_origin(host.is_here)).collect();
    host.register(ops);
    ops.push(&Op::Service(Verb::Set, &host.name, parts.record()));
    let mut ids = Vec::new();
    for (nth, (check, definition)) in all.iter().zip(&definitions).enumerate() {
        let text = |name| shapes::text(check, name).map_err(decode_error);
        let or = |given: &str, default: String| if given.is_empty() { default } else { given.into() };
        let status = text("Status")?;
        if !status.is_empty() && !is_status(status) {
            return Err(bad("Status for checks must 'passing', 'warning', 'critical'".into()));
        }
        let place = if all.len() == 1 { String::new() } else { format!(":{}", nth + 1) };
        let id = or(text("CheckID")?, format!("service:{}{place}", parts.id));
        let draft = Draft {
            id: &id,
            name: &or(text("Name")?, format!("Service '{}' check", parts.name)),
            notes: text("Notes")?,
            status,
            service: parts.id,
            interval: &checks::shown(definition.interval),
            timeout: &checks::shown(definition.timeout),
            definition,
        };
        draft.push(context, &host, state, ops)?;
        ids.push(id);
    }
    if request.param("replace-existing-checks").is_some_and(|value| matches!(&*value, "" | "true")) {
        let is_old = |check: &Check<'_>| !ids.iter().any(|id| id.eq_ignore_ascii_case(check.id));
        for check in state.checks_on(&host.name, parts.id).filter(is_old) {
            ops.push(&Op::Check(Verb::Delete, &host.name, check));
        }
    }
    Ok(Plan::Commit(respond_empty))
}

/// Removes the sidecar's definition. It may contain a token, so it must not reach the catalog.
fn drop_sidecar(service: &mut Map<String, Value>) {
    for (name, value) in service.iter_mut() {
        if let Some(connect) = value.as_object_mut().filter(|_| name.eq_ignore_ascii_case("Connect")) {
            connect.retain(|name, _| !name.replace('_', "").eq_ignore_ascii_case("SidecarService"));
        }
    }
}

/// Validates a service and adds the tagged addresses that a Consul agent would add.
fn complete(service: &mut Map<String, Value>) -> Result<(), String> {
    drop_sidecar(service);
    if let Some(weights) = shapes::get(service, "Weights").as_object() {
        for name in ["Passing", "Warning"] {
            let weight = shapes::get(weights, name).as_i64();
            if weight.is_some_and(|weight| weight < i64::from(name == "Passing")) {
                let least = if name == "Passing" { "greater than 0" } else { "greater than or equal to 0" };
                return Err(format!("Invalid Weights: {name} must be {least}"));
            }
        }
    }
    if let Some(fault) = shapes::get(service, "Meta").as_object().and_then(meta_fault) {
        return Err(format!("Invalid Service Meta: {fault}"));
    }
    let address = shapes::text(service, "Address")?.parse::<IpAddr>();
    let Ok(address) = address else { return Ok(()) };
    if address.is_unspecified() {
        return Err("Invalid service address".into());
    }
    let mut tagged = shapes::get(service, "TaggedAddresses").as_object().cloned().unwrap_or_default();
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    for net in ["lan", "wan"] {
        let own = json!({"Address": address.to_string(), "Port": shapes::get(service, "Port")});
        tagged.entry(format!("{net}_{family}")).or_insert(own);
    }
    service.retain(|name, _| !name.replace('_', "").eq_ignore_ascii_case("TaggedAddresses"));
    service.insert("TaggedAddresses".into(), tagged.into());
    Ok(())
}

fn meta_fault(meta: &Map<String, Value>) -> Option<String> {
    if meta.len() > 64 {
        return Some("Node metadata cannot contain more than 64 key/value pairs".into());
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    meta.iter().find_map(|(name, value)| {
        let value = value.as_str().unwrap_or_default();
        let why = match name {
            _ if name.is_empty() => "Key cannot be blank",
            _ if !name.bytes().all(is_plain) => "Key contains invalid characters",
            _ if name.len() > 128 => "Key is too long (limit: 128 characters)",
            _ if name.starts_with("consul-") => "Key prefix 'consul-' is reserved for internal use",
            _ if value.len() > 512 => "Value is too long (limit: 512 characters)",
            _ => return None,
        };
        Some(format!("Couldn't load metadata pair ('{name}', '{value}'): {why}"))
    })
}

/// Finds the service that the path names. The `consul` service is reserved for the servers.
fn find<'a>(request: &Request, host: &Host, state: &'a State) -> Result<Service<'a>, Refused> {
    let id = String::from_utf8_lossy(request.key());
    let found = state.service(&host.name, &id).filter(|service| service.id != SERVERS);
    found.ok_or_else(|| {
        let text =
            format!("Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name.");
        Refused::new(404, text)
    })
}

pub fn deregister(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let host = context.agent(request, state)?;
    let service = find(request, &host, state)?;
    context.needs(On::Service, Access::ToWrite, service.name)?;
    ops.push(&Op::Service(Verb::Delete, &host.name, service));
    Ok(Plan::Commit(respond_empty))
}

/// The ids of the checks that mark a service or a node as under maintenance.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";
pub const NODE_MAINTENANCE: &str = "_node_maintenance";

fn is_enabled(request: &Request) -> Result<bool, Refused> {
    match request.param("enable").as_deref() {
        None => Err(Refused::new(400, "Missing value for enable")),
        Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        Some(other) => Err(Refused::new(400, format!("Invalid value for enable: {other:?}"))),
    }
}

/// Adds or removes a maintenance check. Enabling it again keeps the first reason.
fn maintain(
    request: &Request,
    host: &Host,
    state: &State,
    service: &str,
    ops: &mut Ops,
) -> Result<(), Refused> {
    let (what, id) = match service {
        "" => ("node", NODE_MAINTENANCE.into()),
        id => ("service", format!("{SERVICE_MAINTENANCE}{id}")),
    };
    let check = Check { id: &id, service, status: "critical", ..Check::default() };
    match (is_enabled(request)?, state.check(&host.name, &id)) {
        (true, None) => {
            let default = format!(
                "Maintenance mode is enabled for this {what}, but no reason was provided. This is a default message."
            );
            let reason = request.param("reason").filter(|reason| !reason.is_empty());
            let name = if service.is_empty() { "Node Maintenance Mode" } else { "Service Maintenance Mode" };
            let shown =
                json!({"Name": name, "Notes": reason.unwrap_or(default.into()), "Type": "maintenance"});
            let body = shapes::body(shapes::CHECK, shown.as_object().expect("the value is an object"))
                .map_err(decode_error)?;
            host.register(ops);
            ops.push(&Op::Check(Verb::Set, &host.name, Check { body: &body, ..check }));
        }
        (false, Some(_)) => ops.push(&Op::Check(Verb::Delete, &host.name, check)),
        _ => {}
    }
    Ok(())
}

pub fn maintenance(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    request.name("Missing service ID")?;
    is_enabled(request)?;
    let host = context.agent(request, state)?;
    maintain(request, &host, state, find(request, &host, state)?.id, ops)?;
    Ok(Plan::Commit(respond_empty))
}

pub fn node_maintenance(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
) -> WriteResult {
    maintain(request, &context.agent(request, state)?, state, "", ops)?;
    Ok(Plan::Commit(respond_empty))
}

pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent(request, state)?;
    let mut all = Object::begin(&mut reply.body);
    let services = state.services_of(&host.name).filter(|service| service.id != SERVERS);
    for service in services.filter(|service| context.can_read(On::Service, service.name)) {
        put(all.name(service.id), &service, "");
    }
    all.end();
    rows::retain(request, rows::SERVICE, reply)
}

/// Returns one service. With `?hash`, blocks until the service's content hash differs.
pub fn show(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent(request, state)?;
    let id = String::from_utf8_lossy(request.key());
    let Some(service) = state.service(&host.name, &id) else {
        return Err(Refused::new(404, format!("unknown service ID: {id}")));
    };
    context.needs(On::Service, Access::ToRead, service.name)?;
    let mut plain = Vec::new();
    put(&mut plain, &service, "");
    let hash = format!("{:x}", hash128(&plain) as u64);
    if request.param("hash").is_some_and(|known| known == hash) && !request.is_due {
        let mut notices = Vec::new();
        Notice::Node(&key(&[&host.name])).write(&mut notices);
        return Ok(Progress::Wait(notices));
    }
    put(&mut reply.body, &service, &hash);
    reply.header("X-Consul-Contenthash", hash);
    Ok(Progress::Done)
}

/// Writes a service in the agent's format, without the catalog's fields. A nonempty `hash` becomes `ContentHash`.
pub fn put(out: &mut Vec<u8>, service: &Service<'_>, hash: &str) {
    let mut object = Object::begin(out);
    object.text("ID", service.id);
    object.text("Service", service.name);
    object.raw("Tags", service.tags);
    let mut fields = fields(service.body);
    fields.entry("Port").or_insert(0.into());
    for name in ["Proxy", "Connect", "PeerName"] {
        fields.remove(name);
    }
    fields.iter().for_each(|(name, value)| put_value(object.name(name), value));
    if !hash.is_empty() {
        object.text("ContentHash", hash);
    }
    object.text("Datacenter", DATACENTER);
    object.end();
}
