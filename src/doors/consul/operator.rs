//! `/v1/operator/`: the Raft configuration, autopilot and the keyring.

use quorate_base::{MemberChange, NodeId, Verdict};
use quorate_realms::Member;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{CRITICAL, Setting};
use quorate_realms::catalog::{HOST, State};
use serde_json::Map;

use crate::config::VERSION;
use crate::context::Context;
use crate::host::{display_address, id_of, usual_name};
use crate::json::{Object, put_list, put_text};
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::progress::{Progress, ReadResult};
use crate::refusal::{LEADERSHIP_LOST, Refused};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

struct Server<'a> {
    id: String,
    name: String,
    member: &'a Member,
    leads: bool,
    answers: bool,
}

fn servers<'a>(context: &Context<'a>, state: &State) -> Vec<Server<'a>> {
    let standing = context.standing;
    let server = |member: &'a Member| {
        let id = id_of(standing.cluster, member.node);
        let name =
            context.node_of(member.node, state).map_or(usual_name(member.node), |node| node.name.into());
        let answers = state.check(&name, HOST).is_none_or(|check| check.status != CRITICAL);
        Server { id, name, member, leads: standing.leader == Some(member.node), answers }
    };
    standing.members.iter().map(server).collect()
}

/// `LastIndex` is always 0, because the door does not know the length of each server's log.
pub fn configuration(_: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let mut all = Object::begin(&mut reply.body);
    put_list(all.name("Servers"), servers(context, state), |out, server| {
        let mut object = Object::begin(out);
        object.text("ID", &server.id);
        object.text("Node", &server.name);
        object.text("Address", display_address(server.member));
        object.bool("Leader", server.leads);
        object.text("ProtocolVersion", "3");
        object.bool("Voter", server.member.votes);
        object.number("LastIndex", 0);
        object.end();
    });
    all.number("Index", 0);
    all.end();
    Ok(Progress::Done)
}

