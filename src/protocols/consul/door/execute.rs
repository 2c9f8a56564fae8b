//! Executes prepared queries for the HTTP API, with failover to remote datacenters if no local
//! instance matches.

use quorate_base::checksum::hash64;

use crate::door::coordinates::Point;
use crate::door::cursor::Rank;
use crate::door::health::put_health;
use crate::door::prelude::*;
use crate::door::prepared::{META, PreparedQuery};
use crate::door::records::parse_fields;
use crate::realm::tables::TableId;

/// Executes a query definition that another datacenter has sent in the request's body. The
/// definition's failover settings are ignored.
pub fn execute_remote(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let object = decode(&request.body, context.meter)?;
    let body = schema::normalize(schema::QUERY, &object).map_err(decode_error)?;
    let mut body = parse_fields(&body, context.meter)?;
    body["Service"]["Failover"].take();
    reply.set_index(1);
    execute(request, context, state, &PreparedQuery::from_body(body), reply)
}

/// Lists the matching instances, shuffled or sorted by distance.
pub fn execute(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    prepared_query: &PreparedQuery<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let with_token = |token| context.for_node().with_token(token, state);
    let query_context = prepared_query.token().map(with_token).transpose()?;
    let context = query_context.as_ref().unwrap_or(context);

    let limit = request.non_empty_param("limit").unwrap_or("0".into());
    let invalid_limit =
        |_| server_error(format!("Bad limit: strconv.Atoi: parsing {limit:?}: invalid syntax"));
    let limit: i64 = limit.parse().map_err(invalid_limit)?;

    let near = nearest_node(request, context, state, prepared_query);
    let origin = Point::for_node(state, &near)?;
    let source = ListSource::by_names(state, TableId::Instances, &[prepared_query.service()]);

    let last_node = std::mem::take(&mut reply.cursor.last_node);
    let mut health_reader = prepared_query.health_reader().resume(last_node);
    let progress = reply.sort(&source, |key, _| {
        let Some((node, service)) = state.instance(key) else { return Ok(None) };
        if !context.can_read_instance(node.name, service.name)
            || !prepared_query.matches(state, &node, &service, &mut health_reader)?
        {
            return Ok(None);
        }
        let distance = match &origin {
            _ if node.name.eq_ignore_ascii_case(&near) => -1.0,
            Some(origin) => origin.distance(state, node.name)?,
            None => 0.0,
        };
        let order = hash64(&[&request.received_at.0.to_le_bytes(), key].concat());
        Ok(Some(Rank { distance, order }))
    });
    reply.cursor.last_node = health_reader.suspend();
    ready!(progress?);

    if limit > 0 {
        reply.truncate_rows(limit as usize);
    }

    let params = || format!("limit={limit}{}", if request.is_stale { "&stale" } else { "" });
    let is_empty = reply.last_rank().is_none();
    let calls = is_empty
        .then(|| {
            prepared_query.failover_calls(&context.config.datacenters, &request.token, &params())
        })
        .flatten();
    let failover_count = calls
        .as_ref()
        .map_or(request.number_param("failovers")?.unwrap_or(0), |calls| calls.queue.len() as u64);

    let (head, tail) = envelope(prepared_query, context.datacenter(), failover_count);
    ready!(reply.list_enclosed(request, &[], &source, (&head, &tail), |rows, key, _| {
        let Some((node, service)) = state.instance(key) else { return Ok(()) };
        rows.try_add(None, |out| put_health(out, state, &node, &service))
    })?);
    Ok(calls.map_or(Progress::Done, |calls| Progress::Forward(calls.into())))
}

/// The name of the node from which distances are measured. It is empty if there is none.
fn nearest_node(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    prepared_query: &PreparedQuery<'_>,
) -> String {
    let near = request.non_empty_param("near").unwrap_or(prepared_query.near().into());
    match &*near {
        "_agent" => context.host(request, state).name,
        "_ip" => state
            .node_by_address(&request.client_ip().to_string())
            .map_or("", |node| node.name)
            .into(),
        near => near.into(),
    }
}

/// The JSON text before and after the list of instances.
fn envelope(
    prepared_query: &PreparedQuery<'_>,
    datacenter: &str,
    failover_count: u64,
) -> (Vec<u8>, Vec<u8>) {
    let mut head = b"{\"Service\":".to_vec();
    put_text(&mut head, prepared_query.service());
    head.extend_from_slice(b",\"Nodes\":[");

    let mut tail = b"],\"DNS\":{\"TTL\":".to_vec();
    put_text(&mut tail, prepared_query.ttl());
    let trailer = format!(
        r#"}},"Datacenter":"{datacenter}","PeerName":"","Failovers":{failover_count},{META}}}"#
    );
    tail.extend_from_slice(trailer.as_bytes());
    (head, tail)
}
