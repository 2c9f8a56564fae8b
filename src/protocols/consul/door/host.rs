//! Maps clients to catalog nodes. Consul runs an agent on every host; here each server acts as the
//! agent of the client's host. Loopback and the server's own address map to the server's node. Any
//! other address maps to the node with that address, which is created on demand. A host that does
//! run an agent sends its node name with each request.

use std::net::IpAddr;

use quorate_api::Member;
use quorate_api::door::{ClusterView, secret};
use quorate_base::checksum::{hash64, hash128};
use quorate_base::{ClusterId, NodeId};
use quorate_tables::access::{Cursor, ReadError};
use serde_json::Value;

use crate::door::config::{AclMode, VERSION};
use crate::door::context::Context;
use crate::door::definitions::Registrant;
use crate::door::error::ApiError;
use crate::door::json::JsonObject;
use crate::door::ops::Ops;
use crate::door::request::{Request, Via};
use crate::realm::ops::{Op, Verb};
use crate::realm::records::{Check, Coordinate, Node, Service};
use crate::realm::rules::{Access, Resource};
use crate::realm::{Reader, SERF_CHECK_ID, SERVER_SERVICE, format_uuid};

/// The network coordinate that a server has until a client updates it.
pub const DEFAULT_COORDINATE: &str =
    r#""Segment":"","Coord":{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}"#;

/// The output of `serfHealth` for a reachable host.
pub const ALIVE_OUTPUT: &str = "Agent alive and reachable";

/// The catalog node of a client's host.
pub struct Host {
    pub name: String,
    pub address: String,
    /// The JSON fields for the host's node record if the node must still be created, and `None` if
    /// it exists.
    new_node_body: Option<String>,
    /// Whether this server runs on the host.
    pub is_local: bool,
}

/// The name of the node that all clients share with `--consul-hosts one`.
const SHARED_NODE_NAME: &str = "hosts";

impl Host {
    fn from_node(node: Node<'_>) -> Host {
        Host {
            name: node.name.into(),
            address: node.address.into(),
            new_node_body: None,
            is_local: false,
        }
    }

