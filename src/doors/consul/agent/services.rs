//! `/v1/agent/service/`: the services of the client's host.

use std::net::IpAddr;

use quorate_base::sum::hash128;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Service};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::tables::key;
use quorate_realms::catalog::topics::Notice;
use quorate_realms::catalog::{SERVERS, State};
use serde_json::{Map, Value, json};

use super::checks::{self, Draft, is_status};
use crate::catalog::ServiceParts;
use crate::context::Context;
use crate::definitions::Definition;
use crate::host::Host;
use crate::json::{Object, put_value};
use crate::lists::Source;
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

/// A validated registration of a service.
pub struct Registration {
    pub service: Map<String, Value>,
    /// Each check with its `CheckID` and `Name` filled in, and its definition.
    pub checks: Vec<(Map<String, Value>, Definition)>,
}

impl Registration {
    pub fn read(body: &[u8]) -> Result<Registration, Refused> {
        let mut service = decode(body)?;
        // An agent shows missing metadata as `{}`, whereas the catalog shows `null`.
        if shapes::get(&service, "Meta").is_null() {
            service.insert("Meta".into(), Map::new().into());
        }
        let bad = |why: String| Refused::new(400, why);
        if shapes::text(&service, "Name").map_err(decode_error)?.is_empty() {
            return Err(bad("Missing service name".into()));
        }
        complete(&mut service).map_err(bad)?;
        let parts = ServiceParts::read(&service, "Name")?;
        let one = shapes::get(&service, "Check");
        let many = shapes::get(&service, "Checks").as_array().map_or(&[][..], Vec::as_slice);
        let all: Vec<_> = std::iter::once(one).chain(many).filter_map(checks::non_empty).collect();
        if all.len() > CHECKS_MAX {
            let text = format!(
                "a registration has at most {CHECKS_MAX} checks; add more with /v1/agent/check/register"
            );
            return Err(Refused::new(413, text));
        }
        let mut checks = Vec::new();
        for (nth, check) in all.iter().enumerate() {
            let definition = Definition::read(check).map_err(|why| bad(format!("Invalid check: {why}")))?;
            let text = |name| shapes::text(check, name).map_err(decode_error);
            if !text("Status")?.is_empty() && !is_status(text("Status")?) {
                return Err(bad("Status for checks must 'passing', 'warning', 'critical'".into()));
            }
            let place = if all.len() == 1 { String::new() } else { format!(":{}", nth + 1) };
            let mut named = (*check).clone();
            for (field, usual) in [
                ("CheckID", format!("service:{}{place}", parts.id)),
                ("Name", format!("Service '{}' check", parts.name)),
            ] {
                named.insert(
                    field.into(),
                    Some(text(field)?).filter(|given| !given.is_empty()).unwrap_or(&usual).into(),
                );
            }
            checks.push((named, definition));
        }
        Ok(Registration { service, checks })
    }
}

pub fn register(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let Registration { service, checks: all } = Registration::read(&request.body)?;
    let parts = ServiceParts::read(&service, "Name")?;
    let host = context.agent(request, state)?;
    host.register(ops);
    ops.push(&Op::Service(Verb::Set, &host.name, parts.record()));
    let mut ids = Vec::new();
    for (check, definition) in all {
        let text = |name| shapes::text(&check, name).map_err(decode_error);
        let definition = definition.registered_by(context.registrant(request).on(&host));
        let draft = Draft {
            id: text("CheckID")?,
            name: text("Name")?,
            notes: text("Notes")?,
            status: text("Status")?,
            service: parts.id,
            interval: &checks::shown(definition.interval),
            timeout: &checks::shown(definition.timeout),
            definition: &definition,
        };
        draft.push(request, context, &host, state, ops)?;
        ids.push(draft.id.to_owned());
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

pub fn meta_fault(meta: &Map<String, Value>) -> Option<String> {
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
    let source = Source::named(state, Place::Services, &[&host.name]);
    reply.list_within(request, rows::SERVICE, &source, (b"{", b"}"), |rows, _, record| {
        let service = Service::open(record).filter(|service| service.id != SERVERS);
        if let Some(service) = service.filter(|service| context.can_read(On::Service, service.name)) {
            rows.add_named(service.id, |out| put(out, context, &service, ""));
        }
    })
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
    put(&mut plain, context, &service, "");
    let hash = format!("{:x}", hash128(&plain) as u64);
    if request.param("hash").is_some_and(|known| known == hash) && !request.is_due {
        let mut notices = Vec::new();
        Notice::Node(&key(&[&host.name])).write(&mut notices);
        return Ok(Progress::Wait(notices));
    }
    put(&mut reply.body, context, &service, &hash);
    reply.header("X-Consul-Contenthash", hash);
    Ok(Progress::Done)
}

/// Writes a service in the agent's format, without the catalog's fields. A nonempty `hash` becomes `ContentHash`.
pub fn put(out: &mut Vec<u8>, context: &Context<'_>, service: &Service<'_>, hash: &str) {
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
    object.text("Datacenter", context.datacenter());
    object.end();
}
