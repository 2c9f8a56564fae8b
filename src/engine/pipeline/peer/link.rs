//! The outbound connection to a peer, and its queued output.

use std::net::{IpAddr, SocketAddr};

use quorate_base::{ConnId, Fingerprint, Nanos, host_of};
use quorate_replica::{Hello, Msg};

use super::{REDIAL_DELAY, REDIAL_DELAY_MAX};

/// A connection that this node dials to send messages to a peer.
#[derive(Debug)]
pub struct Link {
    /// The peer's host name or IP address, and its port.
    pub address: String,
    pub state: LinkState,
    /// The ordinal of the `PeerOut::Up` event that announced the current connection, counted from 1
    /// over all links.
    pub up_event_number: u64,
    pub outbox: Vec<u8>,
    /// Whether a send is in flight.
    pub is_sending: bool,
    /// The buffer of the last completed send, kept for reuse as `outbox`.
    pub spare_buffer: Vec<u8>,
    pub backoff: Nanos,
    /// The earliest time for the next dial after the loss of an established connection.
    pub next_quick_redial_at: Nanos,
    /// Whether the peer has connected to this node without being in this node's configuration. The
    /// link exists while that peer is connected. Without such a link, a node that missed a
    /// membership change could not respond to the new members and would never learn of them.
    pub is_non_member: bool,
    /// If the peer is a non-member, the key that it presented. See `Authenticator::sign_hello_for`.
    pub recipient: Option<Fingerprint>,
    /// Whether the hello on this link included this node's address from the configuration.
    pub has_sent_address: bool,
    /// Whether the peer has ever sent a challenge, which shows that it has a secret.
    pub has_secret: bool,
    /// During authentication, the hello that was sent and the part of the peer's challenge received
    /// so far.
    pub handshake: Option<(Hello, Vec<u8>)>,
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

    /// Takes the link down after a failed dial or a lost connection, and sets the time of the next
    /// dial.
    pub fn schedule_redial(&mut self, now: Nanos) {
        let dial_at;
        if matches!(self.state, LinkState::Up(_)) {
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

    /// Whether this link may carry `msg`. `links_seen` is the number of `PeerOut::Up` events that
    /// the order stage had seen when it created the message.
    ///
    /// Once a leader has received a command from an origin, it ignores all earlier commands of that
    /// origin. Some earlier commands may have been lost with the previous connection. A new
    /// connection therefore carries no commands until the order stage has noticed the connection
    /// and resent all pending commands.
    pub fn accepts(&self, msg: &Msg, links_seen: u64) -> bool {
        matches!(self.state, LinkState::Up(_))
            && (links_seen >= self.up_event_number || !matches!(msg, Msg::Forward { .. }))
    }

    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// The peer's IP address, or `None` if its address is a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.parse::<SocketAddr>().ok().map(|address| address.ip())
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

impl LinkState {
    pub fn conn(self) -> Option<ConnId> {
        match self {
            LinkState::Up(conn) | LinkState::Authenticating { conn, .. } => Some(conn),
            _ => None,
        }
    }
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
