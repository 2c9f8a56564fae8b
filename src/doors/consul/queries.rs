//! `/v1/query`: creates, reads, updates and deletes prepared queries.

use quorate_base::parse_duration_or_zero;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Id, Query};
use quorate_realms::catalog::tables::TableId;
use quorate_realms::catalog::topics::{Notification, Topic};
use quorate_realms::catalog::{State, format_uuid};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::error::{ApiError, decode_error};
use crate::execute::execute;
use crate::json::ObjectWriter;
use crate::lists::ListSource;
use crate::ops::{ApplyResult, Ops, WritePlan, WriteResult};
use crate::prepared::{META, NOT_FOUND, PreparedQuery, render_template};
use crate::progress::{Progress, ReadResult, ready};
use crate::query_permissions;
use crate::records::{REDACTED, parse_fields, parse_uuid};
use crate::reply::Reply;
use crate::request::Request;
use crate::schema::{self, decode};

fn block_on(request: &Request, state: &State, reply: &mut Reply) -> Progress {
    reply.block_on(request, state.topic_index(Topic::Queries), &[Notification::Topic(Topic::Queries as u8)])
}

pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    reply.list(request, &[], &ListSource::by_names(state, TableId::Queries, &[]), |rows, id, record| {
        let query = Query::open(record).filter(|query| query_permissions::is_listed(context, query));
        if let (Some(id), Some(query)) = (id.last_chunk(), query) {
            rows.add(|out| query_permissions::put_redacted(out, context, id, &query));
        }
    })
}

/// Handles `/v1/query/ID`, `/v1/query/NAME/execute` and `/v1/query/NAME/explain`.
pub fn get(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.required_name("Missing query")?;
    if let Some(name) = name.strip_suffix("/execute") {
        reply.set_index(1);
        return execute(request, context, state, &PreparedQuery::find_or_404(state, name)?, reply);
    }
    reply.set_index(1);
    if let Some(name) = name.strip_suffix("/explain") {
        let mut prepared = PreparedQuery::find_or_404(state, name)?;
        query_permissions::check_read(context, &prepared.record, false)?;
        query_permissions::redact_token(context, &mut prepared.body);
        let mut object = ObjectWriter::begin(&mut reply.body);
        prepared.put(object.field("Query"));
        object.fields(META);
        object.end();
        return Ok(Progress::Done);
    }
    let id = parse_id(name, "")?;
    let query = state.query(&id).ok_or_else(|| ApiError::new(404, NOT_FOUND))?;
    query_permissions::check_read(context, &query, true)?;
    ready!(block_on(request, state, reply));
    reply.body.push(b'[');
    query_permissions::put_redacted(&mut reply.body, context, &id, &query);
    reply.body.push(b']');
    Ok(Progress::Done)
}

fn parse_id(text: &str, prefix: &str) -> Result<Id, ApiError> {
    let invalid = || format!("{prefix}failed prepared query lookup: index error: UUID must be 36 characters");
    parse_uuid(text).ok_or_else(|| ApiError::new(500, invalid()))
}

/// Returns the id in the path, if that query exists and the caller may change it.
fn writable_query_id(request: &Request, context: &Context<'_>, state: &State) -> Result<Id, ApiError> {
    let text = request.required_name("Missing query")?;
    let id = parse_id(text, "Prepared Query lookup failed: ")?;
    let not_found = || ApiError::new(500, format!("Cannot modify non-existent prepared query: '{text}'"));
    query_permissions::check_write(context, &state.query(&id).ok_or_else(not_found)?)?;
    Ok(id)
}

pub fn create(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    if schema::text(&object, "ID") != Ok("") {
        return Err(ApiError::new(500, "ID must be empty when creating a new prepared query"));
    }
    put(&object, Verb::Set, &ops.new_id.clone(), context, state, ops)?;
    Ok(WritePlan::Commit(respond_created))
}

pub fn update(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = if request.body.is_empty() { Map::new() } else { decode(&request.body)? };
    put(&object, Verb::Cas, &writable_query_id(request, context, state)?, context, state, ops)?;
    Ok(WritePlan::Commit(respond_changed))
}

