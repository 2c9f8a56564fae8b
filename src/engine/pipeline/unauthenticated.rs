//! Connections between nodes whose other side has not identified itself yet.
//!
//! These connections are limited in number and duration. At the limit, a new connection replaces
//! the oldest one. Members identify themselves quickly, so unauthenticated peers cannot lock them
//! out.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

const CONNECTIONS_MAX: usize = 64;

/// How long a connection may take to identify itself.
const HANDSHAKE_TIMEOUT: Nanos = Nanos(10_000_000_000);

#[derive(Debug, Default)]
pub struct UnauthenticatedPeers {
    /// The connections with their deadlines, oldest first.
    connections: VecDeque<(Nanos, ConnId)>,
}

impl UnauthenticatedPeers {
    /// Adds a connection. If that exceeds the limit, returns the oldest connection, which the
    /// caller must close.
    pub fn admit(&mut self, now: Nanos, conn: ConnId) -> Option<ConnId> {
        self.connections.push_back((now.plus(HANDSHAKE_TIMEOUT), conn));
        if self.connections.len() > CONNECTIONS_MAX {
            self.connections.pop_front().map(|(_, oldest)| oldest)
        } else {
            None
        }
    }

    /// Removes a connection that has identified itself or is closed.
    pub fn remove(&mut self, conn: ConnId) {
        self.connections.retain(|(_, other)| *other != conn);
    }

    /// Removes and returns a connection whose deadline has passed.
    pub fn pop_expired(&mut self, now: Nanos) -> Option<ConnId> {
        if self.deadline() > now {
            return None;
        }
        self.connections.pop_front().map(|(_, conn)| conn)
    }

    /// The earliest handshake deadline, or `Nanos::MAX` if there is none.
    pub fn deadline(&self) -> Nanos {
        self.connections.front().map_or(Nanos::MAX, |(deadline, _)| *deadline)
    }
}
