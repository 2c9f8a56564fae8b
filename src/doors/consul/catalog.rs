//! `/v1/catalog/`: lists, registers and deregisters nodes and services.

use quorate_realms::catalog::State;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Node, Service};
use quorate_realms::catalog::rules::On;
use quorate_realms::catalog::tables::{NAME_MAX, Place, key};
use quorate_realms::catalog::topics::{Notice, Topic};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::definitions::{Definition, Registrant};
use crate::json::{put_list, put_text};
use crate::lists::Source;
use crate::ops::{Ops, Plan, WriteResult, respond_true};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{fields, put_instance, put_node, put_service};
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};
use crate::{coordinates, rows};

pub fn datacenters(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    put_list(
        &mut reply.body,
        [context.datacenter()].into_iter().chain(context.config.datacenters.others()),
        put_text,
    );
    Ok(Progress::Done)
}

/// Whether the node matches every `node-meta=NAME:VALUE` parameter.
pub fn has_meta(request: &Request, node: &Node<'_>) -> bool {
    if !request.has("node-meta") {
        return true;
    }
    let body = fields(node.body);
    request.all("node-meta").all(|pair| {
        let (name, value) = pair.split_once(':').unwrap_or((&pair, ""));
        body["Meta"][name].as_str() == Some(value)
    })
}

fn tags(service: &Service<'_>) -> Vec<String> {
    serde_json::from_str(service.tags).unwrap_or_default()
}

/// The tags as queries compare them.
pub fn lowercase_tags(service: &Service<'_>) -> std::collections::BTreeSet<String> {
    tags(service).iter().map(|tag| tag.to_ascii_lowercase()).collect()
}

/// Whether the service matches every `tag=NAME` parameter.
pub fn has_tags(request: &Request, service: &Service<'_>) -> bool {
    if !request.has("tag") {
        return true;
    }
    let tags = lowercase_tags(service);
    request.all("tag").filter(|tag| !tag.is_empty()).all(|tag| tags.contains(&tag.to_ascii_lowercase()))
}

pub fn nodes(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(reply.block_on(request, state.changed(Topic::Nodes), &[Notice::Topic(Topic::Nodes as u8)]));
    let source = Source::named(state, Place::Nodes, &[]);
    ready!(coordinates::sort(request, context, state, &source, reply));
    reply.list(request, rows::NODE, &source, |rows, _, record| {
        let node = Node::open(record)
            .filter(|node| has_meta(request, node) && context.can_read(On::Node, node.name));
        node.iter().for_each(|node| rows.add(|out| put_node(out, node)));
    })
}

pub fn services(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let mut notices = vec![Notice::Topic(Topic::Services as u8)];
    let mut index = state.changed(Topic::Services);
    let is_filtered = request.param("filter").is_some_and(|text| !text.is_empty());
    if request.has("node-meta") || is_filtered {
        notices.push(Notice::Topic(Topic::Nodes as u8));
        index = index.max(state.changed(Topic::Nodes));
    }
    ready!(reply.block_on(request, index, &notices));
    let source = Source::named(state, Place::Instances, &[]);
    reply.list_within(request, rows::INSTANCE, &source, (b"{", b"}"), |rows, place, _| {
        let instance = state.instance(place).filter(|(node, _)| has_meta(request, node));
        if let Some((node, service)) =
            instance.filter(|(_, service)| context.can_read(On::Service, service.name))
            // A filter can test the node's fields, so it would reveal those of nodes that the caller may not read.
            && (!is_filtered || context.can_read(On::Node, node.name) && rows.accepts(|out| put_instance(out, &node, &service)))
        {
            rows.tags.entry(service.name.into()).or_default().extend(tags(&service));
        }
        // At the last instance of a service, write one row with the tags of all its instances.
        let name = &place[..place.iter().position(|byte| *byte == 0).map_or(0, |at| at + 1)];
        let next = state.table(Place::Instances).first_from(&[place, &[0]].concat());
        if next.is_none_or(|(next, _)| !next.starts_with(name)) {
            for (name, tags) in std::mem::take(rows.tags) {
                rows.add_summary(&name, |out| put_list(out, &tags, |out, tag| put_text(out, tag)));
            }
        }
    })
}

