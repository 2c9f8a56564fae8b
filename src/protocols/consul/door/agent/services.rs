//! `/v1/agent/service/`: the services of the client's host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use quorate_base::Nanos;
use quorate_base::checksum::hash128;
use serde_json::{Map, json};

use super::checks::{CheckRegistration, is_valid_status};
use crate::codecs::filter::parse_bool;
use crate::door::catalog::ServiceParts;
use crate::door::definitions::CheckDefinition;
use crate::door::filter_fields;
use crate::door::host::Host;
use crate::door::prelude::*;
use crate::door::records::parse_fields;
use crate::realm::SERVER_SERVICE;
use crate::realm::records::{Check, Service};
use crate::realm::tables::{TableId, key};

/// An estimate of the memory that a check of a registration needs, besides its names.
const CHECK_BYTES: usize = 1 << 10;

/// A validated registration of a service.
pub struct Registration {
    pub service: JsonObject,
    /// The service's checks, each as its JSON object (with `CheckID` and `Name` filled in) and its
    /// parsed definition.
    pub checks: Vec<(JsonObject, CheckDefinition)>,
}

impl Registration {
    pub fn parse(body: &[u8], meter: &Meter) -> Result<Registration, ApiError> {
        let mut service = decode(body, meter)?;
        // For a service without metadata, the agent endpoints show `{}`, whereas the catalog
        // endpoints show `null`.
        if schema::get(&service, "Meta").is_null() {
            service.insert("Meta".into(), Map::new().into());
        }

        if schema::text(&service, "Name").map_err(decode_error)?.is_empty() {
            return Err(bad_request("Missing service name"));
        }
        validate_and_complete(&mut service).map_err(bad_request)?;
        let parts = ServiceParts::parse(&service, "Name")?;

        let check_specs: Vec<_> =
            schema::checks(&service).filter(|check| !check.is_empty()).collect();
        let mut checks = Vec::new();
        for (index, check) in check_specs.iter().enumerate() {
            // The default id and name of each check repeat those of the service.
            let check_bytes = CHECK_BYTES + parts.id.len() + parts.name.len();
            meter.try_charge_each(Rate::ENCODE, check_bytes)?;
            meter.check_memory((index + 1) * check_bytes)?;

            let definition = CheckDefinition::parse(check)
                .map_err(|error| bad_request(format!("Invalid check: {error}")))?;
            let text = |name| schema::text(check, name).map_err(decode_error);
            if !text("Status")?.is_empty() && !is_valid_status(text("Status")?) {
                return Err(bad_request("Status for checks must 'passing', 'warning', 'critical'"));
            }

            let suffix =
                if check_specs.len() == 1 { String::new() } else { format!(":{}", index + 1) };
            let mut named_check = (*check).clone();
            let default_id = format!("service:{}{suffix}", parts.id);
            for (field, default) in
                [("CheckID", default_id), ("Name", format!("Service '{}' check", parts.name))]
            {
                let value = text(field)?;
                named_check.insert(
                    field.into(),
                    if value.is_empty() { default.into() } else { value.into() },
                );
            }
            checks.push((named_check, definition));
        }

        Ok(Registration { service, checks })
    }
}

pub fn register(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let Registration { service, checks: check_specs } =
        Registration::parse(&request.body, context.meter)?;
    let parts = ServiceParts::parse(&service, "Name")?;
    let host = context.agent_host(request, state)?;
    host.register(ops);
    ops.push(&Op::Service(Verb::Set, &host.name, parts.record()));

    let mut check_ids = BTreeSet::new();
    // Unlike a standalone check, a check inside a service definition shows an unset duration as an
    // empty string.
    let format_duration = |duration: Nanos| {
        if duration.0 == 0 { String::new() } else { schema::format_duration(duration) }
    };
    for (check, definition) in check_specs {
        let id = schema::text(&check, "CheckID").map_err(decode_error)?;
        let registration = CheckRegistration {
            id,
            service: parts.id,
            object: &check,
            definition,
            format_duration,
        };
        registration.push(request, context, &host, state, ops)?;
        check_ids.insert(id.to_ascii_lowercase());
    }

    if request.param("replace-existing-checks").is_some_and(|value| matches!(&*value, "" | "true"))
    {
        let mut old_checks = state.service_check_heads(&host.name, parts.id)?;
        while let Some(Check { id, service, .. }) = old_checks.try_next()? {
            if !check_ids.contains(&id.to_ascii_lowercase()) {
                ops.push(&Op::Check(
                    Verb::Delete,
                    &host.name,
                    Check { id, service, ..Check::default() },
                ));
            }
        }
    }
    Ok(WritePlan::Commit(respond_empty))
}

