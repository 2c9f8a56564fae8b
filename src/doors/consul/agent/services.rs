//! `/v1/agent/service/`: the services of the client's host.

use std::net::IpAddr;

use quorate_base::checksum::hash128;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Service};
use quorate_realms::catalog::rules::{Access, Resource};
use quorate_realms::catalog::tables::TableId;
use quorate_realms::catalog::tables::key;
use quorate_realms::catalog::topics::Notification;
use quorate_realms::catalog::{SERVER_SERVICE, State};
use serde_json::{Map, Value, json};

use super::checks::{self, CheckRegistration, is_valid_status};
use crate::catalog::ServiceParts;
use crate::context::Context;
use crate::definitions::CheckDefinition;
use crate::error::{ApiError, decode_error};
use crate::filter_fields;
use crate::host::Host;
use crate::json::{ObjectWriter, put_value};
use crate::lists::ListSource;
use crate::ops::{Ops, WritePlan, WriteResult, respond_empty};
use crate::progress::{Progress, ReadResult};
use crate::records::parse_fields;
use crate::reply::Reply;
use crate::request::Request;
use crate::schema::{self, decode};

/// The maximum number of checks in one registration. The limit bounds the work of the turn that parses them all.
const CHECKS_MAX: usize = 256;

/// A validated registration of a service.
pub struct Registration {
    pub service: Map<String, Value>,
    /// Each check with its `CheckID` and `Name` filled in, and its definition.
    pub checks: Vec<(Map<String, Value>, CheckDefinition)>,
}

impl Registration {
    pub fn parse(body: &[u8]) -> Result<Registration, ApiError> {
        let mut service = decode(body)?;
        // An agent shows missing metadata as `{}`, whereas the catalog shows `null`.
        if schema::get(&service, "Meta").is_null() {
            service.insert("Meta".into(), Map::new().into());
        }
        let bad_request = |error: String| ApiError::new(400, error);
        if schema::text(&service, "Name").map_err(decode_error)?.is_empty() {
            return Err(bad_request("Missing service name".into()));
        }
        validate_and_complete(&mut service).map_err(bad_request)?;
        let parts = ServiceParts::parse(&service, "Name")?;
        let single_check = schema::get(&service, "Check");
        let check_list = schema::get(&service, "Checks").as_array().map_or(&[][..], Vec::as_slice);
        let check_specs: Vec<_> =
            std::iter::once(single_check).chain(check_list).filter_map(checks::non_empty).collect();
        if check_specs.len() > CHECKS_MAX {
            let text =
                format!("a registration has at most {CHECKS_MAX} checks; add more with /v1/agent/check/register");
            return Err(ApiError::new(413, text));
        }
        let mut checks = Vec::new();
        for (index, check) in check_specs.iter().enumerate() {
            let definition =
                CheckDefinition::parse(check).map_err(|error| bad_request(format!("Invalid check: {error}")))?;
            let text = |name| schema::text(check, name).map_err(decode_error);
            if !text("Status")?.is_empty() && !is_valid_status(text("Status")?) {
                return Err(bad_request("Status for checks must 'passing', 'warning', 'critical'".into()));
            }
            let suffix = if check_specs.len() == 1 { String::new() } else { format!(":{}", index + 1) };
            let mut named_check = (*check).clone();
            for (field, default) in [
                ("CheckID", format!("service:{}{suffix}", parts.id)),
                ("Name", format!("Service '{}' check", parts.name)),
            ] {
                named_check.insert(
                    field.into(),
                    Some(text(field)?).filter(|value| !value.is_empty()).unwrap_or(&default).into(),
                );
            }
            checks.push((named_check, definition));
        }
        Ok(Registration { service, checks })
    }
}

