//! Handles the connections that other nodes have dialled. This node receives messages on them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{BootCount, ConnId, Fingerprint, Identity, MemberId, Nanos, NodeId};
use quorate_replica::{FRAME_MAX, HELLO_MAX, Hello, Msg};

use super::link::LinkState;
use super::queries::{AdminQuery, QueryState};
use super::secrets::Nonce;
use super::{INCARNATIONS_MAX, PeerOut, Peers, members};

/// A connection that a peer has dialled to send messages to this node.
#[derive(Debug, Default)]
pub struct Inbound {
    pub sender: Option<MemberId>,
    pub boot: BootCount,
    /// The verified key of the peer's data directory.
    pub key: Option<Fingerprint>,
    pub address: Option<IpAddr>,
    /// The identity from the peer's certificate, or `None` if the connection is not encrypted.
    pub identity: Option<Arc<Identity>>,
    pub accepted_at: Nanos,
    pub partial_frame: Vec<u8>,
    /// The peer's hello, and the nonce that it was challenged with.
    pub challenge: Option<(Hello, Nonce)>,
    /// The state of the `PeerQuery`, if the peer has sent one instead of a hello.
    pub query_state: QueryState,
    /// A query that has yet to be forwarded to the admin port.
    pub admin_query: Option<AdminQuery>,
    /// Output that waits for the send in flight to complete.
    pub reply: Vec<u8>,
    pub is_sending: bool,
}

impl Inbound {
    pub fn flush_reply(&mut self, conn: ConnId, net: &mut impl Net) {
        if !self.is_sending && !self.reply.is_empty() {
            self.is_sending = true;
            net.send(conn, std::mem::take(&mut self.reply));
        }
    }
}

fn has_wrong_key(
    keys: &[(MemberId, Fingerprint)],
    from: MemberId,
    key: Option<Fingerprint>,
) -> bool {
    keys.iter().any(|(member, recorded_key)| *member == from && Some(*recorded_key) != key)
}

