//! `/v1/agent/`: the endpoints that Consul's local agent serves on each host. Here every server
//! acts as the agent of all hosts; see `Host`.

pub mod checks;
pub mod clients;
pub mod health;
pub mod monitor;
pub mod services;
pub mod telemetry;

use std::sync::atomic::Ordering;

use quorate_api::Member;

use crate::door::config::{AclMode, VERSION};
use crate::door::cursor::Rank;
use crate::door::prelude::*;
use crate::door::records::parse_fields;
use crate::door::request::Via;
use crate::door::{filter_fields, host};
use crate::realm::SERF_CHECK_ID;
use crate::realm::records::{CRITICAL, Node};
use crate::realm::tables::TableId;

/// The member status codes of Serf, Consul's gossip library.
const ALIVE: u64 = 1;
const LEAVING: u64 = 2;
const LEFT: u64 = 3;
const FAILED: u64 = 4;

/// Lists the servers, followed by the client agents. Hosts that run no agent are not listed.
pub fn members(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let is_wan = request.non_empty_param("wan").is_some();
    let is_first_step = reply.is_first_step();
    for (member, order) in context.cluster_view.members.iter().zip(0..).filter(|_| is_first_step) {
        if context.can_read(Resource::Node, context.member_name(member.node, state)?) {
            let mut row = Vec::new();
            put_member(&mut row, context, member, state, is_wan)?;
            reply.add_extra_row(Rank { distance: 0.0, order }, Vec::new(), row, context.meter)?;
        }
    }

    let source = ListSource::by_names(state, TableId::Nodes, &[]);
    ready!(reply.sort(&source, |key, _| {
        let check = clients::serf_check(state, source.node_name(key)).filter(|_| !is_wan);
        Ok(check.map(|_| Rank { distance: 1.0, order: 0 }))
    })?);

    reply.list(request, filter_fields::MEMBER, &source, |rows, key, record| {
        if key.is_empty() {
            return rows.add(|out| out.extend_from_slice(record));
        }

        let node = Node::open(record).filter(|node| context.can_read(Resource::Node, node.name));
        node.map_or(Ok(()), |node| rows.add(|out| put_client_member(out, context, &node, state)))
    })
}

/// Writes a server in the format of a Serf member. With `is_wan`, the member's name includes its
/// datacenter.
fn put_member(
    out: &mut Vec<u8>,
    context: &Context<'_>,
    member: &Member,
    state: Reader<'_>,
    is_wan: bool,
) -> Result<(), ReadError> {
    let id = host::member_uuid(context.cluster_view.cluster, member.node);
    let default_name = host::default_node_name(member.node);
    let host::HostPort { host: address, port } = host::split_address(&member.address);
    let registered_node = context.member_node(member.node, state)?;
    let node = registered_node.unwrap_or(Node {
        name: &default_name,
        address: &address,
        ..Node::default()
    });

    let has_left = host::has_left(state, node.name);
    let status = match member.node == context.cluster_view.node_id
        || state.server_timer(node.name).is_some()
    {
        true if has_left => LEAVING,
        true => ALIVE,
        false if has_left || registered_node.is_none() => LEFT,
        false => FAILED,
    };

    let mut object = ObjectWriter::begin(out);
    object.text(
        "Name",
        &if is_wan { format!("{}.{}", node.name, context.datacenter()) } else { node.name.into() },
    );
    object.text("Addr", node.address);
    object.number("Port", port.into());

    let mut tags = ObjectWriter::begin(object.field("Tags"));
    let build = format!("{VERSION}:");
    let port = port.to_string();
    tags.texts(&[("acls", "0"), ("build", &build), ("dc", context.datacenter())]);
    tags.texts(&[
        ("id", registered_node.map_or(&*id, |node| node.id)),
        ("port", &port),
        ("raft_vsn", "3"),
    ]);
    tags.texts(&[
        ("role", "consul"),
        ("segment", ""),
        ("vsn", "2"),
        ("vsn_max", "3"),
        ("vsn_min", "2"),
    ]);
    tags.end();

    object.number("Status", status);
    object.raw_fields(concat!(
        r#""ProtocolMin":1,"ProtocolMax":5,"ProtocolCur":2,"DelegateMin":2,"DelegateMax":5,"#,
        r#""DelegateCur":4"#,
    ));
    object.end();
    Ok(())
}

