//! `/v1/agent/check/`: registers, updates and lists the checks of the client's host.

use quorate_base::Nanos;
use serde_json::json;

use crate::door::definitions::{CheckDefinition, OUTPUT_MAX};
use crate::door::filter_fields;
use crate::door::host::Host;
use crate::door::prelude::*;
use crate::door::records::put_check;
use crate::door::request::Via;
use crate::door::schema::format_duration;
use crate::realm::SERF_CHECK_ID;
use crate::realm::records::Check;
use crate::realm::tables::TableId;

pub fn is_valid_status(status: &str) -> bool {
    matches!(status, "passing" | "warning" | "critical")
}

/// A check that a client registers for its host.
pub struct CheckRegistration<'a> {
    pub id: &'a str,
    /// The id of the service that the check belongs to. It is empty for a check of the node itself.
    pub service: &'a str,
    /// The JSON object that the client sent.
    pub object: &'a JsonObject,
    pub definition: CheckDefinition,
    /// Formats the interval and the timeout for responses.
    pub format_duration: fn(Nanos) -> String,
}

impl CheckRegistration<'_> {
    /// Appends the operation that registers the check to `ops`. A check that already exists keeps
    /// its status and output.
    pub fn push(
        self,
        request: &Request,
        context: &Context<'_>,
        host: &Host,
        state: Reader<'_>,
        ops: &mut Ops,
    ) -> Result<(), ApiError> {
        let CheckRegistration { id, service, object, definition, format_duration } = self;
        let text = |name| schema::text(object, name).map_err(decode_error);
        let name = text("Name")?;
        let notes = text("Notes")?;
        let status = text("Status")?;

        let definition = definition.registered_by(context.registrant(request).for_host(host));
        let CheckDefinition { kind, interval, timeout, ttl, deregister_after, .. } = definition;
        // A client agent runs its own probes, so the catalog stores no probe settings for its
        // checks.
        let is_agent_probe = matches!(request.via, Via::Agent(_)) && definition.is_probe();
        if !is_agent_probe {
            require_supported_kind(kind, request, context, host)?;
        }
        let probe = if is_agent_probe { "" } else { &definition.probe };

        let interval = format_duration(interval);
        let timeout = format_duration(timeout);
        let fields = json!({
            "Name": name,
            "Notes": notes,
            "Type": kind,
            "Interval": interval,
            "Timeout": timeout,
        });
        let body = &schema::normalize_value(schema::CHECK, &fields).map_err(decode_error)?;

        context.meter.check()?;
        let status = if status.is_empty() { "critical" } else { status };
        let (status, output) =
            state.check(&host.name, id).map_or((status, ""), |old| (old.status, old.output));
        let check = Check {
            id,
            status,
            output,
            service,
            ttl,
            deregister_after,
            probe,
            body,
            ..Check::default()
        };
        ops.push(&Op::Check(Verb::Set, &host.name, check));
        Ok(())
    }
}

/// Fails if this server cannot or may not run checks of this type for the host.
fn require_supported_kind(
    kind: &str,
    request: &Request,
    context: &Context<'_>,
    host: &Host,
) -> Result<(), ApiError> {
    let error = match kind {
        "docker" => {
            "Docker checks are not supported, because servers probe hosts remotely; use an HTTP, \
             TCP, UDP or gRPC check"
        }
        "os_service" => {
            "checks of OS services are not supported, because servers probe hosts remotely; use an \
             HTTP, TCP, UDP or gRPC check"
        }
        "script" if !context.config.enable_scripts => {
            "Scripts are disabled on this agent from remote calls; to enable, configure \
             'enable_script_checks' to true"
        }
        "script" if !host.is_local => {
            "scripts run only on a server's own host: register this check there, or let the host \
             refresh one with a TTL"
        }
        "script" => return super::require_operator(request, context, "a script check"),
        _ => return Ok(()),
    };
    Err(server_error(error))
}

/// Returns the id of a check that is registered without a service definition: the first of `ID`,
/// `CheckID` and `Name` that is not empty.
pub fn check_id(check: &JsonObject) -> Result<&str, String> {
    let ids =
        [schema::text(check, "ID")?, schema::text(check, "CheckID")?, schema::text(check, "Name")?];
    Ok(ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default())
}

/// Parses and validates a standalone check, which is registered separately from any service.
pub fn parse_definition(check: &JsonObject) -> Result<CheckDefinition, ApiError> {
    let text = |name| schema::text(check, name).map_err(decode_error);
    let name = text("Name")?;
    let status = text("Status")?;
    if name.is_empty() {
        return Err(bad_request("Missing check name"));
    }
    if !status.is_empty() && !is_valid_status(status) {
        return Err(bad_request("Bad check status"));
    }
    CheckDefinition::parse(check).map_err(|error| bad_request(format!("Invalid check: {error}")))
}

pub fn register(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object = decode(&request.body, context.meter)?;
    let text = |name| schema::text(&object, name).map_err(decode_error);
    // As in Consul, a field of the wrong type is reported before any other error.
    let _name = text("Name")?;
    let _status = text("Status")?;
    let service = text("ServiceID")?;
    let definition = parse_definition(&object)?;
    let host = context.agent_host(request, state)?;
    if !service.is_empty() && state.service(&host.name, service).is_none() {
        return Err(ApiError::new(404, format!("ServiceID {service:?} does not exist")));
    }
    host.register(ops);
    let id = check_id(&object).map_err(decode_error)?;
    let registration =
        CheckRegistration { id, service, object: &object, definition, format_duration };
    registration.push(request, context, &host, state, ops)?;
    Ok(WritePlan::Commit(respond_empty))
}

