//! `/v1/query`: creates, reads, updates and deletes prepared queries.

use serde_json::Map;

use crate::door::execute::execute;
use crate::door::prelude::*;
use crate::door::prepared::{META, NOT_FOUND, PreparedQuery, render_template};
use crate::door::query_permissions;
use crate::door::records::{REDACTED, parse_fields, parse_uuid};
use crate::realm::records::{Id, Query};
use crate::realm::tables::TableId;

pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Queries));
    reply.list(
        request,
        &[],
        &ListSource::by_names(state, TableId::Queries, &[]),
        |rows, id, record| {
            let query =
                Query::open(record).filter(|query| query_permissions::is_listed(context, query));
            if let (Some(id), Some(query)) = (id.last_chunk(), query) {
                rows.try_add(None, |out| {
                    Ok(query_permissions::put_redacted(out, context, id, &query)?)
                })?;
            }
            Ok(())
        },
    )
}

/// Handles `/v1/query/ID`, `/v1/query/NAME/execute` and `/v1/query/NAME/explain`.
pub fn get(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing query")?;
    reply.set_index(1);
    if let Some(name) = name.strip_suffix("/execute") {
        return execute(request, context, state, &PreparedQuery::find_or_404(state, name)?, reply);
    }
    if let Some(name) = name.strip_suffix("/explain") {
        let mut prepared_query = PreparedQuery::find_or_404(state, name)?;
        query_permissions::check_read(context, &prepared_query.record, false)?;
        query_permissions::redact_token(context, &mut prepared_query.body);
        let mut object = ObjectWriter::begin(&mut reply.body);
        prepared_query.put(object.field("Query"));
        object.raw_fields(META);
        object.end();
        return Ok(Progress::Done);
    }
    let id = parse_id(name, "")?;
    let query = state.query(&id).ok_or_else(|| ApiError::new(404, NOT_FOUND))?;
    query_permissions::check_read(context, &query, true)?;
    ready!(reply.block_on_topic(request, state, Topic::Queries));
    reply.body.push(b'[');
    query_permissions::put_redacted(&mut reply.body, context, &id, &query)?;
    reply.body.push(b']');
    Ok(Progress::Done)
}

fn parse_id(text: &str, prefix: &str) -> Result<Id, ApiError> {
    let error_text =
        || format!("{prefix}failed prepared query lookup: index error: UUID must be 36 characters");
    parse_uuid(text).ok_or_else(|| server_error(error_text()))
}

/// Returns the id in the path, if that query exists and the caller may change it.
fn writable_query_id(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
) -> Result<Id, ApiError> {
    let text = request.required_name("Missing query")?;
    let id = parse_id(text, "Prepared Query lookup failed: ")?;
    let not_found = || server_error(format!("Cannot modify non-existent prepared query: '{text}'"));
    query_permissions::check_write(context, &state.query(&id).ok_or_else(not_found)?)?;
    Ok(id)
}

pub fn create(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object = decode(&request.body, context.meter)?;
    if schema::text(&object, "ID") != Ok("") {
        return Err(server_error("ID must be empty when creating a new prepared query"));
    }
    put(&object, Verb::Set, &ops.new_id.clone(), context, state, ops)?;
    Ok(WritePlan::Commit(respond_created))
}

pub fn update(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object =
        if request.body.is_empty() { Map::new() } else { decode(&request.body, context.meter)? };
    put(&object, Verb::Cas, &writable_query_id(request, context, state)?, context, state, ops)?;
    Ok(WritePlan::Commit(respond_changed))
}

pub fn delete(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    ops.push(&Op::Query(
        Verb::Delete,
        writable_query_id(request, context, state)?,
        Query::default(),
    ));
    Ok(WritePlan::Commit(respond_changed))
}

fn put(
    object: &JsonObject,
    verb: Verb,
    id: &Id,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> Result<(), ApiError> {
    let name = schema::text(object, "Name").unwrap_or_default();
    let template = schema::get(object, "Template").as_object();
    let is_template = template.is_some_and(|template| schema::text(template, "Type") != Ok(""));
    query_permissions::check_write(
        context,
        &Query { name, is_template: is_template.into(), ..Query::default() },
    )?;
    if parse_uuid(name).is_some_and(|id| state.query(&id).is_some()) {
        return Err(server_error(format!(
            "raft apply failed: name '{name}' aliases an existing query ID"
        )));
    }
    put_definition(object, verb, id, ops, context.meter)
}

/// Validates a query's definition and appends the operation that stores it.
pub fn put_definition(
    object: &JsonObject,
    verb: Verb,
    id: &Id,
    ops: &mut Ops,
    meter: &Meter,
) -> Result<(), ApiError> {
    let text = |name| schema::text(object, name).map_err(decode_error);
    let name = text("Name")?;
    let session = text("Session")?;
    let body = schema::normalize(schema::QUERY, object).map_err(decode_error)?;
    let mut fields = parse_fields(&body, meter)?;
    let is_template = fields["Template"]["Type"] != "";
    validate(&fields, name.is_empty() && session.is_empty() && !is_template)
        .map_err(|error| server_error(format!("Invalid prepared query: {error}")))?;

    if is_template {
        render_template(&mut fields, name, name, meter)
            .map_err(|error| error.with_prefix("raft apply failed: failed compiling template: "))?;
    }
    let session_id = parse_uuid(session);
    if session_id.is_none() && !session.is_empty() {
        return Err(server_error(format!("raft apply failed: invalid session {session:?}")));
    }
    let session = session_id.as_ref().map_or(&[][..], |id| id);
    let is_template = is_template.into();
    ops.push(&Op::Query(
        verb,
        *id,
        Query { name, session, is_template, body: &body, ..Query::default() },
    ));
    Ok(())
}

fn validate(fields: &JsonObject, is_unbound: bool) -> Result<(), String> {
    let service = &fields["Service"];
    let ttl = fields["DNS"]["TTL"].as_str().unwrap_or_default();
    let failover = &service["Failover"];
    let is_non_empty =
        |name: &str| failover[name].as_array().is_some_and(|items| !items.is_empty());
    let nearest_count = failover["NearestN"].as_i64().unwrap_or(0);
    match () {
        () if is_unbound => Err("Must be bound to a session".into()),
        () if fields["Token"] == REDACTED => Err(format!(
            "Bad Token '{REDACTED}', it looks like a query definition with a redacted token was \
             submitted"
        )),
        () if service["Service"] == "" => Err("Must provide a Service name to query".into()),
        () if nearest_count < 0 => Err(format!("Bad NearestN '{nearest_count}', must be >= 0")),
        () if is_non_empty("Targets") && (nearest_count != 0 || is_non_empty("Datacenters")) => {
            Err("Targets cannot be populated with NearestN or Datacenters".into())
        }
        () if !ttl.is_empty() && schema::parse_duration_text(ttl).is_none() => {
            Err(format!("Bad DNS TTL '{ttl}': time: invalid duration {ttl:?}"))
        }
        () => Ok(()),
    }
}

fn respond_created(
    _: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("raft apply failed: ")?;
    result.respond_with_id("query", reply)
}

fn respond_changed(_: &Request, result: &ApplyResult<'_>, _: &mut Reply) -> Result<(), ApiError> {
    result.check("raft apply failed: ")
}