/// Removes the definition of a Connect sidecar service, which may contain a token and therefore
/// must not reach the catalog.
fn drop_sidecar(service: &mut JsonObject) {
    for (name, value) in service.iter_mut() {
        if let Some(connect) =
            value.as_object_mut().filter(|_| name.eq_ignore_ascii_case("Connect"))
        {
            connect.retain(|name, _| !name.replace('_', "").eq_ignore_ascii_case("SidecarService"));
        }
    }
}

/// Validates a service and adds the tagged addresses that a Consul agent would add.
fn validate_and_complete(service: &mut JsonObject) -> Result<(), String> {
    drop_sidecar(service);
    if let Some(weights) = schema::get(service, "Weights").as_object() {
        for name in ["Passing", "Warning"] {
            let weight = schema::get(weights, name).as_i64();
            if weight.is_some_and(|weight| weight < i64::from(name == "Passing")) {
                let requirement =
                    if name == "Passing" { "greater than 0" } else { "greater than or equal to 0" };
                return Err(format!("Invalid Weights: {name} must be {requirement}"));
            }
        }
    }

    if let Some(error) = schema::get(service, "Meta").as_object().and_then(validate_meta) {
        return Err(format!("Invalid Service Meta: {error}"));
    }

    let Ok(address) = schema::text(service, "Address")?.parse::<IpAddr>() else { return Ok(()) };
    if address.is_unspecified() {
        return Err("Invalid service address".into());
    }

    let mut tagged_addresses =
        schema::get(service, "TaggedAddresses").as_object().cloned().unwrap_or_default();
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    for network in ["lan", "wan"] {
        let entry = json!({"Address": address.to_string(), "Port": schema::get(service, "Port")});
        tagged_addresses.entry(format!("{network}_{family}")).or_insert(entry);
    }
    service.retain(|name, _| !name.replace('_', "").eq_ignore_ascii_case("TaggedAddresses"));
    service.insert("TaggedAddresses".into(), tagged_addresses.into());
    Ok(())
}

pub fn validate_meta(meta: &JsonObject) -> Option<String> {
    if meta.len() > 64 {
        return Some("Node metadata cannot contain more than 64 key/value pairs".into());
    }
    meta.iter().find_map(|(name, value)| {
        let value = value.as_str().unwrap_or_default();
        let error = match name {
            _ if name.is_empty() => "Key cannot be blank",
            _ if !has_simple_chars(name) => "Key contains invalid characters",
            _ if name.len() > 128 => "Key is too long (limit: 128 characters)",
            _ if name.starts_with("consul-") => "Key prefix 'consul-' is reserved for internal use",
            _ if value.len() > 512 => "Value is too long (limit: 512 characters)",
            _ => return None,
        };
        Some(format!("Couldn't load metadata pair ('{name}', '{value}'): {error}"))
    })
}

/// Finds the service whose id is in the request path. The `consul` service is reserved for the
/// servers and counts as unknown.
fn find_service<'a>(
    request: &Request,
    host: &Host,
    state: Reader<'a>,
) -> Result<Service<'a>, ApiError> {
    let id = request.key_text();
    let service = state.service(&host.name, &id).filter(|service| service.id != SERVER_SERVICE);
    service.ok_or_else(|| {
        let text = format!(
            "Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name."
        );
        ApiError::new(404, text)
    })
}

pub fn deregister(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let host = context.agent_host(request, state)?;
    let service = find_service(request, &host, state)?;
    context.require(Resource::Service, Access::ToWrite, service.name)?;
    ops.push(&Op::Service(
        Verb::Delete,
        &host.name,
        Service { id: service.id, name: service.name, ..Service::default() },
    ));
    Ok(WritePlan::Commit(respond_empty))
}

/// The prefix of the id of the check that marks a service as under maintenance. The service's id
/// follows.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";
/// The id of the check that marks a node as under maintenance.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";