/// Finds the check whose id is in the request path.
fn find_check<'a>(
    request: &Request,
    host: &Host,
    state: Reader<'a>,
) -> Result<Check<'a>, ApiError> {
    let id = request.key_text();
    let check = state.check(&host.name, &id).filter(|check| check.id != SERF_CHECK_ID);
    check.ok_or_else(|| {
        let text = format!(
            "Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name."
        );
        ApiError::new(404, text)
    })
}

/// Requires write permission on the check's service, or on the node for a node check.
fn require_write(
    check: &Check<'_>,
    context: &Context<'_>,
    host: &Host,
    state: Reader<'_>,
) -> Result<(), ApiError> {
    match state.service(&host.name, check.service) {
        Some(service) => context.require(Resource::Service, Access::ToWrite, service.name),
        None => context.require(Resource::Node, Access::ToWrite, &host.name),
    }
}

pub fn deregister(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let host = context.agent_host(request, state)?;
    let check = find_check(request, &host, state)?;
    require_write(&check, context, &host, state)?;
    ops.push(&Op::Check(
        Verb::Delete,
        &host.name,
        Check { id: check.id, service: check.service, ..Check::default() },
    ));
    Ok(WritePlan::Commit(respond_empty))
}

/// If a check's output exceeds `OUTPUT_MAX` bytes, truncates it and appends a note with the
/// original size.
fn truncate_output(output: &str) -> String {
    if output.len() <= OUTPUT_MAX {
        return output.into();
    }
    let end = output.floor_char_boundary(OUTPUT_MAX);
    format!("{} ... (captured {OUTPUT_MAX} of {} bytes)", &output[..end], output.len())
}

/// Updates a TTL check. If neither the status nor the output changes, the update only resets the
/// check's timer on the leader and is not logged.
fn update_ttl_check(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
    status: &str,
    output: &str,
) -> WriteResult {
    let host = context.agent_host(request, state)?;
    let old_check = find_check(request, &host, state)?;
    let output = truncate_output(output);
    // A timer reset is not logged, so the realm never checks its permission. The handler must do
    // so.
    require_write(&old_check, context, &host, state)?;
    // A client agent may update checks without a TTL, to report the results of its probes.
    if old_check.ttl == 0 && !matches!(request.via, Via::Agent(_)) {
        return Err(server_error(format!(
            "CheckID {:?} does not have associated TTL",
            old_check.id
        )));
    }
    let check = Check { id: old_check.id, status, output: &output, ..Check::default() };
    ops.push(&Op::CheckStatus(&host.name, check));
    match state.check_ttl_timer(&host.name, old_check.id) {
        Some(timer) if (old_check.status, old_check.output) == (status, &output) => {
            Ok(WritePlan::reset_timer(request, timer))
        }
        _ => Ok(WritePlan::Commit(respond_empty)),
    }
}

/// Handles the routes `pass`, `warn` and `fail`. The route determines the check's status, and
/// `?note` supplies its output.
pub fn set_status(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let status = match request.route.path {
        "/v1/agent/check/pass/" => "passing",
        "/v1/agent/check/warn/" => "warning",
        _ => "critical",
    };
    update_ttl_check(
        request,
        context,
        state,
        ops,
        status,
        &request.param("note").unwrap_or_default(),
    )
}

pub fn update(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object = decode(&request.body, context.meter)?;
    let text = |name| schema::text(&object, name).map_err(decode_error);
    let status = text("Status")?;
    let output = text("Output")?;
    if !is_valid_status(status) {
        return Err(bad_request(format!("Invalid check status: '{status}'")));
    }
    update_ttl_check(request, context, state, ops, status, output)
}

/// Lists the host's checks except `serfHealth`, which the servers manage. A client agent asks for
/// `status-only`, because each full row repeats the tags of its service.
pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let is_status_only = request.has_param("status-only");
    let source = ListSource::by_names(state, TableId::Checks, &[&host.name]);
    reply.list_enclosed(
        request,
        filter_fields::CHECK,
        &source,
        (b"{", b"}"),
        |rows, key, record| {
            let check = state.open_check(key, record).filter(|check| check.id != SERF_CHECK_ID);
            let Some(check) = check else { return Ok(()) };
            let service = state.service(&host.name, check.service).unwrap_or_default();
            let is_visible = match service.name {
                "" => context.can_read(Resource::Node, state.stored_name(&host.name)),
                name => context.can_read(Resource::Service, name),
            };
            if !is_visible {
                return Ok(());
            }

            rows.try_add(Some(check.id), |out| {
                if is_status_only {
                    put_status(out, check.status);
                } else {
                    put_check(out, &host.name, &Check { create: 0, modify: 0, ..check }, &service);
                }
                Ok(())
            })
        },
    )
}

fn put_status(out: &mut Vec<u8>, status: &str) {
    let mut object = ObjectWriter::begin(out);
    object.text("Status", status);
    object.end();
}
