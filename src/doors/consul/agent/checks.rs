//! `/v1/agent/check/`: registers, updates and lists the checks of the client's host.

use quorate_base::Nanos;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Check;
use quorate_realms::catalog::{HOST, State};
use serde_json::{Map, Value};

use super::super::catalog::decode;
use super::super::definitions::Definition;
use super::super::host::Host;
use super::super::json::Object;
use super::super::ops::{Finish, Ops, say_nothing};
use super::super::records::put_check;
use super::super::reply::{Refused, Reply, Stopped};
use super::super::request::Asked;
use super::super::rights::{Access, On};
use super::super::{Scene, rows, shapes};
use super::unfit;

/// The maximum stored size of a check's output, in bytes.
pub const OUTPUT_MAX: usize = 4096;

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
    pub fn push(&self, scene: &Scene<'_>, host: &Host, state: &State, ops: &mut Ops) -> Result<(), Refused> {
        let Definition { kind, ttl, grace, ref probe, .. } = *self.definition;
        admit(kind, scene, host)?;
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
        let body = shapes::body(shapes::CHECK, &shown).map_err(unfit)?;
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
fn admit(kind: &str, scene: &Scene<'_>, host: &Host) -> Result<(), Refused> {
    let why = match kind {
        "docker" => {
            "Docker checks are not run here: servers see hosts from outside; check over HTTP, TCP, UDP or gRPC what the \
             container serves"
        }
        "os_service" => {
            "checks of OS services are not run here: servers see hosts from outside; check over HTTP, TCP, UDP or gRPC \
             what the service serves"
        }
        "script" if !scene.config.scripts => {
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
        }
        "script" if !host.is_here => {
            "scripts are run for a server's own host only: register this check there, or let the host refresh one with a TTL"
        }
        _ => return Ok(()),
    };
    Err(Refused::new(500, why))
}

pub fn register(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let object = decode(&asked.body)?;
    let text = |name| shapes::text(&object, name).map_err(unfit);
    let (name, status, service) = (text("Name")?, text("Status")?, text("ServiceID")?);
    let bad = |why: String| Stopped::from(Refused::new(400, why));
    if name.is_empty() {
        return Err(bad("Missing check name".into()));
    }
    if !status.is_empty() && !is_status(status) {
        return Err(bad("Bad check status".into()));
    }
    let definition = Definition::read(&object).map_err(|why| bad(format!("Invalid check: {why}")))?;
    let host = scene.agent(asked, state)?;
    let definition = definition.with_origin(host.is_here);
    if !service.is_empty() && state.service(&host.name, service).is_none() {
        return Err(Refused::new(404, format!("ServiceID {service:?} does not exist")).into());
    }
    host.register(ops);
    let ids = [text("ID")?, text("CheckID")?, name];
    let draft = Draft {
        id: ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default(),
        name,
        notes: text("Notes")?,
        status,
        service,
        interval: &shapes::shown(definition.interval),
        timeout: &shapes::shown(definition.timeout),
        definition: &definition,
    };
    draft.push(scene, &host, state, ops)?;
    Ok(say_nothing)
}

/// Finds the check that the path names.
fn find<'a>(asked: &Asked, host: &Host, state: &'a State) -> Result<Check<'a>, Refused> {
    let id = String::from_utf8_lossy(asked.key());
    let found = state.check(&host.name, &id).filter(|check| check.id != HOST);
    found.ok_or_else(|| {
        let text =
            format!("Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name.");
        Refused::new(404, text)
    })
}

/// Requires write permission on the check's service, or on the node for a node check.
fn needs_right(check: &Check<'_>, scene: &Scene<'_>, host: &Host, state: &State) -> Result<(), Refused> {
    match state.service(&host.name, check.service) {
        Some(service) => scene.needs(On::Service, Access::ToWrite, service.name),
        None => scene.needs(On::Node, Access::ToWrite, &host.name),
    }
}

pub fn deregister(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let host = scene.agent(asked, state)?;
    let check = find(asked, &host, state)?;
    needs_right(&check, scene, &host, state)?;
    ops.push(&Op::Check(Verb::Delete, &host.name, check));
    Ok(say_nothing)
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
    asked: &Asked,
    scene: &Scene<'_>,
    state: &State,
    ops: &mut Ops,
    (status, output): (&str, &str),
) -> Result<Finish, Stopped> {
    let host = scene.agent(asked, state)?;
    let (old, output) = (find(asked, &host, state)?, cut(output));
    // A timer reset never reaches the realm's permission check, so check here.
    needs_right(&old, scene, &host, state)?;
    if old.ttl == 0 {
        let text = format!("CheckID {:?} does not have associated TTL", old.id);
        return Err(Refused::new(500, text).into());
    }
    let check = Check { id: old.id, status, output: &output, ..Check::default() };
    ops.push(&Op::Status(&host.name, check));
    match state.refresh_timer(&host.name, old.id) {
        Some(timer) if (old.status, old.output) == (status, &output) => Err(match asked.touched {
            touched if touched == timer => Stopped::json(""),
            _ => Stopped::Touches(timer),
        }),
        _ => Ok(say_nothing),
    }
}

fn note(asked: &Asked) -> String {
    asked.param("note").unwrap_or_default().into_owned()
}

pub fn pass(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    refresh(asked, scene, state, ops, ("passing", &note(asked)))
}

pub fn warn(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    refresh(asked, scene, state, ops, ("warning", &note(asked)))
}

pub fn fail(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    refresh(asked, scene, state, ops, ("critical", &note(asked)))
}

pub fn update(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let object = decode(&asked.body)?;
    let text = |name| shapes::text(&object, name).map_err(unfit);
    let (status, output) = (text("Status")?, text("Output")?);
    if !is_status(status) {
        return Err(Refused::new(400, format!("Invalid check status: '{status}'")).into());
    }
    refresh(asked, scene, state, ops, (status, output))
}

/// Lists the host's checks except `serfHealth`, which the servers manage.
pub fn list(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let host = scene.agent(asked, state)?;
    let mut all = Object::begin(&mut reply.body);
    for check in state.checks_of(&host.name).filter(|check| check.id != HOST) {
        let service = state.service(&host.name, check.service).unwrap_or_default();
        let (on, name) =
            if service.name.is_empty() { (On::Node, &*host.name) } else { (On::Service, service.name) };
        if !scene.sees(on, name) {
            continue;
        }
        put_check(all.name(check.id), &host.name, &Check { create: 0, modify: 0, ..check }, &service);
    }
    all.end();
    rows::retain(asked, rows::CHECK, reply)
}

/// Formats a duration of a check inside a service definition. An unset duration is empty.
pub fn shown(span: Nanos) -> String {
    if span.0 == 0 { String::new() } else { shapes::shown(span) }
}

/// Returns the check's object unless it is missing or empty.
pub fn says(check: &Value) -> Option<&Map<String, Value>> {
    check.as_object().filter(|check| !check.is_empty())
}