pub fn service(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing service name")?;
    ready!(reply.block_on(request, state.service_changed(name), &[Notice::Service(&key(&[name]))]));
    let source = Source::named(state, Place::Instances, &[name]);
    ready!(coordinates::sort(request, context, state, &source, reply));
    reply.list(request, rows::INSTANCE, &source, |rows, place, _| {
        if let Some((node, service)) = state.instance(place)
            && has_meta(request, &node)
            && has_tags(request, &service)
            && context.can_read_instance(node.name, service.name)
        {
            rows.add(|out| put_instance(out, &node, &service));
        }
    })
}

/// Looks up a node by name or id. Returns `None` if it does not exist or the caller may not read it.
fn find_node<'a>(
    request: &Request,
    context: &Context<'_>,
    state: &'a State,
    reply: &mut Reply,
) -> Result<(Progress, Option<Node<'a>>), Refused> {
    let name = request.name("Missing node name")?;
    let node = state.node(name).or_else(|| state.node_by_id(name));
    let known = node.map_or(name, |node| node.name);
    let progress = reply.block_on(request, state.node_changed(known), &[Notice::Node(&key(&[known]))]);
    Ok((progress, node.filter(|node| context.can_read(On::Node, node.name))))
}

pub fn node(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let (progress, node) = find_node(request, context, state, reply)?;
    ready!(progress);
    let Some(node) = node else {
        reply.body.extend_from_slice(b"null");
        return Ok(Progress::Done);
    };
    let mut head = b"{\"Node\":".to_vec();
    put_node(&mut head, &node);
    head.extend_from_slice(b",\"Services\":{");
    let source = Source::named(state, Place::Services, &[node.name]);
    reply.list_within(request, rows::SERVICE, &source, (&head, b"}}"), |rows, _, record| {
        let service = Service::open(record).filter(|service| context.can_read(On::Service, service.name));
        service.iter().for_each(|service| rows.add_named(service.id, |out| put_service(out, service)));
    })
}

pub fn node_services(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    let (progress, node) = find_node(request, context, state, reply)?;
    ready!(progress);
    let Some(node) = node else {
        reply.body.extend_from_slice(br#"{"Node":null,"Services":null}"#);
        return Ok(Progress::Done);
    };
    let mut head = b"{\"Node\":".to_vec();
    put_node(&mut head, &node);
    let has_any = state.services_of(node.name).next().is_some();
    head.extend_from_slice(if has_any { b",\"Services\":[" } else { b",\"Services\":null" });
    let source = Source::named(state, Place::Services, &[node.name]);
    let tail: &[u8] = if has_any { b"]}" } else { b"}" };
    reply.list_within(request, rows::SERVICE, &source, (&head, tail), |rows, _, record| {
        let service = Service::open(record).filter(|service| context.can_read(On::Service, service.name));
        service.iter().for_each(|service| rows.add(|out| put_service(out, service)));
    })
}

/// The limits of a service. A query parses and matches hundreds of them in one turn.
const TAGS_MAX: usize = 512;
const SERVICE_MAX: usize = 64 << 10;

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
        let name = shapes::text(object, name).map_err(decode_error)?;
        let id = shapes::text(object, "ID").map_err(decode_error)?;
        let (all, mut tags) =
            (shapes::texts(object, "Tags").map_err(decode_error)?.unwrap_or_default(), Vec::new());
        let count = all.len();
        put_list(&mut tags, all, put_text);
        let body = shapes::body(shapes::SERVICE, object).map_err(decode_error)?;
        if name.len().max(id.len()) > NAME_MAX || count > TAGS_MAX || tags.len() + body.len() > SERVICE_MAX {
            let text = format!(
                "a service has at most {TAGS_MAX} tags, {NAME_MAX} bytes in its name or id, and {SERVICE_MAX} bytes in its other fields"
            );
            return Err(Refused::new(413, text));
        }
        let tags = String::from_utf8(tags).expect("JSON is text");
        Ok(ServiceParts { id: if id.is_empty() { name } else { id }, name, tags, body })
    }

    pub fn record(&self) -> Service<'_> {
        Service { id: self.id, name: self.name, tags: &self.tags, body: &self.body, ..Service::default() }
    }
}

