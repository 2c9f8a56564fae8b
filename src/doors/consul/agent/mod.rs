//! `/v1/agent/`: the endpoints of a host's local agent. Every server acts as the agent of all hosts: see `Host`.

pub mod checks;
pub mod facts;
pub mod health;
pub mod monitor;
pub mod services;

use std::sync::atomic::Ordering;

use quorate_realms::Member;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Node;
use quorate_realms::catalog::{HOST, State};

use super::host;
use super::json::{Object, put_list, put_value};
use super::ops::{Finish, Ops, say_nothing};
use super::records::fields;
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::rights::{Guard, On};
use super::{DATACENTER, Scene, VERSION, rows};

/// Serf's member status codes.
const ALIVE: u64 = 1;
const LEAVING: u64 = 2;
const LEFT: u64 = 3;
const FAILED: u64 = 4;

fn unfit(why: String) -> Refused {
    Refused::new(400, format!("Request decode failed: {why}"))
}

/// Lists the servers. Client hosts are not members.
pub fn members(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let is_wan = asked.param("wan").is_some_and(|wan| !wan.is_empty());
    let all = scene.standing.members.iter().filter(|member| {
        let node = state.node_by_id(&host::id_of(scene.standing.cluster, member.node));
        scene.sees(On::Node, node.map_or(&host::usual_name(member.node)[..], |node| node.name))
    });
    put_list(&mut reply.body, all, |out, member| {
        put_member(out, scene, member, state, is_wan);
    });
    rows::retain(asked, rows::MEMBER, reply)
}

/// With `is_wan`, the member's name includes its datacenter.
fn put_member(out: &mut Vec<u8>, scene: &Scene<'_>, member: &Member, state: &State, is_wan: bool) {
    let id = host::id_of(scene.standing.cluster, member.node);
    let (usual, (address, port)) = (host::usual_name(member.node), host::place(&member.address));
    let known = state.node_by_id(&id);
    let node = known.unwrap_or(Node { name: &usual, address: &address, ..Node::default() });
    let has_left = host::has_left(state, node.name);
    let status = match member.node == scene.standing.me || state.server_timer(node.name).is_some() {
        true if has_left => LEAVING,
        true => ALIVE,
        false if has_left || known.is_none() => LEFT,
        false => FAILED,
    };
    let mut object = Object::begin(out);
    object.text("Name", &if is_wan { format!("{}.{DATACENTER}", node.name) } else { node.name.into() });
    object.text("Addr", node.address);
    object.number("Port", port.into());
    let mut tags = Object::begin(object.name("Tags"));
    let (build, port) = (format!("{VERSION}:"), port.to_string());
    for (name, value) in [
        ("acls", "0"),
        ("build", &build),
        ("dc", DATACENTER),
        ("id", &id),
        ("port", &port),
        ("raft_vsn", "3"),
        ("role", "consul"),
        ("segment", ""),
        ("vsn", "2"),
        ("vsn_max", "3"),
        ("vsn_min", "2"),
    ] {
        tags.text(name, value);
    }
    tags.end();
    object.number("Status", status);
    for (name, version) in [
        ("ProtocolMin", 1),
        ("ProtocolMax", 5),
        ("ProtocolCur", 2),
        ("DelegateMin", 2),
        ("DelegateMax", 5),
        ("DelegateCur", 4),
    ] {
        object.number(name, version);
    }
    object.end();
}

