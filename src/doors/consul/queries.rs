//! `/v1/query`: stores and shows prepared queries.

use quorate_base::span_or_none;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Id, Query};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{State, uuid};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::execute::execute;
use crate::json::Object;
use crate::lists::Source;
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::prepared::{META, NOT_FOUND, Prepared, fill};
use crate::progress::{Progress, ReadResult, ready};
use crate::query_rights;
use crate::records::{HIDDEN, fields, parse_uuid};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

fn block_on(request: &Request, state: &State, reply: &mut Reply) -> Progress {
    reply.block_on(request, state.changed(Topic::Queries), &[Notice::Topic(Topic::Queries as u8)])
}

pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    reply.list(request, &[], &Source::named(state, Place::Queries, &[]), |rows, id, record| {
        let query = Query::open(record).filter(|query| query_rights::is_listed(context, query));
        if let (Some(id), Some(query)) = (id.last_chunk(), query) {
            rows.add(|out| query_rights::put(out, context, id, &query));
        }
    })
}

/// Handles `/v1/query/ID`, `/v1/query/NAME/execute` and `/v1/query/NAME/explain`.
pub fn get(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing query")?;
    if let Some(name) = name.strip_suffix("/execute") {
        reply.set_index(1);
        return execute(request, context, state, &Prepared::required(state, name)?, reply);
    }
    reply.set_index(1);
    if let Some(name) = name.strip_suffix("/explain") {
        let mut prepared = Prepared::required(state, name)?;
        query_rights::check_read(context, &prepared.record, false)?;
        query_rights::hide_token(context, &mut prepared.body);
        let mut object = Object::begin(&mut reply.body);
        prepared.put(object.name("Query"));
        object.fields(META);
        object.end();
        return Ok(Progress::Done);
    }
    let id = id(name, "")?;
    let query = state.query(&id).ok_or_else(|| Refused::new(404, NOT_FOUND))?;
    query_rights::check_read(context, &query, true)?;
    ready!(block_on(request, state, reply));
    reply.body.push(b'[');
    query_rights::put(&mut reply.body, context, &id, &query);
    reply.body.push(b']');
    Ok(Progress::Done)
}

fn id(text: &str, before: &str) -> Result<Id, Refused> {
    let bad = || format!("{before}failed prepared query lookup: index error: UUID must be 36 characters");
    parse_uuid(text).ok_or_else(|| Refused::new(500, bad()))
}

/// Returns the id in the path, if that query exists and the caller may change it.
fn known(request: &Request, context: &Context<'_>, state: &State) -> Result<Id, Refused> {
    let text = request.name("Missing query")?;
    let id = id(text, "Prepared Query lookup failed: ")?;
    let missing = || Refused::new(500, format!("Cannot modify non-existent prepared query: '{text}'"));
    query_rights::check_write(context, &state.query(&id).ok_or_else(missing)?)?;
    Ok(id)
}

pub fn create(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    if shapes::text(&object, "ID") != Ok("") {
        return Err(Refused::new(500, "ID must be empty when creating a new prepared query"));
    }
    put(&object, Verb::Set, &ops.fresh.clone(), context, state, ops)?;
    Ok(Plan::Commit(created))
}

pub fn update(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = if request.body.is_empty() { Map::new() } else { decode(&request.body)? };
    put(&object, Verb::Cas, &known(request, context, state)?, context, state, ops)?;
    Ok(Plan::Commit(changed))
}

pub fn delete(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    ops.push(&Op::Query(Verb::Delete, known(request, context, state)?, Query::default()));
    Ok(Plan::Commit(changed))
}

fn put(
    object: &Map<String, Value>,
    verb: Verb,
    id: &Id,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
) -> Result<(), Refused> {
    let name = shapes::text(object, "Name").unwrap_or_default();
    let template = shapes::get(object, "Template").as_object();
    let is_template = template.is_some_and(|template| shapes::text(template, "Type") != Ok(""));
    let is_template = is_template.into();
    query_rights::check_write(context, &Query { name, is_template, ..Query::default() })?;
    if parse_uuid(name).is_some_and(|id| state.query(&id).is_some()) {
        let text = format!("raft apply failed: name '{name}' aliases an existing query ID");
        return Err(Refused::new(500, text));
    }
    put_definition(object, verb, id, ops)
}

/// Validates a query's definition and appends the operation that stores it.
pub fn put_definition(
    object: &Map<String, Value>,
    verb: Verb,
    id: &Id,
    ops: &mut Ops,
) -> Result<(), Refused> {
    let bad = |why: String| Refused::new(400, format!("Request decode failed: {why}"));
    let text = |name| shapes::text(object, name).map_err(bad);
    let (name, session) = (text("Name")?, text("Session")?);
    let body = shapes::body(shapes::QUERY, object).map_err(bad)?;
    let mut fields = fields(&body);
    let is_template = fields["Template"]["Type"] != "";
    check(&fields, name.is_empty() && session.is_empty() && !is_template)
        .map_err(|why| Refused::new(500, format!("Invalid prepared query: {why}")))?;
    let failed = |why: String| Refused::new(500, format!("raft apply failed: {why}"));
    if is_template {
        fill(&mut fields, name, name).map_err(|why| failed(format!("failed compiling template: {why}")))?;
    }
    let known = parse_uuid(session);
    if known.is_none() && !session.is_empty() {
        return Err(failed(format!("invalid session {session:?}")));
    }
    let session = known.as_ref().map_or(&[][..], |id| id);
    let is_template = is_template.into();
    ops.push(&Op::Query(verb, *id, Query { name, session, is_template, body: &body, ..Query::default() }));
    Ok(())
}

fn check(fields: &Map<String, Value>, is_unbound: bool) -> Result<(), String> {
    let (service, ttl) = (&fields["Service"], fields["DNS"]["TTL"].as_str().unwrap_or_default());
    let failover = &service["Failover"];
    let names_any = |name: &str| failover[name].as_array().is_some_and(|all| !all.is_empty());
    let nearest = failover["NearestN"].as_i64().unwrap_or(0);
    match () {
        () if is_unbound => Err("Must be bound to a session".into()),
        () if fields["Token"] == HIDDEN => Err(format!(
            "Bad Token '{HIDDEN}', it looks like a query definition with a redacted token was submitted"
        )),
        () if service["Service"] == "" => Err("Must provide a Service name to query".into()),
        () if nearest < 0 => Err(format!("Bad NearestN '{nearest}', must be >= 0")),
        () if names_any("Targets") && (nearest != 0 || names_any("Datacenters")) => {
            Err("Targets cannot be populated with NearestN or Datacenters".into())
        }
        () if !ttl.is_empty() && span_or_none(ttl).is_err() => {
            Err(format!("Bad DNS TTL '{ttl}': time: invalid duration {ttl:?}"))
        }
        () => Ok(()),
    }
}

fn created(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("raft apply failed: ")?;
    let id = applied.body.last_chunk().ok_or_else(|| Refused::new(500, "the query has no id"))?;
    let mut object = Object::begin(&mut reply.body);
    object.text("ID", &uuid(id));
    object.end();
    Ok(())
}

fn changed(_: &Request, applied: &Applied<'_>, _: &mut Reply) -> Result<(), Refused> {
    applied.check("raft apply failed: ")
}
