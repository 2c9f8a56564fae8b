//! `/v1/agent/check/`: registers, updates and lists the checks of the client's host.

use quorate_base::Nanos;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Check;
use quorate_realms::catalog::rules::{Access, Resource};
use quorate_realms::catalog::tables::TableId;
use quorate_realms::catalog::{SERF_CHECK_ID, State};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::definitions::{CheckDefinition, OUTPUT_MAX};
use crate::error::{ApiError, decode_error};
use crate::filter_fields;
use crate::host::Host;
use crate::lists::ListSource;
use crate::ops::{Ops, WritePlan, WriteResult, respond_empty};
use crate::progress::ReadResult;
use crate::records::put_check;
use crate::reply::Reply;
use crate::request::{Request, Via};
use crate::schema::{self, decode};

const STATUSES: [&str; 3] = ["passing", "warning", "critical"];

pub fn is_valid_status(status: &str) -> bool {
    STATUSES.contains(&status)
}

/// A check to be registered.
pub struct CheckRegistration<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub notes: &'a str,
    pub status: &'a str,
    pub service: &'a str,
    /// The interval and timeout, formatted for responses.
    pub interval: &'a str,
    pub timeout: &'a str,
    pub definition: &'a CheckDefinition,
}

impl CheckRegistration<'_> {
    /// Appends the registration. An existing check keeps its status and output.
    pub fn push(
        &self,
        request: &Request,
        context: &Context<'_>,
        host: &Host,
        state: &State,
        ops: &mut Ops,
    ) -> Result<(), ApiError> {
        let CheckDefinition { kind, ttl, deregister_after, ref probe, .. } = *self.definition;
        let is_agent_probe = matches!(request.via, Via::Agent(_)) && self.definition.is_probe();
        let probe = if is_agent_probe {
            ""
        } else {
            require_supported_kind(kind, request, context, host).map(|()| &**probe)?
        };
        let mut fields = Map::new();
        for (name, value) in [
            ("Name", self.name),
            ("Notes", self.notes),
            ("Type", kind),
            ("Interval", self.interval),
            ("Timeout", self.timeout),
        ] {
            fields.insert(name.into(), value.into());
        }
        let body = schema::normalize(schema::CHECK, &fields).map_err(decode_error)?;
        let old = state.check(&host.name, self.id);
        let status = if self.status.is_empty() { "critical" } else { self.status };
        let (status, output) = old.map_or((status, ""), |old| (old.status, old.output));
        let check = Check {
            id: self.id,
            status,
            output,
            service: self.service,
            ttl,
            deregister_after,
            probe,
            body: &body,
            ..Check::default()
        };
        ops.push(&Op::Check(Verb::Set, &host.name, check));
        Ok(())
    }
}

/// Rejects check types that this server does not run for the host.
fn require_supported_kind(kind: &str, request: &Request, context: &Context<'_>, host: &Host) -> Result<(), ApiError> {
    let error = match kind {
        "docker" => {
            "Docker checks are not supported, because servers probe hosts remotely; use an HTTP, TCP, UDP or gRPC check"
        }
        "os_service" => {
            "checks of OS services are not supported, because servers probe hosts remotely; use an HTTP, TCP, UDP or gRPC check"
        }
        "script" if !context.config.enable_scripts => {
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
        }
        "script" if !host.is_local => {
            "scripts run only on a server's own host: register this check there, or let the host refresh one with a TTL"
        }
        "script" => return super::require_operator(request, context, "a script check"),
        _ => return Ok(()),
    };
    Err(ApiError::new(500, error))
}

/// Returns the id of a standalone check: the first nonempty field of `ID`, `CheckID` and `Name`.
pub fn check_id(check: &Map<String, Value>) -> Result<&str, String> {
    let ids = [schema::text(check, "ID")?, schema::text(check, "CheckID")?, schema::text(check, "Name")?];
    Ok(ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default())
}

/// Parses and validates a standalone check, which is registered separately from any service.
pub fn parse_definition(check: &Map<String, Value>) -> Result<CheckDefinition, ApiError> {
    let text = |name| schema::text(check, name).map_err(decode_error);
    let (name, status) = (text("Name")?, text("Status")?);
    let bad_request = |error: String| ApiError::new(400, error);
    if name.is_empty() {
        return Err(bad_request("Missing check name".into()));
    }
    if !status.is_empty() && !is_valid_status(status) {
        return Err(bad_request("Bad check status".into()));
    }
    CheckDefinition::parse(check).map_err(|error| bad_request(format!("Invalid check: {error}")))
}

