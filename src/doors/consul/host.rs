//! Maps clients to catalog nodes. Consul runs an agent on every host; here each server acts as the agent of the client's host.
//! Loopback and the server's own address map to the server's node. Any other address maps to the node with that address, which is
//! created on demand. A host that does run an agent names its node in each request.

use std::net::IpAddr;

use quorate_base::sum::{hash64, hash128};
use quorate_base::{ClusterId, NodeId};
use quorate_door::{Standing, secret};
use quorate_realms::Member;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Coordinate, Node, Service};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::{HOST, SERVERS, State, uuid};
use serde_json::{Map, Value};

use crate::config::{Guard, VERSION};
use crate::context::Context;
use crate::definitions::Registrant;
use crate::ops::Ops;
use crate::refusal::Refused;
use crate::request::{Request, Via};

/// A server's coordinate until a client updates it.
pub const ORIGIN: &str =
    r#""Segment":"","Coord":{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}"#;

/// The output of `serfHealth` for a reachable host.
pub const ALIVE: &str = "Agent alive and reachable";

/// The catalog node of a client's host.
pub struct Host {
    pub name: String,
    pub address: String,
    /// The body of its node's record, if that has to be created.
    new: Option<String>,
    /// This server runs on the host.
    pub is_here: bool,
}

/// The name of the node that all clients share with `--consul-hosts one`.
const ALL_HOSTS: &str = "hosts";

/// Clients can register any number of instances of the servers' service. A search among them ends after this many.
const SERVERS_MAX: usize = 256;

impl Host {
    fn of(node: Node<'_>) -> Host {
        Host { name: node.name.into(), address: node.address.into(), new: None, is_here: false }
    }

