//! Looks up keys for the replica: see `replica::claims`.
//!
//! A lookup dials an address that the operator has given, and asks for the members on that connection. Unlike a caller, the
//! responding node thus cannot choose whom this node takes it for.

use quorate_base::ports::{Net, NetEvent};
use quorate_base::{ConnId, Identity, Nanos, NodeId, host_of};
use quorate_replica::KeyReport;

use super::{DOUBT, PeerOut, Peers, Question, REDIAL_MAX, Roll, members, take_answer};

const TIMEOUT: Nanos = Nanos(5_000_000_000);
/// No list of members is longer.
const RESPONSE_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub struct Lookups {
    /// The addresses of the trusted peers.
    trusted: Vec<String>,
    /// They are trusted only while this node joins.
    is_for_joining: bool,
    pending: Vec<Lookup>,
}

#[derive(Debug, Default)]
struct Lookup {
    /// `None` for a trusted peer.
    member: Option<NodeId>,
    address: String,
    token: u64,
    began_at: Nanos,
    conn: Option<ConnId>,
    input: Vec<u8>,
    output: Vec<u8>,
    is_sending: bool,
}

impl Lookups {
    /// Ends the lookups that have timed out, and returns the time of the next timeout.
    pub fn expire(&mut self, now: Nanos, net: &mut impl Net) -> Nanos {
        let expired = self.pending.extract_if(.., |lookup| now.since(lookup.began_at) >= TIMEOUT);
        expired.filter_map(|lookup| lookup.conn).for_each(|conn| net.close(conn));
        self.pending.iter().map(|lookup| lookup.began_at.plus(TIMEOUT)).min().unwrap_or(Nanos::MAX)
    }

    /// Whether a lookup has output that waits for a send in flight.
    pub fn awaits_sent(&self) -> bool {
        self.pending.iter().any(|lookup| !lookup.output.is_empty())
    }
}

impl Peers {
    /// Sets the peer addresses whose nodes may confirm the keys of members.
    pub fn trust(&mut self, addresses: Vec<String>) {
        (self.lookups.trusted, self.lookups.is_for_joining) = (addresses, false);
    }

    /// Like `trust`, but only until this node has joined. Later, the addresses may belong to removed members.
    pub fn trust_while_joining(&mut self, addresses: Vec<String>) {
        (self.lookups.trusted, self.lookups.is_for_joining) = (addresses, true);
    }

    /// Dials these members and the trusted peers.
    pub(super) fn look_up(&mut self, now: Nanos, members: Vec<(NodeId, String)>, net: &mut impl Net) {
        let Lookups { trusted, is_for_joining, pending } = &mut self.lookups;
        let trusted = trusted.iter().filter(|_| !*is_for_joining || self.roll.is_joining());
        let members = members.into_iter().map(|(id, address)| (Some(id), address));
        for (member, address) in members.chain(trusted.map(|address| (None, address.clone()))) {
            let is_recent = |old: &Lookup| {
                old.member == member && old.address == address && now.since(old.began_at) < REDIAL_MAX
            };
            if !pending.iter().any(is_recent)
                && let Some(to) = members::find(self.names.as_deref(), &address)
            {
                self.tokens += 1;
                let token = self.tokens << 8; // The low byte of a link's token is a node id, which is never 0.
                pending.push(Lookup { member, address, token, began_at: now, ..Lookup::default() });
                net.dial(token, to);
            }
        }
    }

    /// Returns false if the event does not belong to a lookup.
    pub(super) fn on_lookup_event(&mut self, event: &NetEvent<'_>, net: &mut impl Net) -> bool {
        let is_meant = |lookup: &Lookup| match event {
            NetEvent::Dialled { token, .. } | NetEvent::DialFailed { token, .. } => lookup.token == *token,
            _ => lookup.conn.is_some() && lookup.conn == event.conn(),
        };
        let Some(at) = self.lookups.pending.iter().position(is_meant) else { return false };
        let mut lookup = self.lookups.pending.swap_remove(at);
        let continues = match event {
            NetEvent::Dialled { conn, by, .. } => {
                (lookup.conn, lookup.output) = (Some(*conn), Question::Members.encode());
                by.as_deref().is_none_or(|by| self.may_respond(by, &lookup))
            }
            NetEvent::Bytes { bytes, .. } => {
                lookup.input.extend_from_slice(bytes);
                lookup.input.len() <= RESPONSE_MAX && self.take_response(&mut lookup)
            }
            NetEvent::Sent { .. } => {
                lookup.is_sending = false;
                true
            }
            _ => return true,
        };
        let conn = lookup.conn.expect("the dial has succeeded");
        if !continues {
            net.close(conn);
            return true;
        }
        if !lookup.is_sending && !lookup.output.is_empty() {
            lookup.is_sending = true;
            net.send(conn, std::mem::take(&mut lookup.output));
        }
        self.lookups.pending.push(lookup);
        true
    }

    /// Whether this certificate is valid for the dialled node.
    fn may_respond(&self, by: &Identity, lookup: &Lookup) -> bool {
        match lookup.member {
            _ if self.by_host => by.is_of(host_of(&lookup.address)),
            Some(id) => by.nodes.contains(&id),
            None => !by.nodes.is_empty(),
        }
    }

    /// Returns true if more input is needed.
    fn take_response(&mut self, lookup: &mut Lookup) -> bool {
        if let Some(rest) = lookup.input.strip_prefix(DOUBT) {
            if let Some(nonce) = rest.first_chunk() {
                lookup.output = Question::Members.show(NodeId(0), nonce, self.proofs.secrets.as_ref(), None);
                lookup.input.clear();
            }
            return true;
        }
        let Some(body) = take_answer(&lookup.input).transpose() else { return true };
        if let Ok((cluster, members, key)) = body.and_then(Roll::decode_with_key)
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
