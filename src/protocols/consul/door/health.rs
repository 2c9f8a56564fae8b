//! `/v1/health/`: checks, and service instances with their checks.

use crate::codecs::filter::parse_bool;
use crate::door::catalog::{matches_node_meta, matches_tags};
use crate::door::instance_health::HealthReader;
use crate::door::lists::RowWriter;
use crate::door::prelude::*;
use crate::door::records::{put_check, put_node, put_service};
use crate::door::{coordinates, filter_fields};
use crate::realm::records::{Check, Node, Service};
use crate::realm::tables::{TableId, key};

/// Adds a row for the check, if the caller may read its node and its service.
fn add_check(
    rows: &mut RowWriter<'_>,
    context: &Context<'_>,
    state: Reader<'_>,
    node: &str,
    check: &Check<'_>,
) -> Result<(), ReadError> {
    let service = state.service(node, check.service).unwrap_or_default();
    if !context.can_read_instance(node, service.name) {
        return Ok(());
    }
    rows.add(|out| put_check(out, node, check, &service))
}

/// Blocks on a list of checks. Its rows also depend on the checks' nodes and services, whose last
/// change has the index `owners_index`, and whose next change sends `owners`.
fn block_on_checks(
    request: &Request,
    state: Reader<'_>,
    reply: &mut Reply,
    owners_index: u64,
    owners: Notification<'_>,
) -> Progress {
    let index = state.topic_index(Topic::Checks).max(owners_index);
    reply.block_on(request, index, &[Notification::Topic(Topic::Checks as u8), owners])
}

pub fn node(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing node name")?;
    ready!(block_on_checks(
        request,
        state,
        reply,
        state.node_index(name),
        Notification::Node(&key(&[name]))
    ));
    let node = state.node(name).map_or(name, |node| node.name);
    let source = ListSource::by_names(state, TableId::Checks, &[name]);
    reply.list(request, filter_fields::CHECK, &source, |rows, row_key, record| {
        let check = state.open_check(row_key, record);
        check.map_or(Ok(()), |check| add_check(rows, context, state, node, &check))
    })
}

pub fn checks(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing service name")?;
    ready!(block_on_checks(
        request,
        state,
        reply,
        state.service_index(name),
        Notification::Service(&key(&[name]))
    ));
    let source = ListSource::by_names(state, TableId::Instances, &[name]);
    ready!(coordinates::sort_by_distance(request, context, state, &source, reply)?);
    reply.list(request, filter_fields::CHECK, &source, |rows, row_key, _| {
        if let Some((node, service)) = state.instance(row_key)
            && matches_node_meta(request, &node, context.meter)?
        {
            let checks = state.service_checks(node.name, service.id)?;
            checks.visit_items(|check| add_check(rows, context, state, node.name, &check))?;
        }
        Ok(())
    })
}

pub fn state(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let status = request.required_name("Missing check state")?;
    let nodes_index = state.topic_index(Topic::Nodes); // It also covers the services of the nodes.
    ready!(block_on_checks(
        request,
        state,
        reply,
        nodes_index,
        Notification::Topic(Topic::Nodes as u8)
    ));
    let source = ListSource::by_names(state, TableId::Checks, &[]);
    ready!(coordinates::sort_by_distance(request, context, state, &source, reply)?);
    reply.list(request, filter_fields::CHECK, &source, |rows, row_key, record| {
        if Check::open(record).is_some_and(|check| status == "any" || check.status == status)
            && let Some(node) = state.node(source.node_name(row_key))
            && matches_node_meta(request, &node, context.meter)?
            && let Some(check) = state.open_check(row_key, record)
        {
            add_check(rows, context, state, node.name, &check)?;
        }
        Ok(())
    })
}

pub fn service(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing service name")?;
    let index = state.health_index(name);
    ready!(reply.block_on(request, index, &[Notification::Service(&key(&[name]))]));
    let only_passing = match request.param("passing").as_deref() {
        None => false,
        Some("") => true,
        Some(text) => {
            parse_bool(text).ok_or_else(|| ApiError::after_read("Invalid value for ?passing"))?
        }
    };
    let source = ListSource::by_names(state, TableId::Instances, &[name]);
    ready!(coordinates::sort_by_distance(request, context, state, &source, reply)?);

    let last_node = std::mem::take(&mut reply.cursor.last_node);
    let mut health_reader = HealthReader::default().resume(last_node);
    let progress = reply.list(request, filter_fields::HEALTH, &source, |rows, row_key, _| {
        if let Some((node, service)) = state.instance(row_key)
            && matches_node_meta(request, &node, context.meter)?
            && matches_tags(request, &service, context.meter)?
            && context.can_read_instance(node.name, service.name)
            && (!only_passing || health_reader.read(state, node.name, service.id)?.is_healthy(true))
        {
            rows.try_add(None, |out| put_health(out, state, &node, &service))?;
        }
        Ok(())
    });
    reply.cursor.last_node = health_reader.suspend();
    progress
}

/// Writes an instance with its node and all checks that determine its health: those of its node,
/// followed by its own.
pub fn put_health(
    out: &mut Vec<u8>,
    state: Reader<'_>,
    node: &Node<'_>,
    service: &Service<'_>,
) -> Result<(), ReadError> {
    let mut object = ObjectWriter::begin(out);
    put_node(object.field("Node"), node);
    put_service(object.field("Service"), service);

    let checks = state.checks_of(node.name, ["", service.id].into_iter());
    put_records(object.field("Checks"), checks, state.meter(), |out, check| {
        let service = if check.service.is_empty() { &Service::default() } else { service };
        put_check(out, node.name, &check, service);
        Ok(())
    })?;
    object.end();
    Ok(())
}
