//! `/v1/catalog/`: lists, registers and deregisters nodes and services.

use quorate_realms::catalog::State;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Node, Service};
use quorate_realms::catalog::tables::{Place, key};
use quorate_realms::catalog::topics::{Notice, Topic};
use serde_json::{Map, Value};

use super::definitions::Definition;
use super::json::{put_list, put_text};
use super::lists::Source;
use super::ops::{Finish, Ops, say_true};
use super::records::{fields, put_instance, put_node, put_service};
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::rights::On;
use super::{DATACENTER, Scene, coordinates, rows, shapes};

pub fn datacenters(_: &Asked, _: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    put_list(&mut reply.body, [DATACENTER], put_text);
    Ok(())
}

/// Whether the node matches every `node-meta=NAME:VALUE` parameter.
pub fn has_meta(asked: &Asked, node: &Node<'_>) -> bool {
    if !asked.has("node-meta") {
        return true;
    }
    let body = fields(node.body);
    asked.all("node-meta").all(|pair| {
        let (name, value) = pair.split_once(':').unwrap_or((&pair, ""));
        body["Meta"][name].as_str() == Some(value)
    })
}

fn tags(service: &Service<'_>) -> Vec<String> {
    serde_json::from_str(service.tags).unwrap_or_default()
}

/// Whether the service matches every `tag=NAME` parameter.
pub fn has_tags(asked: &Asked, service: &Service<'_>) -> bool {
    if !asked.has("tag") {
        return true;
    }
    let tags = tags(service);
    asked
        .all("tag")
        .filter(|tag| !tag.is_empty())
        .all(|tag| tags.iter().any(|has| has.eq_ignore_ascii_case(&tag)))
}

pub fn nodes(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    reply.since(asked, state.changed(Topic::Nodes), &[Notice::Topic(Topic::Nodes as u8)])?;
    let source = Source::named(state, Place::Nodes, &[]);
    coordinates::sort(asked, scene, state, &source, reply)?;
    reply.list(asked, rows::NODE, &source, |rows, _, record| {
        let node = Node::open(record).filter(|node| has_meta(asked, node) && scene.sees(On::Node, node.name));
        node.iter().for_each(|node| rows.add(|out| put_node(out, node)));
    })
}

pub fn services(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let mut news = vec![Notice::Topic(Topic::Services as u8)];
    let mut index = state.changed(Topic::Services);
    if asked.has("node-meta") {
        news.push(Notice::Topic(Topic::Nodes as u8));
        index = index.max(state.changed(Topic::Nodes));
    }
    reply.since(asked, index, &news)?;
    let source = Source::named(state, Place::Instances, &[]);
    reply.list_within(asked, &[], &source, (b"{", b"}"), |rows, place, _| {
        let instance = state.instance(place).filter(|(node, _)| has_meta(asked, node));
        if let Some((_, service)) = instance.filter(|(_, service)| scene.sees(On::Service, service.name)) {
            rows.tags.entry(service.name.into()).or_default().extend(tags(&service));
        }
        // At the last instance of a service, write one row with the tags of all its instances.
        let name = &place[..place.iter().position(|byte| *byte == 0).map_or(0, |at| at + 1)];
        let next = state.table(Place::Instances).first_from(&[place, &[0]].concat());
        if next.is_none_or(|(next, _)| !next.starts_with(name)) {
            for (name, tags) in std::mem::take(rows.tags) {
                rows.add_named(&name, |out| put_list(out, &tags, |out, tag| put_text(out, tag)));
            }
        }
    })
}

pub fn service(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let name = asked.name("Missing service name")?;
    reply.since(asked, state.service_changed(name), &[Notice::Service(&key(&[name]))])?;
    let source = Source::named(state, Place::Instances, &[name]);
    coordinates::sort(asked, scene, state, &source, reply)?;
    reply.list(asked, rows::INSTANCE, &source, |rows, place, _| {
        if let Some((node, service)) = state.instance(place)
            && has_meta(asked, &node)
            && has_tags(asked, &service)
            && scene.sees_both(node.name, service.name)
        {
            rows.add(|out| put_instance(out, &node, &service));
        }
    })
}

