//! The responding side of the [queries](super::queries) on the peer port. Authenticates them, and
//! relays those for pages to the admin port.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::channel::{Rx, Tx};
use quorate_base::{ConnId, Identity, Nanos, NodeId};
use quorate_observe::{Audit, AuditEvent};

use super::auth::Authenticator;
use super::members::Members;
use super::queries::{CHALLENGE_PREFIX, PeerQuery};
use super::secrets::Nonce;

/// The response to a page query that no member has signed, in the JSON format of the admin port's
/// errors.
pub const NOT_A_MEMBER_BODY: &[u8] = b"{\"error\":\"it responds only to members, and its \
    configuration does not record the key of this node's data directory\"}";

/// The state of a connection's query. A connection may send only one.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum QueryState {
    #[default]
    Idle,
    /// The requester must send a proof for this nonce.
    Challenged(Nonce, PeerQuery),
    Responded,
}

pub enum QueryProgress {
    /// The input does not begin with a query.
    NoQuery,
    /// More input is needed.
    Incomplete,
    /// The caller must respond. `signer` is the member that signed the query, if any.
    Complete { query: PeerQuery, signer: Option<NodeId> },
}

impl QueryState {
    /// Consumes a query to node `node_id`. A query that needs authentication takes two calls: the
    /// first writes a challenge to `reply`, and the second verifies the response.
    pub fn read(
        &mut self,
        input: &mut &[u8],
        identity: Option<&Identity>,
        node_id: NodeId,
        members: &Members,
        auth: &mut Authenticator,
        reply: &mut Vec<u8>,
    ) -> Result<QueryProgress, &'static str> {
        if let QueryState::Challenged(nonce, query) = self {
            let Some(response) = input.split_off(..query.challenge_response_len()) else {
                return Ok(QueryProgress::Incomplete);
            };
            let key = query.verify_response(node_id, nonce, auth.secrets.as_ref(), response)?;
            let signer = key.and_then(|key| members.node_with_key(key));

            let query = query.clone();
            *self = QueryState::Responded;
            return Ok(QueryProgress::Complete { query, signer });
        }

        if !PeerQuery::begins(input) {
            return Ok(QueryProgress::NoQuery);
        }
        let Some(query) = PeerQuery::parse(input)? else { return Ok(QueryProgress::Incomplete) };
        if *self != QueryState::Idle {
            return Err("it sends repeated requests without identifying itself");
        }
        if !members.may_query(identity) {
            return Err("its request is reserved for nodes, and its certificate names no node");
        }

        if needs_challenge(&query, members, auth) {
            let nonce = auth.next_nonce();
            reply.extend_from_slice(CHALLENGE_PREFIX);
            reply.extend_from_slice(&nonce);
            *self = QueryState::Challenged(nonce, query);
            return Ok(QueryProgress::Incomplete);
        }

        *self = QueryState::Responded;
        Ok(QueryProgress::Complete { query, signer: None })
    }
}

/// While the secret is optional, nodes without it may request the member list, but nothing else.
fn needs_challenge(query: &PeerQuery, members: &Members, auth: &Authenticator) -> bool {
    let has_secret = auth.secrets.is_some();
    match query {
        PeerQuery::Members => has_secret && !auth.is_secret_optional(),
        PeerQuery::Page(_) => has_secret || members.has_keys(),
    }
}

/// Another node's request for an admin page, or an admin command that it forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminQuery {
    /// The member that signed the query, or `None` if the configuration records no keys yet.
    pub signer: Option<NodeId>,
    pub remote_ip: Option<IpAddr>,
    pub page: String,
}

/// The channels to and from the local admin port, which serves other nodes' queries.
#[derive(Debug)]
pub struct Mailbox {
    pub requests: Tx<(ConnId, AdminQuery)>,
    pub responses: Rx<(ConnId, Vec<u8>)>,
}

/// Passes page queries to the admin port, and never waits for it.
#[derive(Debug, Default)]
pub struct AdminRelay {
    /// If `None`, queries for admin pages get no response.
    mailbox: Option<Mailbox>,
    audit: Audit,
}

impl AdminRelay {
    pub fn set_mailbox(&mut self, mailbox: Mailbox) {
        self.mailbox = Some(mailbox);
    }

    /// Forwards a query to the admin port. If the channel is full, the query is dropped, and the
    /// requester retries on a new connection.
    pub fn forward(&mut self, conn: ConnId, query: AdminQuery) {
        if let Some(mailbox) = &mut self.mailbox
            && mailbox.requests.free_slots() > 0
        {
            mailbox.requests.send((conn, query));
        }
    }

    pub fn has_responses(&self) -> bool {
        self.mailbox.as_ref().is_some_and(|mailbox| !mailbox.responses.is_empty())
    }

    pub fn next_response(&mut self) -> Option<(ConnId, Vec<u8>)> {
        self.mailbox.as_mut()?.responses.try_recv()
    }

    /// Logs a query that is not forwarded, because no member has signed it.
    pub fn audit_denial(&mut self, now: Nanos, address: Option<IpAddr>, page: &str) {
        let remote_addr = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
        let event = AuditEvent { door: "peer", user: "no member", from: remote_addr, action: page };
        let line = || event.denial_line("the configuration does not record its key");
        self.audit.log_denial(now, ("page", b""), remote_addr, line);
    }

    pub fn flush_audit(&mut self, now: Nanos) {
        self.audit.flush(now);
    }
}
