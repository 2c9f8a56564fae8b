//! `/v1/catalog/`: lists, registers and deregisters nodes and services.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::door::definitions::{CheckDefinition, Registrant};
use crate::door::lists::RowWriter;
use crate::door::prelude::*;
use crate::door::records::{
    parse_fields, parse_tags, parse_uuid, put_instance, put_node, put_service,
};
use crate::door::{coordinates, filter_fields};
use crate::realm::records::{Check, Node, Service};
use crate::realm::tables::{NAME_MAX, TableId, key};

pub fn datacenters(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let names = [context.datacenter()].into_iter().chain(context.config.datacenters.remote_names());
    put_list(&mut reply.body, names, put_text);
    Ok(Progress::Done)
}

/// Whether the node matches every `node-meta=NAME:VALUE` parameter.
pub fn matches_node_meta(
    request: &Request,
    node: &Node<'_>,
    meter: &Meter,
) -> Result<bool, Exhausted> {
    if !request.has_param("node-meta") {
        return Ok(true);
    }

    let body = parse_fields(node.body, meter)?;
    Ok(request.charged_values("node-meta", meter).all(|pair| {
        let (name, value) = pair.split_once(':').unwrap_or((&pair, ""));
        body["Meta"][name].as_str() == Some(value)
    }))
}

/// Returns the tags in lower case, because queries match them case-insensitively.
pub fn lowercase_tags(service: &Service<'_>, meter: &Meter) -> Result<BTreeSet<String>, Exhausted> {
    Ok(parse_tags(service, meter)?.iter().map(|tag| tag.to_ascii_lowercase()).collect())
}

/// Whether the service matches every `tag=NAME` parameter.
pub fn matches_tags(
    request: &Request,
    service: &Service<'_>,
    meter: &Meter,
) -> Result<bool, Exhausted> {
    if !request.has_param("tag") {
        return Ok(true);
    }

    let tags = lowercase_tags(service, meter)?;
    let mut wanted_tags = request.charged_values("tag", meter).filter(|tag| !tag.is_empty());
    Ok(wanted_tags.all(|tag| tags.contains(&tag.to_ascii_lowercase())))
}

pub fn nodes(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Nodes));
    let source = ListSource::by_names(state, TableId::Nodes, &[]);
    ready!(coordinates::sort_by_distance(request, context, state, &source, reply)?);
    reply.list(request, filter_fields::NODE, &source, |rows, _, record| {
        if let Some(node) = Node::open(record)
            && matches_node_meta(request, &node, context.meter)?
            && context.can_read(Resource::Node, node.name)
        {
            rows.add(|out| put_node(out, &node))?;
        }
        Ok(())
    })
}

pub fn services(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let mut notifications = vec![Notification::Topic(Topic::Services as u8)];
    let mut index = state.topic_index(Topic::Services);
    let is_filtered = request.non_empty_param("filter").is_some();
    if request.has_param("node-meta") || is_filtered {
        notifications.push(Notification::Topic(Topic::Nodes as u8));
        index = index.max(state.topic_index(Topic::Nodes));
    }
    ready!(reply.block_on(request, index, &notifications));

    let source = ListSource::by_names(state, TableId::Instances, &[]);
    let meter = context.meter;
    let render = |rows: &mut RowWriter<'_>, row_key: &[u8], _: &[u8]| -> Result<(), ReadError> {
        if let Some((node, service)) = state.instance(row_key)
&& matches_node_meta(request, &node, meter)?
            && context.can_read(Resource::Service, service.name)
            // A filter can test a node's fields, so its result could reveal them. Therefore skip
            // the nodes that the caller may not read.
            && (!is_filtered || context.can_read(Resource::Node, node.name))
            && (!is_filtered || rows.accepts(|out| Ok(put_instance(out, &node, &service, meter)?))?)
        {
            rows.tags.add(service.name, parse_tags(&service, meter)?, meter)?;
        }

        // At the last instance of a service, write one row with the tags of all its instances.
        let name_end = row_key.iter().position(|byte| *byte == 0);
        let service_prefix = &row_key[..name_end.map_or(0, |offset| offset + 1)];
        let next_row = state.table(TableId::Instances).first_from(&[row_key, &[0]].concat(), meter);
        if next_row.is_none_or(|(next_key, _)| !next_key.starts_with(service_prefix)) {
            for (name, tags) in rows.tags.take() {
                rows.add_summary(&name, |out| put_list(out, &tags, |out, tag| put_text(out, tag)));
            }
        }
        Ok(())
    };
    reply.list_enclosed(request, filter_fields::INSTANCE, &source, (b"{", b"}"), render)
}

