//! Maps clients to catalog nodes. Consul runs an agent on every host; here each server acts as the agent of the client's host.
//! Loopback and the server's own address map to the server's node. Any other address maps to the node with that address, which is
//! created on demand.

use std::net::IpAddr;

use quorate_base::sum::hash128;
use quorate_base::{ClusterId, NodeId};
use quorate_door::Standing;
use quorate_realms::Member;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Check, Coordinate, Node, Service};
use quorate_realms::catalog::{HOST, SERVERS, State, uuid};

use crate::config::{DATACENTER, VERSION};
use crate::context::Context;
use crate::ops::Ops;
use crate::refusal::Refused;
use crate::request::Request;

/// A server's coordinate until a client updates it.
pub const ORIGIN: &str =
    r#""Segment":"","Coord":{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}"#;

/// The output of `serfHealth` for a reachable host.
pub const ALIVE: &str = "Agent alive and reachable";

/// The catalog node of a client's host.
pub struct Host {
    pub name: String,
    pub address: String,
    is_new: bool,
    /// This server runs on the host.
    pub is_here: bool,
}

/// The name of the node that all clients share with `--consul-hosts one`.
const ALL_HOSTS: &str = "hosts";

const BODY: &str = r#""Datacenter":"dc1","TaggedAddresses":null,"Meta":null"#;

impl Host {
    /// Registers the host if it has no node yet. From then on the servers probe whether it is reachable.
    pub fn register(&self, ops: &mut Ops) {
        if self.is_new {
            let node = Node { name: &self.name, address: &self.address, body: BODY, ..Node::default() };
            let output = "This host has not answered a server yet, which may not be able to reach it: it counts as alive";
            ops.push(&Op::Host(node, alive(output, r#""Kind":"host""#)));
        }
    }
}

impl Context<'_> {
    /// Whether the address belongs to this server's host.
    pub fn is_here(&self, from: IpAddr) -> bool {
        let from = from.to_canonical();
        from.is_loopback() || from.to_string() == self.own_address() || self.config.address == Some(from)
    }

    /// Whether this server has a loopback address, which means that all servers share one host.
    pub fn is_on_loopback(&self) -> bool {
        self.own_address().parse::<IpAddr>().is_ok_and(|own| own.is_loopback())
    }

    pub fn host(&self, from: IpAddr, state: &State) -> Host {
        let (address, own) = (from.to_canonical().to_string(), self.own_address());
        if self.is_here(from) {
            return Host { name: self.own_name(), address: own, is_new: false, is_here: true };
        }
        let (found, new) = match self.config.hosts_are_one {
            true => (state.node(ALL_HOSTS), ALL_HOSTS.into()),
            false => (state.node_at(&address), format!("ip-{}", address.replace(['.', ':'], "-"))),
        };
        match found {
            Some(node) => {
                let address = node.address.into();
                Host { name: node.name.into(), address, is_new: false, is_here: false }
            }
            None => Host { name: new, address, is_new: true, is_here: false },
        }
    }

    /// The host that an agent request applies to: the one in `node=NAME`, or else the client's.
    pub fn agent(&self, request: &Request, state: &State) -> Result<Host, Refused> {
        let own = self.host(request.from(), state);
        let Some(name) = request.param("node").filter(|name| !name.eq_ignore_ascii_case(&own.name)) else {
            return Ok(own);
        };
        let node = state.node(&name);
        let node =
            node.ok_or_else(|| Refused::new(404, format!("there is no node with the name {name:?}")))?;
        Ok(Host { name: node.name.into(), address: node.address.into(), is_new: false, is_here: false })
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

/// A member's node id in the catalog. It depends only on the cluster's id and the member's number.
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
fn alive<'a>(output: &'a str, probe: &'a str) -> Check<'a> {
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

/// Registers this server in the catalog: its node, its `serfHealth` check and the `consul` service.
pub fn register(context: &Context<'_>, ops: &mut Ops) {
    let Standing { cluster, me, members, .. } = context.standing;
    let (name, id) = (context.own_name(), id_of(*cluster, *me));
    let member = members.iter().find(|member| member.node == *me);
    let (address, port) = place(member.map_or("", |member| &member.address));
    let body = format!(
        r#""Datacenter":"{DATACENTER}","TaggedAddresses":{{"lan":"{address}","wan":"{address}"}},"Meta":{{"consul-network-segment":""}}"#
    );
    ops.push(&Op::Node(
        Verb::Set,
        Node { name: &name, id: &id, address: &address, body: &body, ..Node::default() },
    ));
    ops.push(&Op::Check(Verb::Set, &name, alive(ALIVE, r#""Kind":"host","Local":true"#)));
    let body = format!(
        r#""Address":"","Meta":{{"raft_version":"3","version":"{VERSION}"}},"Port":{port},"Weights":{{"Passing":1,"Warning":1}},"EnableTagOverride":false,"Proxy":{{"Mode":"","MeshGateway":{{}},"Expose":{{}}}},"Connect":{{}},"PeerName":"""#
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
            Context::new(config, &standing).host(from.parse().unwrap(), &state).name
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