/// Returns whether the cluster is healthy, and how many more voters may fail.
fn health(all: &[Server<'_>]) -> (bool, u64) {
    let voters = all.iter().filter(|server| server.member.votes).count();
    let answering = all.iter().filter(|server| server.member.votes && server.answers).count();
    let is_healthy = all.iter().all(|server| server.answers) && all.iter().any(|server| server.leads);
    (is_healthy, answering.saturating_sub(voters / 2 + 1) as u64)
}

fn put_server(object: &mut Object<'_>, server: &Server<'_>, status: &str) {
    object.text("ID", &server.id);
    object.text("Name", &server.name);
    object.text("Address", display_address(server.member));
    object.text(status, if server.answers { "alive" } else { "failed" });
    object.text("Version", VERSION);
    object.text("LastContact", "0s");
    object.number("LastTerm", 0);
    object.number("LastIndex", 0);
    object.bool("Healthy", server.answers);
    object.text("StableSince", "0001-01-01T00:00:00Z");
}

pub fn server_health(_: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let all = servers(context, state);
    let (is_healthy, spare) = health(&all);
    if !is_healthy {
        reply.status = 429;
    }
    let mut object = Object::begin(&mut reply.body);
    object.bool("Healthy", is_healthy);
    object.number("FailureTolerance", spare);
    put_list(object.name("Servers"), &all, |out, server| {
        let mut object = Object::begin(out);
        put_server(&mut object, server, "SerfStatus");
        object.bool("Leader", server.leads);
        object.bool("Voter", server.member.votes);
        object.end();
    });
    object.end();
    Ok(Progress::Done)
}

pub fn autopilot_state(_: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let all = servers(context, state);
    let (is_healthy, spare) = health(&all);
    let mut object = Object::begin(&mut reply.body);
    object.bool("Healthy", is_healthy);
    object.number("FailureTolerance", spare);
    object.number("OptimisticFailureTolerance", spare);
    let mut by_id = Object::begin(object.name("Servers"));
    for server in &all {
        let kind = if server.member.votes { "voter" } else { "non-voter" };
        let mut one = Object::begin(by_id.name(&server.id));
        put_server(&mut one, server, "NodeStatus");
        one.bool("ReadReplica", false);
        one.text("Status", if server.leads { "leader" } else { kind });
        one.raw("Meta", r#"{"consul-network-segment":""}"#);
        one.text("NodeType", kind);
        one.end();
    }
    by_id.end();
    object.text("Leader", all.iter().find(|server| server.leads).map_or("", |leader| &leader.id));
    let voters = all.iter().filter(|server| server.member.votes);
    put_list(object.name("Voters"), voters, |out, voter| put_text(out, &voter.id));
    object.end();
    Ok(Progress::Done)
}

/// Returns the autopilot configuration. It is stored but has no effect.
pub fn autopilot(_: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let default = shapes::body(shapes::AUTOPILOT, &Map::new()).unwrap_or_default();
    let found = state.setting().unwrap_or(Setting { create: 1, modify: 1, body: &default });
    let mut object = Object::begin(&mut reply.body);
    object.fields(found.body);
    object.number("CreateIndex", found.create);
    object.number("ModifyIndex", found.modify);
    object.end();
    Ok(Progress::Done)
}

pub fn set_autopilot(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let bad = |why: String| Refused::new(400, format!("Error parsing autopilot config: {why}"));
    let object = decode(&request.body)?;
    let body = shapes::body(shapes::AUTOPILOT, &object).map_err(bad)?;
    let cas = request.number("cas").map_err(|why| bad(why.text.into_owned()))?;
    let verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    ops.push(&Op::Setting(verb, Setting { modify: cas.unwrap_or(0), body: &body, ..Setting::default() }));
    Ok(Plan::Commit(done))
}

fn done(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("")?;
    reply.put_bool(applied.done);
    Ok(())
}

pub fn keyring(_: &Request, context: &Context<'_>, state: &State, _: &mut Reply) -> ReadResult {
    let all = servers(context, state);
    let mut text = format!("{} errors occurred:\n\t* {} (LAN) error: ", all.len() + 1, context.datacenter());
    text += &format!("{0}/{0} nodes reported failure\n", all.len());
    for server in &all {
        text += &format!("\t* {}: Keyring is empty (encryption not enabled)\n", server.name);
    }
    Err(Refused::new(500, text + "\n"))
}

/// Finds a member by id or by address.
fn member(context: &Context<'_>, kind: &str, named: &str) -> Result<NodeId, Refused> {
    let standing = context.standing;
    let is_it = |member: &&Member| match kind {
        "id" => id_of(standing.cluster, member.node) == named,
        _ => display_address(member) == named,
    };
    let found = standing.members.iter().find(is_it).map(|member| member.node);
    found
        .ok_or_else(|| Refused::new(500, format!("{kind} {named:?} was not found in the Raft configuration")))
}

pub fn remove_peer(request: &Request, context: &Context<'_>) -> Result<MemberChange, Refused> {
    let node = match (request.param("id"), request.param("address")) {
        (Some(id), None) => member(context, "id", &id)?,
        (None, Some(address)) => member(context, "address", &address)?,
        (None, None) => {
            let text =
                "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove";
            return Err(Refused::new(400, text));
        }
        _ => return Err(Refused::new(400, "Must specify only one of ?id or ?address")),
    };
    Ok(MemberChange::Remove { node })
}

/// Transfers leadership to the server in `?id`, or else to any other voter.
pub fn transfer_leader(request: &Request, context: &Context<'_>) -> Result<MemberChange, Refused> {
    let standing = context.standing;
    let node = match request.param("id").filter(|id| !id.is_empty()) {
        Some(id) => member(context, "id", &id)?,
        None => {
            let heir = |member: &&Member| member.votes && Some(member.node) != standing.leader;
            let none = || Refused::new(500, "cannot find peer");
            standing.members.iter().find(heir).ok_or_else(none)?.node
        }
    };
    Ok(MemberChange::Lead { node })
}

/// Turns the verdict on a membership change into a response.
pub fn changed(request: &Request, verdict: Verdict, reply: &mut Reply) -> Result<(), Refused> {
    let why = match verdict {
        Verdict::Done if request.route.method == "POST" => {
            reply.body.extend_from_slice(br#"{"Success":true}"#);
            return Ok(());
        }
        Verdict::Done => return Ok(()),
        Verdict::Unknown => LEADERSHIP_LOST,
        Verdict::NoMember => "there is no such server",
        Verdict::CannotLead => "the server cannot lead: it has no vote, or its log is behind",
        Verdict::NotStarted => "too few reachable servers would remain",
        _ => "this membership change is not possible now; see `quorate members`",
    };
    Err(Refused::new(500, why))
}
