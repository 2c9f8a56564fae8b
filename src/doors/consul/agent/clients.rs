//! The servers' side of client agents: the probe by which an agent chooses a server, and its heartbeat.
//!
//! An agent's `serfHealth` is a TTL check. So a heartbeat only resets a timer of the leader, and an agent that dies turns critical.

use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Node};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::{HOST, State};
use serde_json::json;

use super::services::meta_fault;
use crate::context::Context;
use crate::host::{self, ALIVE};
use crate::json::put_value;
use crate::ops::{Ops, Plan, WriteResult, respond_empty};
use crate::progress::{Progress, ReadResult};
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

/// An agent counts as dead after this many nanoseconds without a heartbeat.
const SILENCE: u64 = 10_000_000_000;

/// The `serfHealth` check of a node, if the node has an agent.
pub fn health<'a>(state: &'a State, node: &str) -> Option<Check<'a>> {
    state.check(node, HOST).filter(|check| check.ttl > 0)
}

pub fn server(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let hosts: Vec<String> =
        context.standing.members.iter().map(|member| host::place(&member.address).0).collect();
    let facts = json!({
        "Datacenter": context.datacenter(), "HasLeader": context.standing.leader.is_some(),
        "DNS": context.config.dns_port, "Servers": hosts,
    });
    put_value(&mut reply.body, &facts);
    Ok(Progress::Done)
}

/// Registers the agent's node if it is missing or differs, and keeps its `serfHealth` passing.
pub fn heartbeat(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = decode(&request.body)?;
    let text = |name| shapes::text(&object, name).map_err(decode_error);
    let (name, from) = (text("Node")?, request.from().to_canonical().to_string());
    // A timer reset never reaches the realm's permission check, so check here.
    context.needs(On::Node, Access::ToWrite, state.stored_name(name))?;
    if state.server_timer(name).is_some() {
        return Err(Refused::new(
            409,
            format!("{name} is the name of a server; give the agent another node_name"),
        ));
    }
    let meta = shapes::get(&object, "Meta").as_object().cloned().unwrap_or_default();
    if let Some(fault) = meta_fault(&meta).or_else(|| shapes::node_body(&object).err()) {
        return Err(Refused::new(400, format!("node_meta is invalid: {fault}")));
    }
    let address = Some(text("Address")?).filter(|address| !address.is_empty()).unwrap_or(&from);
    let body = host::node_body(context.datacenter(), address, &meta);
    let node = Node { name, id: text("ID")?, address, body: &body, ..Node::default() };
    let check = Check { ttl: SILENCE, ..host::alive(ALIVE, "") };
    ops.push(&Op::Node(Verb::Set, node));
    ops.push(&Op::Check(Verb::Set, name, check));
    let is_known = state.node(name).is_some_and(|old| old.says_the_same(&node))
        && health(state, name).is_some_and(|old| old.says_the_same(&check));
    Ok(match state.refresh_timer(name, HOST).filter(|_| is_known) {
        Some(timer) => Plan::touch(request, timer),
        None => Plan::Commit(respond_empty),
    })
}
