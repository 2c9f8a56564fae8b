//! One-shot queries on the peer port. A joining node requests the member list. Another node's admin
//! port requests a page or forwards a command.
//!
//! ```text
//! query                          ─────────────▶
//!                                ◀─────────────  challenge, with a nonce
//! proof over the nonce           ─────────────▶
//!                                ◀─────────────  response: magic u64 | length u32 | body
//! ```
//!
//! If there is a secret, the proof shows that the requester has it, which suffices for the member
//! list. A page query must also be signed with the directory key of a current member, because a
//! removed member still has the secret. Until the configuration records keys, the secret suffices
//! for pages too. If links use TLS, only node certificates are accepted.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::channel::{Rx, Tx};
use quorate_base::ports::Net;
use quorate_base::{ConnId, NodeId};
use quorate_observe::AuditEvent;
use quorate_replica::KeySignature;

use super::auth::RESPONSE_MAGIC;
use super::dir_key::{DirKey, verify_signature};
use super::secrets::{Nonce, Secrets};
use super::{Inbound, Peers};

/// Sent instead of a hello to request the member list.
pub const MEMBERS_QUERY: &[u8] = b"quorate:who";
/// Sent instead of a hello to request an admin page. The page's name and a line feed follow.
const PAGE_QUERY: &[u8] = b"quorate:say";
/// The maximum length of an admin page's name. A forwarded admin command is sent as a page name,
/// and may contain a host name.
const PAGE_NAME_MAX: usize = 512;
/// Precedes the nonce in a challenge.
pub const CHALLENGE_PREFIX: &[u8] = b"quorate?";

const MAGIC: &[u8; 8] = b"quorate:";
/// The response to a page query that no member has signed, in the JSON format of the admin port's
/// errors.
const NOT_A_MEMBER_BODY: &[u8] = br#"{"error":"it responds only to members, and its configuration does not record the key of this node's data directory"}"#;
pub(super) const NOT_A_QUORATE_NODE: &str = "the server at that address is not a quorate node";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerQuery {
    Members,
    Page(String),
}

/// Another node's request for an admin page, or an admin command that it forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminQuery {
    /// The member that signed the query, or `None` if the configuration records no keys yet.
    pub signer: Option<NodeId>,
    pub remote_ip: Option<IpAddr>,
    pub page: String,
}

/// The state of a connection's query.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum QueryState {
    #[default]
    Idle,
    /// The requester must send a proof for this nonce.
    Challenged(Nonce, PeerQuery),
    Responded,
}

/// The channels to and from the local admin port, which serves other nodes' queries.
#[derive(Debug)]
pub struct Mailbox {
    pub requests: Tx<(ConnId, AdminQuery)>,
    pub responses: Rx<(ConnId, Vec<u8>)>,
}

impl PeerQuery {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            PeerQuery::Members => MEMBERS_QUERY.to_vec(),
            PeerQuery::Page(name) => [PAGE_QUERY, name.as_bytes(), b"\n"].concat(),
        }
    }

    /// Returns the response to `callee`'s nonce: `magic u64 | proof 32`, followed by
    /// `public key 32 | signature 64` if the query is for an admin page. Fields for which the
    /// requester has no secret or key are zero.
    pub fn challenge_response(
        &self,
        callee: NodeId,
        nonce: &Nonce,
        secrets: Option<&Secrets>,
        key: Option<&DirKey>,
    ) -> Vec<u8> {
        let proof = secrets.map_or([0; 32], |secrets| secrets.prove(b"asker", &[nonce]));
        let mut response = [RESPONSE_MAGIC, &proof[..]].concat();
        if let PeerQuery::Page(_) = self {
            let signed = key.map(|key| key.sign("page", &[nonce, &[callee.0], &self.encode()]));
            response.extend(signed.map_or([0; KeySignature::LENGTH], |signed| signed.to_bytes()));
        }
        response
    }

    /// Consumes a query from `input`. Returns `Ok(None)` if more input is needed, `Err(None)` if
    /// the input is not a query, and `Err(Some(_))` if the query is invalid.
    fn parse(input: &mut &[u8]) -> Result<Option<PeerQuery>, Option<&'static str>> {
        if let Some(rest) = input.strip_prefix(MEMBERS_QUERY) {
            *input = rest;
            return Ok(Some(PeerQuery::Members));
        }
        let rest = input.strip_prefix(PAGE_QUERY).ok_or(None)?;
        match rest.iter().position(|byte| *byte == b'\n') {
            Some(end) if end <= PAGE_NAME_MAX => {
                *input = &rest[end + 1..];
                Ok(Some(PeerQuery::Page(String::from_utf8_lossy(&rest[..end]).into_owned())))
            }
            None if rest.len() <= PAGE_NAME_MAX => Ok(None),
            _ => Err(Some("the name of the requested page is too long")),
        }
    }
}

pub fn encode_response(body: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&(body.len() as u32).to_le_bytes());
    out.extend_from_slice(body);
}

/// Returns the response's body, or `Ok(None)` if it is incomplete. Fails if the sender is not a
/// quorate node.
pub fn decode_response(input: &[u8]) -> Result<Option<&[u8]>, &'static str> {
    if !MAGIC.starts_with(&input[..input.len().min(MAGIC.len())]) {
        return Err(NOT_A_QUORATE_NODE);
    }
    let Some((header, rest)) = input.split_first_chunk::<12>() else { return Ok(None) };
    let length = u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize;
    Ok(rest.get(..length))
}

