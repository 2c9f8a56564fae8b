//! `/v1/query`: prepared queries. The DNS door also executes them, through `Prepared`.

use quorate_base::span_or_none;
use quorate_base::sum::hash64;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Id, Node, Query, Service};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{State, uuid};
use serde_json::{Map, Value};

use super::acl::HIDDEN;
use super::catalog::decode;
use super::coordinates::Near;
use super::health::{of_instance, put_health};
use super::json::{Object, put_text, put_value};
use super::lists::Source;
use super::ops::{Finish, Ops, Written};
use super::query_templates::Scope;
use super::records::fields;
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::{DATACENTER, Scene, query_rights, sessions, shapes};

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
        let by_id = sessions::parse(name).and_then(|id| Some((id, state.query(&id)?)));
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
        let mut checks = of_instance(state, node.name, service.id);
        let has = |wanted: &str, body: &str| {
            let meta = &fields(body)["Meta"];
            asks[wanted].as_object().into_iter().flatten().all(|(name, value)| meta.get(name) == Some(value))
        };
        let tags: Vec<String> = serde_json::from_str(service.tags).unwrap_or_default();
        let is_tag = |wanted: &str| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
        let is_meant = |tag: &str| tag.strip_prefix('!').map_or_else(|| is_tag(tag), |not| !is_tag(not));
        // There is no service mesh, so a `Connect` query matches nothing.
        asks["Connect"] != true
            && checks
                .all(|check| works(check.status) || self.texts("IgnoreCheckIDs").any(|id| id == check.id))
            && has("NodeMeta", node.body)
            && has("ServiceMeta", service.body)
            && self.texts("Tags").all(is_meant)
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

/// Writes a query as JSON. `body` writes an object with the fields of its definition.
fn put_query(out: &mut Vec<u8>, id: &Id, query: &Query<'_>, body: impl FnOnce(&mut Vec<u8>)) {
    let mut object = Object::begin(out);
    object.text("ID", &uuid(id));
    object.text("Name", query.name);
    let mut fields = Vec::new();
    body(&mut fields);
    object.fields(std::str::from_utf8(&fields[1..fields.len() - 1]).expect("JSON is text"));
    object.number("CreateIndex", query.create);
    object.number("ModifyIndex", query.modify);
    object.end();
}

pub fn put_plain(out: &mut Vec<u8>, id: &Id, query: &Query<'_>) {
    put_query(out, id, query, |out| out.extend_from_slice(format!("{{{}}}", query.body).as_bytes()));
}

fn since(asked: &Asked, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    reply.since(asked, state.changed(Topic::Queries), &[Notice::Topic(Topic::Queries as u8)])
}

pub fn list(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    since(asked, state, reply)?;
    reply.list(asked, &[], &Source::named(state, Place::Queries, &[]), |rows, id, record| {
        let query = Query::open(record).filter(|query| query_rights::is_listed(scene, query));
        if let (Some(id), Some(query)) = (id.last_chunk(), query) {
            rows.add(|out| query_rights::put(out, scene, id, &query));
        }
    })
}

const NOT_FOUND: &str = "Query not found";

/// Handles `/v1/query/ID`, `/v1/query/NAME/execute` and `/v1/query/NAME/explain`.
pub fn get(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let name = asked.name("Missing query")?;
    if let Some(name) = name.strip_suffix("/execute") {
        return execute(asked, scene, state, name, reply);
    }
    reply.shows(1);
    if let Some(name) = name.strip_suffix("/explain") {
        let mut prepared = prepared(state, name)?;
        query_rights::check_read(scene, &prepared.record, false)?;
        query_rights::hide_token(scene, &mut prepared.body);
        let mut object = Object::begin(&mut reply.body);
        prepared.put(object.name("Query"));
        object.fields(META);
        object.end();
        return Ok(());
    }
    let id = id(name, "")?;
    let query = state.query(&id).ok_or_else(|| Refused::new(404, NOT_FOUND))?;
    query_rights::check_read(scene, &query, true)?;
    since(asked, state, reply)?;
    reply.body.push(b'[');
    query_rights::put(&mut reply.body, scene, &id, &query);
    reply.body.push(b']');
    Ok(())
}

fn prepared<'a>(state: &'a State, name: &str) -> Result<Prepared<'a>, Stopped> {
    let found = Prepared::find(state, name).map_err(|why| Refused::new(500, why))?;
    Ok(found.ok_or_else(|| Refused::new(404, NOT_FOUND))?)
}