    /// Registers the host if it has no node yet. The servers then probe the host to see whether it
    /// is reachable.
    pub fn register(&self, ops: &mut Ops) {
        if let Some(body) = &self.new_node_body {
            let node = Node { name: &self.name, address: &self.address, body, ..Node::default() };
            let output = "This host has not responded to a server yet, which may not be able to \
                reach it: it counts as alive";
            ops.push(&Op::RegisterHost(node, serf_health_check(output, r#""Kind":"host""#)));
        }
    }
}

impl Context<'_> {
    /// Whether the caller may control this server. An operator has the admin token, or an ACL token
    /// with `agent:write`.
    pub fn is_operator(&self, request: &Request) -> bool {
        let is_admin = |token: &str| {
            !token.is_empty() && secret::matches(&self.config.secrets.admin.get(), token)
        };
        is_admin(&request.admin_token)
            || match self.config.acl_mode {
                AclMode::Off => is_admin(&request.token),
                _ => {
                    request.via != Via::Check
                        && self.authorizer.allows(
                            Resource::Agent,
                            Access::ToWrite,
                            self.local_name().as_bytes(),
                        )
                }
            }
    }

    /// Returns the caller's identity and privileges, which are stored with the health checks that
    /// the caller registers.
    pub fn registrant(&self, request: &Request) -> Registrant {
        // A local address grants no privilege by itself, because a proxy on this host gives remote
        // callers the same address. The address only shows that `localhost`, in the caller's
        // checks, refers to this host.
        let is_local = request.via == Via::Direct && self.is_local_ip(request.client_ip());
        let allows_loopback = self.config.acl_mode == AclMode::Off && self.config.loopback_checks;
        Registrant {
            is_local: is_local && (allows_loopback || self.is_operator(request)),
            client: self.caller.map(|caller| hash64(&caller.token)),
        }
    }

    fn is_local_ip(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        ip.is_loopback()
            || ip.to_string() == self.local_address()
            || self.config.address == Some(ip)
    }

    pub fn datacenter(&self) -> &str {
        &self.config.datacenters.local_name
    }

    /// Whether this server's peer address is a loopback address, which implies that all servers run
    /// on one host.
    pub fn is_on_loopback(&self) -> bool {
        self.local_address().parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    pub fn host(&self, request: &Request, state: Reader<'_>) -> Host {
        match &request.via {
            // Do not create the node here. Only the agent's heartbeat creates it, after checking
            // for `node:write`.
            Via::Agent(name) => {
                Host::from_node(state.node(name).unwrap_or(Node { name, ..Node::default() }))
            }
            _ => {
                let host = self.host_for_ip(request.client_ip(), state);
                Host { is_local: host.is_local && request.via == Via::Direct, ..host }
            }
        }
    }

    fn host_for_ip(&self, ip: IpAddr, state: Reader<'_>) -> Host {
        if self.is_local_ip(ip) {
            let name = self.local_name();
            let address = self.local_address();
            return Host { name, address, new_node_body: None, is_local: true };
        }
        let address = ip.to_canonical().to_string();
        let (existing_node, name) = match self.config.single_host_node {
            true => (state.node(SHARED_NODE_NAME), SHARED_NODE_NAME.into()),
            false => (
                state.node_by_address(&address),
                format!("ip-{}", address.replace(['.', ':'], "-")),
            ),
        };
        let body = || {
            format!(r#""Datacenter":"{}","TaggedAddresses":null,"Meta":null"#, self.datacenter())
        };
        existing_node.map_or_else(
            || Host { name, address, new_node_body: Some(body()), is_local: false },
            Host::from_node,
        )
    }

    /// The host that an agent request applies to: the node in `?node`, or the client's host by
    /// default.
    pub fn agent_host(&self, request: &Request, state: Reader<'_>) -> Result<Host, ApiError> {
        let client_host = self.host(request, state);
        let Some(name) =
            request.param("node").filter(|name| !name.eq_ignore_ascii_case(&client_host.name))
        else {
            return Ok(client_host);
        };
        let node = state.node(&name);
        node.map(Host::from_node)
            .ok_or_else(|| ApiError::new(404, format!("there is no node with the name {name:?}")))
    }

    /// Returns the catalog node of a cluster member, or `None` if the member has not registered
    /// yet.
    pub fn member_node<'s>(
        &self,
        member: NodeId,
        state: Reader<'s>,
    ) -> Result<Option<Node<'s>>, ReadError> {
        let id = member_uuid(self.cluster_view.cluster, member);
        if let Some(node) = state.node_by_id(&id) {
            return Ok(Some(node));
        }

        let instance = state
            .instances(SERVER_SERVICE)?
            .find_item(|(_, service)| service.body.contains(&id))?;
        Ok(instance.map(|(node, _)| node))
    }

    /// The name of a member's node, or its default name if the member has not registered yet.
    pub fn member_name(&self, member: NodeId, state: Reader<'_>) -> Result<String, ReadError> {
        let node = self.member_node(member, state)?;
        Ok(node.map_or_else(|| default_node_name(member), |node| node.name.into()))
    }

    pub fn local_name(&self) -> String {
        self.config.name.clone().unwrap_or_else(|| default_node_name(self.cluster_view.node_id))
    }

    fn local_address(&self) -> String {
        self.cluster_view
            .local_member()
            .map_or("127.0.0.1".into(), |member| split_address(&member.address).host)
    }
}

pub fn default_node_name(node: NodeId) -> String {
    format!("node-{node}")
}

/// Derives a member's UUID from the cluster id and the node id. The UUID is also the id of the
/// member's catalog node, unless the configuration sets another id.
pub fn member_uuid(cluster: ClusterId, node: NodeId) -> String {
    format_uuid(&hash128(format!("{cluster:?} {node}").as_bytes()).to_be_bytes())
}

/// Returns the address that responses show for a member. A single-node cluster may have no peer
/// address. Responses then show Consul's default address, because clients wait until the address is
/// not empty.
pub fn display_address(member: &Member) -> &str {
    if member.address.is_empty() { "127.0.0.1:8300" } else { &member.address }
}

pub struct HostPort {
    pub host: String,
    pub port: u16,
}

/// Splits a member's address into host and port. An empty address, which a single-node cluster may
/// have, yields `127.0.0.1` and port 0.
pub fn split_address(address: &str) -> HostPort {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.trim_matches(['[', ']']);
    let host = if host.is_empty() { "127.0.0.1" } else { host };
    HostPort { host: host.into(), port: port.parse().unwrap_or(0) }
}

/// Builds a passing `serfHealth` check, the check that reports whether a host is reachable.
pub fn serf_health_check<'a>(output: &'a str, probe: &'a str) -> Check<'a> {
    let body = concat!(
        r#""Name":"Serf Health Status","Notes":"","Type":"","Interval":"","Timeout":"","#,
        r#""ExposedPort":0,"Definition":{}"#,
    );
    Check { id: SERF_CHECK_ID, status: "passing", output, probe, body, ..Check::default() }
}

/// The JSON field that marks the `serfHealth` check of a server that was shut down through
/// `/v1/agent/leave`.
const LEFT_MARKER: &str = r#""Notes":"its server has left""#;

/// Records that this server is shutting down at a client's request, so that it is not reported as
/// failed.
pub fn record_leave(name: &str, ops: &mut Ops) {
    let check = serf_health_check(ALIVE_OUTPUT, r#""Kind":"host","Local":true"#);
    let body = check.body.replacen(r#""Notes":"""#, LEFT_MARKER, 1);
    ops.push(&Op::Check(Verb::Set, name, Check { body: &body, ..check }));
}

pub fn has_left(state: Reader<'_>, name: &str) -> bool {
    state.check_head(name, SERF_CHECK_ID).is_some_and(|check| check.body.contains(LEFT_MARKER))
}

/// Builds the JSON fields of the node record for a server or an agent.
pub fn node_body(datacenter: &str, address: &str, meta: &JsonObject) -> String {
    let family = if address.contains(':') { "ipv6" } else { "ipv4" };
    let mut meta = meta.clone();
    let address = Value::from(address);
    meta.insert("consul-network-segment".into(), "".into());
    let tagged_addresses = format!(
        r#"{{"lan":{address},"lan_{family}":{address},"wan":{address},"wan_{family}":{address}}}"#
    );
    let meta = Value::from(meta);
    format!(r#""Datacenter":"{datacenter}","TaggedAddresses":{tagged_addresses},"Meta":{meta}"#)
}

/// Calls `f` with the record that this server's node should have.
pub fn with_local_node<T>(context: &Context<'_>, f: impl FnOnce(Node<'_>) -> T) -> T {
    let Context { config, cluster_view, .. } = context;
    let id = config
        .node_id
        .clone()
        .unwrap_or_else(|| member_uuid(cluster_view.cluster, cluster_view.node_id));
    let name = context.local_name();
    let address = context.local_address();
    let body = node_body(context.datacenter(), &address, &config.node_meta);
    f(Node { name: &name, id: &id, address: &address, body: &body, ..Node::default() })
}

/// Registers this server in the catalog: its node, its `serfHealth` check and the `consul` service.
pub fn register(context: &Context<'_>, ops: &mut Ops) {
    let ClusterView { cluster, node_id, .. } = context.cluster_view;
    let name = context.local_name();
    let HostPort { port, .. } =
        split_address(context.cluster_view.local_member().map_or("", |member| &member.address));

    with_local_node(context, |node| ops.push(&Op::Node(Verb::Set, node)));
    ops.push(&Op::Check(
        Verb::Set,
        &name,
        serf_health_check(ALIVE_OUTPUT, r#""Kind":"host","Local":true"#),
    ));

    // If the configuration sets the node's id, store the member's UUID in the service metadata, so
    // that `Context::member_node` can still find the node.
    let member_field = match context.config.node_id {
        Some(_) => format!(r#""member":"{}","#, member_uuid(*cluster, *node_id)),
        None => String::new(),
    };
    let meta = format!(r#"{{{member_field}"raft_version":"3","version":"{VERSION}"}}"#);
    let defaults = concat!(
        r#""Weights":{"Passing":1,"Warning":1},"EnableTagOverride":false,"#,
        r#""Proxy":{"Mode":"","MeshGateway":{},"Expose":{}},"Connect":{},"PeerName":"""#,
    );
    let body = format!(r#""Address":"","Meta":{meta},"Port":{port},{defaults}"#);

    ops.push(&Op::SetCoordinate(Coordinate {
        node: &name,
        body: DEFAULT_COORDINATE,
        ..Coordinate::default()
    }));

    let service = Service {
        id: SERVER_SERVICE,
        name: SERVER_SERVICE,
        tags: "[]",
        body: &body,
        ..Service::default()
    };
    ops.push(&Op::Service(Verb::Set, &name, service));
    ops.push(&Op::ServerAlive(&name));
}

impl Registrant {
    /// Restricts the registrant to a check on `host`. Loopback access requires that the host is
    /// local too.
    pub fn for_host(mut self, host: &Host) -> Registrant {
        self.is_local &= host.is_local;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::door::Config;

    #[test]
    fn addresses_map_to_distinct_hosts_unless_configured_as_one() {
        let cluster_view = ClusterView { node_id: NodeId(1), ..ClusterView::default() };
        let state = crate::realm::State::default();
        let meter = quorate_base::meter::Meter::unlimited();
        let name = |config: &Config, ip: &str| {
            let context = Context::new(config, &cluster_view, &meter);
            context.host_for_ip(ip.parse().unwrap(), state.read(&meter)).name
        };
        let per_host_config =
            Config { address: Some("10.0.0.1".parse().unwrap()), ..Config::default() };
        let shared_config = Config { single_host_node: true, ..per_host_config.clone() };
        for (ip, expected_per_host, expected_shared) in [
            ("127.0.0.1", "node-1", "node-1"),
            ("::ffff:127.0.0.1", "node-1", "node-1"),
            ("10.0.0.1", "node-1", "node-1"),
            ("10.0.0.7", "ip-10-0-0-7", "hosts"),
            ("fd00::7", "ip-fd00--7", "hosts"),
        ] {
            assert_eq!(
                (&name(&per_host_config, ip)[..], &name(&shared_config, ip)[..]),
                (expected_per_host, expected_shared),
                "{ip}"
            );
        }
    }
}