/// Looks up a node by name or id. Returns `None` if it does not exist or the caller may not read it.
fn found<'a>(
    asked: &Asked,
    scene: &Scene<'_>,
    state: &'a State,
    reply: &mut Reply,
) -> Result<Option<Node<'a>>, Stopped> {
    let name = asked.name("Missing node name")?;
    let node = state.node(name).or_else(|| state.node_by_id(name));
    let known = node.map_or(name, |node| node.name);
    reply.since(asked, state.node_changed(known), &[Notice::Node(&key(&[known]))])?;
    Ok(node.filter(|node| scene.sees(On::Node, node.name)))
}

pub fn node(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let Some(node) = found(asked, scene, state, reply)? else {
        reply.body.extend_from_slice(b"null");
        return Ok(());
    };
    let mut head = b"{\"Node\":".to_vec();
    put_node(&mut head, &node);
    head.extend_from_slice(b",\"Services\":{");
    let source = Source::named(state, Place::Services, &[node.name]);
    reply.list_within(asked, rows::SERVICE, &source, (&head, b"}}"), |rows, _, record| {
        let service = Service::open(record).filter(|service| scene.sees(On::Service, service.name));
        service.iter().for_each(|service| rows.add_named(service.id, |out| put_service(out, service)));
    })
}

pub fn node_services(
    asked: &Asked,
    scene: &Scene<'_>,
    state: &State,
    reply: &mut Reply,
) -> Result<(), Stopped> {
    let Some(node) = found(asked, scene, state, reply)? else {
        reply.body.extend_from_slice(br#"{"Node":null,"Services":null}"#);
        return Ok(());
    };
    let mut head = b"{\"Node\":".to_vec();
    put_node(&mut head, &node);
    let has_any = state.services_of(node.name).next().is_some();
    head.extend_from_slice(if has_any { b",\"Services\":[" } else { b",\"Services\":null" });
    let source = Source::named(state, Place::Services, &[node.name]);
    let tail: &[u8] = if has_any { b"]}" } else { b"}" };
    reply.list_within(asked, rows::SERVICE, &source, (&head, tail), |rows, _, record| {
        let service = Service::open(record).filter(|service| scene.sees(On::Service, service.name));
        service.iter().for_each(|service| rows.add(|out| put_service(out, service)));
    })
}

/// Parses a request body that holds one JSON object.
pub fn decode(body: &[u8]) -> Result<Map<String, Value>, Refused> {
    let bad = |why: String| Refused::new(400, format!("Request decode failed: {why}"));
    if body.trim_ascii().is_empty() {
        return Err(bad("EOF".into()));
    }
    match serde_json::from_slice(body) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(_) => Err(bad("json: cannot unmarshal it into an object".into())),
        Err(why) => Err(bad(why.to_string())),
    }
}

fn unfit(why: String) -> Refused {
    Refused::new(400, format!("Request decode failed: {why}"))
}

/// The parsed fields that a service record borrows from.
pub struct ServiceParts<'a> {
    pub id: &'a str,
    pub name: &'a str,
    tags: String,
    body: String,
}

impl<'a> ServiceParts<'a> {
    /// `name` is the JSON field that holds the service's name.
    pub fn read(object: &'a Map<String, Value>, name: &str) -> Result<ServiceParts<'a>, Refused> {
        let name = shapes::text(object, name).map_err(unfit)?;
        let id = shapes::text(object, "ID").map_err(unfit)?;
        let mut tags = Vec::new();
        put_list(&mut tags, shapes::texts(object, "Tags").map_err(unfit)?.unwrap_or_default(), put_text);
        let body = shapes::body(shapes::SERVICE, object).map_err(unfit)?;
        let tags = String::from_utf8(tags).expect("JSON is text");
        Ok(ServiceParts { id: if id.is_empty() { name } else { id }, name, tags, body })
    }

    pub fn record(&self) -> Service<'_> {
        Service { id: self.id, name: self.name, tags: &self.tags, body: &self.body, ..Service::default() }
    }
}

pub fn register(asked: &Asked, scene: &Scene<'_>, ops: &mut Ops) -> Result<Finish, Stopped> {
    put_registration(decode(&asked.body)?, scene.is_here(asked.from()), ops)?;
    Ok(say_true)
}