impl Peers {
    pub(super) fn process_bytes(
        &mut self,
        inbound: &mut Inbound,
        bytes: &[u8],
    ) -> Result<(), &'static str> {
        if inbound.partial_frame.is_empty() {
            let mut input = bytes;
            self.process_frames(inbound, &mut input)?;
            inbound.partial_frame.extend_from_slice(input);
        } else {
            inbound.partial_frame.extend_from_slice(bytes);
            let partial_frame = std::mem::take(&mut inbound.partial_frame);
            let mut input = &partial_frame[..];
            self.process_frames(inbound, &mut input)?;
            let consumed = partial_frame.len() - input.len();
            inbound.partial_frame = partial_frame;
            inbound.partial_frame.drain(..consumed);
        }
        if inbound.partial_frame.len() > FRAME_MAX + HELLO_MAX {
            Err("a frame exceeds the size limit")
        } else {
            Ok(())
        }
    }

    fn process_frames(
        &mut self,
        inbound: &mut Inbound,
        input: &mut &[u8],
    ) -> Result<(), &'static str> {
        let from = match inbound.sender {
            Some(from) => from,
            None => {
                if self.handle_query(inbound, input)? {
                    return Ok(());
                }
                let Some((mut hello, key)) = self.read_hello(inbound, input)? else {
                    return Ok(());
                };
                hello.address = hello
                    .address
                    .map(|announced| members::effective_address(announced, inbound.address));
                self.admit(&hello, key)?;
                inbound.sender = Some(hello.from);
                inbound.boot = hello.peer_state.boot;
                inbound.key = key;
                hello.from
            }
        };
        let is_non_member = self.is_non_member(from);
        let mut remaining_bytes = input.len();
        while let Some(msg) = Msg::decode(input)? {
            if is_non_member {
                self.charge_non_member(
                    &msg,
                    std::mem::replace(&mut remaining_bytes, input.len()) - input.len(),
                )?;
            }
            self.stats.on_received(from.id, &msg);
            self.notify_order(PeerOut::Message { from, key: inbound.key, msg });
        }
        Ok(())
    }

    /// Admits a peer, unless its key is wrong or its connection is stale. `key` is the key that the
    /// peer authenticated with.
    fn admit(&mut self, hello: &Hello, key: Option<Fingerprint>) -> Result<(), &'static str> {
        if has_wrong_key(&self.keys, hello.from, key) {
            return Err(
                "it claims to be a member, but does not have the key that the configuration \
                 records for that member: if the file `key` of that member's data directory was \
                 lost, format a new directory and replace the member",
            );
        }
        let connection_version = (hello.peer_state.boot, hello.connection_seq);
        let existing_index =
            self.latest_connections.iter().position(|(sender, ..)| *sender == hello.from);
        // Reject a stale connection only if the newer connection had the same key. Otherwise an
        // impostor with another key could lock the member out.
        if existing_index.is_some_and(|index| {
            connection_version < self.latest_connections[index].1
                && key == self.latest_connections[index].2
        }) {
            return Err(
                "it has a newer connection, or its data directory was restored from an old copy: \
                 if it stays unreachable, format a new directory and replace the member",
            );
        }
        // When the list is full, evict the oldest entry, preferring peers that are no longer
        // connected.
        let is_disconnected = |(sender, ..): &(MemberId, _, _)| {
            !self.inbounds.values().any(|inbound| inbound.sender == Some(*sender))
        };
        let is_full = self.latest_connections.len() >= INCARNATIONS_MAX;
        let evict_index = existing_index.or_else(|| {
            is_full.then(|| self.latest_connections.iter().position(is_disconnected).unwrap_or(0))
        });
        if let Some(index) = evict_index {
            self.latest_connections.remove(index);
        }
        self.latest_connections.push((hello.from, connection_version, key));
        self.notify_order(PeerOut::Hello { from: hello.from, peer_state: hello.peer_state, key });
        // A peer that has just connected is probably reachable, so dial it now.
        if let Some(link) = self.links.get_mut(&hello.from.id)
            && let LinkState::Down { dial_at } | LinkState::Dialling { redial_at: dial_at, .. } =
                &mut link.state
        {
            *dial_at = Nanos(0);
        }
        if let Some(address) = hello.address {
            self.link_to_non_member(hello.from.id, address, key);
        }
        Ok(())
    }

    /// The boot count of this member's newest connection. A connection with a lower count is
    /// rejected.
    pub fn latest_boot(&self, member: MemberId) -> Option<BootCount> {
        self.latest_connections
            .iter()
            .find(|(sender, ..)| *sender == member)
            .map(|(_, (boot, _), _)| *boot)
    }

    /// Replaces the link to a member that has restarted without closing its connections, for
    /// example after a power loss. Until it timed out, the old link would lose all messages,
    /// including the keep-alives of sessions.
    pub(super) fn redial_if_restarted(
        &mut self,
        now: Nanos,
        from: MemberId,
        boot: BootCount,
        net: &mut impl Net,
    ) {
        let has_stale_inbound =
            self.inbounds.values().any(|old| old.sender == Some(from) && old.boot < boot);
        if has_stale_inbound
            && !self.is_non_member(from)
            && let Some(conn) = self.links.get(&from.id).and_then(|link| link.state.conn())
        {
            net.close(conn);
            self.on_link_lost(now, from.id, false);
        }
    }

    /// Closes the earlier connections of a member that has connected again. Their remaining
    /// messages would arrive after newer ones, and the promises of an election are valid only if
    /// messages arrive in the order in which they were sent.
    pub(super) fn close_older_connections(&mut self, from: MemberId, net: &mut impl Net) {
        close_matching(&mut self.inbounds, net, |inbound| inbound.sender == Some(from));
    }

    /// Closes the connections whose peers did not authenticate with the key that is now recorded
    /// for them. Such a connection was admitted before this node knew the key.
    pub(super) fn close_wrong_key_connections(&mut self, net: &mut impl Net) {
        close_matching(&mut self.inbounds, net, |inbound| {
            inbound.sender.is_some_and(|from| has_wrong_key(&self.keys, from, inbound.key))
        });
    }

    pub(super) fn disconnect(&mut self, id: NodeId, net: &mut impl Net) {
        close_matching(&mut self.inbounds, net, |inbound| {
            inbound.sender.is_some_and(|from| from.id == id)
        });
    }

    pub(super) fn on_inbound_closed(&mut self, inbound: &Inbound, net: &mut impl Net) {
        let Some(id) = inbound.sender.map(|from| from.id) else { return };
        if has_inbound_from(&self.inbounds, id)
            || !self.links.get(&id).is_some_and(|link| link.is_non_member)
        {
            return;
        }
        self.remove_link(id, net);
    }
}

/// Closes and removes the connections that `predicate` selects.
fn close_matching(
    inbounds: &mut BTreeMap<ConnId, Inbound>,
    net: &mut impl Net,
    predicate: impl Fn(&Inbound) -> bool,
) {
    inbounds.extract_if(.., |_, inbound| predicate(inbound)).for_each(|(conn, _)| net.close(conn));
}

/// Whether node `id` has an inbound connection to this node.
pub fn has_inbound_from(inbounds: &BTreeMap<ConnId, Inbound>, id: NodeId) -> bool {
    inbounds.values().any(|inbound| inbound.sender.is_some_and(|from| from.id == id))
}