pub fn register(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let Registration { service, checks: check_specs } = Registration::parse(&request.body)?;
    let parts = ServiceParts::parse(&service, "Name")?;
    let host = context.agent_host(request, state)?;
    host.register(ops);
    ops.push(&Op::Service(Verb::Set, &host.name, parts.record()));
    let mut ids = Vec::new();
    for (check, definition) in check_specs {
        let text = |name| schema::text(&check, name).map_err(decode_error);
        let definition = definition.registered_by(context.registrant(request).for_host(&host));
        let registration = CheckRegistration {
            id: text("CheckID")?,
            name: text("Name")?,
            notes: text("Notes")?,
            status: text("Status")?,
            service: parts.id,
            interval: &checks::format_optional_duration(definition.interval),
            timeout: &checks::format_optional_duration(definition.timeout),
            definition: &definition,
        };
        registration.push(request, context, &host, state, ops)?;
        ids.push(registration.id.to_owned());
    }
    if request.param("replace-existing-checks").is_some_and(|value| matches!(&*value, "" | "true")) {
        let is_stale = |check: &Check<'_>| !ids.iter().any(|id| id.eq_ignore_ascii_case(check.id));
        for check in state.service_checks(&host.name, parts.id).filter(is_stale) {
            ops.push(&Op::Check(Verb::Delete, &host.name, check));
        }
    }
    Ok(WritePlan::Commit(respond_empty))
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
fn validate_and_complete(service: &mut Map<String, Value>) -> Result<(), String> {
    drop_sidecar(service);
    if let Some(weights) = schema::get(service, "Weights").as_object() {
        for name in ["Passing", "Warning"] {
            let weight = schema::get(weights, name).as_i64();
            if weight.is_some_and(|weight| weight < i64::from(name == "Passing")) {
                let requirement = if name == "Passing" { "greater than 0" } else { "greater than or equal to 0" };
                return Err(format!("Invalid Weights: {name} must be {requirement}"));
            }
        }
    }
    if let Some(error) = schema::get(service, "Meta").as_object().and_then(validate_meta) {
        return Err(format!("Invalid Service Meta: {error}"));
    }
    let address = schema::text(service, "Address")?.parse::<IpAddr>();
    let Ok(address) = address else { return Ok(()) };
    if address.is_unspecified() {
        return Err("Invalid service address".into());
    }
    let mut tagged_addresses = schema::get(service, "TaggedAddresses").as_object().cloned().unwrap_or_default();
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    for net in ["lan", "wan"] {
        let entry = json!({"Address": address.to_string(), "Port": schema::get(service, "Port")});
        tagged_addresses.entry(format!("{net}_{family}")).or_insert(entry);
    }
    service.retain(|name, _| !name.replace('_', "").eq_ignore_ascii_case("TaggedAddresses"));
    service.insert("TaggedAddresses".into(), tagged_addresses.into());
    Ok(())
}

pub fn validate_meta(meta: &Map<String, Value>) -> Option<String> {
    if meta.len() > 64 {
        return Some("Node metadata cannot contain more than 64 key/value pairs".into());
    }
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    meta.iter().find_map(|(name, value)| {
        let value = value.as_str().unwrap_or_default();
        let error = match name {
            _ if name.is_empty() => "Key cannot be blank",
            _ if !name.bytes().all(is_valid_byte) => "Key contains invalid characters",
            _ if name.len() > 128 => "Key is too long (limit: 128 characters)",
            _ if name.starts_with("consul-") => "Key prefix 'consul-' is reserved for internal use",
            _ if value.len() > 512 => "Value is too long (limit: 512 characters)",
            _ => return None,
        };
        Some(format!("Couldn't load metadata pair ('{name}', '{value}'): {error}"))
    })
}

/// Finds the service whose id is in the request path. The `consul` service is reserved for the servers.
fn find<'a>(request: &Request, host: &Host, state: &'a State) -> Result<Service<'a>, ApiError> {
    let id = String::from_utf8_lossy(request.key());
    let service = state.service(&host.name, &id).filter(|service| service.id != SERVER_SERVICE);
    service.ok_or_else(|| {
        let text = format!("Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name.");
        ApiError::new(404, text)
    })
}

pub fn deregister(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let host = context.agent_host(request, state)?;
    let service = find(request, &host, state)?;
    context.require(Resource::Service, Access::ToWrite, service.name)?;
    ops.push(&Op::Service(Verb::Delete, &host.name, service));
    Ok(WritePlan::Commit(respond_empty))
}

