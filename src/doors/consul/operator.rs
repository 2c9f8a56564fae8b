//! `/v1/operator/`: the Raft configuration, autopilot and the keyring.

use quorate_base::{MemberChange, NodeId, Verdict};
use quorate_realms::Member;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{CRITICAL, Setting};
use quorate_realms::catalog::{HOST, State};
use serde_json::Map;

use super::catalog::decode;
use super::host::{id_of, shown_address, usual_name};
use super::json::{Object, put_list, put_text};
use super::ops::{Finish, Ops, Written};
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::{Scene, VERSION, shapes};

struct Server<'a> {
    id: String,
    name: String,
    member: &'a Member,
    leads: bool,
    answers: bool,
}

fn servers<'a>(scene: &Scene<'a>, state: &State) -> Vec<Server<'a>> {
    let standing = scene.standing;
    let server = |member: &'a Member| {
        let id = id_of(standing.cluster, member.node);
        let name = state.node_by_id(&id).map_or(usual_name(member.node), |node| node.name.into());
        let answers = state.check(&name, HOST).is_none_or(|check| check.status != CRITICAL);
        Server { id, name, member, leads: standing.leader == Some(member.node), answers }
    };
    standing.members.iter().map(server).collect()
}

/// `LastIndex` is always 0, because the door does not know the length of each server's log.
pub fn configuration(_: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let mut all = Object::begin(&mut reply.body);
    put_list(all.name("Servers"), servers(scene, state), |out, server| {
        let mut object = Object::begin(out);
        object.text("ID", &server.id);
        object.text("Node", &server.name);
        object.text("Address", shown_address(server.member));
        object.bool("Leader", server.leads);
        object.text("ProtocolVersion", "3");
        object.bool("Voter", server.member.votes);
        object.number("LastIndex", 0);
        object.end();
    });
    all.number("Index", 0);
    all.end();
    Ok(())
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
    object.text("Address", shown_address(server.member));
    object.text(status, if server.answers { "alive" } else { "failed" });
    object.text("Version", VERSION);
    object.text("LastContact", "0s");
    object.number("LastTerm", 0);
    object.number("LastIndex", 0);
    object.bool("Healthy", server.answers);
    object.text("StableSince", "0001-01-01T00:00:00Z");
}

pub fn server_health(_: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let all = servers(scene, state);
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
    Ok(())
}

pub fn autopilot_state(
    _: &Asked,
    scene: &Scene<'_>,
    state: &State,
    reply: &mut Reply,
) -> Result<(), Stopped> {
    let all = servers(scene, state);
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
    Ok(())
}

/// Returns the autopilot configuration. It is stored but has no effect.
pub fn autopilot(_: &Asked, _: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let usual = shapes::body(shapes::AUTOPILOT, &Map::new()).unwrap_or_default();
    let found = state.setting().unwrap_or(Setting { create: 1, modify: 1, body: &usual });
    let mut object = Object::begin(&mut reply.body);
    object.fields(found.body);
    object.number("CreateIndex", found.create);
    object.number("ModifyIndex", found.modify);
    object.end();
    Ok(())
}

pub fn set_autopilot(asked: &Asked, _: &Scene<'_>, ops: &mut Ops) -> Result<Finish, Stopped> {
    let bad = |why: String| Refused::new(400, format!("Error parsing autopilot config: {why}"));
    let object = decode(&asked.body)?;
    let body = shapes::body(shapes::AUTOPILOT, &object).map_err(bad)?;
    let cas = asked.number("cas").map_err(|why| bad(why.text.into_owned()))?;
    let verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    ops.push(&Op::Setting(verb, Setting { modify: cas.unwrap_or(0), body: &body, ..Setting::default() }));
    Ok(done)
}

fn done(_: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    written.check("")?;
    reply.say(written.done);
    Ok(())
}

pub fn keyring(_: &Asked, scene: &Scene<'_>, state: &State, _: &mut Reply) -> Result<(), Stopped> {
    let all = servers(scene, state);
    let mut text = format!("{} errors occurred:\n\t* dc1 (LAN) error: ", all.len() + 1);
    text += &format!("{0}/{0} nodes reported failure\n", all.len());
    for server in &all {
        text += &format!("\t* {}: Keyring is empty (encryption not enabled)\n", server.name);
    }
    Err(Refused::new(500, text + "\n").into())
}

/// Finds a member by id or by address.
fn member(scene: &Scene<'_>, kind: &str, named: &str) -> Result<NodeId, Refused> {
    let standing = scene.standing;
    let is_it = |member: &&Member| match kind {
        "id" => id_of(standing.cluster, member.node) == named,
        _ => shown_address(member) == named,
    };
    let found = standing.members.iter().find(is_it).map(|member| member.node);
    found
        .ok_or_else(|| Refused::new(500, format!("{kind} {named:?} was not found in the Raft configuration")))
}

pub fn remove_peer(asked: &Asked, scene: &Scene<'_>) -> Result<MemberChange, Refused> {
    let node = match (asked.param("id"), asked.param("address")) {
        (Some(id), None) => member(scene, "id", &id)?,
        (None, Some(address)) => member(scene, "address", &address)?,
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
pub fn transfer_leader(asked: &Asked, scene: &Scene<'_>) -> Result<MemberChange, Refused> {
    let standing = scene.standing;
    let node = match asked.param("id").filter(|id| !id.is_empty()) {
        Some(id) => member(scene, "id", &id)?,
        None => {
            let heir = |member: &&Member| member.votes && Some(member.node) != standing.leader;
            let none = || Refused::new(500, "cannot find peer");
            standing.members.iter().find(heir).ok_or_else(none)?.node
        }
    };
    Ok(MemberChange::Lead { node })
}

/// Turns the verdict on a membership change into a response.
pub fn changed(asked: &Asked, verdict: Verdict, reply: &mut Reply) -> Result<(), Refused> {
    let why = match verdict {
        Verdict::Done if asked.route.method == "POST" => {
            reply.body.extend_from_slice(br#"{"Success":true}"#);
            return Ok(());
        }
        Verdict::Done => return Ok(()),
        Verdict::Unknown => super::session::LOST,
        Verdict::NoMember => "there is no such server",
        Verdict::CannotLead => "the server cannot lead: it has no vote, or its log is behind",
        Verdict::NotStarted => "too few servers would be left that answer",
        _ => "the servers cannot be changed so now; `quorate members` tells more",
    };
    Err(Refused::new(500, why))
}