pub fn read_self(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let host = context.agent_host(request, state)?;
    let node = state.node(&host.name).unwrap_or(Node {
        name: &host.name,
        address: &host.address,
        ..Node::default()
    });

    let mut object = ObjectWriter::begin(&mut reply.body);
    let mut config = ObjectWriter::begin(object.field("Config"));
    config.text("Datacenter", context.datacenter());
    config.text("PrimaryDatacenter", context.datacenter());
    config.text("NodeName", node.name);
    config.text("NodeID", node.id);
    config.text("Revision", "");
    config.bool("Server", host.is_local);
    config.text("Version", VERSION);
    config.text("BuildDate", "1970-01-01T00:00:01Z");
    config.end();

    // `consul debug` fails without this field.
    object.raw("DebugConfig", r#"{"EnableDebug":false}"#);
    object.raw("Coord", r#"{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}"#);
    match context.cluster_view.local_member().filter(|_| host.is_local) {
        Some(local_member) => {
            put_member(object.field("Member"), context, local_member, state, false)?
        }
        None => put_client_member(object.field("Member"), context, &node, state),
    }

    let is_server = !matches!(request.via, Via::Agent(_));
    let is_leader = is_server && context.cluster_view.is_leader();
    object.raw(
        "Stats",
        &format!(r#"{{"consul":{{"leader":"{is_leader}","server":"{is_server}"}}}}"#),
    );
    let meta = parse_fields(node.body, context.meter)?.remove("Meta").unwrap_or_default();
    put_value(object.field("Meta"), &meta);
    object.raw("xDS", "null");
    object.end();
    Ok(Progress::Done)
}

/// Writes a client host in the format of a Serf member, whether or not the host runs an agent.
fn put_client_member(out: &mut Vec<u8>, context: &Context<'_>, node: &Node<'_>, state: Reader<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("Name", node.name);
    object.text("Addr", node.address);
    object.number("Port", 0);
    let mut tags = ObjectWriter::begin(object.field("Tags"));
    tags.text("build", &format!("{VERSION}:"));
    tags.texts(&[("dc", context.datacenter()), ("id", node.id), ("role", "node"), ("vsn", "2")]);
    tags.end();
    let has_failed =
        clients::serf_check(state, node.name).is_some_and(|check| check.status == CRITICAL);
    object.number("Status", if has_failed { FAILED } else { ALIVE });
    object.end();
}

pub fn version(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let mut object = ObjectWriter::begin(&mut reply.body);
    object.texts(&[
        ("SHA", ""),
        ("BuildDate", "1970-01-01T00:00:01Z"),
        ("HumanVersion", VERSION),
        ("FIPS", ""),
    ]);
    object.end();
    Ok(Progress::Done)
}

/// Starts an asynchronous configuration reload. The result is reported only in the server's log.
pub fn reload(_: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    context.config.hooks.inspect(|hooks| (hooks.reload)());
    Ok(Progress::Done)
}

/// Handles `/v1/agent/join`. It cannot add members, so it succeeds only if the address already
/// belongs to a member.
pub fn join(request: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    let text = request.key_text();
    let target_host = host::split_address(&text).host;
    if context
        .cluster_view
        .members
        .iter()
        .any(|member| host::split_address(&member.address).host == target_host)
    {
        return Ok(Progress::Done);
    }
    let text = format!(
        "1 error occurred:\n\t* Failed to join {text}: it is not a member of this cluster; a \
         server is added with `quorate member add`, and Consul's own agents cannot join\n\n"
    );
    Err(server_error(text))
}

/// Fails with status 403 unless the caller may control this server. `action` names the request in
/// the error text.
fn require_operator(
    request: &Request,
    context: &Context<'_>,
    action: &str,
) -> Result<(), ApiError> {
    let credential = match context.config.acl_mode {
        _ if context.is_operator(request) => return Ok(()),
        AclMode::Off => {
            "the server's admin token; set CONSUL_HTTP_TOKEN_FILE to the file admin-token in its \
             data directory"
        }
        _ => "a token with 'agent:write' on this server",
    };
    Err(ApiError::new(403, format!("Permission denied: {action} needs {credential}")))
}

/// Requests a shutdown. The `Maintainer` first records in the catalog that the server has left, and
/// then stops it as SIGTERM does.
pub fn leave(request: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    require_operator(request, context, "stopping a server")?;
    if context.config.hooks.is_none() {
        return Err(server_error("this server cannot be stopped from here"));
    }
    context.config.leave_requested.store(true, Ordering::Release);
    Ok(Progress::Done)
}

/// Removes an unreachable node with its services and checks. A reachable node is kept, because it
/// would only register again.
pub fn force_leave(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let name = request.key_text();
    let name = name.strip_suffix(&format!(".{}", context.datacenter())).unwrap_or(&name);
    let node = state
        .node(name)
        .ok_or_else(|| server_error(format!("agent: No node found with name '{name}'")))?;
    let mut is_server = false;
    for member in &context.cluster_view.members {
        let server_node = context.member_node(member.node, state)?;
        is_server |= server_node.is_some_and(|server_node| server_node.name == node.name);
    }
    let is_reachable = match is_server {
        true => state.server_timer(node.name).is_some(),
        false => {
            state.check(node.name, SERF_CHECK_ID).is_none_or(|check| check.status != "critical")
        }
    };
    if is_reachable {
        return Ok(WritePlan::respond(""));
    }
    // The route requires only `operator:write`, so write without a caller. Otherwise the realm
    // would also require `node:write`.
    *ops = Ops::new(ops.new_id, None);
    ops.push(&Op::Node(Verb::Delete, Node { name: node.name, ..Node::default() }));
    Ok(WritePlan::Commit(respond_empty))
}

/// Parses `PUT /v1/agent/token/KIND`. Returns the canonical name of the token kind, and the secret.
pub fn parse_token_update(
    kind: &[u8],
    body: &[u8],
    meter: &Meter,
) -> Result<(&'static str, String), ApiError> {
    let object = schema::decode(body, meter)?;
    let kind = match kind {
        b"default" | b"acl_token" => "default",
        b"agent" | b"acl_agent_token" => "agent",
        b"agent_recovery"
        | b"agent_master"
        | b"acl_agent_master_token"
        | b"replication"
        | b"acl_replication_token" => "unused",
        other => {
            return Err(ApiError::new(
                404,
                format!("Token {:?} is unknown", String::from_utf8_lossy(other)),
            ));
        }
    };
    Ok((kind, schema::text(&object, "Token").map_err(decode_error)?.into()))
}

/// Sets the default token. The other token kinds are accepted and ignored, because a server does
/// not need them.
pub fn set_token(request: &Request, context: &Context<'_>, _: &mut Reply) -> ReadResult {
    if context.config.acl_mode == AclMode::Off {
        return Err(ApiError::new(401, "ACL support disabled"));
    }
    if let ("default", secret) = parse_token_update(request.key(), &request.body, context.meter)? {
        context.config.secrets.default.set(&secret);
    }
    Ok(Progress::Done)
}