/// The ids of the checks that mark a service or a node as under maintenance.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";
pub const NODE_MAINTENANCE: &str = "_node_maintenance";

fn parse_enable(request: &Request) -> Result<bool, ApiError> {
    match request.param("enable").as_deref() {
        None => Err(ApiError::new(400, "Missing value for enable")),
        Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        Some(other) => Err(ApiError::new(400, format!("Invalid value for enable: {other:?}"))),
    }
}

/// Adds or removes a maintenance check. Enabling it again keeps the first reason.
fn set_maintenance(
    request: &Request,
    host: &Host,
    state: &State,
    service: &str,
    ops: &mut Ops,
) -> Result<(), ApiError> {
    let (subject, id) = match service {
        "" => ("node", NODE_MAINTENANCE.into()),
        id => ("service", format!("{SERVICE_MAINTENANCE}{id}")),
    };
    let check = Check { id: &id, service, status: "critical", ..Check::default() };
    match (parse_enable(request)?, state.check(&host.name, &id)) {
        (true, None) => {
            let default_reason = format!(
                "Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
            );
            let reason = request.param("reason").filter(|reason| !reason.is_empty());
            let name = if service.is_empty() { "Node Maintenance Mode" } else { "Service Maintenance Mode" };
            let check_json =
                json!({"Name": name, "Notes": reason.unwrap_or(default_reason.into()), "Type": "maintenance"});
            let body = schema::normalize(schema::CHECK, check_json.as_object().expect("the value is an object"))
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
    request.required_name("Missing service ID")?;
    parse_enable(request)?;
    let host = context.agent_host(request, state)?;
    set_maintenance(request, &host, state, find(request, &host, state)?.id, ops)?;
    Ok(WritePlan::Commit(respond_empty))
}

pub fn node_maintenance(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    set_maintenance(request, &context.agent_host(request, state)?, state, "", ops)?;
    Ok(WritePlan::Commit(respond_empty))
}

pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let source = ListSource::by_names(state, TableId::Services, &[&host.name]);
    reply.list_enclosed(request, filter_fields::SERVICE, &source, (b"{", b"}"), |rows, _, record| {
        let service = Service::open(record).filter(|service| service.id != SERVER_SERVICE);
        if let Some(service) = service.filter(|service| context.can_read(Resource::Service, service.name)) {
            rows.add_named(service.id, |out| put_agent_service(out, context, &service, ""));
        }
    })
}

/// Returns one service. With `?hash`, blocks until the service's content hash differs.
pub fn read_service(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let id = String::from_utf8_lossy(request.key());
    let Some(service) = state.service(&host.name, &id) else {
        return Err(ApiError::new(404, format!("unknown service ID: {id}")));
    };
    context.require(Resource::Service, Access::ToRead, service.name)?;
    let mut unhashed = Vec::new();
    put_agent_service(&mut unhashed, context, &service, "");
    let hash = format!("{:x}", hash128(&unhashed) as u64);
    if request.param("hash").is_some_and(|client_hash| client_hash == hash) && !request.is_wait_over {
        let mut notifications = Vec::new();
        Notification::Node(&key(&[&host.name])).write(&mut notifications);
        return Ok(Progress::Wait(notifications));
    }
    put_agent_service(&mut reply.body, context, &service, &hash);
    reply.add_header("X-Consul-Contenthash", hash);
    Ok(Progress::Done)
}

/// Writes a service in the agent's format, without the catalog's fields. A nonempty `hash` becomes `ContentHash`.
pub fn put_agent_service(out: &mut Vec<u8>, context: &Context<'_>, service: &Service<'_>, hash: &str) {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", service.id);
    object.text("Service", service.name);
    object.raw("Tags", service.tags);
    let mut fields = parse_fields(service.body);
    fields.entry("Port").or_insert(0.into());
    for name in ["Proxy", "Connect", "PeerName"] {
        fields.remove(name);
    }
    fields.iter().for_each(|(name, value)| put_value(object.field(name), value));
    if !hash.is_empty() {
        object.text("ContentHash", hash);
    }
    object.text("Datacenter", context.datacenter());
    object.end();
}