pub fn service(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing service name")?;
    ready!(reply.block_on(
        request,
        state.service_index(name),
        &[Notification::Service(&key(&[name]))]
    ));
    let source = ListSource::by_names(state, TableId::Instances, &[name]);
    ready!(coordinates::sort_by_distance(request, context, state, &source, reply)?);
    reply.list(request, filter_fields::INSTANCE, &source, |rows, row_key, _| {
        if let Some((node, service)) = state.instance(row_key)
            && matches_node_meta(request, &node, context.meter)?
            && matches_tags(request, &service, context.meter)?
            && context.can_read_instance(node.name, service.name)
        {
            rows.try_add(None, |out| Ok(put_instance(out, &node, &service, context.meter)?))?;
        }
        Ok(())
    })
}

/// Looks up the node in the request path, by name or id. Returns whether a blocking query must
/// wait, and the node if it exists and the caller may read it.
fn find_node<'a>(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'a>,
    reply: &mut Reply,
) -> Result<(Progress, Option<Node<'a>>), ApiError> {
    let name = request.required_name("Missing node name")?;
    let is_id = parse_uuid(name).is_some();
    let node = state.node(name).or_else(|| state.node_by_id(name).filter(|_| is_id));
    let progress = match is_id {
        // Any node can get or lose this id.
        true => reply.block_on_topic(request, state, Topic::Nodes),
        false => {
            reply.block_on(request, state.node_index(name), &[Notification::Node(&key(&[name]))])
        }
    };
    Ok((progress, node.filter(|node| context.can_read(Resource::Node, node.name))))
}

pub fn node(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let (progress, node) = find_node(request, context, state, reply)?;
    ready!(progress);
    let Some(node) = node else {
        reply.body.extend_from_slice(b"null");
        return Ok(Progress::Done);
    };
    let mut head = b"{\"Node\":".to_vec();
    put_node(&mut head, &node);
    head.extend_from_slice(b",\"Services\":{");
    let source = ListSource::by_names(state, TableId::Services, &[node.name]);
    reply.list_enclosed(
        request,
        filter_fields::SERVICE,
        &source,
        (&head, b"}}"),
        |rows, _, record| {
            let service = Service::open(record)
                .filter(|service| context.can_read(Resource::Service, service.name));
            let Some(service) = service else { return Ok(()) };
            rows.try_add(Some(service.id), |out| {
                put_service(out, &service);
                Ok(())
            })
        },
    )
}

pub fn node_services(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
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
    let has_services = state.node_services(node.name)?.try_next()?.is_some();
    head.extend_from_slice(if has_services { b",\"Services\":[" } else { b",\"Services\":null" });
    let source = ListSource::by_names(state, TableId::Services, &[node.name]);
    let tail: &[u8] = if has_services { b"]}" } else { b"}" };
    reply.list_enclosed(
        request,
        filter_fields::SERVICE,
        &source,
        (&head, tail),
        |rows, _, record| {
            let service = Service::open(record)
                .filter(|service| context.can_read(Resource::Service, service.name));
            service.map_or(Ok(()), |service| rows.add(|out| put_service(out, &service)))
        },
    )
}

/// The parsed fields of a service. `record` borrows from them to build the catalog record.
pub struct ServiceParts<'a> {
    pub id: &'a str,
    pub name: &'a str,
    tags: String,
    body: String,
}

impl<'a> ServiceParts<'a> {
    /// Parses a service. `name_field` is the JSON field that holds the service's name.
    pub fn parse(object: &'a JsonObject, name_field: &str) -> Result<ServiceParts<'a>, ApiError> {
        let name = schema::text(object, name_field).map_err(decode_error)?;
        let id = schema::text(object, "ID").map_err(decode_error)?;
        let tag_list =
            schema::string_list(object, "Tags").map_err(decode_error)?.unwrap_or_default();
        if tag_list.len() > schema::RECORD_ITEMS_MAX {
            let message = format!("a service may have at most {} tags", schema::RECORD_ITEMS_MAX);
            return Err(decode_error(message));
        }

        let tags = to_json_text(|out| put_list(out, tag_list, put_text));
        let body = schema::normalize(schema::SERVICE, object).map_err(decode_error)?;
        if name.len().max(id.len()) > NAME_MAX {
            let text = format!("a service has at most {NAME_MAX} bytes in its name or id");
            return Err(ApiError::new(413, text));
        }
        Ok(ServiceParts { id: if id.is_empty() { name } else { id }, name, tags, body })
    }

    pub fn record(&self) -> Service<'_> {
        Service {
            id: self.id,
            name: self.name,
            tags: &self.tags,
            body: &self.body,
            ..Service::default()
        }
    }
}

pub fn register(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body, context.meter)?;
    if schema::get(&object, "SkipNodeUpdate") == true {
        return Ok(WritePlan::NeedsState);
    }
    put_registration(object, context.datacenter(), context.registrant(request), ops)?;
    Ok(WritePlan::Commit(respond_true))
}