pub fn delete(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    ops.push(&Op::Query(Verb::Delete, writable_query_id(request, context, state)?, Query::default()));
    Ok(WritePlan::Commit(respond_changed))
}

fn put(
    object: &Map<String, Value>,
    verb: Verb,
    id: &Id,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
) -> Result<(), ApiError> {
    let name = schema::text(object, "Name").unwrap_or_default();
    let template = schema::get(object, "Template").as_object();
    let is_template = template.is_some_and(|template| schema::text(template, "Type") != Ok(""));
    let is_template = is_template.into();
    query_permissions::check_write(context, &Query { name, is_template, ..Query::default() })?;
    if parse_uuid(name).is_some_and(|id| state.query(&id).is_some()) {
        let text = format!("raft apply failed: name '{name}' aliases an existing query ID");
        return Err(ApiError::new(500, text));
    }
    put_definition(object, verb, id, ops)
}

/// Validates a query's definition and appends the operation that stores it.
pub fn put_definition(object: &Map<String, Value>, verb: Verb, id: &Id, ops: &mut Ops) -> Result<(), ApiError> {
    let text = |name| schema::text(object, name).map_err(decode_error);
    let (name, session) = (text("Name")?, text("Session")?);
    let body = schema::normalize(schema::QUERY, object).map_err(decode_error)?;
    let mut fields = parse_fields(&body);
    let is_template = fields["Template"]["Type"] != "";
    validate(&fields, name.is_empty() && session.is_empty() && !is_template)
        .map_err(|error| ApiError::new(500, format!("Invalid prepared query: {error}")))?;
    let apply_error = |error: String| ApiError::new(500, format!("raft apply failed: {error}"));
    if is_template {
        render_template(&mut fields, name, name)
            .map_err(|error| apply_error(format!("failed compiling template: {error}")))?;
    }
    let session_id = parse_uuid(session);
    if session_id.is_none() && !session.is_empty() {
        return Err(apply_error(format!("invalid session {session:?}")));
    }
    let session = session_id.as_ref().map_or(&[][..], |id| id);
    let is_template = is_template.into();
    ops.push(&Op::Query(verb, *id, Query { name, session, is_template, body: &body, ..Query::default() }));
    Ok(())
}

fn validate(fields: &Map<String, Value>, is_unbound: bool) -> Result<(), String> {
    let (service, ttl) = (&fields["Service"], fields["DNS"]["TTL"].as_str().unwrap_or_default());
    let failover = &service["Failover"];
    let is_non_empty = |name: &str| failover[name].as_array().is_some_and(|items| !items.is_empty());
    let nearest = failover["NearestN"].as_i64().unwrap_or(0);
    match () {
        () if is_unbound => Err("Must be bound to a session".into()),
        () if fields["Token"] == REDACTED => {
            Err(format!("Bad Token '{REDACTED}', it looks like a query definition with a redacted token was submitted"))
        }
        () if service["Service"] == "" => Err("Must provide a Service name to query".into()),
        () if nearest < 0 => Err(format!("Bad NearestN '{nearest}', must be >= 0")),
        () if is_non_empty("Targets") && (nearest != 0 || is_non_empty("Datacenters")) => {
            Err("Targets cannot be populated with NearestN or Datacenters".into())
        }
        () if !ttl.is_empty() && parse_duration_or_zero(ttl).is_err() => {
            Err(format!("Bad DNS TTL '{ttl}': time: invalid duration {ttl:?}"))
        }
        () => Ok(()),
    }
}

fn respond_created(_: &Request, applied: &ApplyResult<'_>, reply: &mut Reply) -> Result<(), ApiError> {
    applied.check("raft apply failed: ")?;
    let id = applied.body.last_chunk().ok_or_else(|| ApiError::new(500, "the query has no id"))?;
    let mut object = ObjectWriter::begin(&mut reply.body);
    object.text("ID", &format_uuid(id));
    object.end();
    Ok(())
}

fn respond_changed(_: &Request, applied: &ApplyResult<'_>, _: &mut Reply) -> Result<(), ApiError> {
    applied.check("raft apply failed: ")
}
