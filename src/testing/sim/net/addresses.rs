//! The machine ids and network addresses of nodes, clients and outsiders (unauthenticated peers).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

use quorate_base::NodeId;

/// The machine id of session client `index`.
pub fn session_client_id(index: usize) -> NodeId {
    NodeId(SESSION_CLIENT_BASE + index as u8)
}

/// The inverse of `session_client_id`.
pub fn as_session_client(node: NodeId) -> Option<usize> {
    node.0.checked_sub(SESSION_CLIENT_BASE).map(usize::from)
}

const SESSION_CLIENT_BASE: u8 = 200;

/// The machine id of caller `index`. A caller is a simulated client of a door. The indexes of
/// native clients start at 0, those of ZooKeeper clients at `FIRST_ZK_CLIENT`, those of etcd
/// clients at `FIRST_ETCD_CLIENT`, and those of Consul clients at `FIRST_CONSUL_CLIENT`.
pub fn caller_id(index: usize) -> NodeId {
    NodeId(CALLER_BASE + index as u8)
}

/// The inverse of `caller_id`.
pub fn as_caller(node: NodeId) -> Option<usize> {
    node.0.checked_sub(CALLER_BASE).filter(|_| node.0 < SESSION_CLIENT_BASE).map(usize::from)
}

const CALLER_BASE: u8 = 150;
/// The caller indexes of the clients of a user's state machine. No native client has one of them.
pub const STATE_MACHINE_CLIENTS: Range<usize> = 4..7;
pub const FIRST_ZK_CLIENT: usize = 8;
pub const FIRST_ETCD_CLIENT: usize = 16;
pub const FIRST_CONSUL_CLIENT: usize = 24;
/// The caller index of the only DNS client.
pub const DNS_CLIENT: usize = 48;

/// The machine id of outsider `index`.
pub fn outsider_id(index: usize) -> NodeId {
    NodeId(OUTSIDER_BASE + index as u8)
}

/// The inverse of `outsider_id`.
pub fn as_outsider(node: NodeId) -> Option<usize> {
    node.0.checked_sub(OUTSIDER_BASE).filter(|_| node.0 < CALLER_BASE).map(usize::from)
}

const OUTSIDER_BASE: u8 = 140;

/// The node's listen address.
pub fn address(node: NodeId) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, node.0)), 7400)
}

pub fn node_at(address: SocketAddr) -> Option<NodeId> {
    match address.ip() {
        IpAddr::V4(ip) if ip.octets()[..3] == [10, 0, 0] => Some(NodeId(ip.octets()[3])),
        _ => None,
    }
}