    /// Registers the host if it has no node yet. From then on the servers probe whether it is reachable.
    pub fn register(&self, ops: &mut Ops) {
        if let Some(body) = &self.new {
            let node = Node { name: &self.name, address: &self.address, body, ..Node::default() };
            let output = "This host has not answered a server yet, which may not be able to reach it: it counts as alive";
            ops.push(&Op::Host(node, alive(output, r#""Kind":"host""#)));
        }
    }
}

impl Context<'_> {
    /// Whether the caller has a credential that lets it control this server: the admin token, or an ACL token with `agent:write`.
    pub fn is_operator(&self, request: &Request) -> bool {
        let is_admin =
            |token: &str| !token.is_empty() && secret::matches(&self.config.secrets.admin.get(), token);
        is_admin(&request.admin_token)
            || match self.config.guard {
                Guard::Off => is_admin(&request.token),
                _ => {
                    request.via != Via::Check
                        && self.rights.allows(On::Agent, Access::ToWrite, self.own_name().as_bytes())
                }
            }
    }

    /// Describes the caller for the checks that it registers.
    pub fn registrant(&self, request: &Request) -> Registrant {
        // The address only says which host the caller means by `localhost`. A proxy gives remote callers the same address.
        let is_here = request.via == Via::Direct && self.is_own(request.from());
        let is_open = self.config.guard == Guard::Off && self.config.loopback_checks;
        Registrant {
            is_local: is_here && (is_open || self.is_operator(request)),
            client: self.by.map(|by| hash64(&by.token)),
        }
    }

    fn is_own(&self, from: IpAddr) -> bool {
        let from = from.to_canonical();
        from.is_loopback() || from.to_string() == self.own_address() || self.config.address == Some(from)
    }

    pub fn datacenter(&self) -> &str {
        &self.config.datacenters.own
    }

    /// Whether this server has a loopback address, which means that all servers share one host.
    pub fn is_on_loopback(&self) -> bool {
        self.own_address().parse::<IpAddr>().is_ok_and(|own| own.is_loopback())
    }

    pub fn host(&self, request: &Request, state: &State) -> Host {
        match &request.via {
            // Only the agent's heartbeat creates its node, because that needs the permission to do so.
            Via::Agent(name) => Host::of(state.node(name).unwrap_or(Node { name, ..Node::default() })),
            _ => {
                let host = self.host_at(request.from(), state);
                Host { is_here: host.is_here && request.via == Via::Direct, ..host }
            }
        }
    }

    fn host_at(&self, from: IpAddr, state: &State) -> Host {
        if self.is_own(from) {
            return Host { name: self.own_name(), address: self.own_address(), new: None, is_here: true };
        }
        let address = from.to_canonical().to_string();
        let (found, name) = match self.config.hosts_are_one {
            true => (state.node(ALL_HOSTS), ALL_HOSTS.into()),
            false => (state.node_at(&address), format!("ip-{}", address.replace(['.', ':'], "-"))),
        };
        let body = || format!(r#""Datacenter":"{}","TaggedAddresses":null,"Meta":null"#, self.datacenter());
        found.map_or_else(|| Host { name, address, new: Some(body()), is_here: false }, Host::of)
    }

    /// The host that an agent request applies to: the one in `node=NAME`, or else the client's.
    pub fn agent(&self, request: &Request, state: &State) -> Result<Host, Refused> {
        let own = self.host(request, state);
        let Some(name) = request.param("node").filter(|name| !name.eq_ignore_ascii_case(&own.name)) else {
            return Ok(own);
        };
        let node = state.node(&name);
        node.map(Host::of)
            .ok_or_else(|| Refused::new(404, format!("there is no node with the name {name:?}")))
    }

    /// The node of a member, once it has registered.
    pub fn node_of<'s>(&self, member: NodeId, state: &'s State) -> Option<Node<'s>> {
        let id = id_of(self.standing.cluster, member);
        let with_own_id =
            || state.instances(SERVERS).take(SERVERS_MAX).find(|(_, service)| service.body.contains(&id));
        state.node_by_id(&id).or_else(|| Some(with_own_id()?.0))
    }

    pub fn own_name(&self) -> String {
        self.config.name.clone().unwrap_or_else(|| usual_name(self.standing.me))
    }

    fn own_address(&self) -> String {
        let me = self.standing.members.iter().find(|member| member.node == self.standing.me);
        me.map_or("127.0.0.1".into(), |me| place(&me.address).0)
    }
}

pub fn usual_name(node: NodeId) -> String {
    format!("node-{node}")
}

/// A member's id. It is also the id of its node, unless another is configured. It depends only on the cluster's id and the member's number.
pub fn id_of(cluster: ClusterId, node: NodeId) -> String {
    uuid(&hash128(format!("{cluster:?} {node}").as_bytes()).to_be_bytes())
}

/// A member's address in responses. A single node may have none; it reports Consul's default, because clients wait for an
/// address.
pub fn display_address(member: &Member) -> &str {
    if member.address.is_empty() { "127.0.0.1:8300" } else { &member.address }
}

/// Splits a member's address into host and port. A single node's address may be empty.
pub fn place(address: &str) -> (String, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.trim_matches(['[', ']']);
    (if host.is_empty() { "127.0.0.1" } else { host }.into(), port.parse().unwrap_or(0))
}

/// The `serfHealth` check, which reports whether a host is reachable.
pub fn alive<'a>(output: &'a str, probe: &'a str) -> Check<'a> {
    let body = r#""Name":"Serf Health Status","Notes":"","Type":"","Interval":"","Timeout":"","ExposedPort":0,"Definition":{}"#;
    Check { id: HOST, status: "passing", output, probe, body, ..Check::default() }
}

/// Marks the `serfHealth` check of a server that has left on request.
const LEFT: &str = r#""Notes":"its server has left""#;

/// Records that this server is leaving on request, so that it is not reported as failed.
pub fn record_leave(name: &str, ops: &mut Ops) {
    let alive = alive(ALIVE, r#""Kind":"host","Local":true"#);
    let body = alive.body.replacen(r#""Notes":"""#, LEFT, 1);
    ops.push(&Op::Check(Verb::Set, name, Check { body: &body, ..alive }));
}

pub fn has_left(state: &State, name: &str) -> bool {
    state.check(name, HOST).is_some_and(|check| check.body.contains(LEFT))
}

/// The body of the node of a server or an agent.
pub fn node_body(datacenter: &str, address: &str, meta: &Map<String, Value>) -> String {
    let (mut meta, address) = (meta.clone(), Value::from(address));
    meta.insert("consul-network-segment".into(), "".into());
    format!(
        r#""Datacenter":"{datacenter}","TaggedAddresses":{{"lan":{address},"wan":{address}}},"Meta":{}"#,
        Value::from(meta)
    )
}

/// Calls `f` with the record that this server's node should have.
pub fn with_own_node<T>(context: &Context<'_>, f: impl FnOnce(Node<'_>) -> T) -> T {
    let Context { config, standing, .. } = context;
    let id = config.node_id.clone().unwrap_or_else(|| id_of(standing.cluster, standing.me));
    let (name, address) = (context.own_name(), context.own_address());
    let body = node_body(context.datacenter(), &address, &config.node_meta);
    f(Node { name: &name, id: &id, address: &address, body: &body, ..Node::default() })
}

/// Registers this server in the catalog: its node, its `serfHealth` check and the `consul` service.
pub fn register(context: &Context<'_>, ops: &mut Ops) {
    let Standing { cluster, me, members, .. } = context.standing;
    let name = context.own_name();
    let member = members.iter().find(|member| member.node == *me);
    let (_, port) = place(member.map_or("", |member| &member.address));
    with_own_node(context, |node| ops.push(&Op::Node(Verb::Set, node)));
    ops.push(&Op::Check(Verb::Set, &name, alive(ALIVE, r#""Kind":"host","Local":true"#)));
    // See `Context::node_of`.
    let member = context
        .config
        .node_id
        .as_ref()
        .map(|_| format!(r#""member":"{}","#, id_of(*cluster, *me)))
        .unwrap_or_default();
    let body = format!(
        r#""Address":"","Meta":{{{member}"raft_version":"3","version":"{VERSION}"}},"Port":{port},"Weights":{{"Passing":1,"Warning":1}},"EnableTagOverride":false,"Proxy":{{"Mode":"","MeshGateway":{{}},"Expose":{{}}}},"Connect":{{}},"PeerName":"""#
    );
    ops.push(&Op::Locate(Coordinate { node: &name, body: ORIGIN, ..Coordinate::default() }));
    let service = Service { id: SERVERS, name: SERVERS, tags: "[]", body: &body, ..Service::default() };
    ops.push(&Op::Service(Verb::Set, &name, service));
    ops.push(&Op::Lives(&name));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn addresses_map_to_distinct_hosts_unless_configured_as_one() {
        let (standing, state) = (Standing { me: NodeId(1), ..Standing::default() }, State::default());
        let name = |config: &Config, from: &str| {
            Context::new(config, &standing).host_at(from.parse().unwrap(), &state).name
        };
        let each = Config { address: Some("10.0.0.1".parse().unwrap()), ..Config::default() };
        let one = Config { hosts_are_one: true, ..each.clone() };
        for (from, apart, together) in [
            ("127.0.0.1", "node-1", "node-1"),
            ("::ffff:127.0.0.1", "node-1", "node-1"),
            ("10.0.0.1", "node-1", "node-1"),
            ("10.0.0.7", "ip-10-0-0-7", "hosts"),
            ("fd00::7", "ip-fd00--7", "hosts"),
        ] {
            assert_eq!((&name(&each, from)[..], &name(&one, from)[..]), (apart, together), "{from}");
        }
    }
}
