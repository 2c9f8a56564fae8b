//! What this node says about itself in a hello, and what it expects a caller to say about it.

use std::net::{Ipv4Addr, SocketAddr};

use quorate_base::{ClusterId, Index, MemberId, NodeId};
use quorate_replica::{Hello, PeerState};

/// Each hello of one boot gets a higher connection number, so that a peer can recognise a stale
/// connection.
#[derive(Debug)]
pub struct LocalNode {
    member_id: MemberId,
    cluster: ClusterId,
    peer_state: PeerState,
    /// This node's address in the configuration.
    address: Option<SocketAddr>,
    /// The listener's address, announced while the configuration does not list this node. A removed
    /// member must stay reachable, because it may hold batches that others have lost.
    listen_addr: Option<SocketAddr>,
    /// The number of outbound connections established in this boot.
    connection_count: u64,
}

impl LocalNode {
    pub fn new(member_id: MemberId, cluster: ClusterId, peer_state: PeerState) -> LocalNode {
        LocalNode {
            member_id,
            cluster,
            peer_state,
            address: None,
            listen_addr: None,
            connection_count: 0,
        }
    }

    pub fn node_id(&self) -> NodeId {
        self.member_id.id
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn has_empty_log(&self) -> bool {
        self.peer_state.last_index == Index(0)
    }

    /// Whether the configuration has an address for this node.
    pub fn has_address(&self) -> bool {
        self.address.is_some()
    }

    pub fn set_address(&mut self, address: Option<SocketAddr>) {
        self.address = address;
    }

    pub fn set_listen_port(&mut self, port: u16) {
        self.listen_addr = Some((Ipv4Addr::UNSPECIFIED, port).into());
    }

    pub fn set_peer_state(&mut self, peer_state: PeerState) {
        self.peer_state = peer_state;
    }

    /// Returns the unsigned hello for a new connection to node `to`.
    pub fn next_hello(&mut self, to: NodeId) -> Hello {
        self.connection_count += 1;
        Hello {
            cluster: self.cluster,
            from: self.member_id,
            to,
            peer_state: self.peer_state,
            connection_seq: self.connection_count,
            address: self.address.or(self.listen_addr),
            nonce: None,
            signature: None,
        }
    }

    /// Checks that a hello comes from another node of this cluster, and is meant for this node.
    pub fn check_hello(&self, hello: &Hello) -> Result<(), &'static str> {
        if hello.cluster != self.cluster {
            Err("it belongs to another cluster")
        } else if hello.from.id == self.node_id() {
            Err("it claims to be this node: another process runs with this node's id, stop it")
        } else if hello.to != self.node_id() {
            Err("it expects another node at this address; check the members' addresses")
        } else {
            Ok(())
        }
    }
}
