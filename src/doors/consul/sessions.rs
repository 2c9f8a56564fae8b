//! `/v1/session/`: Consul sessions, which hold locks on keys.

use quorate_base::planted::{self, Bug};
use quorate_base::{Nanos, span_or_none};
use quorate_realms::catalog::fields::PutFields;
use quorate_realms::catalog::ops::Op;
use quorate_realms::catalog::records::Session;
use quorate_realms::catalog::rules::On;
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{HOST, State, uuid};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::json::{Object, put_list, put_text};
use crate::lists::Source;
use crate::ops::{Applied, Ops, Plan, WriteResult, respond_true};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{parse_uuid, put_session};
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

const SECOND: u64 = 1_000_000_000;
const DELAY_MAX: u64 = 60 * SECOND;
/// The size limit of a session. Every member copies its record for each renewal.
const RECORD_MAX: usize = 16 << 10;

pub fn create(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = if request.body.is_empty() { Map::new() } else { decode(&request.body)? };
    let own = context.host(request, state);
    let node = shapes::text(&object, "Node").map_err(decode_error)?;
    let node = if node.is_empty() { &own.name } else { node };
    with_session(&object, node, |session| {
        if node == own.name {
            own.register(ops);
        }
        ops.push(&Op::Open(ops.fresh, session));
    })?;
    ops.check_size(RECORD_MAX)?;
    Ok(Plan::Commit(created))
}

/// Validates a session's definition and calls `f` with its record on `node`.
pub fn with_session<T>(
    object: &Map<String, Value>,
    node: &str,
    f: impl FnOnce(Session<'_>) -> T,
) -> Result<T, Refused> {
    let text = |name| shapes::text(object, name).map_err(decode_error);
    let (name, ttl, behavior) = (text("Name")?, text("TTL")?, text("Behavior")?);
    let delay = delay(shapes::get(object, "LockDelay")).map_err(decode_error)?;
    let span = span(ttl)?;
    let behavior = if behavior.is_empty() { "release" } else { behavior };
    if !matches!(behavior, "release" | "delete") {
        return Err(Refused::new(500, format!("Invalid Behavior setting '{behavior}'")));
    }
    let checks = checks(object).map_err(decode_error)?;

    let mut body = Vec::new();
    let mut fields = Object::begin(&mut body);
    fields.text("Name", name);
    fields.number("LockDelay", delay);
    fields.text("Behavior", behavior);
    fields.text("TTL", ttl);
    put_checks(fields.name("NodeChecks"), checks.of_node);
    fields.raw("ServiceChecks", &checks.of_services);
    let body = std::str::from_utf8(&body[1..]).expect("JSON is text");
    let deletes = u64::from(behavior == "delete");
    // As in Consul, a session lives for twice its TTL. Clients rely on this.
    Ok(f(Session {
        node,
        span: if planted::is(Bug::SessionAsAsked) { span.0 } else { 2 * span.0 },
        delay: delay.min(DELAY_MAX),
        deletes,
        checks: &checks.ids,
        body,
        ..Session::default()
    }))
}

fn created(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("apply failed: ")?;
    let id = applied.body.last_chunk().ok_or_else(|| Refused::new(500, "the session has no id"))?;
    let mut object = Object::begin(&mut reply.body);
    object.text("ID", &uuid(id));
    object.end();
    Ok(())
}

/// Parses `LockDelay` from a string or a number, into nanoseconds. Values below 1,000 count as seconds.
fn delay(value: &Value) -> Result<u64, String> {
    let nanos = match value {
        Value::Null => return Ok(15 * SECOND),
        Value::String(text) => span_or_none(text).map_err(|_| format!("time: invalid duration {text:?}"))?.0,
        Value::Number(number) => number.as_f64().unwrap_or(0.0) as u64,
        other => return Err(format!("json: cannot unmarshal {other} into Go struct field .LockDelay")),
    };
    Ok(if nanos < 1_000 { nanos * SECOND } else { nanos })
}

/// Parses a session's TTL. 0 means that it never expires.
fn span(ttl: &str) -> Result<Nanos, Refused> {
    if ttl.is_empty() {
        return Ok(Nanos(0));
    }
    let bad = |_| Refused::new(500, format!("Session TTL '{ttl}' invalid: time: invalid duration {ttl:?}"));
    let span = span_or_none(ttl).map_err(bad)?;
    if span.0 > 0 && !(10 * SECOND..=86_400 * SECOND).contains(&span.0) {
        return Err(Refused::new(
            500,
            format!("Invalid Session TTL '{}', must be between [10s=24h0m0s]", span.0),
        ));
    }
    Ok(span)
}

/// The checks whose failure invalidates a session.
struct Checks<'a> {
    of_node: Option<Vec<&'a str>>,
    /// `ServiceChecks` as JSON.
    of_services: String,
    /// The encoded ids of all node and service checks.
    ids: Vec<u8>,
}

