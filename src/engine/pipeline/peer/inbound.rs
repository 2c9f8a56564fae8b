//! A connection that another node has dialled. This node receives messages on it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{BootCount, ConnId, Fingerprint, Identity, MemberId, Nanos, NodeId};
use quorate_replica::{FRAME_MAX, HELLO_MAX, Hello};

use super::auth::{Authenticator, Challenge, VerifiedHello};
use super::members::Members;
use super::query_server::{AdminQuery, QueryProgress, QueryState};

/// How often the order stage hears of a message that is still arriving.
const PARTIAL_MESSAGE_INTERVAL: Nanos = Nanos(10_000_000);

/// What the transport knows about a caller.
#[derive(Debug, Default)]
pub struct Remote {
    pub ip: Option<IpAddr>,
    /// The identity from the peer's certificate, or `None` if the connection is not encrypted.
    pub identity: Option<Arc<Identity>>,
}

impl Remote {
    /// Replaces an unspecified IP address with the connection's source address. A node whose
    /// address is a host name announces only its port.
    pub fn effective_address(&self, announced: Option<SocketAddr>) -> Option<SocketAddr> {
        let announced = announced?;
        let ip = self.ip.filter(|_| announced.ip().is_unspecified()).unwrap_or(announced.ip());
        Some(SocketAddr::new(ip, announced.port()))
    }
}

/// A caller whose hello was verified and admitted.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub member: MemberId,
    pub boot: BootCount,
    /// The verified key of the peer's data directory.
    pub key: Option<Fingerprint>,
}

impl Sender {
    pub fn node_id(self) -> NodeId {
        self.member.id
    }
}

/// An accepted connection. It has a sender only after a verified hello, and buffers at most one
/// incomplete frame.
#[derive(Debug, Default)]
pub struct Inbound {
    remote: Remote,
    accepted_at: Nanos,
    sender: Option<Sender>,
    partial_frame: Vec<u8>,
    /// When the order stage last heard of this connection's bytes.
    reported_at: Nanos,
    /// The challenge that the caller must respond to.
    challenge: Option<Challenge>,
    /// The state of the `PeerQuery`, if the peer has sent one instead of a hello.
    query_state: QueryState,
    /// A query that has yet to be forwarded to the admin port.
    admin_query: Option<AdminQuery>,
    /// Output that waits for the send in flight to complete.
    reply: Vec<u8>,
    is_sending: bool,
}

impl Inbound {
    pub fn new(now: Nanos, remote: Remote) -> Inbound {
        Inbound { remote, accepted_at: now, ..Inbound::default() }
    }

    pub fn remote(&self) -> &Remote {
        &self.remote
    }

    pub fn accepted_at(&self) -> Nanos {
        self.accepted_at
    }

    pub fn sender(&self) -> Option<Sender> {
        self.sender
    }

    /// Whether the connection has a sender, and `predicate` selects it.
    pub fn is_from(&self, predicate: impl FnOnce(Sender) -> bool) -> bool {
        self.sender.is_some_and(predicate)
    }

    /// The memory for the incomplete frame.
    pub fn buffer_bytes(&self) -> usize {
        self.partial_frame.capacity()
    }

    // Input.

    /// Passes the unread input to `consume`, and keeps what it leaves for the next call.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        consume: impl FnOnce(&mut Inbound, &mut &[u8]) -> Result<(), &'static str>,
    ) -> Result<(), &'static str> {
        if self.partial_frame.is_empty() {
            let mut input = bytes;
            consume(self, &mut input)?;
            self.partial_frame.extend_from_slice(input);
        } else {
            let mut buffer = std::mem::take(&mut self.partial_frame);
            buffer.extend_from_slice(bytes);
            let mut input = &buffer[..];
            consume(self, &mut input)?;

            let consumed = buffer.len() - input.len();
            buffer.drain(..consumed);
            self.partial_frame = buffer;
        }

        if self.partial_frame.len() > FRAME_MAX + HELLO_MAX {
            return Err("a frame exceeds the size limit");
        }
        Ok(())
    }

    pub fn on_message(&mut self, now: Nanos) {
        self.reported_at = now;
    }

    /// Returns true if the order stage should hear now that a message is still arriving.
    pub fn report_partial_message(&mut self, now: Nanos) -> bool {
        let is_due = now.since(self.reported_at) >= PARTIAL_MESSAGE_INTERVAL;
        if is_due {
            self.reported_at = now;
        }
        is_due
    }

    /// Reads and authenticates a query, if the caller sends one before its hello.
    pub fn read_query(
        &mut self,
        input: &mut &[u8],
        node_id: NodeId,
        members: &Members,
        auth: &mut Authenticator,
    ) -> Result<QueryProgress, &'static str> {
        let identity = self.remote.identity.as_deref();
        self.query_state.read(input, identity, node_id, members, auth, &mut self.reply)
    }

    /// Reads and verifies the caller's hello. Returns `Ok(None)` if more input is needed. `check`
    /// may reject the hello before any proof is verified.
    ///
    /// The first call reads the hello. If both sides have a secret, that call sends a challenge,
    /// and a later call reads the response.
    pub fn read_hello(
        &mut self,
        input: &mut &[u8],
        auth: &mut Authenticator,
        check: impl FnOnce(&Hello, &Remote) -> Result<(), &'static str>,
    ) -> Result<Option<VerifiedHello>, &'static str> {
        if let Some(challenge) = &self.challenge {
            return auth.verify_response(challenge, input);
        }

        let Some(hello) = Hello::decode(input)? else { return Ok(None) };
        check(&hello, &self.remote)?;
        auth.check_recipient(&hello)?;

        match auth.challenge(hello, &mut self.reply)? {
            Some(challenge) => auth.verify_response(self.challenge.insert(challenge), input),
            None => VerifiedHello::from_signature(hello).map(Some),
        }
    }

    pub fn identify(&mut self, verified: &VerifiedHello) {
        let Hello { from, peer_state, .. } = verified.hello;
        self.sender = Some(Sender { member: from, boot: peer_state.boot, key: verified.key });
    }

    pub fn set_admin_query(&mut self, query: AdminQuery) {
        self.admin_query = Some(query);
    }

    pub fn take_admin_query(&mut self) -> Option<AdminQuery> {
        self.admin_query.take()
    }

    // Output.

    /// The bytes for the next `flush_reply`.
    pub fn reply_buffer(&mut self) -> &mut Vec<u8> {
        &mut self.reply
    }

    pub fn flush_reply(&mut self, conn: ConnId, net: &mut impl Net) {
        if !self.is_sending && !self.reply.is_empty() {
            self.is_sending = true;
            net.send(conn, std::mem::take(&mut self.reply));
        }
    }

    pub fn on_sent(&mut self, conn: ConnId, net: &mut impl Net) {
        self.is_sending = false;
        self.flush_reply(conn, net);
    }
}