pub fn register(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    let text = |name| schema::text(&object, name).map_err(decode_error);
    let (name, status, service) = (text("Name")?, text("Status")?, text("ServiceID")?);
    let definition = parse_definition(&object)?;
    let host = context.agent_host(request, state)?;
    let definition = definition.registered_by(context.registrant(request).for_host(&host));
    if !service.is_empty() && state.service(&host.name, service).is_none() {
        return Err(ApiError::new(404, format!("ServiceID {service:?} does not exist")));
    }
    host.register(ops);
    let registration = CheckRegistration {
        id: check_id(&object).map_err(decode_error)?,
        name,
        notes: text("Notes")?,
        status,
        service,
        interval: &schema::format_duration(definition.interval),
        timeout: &schema::format_duration(definition.timeout),
        definition: &definition,
    };
    registration.push(request, context, &host, state, ops)?;
    Ok(WritePlan::Commit(respond_empty))
}

/// Finds the check whose id is in the request path.
fn find<'a>(request: &Request, host: &Host, state: &'a State) -> Result<Check<'a>, ApiError> {
    let id = String::from_utf8_lossy(request.key());
    let check = state.check(&host.name, &id).filter(|check| check.id != SERF_CHECK_ID);
    check.ok_or_else(|| {
        let text = format!("Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name.");
        ApiError::new(404, text)
    })
}

/// Requires write permission on the check's service, or on the node for a node check.
fn require_write(check: &Check<'_>, context: &Context<'_>, host: &Host, state: &State) -> Result<(), ApiError> {
    match state.service(&host.name, check.service) {
        Some(service) => context.require(Resource::Service, Access::ToWrite, service.name),
        None => context.require(Resource::Node, Access::ToWrite, &host.name),
    }
}

pub fn deregister(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let host = context.agent_host(request, state)?;
    let check = find(request, &host, state)?;
    require_write(&check, context, &host, state)?;
    ops.push(&Op::Check(Verb::Delete, &host.name, check));
    Ok(WritePlan::Commit(respond_empty))
}

/// Truncates a check's output to `OUTPUT_MAX` bytes and appends the original size.
fn truncate_output(output: &str) -> String {
    if output.len() <= OUTPUT_MAX {
        return output.into();
    }
    let end = output.floor_char_boundary(OUTPUT_MAX);
    format!("{} ... (captured {OUTPUT_MAX} of {} bytes)", &output[..end], output.len())
}

/// Updates a TTL check. If status and output are unchanged, this only resets the leader's timer and bypasses the log.
fn update_ttl_check(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
    (status, output): (&str, &str),
) -> WriteResult {
    let host = context.agent_host(request, state)?;
    let (old, output) = (find(request, &host, state)?, truncate_output(output));
    // A timer reset never reaches the realm's permission check, so check here.
    require_write(&old, context, &host, state)?;
    // A client agent may update checks without a TTL, to report the results of its probes.
    if old.ttl == 0 && !matches!(request.via, Via::Agent(_)) {
        let text = format!("CheckID {:?} does not have associated TTL", old.id);
        return Err(ApiError::new(500, text));
    }
    let check = Check { id: old.id, status, output: &output, ..Check::default() };
    ops.push(&Op::CheckStatus(&host.name, check));
    match state.check_ttl_timer(&host.name, old.id) {
        Some(timer) if (old.status, old.output) == (status, &output) => Ok(WritePlan::reset_timer(request, timer)),
        _ => Ok(WritePlan::Commit(respond_empty)),
    }
}

fn note_param(request: &Request) -> String {
    request.param("note").unwrap_or_default().into_owned()
}

pub fn pass(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    update_ttl_check(request, context, state, ops, ("passing", &note_param(request)))
}

pub fn warn(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    update_ttl_check(request, context, state, ops, ("warning", &note_param(request)))
}

pub fn fail(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    update_ttl_check(request, context, state, ops, ("critical", &note_param(request)))
}

pub fn update(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    let text = |name| schema::text(&object, name).map_err(decode_error);
    let (status, output) = (text("Status")?, text("Output")?);
    if !is_valid_status(status) {
        return Err(ApiError::new(400, format!("Invalid check status: '{status}'")));
    }
    update_ttl_check(request, context, state, ops, (status, output))
}

/// Lists the host's checks except `serfHealth`, which the servers manage.
pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let source = ListSource::by_names(state, TableId::Checks, &[&host.name]);
    reply.list_enclosed(request, filter_fields::CHECK, &source, (b"{", b"}"), |rows, _, record| {
        let Some(check) = Check::open(record).filter(|check| check.id != SERF_CHECK_ID) else { return };
        let service = state.service(&host.name, check.service).unwrap_or_default();
        let (resource, name) =
            if service.name.is_empty() { (Resource::Node, &*host.name) } else { (Resource::Service, service.name) };
        if context.can_read(resource, name) {
            rows.add_named(check.id, |out| {
                put_check(out, &host.name, &Check { create: 0, modify: 0, ..check }, &service)
            });
        }
    })
}

/// Formats a duration of a check inside a service definition. An unset duration is empty.
pub fn format_optional_duration(duration: Nanos) -> String {
    if duration.0 == 0 { String::new() } else { schema::format_duration(duration) }
}

/// Returns the check's object unless it is missing or empty.
pub fn non_empty(check: &Value) -> Option<&Map<String, Value>> {
    check.as_object().filter(|check| !check.is_empty())
}
