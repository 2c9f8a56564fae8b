//! `/v1/agent/`: the endpoints of a host's local agent. Every server acts as the agent of all hosts: see `Host`.

pub mod checks;
pub mod clients;
pub mod facts;
pub mod health;
pub mod monitor;
pub mod services;

use std::sync::atomic::Ordering;

use quorate_realms::Member;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{CRITICAL, Node};
use quorate_realms::catalog::rules::On;
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::{HOST, State};

use crate::config::{Guard, VERSION};
use crate::context::Context;
use crate::json::{Object, put_value};
use crate::lists::Source;
use crate::ops::{Ops, Plan, WriteResult, respond_empty};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::fields;
use crate::refusal::{Refused, decode_error};
use crate::reply::Reply;
use crate::request::{Request, Via};
use crate::{host, rows, shapes};

/// Serf's member status codes.
const ALIVE: u64 = 1;
const LEAVING: u64 = 2;
const LEFT: u64 = 3;
const FAILED: u64 = 4;

/// Lists the servers, and then the client agents. Hosts without an agent are not members.
pub fn members(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let is_wan = request.param("wan").is_some_and(|wan| !wan.is_empty());
    let servers = context.standing.members.iter().zip(0..).filter_map(|(member, nth)| {
        let name = context
            .node_of(member.node, state)
            .map_or(host::usual_name(member.node), |node| node.name.into());
        let mut row = Vec::new();
        put_member(&mut row, context, member, state, is_wan);
        context.can_read(On::Node, name).then_some(((0.0, nth), Vec::new(), row))
    });
    reply.sort_also(servers);
    let source = Source::named(state, Place::Nodes, &[]);
    ready!(reply.sort(&source, |place| {
        clients::health(state, source.node(place)).filter(|_| !is_wan).map(|_| (1.0, 0))
    }));
    reply.list(request, rows::MEMBER, &source, |rows, place, record| match place {
        [] => rows.add(|out| out.extend_from_slice(record)),
        _ => {
            let node = Node::open(record).filter(|node| context.can_read(On::Node, node.name));
            node.iter().for_each(|node| rows.add(|out| put_client_member(out, context, node, state)));
        }
    })
}

