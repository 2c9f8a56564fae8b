//! `/v1/operator/`: the Raft configuration, autopilot and the keyring.

use quorate_api::Member;
use quorate_base::{ChangeOutcome, MemberChange, NodeId};
use serde_json::Map;

use crate::door::config::VERSION;
use crate::door::error::LEADERSHIP_LOST;
use crate::door::host::{display_address, member_uuid};
use crate::door::prelude::*;
use crate::realm::SERF_CHECK_ID;
use crate::realm::records::{AutopilotConfig, CRITICAL};

struct Server<'a> {
    id: String,
    name: String,
    member: &'a Member,
    is_leader: bool,
    is_reachable: bool,
}

fn list_servers<'a>(
    context: &Context<'a>,
    state: Reader<'_>,
) -> Result<Vec<Server<'a>>, ReadError> {
    let cluster_view = context.cluster_view;
    let describe_member = |member: &'a Member| {
        let id = member_uuid(cluster_view.cluster, member.node);
        let name = context.member_name(member.node, state)?;
        let is_reachable =
            state.check_head(&name, SERF_CHECK_ID).is_none_or(|check| check.status != CRITICAL);
        Ok(Server {
            id,
            name,
            member,
            is_leader: cluster_view.leader == Some(member.node),
            is_reachable,
        })
    };
    cluster_view.members.iter().map(describe_member).collect()
}

/// Returns the Raft configuration. `LastIndex` is always 0, because the door does not know the
/// length of each server's log.
pub fn configuration(
    _: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let mut root = ObjectWriter::begin(&mut reply.body);
    put_list(root.field("Servers"), list_servers(context, state)?, |out, server| {
        let mut object = ObjectWriter::begin(out);
        object.text("ID", &server.id);
        object.text("Node", &server.name);
        object.text("Address", display_address(server.member));
        object.bool("Leader", server.is_leader);
        object.text("ProtocolVersion", "3");
        object.bool("Voter", server.member.is_voter);
        object.number("LastIndex", 0);
        object.end();
    });
    root.number("Index", 0);
    root.end();
    Ok(Progress::Done)
}