fn parse_enable(request: &Request) -> Result<bool, ApiError> {
    let text = request.param("enable").ok_or_else(|| bad_request("Missing value for enable"))?;
    parse_bool(&text).ok_or_else(|| bad_request(format!("Invalid value for enable: {text:?}")))
}

/// Adds or removes the maintenance check of `service`, or of the node if `service` is empty. If
/// maintenance is already enabled, the check keeps its original reason.
fn set_maintenance(
    request: &Request,
    host: &Host,
    state: Reader<'_>,
    service: &str,
    ops: &mut Ops,
) -> WriteResult {
    let (subject, id) = match service {
        "" => ("node", NODE_MAINTENANCE.into()),
        id => ("service", format!("{SERVICE_MAINTENANCE}{id}")),
    };
    let check = Check { id: &id, service, status: "critical", ..Check::default() };

    match (parse_enable(request)?, state.check(&host.name, &id)) {
        (true, None) => {
            let default_reason = format!(
                "Maintenance mode is enabled for this {subject}, but no reason was provided. This \
                 is a default message."
            );
            let reason = request.non_empty_param("reason");
            let name = if service.is_empty() {
                "Node Maintenance Mode"
            } else {
                "Service Maintenance Mode"
            };
            let fields = json!({
                "Name": name,
                "Notes": reason.unwrap_or(default_reason.into()),
                "Type": "maintenance",
            });
            let body = schema::normalize_value(schema::CHECK, &fields).map_err(decode_error)?;
            host.register(ops);
            ops.push(&Op::Check(Verb::Set, &host.name, Check { body: &body, ..check }));
        }
        (false, Some(_)) => ops.push(&Op::Check(Verb::Delete, &host.name, check)),
        _ => {}
    }
    Ok(WritePlan::Commit(respond_empty))
}

pub fn maintenance(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    request.required_name("Missing service ID")?;
    parse_enable(request)?;
    let host = context.agent_host(request, state)?;
    set_maintenance(request, &host, state, find_service(request, &host, state)?.id, ops)
}

pub fn node_maintenance(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    set_maintenance(request, &context.agent_host(request, state)?, state, "", ops)
}

pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let source = ListSource::by_names(state, TableId::Services, &[&host.name]);
    reply.list_enclosed(
        request,
        filter_fields::SERVICE,
        &source,
        (b"{", b"}"),
        |rows, _, record| {
            let service = Service::open(record).filter(|service| service.id != SERVER_SERVICE);
            if let Some(service) =
                service.filter(|service| context.can_read(Resource::Service, service.name))
            {
                rows.try_add(Some(service.id), |out| {
                    Ok(put_agent_service(out, context, &service, "")?)
                })?;
            }
            Ok(())
        },
    )
}

/// Returns one service. With `?hash=HASH`, blocks until the hash of the service's content differs
/// from `HASH`.
pub fn read_service(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let id = request.key_text();
    let not_found = || ApiError::new(404, format!("unknown service ID: {id}"));
    let service = state.service(&host.name, &id).ok_or_else(not_found)?;
    context.require(Resource::Service, Access::ToRead, service.name)?;
    let mut json = Vec::new();
    put_agent_service(&mut json, context, &service, "")?;
    let hash = format!("{:x}", hash128(&json) as u64);
    if request.param("hash").is_some_and(|client_hash| client_hash == hash) && !request.is_wait_over
    {
        let mut notifications = Vec::new();
        Notification::Node(&key(&[&host.name])).write(&mut notifications);
        return Ok(Progress::Wait(notifications));
    }
    put_agent_service(&mut reply.body, context, &service, &hash)?;
    reply.add_header("X-Consul-Contenthash", hash);
    Ok(Progress::Done)
}

/// Writes a service in the format of the agent endpoints, which omits some catalog fields. If
/// `hash` is not empty, it is written as `ContentHash`.
pub fn put_agent_service(
    out: &mut Vec<u8>,
    context: &Context<'_>,
    service: &Service<'_>,
    hash: &str,
) -> Result<(), Exhausted> {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", service.id);
    object.text("Service", service.name);
    object.raw("Tags", service.tags);
    let mut fields = parse_fields(service.body, context.meter)?;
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
    Ok(())
}
