//! The outbound connection to a peer, and its queued output.

use std::net::{IpAddr, SocketAddr};

use quorate_base::ports::Net;
use quorate_base::{ConnId, Fingerprint, Nanos, host_of};
use quorate_replica::{Hello, Msg};

use super::auth::Authenticator;

/// The initial backoff after a failed dial.
const REDIAL_DELAY: Nanos = Nanos(20_000_000);
/// The maximum delay between dials. If a dial is still pending after this long, a second dial
/// starts in parallel, in case the network has recovered. The first dial to succeed wins, however
/// late, because the peer may be distant.
pub const REDIAL_DELAY_MAX: Nanos = Nanos(250_000_000);
/// How long the dialled node may take to prove that it has the cluster's secret.
const AUTH_TIMEOUT: Nanos = Nanos(2_000_000_000);
/// Replaces `AUTH_TIMEOUT` while the secret is optional and the peer has never sent a challenge.
/// After this time, the link is used without a proof.
const OPTIONAL_AUTH_TIMEOUT: Nanos = Nanos(200_000_000);

/// A connection that this node dials to send messages to a peer. It accepts messages only while it
/// is up, and has at most one send in flight.
#[derive(Debug)]
pub struct Link {
    /// The peer's host name or IP address, and its port.
    address: String,
    state: LinkState,
    /// The ordinal of the `PeerOut::Up` event that announced the current connection, counted from 1
    /// over all links.
    up_event_number: u64,
    outbox: Vec<u8>,
    /// Whether a send is in flight.
    is_sending: bool,
    /// The buffer of the last completed send, kept for reuse as `outbox`.
    spare_buffer: Vec<u8>,
    backoff: Nanos,
    /// The earliest time for the next dial after the loss of an established connection.
    next_quick_redial_at: Nanos,
    /// Whether the peer has connected to this node without being in this node's configuration. The
    /// link exists while that peer is connected. Without such a link, a node that missed a
    /// membership change could not respond to the new members and would never learn of them.
    is_non_member: bool,
    /// If the peer is a non-member, the key that it presented. See `Authenticator::sign_hello_for`.
    recipient: Option<Fingerprint>,
    /// Whether the hello on this link included this node's address from the configuration.
    has_sent_address: bool,
    /// Whether the peer has ever sent a challenge, which shows that it has a secret.
    has_secret: bool,
    /// During authentication, the hello that was sent and the part of the peer's challenge received
    /// so far.
    handshake: Option<(Hello, Vec<u8>)>,
}

/// How far the handshake is after the hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handshake {
    /// The cluster has no secret, so the link can be activated.
    Complete,
    AwaitingChallenge,
}

impl Link {
    pub fn new(address: String, dial_at: Nanos) -> Link {
        Link {
            address,
            state: LinkState::Down { dial_at },
            up_event_number: 0,
            outbox: Vec::new(),
            is_sending: false,
            spare_buffer: Vec::new(),
            backoff: REDIAL_DELAY,
            next_quick_redial_at: Nanos(0),
            is_non_member: false,
            recipient: None,
            has_sent_address: false,
            has_secret: false,
            handshake: None,
        }
    }

    // Dials.

    /// Records a dial, and returns the time of the next one.
    pub fn begin_dial(&mut self, now: Nanos, token: u64) -> Nanos {
        let first_token = match self.state {
            LinkState::Dialling { first_token, .. } => first_token,
            _ => token,
        };
        let redial_at = now.plus(REDIAL_DELAY_MAX);
        self.state = LinkState::Dialling { first_token, last_token: token, redial_at };
        redial_at
    }

    /// Makes the next dial due at once, unless the link has a connection.
    pub fn dial_now(&mut self) {
        if let LinkState::Down { dial_at } | LinkState::Dialling { redial_at: dial_at, .. } =
            &mut self.state
        {
            *dial_at = Nanos(0);
        }
    }

