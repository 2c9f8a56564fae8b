//! Connections between nodes whose other side has not identified itself yet.
//!
//! These connections are limited in number and duration. At the limit, a new connection replaces the oldest one. Members identify
//! themselves quickly, so strangers cannot lock them out.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

const PLACES: usize = 64;

/// How long a connection may take to identify itself.
const PATIENCE: Nanos = Nanos(10_000_000_000);

#[derive(Debug, Default)]
pub struct Strangers {
    /// The oldest first, each with its deadline.
    waiting: VecDeque<(Nanos, ConnId)>,
}

impl Strangers {
    /// Adds a connection. Returns the one to close in exchange, if all places were taken.
    pub fn admit(&mut self, now: Nanos, conn: ConnId) -> Option<ConnId> {
        self.waiting.push_back((now.plus(PATIENCE), conn));
        if self.waiting.len() > PLACES { self.waiting.pop_front().map(|(_, oldest)| oldest) } else { None }
    }

    /// Removes a connection that has identified itself or is closed.
    pub fn forget(&mut self, conn: ConnId) {
        self.waiting.retain(|(_, other)| *other != conn);
    }

    /// Removes and returns a connection whose time is over.
    pub fn overdue(&mut self, now: Nanos) -> Option<ConnId> {
        if self.deadline() > now { None } else { self.waiting.pop_front().map(|(_, conn)| conn) }
    }

    /// The next deadline.
    pub fn deadline(&self) -> Nanos {
        self.waiting.front().map_or(Nanos::MAX, |(until, _)| *until)
    }
}
