//! `/v1/agent/check/`: registers, updates and lists the checks of the client's host.

use quorate_base::Nanos;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Check;
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::{HOST, State};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::definitions::{Definition, OUTPUT_MAX};
use crate::host::Host;
use crate::lists::Source;
use crate::ops::{Ops, Plan, WriteResult, respond_empty};
use crate::progress::ReadResult;
use crate::records::put_check;
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::{Request, Via};
use crate::rows;
use crate::shapes::{self, decode};

const STATUSES: [&str; 3] = ["passing", "warning", "critical"];

pub fn is_status(status: &str) -> bool {
    STATUSES.contains(&status)
}

/// A check to be registered.
pub struct Draft<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub notes: &'a str,
    pub status: &'a str,
    pub service: &'a str,
    /// The interval and timeout, formatted for responses.
    pub interval: &'a str,
    pub timeout: &'a str,
    pub definition: &'a Definition,
}

impl Draft<'_> {
    /// Appends the registration. An existing check keeps its status and output.
    pub fn push(
        &self,
        request: &Request,
        context: &Context<'_>,
        host: &Host,
        state: &State,
        ops: &mut Ops,
    ) -> Result<(), Refused> {
        let Definition { kind, ttl, grace, ref probe, .. } = *self.definition;
        let is_agents = matches!(request.via, Via::Agent(_)) && self.definition.is_probe();
        let probe = if is_agents { "" } else { admit(kind, request, context, host).map(|()| &**probe)? };
        let mut shown = Map::new();
        for (name, value) in [
            ("Name", self.name),
            ("Notes", self.notes),
            ("Type", kind),
            ("Interval", self.interval),
            ("Timeout", self.timeout),
        ] {
            shown.insert(name.into(), value.into());
        }
        let body = shapes::body(shapes::CHECK, &shown).map_err(decode_error)?;
        let old = state.check(&host.name, self.id);
        let status = if self.status.is_empty() { "critical" } else { self.status };
        let (status, output) = old.map_or((status, ""), |old| (old.status, old.output));
        let check = Check {
            id: self.id,
            status,
            output,
            service: self.service,
            ttl,
            grace,
            probe,
            body: &body,
            ..Check::default()
        };
        ops.push(&Op::Check(Verb::Set, &host.name, check));
        Ok(())
    }
}

/// Rejects check types that this server does not run for the host.
fn admit(kind: &str, request: &Request, context: &Context<'_>, host: &Host) -> Result<(), Refused> {
    let why = match kind {
        "docker" => {
            "Docker checks are not supported, because servers probe hosts remotely; use an HTTP, TCP, UDP or gRPC check"
        }
        "os_service" => {
            "checks of OS services are not supported, because servers probe hosts remotely; use an HTTP, TCP, UDP or gRPC check"
        }
        "script" if !context.config.scripts => {
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
        }
        "script" if !host.is_here => {
            "scripts run only on a server's own host: register this check there, or let the host refresh one with a TTL"
        }
        "script" => return super::needs_operator(request, context, "a script check"),
        _ => return Ok(()),
    };
    Err(Refused::new(500, why))
}

/// The id of a check that is registered by itself.
pub fn id_of(check: &Map<String, Value>) -> Result<&str, String> {
    let ids = [shapes::text(check, "ID")?, shapes::text(check, "CheckID")?, shapes::text(check, "Name")?];
    Ok(ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default())
}

/// Validates a check that is registered by itself.
pub fn definition_of(check: &Map<String, Value>) -> Result<Definition, Refused> {
    let text = |name| shapes::text(check, name).map_err(decode_error);
    let (name, status) = (text("Name")?, text("Status")?);
    let bad = |why: String| Refused::new(400, why);
    if name.is_empty() {
        return Err(bad("Missing check name".into()));
    }
    if !status.is_empty() && !is_status(status) {
        return Err(bad("Bad check status".into()));
    }
    Definition::read(check).map_err(|why| bad(format!("Invalid check: {why}")))
}

pub fn register(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    let text = |name| shapes::text(&object, name).map_err(decode_error);
    let (name, status, service) = (text("Name")?, text("Status")?, text("ServiceID")?);
    let definition = definition_of(&object)?;
    let host = context.agent(request, state)?;
    let definition = definition.registered_by(context.registrant(request).on(&host));
    if !service.is_empty() && state.service(&host.name, service).is_none() {
        return Err(Refused::new(404, format!("ServiceID {service:?} does not exist")));
    }
    host.register(ops);
    let draft = Draft {
        id: id_of(&object).map_err(decode_error)?,
        name,
        notes: text("Notes")?,
        status,
        service,
        interval: &shapes::shown(definition.interval),
        timeout: &shapes::shown(definition.timeout),
        definition: &definition,
    };
    draft.push(request, context, &host, state, ops)?;
    Ok(Plan::Commit(respond_empty))
}