    /// Whether the dial with this token may still open the link.
    pub fn awaits_dial(&self, token: u64) -> bool {
        matches!(self.state, LinkState::Dialling { first_token, .. } if first_token <= token)
    }

    pub fn is_latest_dial(&self, token: u64) -> bool {
        matches!(self.state, LinkState::Dialling { last_token, .. } if last_token == token)
    }

    /// Takes the link down after a failed dial or a lost connection.
    pub fn on_lost(&mut self, now: Nanos) {
        self.schedule_redial(now);
        self.handshake = None;
        self.outbox.clear();
        self.is_sending = false;
    }

    fn schedule_redial(&mut self, now: Nanos) {
        let dial_at;
        if self.is_up() {
            // Redial at once, because a refused dial quickly shows that the peer's process is gone.
            // Limit the rate of these redials, so that a peer that closes each connection after the
            // handshake does not keep both nodes busy.
            dial_at = now.max(self.next_quick_redial_at);
            self.next_quick_redial_at = dial_at.plus(REDIAL_DELAY);
            self.backoff = REDIAL_DELAY;
        } else {
            dial_at = now.plus(self.backoff);
            self.backoff = Nanos(2 * self.backoff.0).min(REDIAL_DELAY_MAX);
        }
        self.state = LinkState::Down { dial_at };
    }

    /// Forgets the connection and the backoff, and dials again at `now`.
    pub fn restart(&mut self, now: Nanos) {
        let Link { is_non_member, recipient, .. } = *self;
        let address = std::mem::take(&mut self.address);
        *self = Link { is_non_member, recipient, ..Link::new(address, now) };
    }

    // The handshake.

    /// Signs `hello`, and sends it on a new connection. `has_address` says whether the address in
    /// the hello comes from the configuration.
    pub fn send_hello(
        &mut self,
        now: Nanos,
        conn: ConnId,
        hello: Hello,
        has_address: bool,
        auth: &mut Authenticator,
        net: &mut impl Net,
    ) -> Handshake {
        let hello = if self.is_non_member {
            auth.sign_hello_for(hello, self.recipient)
        } else {
            auth.sign_hello(hello)
        };
        self.has_sent_address = has_address;

        let mut buffer = std::mem::take(&mut self.spare_buffer);
        buffer.clear();
        hello.encode(&mut buffer);
        self.outbox.clear();
        self.is_sending = true;
        net.send(conn, buffer);

        if auth.secrets.is_none() {
            return Handshake::Complete;
        }
        let may_lack_secret = auth.is_secret_optional() && !self.has_secret;
        let timeout = if may_lack_secret { OPTIONAL_AUTH_TIMEOUT } else { AUTH_TIMEOUT };
        self.state = LinkState::Authenticating { conn, deadline: now.plus(timeout) };
        self.handshake = Some((hello, Vec::new()));
        Handshake::AwaitingChallenge
    }

