//! `/v1/session/`: Consul sessions, which hold locks on keys.

use quorate_base::Nanos;
use serde_json::{Map, Value, json};

use crate::door::prelude::*;
use crate::door::records::{parse_uuid, put_session};
use crate::realm::SERF_CHECK_ID;
use crate::realm::fields::FieldWriter;
use crate::realm::records::Session;
use crate::realm::tables::TableId;

const SECOND: u64 = 1_000_000_000;
const LOCK_DELAY_MAX: u64 = 60 * SECOND;
/// The maximum size of a session's record, in bytes. It is small because every member copies the
/// record for each renewal.
const RECORD_MAX: usize = 16 << 10;

pub fn create(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object =
        if request.body.is_empty() { Map::new() } else { decode(&request.body, context.meter)? };
    let host = context.host(request, state);
    let node = schema::text(&object, "Node").map_err(decode_error)?;
    let node = if node.is_empty() { &host.name } else { node };
    let check_count = with_session(&object, node, |session| {
        if node == host.name {
            host.register(ops);
        }
        ops.push(&Op::CreateSession(ops.new_id, session));
        session.check_ids().count()
    })?;

    // The catalog stores the node's name once more for each check.
    if check_count * node.len() > RECORD_MAX {
        return Err(ApiError::new(413, "the session has too many checks for a node of this name"));
    }
    ops.check_size(RECORD_MAX)?;
    Ok(WritePlan::Commit(respond_created))
}

/// Validates a session's definition, and calls `f` with the catalog record of such a session on the
/// node named `node`.
pub fn with_session<T>(
    object: &JsonObject,
    node: &str,
    f: impl FnOnce(Session<'_>) -> T,
) -> Result<T, ApiError> {
    let text = |name| schema::text(object, name).map_err(decode_error);
    let name = text("Name")?;
    let ttl = text("TTL")?;
    let behavior = text("Behavior")?;
    let delay_ns = parse_lock_delay(schema::get(object, "LockDelay")).map_err(decode_error)?;
    let lifetime = parse_ttl(ttl)?;
    let behavior = if behavior.is_empty() { "release" } else { behavior };
    if !matches!(behavior, "release" | "delete") {
        return Err(server_error(format!("Invalid Behavior setting '{behavior}'")));
    }
    let checks = parse_checks(object).map_err(decode_error)?;

    let mut body = Vec::new();
    let mut fields = ObjectWriter::begin(&mut body);
    fields.text("Name", name);
    fields.number("LockDelay", delay_ns);
    fields.text("Behavior", behavior);
    fields.text("TTL", ttl);
    put_value(fields.field("NodeChecks"), &checks.node_checks.into());
    put_value(fields.field("ServiceChecks"), &checks.service_checks);
    let body = std::str::from_utf8(&body[1..]).expect("JSON is text");
    let lock_delay = delay_ns.min(LOCK_DELAY_MAX);
    let delete_keys = u64::from(behavior == "delete");
    // As in Consul, a session lives for twice its TTL. Clients rely on the extra time.
    let ttl = 2 * lifetime.0;
    Ok(f(Session {
        node,
        ttl,
        lock_delay,
        delete_keys,
        checks: &checks.ids,
        body,
        ..Session::default()
    }))
}

fn respond_created(
    _: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("apply failed: ")?;
    result.respond_with_id("session", reply)
}

/// Parses `LockDelay`, a string or a number, into nanoseconds. As in Consul, a value below 1,000 is
/// taken to mean seconds.
fn parse_lock_delay(value: &Value) -> Result<u64, String> {
    let nanos = match value {
        Value::Null => return Ok(15 * SECOND),
        Value::String(text) => {
            let duration = schema::parse_duration_text(text);
            duration.ok_or_else(|| format!("time: invalid duration {text:?}"))?.0
        }
        Value::Number(number) => number.as_f64().unwrap_or(0.0) as u64,
        other => {
            return Err(format!("json: cannot unmarshal {other} into Go struct field .LockDelay"));
        }
    };
    Ok(if nanos < 1_000 { nanos * SECOND } else { nanos })
}

/// Parses a session's TTL. A result of 0 means that the session never expires.
fn parse_ttl(ttl: &str) -> Result<Nanos, ApiError> {
    if ttl.is_empty() {
        return Ok(Nanos(0));
    }
    let invalid_ttl =
        || server_error(format!("Session TTL '{ttl}' invalid: time: invalid duration {ttl:?}"));
    let duration = schema::parse_duration_text(ttl).ok_or_else(invalid_ttl)?;
    if duration.0 > 0 && !(10 * SECOND..=86_400 * SECOND).contains(&duration.0) {
        return Err(server_error(format!(
            "Invalid Session TTL '{}', must be between [10s=24h0m0s]",
            duration.0
        )));
    }
    Ok(duration)
}

/// The checks whose failure invalidates a session.
struct SessionChecks<'a> {
    node_checks: Option<Vec<&'a str>>,
    service_checks: Value,
    /// The encoded ids of all node and service checks.
    ids: Vec<u8>,
}