/// Lists the matching instances, shuffled or sorted by distance. There is no other datacenter to fail over to.
fn execute(
    asked: &Asked,
    scene: &Scene<'_>,
    state: &State,
    name: &str,
    reply: &mut Reply,
) -> Result<(), Stopped> {
    let limit = asked.param("limit").filter(|text| !text.is_empty()).unwrap_or("0".into());
    let limit: i64 = limit.parse().map_err(|_| {
        Refused::new(500, format!("Bad limit: strconv.Atoi: parsing {limit:?}: invalid syntax"))
    })?;
    reply.shows(1);
    let prepared = prepared(state, name)?;
    let near = asked.param("near").filter(|near| !near.is_empty()).unwrap_or(prepared.near().into());
    let near = match &*near {
        "_agent" => scene.host(asked.from(), state).name,
        "_ip" => state.node_at(&asked.from().to_string()).map_or("", |node| node.name).into(),
        near => near.into(),
    };
    let from = Near::new(state, &near);
    let source = Source::named(state, Place::Instances, &[prepared.service()]);
    reply.sort(&source, |place| {
        let (node, service) = state.instance(place)?;
        if !prepared.fits(state, &node, &service) || !scene.sees_both(node.name, service.name) {
            return None;
        }
        let distance = match &from {
            _ if node.name.eq_ignore_ascii_case(&near) => -1.0,
            Some(from) => from.distance(state, node.name),
            None => 0.0,
        };
        Some((distance, hash64(&[&asked.since.0.to_le_bytes(), place].concat())))
    })?;
    if limit > 0 {
        reply.keep_first(limit as usize);
    }
    let (mut head, mut tail) = (b"{\"Service\":".to_vec(), b"],\"DNS\":{\"TTL\":".to_vec());
    put_text(&mut head, prepared.service());
    head.extend_from_slice(b",\"Nodes\":[");
    put_text(&mut tail, prepared.ttl());
    let behind = format!(r#"}},"Datacenter":"{DATACENTER}","PeerName":"","Failovers":0,{META}}}"#);
    tail.extend_from_slice(behind.as_bytes());
    reply.list_within(asked, &[], &source, (&head, &tail), |rows, place, _| {
        if let Some((node, service)) = state.instance(place) {
            rows.add(|out| put_health(out, state, &node, &service));
        }
    })
}

fn id(text: &str, before: &str) -> Result<Id, Refused> {
    let bad = || format!("{before}failed prepared query lookup: index error: UUID must be 36 characters");
    sessions::parse(text).ok_or_else(|| Refused::new(500, bad()))
}

/// Returns the id in the path, if that query exists and the caller may change it.
fn known(asked: &Asked, scene: &Scene<'_>, state: &State) -> Result<Id, Stopped> {
    let text = asked.name("Missing query")?;
    let id = id(text, "Prepared Query lookup failed: ")?;
    let missing = || Refused::new(500, format!("Cannot modify non-existent prepared query: '{text}'"));
    query_rights::check_write(scene, &state.query(&id).ok_or_else(missing)?)?;
    Ok(id)
}

pub fn create(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let object = decode(&asked.body)?;
    if shapes::text(&object, "ID") != Ok("") {
        return Err(Refused::new(500, "ID must be empty when creating a new prepared query").into());
    }
    put(&object, Verb::Set, &ops.fresh.clone(), scene, state, ops)?;
    Ok(created)
}

pub fn update(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let object = if asked.body.is_empty() { Map::new() } else { decode(&asked.body)? };
    put(&object, Verb::Cas, &known(asked, scene, state)?, scene, state, ops)?;
    Ok(changed)
}

pub fn delete(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    ops.push(&Op::Query(Verb::Delete, known(asked, scene, state)?, Query::default()));
    Ok(changed)
}

fn put(
    object: &Map<String, Value>,
    verb: Verb,
    id: &Id,
    scene: &Scene<'_>,
    state: &State,
    ops: &mut Ops,
) -> Result<(), Stopped> {
    let name = shapes::text(object, "Name").unwrap_or_default();
    let template = shapes::get(object, "Template").as_object();
    let is_template = template.is_some_and(|template| shapes::text(template, "Type") != Ok(""));
    let is_template = is_template.into();
    query_rights::check_write(scene, &Query { name, is_template, ..Query::default() })?;
    if sessions::parse(name).is_some_and(|id| state.query(&id).is_some()) {
        let text = format!("raft apply failed: name '{name}' aliases an existing query ID");
        return Err(Refused::new(500, text).into());
    }
    Ok(put_definition(object, verb, id, ops)?)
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
    let known = sessions::parse(session);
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

fn created(_: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    written.check("raft apply failed: ")?;
    let id = written.body.last_chunk().ok_or_else(|| Refused::new(500, "the query has no id"))?;
    let mut object = Object::begin(&mut reply.body);
    object.text("ID", &uuid(id));
    object.end();
    Ok(())
}

fn changed(_: &Asked, written: &Written<'_>, _: &mut Reply) -> Result<(), Refused> {
    written.check("raft apply failed: ")
}