/// With `is_wan`, the member's name includes its datacenter.
fn put_member(out: &mut Vec<u8>, context: &Context<'_>, member: &Member, state: &State, is_wan: bool) {
    let id = host::id_of(context.standing.cluster, member.node);
    let (default, (address, port)) = (host::usual_name(member.node), host::place(&member.address));
    let known = context.node_of(member.node, state);
    let node = known.unwrap_or(Node { name: &default, address: &address, ..Node::default() });
    let has_left = host::has_left(state, node.name);
    let status = match member.node == context.standing.me || state.server_timer(node.name).is_some() {
        true if has_left => LEAVING,
        true => ALIVE,
        false if has_left || known.is_none() => LEFT,
        false => FAILED,
    };
    let mut object = Object::begin(out);
    object.text(
        "Name",
        &if is_wan { format!("{}.{}", node.name, context.datacenter()) } else { node.name.into() },
    );
    object.text("Addr", node.address);
    object.number("Port", port.into());
    let mut tags = Object::begin(object.name("Tags"));
    let (build, port) = (format!("{VERSION}:"), port.to_string());
    for (name, value) in [
        ("acls", "0"),
        ("build", &build),
        ("dc", context.datacenter()),
        ("id", known.map_or(&*id, |node| node.id)),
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

pub fn read_self(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let host = context.agent(request, state)?;
    let node = state.node(&host.name).unwrap_or(Node {
        name: &host.name,
        address: &host.address,
        ..Node::default()
    });
    let mut object = Object::begin(&mut reply.body);
    let mut config = Object::begin(object.name("Config"));
    config.text("Datacenter", context.datacenter());
    config.text("PrimaryDatacenter", context.datacenter());
    config.text("NodeName", node.name);
    config.text("NodeID", node.id);
    config.text("Revision", "");
    config.bool("Server", host.is_here);
    config.text("Version", VERSION);
    config.text("BuildDate", "1970-01-01T00:00:01Z");
    config.end();
    object.raw("DebugConfig", r#"{"EnableDebug":false}"#); // `consul debug` fails without this field.
    object.raw("Coord", r#"{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}"#);
    let me = context.standing.members.iter().find(|member| member.node == context.standing.me);
    match me.filter(|_| host.is_here) {
        Some(me) => put_member(object.name("Member"), context, me, state, false),
        None => put_client_member(object.name("Member"), context, &node, state),
    }
    let mut stats = Object::begin(object.name("Stats"));
    let is_server = !matches!(request.via, Via::Agent(_));
    let leads = is_server && context.standing.leader == Some(context.standing.me);
    let mut consul = Object::begin(stats.name("consul"));
    consul.text("leader", if leads { "true" } else { "false" });
    consul.text("server", if is_server { "true" } else { "false" });
    consul.end();
    stats.end();
    let meta = fields(node.body).remove("Meta").unwrap_or_default();
    put_value(object.name("Meta"), &meta);
    object.raw("xDS", "null");
    object.end();
    Ok(Progress::Done)
}

/// Writes a client's host as the member that its agent is, or would be.
fn put_client_member(out: &mut Vec<u8>, context: &Context<'_>, node: &Node<'_>, state: &State) {
    let mut object = Object::begin(out);
    object.text("Name", node.name);
    object.text("Addr", node.address);
    object.number("Port", 0);
    let (mut tags, build) = (Object::begin(object.name("Tags")), format!("{VERSION}:"));
    for (name, value) in
        [("build", &*build), ("dc", context.datacenter()), ("id", node.id), ("role", "node"), ("vsn", "2")]
    {
        tags.text(name, value);
    }
    tags.end();
    let has_failed = clients::health(state, node.name).is_some_and(|check| check.status == CRITICAL);
    object.number("Status", if has_failed { FAILED } else { ALIVE });
    object.end();
}

pub fn version(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let mut object = Object::begin(&mut reply.body);
    for (name, value) in
        [("SHA", ""), ("BuildDate", "1970-01-01T00:00:01Z"), ("HumanVersion", VERSION), ("FIPS", "")]
    {
        object.text(name, value);
    }
    object.end();
    Ok(Progress::Done)
}

/// Begins a reload. The server's log has its result.
pub fn reload(_: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    context.config.world.inspect(|world| (world.reload)());
    Ok(Progress::Done)
}

/// Succeeds if the address already belongs to a member. This endpoint cannot add members.
pub fn join(request: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    let text = String::from_utf8_lossy(request.key());
    let (wanted, _) = host::place(&text);
    if context.standing.members.iter().any(|member| host::place(&member.address).0 == wanted) {
        return Ok(Progress::Done);
    }
    let text = format!(
        "1 error occurred:\n\t* Failed to join {text}: it is not a member of this cluster; a server is added with `quorate \
         member add`, and Consul's own agents cannot join\n\n"
    );
    Err(Refused::new(500, text))
}

/// Fails with 403 unless the caller may control this server.
fn needs_operator(request: &Request, context: &Context<'_>, what: &str) -> Result<(), Refused> {
    let credential = match context.config.guard {
        _ if context.is_operator(request) => return Ok(()),
        Guard::Off => {
            "the server's admin token; set CONSUL_HTTP_TOKEN_FILE to the file admin-token in its data directory"
        }
        _ => "a token with 'agent:write' on this server",
    };
    Err(Refused::new(403, format!("Permission denied: {what} needs {credential}")))
}

/// Stops the server like SIGTERM, after the `Maintainer` has recorded the departure.
pub fn leave(request: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    needs_operator(request, context, "stopping a server")?;
    if context.config.world.is_none() {
        return Err(Refused::new(500, "this server cannot be stopped from here"));
    }
    context.config.leaves.store(true, Ordering::Release);
    Ok(Progress::Done)
}

/// Removes an unreachable node with its services and checks. A reachable node is kept, since it would register again.
pub fn force_leave(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let name = String::from_utf8_lossy(request.key());
    let name = name.strip_suffix(&format!(".{}", context.datacenter())).unwrap_or(&name);
    let Some(node) = state.node(name) else {
        return Err(Refused::new(500, format!("agent: No node found with name '{name}'")));
    };
    let is_server = context
        .standing
        .members
        .iter()
        .any(|member| context.node_of(member.node, state).is_some_and(|own| own.name == node.name));
    let answers = match is_server {
        true => state.server_timer(node.name).is_some(),
        false => state.check(node.name, HOST).is_none_or(|check| check.status != "critical"),
    };
    if answers {
        return Ok(Plan::respond(""));
    }
    // `operator:write` is sufficient, so skip the realm's check for `node:write`.
    *ops = Ops::new(ops.fresh, None);
    ops.push(&Op::Node(Verb::Delete, Node { name: node.name, ..Node::default() }));
    Ok(Plan::Commit(respond_empty))
}

/// Parses `PUT /v1/agent/token/KIND`. Returns the kind, under its current name, and the secret.
pub fn read_token(kind: &[u8], body: &[u8]) -> Result<(&'static str, String), Refused> {
    let object = shapes::decode(body)?;
    let kind = match kind {
        b"default" | b"acl_token" => "default",
        b"agent" | b"acl_agent_token" => "agent",
        b"agent_recovery"
        | b"agent_master"
        | b"acl_agent_master_token"
        | b"replication"
        | b"acl_replication_token" => "unused",
        other => {
            return Err(Refused::new(404, format!("Token {:?} is unknown", String::from_utf8_lossy(other))));
        }
    };
    Ok((kind, shapes::text(&object, "Token").map_err(decode_error)?.into()))
}

/// Sets the default token. A server needs none of the others, so it accepts and ignores them.
pub fn token(request: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    if context.config.guard == Guard::Off {
        return Err(Refused::new(401, "ACL support disabled"));
    }
    if let ("default", secret) = read_token(request.key(), &request.body)? {
        context.config.secrets.default.set(&secret);
    }
    Ok(Progress::Done)
}
