//! The connections that other nodes have dialled, and the limits on them.

use std::collections::BTreeMap;

use quorate_base::ports::Net;
use quorate_base::{ConnId, MemberId, Nanos, NodeId};

use super::inbound::{Inbound, Remote, Sender};
use super::members::Members;
use super::non_members::{INBOUNDS_MAX, NON_MEMBER_BYTES_MAX};
use super::queries;
use crate::unauthenticated::UnauthenticatedPeers;

/// Each incarnation has at most one connection. Every connection without a sender has a deadline.
/// Either all connections are paused, or none.
#[derive(Debug, Default)]
pub struct Inbounds {
    connections: BTreeMap<ConnId, Inbound>,
    /// The connections that have not identified themselves yet.
    unauthenticated: UnauthenticatedPeers,
    is_paused: bool,
}

impl Inbounds {
    pub fn accept(&mut self, now: Nanos, conn: ConnId, remote: Remote, net: &mut impl Net) {
        self.connections.insert(conn, Inbound::new(now, remote));
        if let Some(oldest) = self.unauthenticated.admit(now, conn) {
            self.connections.remove(&oldest);
            net.close(oldest);
        }

        if self.is_paused {
            net.pause(conn, true);
        }
    }

    /// Stops or resumes reading. The stage pauses while the order stage's channel is full.
    pub fn set_paused(&mut self, is_paused: bool, net: &mut impl Net) {
        if is_paused != self.is_paused {
            self.is_paused = is_paused;
            self.connections.keys().for_each(|conn| net.pause(*conn, is_paused));
        }
    }

    /// Takes out a connection to process its input. An entry without a sender stays in its place
    /// until `put_back` or `remove`, so searches by sender find only the other connections.
    pub fn take(&mut self, conn: ConnId) -> Option<Inbound> {
        self.connections.get_mut(&conn).map(std::mem::take)
    }

    pub fn put_back(&mut self, conn: ConnId, inbound: Inbound) {
        self.connections.insert(conn, inbound);
    }

    /// Forgets a connection without closing it.
    pub fn remove(&mut self, conn: ConnId) -> Option<Inbound> {
        let inbound = self.connections.remove(&conn)?;
        self.unauthenticated.remove(conn);
        Some(inbound)
    }

    // Output.

    /// Sends the response to a query, if the requester is still connected.
    pub fn respond(&mut self, conn: ConnId, body: &[u8], net: &mut impl Net) {
        if let Some(inbound) = self.connections.get_mut(&conn) {
            queries::encode_response(body, inbound.reply_buffer());
            inbound.flush_reply(conn, net);
        }
    }

    /// Handles a completed send. Returns false if `conn` is not an inbound connection.
    pub fn on_sent(&mut self, conn: ConnId, net: &mut impl Net) -> bool {
        let Some(inbound) = self.connections.get_mut(&conn) else { return false };
        inbound.on_sent(conn, net);
        true
    }

    // Senders.

    pub fn sender(&self, conn: ConnId) -> Option<Sender> {
        self.connections.get(&conn)?.sender()
    }

    fn senders(&self) -> impl Iterator<Item = Sender> {
        self.connections.values().filter_map(Inbound::sender)
    }

    /// Returns a connected incarnation of node `id`.
    pub fn find_sender(&self, id: NodeId) -> Option<Sender> {
        self.senders().find(|sender| sender.node_id() == id)
    }

    pub fn is_connected(&self, member: MemberId) -> bool {
        self.senders().any(|sender| sender.member == member)
    }

    /// Whether a connection from an earlier boot of this sender is still open.
    pub fn has_earlier_boot(&self, sender: Sender) -> bool {
        self.senders().any(|old| old.member == sender.member && old.boot < sender.boot)
    }

    #[cfg(test)]
    pub fn conns(&self) -> Vec<ConnId> {
        self.connections.keys().copied().collect()
    }

    // Reasons to close a connection.

    /// Ends the handshake of `conn`, which must be taken out, and closes the member's earlier
    /// connections. Their remaining messages would arrive after newer ones, and the promises of an
    /// election are valid only if messages arrive in the order in which they were sent.
    pub fn on_identified(&mut self, conn: ConnId, member: MemberId, net: &mut impl Net) {
        self.unauthenticated.remove(conn);
        self.close_matching(net, |sender| sender.member == member);
    }

    /// Closes the connections whose peers did not authenticate with the key that is now recorded
    /// for them. Such a connection was admitted before this node knew the key.
    pub fn close_wrong_keys(&mut self, members: &Members, net: &mut impl Net) {
        self.close_matching(net, |sender| members.has_wrong_key(sender.member, sender.key));
    }

    pub fn close_node(&mut self, id: NodeId, net: &mut impl Net) {
        self.close_matching(net, |sender| sender.node_id() == id);
    }

    fn close_matching(&mut self, net: &mut impl Net, predicate: impl Fn(Sender) -> bool) {
        for (conn, _) in self.connections.extract_if(.., |_, inbound| inbound.is_from(&predicate)) {
            net.close(conn);
        }
    }

    /// Closes the connections that have not identified themselves in time.
    pub fn close_expired(&mut self, now: Nanos, net: &mut impl Net) {
        while let Some(conn) = self.unauthenticated.pop_expired(now) {
            self.connections.remove(&conn);
            net.close(conn);
        }
    }

    pub fn handshake_deadline(&self) -> Nanos {
        self.unauthenticated.deadline()
    }

    /// Closes and returns a connection if the non-members exceed a limit. That is their oldest
    /// connection if there are too many, or their largest if their incomplete frames take too much
    /// memory.
    pub fn evict_non_member(&mut self, members: &Members, net: &mut impl Net) -> Option<Inbound> {
        let is_non_member = |sender: Sender| members.is_non_member(sender.member);
        let non_members =
            || self.connections.iter().filter(|(_, inbound)| inbound.is_from(is_non_member));
        let buffer_bytes: usize = non_members().map(|(_, inbound)| inbound.buffer_bytes()).sum();

        let (&conn, _) = if non_members().count() > INBOUNDS_MAX {
            non_members().min_by_key(|(_, inbound)| inbound.accepted_at())?
        } else if buffer_bytes > NON_MEMBER_BYTES_MAX {
            non_members().max_by_key(|(_, inbound)| inbound.buffer_bytes())?
        } else {
            return None;
        };

        net.close(conn);
        self.connections.remove(&conn)
    }
}
