//! Asks other nodes for the members' public keys, so that the replica can verify who is connecting.
//! See `replica::claims`.
//!
//! A lookup dials an address that the operator has given, and requests the member list on that
//! connection. The address identifies the responding node, whereas a node that dials in can claim
//! any id.

use quorate_base::ports::{Net, NetEvent};
use quorate_base::{ClusterId, ConnId, Nanos, NodeId};
use quorate_replica::KeyReport;

use super::auth::Authenticator;
use super::dialer::Dialer;
use super::link::REDIAL_DELAY_MAX;
use super::member_list::MemberList;
use super::members::Members;
use super::message::PeerOut;
use super::queries::{CHALLENGE_PREFIX, PeerQuery, decode_response};
use super::reporter::Reporter;

const LOOKUP_TIMEOUT: Nanos = Nanos(5_000_000_000);
/// The maximum size of a response. Every valid member list fits.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// The lookups in progress. Each has its own connection, and reports at most once.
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
    pub fn trust(&mut self, addresses: Vec<String>) {
        self.trusted_peers = addresses;
        self.is_join_only = false;
    }

    pub fn trust_until_joined(&mut self, addresses: Vec<String>) {
        self.trusted_peers = addresses;
        self.is_join_only = true;
    }

    /// Starts a key lookup at the address of each of `members`, and at each trusted peer.
    pub fn start(
        &mut self,
        now: Nanos,
        members: Vec<(NodeId, String)>,
        is_joining: bool,
        dialer: &mut Dialer,
        net: &mut impl Net,
    ) {
        for (id, address) in members {
            self.dial(now, Some(id), address, dialer, net);
        }

        if is_joining || !self.is_join_only {
            for address in self.trusted_peers.clone() {
                self.dial(now, None, address, dialer, net);
            }
        }
    }

    /// Starts one lookup, unless the same one has only just begun.
    fn dial(
        &mut self,
        now: Nanos,
        member: Option<NodeId>,
        address: String,
        dialer: &mut Dialer,
        net: &mut impl Net,
    ) {
        let is_recent = |lookup: &KeyLookup| {
            lookup.member == member
                && lookup.address == address
                && now.since(lookup.started_at) < REDIAL_DELAY_MAX
        };
        if self.pending_lookups.iter().any(is_recent) {
            return;
        }
        let Some(socket_addr) = dialer.resolve(&address) else { return };

        let token = dialer.lookup_token();
        let lookup = KeyLookup { member, address, token, started_at: now, ..KeyLookup::default() };
        self.pending_lookups.push(lookup);
        net.dial(token, socket_addr);
    }

    /// Handles a network event for a lookup. Returns false if the event belongs to no lookup.
    pub fn on_net(
        &mut self,
        event: &NetEvent<'_>,
        cluster: ClusterId,
        members: &Members,
        auth: &Authenticator,
        reporter: &mut Reporter,
        net: &mut impl Net,
    ) -> bool {
        let Some(index) = self.pending_lookups.iter().position(|lookup| lookup.owns(event)) else {
            return false;
        };
        let mut lookup = self.pending_lookups.swap_remove(index);

        let stays_open = match event {
            NetEvent::Dialled { conn, identity, .. } => {
                lookup.conn = Some(*conn);
                lookup.output = PeerQuery::Members.encode();
                identity.as_deref().is_none_or(|identity| {
                    members.is_valid_responder(identity, lookup.member, &lookup.address)
                })
            }
            NetEvent::Bytes { bytes, .. } => lookup.on_bytes(bytes, cluster, auth, reporter),
            NetEvent::Sent { .. } => {
                lookup.is_sending = false;
                true
            }
            _ => return true,
        };

        let conn = lookup.conn.expect("the dial has succeeded");
        if stays_open {
            lookup.flush(conn, net);
            self.pending_lookups.push(lookup);
        } else {
            net.close(conn);
        }
        true
    }

    /// Ends the lookups that have timed out, and returns the time of the next timeout.
    pub fn expire(&mut self, now: Nanos, net: &mut impl Net) -> Nanos {
        let is_expired = |lookup: &mut KeyLookup| now.since(lookup.started_at) >= LOOKUP_TIMEOUT;
        let expired_lookups = self.pending_lookups.extract_if(.., is_expired);
        expired_lookups.filter_map(|lookup| lookup.conn).for_each(|conn| net.close(conn));

        let oldest_start = self.pending_lookups.iter().map(|lookup| lookup.started_at).min();
        oldest_start.map_or(Nanos::MAX, |started_at| started_at.plus(LOOKUP_TIMEOUT))
    }

    /// Whether a lookup has output that waits for a send in flight.
    pub fn is_blocked_on_send(&self) -> bool {
        self.pending_lookups.iter().any(|lookup| !lookup.output.is_empty())
    }
}

impl KeyLookup {
    fn owns(&self, event: &NetEvent<'_>) -> bool {
        match event {
            NetEvent::Dialled { token, .. } | NetEvent::DialFailed { token, .. } => {
                self.token == *token
            }
            _ => self.conn.is_some() && self.conn == event.conn(),
        }
    }

    /// Responds to a challenge, or reports the received keys to the order stage. Returns true if
    /// more input is needed.
    fn on_bytes(
        &mut self,
        bytes: &[u8],
        cluster: ClusterId,
        auth: &Authenticator,
        reporter: &mut Reporter,
    ) -> bool {
        self.input.extend_from_slice(bytes);
        if self.input.len() > RESPONSE_BYTES_MAX {
            return false;
        }

        if let Some(rest) = self.input.strip_prefix(CHALLENGE_PREFIX) {
            if let Some(nonce) = rest.first_chunk() {
                let secrets = auth.secrets.as_ref();
                self.output =
                    PeerQuery::Members.challenge_response(NodeId(0), nonce, secrets, None);
                self.input.clear();
            }
            return true;
        }

        let Some(body) = decode_response(&self.input).transpose() else { return true };
        if let Ok((their_cluster, members, key)) = body.and_then(MemberList::decode_with_key)
            && their_cluster == cluster
        {
            let address = std::mem::take(&mut self.address);
            let report = match self.member {
                Some(id) => KeyReport::Member { id, address, key },
                None => KeyReport::Trusted { address, key, members },
            };
            reporter.notify_order(PeerOut::Keys(report));
        }
        false
    }

    fn flush(&mut self, conn: ConnId, net: &mut impl Net) {
        if !self.is_sending && !self.output.is_empty() {
            self.is_sending = true;
            net.send(conn, std::mem::take(&mut self.output));
        }
    }
}