/// Appends the operations that register a node, its service and its checks. `is_here` is true for clients on this server's host.
pub fn put_registration(mut object: Map<String, Value>, is_here: bool, ops: &mut Ops) -> Result<(), Refused> {
    object.entry("Datacenter").or_insert(DATACENTER.into());
    let name = shapes::text(&object, "Node").map_err(unfit)?.to_owned();
    let id = shapes::text(&object, "ID").map_err(unfit)?.to_owned();
    let address = shapes::text(&object, "Address").map_err(unfit)?.to_owned();
    let skips = shapes::get(&object, "SkipNodeUpdate").as_bool().unwrap_or(false);
    let refused = |text: &'static str| Refused::new(500, text);
    if name.is_empty() {
        return Err(refused("Must provide node"));
    }
    if address.is_empty() && !skips {
        return Err(refused("Must provide address if SkipNodeUpdate is not set"));
    }
    if !skips {
        let meta = shapes::get(&object, "NodeMeta").clone();
        object.insert("Meta".into(), meta);
        let body = shapes::body(shapes::NODE, &object).map_err(unfit)?;
        let node = Node { name: &name, id: &id, address: &address, body: &body, ..Node::default() };
        ops.push(&Op::Node(Verb::Set, node));
    }
    if let Value::Object(service) = shapes::get(&object, "Service") {
        let parts = ServiceParts::read(service, "Service")?;
        if parts.name.is_empty() {
            return Err(refused(match parts.id {
                "" => "Must provide service name (Service.Service)",
                _ => "Must provide service name (Service.Service) when service ID is provided",
            }));
        }
        ops.push(&Op::Service(Verb::Set, &name, parts.record()));
    }
    let many = shapes::get(&object, "Checks").as_array().map_or(&[][..], Vec::as_slice);
    for check in std::iter::once(shapes::get(&object, "Check")).chain(many) {
        if let Value::Object(check) = check {
            let parts = CheckParts::read(check, is_here)?;
            ops.push(&Op::Check(Verb::Set, &name, parts.record(check)?));
        }
    }
    Ok(())
}

/// The derived fields of a check record. The other fields are borrowed from the request's JSON object.
pub struct CheckParts {
    body: String,
    definition: Definition,
}

impl CheckParts {
    /// `is_here` is true for clients on this server's host.
    pub fn read(object: &Map<String, Value>, is_here: bool) -> Result<CheckParts, Refused> {
        let definition = Definition::of_catalog(object).with_origin(is_here);
        let mut object = object.clone();
        if shapes::text(&object, "Type").is_ok_and(str::is_empty) {
            object.insert("Type".into(), definition.kind.into());
        }
        Ok(CheckParts { body: shapes::body(shapes::CHECK, &object).map_err(unfit)?, definition })
    }

    pub fn record<'a>(&'a self, object: &'a Map<String, Value>) -> Result<Check<'a>, Refused> {
        let text = |name| shapes::text(object, name).map_err(unfit);
        let (id, name, status) = (text("CheckID")?, text("Name")?, text("Status")?);
        Ok(Check {
            id: if id.is_empty() { name } else { id },
            status: if status.is_empty() { "critical" } else { status },
            service: text("ServiceID")?,
            output: text("Output")?,
            grace: self.definition.grace,
            probe: &self.definition.probe,
            body: &self.body,
            ..Check::default()
        })
    }
}

pub fn deregister(asked: &Asked, _: &Scene<'_>, ops: &mut Ops) -> Result<Finish, Stopped> {
    let object = decode(&asked.body)?;
    let text = |name| shapes::text(&object, name).map_err(unfit);
    let (node, service, check) = (text("Node")?, text("ServiceID")?, text("CheckID")?);
    if node.is_empty() {
        return Err(Refused::new(500, "Must provide node").into());
    }
    ops.push(&match (service, check) {
        ("", "") => Op::Node(Verb::Delete, Node { name: node, ..Node::default() }),
        ("", id) => Op::Check(Verb::Delete, node, Check { id, ..Check::default() }),
        (id, _) => Op::Service(Verb::Delete, node, Service { id, ..Service::default() }),
    });
    Ok(say_true)
}