impl Peers {
    /// Enables forwarding of other nodes' queries to the admin port.
    pub fn set_mailbox(&mut self, mailbox: Mailbox) {
        self.mailbox = Some(mailbox);
    }

    /// Handles a query that precedes the hello, at most once per connection. Returns true if more
    /// input is needed.
    pub(super) fn handle_query(
        &mut self,
        inbound: &mut Inbound,
        input: &mut &[u8],
    ) -> Result<bool, &'static str> {
        // A query that needs authentication takes two calls: the first sends a challenge, and the
        // second verifies the response.
        let (query, signer) = if let QueryState::Challenged(nonce, query) = &inbound.query_state {
            let Some(signer) = self.authenticate_query(nonce, query, input)? else {
                return Ok(true);
            };
            (query.clone(), signer)
        } else {
            let query = match PeerQuery::parse(input) {
                Ok(Some(query)) => query,
                Ok(None) => return Ok(true),
                Err(None) => return Ok(false),
                Err(Some(error)) => return Err(error),
            };
            if inbound.query_state != QueryState::Idle {
                return Err("it sends repeated requests without identifying itself");
            }
            if !self.verifies_by_host
                && inbound.identity.as_ref().is_some_and(|identity| identity.nodes.is_empty())
            {
                return Err("its request is reserved for nodes, and its certificate names no node");
            }
            // While the secret is optional, nodes without it may request the member list, but
            // nothing else.
            let is_members_query = query == PeerQuery::Members;
            let secrets = self.auth.secrets.as_ref();
            if secrets.is_some_and(|secrets| !(secrets.is_optional && is_members_query))
                || !is_members_query && self.member_list.0.has_keys()
            {
                let nonce = self.auth.next_nonce();
                inbound.reply.extend([CHALLENGE_PREFIX, &nonce].concat());
                inbound.query_state = QueryState::Challenged(nonce, query);
                return Ok(true);
            }
            (query, None)
        };
        inbound.query_state = QueryState::Responded;
        match query {
            PeerQuery::Members => {
                let key = self.auth.key.as_deref().map(DirKey::fingerprint);
                self.member_list.encode(self.cluster, key, &mut inbound.reply);
            }
            PeerQuery::Page(page) if signer.is_none() && self.requires_member_key(&page) => {
                self.audit_denied_query(inbound.address, &page);
                encode_response(NOT_A_MEMBER_BODY, &mut inbound.reply);
            }
            PeerQuery::Page(page) => {
                inbound.admin_query = Some(AdminQuery { signer, remote_ip: inbound.address, page })
            }
        }
        Ok(false)
    }

    /// Whether a query for `page` must be signed by a member. A joining node knows no member's key,
    /// so it serves only its status page, `node`.
    fn requires_member_key(&self, page: &str) -> bool {
        self.member_list.0.has_keys() || self.member_list.is_joining() && page != "node"
    }

    /// Consumes and verifies the challenge response. Returns `Ok(None)` if more input is needed.
    /// Otherwise the inner `Option` holds the member that signed the query, if any.
    fn authenticate_query(
        &self,
        nonce: &Nonce,
        query: &PeerQuery,
        input: &mut &[u8],
    ) -> Result<Option<Option<NodeId>>, &'static str> {
        let length = 40 + if let PeerQuery::Page(_) = query { KeySignature::LENGTH } else { 0 };
        let Some((response, rest)) = input.split_at_checked(length) else { return Ok(None) };
        let (proof, signed) = response[8..].split_at(32);
        let secrets = self.auth.secrets.as_ref();
        let has_secret =
            secrets.is_none_or(|secrets| secrets.verify(b"asker", &[nonce], proof).is_some());
        if !response.starts_with(RESPONSE_MAGIC) || !has_secret {
            return Err(
                "its request is reserved for members, and it does not have this cluster's secret",
            );
        }
        *input = rest;
        let parts: [&[u8]; 3] = [nonce, &[self.member_id.id.0], &query.encode()];
        let key = KeySignature::from_bytes(signed)
            .and_then(|signed| verify_signature(&signed, "page", &parts));
        Ok(Some(key.and_then(|key| self.member_list.0.member_by_key(key)).map(|member| member.id)))
    }

    fn audit_denied_query(&mut self, address: Option<IpAddr>, page: &str) {
        let remote_addr = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
        let event = AuditEvent { door: "peer", user: "no member", from: remote_addr, action: page };
        let line = || event.denial_line("the configuration does not record its key");
        self.audit.log_denial(self.stats.now, ("page", b""), remote_addr, line);
    }

    /// Forwards a query to the admin port. If the channel is full, the query is dropped, and the
    /// requester retries on a new connection.
    pub(super) fn forward_to_admin(&mut self, conn: ConnId, query: AdminQuery) {
        if let Some(mailbox) =
            self.mailbox.as_mut().filter(|mailbox| mailbox.requests.free_slots() > 0)
        {
            mailbox.requests.send((conn, query));
        }
    }

    /// Sends the admin port's responses to the requesters that are still connected.
    pub(super) fn send_admin_responses(&mut self, net: &mut impl Net) {
        let Some(mailbox) = &mut self.mailbox else { return };
        while let Some((conn, body)) = mailbox.responses.try_recv() {
            if let Some(inbound) = self.inbounds.get_mut(&conn) {
                encode_response(&body, &mut inbound.reply);
                inbound.flush_reply(conn, net);
            }
        }
    }
}