/// Finds the check that the path names.
fn find<'a>(request: &Request, host: &Host, state: &'a State) -> Result<Check<'a>, Refused> {
    let id = String::from_utf8_lossy(request.key());
    let found = state.check(&host.name, &id).filter(|check| check.id != HOST);
    found.ok_or_else(|| {
        let text =
            format!("Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name.");
        Refused::new(404, text)
    })
}

/// Requires write permission on the check's service, or on the node for a node check.
fn needs_right(check: &Check<'_>, context: &Context<'_>, host: &Host, state: &State) -> Result<(), Refused> {
    match state.service(&host.name, check.service) {
        Some(service) => context.needs(On::Service, Access::ToWrite, service.name),
        None => context.needs(On::Node, Access::ToWrite, &host.name),
    }
}

pub fn deregister(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let host = context.agent(request, state)?;
    let check = find(request, &host, state)?;
    needs_right(&check, context, &host, state)?;
    ops.push(&Op::Check(Verb::Delete, &host.name, check));
    Ok(Plan::Commit(respond_empty))
}

/// Truncates an output to `OUTPUT_MAX` bytes and notes the original size.
fn cut(output: &str) -> String {
    if output.len() <= OUTPUT_MAX {
        return output.into();
    }
    let end = output.floor_char_boundary(OUTPUT_MAX);
    format!("{} ... (captured {OUTPUT_MAX} of {} bytes)", &output[..end], output.len())
}

/// Updates a TTL check. If status and output are unchanged, this only resets the leader's timer and bypasses the log.
fn refresh(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
    (status, output): (&str, &str),
) -> WriteResult {
    let host = context.agent(request, state)?;
    let (old, output) = (find(request, &host, state)?, cut(output));
    // A timer reset never reaches the realm's permission check, so check here.
    needs_right(&old, context, &host, state)?;
    // An agent also reports the results of the probes that it runs.
    if old.ttl == 0 && !matches!(request.via, Via::Agent(_)) {
        let text = format!("CheckID {:?} does not have associated TTL", old.id);
        return Err(Refused::new(500, text));
    }
    let check = Check { id: old.id, status, output: &output, ..Check::default() };
    ops.push(&Op::Status(&host.name, check));
    match state.refresh_timer(&host.name, old.id) {
        Some(timer) if (old.status, old.output) == (status, &output) => Ok(Plan::touch(request, timer)),
        _ => Ok(Plan::Commit(respond_empty)),
    }
}

fn note(request: &Request) -> String {
    request.param("note").unwrap_or_default().into_owned()
}

pub fn pass(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    refresh(request, context, state, ops, ("passing", &note(request)))
}

pub fn warn(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    refresh(request, context, state, ops, ("warning", &note(request)))
}

pub fn fail(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    refresh(request, context, state, ops, ("critical", &note(request)))
}

pub fn update(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    let text = |name| shapes::text(&object, name).map_err(decode_error);
    let (status, output) = (text("Status")?, text("Output")?);
    if !is_status(status) {
        return Err(Refused::new(400, format!("Invalid check status: '{status}'")));
    }
    refresh(request, context, state, ops, (status, output))
}

/// Lists the host's checks except `serfHealth`, which the servers manage.
pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent(request, state)?;
    let source = Source::named(state, Place::Checks, &[&host.name]);
    reply.list_within(request, rows::CHECK, &source, (b"{", b"}"), |rows, _, record| {
        let Some(check) = Check::open(record).filter(|check| check.id != HOST) else { return };
        let service = state.service(&host.name, check.service).unwrap_or_default();
        let (on, name) =
            if service.name.is_empty() { (On::Node, &*host.name) } else { (On::Service, service.name) };
        if context.can_read(on, name) {
            rows.add_named(check.id, |out| {
                put_check(out, &host.name, &Check { create: 0, modify: 0, ..check }, &service)
            });
        }
    })
}

/// Formats a duration of a check inside a service definition. An unset duration is empty.
pub fn shown(span: Nanos) -> String {
    if span.0 == 0 { String::new() } else { shapes::shown(span) }
}

/// Returns the check's object unless it is missing or empty.
pub fn non_empty(check: &Value) -> Option<&Map<String, Value>> {
    check.as_object().filter(|check| !check.is_empty())
}
