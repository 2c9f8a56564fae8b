//! The connection that this node dials to another one, and the output that waits for it.

use std::net::{IpAddr, SocketAddr};

use quorate_base::{ConnId, Nanos, host_of};
use quorate_replica::{Hello, Msg};

use super::REDIAL;

/// The connection that this node dials, and on which it sends.
#[derive(Debug)]
pub struct Link {
    /// As in the configuration: a host name or an IP address, and the port.
    pub address: String,
    pub state: LinkState,
    /// The number of the `PeerOut::Up` event that announced the current connection.
    pub number: u64,
    pub outbox: Vec<u8>,
    pub in_flight: bool,
    /// The buffer that is not in flight.
    pub spare: Vec<u8>,
    pub pause: Nanos,
    /// A link to a caller that this node's configuration does not name. It exists while that node is connected. Without it, a
    /// node that has missed a change of members could not answer the new ones, and would never learn of them.
    pub guest: bool,
    /// This node's address has been sent to the other node.
    pub told: bool,
    /// Until the other node has proved itself: the hello that it was sent, and what has arrived of its proof.
    pub greeting: Option<(Hello, Vec<u8>)>,
}

impl Link {
    pub fn new(address: String, dial_at: Nanos) -> Link {
        Link {
            address,
            state: LinkState::Down { dial_at },
            number: 0,
            outbox: Vec::new(),
            in_flight: false,
            spare: Vec::new(),
            pause: REDIAL,
            guest: false,
            told: false,
            greeting: None,
        }
    }

    /// Whether to send a message that the order stage created after it had seen this many new links.
    ///
    /// A leader ignores the commands before the first one that it receives from an origin. Some of those may have been lost with
    /// the previous connection. So a new connection carries no commands until the order stage has noticed it and resent them all.
    pub fn accepts(&self, msg: &Msg, links_seen: u64) -> bool {
        matches!(self.state, LinkState::Up(_))
            && (links_seen >= self.number || !matches!(msg, Msg::Forward { .. }))
    }

    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// Returns `None` for a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.parse::<SocketAddr>().ok().map(|address| address.ip())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    Down {
        dial_at: Nanos,
    },
    /// Dials with these tokens are in progress; at `next` another one is started.
    Dialling {
        first: u64,
        last: u64,
        next: Nanos,
    },
    /// The hello was sent, and the other node has to send its proof.
    Greeted {
        conn: ConnId,
        until: Nanos,
    },
    Up(ConnId),
}

impl LinkState {
    pub fn conn(self) -> Option<ConnId> {
        match self {
            LinkState::Up(conn) | LinkState::Greeted { conn, .. } => Some(conn),
            _ => None,
        }
    }
}