fn checks(object: &Map<String, Value>) -> Result<Checks<'_>, String> {
    let old = shapes::texts(object, "Checks")?;
    let is_given = object.keys().any(|name| name.eq_ignore_ascii_case("NodeChecks"));
    let of_node = if is_given { shapes::texts(object, "NodeChecks")? } else { Some(vec![HOST]) };
    // `Checks` is the legacy name of `NodeChecks`. An empty `Checks` overrides the newer field.
    let of_node = match old {
        Some(old) if old.is_empty() => Some(old),
        Some(old) if !is_given => Some(old),
        _ => of_node,
    };
    let (mut ids, mut shown) = (Vec::new(), Vec::new());
    of_node.iter().flatten().for_each(|id| ids.put_text(id));
    match shapes::get(object, "ServiceChecks") {
        Value::Array(all) => {
            let all: Vec<&str> = all.iter().map(|one| one["ID"].as_str().unwrap_or_default()).collect();
            all.iter().for_each(|id| ids.put_text(id));
            put_list(&mut shown, all, |out, id| {
                let mut object = Object::begin(out);
                object.text("ID", id);
                object.text("Namespace", "");
                object.end();
            });
        }
        _ => shown.extend_from_slice(b"null"),
    }
    Ok(Checks { of_node, of_services: String::from_utf8(shown).expect("JSON is text"), ids })
}

fn put_checks(out: &mut Vec<u8>, checks: Option<Vec<&str>>) {
    match checks {
        Some(checks) => put_list(out, checks, put_text),
        None => out.extend_from_slice(b"null"),
    }
}

pub fn destroy(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let Some(id) = parse_uuid(request.name("Missing session")?) else { return Ok(Plan::respond("true")) };
    ops.push(&Op::End(id));
    Ok(Plan::Commit(respond_true))
}

pub fn info(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let id = parse_uuid(request.name("Missing session")?);
    let found = id.and_then(|id| Some((id, state.session(&id)?)));
    let (index, notices) = (state.changed(Topic::Sessions), [Notice::Topic(Topic::Sessions as u8)]);
    match found {
        Some(_) => ready!(reply.block_on(request, index, &notices)),
        None => ready!(reply.block_on_missing(request, index, &notices)),
    }
    let found = found.filter(|(_, session)| context.can_read(On::Session, session.node));
    put_list(&mut reply.body, found, |out, (id, session)| put_session(out, &id, &session));
    Ok(Progress::Done)
}

pub fn of_node(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let node = request.name("Missing node name")?;
    ready!(reply.block_on(request, state.changed(Topic::Sessions), &[Notice::Topic(Topic::Sessions as u8)]));
    let source = Source::named(state, Place::Bound, &[node, ""]);
    reply.list(request, &[], &source, |rows, place, _| {
        if let Some(id) = place.last_chunk()
            && let Some(session) =
                state.session(id).filter(|session| context.can_read(On::Session, session.node))
        {
            rows.add(|out| put_session(out, id, &session));
        }
    })
}

pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(reply.block_on(request, state.changed(Topic::Sessions), &[Notice::Topic(Topic::Sessions as u8)]));
    reply.list(request, &[], &Source::named(state, Place::Sessions, &[]), |rows, id, record| {
        let session = Session::open(record).filter(|session| context.can_read(On::Session, session.node));
        if let (Some(id), Some(session)) = (id.last_chunk(), session) {
            rows.add(|out| put_session(out, id, &session));
        }
    })
}
