//! `/v1/query`: prepared queries. The DNS door also executes them, through `Prepared`.

use quorate_base::span_or_none;
use quorate_base::sum::hash64;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Id, Node, Query, Service};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{State, uuid};
use serde_json::{Map, Value};

use crate::config::DATACENTER;
use crate::context::Context;
use crate::coordinates::Near;
use crate::health::{instance_checks, put_health};
use crate::json::{Object, put_text, put_value};
use crate::lists::Source;
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::progress::{Progress, ReadResult, ready};
use crate::query_rights;
use crate::query_templates::Scope;
use crate::records::{HIDDEN, fields, parse_uuid, put_query};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

/// The metadata fields at the end of a response.
const META: &str = r#""Index":1,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":"leader","NotModified":false,"Backend":0,"ResultsFilteredByACLs":false"#;

/// A prepared query that has been resolved, with its template rendered.
pub struct Prepared<'a> {
    id: Id,
    record: Query<'a>,
    /// The fields of its definition.
    body: Map<String, Value>,
}

impl<'a> Prepared<'a> {
    /// Resolves a query by name or id. Returns `None` if no query matches.
    pub fn find(state: &'a State, name: &str) -> Result<Option<Prepared<'a>>, String> {
        let by_id = parse_uuid(name).and_then(|id| Some((id, state.query(&id)?)));
        if by_id.is_some_and(|(_, record)| record.is_template == 1) {
            return Err("prepared query templates can only be resolved up by name, not by ID".into());
        }
        let Some((id, record)) = by_id.or_else(|| state.query_named(name)) else { return Ok(None) };
        let mut body = fields(record.body);
        if record.is_template == 1 {
            fill(&mut body, record.name, name)?;
        }
        Ok(Some(Prepared { id, record, body }))
    }

    fn text(&self, name: &str) -> &str {
        self.body["Service"][name].as_str().unwrap_or_default()
    }

    fn texts(&self, name: &str) -> impl Iterator<Item = &str> {
        self.body["Service"][name].as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    pub fn service(&self) -> &str {
        self.text("Service")
    }

    /// The node from which results are sorted by distance. Empty if unset.
    pub fn near(&self) -> &str {
        self.text("Near")
    }

    /// The DNS TTL. Empty if unset.
    pub fn ttl(&self) -> &str {
        self.body["DNS"]["TTL"].as_str().unwrap_or_default()
    }

    /// Whether an instance of the service belongs in the result.
    pub fn fits(&self, state: &State, node: &Node<'_>, service: &Service<'_>) -> bool {
        let asks = &self.body["Service"];
        let only_passing = asks["OnlyPassing"] == true;
        let works = |status: &str| status == "passing" || !only_passing && status != "critical";
        let mut checks = instance_checks(state, node.name, service.id);
        let has = |wanted: &str, body: &str| {
            let meta = &fields(body)["Meta"];
            asks[wanted].as_object().into_iter().flatten().all(|(name, value)| meta.get(name) == Some(value))
        };
        let tags: Vec<String> = serde_json::from_str(service.tags).unwrap_or_default();
        let is_tag = |wanted: &str| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
        let is_selected = |tag: &str| tag.strip_prefix('!').map_or_else(|| is_tag(tag), |not| !is_tag(not));
        // There is no service mesh, so a `Connect` query matches nothing.
        asks["Connect"] != true
            && checks
                .all(|check| works(check.status) || self.texts("IgnoreCheckIDs").any(|id| id == check.id))
            && has("NodeMeta", node.body)
            && has("ServiceMeta", service.body)
            && self.texts("Tags").all(is_selected)
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_query(out, &self.id, &self.record, |out| {
            let mut body = Object::begin(out);
            self.body.iter().for_each(|(name, value)| put_value(body.name(name), value));
            body.end();
        });
    }
}

fn fill(body: &mut Map<String, Value>, prefix: &str, name: &str) -> Result<(), String> {
    let template = body["Template"].clone();
    if template["Type"] != "name_prefix_match" {
        return Err(format!("Bad Template.Type '{}'", template["Type"].as_str().unwrap_or_default()));
    }
    let service = &mut body["Service"];
    Scope::new(&template, prefix, name)?.fill_all(service)?;
    if template["RemoveEmptyTags"] == true
        && let Some(tags) = service["Tags"].as_array_mut()
    {
        tags.retain(|tag| tag != "");
    }
    Ok(())
}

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

const NOT_FOUND: &str = "Query not found";

/// Handles `/v1/query/ID`, `/v1/query/NAME/execute` and `/v1/query/NAME/explain`.
pub fn get(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing query")?;
    if let Some(name) = name.strip_suffix("/execute") {
        return execute(request, context, state, name, reply);
    }
    reply.set_index(1);
    if let Some(name) = name.strip_suffix("/explain") {
        let mut prepared = prepared(state, name)?;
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

fn prepared<'a>(state: &'a State, name: &str) -> Result<Prepared<'a>, Refused> {
    let found = Prepared::find(state, name).map_err(|why| Refused::new(500, why))?;
    found.ok_or_else(|| Refused::new(404, NOT_FOUND))
}

/// Lists the matching instances, shuffled or sorted by distance. There is no other datacenter to fail over to.
fn execute(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    name: &str,
    reply: &mut Reply,
) -> ReadResult {
    let limit = request.param("limit").filter(|text| !text.is_empty()).unwrap_or("0".into());
    let limit: i64 = limit.parse().map_err(|_| {
        Refused::new(500, format!("Bad limit: strconv.Atoi: parsing {limit:?}: invalid syntax"))
    })?;
    reply.set_index(1);
    let prepared = prepared(state, name)?;
    let near = request.param("near").filter(|near| !near.is_empty()).unwrap_or(prepared.near().into());
    let near = match &*near {
        "_agent" => context.host(request.from(), state).name,
        "_ip" => state.node_at(&request.from().to_string()).map_or("", |node| node.name).into(),
        near => near.into(),
    };
    let from = Near::new(state, &near);
    let source = Source::named(state, Place::Instances, &[prepared.service()]);
    ready!(reply.sort(&source, |place| {
        let (node, service) = state.instance(place)?;
        if !prepared.fits(state, &node, &service) || !context.can_read_instance(node.name, service.name) {
            return None;
        }
        let distance = match &from {
            _ if node.name.eq_ignore_ascii_case(&near) => -1.0,
            Some(from) => from.distance(state, node.name),
            None => 0.0,
        };
        Some((distance, hash64(&[&request.since.0.to_le_bytes(), place].concat())))
    }));
    if limit > 0 {
        reply.keep_first(limit as usize);
    }
    let (mut head, mut tail) = (b"{\"Service\":".to_vec(), b"],\"DNS\":{\"TTL\":".to_vec());
    put_text(&mut head, prepared.service());
    head.extend_from_slice(b",\"Nodes\":[");
    put_text(&mut tail, prepared.ttl());
    let behind = format!(r#"}},"Datacenter":"{DATACENTER}","PeerName":"","Failovers":0,{META}}}"#);
    tail.extend_from_slice(behind.as_bytes());
    reply.list_within(request, &[], &source, (&head, &tail), |rows, place, _| {
        if let Some((node, service)) = state.instance(place) {
            rows.add(|out| put_health(out, state, &node, &service));
        }
    })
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