/// Handles a registration with `SkipNodeUpdate`, which leaves an existing node unchanged but
/// creates a missing node.
pub fn register_keeping_node(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object = decode(&request.body, context.meter)?;
    if schema::text(&object, "Node")
        .is_ok_and(|name| !name.is_empty() && state.node(name).is_none())
    {
        push_node_op(Verb::Cas, &mut object.clone(), context.datacenter(), ops)?;
    }
    put_registration(object, context.datacenter(), context.registrant(request), ops)?;
    Ok(WritePlan::Commit(respond_true))
}

fn push_node_op(
    verb: Verb,
    object: &mut JsonObject,
    datacenter: &str,
    ops: &mut Ops,
) -> Result<(), ApiError> {
    object.entry("Datacenter").or_insert(datacenter.into());
    object.insert("Meta".into(), schema::get(object, "NodeMeta").clone());
    let text = |name| schema::text(object, name).map_err(decode_error);
    let body = schema::normalize(schema::NODE, object).map_err(decode_error)?;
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
    mut object: JsonObject,
    datacenter: &str,
    registrant: Registrant,
    ops: &mut Ops,
) -> Result<(), ApiError> {
    let name = schema::text(&object, "Node").map_err(decode_error)?.to_owned();
    let address = schema::text(&object, "Address").map_err(decode_error)?.to_owned();
    let skip_node_update = schema::get(&object, "SkipNodeUpdate").as_bool().unwrap_or(false);

    if name.is_empty() {
        return Err(server_error("Must provide node"));
    }
    if address.is_empty() && !skip_node_update {
        return Err(server_error("Must provide address if SkipNodeUpdate is not set"));
    }

    if !skip_node_update {
        push_node_op(Verb::Set, &mut object, datacenter, ops)?;
    }

    if let Value::Object(service) = schema::get(&object, "Service") {
        let parts = ServiceParts::parse(service, "Service")?;
        if parts.name.is_empty() {
            return Err(server_error(match parts.id {
                "" => "Must provide service name (Service.Service)",
                _ => "Must provide service name (Service.Service) when service ID is provided",
            }));
        }
        ops.push(&Op::Service(Verb::Set, &name, parts.record()));
    }

    for check in schema::checks(&object) {
        let parts = CheckParts::parse(check, registrant)?;
        ops.push(&Op::Check(Verb::Set, &name, parts.record(check)?));
    }
    Ok(())
}

/// The fields of a check record that must be computed from the request. `record` borrows the other
/// fields from the request's JSON object.
pub struct CheckParts {
    body: String,
    definition: CheckDefinition,
}

impl CheckParts {
    pub fn parse(object: &JsonObject, registrant: Registrant) -> Result<CheckParts, ApiError> {
        let definition = CheckDefinition::from_catalog_check(object);
        // Never treat a script check from the catalog API as local, because only the `/v1/agent/`
        // routes check the permission to run a script.
        let is_local = registrant.is_local && definition.kind != "script";
        let definition = definition.registered_by(Registrant { is_local, ..registrant });
        let mut object = object.clone();
        if schema::text(&object, "Type").is_ok_and(str::is_empty) {
            object.insert("Type".into(), definition.kind.into());
        }
        Ok(CheckParts {
            body: schema::normalize(schema::CHECK, &object).map_err(decode_error)?,
            definition,
        })
    }

    pub fn record<'a>(&'a self, object: &'a JsonObject) -> Result<Check<'a>, ApiError> {
        let text = |name| schema::text(object, name).map_err(decode_error);
        let id = text("CheckID")?;
        let name = text("Name")?;
        let status = text("Status")?;
        Ok(Check {
            id: if id.is_empty() { name } else { id },
            status: if status.is_empty() { "critical" } else { status },
            service: text("ServiceID")?,
            output: text("Output")?,
            deregister_after: self.definition.deregister_after,
            probe: &self.definition.probe,
            body: &self.body,
            ..Check::default()
        })
    }
}

pub fn deregister(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body, context.meter)?;
    let text = |name| schema::text(&object, name).map_err(decode_error);
    let node = text("Node")?;
    let service = text("ServiceID")?;
    let check = text("CheckID")?;
    if node.is_empty() {
        return Err(server_error("Must provide node"));
    }
    ops.push(&match (service, check) {
        ("", "") => Op::Node(Verb::Delete, Node { name: node, ..Node::default() }),
        ("", id) => Op::Check(Verb::Delete, node, Check { id, ..Check::default() }),
        (id, _) => Op::Service(Verb::Delete, node, Service { id, ..Service::default() }),
    });
    Ok(WritePlan::Commit(respond_true))
}
