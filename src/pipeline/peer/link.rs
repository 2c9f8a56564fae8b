//! The connection that this node dials to another one, and the output that waits for it.

use std::net::{IpAddr, SocketAddr};

use quorate_base::{ConnId, Nanos, host_of};
use quorate_replica::Hello;

use super::REDIAL;

/// The connection that this node dials, and on which it sends.
#[derive(Debug)]
pub struct Link {
    /// As in the configuration: a host name or an IP address, and the port.
    pub address: String,
    pub state: LinkState,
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
            outbox: Vec::new(),
            in_flight: false,
            spare: Vec::new(),
            pause: REDIAL,
            guest: false,
            told: false,
            greeting: None,
        }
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
