//! A queue of connections that time out after a constant delay.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

/// Connections with their deadlines. Each deadline follows its insertion by the same delay, so the
/// queue is sorted. An entry stays until its deadline, even if its connection ends earlier.
pub struct DeadlineQueue {
    delay: Nanos,
    entries: VecDeque<(Nanos, ConnId)>,
}

impl DeadlineQueue {
    pub fn new(delay: Nanos) -> DeadlineQueue {
        DeadlineQueue { delay, entries: VecDeque::new() }
    }

    pub fn push(&mut self, now: Nanos, conn: ConnId) {
        self.entries.push_back((now.plus(self.delay), conn));
    }

    /// Removes the first connection if its deadline has passed.
    pub fn pop_expired(&mut self, now: Nanos) -> Option<ConnId> {
        self.entries.front().filter(|(deadline, _)| *deadline <= now)?;
        self.entries.pop_front().map(|(_, conn)| conn)
    }

    /// The earliest deadline, or `Nanos::MAX` if the queue is empty.
    pub fn next_deadline(&self) -> Nanos {
        self.entries.front().map_or(Nanos::MAX, |(deadline, _)| *deadline)
    }

    /// Returns the connections from `position` on, oldest first.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = ConnId> {
        self.entries.iter().skip(position).map(|(_, conn)| *conn)
    }
}