    /// Collects the peer's challenge. See `Authenticator::respond` for the result.
    pub fn on_challenge_bytes(
        &mut self,
        bytes: &[u8],
        auth: &Authenticator,
    ) -> Result<Option<(Vec<u8>, bool)>, &'static str> {
        self.has_secret = true;
        let Some((hello, challenge)) = &mut self.handshake else { return Ok(None) };
        challenge.extend_from_slice(bytes);
        auth.respond(hello, challenge)
    }

    /// Marks the link as up, and queues `initial_bytes` to be sent before any message.
    pub fn activate(&mut self, conn: ConnId, initial_bytes: Vec<u8>, up_event_number: u64) {
        self.state = LinkState::Up(conn);
        self.up_event_number = up_event_number;
        self.handshake = None;
        self.outbox = initial_bytes;
        self.backoff = REDIAL_DELAY;
    }

    pub fn has_sent_address(&self) -> bool {
        self.has_sent_address
    }

    // Output.

    /// Queues a message. Returns false if the link drops it instead.
    pub fn enqueue(&mut self, msg: &Msg, links_seen: u64) -> bool {
        let is_accepted = self.accepts(msg, links_seen);
        if is_accepted {
            msg.encode(&mut self.outbox);
        }
        is_accepted
    }

    /// Whether this link may carry `msg`. `links_seen` is the number of `PeerOut::Up` events that
    /// the order stage had seen when it created the message.
    ///
    /// Once a leader has received a command from an origin, it ignores all earlier commands of that
    /// origin. Some earlier commands may have been lost with the previous connection. A new
    /// connection therefore carries no commands until the order stage has noticed the connection
    /// and resent all pending commands.
    fn accepts(&self, msg: &Msg, links_seen: u64) -> bool {
        self.is_up() && (links_seen >= self.up_event_number || !matches!(msg, Msg::Forward { .. }))
    }

    /// Returns all queued output, unless a send is in flight. The caller must send it.
    pub fn take_output(&mut self) -> Option<Vec<u8>> {
        if self.is_sending || self.outbox.is_empty() {
            return None;
        }

        self.is_sending = true;
        self.spare_buffer.clear();
        Some(std::mem::replace(&mut self.outbox, std::mem::take(&mut self.spare_buffer)))
    }

    pub fn on_sent(&mut self, buffer: Vec<u8>) {
        self.is_sending = false;
        self.spare_buffer = buffer;
    }

    pub fn queued_bytes(&self) -> usize {
        self.outbox.len()
    }

    pub fn is_blocked_on_send(&self) -> bool {
        self.is_sending && !self.outbox.is_empty()
    }

    // The peer.

    pub fn is_non_member(&self) -> bool {
        self.is_non_member
    }

    pub fn mark_member(&mut self) {
        self.is_non_member = false;
    }

    /// Keeps the link for a caller that has presented `key`, although the configuration lacks it.
    pub fn mark_non_member(&mut self, key: Option<Fingerprint>) {
        self.is_non_member = true;
        self.recipient = key;
    }

    /// Points the link to a non-member at a new caller, if that caller has another key.
    pub fn redirect(&mut self, address: String, key: Option<Fingerprint>) {
        if !self.is_non_member || self.recipient == key {
            return;
        }
        self.address = address;
        self.recipient = key;

        // Abandon a pending dial. It goes to the previous caller's address, and that caller must
        // not get a hello for the new key.
        if let LinkState::Dialling { .. } = self.state {
            self.state = LinkState::Down { dial_at: Nanos(0) };
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// The peer's IP address, or `None` if its address is a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.parse::<SocketAddr>().ok().map(|address| address.ip())
    }

    // Status.

    pub fn state(&self) -> LinkState {
        self.state
    }

    pub fn is_up(&self) -> bool {
        matches!(self.state, LinkState::Up(_))
    }

    pub fn conn(&self) -> Option<ConnId> {
        match self.state {
            LinkState::Up(conn) | LinkState::Authenticating { conn, .. } => Some(conn),
            LinkState::Down { .. } | LinkState::Dialling { .. } => None,
        }
    }

    pub fn describe(&self) -> String {
        format!("{:?}, {} bytes wait, in flight {}", self.state, self.outbox.len(), self.is_sending)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    Down {
        dial_at: Nanos,
    },
    /// The dials with tokens from `first_token` to `last_token` may be in progress. Another dial
    /// starts at `redial_at`.
    Dialling {
        first_token: u64,
        last_token: u64,
        redial_at: Nanos,
    },
    /// The hello was sent, and the other node has yet to prove that it has the cluster's secret.
    Authenticating {
        conn: ConnId,
        deadline: Nanos,
    },
    Up(ConnId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_of_two_quick_losses_redials_at_once() {
        let mut link = Link::new("a:1".into(), Nanos(0));
        let now = Nanos::from_millis(1000);
        for dial_at in [now, now.plus(REDIAL_DELAY)] {
            link.state = LinkState::Up(ConnId { slot: 0, generation: 0 });
            link.schedule_redial(now);
            assert_eq!(link.state, LinkState::Down { dial_at });
        }
    }
}
