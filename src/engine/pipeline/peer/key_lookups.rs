//! Asks other nodes for the members' public keys, so that the replica can verify who is connecting.
//! See `replica::claims`.
//!
//! A lookup dials an address that the operator has given, and requests the member list on that
//! connection. The address identifies the responding node, whereas a node that dials in can claim
//! any id.

use quorate_base::ports::{Net, NetEvent};
use quorate_base::{ConnId, Identity, Nanos, NodeId, host_of};
use quorate_replica::KeyReport;

use super::{
    CHALLENGE_PREFIX, MemberList, PeerOut, PeerQuery, Peers, REDIAL_DELAY_MAX, decode_response,
    members,
};

const LOOKUP_TIMEOUT: Nanos = Nanos(5_000_000_000);
/// The maximum size of a response. Every valid member list fits.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub struct KeyLookups {
    /// The addresses of the trusted peers.
    trusted_peers: Vec<String>,
    /// Whether `trusted_peers` are trusted only until this node has joined.
    is_join_only: bool,
    pending_lookups: Vec<KeyLookup>,
}

#[derive(Debug, Default)]
struct KeyLookup {
    /// The member whose key is looked up, or `None` if the lookup goes to a trusted peer.
    member: Option<NodeId>,
    address: String,
    token: u64,
    started_at: Nanos,
    conn: Option<ConnId>,
    input: Vec<u8>,
    output: Vec<u8>,
    is_sending: bool,
}

impl KeyLookups {
    /// Ends the lookups that have timed out, and returns the time of the next timeout.
    pub fn expire(&mut self, now: Nanos, net: &mut impl Net) -> Nanos {
        let expired_lookups = self
            .pending_lookups
            .extract_if(.., |lookup| now.since(lookup.started_at) >= LOOKUP_TIMEOUT);
        expired_lookups.filter_map(|lookup| lookup.conn).for_each(|conn| net.close(conn));
        self.pending_lookups
            .iter()
            .map(|lookup| lookup.started_at.plus(LOOKUP_TIMEOUT))
            .min()
            .unwrap_or(Nanos::MAX)
    }

    /// Whether a lookup has output that waits for a send in flight.
    pub fn is_blocked_on_send(&self) -> bool {
        self.pending_lookups.iter().any(|lookup| !lookup.output.is_empty())
    }
}

impl Peers {
    /// Sets the addresses of the nodes that this node trusts to report the members' public keys.
    pub fn set_trusted_peers(&mut self, addresses: Vec<String>) {
        self.lookups.trusted_peers = addresses;
        self.lookups.is_join_only = false;
    }

    /// Like `set_trusted_peers`, but only until this node has joined. Later, the addresses may
    /// belong to removed members.
    pub fn set_join_peers(&mut self, addresses: Vec<String>) {
        self.lookups.trusted_peers = addresses;
        self.lookups.is_join_only = true;
    }

    /// Starts a key lookup at the address of each of `members`, and at each trusted peer.
    pub(super) fn look_up_keys(
        &mut self,
        now: Nanos,
        members: Vec<(NodeId, String)>,
        net: &mut impl Net,
    ) {
        let KeyLookups { trusted_peers, is_join_only, pending_lookups } = &mut self.lookups;
        let trusted_peers =
            trusted_peers.iter().filter(|_| !*is_join_only || self.member_list.is_joining());
        let members = members.into_iter().map(|(id, address)| (Some(id), address));
        for (member, address) in members.chain(trusted_peers.map(|address| (None, address.clone())))
        {
            let is_recent = |lookup: &KeyLookup| {
                lookup.member == member
                    && lookup.address == address
                    && now.since(lookup.started_at) < REDIAL_DELAY_MAX
            };
            if !pending_lookups.iter().any(is_recent)
                && let Some(socket_addr) = members::resolve(self.resolver.as_deref(), &address)
            {
                self.dial_count += 1;
                // The low byte is zero, so this token differs from the dial tokens of links, which
                // hold a node id there.
                let token = self.dial_count << 8;
                pending_lookups.push(KeyLookup {
                    member,
                    address,
                    token,
                    started_at: now,
                    ..KeyLookup::default()
                });
                net.dial(token, socket_addr);
            }
        }
    }

    /// Handles a network event for a lookup. Returns false if the event belongs to no lookup.
    pub(super) fn on_lookup_event(&mut self, event: &NetEvent<'_>, net: &mut impl Net) -> bool {
        let matches_event = |lookup: &KeyLookup| match event {
            NetEvent::Dialled { token, .. } | NetEvent::DialFailed { token, .. } => {
                lookup.token == *token
            }
            _ => lookup.conn.is_some() && lookup.conn == event.conn(),
        };
        let Some(index) = self.lookups.pending_lookups.iter().position(matches_event) else {
            return false;
        };
        let mut lookup = self.lookups.pending_lookups.swap_remove(index);
        let stays_open = match event {
            NetEvent::Dialled { conn, identity, .. } => {
                lookup.conn = Some(*conn);
                lookup.output = PeerQuery::Members.encode();
                identity
                    .as_deref()
                    .is_none_or(|identity| self.is_valid_responder(identity, &lookup))
            }
            NetEvent::Bytes { bytes, .. } => {
                lookup.input.extend_from_slice(bytes);
                lookup.input.len() <= RESPONSE_BYTES_MAX && self.process_response(&mut lookup)
            }
            NetEvent::Sent { .. } => {
                lookup.is_sending = false;
                true
            }
            _ => return true,
        };
        let conn = lookup.conn.expect("the dial has succeeded");
        if !stays_open {
            net.close(conn);
            return true;
        }
        if !lookup.is_sending && !lookup.output.is_empty() {
            lookup.is_sending = true;
            net.send(conn, std::mem::take(&mut lookup.output));
        }
        self.lookups.pending_lookups.push(lookup);
        true
    }

    /// Whether this certificate is valid for the dialled node.
    fn is_valid_responder(&self, identity: &Identity, lookup: &KeyLookup) -> bool {
        match lookup.member {
            _ if self.verifies_by_host => identity.matches_host(host_of(&lookup.address)),
            Some(id) => identity.nodes.contains(&id),
            None => !identity.nodes.is_empty(),
        }
    }

    /// Responds to a challenge, or reports the received keys to the order stage. Returns true if
    /// more input is needed.
    fn process_response(&mut self, lookup: &mut KeyLookup) -> bool {
        if let Some(rest) = lookup.input.strip_prefix(CHALLENGE_PREFIX) {
            if let Some(nonce) = rest.first_chunk() {
                lookup.output = PeerQuery::Members.challenge_response(
                    NodeId(0),
                    nonce,
                    self.auth.secrets.as_ref(),
                    None,
                );
                lookup.input.clear();
            }
            return true;
        }
        let Some(body) = decode_response(&lookup.input).transpose() else { return true };
        if let Ok((cluster, members, key)) = body.and_then(MemberList::decode_with_key)
            && cluster == self.cluster
        {
            let address = std::mem::take(&mut lookup.address);
            self.notify_order(PeerOut::Keys(match lookup.member {
                Some(id) => KeyReport::Member { id, address, key },
                None => KeyReport::Trusted { address, key, members },
            }));
        }
        false
    }
}