pub fn myself(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let host = scene.agent(asked, state)?;
    let node = state.node(&host.name).unwrap_or(Node {
        name: &host.name,
        address: &host.address,
        ..Node::default()
    });
    let mut object = Object::begin(&mut reply.body);
    let mut config = Object::begin(object.name("Config"));
    config.text("Datacenter", DATACENTER);
    config.text("PrimaryDatacenter", DATACENTER);
    config.text("NodeName", node.name);
    config.text("NodeID", node.id);
    config.text("Revision", "");
    config.bool("Server", host.is_here);
    config.text("Version", VERSION);
    config.text("BuildDate", "1970-01-01T00:00:01Z");
    config.end();
    object.raw("DebugConfig", r#"{"EnableDebug":false}"#); // `consul debug` fails without this field.
    object.raw("Coord", r#"{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}"#);
    let address = node.address.to_string();
    let me = scene.standing.members.iter().find(|member| member.node == scene.standing.me);
    match me.filter(|_| host.is_here) {
        Some(me) => put_member(object.name("Member"), scene, me, state, false),
        None => put_guest(object.name("Member"), &node, &address),
    }
    let mut stats = Object::begin(object.name("Stats"));
    let leads = scene.standing.leader == Some(scene.standing.me);
    let mut consul = Object::begin(stats.name("consul"));
    consul.text("leader", if leads { "true" } else { "false" });
    consul.text("server", "true");
    consul.end();
    stats.end();
    let meta = fields(node.body).remove("Meta").unwrap_or_default();
    put_value(object.name("Meta"), &meta);
    object.raw("xDS", "null");
    object.end();
    Ok(())
}

/// Writes a client's host as the member that a Consul agent on it would be.
fn put_guest(out: &mut Vec<u8>, node: &Node<'_>, address: &str) {
    let mut object = Object::begin(out);
    object.text("Name", node.name);
    object.text("Addr", address);
    object.number("Port", 0);
    let mut tags = Object::begin(object.name("Tags"));
    for (name, value) in [("dc", DATACENTER), ("id", node.id), ("role", "node")] {
        tags.text(name, value);
    }
    tags.end();
    object.number("Status", ALIVE);
    object.end();
}

pub fn version(_: &Asked, _: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    let mut object = Object::begin(&mut reply.body);
    for (name, value) in
        [("SHA", ""), ("BuildDate", "1970-01-01T00:00:01Z"), ("HumanVersion", VERSION), ("FIPS", "")]
    {
        object.text(name, value);
    }
    object.end();
    Ok(())
}

/// Does nothing, because the server has no configuration to reload.
pub fn reload(_: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    Ok(())
}

/// Succeeds if the address already belongs to a member. This endpoint cannot add members.
pub fn join(asked: &Asked, scene: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    let text = String::from_utf8_lossy(asked.key());
    let (wanted, _) = host::place(&text);
    if scene.standing.members.iter().any(|member| host::place(&member.address).0 == wanted) {
        return Ok(());
    }
    let text = format!(
        "1 error occurred:\n\t* Failed to join {text}: it is no member of this cluster; a server is added with `quorate \
         member add`, and Consul's own agents cannot join\n\n"
    );
    Err(Refused::new(500, text).into())
}

/// Stops the server like SIGTERM, after the `Keeper` has recorded the departure. Without ACLs, only clients on the server's own
/// host may do this.
pub fn leave(asked: &Asked, scene: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    if scene.config.guard == Guard::Off && !scene.is_here(asked.from()) {
        let text = "Permission denied: without access control this server is ended from its own host only";
        return Err(Refused::new(403, text).into());
    }
    if scene.config.world.is_none() {
        return Err(Refused::new(500, "this server cannot be stopped from here").into());
    }
    scene.config.leaves.store(true, Ordering::Release);
    Ok(())
}

/// Removes an unreachable node with its services and checks. A reachable node is kept, since it would register again.
pub fn force_leave(
    asked: &Asked,
    scene: &Scene<'_>,
    state: &State,
    ops: &mut Ops,
) -> Result<Finish, Stopped> {
    let name = String::from_utf8_lossy(asked.key());
    let name = name.strip_suffix(&format!(".{DATACENTER}")).unwrap_or(&name);
    let Some(node) = state.node(name) else {
        return Err(Refused::new(500, format!("agent: No node found with name '{name}'")).into());
    };
    let is_server = scene
        .standing
        .members
        .iter()
        .any(|member| host::id_of(scene.standing.cluster, member.node) == node.id);
    let answers = match is_server {
        true => state.server_timer(node.name).is_some(),
        false => state.check(node.name, HOST).is_none_or(|check| check.status != "critical"),
    };
    if answers {
        return Err(Stopped::json(""));
    }
    // `operator:write` is sufficient, so skip the realm's check for `node:write`.
    *ops = Ops::new(ops.fresh, None);
    ops.push(&Op::Node(Verb::Delete, Node { name: node.name, ..Node::default() }));
    Ok(say_nothing)
}

/// Agent tokens are not used. Responds like a Consul agent with ACLs disabled.
pub fn token(_: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    Err(Refused::new(401, "ACL support disabled").into())
}
