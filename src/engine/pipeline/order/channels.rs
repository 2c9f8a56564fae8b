//! The order stage's channels to the other stages and to the admin port.

use std::ops::Range;

use quorate_base::NodeId;
use quorate_base::channel::{Rx, Tx};
use quorate_checkpoint::message::{CheckpointIn, CheckpointOut};
use quorate_replica::{Msg, Replica};
use quorate_wal::message::{WalIn, WalOut};

use crate::message::{AdminRequest, AdminResponse, ApplyIn, ApplyOut, EdgeIn, EdgeOut};
use crate::peer::{PeerIn, PeerOut};

/// One stage's ends of the channels to and from another stage.
#[derive(Debug)]
pub struct ChannelPair<Out, In> {
    pub tx: Tx<Out>,
    pub rx: Rx<In>,
}

impl<Out, In> ChannelPair<Out, In> {
    /// Whether a message can be received, or an overflow message can be sent.
    fn is_ready(&self) -> bool {
        !self.rx.is_empty() || self.tx.can_flush()
    }
}

#[derive(Debug)]
pub struct OrderChannels {
    pub edges: Vec<ChannelPair<EdgeOut, EdgeIn>>,
    pub wal: ChannelPair<WalIn, WalOut>,
    pub apply: ChannelPair<ApplyIn, ApplyOut>,
    pub checkpoint: ChannelPair<CheckpointIn, CheckpointOut>,
    pub peer: ChannelPair<PeerIn, PeerOut>,
    /// Each request and its response carry the same id.
    pub admin: ChannelPair<(u64, AdminResponse), (u64, AdminRequest)>,
}

/// Sends and receives the stage's messages. A send to another stage never fails, because a message
/// that does not fit waits in the channel's overflow queue. Messages to other nodes wait in an
/// outbox until the end of the turn.
#[derive(Debug)]
pub struct Channels {
    ends: OrderChannels,
    outbox: Vec<(NodeId, Msg)>,
    /// The number of `PeerOut::Up` events that this stage has received. Each event reports a new
    /// link to a peer.
    links_seen: u64,
    /// Whether this turn's messages to the peers only announce the commit index. Such messages are
    /// sent at the end of the round.
    has_only_commit_notices: bool,
}

impl Channels {
    pub fn new(ends: OrderChannels) -> Channels {
        Channels { ends, outbox: Vec::new(), links_seen: 0, has_only_commit_notices: false }
    }

    /// See `Order::has_pending_messages`.
    pub fn has_pending_messages(&self) -> bool {
        let OrderChannels { edges, wal, apply, checkpoint, peer, admin } = &self.ends;
        wal.is_ready()
            || checkpoint.is_ready()
            || peer.is_ready()
            || !admin.rx.is_empty()
            || apply.tx.can_flush()
            || edges.iter().any(ChannelPair::is_ready)
    }

    pub fn has_apply_input(&self) -> bool {
        !self.ends.apply.rx.is_empty()
    }

    /// Flushes the overflow queues, and returns true if all are empty. A channel can overflow
    /// because a follower may have thousands of clients, and each can cause a separate message.
    pub fn flush(&mut self) -> bool {
        let mut is_flushed = true;
        for edge in &mut self.ends.edges {
            is_flushed &= edge.tx.flush();
        }

        is_flushed &= self.ends.wal.tx.flush();
        is_flushed &= self.ends.apply.tx.flush();
        is_flushed &= self.ends.checkpoint.tx.flush();
        is_flushed &= self.ends.peer.tx.flush();
        is_flushed
    }

    // The edges.

    pub fn edge_ids(&self) -> Range<u8> {
        0..self.ends.edges.len() as u8
    }

    pub fn recv_from_edge(&mut self, edge_id: u8) -> Option<EdgeIn> {
        self.ends.edges[usize::from(edge_id)].rx.try_recv()
    }

    pub fn send_to_edge(&mut self, edge_id: u8, message: EdgeOut) {
        self.ends.edges[usize::from(edge_id)].tx.send_or_queue(message);
    }

    pub fn notify_edges(&mut self, make_message: impl Fn() -> EdgeOut) {
        for edge in &mut self.ends.edges {
            edge.tx.send_or_queue(make_message());
        }
    }

    // The WAL, apply and checkpoint stages.

    pub fn recv_from_wal(&mut self) -> Option<WalOut> {
        self.ends.wal.rx.try_recv()
    }

    pub fn send_to_wal(&mut self, message: WalIn) {
        self.ends.wal.tx.send_or_queue(message);
    }

    pub fn recv_from_apply(&mut self) -> Option<ApplyOut> {
        self.ends.apply.rx.try_recv()
    }

    pub fn send_to_apply(&mut self, message: ApplyIn) {
        self.ends.apply.tx.send_or_queue(message);
    }

    pub fn free_apply_slots(&self) -> usize {
        self.ends.apply.tx.free_slots()
    }

    pub fn recv_from_checkpoint(&mut self) -> Option<CheckpointOut> {
        self.ends.checkpoint.rx.try_recv()
    }

    pub fn send_to_checkpoint(&mut self, message: CheckpointIn) {
        self.ends.checkpoint.tx.send_or_queue(message);
    }

    // The peer stage, and the nodes behind it.

    pub fn recv_from_peer(&mut self) -> Option<PeerOut> {
        let event = self.ends.peer.rx.try_recv()?;
        if let PeerOut::Up(_) = event {
            self.links_seen += 1;
        }
        Some(event)
    }

    /// Sends a message to this node's peer stage.
    pub fn send_to_peer(&mut self, message: PeerIn) {
        self.ends.peer.tx.send_or_queue(message);
    }

    /// Puts a message for another node into the outbox.
    pub fn send_to_node(&mut self, to: NodeId, msg: Msg) {
        self.outbox.push((to, msg));
    }

    /// Puts a message for all other members into the outbox.
    pub fn broadcast(&mut self, replica: &Replica, msg: &Msg) {
        for member in replica.config().members() {
            if member.id != replica.node_id() {
                self.send_to_node(member.id, msg.clone());
            }
        }
    }

    pub fn drop_forwarded_commands(&mut self) {
        self.outbox.retain(|(_, msg)| !matches!(msg, Msg::Forward { .. }));
    }

    /// Passes all messages of this turn to the peer stage in one channel message.
    pub fn send_outbox(&mut self, replica: &Replica) {
        self.has_only_commit_notices = self.outbox.iter().all(|(_, msg)| msg.is_commit_notice());
        if self.outbox.is_empty() {
            return;
        }

        let messages = std::mem::take(&mut self.outbox);
        let peer_state = replica.peer_state();
        self.send_to_peer(PeerIn::Send { messages, peer_state, links_seen: self.links_seen });
    }

    pub fn sent_only_commit_notices(&self) -> bool {
        self.has_only_commit_notices
    }

    // The admin port.

    /// Returns the next request and its id, if there is room for the response.
    pub fn recv_from_admin(&mut self) -> Option<(u64, AdminRequest)> {
        if self.can_respond_to_admin() { self.ends.admin.rx.try_recv() } else { None }
    }

    pub fn can_respond_to_admin(&self) -> bool {
        self.ends.admin.tx.free_slots() > 0
    }

    /// Panics unless `can_respond_to_admin` is true.
    pub fn respond_to_admin(&mut self, id: u64, response: AdminResponse) {
        self.ends.admin.tx.send((id, response));
    }
}
