//! The messages between the order stage and the peer stage.

use std::net::SocketAddr;

use quorate_base::{Fingerprint, MemberId, NodeId};
use quorate_replica::{KeyReport, Msg, PeerState};

use super::member_list::MemberList;

/// A message from the order stage to the peer stage.
#[derive(Debug)]
pub enum PeerIn {
    Send {
        messages: Vec<(NodeId, Msg)>,
        /// The state that this node reports in the hello message that opens each new link. The
        /// state is at least as recent as `messages`.
        peer_state: PeerState,
        /// The number of `PeerOut::Up` events that the order stage had seen when it created
        /// `messages`. See `Link::accepts`.
        links_seen: u64,
    },
    /// The addresses of the nodes to keep links to, the member list for joining nodes, and the
    /// members' keys.
    Members {
        peers: Vec<(NodeId, String)>,
        local_addr: Option<SocketAddr>,
        member_list: MemberList,
        keys: Vec<(MemberId, Fingerprint)>,
    },
    /// Ask the trusted peers, and the nodes at these members' addresses, which public keys the
    /// members have.
    LookUpKeys(Vec<(NodeId, String)>),
    /// Close the inbound connections from the given node.
    Disconnect(NodeId),
    /// Notify the other members that this node is shutting down.
    Leave,
}

/// A message from the peer stage to the order stage.
#[derive(Debug)]
pub enum PeerOut {
    Message {
        from: MemberId,
        key: Option<Fingerprint>,
        msg: Msg,
    },
    /// This member is in the middle of a long message.
    PartialMessage(NodeId),
    Keys(KeyReport),
    /// A node of this cluster has connected to this node; its messages follow.
    Hello {
        from: MemberId,
        peer_state: PeerState,
        /// The verified key of the peer's data directory, if it presented one.
        key: Option<Fingerprint>,
    },
    Up(NodeId),
    Down {
        id: NodeId,
        refused: bool,
    },
}
