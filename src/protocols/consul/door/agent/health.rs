//! `/v1/agent/health/service/`: the health of the services on the client's host, as an HTTP status
//! for load balancers.

use super::services::{self, NODE_MAINTENANCE, SERVICE_MAINTENANCE};

use crate::door::prelude::*;
use crate::door::records::parse_fields;
use crate::realm::SERF_CHECK_ID;
use crate::realm::records::{Check, Service};

/// The health of a check or a service, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Passing,
    Warning,
    Critical,
    Maintenance,
}

impl Health {
    fn from_check(check: &Check<'_>) -> Health {
        match check.status {
            _ if check.id == NODE_MAINTENANCE || check.id.starts_with(SERVICE_MAINTENANCE) => {
                Health::Maintenance
            }
            "passing" => Health::Passing,
            "warning" => Health::Warning,
            _ => Health::Critical,
        }
    }

    fn name(self) -> &'static str {
        ["passing", "warning", "critical", "maintenance"][self as usize]
    }

    fn http_status(self) -> u16 {
        [200, 429, 503, 503][self as usize]
    }
}

/// The worst health among the checks of a service instance, or among those of the node if `service`
/// is empty. `serfHealth` does not count.
fn worst_health(state: Reader<'_>, node: &str, service: &str) -> Result<Health, ReadError> {
    let checks = state.service_check_heads(node, service)?;
    let mut checks = checks.filter_items(|check| check.id != SERF_CHECK_ID);
    let mut health = Health::Passing;
    while let Some(check) = checks.try_next()? {
        health = health.max(Health::from_check(&check));
    }
    Ok(health)
}

/// The node whose services a response describes.
struct HostHealth<'a> {
    state: Reader<'a>,
    node: &'a str,
    /// The worst health among the node's own checks.
    health: Health,
    /// Whether the caller may read the node's own checks.
    is_readable: bool,
}

impl<'a> HostHealth<'a> {
    fn new(
        context: &Context<'_>,
        state: Reader<'a>,
        node: &'a str,
    ) -> Result<HostHealth<'a>, ReadError> {
        let is_readable = context.authorizer.allows(
            Resource::Node,
            Access::ToRead,
            state.stored_name(node).as_bytes(),
        );
        Ok(HostHealth { state, node, health: worst_health(state, node, "")?, is_readable })
    }

    /// Writes an instance with its checks, and returns its health.
    fn put_service(
        &self,
        out: &mut Vec<u8>,
        context: &Context<'_>,
        service: &Service<'_>,
    ) -> Result<Health, ReadError> {
        let HostHealth { state, node, .. } = *self;
        let health = self.health.max(worst_health(state, node, service.id)?);
        let mut object = ObjectWriter::begin(out);
        object.text("AggregatedStatus", health.name());
        services::put_agent_service(object.field("Service"), context, service, "")?;

        let owners = self.is_readable.then_some("").into_iter().chain([service.id]);
        let checks = state.checks_of(node, owners).filter_items(|check| check.id != SERF_CHECK_ID);
        put_records(object.field("Checks"), checks, context.meter, |out, check| {
            let name = if check.service.is_empty() { "" } else { service.name };
            Ok(put_check(out, node, &check, name, service.tags, context.meter)?)
        })?;
        object.end();
        Ok(health)
    }
}

/// Completes the response with a status code, and puts `reason` into `X-Consul-Reason`. If the
/// client wants plain text, `reason` also replaces the body.
fn set_status(request: &Request, reply: &mut Reply, code: u16, reason: String) -> ReadResult {
    reply.status = code;
    if request.accepts_text || request.param("format").is_some_and(|format| format == "text") {
        reply.content_type = "text/plain";
        reply.body = reason.clone().into_bytes();
    }
    reply.add_header("X-Consul-Reason", reason);
    Ok(Progress::Done)
}

pub fn by_id(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let id = request.key_text();
    if id.is_empty() {
        return Err(server_error("Missing serviceID"));
    }
    let Some(service) = state.service(&host.name, &id) else {
        reply
            .body
            .extend_from_slice(br#"{"AggregatedStatus":"critical","Service":null,"Checks":null}"#);
        return set_status(request, reply, 404, format!("ServiceId {id} not found"));
    };
    context.require(Resource::Service, Access::ToRead, service.name)?;

    let host = HostHealth::new(context, state, &host.name)?;
    let health = host.put_service(&mut reply.body, context, &service)?;
    set_status(request, reply, health.http_status(), health.name().into())
}

/// Reports the worst status among the host's instances of the service.
pub fn by_name(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let name = request.key_text();
    if name.is_empty() {
        return Err(server_error("Missing service Name"));
    }
    context.require(Resource::Service, Access::ToRead, &*name)?;

    // The lookup ignores case but ACL rules do not, so each instance needs a check under its own
    // spelling.
    let instances = state.node_services(&host.name)?.filter_items(|instance| {
        instance.name.eq_ignore_ascii_case(&name)
            && context.can_read(Resource::Service, instance.name)
    });

    let host = HostHealth::new(context, state, &host.name)?;
    let mut worst_health = None;
    put_records(&mut reply.body, instances, context.meter, |out, service| {
        worst_health = worst_health.max(Some(host.put_service(out, context, &service)?));
        Ok(())
    })?;

    match worst_health {
        Some(health) => set_status(request, reply, health.http_status(), health.name().into()),
        None => set_status(request, reply, 404, format!("ServiceName {name} Not Found")),
    }
}

/// The `Definition` of every check in these responses. It is always empty.
const EMPTY_DEFINITION: &str = concat!(
    r#"{"Interval":"0s","Timeout":"0s","DeregisterCriticalServiceAfter":"0s","HTTP":"","#,
    r#""Header":null,"Method":"","Body":"","TLSServerName":"","TLSSkipVerify":false,"TCP":"","#,
    r#""UDP":"","GRPC":"","OSService":"","GRPCUseTLS":false}"#,
);

fn put_check(
    out: &mut Vec<u8>,
    node: &str,
    check: &Check<'_>,
    service: &str,
    tags: &str,
    meter: &Meter,
) -> Result<(), Exhausted> {
    let body = parse_fields(check.body, meter)?;
    let mut object = ObjectWriter::begin(out);
    object.text("Node", node);
    object.text("CheckID", check.id);
    object.text("Name", body["Name"].as_str().unwrap_or_default());
    object.text("Status", check.status);
    object.text("Notes", body["Notes"].as_str().unwrap_or_default());
    object.text("Output", check.output);
    object.text("ServiceID", check.service);
    object.text("ServiceName", service);
    object.raw("ServiceTags", if service.is_empty() || tags == "[]" { "null" } else { tags });
    object.text("Type", "");
    object.number("ExposedPort", 0);
    object.raw("Definition", EMPTY_DEFINITION);
    object.end_with_indexes(0, 0);
    Ok(())
}
