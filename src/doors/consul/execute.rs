//! Executes prepared queries for the HTTP API: here, or in other datacenters if no instance is found here.

use quorate_base::sum::hash64;
use quorate_realms::catalog::State;
use quorate_realms::catalog::tables::Place;

use crate::context::Context;
use crate::coordinates::Near;
use crate::health::put_health;
use crate::json::put_text;
use crate::lists::Source;
use crate::prepared::{META, Prepared};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::fields;
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

/// The query of another datacenter is parsed again in each turn, so its size is limited.
const BODY_MAX: usize = 8 << 10;

/// Executes the query in the request's body, without failover.
pub fn for_other_datacenter(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    if request.body.len() > BODY_MAX {
        return Err(Refused::new(413, format!("a query for another datacenter may have {BODY_MAX} bytes")));
    }
    let mut body = fields(&shapes::body(shapes::QUERY, &decode(&request.body)?).map_err(decode_error)?);
    body["Service"]["Failover"].take();
    reply.set_index(1);
    execute(request, context, state, &Prepared::unstored(body), reply)
}

/// Lists the matching instances, shuffled or sorted by distance.
pub fn execute(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    prepared: &Prepared<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let own = prepared
        .token()
        .map(|token| Context::new(context.config, context.standing).by(token, state))
        .transpose()?;
    let context = own.as_ref().unwrap_or(context);
    let limit = request.param("limit").filter(|text| !text.is_empty()).unwrap_or("0".into());
    let limit: i64 = limit.parse().map_err(|_| {
        Refused::new(500, format!("Bad limit: strconv.Atoi: parsing {limit:?}: invalid syntax"))
    })?;
    let near = request.param("near").filter(|near| !near.is_empty()).unwrap_or(prepared.near().into());
    let near = match &*near {
        "_agent" => context.host(request, state).name,
        "_ip" => state.node_at(&request.from().to_string()).map_or("", |node| node.name).into(),
        near => near.into(),
    };
    let from = Near::new(state, &near);
    let source = Source::named(state, Place::Instances, &[prepared.service()]);
    ready!(reply.sort(&source, |place| {
        let (node, service) = state.instance(place)?;
        if !context.can_read_instance(node.name, service.name) || !prepared.fits(state, &node, &service) {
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
    let params = || format!("limit={limit}{}", if request.is_stale { "&stale" } else { "" });
    let is_empty = reply.last_rank().is_none();
    let calls =
        is_empty.then(|| prepared.failover(&context.config.datacenters, &request.token, &params())).flatten();
    let failovers =
        calls.as_ref().map_or(request.number("failovers")?.unwrap_or(0), |calls| calls.all.len() as u64);

    let (mut head, mut tail) = (b"{\"Service\":".to_vec(), b"],\"DNS\":{\"TTL\":".to_vec());
    put_text(&mut head, prepared.service());
    head.extend_from_slice(b",\"Nodes\":[");
    put_text(&mut tail, prepared.ttl());
    let datacenter = context.datacenter();
    let behind = format!(r#"}},"Datacenter":"{datacenter}","PeerName":"","Failovers":{failovers},{META}}}"#);
    tail.extend_from_slice(behind.as_bytes());
    ready!(reply.list_within(request, &[], &source, (&head, &tail), |rows, place, _| {
        if let Some((node, service)) = state.instance(place) {
            rows.add(|out| put_health(out, state, &node, &service));
        }
    })?);
    Ok(calls.map_or(Progress::Done, |calls| Progress::Forward(calls.into())))
}
