//! The machine ids and network addresses of nodes, clients and strangers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::NodeId;

/// The machine of guest number `at`.
pub fn guest(at: usize) -> NodeId {
    NodeId(GUESTS + at as u8)
}

/// The inverse of `guest`.
pub fn as_guest(node: NodeId) -> Option<usize> {
    node.0.checked_sub(GUESTS).map(usize::from)
}

const GUESTS: u8 = 200;

/// The machine of caller number `at`. Native clients come first. ZooKeeper clients start at `KEEPERS`, etcd clients at `ETCDS`,
/// and Consul clients at `CONSULS`.
pub fn caller(at: usize) -> NodeId {
    NodeId(CALLERS + at as u8)
}

/// The inverse of `caller`.
pub fn as_caller(node: NodeId) -> Option<usize> {
    node.0.checked_sub(CALLERS).filter(|_| node.0 < GUESTS).map(usize::from)
}

const CALLERS: u8 = 150;
pub const KEEPERS: usize = 8;
pub const ETCDS: usize = 16;
pub const CONSULS: usize = 24;
/// The one client of Consul's DNS door.
pub const RESOLVER: usize = 48;

/// The machine of stranger number `at`.
pub fn stranger(at: usize) -> NodeId {
    NodeId(STRANGERS + at as u8)
}

/// The inverse of `stranger`.
pub fn as_stranger(node: NodeId) -> Option<usize> {
    node.0.checked_sub(STRANGERS).filter(|_| node.0 < CALLERS).map(usize::from)
}

const STRANGERS: u8 = 140;

/// Where a node listens.
pub fn address(node: NodeId) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, node.0)), 7400)
}

pub fn node_at(address: SocketAddr) -> Option<NodeId> {
    match address.ip() {
        IpAddr::V4(ip) if ip.octets()[..3] == [10, 0, 0] => Some(NodeId(ip.octets()[3])),
        _ => None,
    }
}