/// Returns whether the cluster is healthy, and how many more voters may fail.
fn cluster_health(servers: &[Server<'_>]) -> (bool, u64) {
    let voter_count = servers.iter().filter(|server| server.member.is_voter).count();
    let reachable_count =
        servers.iter().filter(|server| server.member.is_voter && server.is_reachable).count();
    let is_healthy = servers.iter().all(|server| server.is_reachable)
        && servers.iter().any(|server| server.is_leader);
    (is_healthy, reachable_count.saturating_sub(voter_count / 2 + 1) as u64)
}

fn put_server(object: &mut ObjectWriter<'_>, server: &Server<'_>, status_field: &str) {
    object.text("ID", &server.id);
    object.text("Name", &server.name);
    object.text("Address", display_address(server.member));
    object.text(status_field, if server.is_reachable { "alive" } else { "failed" });
    object.text("Version", VERSION);
    object.text("LastContact", "0s");
    object.number("LastTerm", 0);
    object.number("LastIndex", 0);
    object.bool("Healthy", server.is_reachable);
    object.text("StableSince", "0001-01-01T00:00:00Z");
}

pub fn server_health(
    _: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let servers = list_servers(context, state)?;
    let (is_healthy, failure_tolerance) = cluster_health(&servers);
    if !is_healthy {
        reply.status = 429;
    }
    let mut object = ObjectWriter::begin(&mut reply.body);
    object.bool("Healthy", is_healthy);
    object.number("FailureTolerance", failure_tolerance);
    put_list(object.field("Servers"), &servers, |out, server| {
        let mut object = ObjectWriter::begin(out);
        put_server(&mut object, server, "SerfStatus");
        object.bool("Leader", server.is_leader);
        object.bool("Voter", server.member.is_voter);
        object.end();
    });
    object.end();
    Ok(Progress::Done)
}

pub fn autopilot_state(
    _: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let servers = list_servers(context, state)?;
    let (is_healthy, failure_tolerance) = cluster_health(&servers);
    let mut object = ObjectWriter::begin(&mut reply.body);
    object.bool("Healthy", is_healthy);
    object.number("FailureTolerance", failure_tolerance);
    object.number("OptimisticFailureTolerance", failure_tolerance);

    let mut by_id = ObjectWriter::begin(object.field("Servers"));
    for server in &servers {
        let kind = if server.member.is_voter { "voter" } else { "non-voter" };
        let mut entry = ObjectWriter::begin(by_id.field(&server.id));
        put_server(&mut entry, server, "NodeStatus");
        entry.bool("ReadReplica", false);
        entry.text("Status", if server.is_leader { "leader" } else { kind });
        entry.raw("Meta", r#"{"consul-network-segment":""}"#);
        entry.text("NodeType", kind);
        entry.end();
    }
    by_id.end();

    object.text(
        "Leader",
        servers.iter().find(|server| server.is_leader).map_or("", |leader| &leader.id),
    );
    let voters = servers.iter().filter(|server| server.member.is_voter);
    put_list(object.field("Voters"), voters, |out, voter| put_text(out, &voter.id));
    object.end();
    Ok(Progress::Done)
}

/// Returns the autopilot configuration. The configuration is stored but has no effect.
pub fn autopilot(_: &Request, _: &Context<'_>, state: Reader<'_>, reply: &mut Reply) -> ReadResult {
    let default_body = schema::normalize(schema::AUTOPILOT, &Map::new()).unwrap_or_default();
    let config = state.autopilot_config().unwrap_or(AutopilotConfig {
        create: 1,
        modify: 1,
        body: &default_body,
    });
    let mut object = ObjectWriter::begin(&mut reply.body);
    object.raw_fields(config.body);
    object.end_with_indexes(config.create, config.modify);
    Ok(Progress::Done)
}

pub fn set_autopilot(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let parse_error =
        |error: String| bad_request(format!("Error parsing autopilot config: {error}"));
    let object = decode(&request.body, context.meter)?;
    let body = schema::normalize(schema::AUTOPILOT, &object).map_err(parse_error)?;
    let cas = request.number_param("cas").map_err(|error| parse_error(error.text.into_owned()))?;
    let verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    let config =
        AutopilotConfig { modify: cas.unwrap_or(0), body: &body, ..AutopilotConfig::default() };
    ops.push(&Op::Autopilot(verb, config));
    Ok(WritePlan::Commit(respond_cas))
}

fn respond_cas(_: &Request, result: &ApplyResult<'_>, reply: &mut Reply) -> Result<(), ApiError> {
    result.check("")?;
    reply.put_bool(result.succeeded);
    Ok(())
}

pub fn keyring(_: &Request, context: &Context<'_>, state: Reader<'_>, _: &mut Reply) -> ReadResult {
    let servers = list_servers(context, state)?;
    let mut text = format!(
        "{} errors occurred:\n\t* {} (LAN) error: ",
        servers.len() + 1,
        context.datacenter()
    );
    text += &format!("{0}/{0} nodes reported failure\n", servers.len());
    for server in &servers {
        text += &format!("\t* {}: Keyring is empty (encryption not enabled)\n", server.name);
    }
    Err(server_error(text + "\n"))
}

/// Finds the member whose id or address is `value`. `kind` is `"id"` or `"address"`.
fn find_member(context: &Context<'_>, kind: &str, value: &str) -> Result<NodeId, ApiError> {
    let cluster_view = context.cluster_view;
    let is_match = |member: &&Member| match kind {
        "id" => member_uuid(cluster_view.cluster, member.node) == value,
        _ => display_address(member) == value,
    };
    let node = cluster_view.members.iter().find(is_match).map(|member| member.node);
    node.ok_or_else(|| {
        server_error(format!("{kind} {value:?} was not found in the Raft configuration"))
    })
}

pub fn remove_peer(request: &Request, context: &Context<'_>) -> Result<MemberChange, ApiError> {
    let node = match (request.param("id"), request.param("address")) {
        (Some(id), None) => find_member(context, "id", &id)?,
        (None, Some(address)) => find_member(context, "address", &address)?,
        (None, None) => {
            let text = "Must specify either ?id with the server's ID or ?address with IP:port of \
                peer to remove";
            return Err(bad_request(text));
        }
        _ => return Err(bad_request("Must specify only one of ?id or ?address")),
    };
    Ok(MemberChange::Remove { node })
}

/// Transfers leadership to the server in `?id`. Without that parameter, any other voter is chosen.
pub fn transfer_leader(request: &Request, context: &Context<'_>) -> Result<MemberChange, ApiError> {
    let cluster_view = context.cluster_view;
    let node = match request.non_empty_param("id") {
        Some(id) => find_member(context, "id", &id)?,
        None => {
            let is_candidate =
                |member: &&Member| member.is_voter && Some(member.node) != cluster_view.leader;
            let no_peer_error = || server_error("cannot find peer");
            cluster_view.members.iter().find(is_candidate).ok_or_else(no_peer_error)?.node
        }
    };
    Ok(MemberChange::TransferLeadership { node })
}

/// Turns the outcome of a membership change into a response.
pub fn respond_member_change(
    request: &Request,
    outcome: ChangeOutcome,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    let error = match outcome {
        ChangeOutcome::Done if request.route.method == "POST" => {
            reply.body.extend_from_slice(br#"{"Success":true}"#);
            return Ok(());
        }
        ChangeOutcome::Done => return Ok(()),
        ChangeOutcome::Unknown => LEADERSHIP_LOST,
        ChangeOutcome::MemberNotFound => "there is no such server",
        ChangeOutcome::CannotLead => "the server cannot lead: it has no vote, or its log is behind",
        ChangeOutcome::NotStarted => "too few reachable servers would remain",
        _ => "this membership change is not possible now; see `quorate member list`",
    };
    Err(server_error(error))
}
