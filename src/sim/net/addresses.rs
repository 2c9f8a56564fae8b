//! Which machine is whose, and where it is found.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::NodeId;

/// The machine of a client, which is no node.
pub fn guest(at: usize) -> NodeId {
    NodeId(GUESTS + at as u8)
}

/// Which client a machine is, if it is one's.
pub fn as_guest(node: NodeId) -> Option<usize> {
    node.0.checked_sub(GUESTS).map(usize::from)
}

const GUESTS: u8 = 200;

/// The machine of a client of the native door; from `KEEPERS` on of one that comes by the ZooKeeper door, from `ETCDS` on by
/// the etcd door, from `CONSULS` on by the Consul door.
pub fn caller(at: usize) -> NodeId {
    NodeId(CALLERS + at as u8)
}

/// Which of those a machine is, if it is one's.
pub fn as_caller(node: NodeId) -> Option<usize> {
    node.0.checked_sub(CALLERS).filter(|_| node.0 < GUESTS).map(usize::from)
}

const CALLERS: u8 = 150;
pub const KEEPERS: usize = 8;
pub const ETCDS: usize = 16;
pub const CONSULS: usize = 24;

/// The machine of somebody who is neither.
pub fn stranger(at: usize) -> NodeId {
    NodeId(STRANGERS + at as u8)
}

/// Which of those a machine is, if it is one's.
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