pub fn register(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    if shapes::get(&object, "SkipNodeUpdate") == true {
        return Ok(Plan::NeedsState);
    }
    put_registration(object, context.datacenter(), context.registrant(request), ops)?;
    Ok(Plan::Commit(respond_true))
}

/// Handles `SkipNodeUpdate`, which keeps a known node as it is, but creates an unknown one.
pub fn register_without_node(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
) -> WriteResult {
    let object = decode(&request.body)?;
    if shapes::text(&object, "Node").is_ok_and(|name| !name.is_empty() && state.node(name).is_none()) {
        put_node_of(Verb::Cas, &mut object.clone(), context.datacenter(), ops)?;
    }
    put_registration(object, context.datacenter(), context.registrant(request), ops)?;
    Ok(Plan::Commit(respond_true))
}

fn put_node_of(
    verb: Verb,
    object: &mut Map<String, Value>,
    datacenter: &str,
    ops: &mut Ops,
) -> Result<(), Refused> {
    object.entry("Datacenter").or_insert(datacenter.into());
    object.insert("Meta".into(), shapes::get(object, "NodeMeta").clone());
    let text = |name| shapes::text(object, name).map_err(decode_error);
    let body = shapes::node_body(object).map_err(decode_error)?;
    let node = Node {
        name: text("Node")?,
        id: text("ID")?,
        address: text("Address")?,
        body: &body,
        ..Node::default()
    };
    ops.push(&Op::Node(verb, node));
    Ok(())
}

/// Appends the operations that register a node, its service and its checks.
pub fn put_registration(
    mut object: Map<String, Value>,
    datacenter: &str,
    by: Registrant,
    ops: &mut Ops,
) -> Result<(), Refused> {
    let name = shapes::text(&object, "Node").map_err(decode_error)?.to_owned();
    let address = shapes::text(&object, "Address").map_err(decode_error)?.to_owned();
    let skips = shapes::get(&object, "SkipNodeUpdate").as_bool().unwrap_or(false);
    let refused = |text: &'static str| Refused::new(500, text);
    if name.is_empty() {
        return Err(refused("Must provide node"));
    }
    if address.is_empty() && !skips {
        return Err(refused("Must provide address if SkipNodeUpdate is not set"));
    }
    if !skips {
        put_node_of(Verb::Set, &mut object, datacenter, ops)?;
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
            let parts = CheckParts::read(check, by)?;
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
    pub fn read(object: &Map<String, Value>, by: Registrant) -> Result<CheckParts, Refused> {
        let definition = Definition::of_catalog(object);
        // Only the agent's routes check the permission to run a script.
        let is_local = by.is_local && definition.kind != "script";
        let definition = definition.registered_by(Registrant { is_local, ..by });
        let mut object = object.clone();
        if shapes::text(&object, "Type").is_ok_and(str::is_empty) {
            object.insert("Type".into(), definition.kind.into());
        }
        Ok(CheckParts { body: shapes::body(shapes::CHECK, &object).map_err(decode_error)?, definition })
    }

    pub fn record<'a>(&'a self, object: &'a Map<String, Value>) -> Result<Check<'a>, Refused> {
        let text = |name| shapes::text(object, name).map_err(decode_error);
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

pub fn deregister(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    let text = |name| shapes::text(&object, name).map_err(decode_error);
    let (node, service, check) = (text("Node")?, text("ServiceID")?, text("CheckID")?);
    if node.is_empty() {
        return Err(Refused::new(500, "Must provide node"));
    }
    ops.push(&match (service, check) {
        ("", "") => Op::Node(Verb::Delete, Node { name: node, ..Node::default() }),
        ("", id) => Op::Check(Verb::Delete, node, Check { id, ..Check::default() }),
        (id, _) => Op::Service(Verb::Delete, node, Service { id, ..Service::default() }),
    });
    Ok(Plan::Commit(respond_true))
}