fn parse_checks(object: &JsonObject) -> Result<SessionChecks<'_>, String> {
    let legacy_checks = schema::string_list(object, "Checks")?;
    let has_node_checks = object.keys().any(|name| name.eq_ignore_ascii_case("NodeChecks"));
    let node_checks = if has_node_checks {
        schema::string_list(object, "NodeChecks")?
    } else {
        Some(vec![SERF_CHECK_ID])
    };
    // `Checks` is the legacy name of `NodeChecks`. An empty `Checks` overrides the newer field.
    let node_checks = match legacy_checks {
        Some(legacy_checks) if legacy_checks.is_empty() || !has_node_checks => Some(legacy_checks),
        _ => node_checks,
    };
    let service_ids = schema::get(object, "ServiceChecks").as_array().map(|items| {
        Vec::from_iter(items.iter().map(|item| item["ID"].as_str().unwrap_or_default()))
    });
    let mut ids = Vec::new();
    node_checks.iter().chain(&service_ids).flatten().for_each(|id| ids.put_text(id));
    let to_json = |id| json!({"ID": id, "Namespace": ""});
    let service_checks =
        service_ids.map_or(Value::Null, |ids| ids.into_iter().map(to_json).collect());
    Ok(SessionChecks { node_checks, service_checks, ids })
}

pub fn destroy(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let Some(id) = parse_uuid(request.required_name("Missing session")?) else {
        return Ok(WritePlan::respond("true"));
    };
    ops.push(&Op::DestroySession(id));
    Ok(WritePlan::Commit(respond_true))
}

pub fn info(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let id = parse_uuid(request.required_name("Missing session")?);
    let entry = id.and_then(|id| Some((id, state.session(&id)?)));
    ready!(match entry {
        Some(_) => reply.block_on_topic(request, state, Topic::Sessions),
        None => reply.block_on_missing(
            request,
            state,
            Topic::Sessions,
            Notification::Topic(Topic::Sessions as u8)
        ),
    });
    let entry = entry.filter(|(_, session)| context.can_read(Resource::Session, session.node));
    put_list(&mut reply.body, entry, |out, (id, session)| put_session(out, &id, &session));
    Ok(Progress::Done)
}

pub fn list_for_node(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let node = request.required_name("Missing node name")?;
    ready!(reply.block_on_topic(request, state, Topic::Sessions));
    let source = ListSource::by_names(state, TableId::SessionBindings, &[node, ""]);
    reply.list(request, &[], &source, |rows, key, _| {
        if let Some(id) = key.last_chunk()
            && let Some(session) = state
                .session(id)
                .filter(|session| context.can_read(Resource::Session, session.node))
        {
            rows.add(|out| put_session(out, id, &session))?;
        }
        Ok(())
    })
}

pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Sessions));
    reply.list(
        request,
        &[],
        &ListSource::by_names(state, TableId::Sessions, &[]),
        |rows, id, record| {
            let session = Session::open(record)
                .filter(|session| context.can_read(Resource::Session, session.node));
            if let (Some(id), Some(session)) = (id.last_chunk(), session) {
                rows.add(|out| put_session(out, id, &session))?;
            }
            Ok(())
        },
    )
}
