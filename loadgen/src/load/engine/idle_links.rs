//! Chooses the connection for the next operation.

use std::collections::VecDeque;

use crate::clock::Clock;

/// The maximum number of connections over which an open loop spreads the operations that are due at
/// once. Each connection costs a system call, so using more connections would delay later sends.
/// The next turn uses the next group of connections.
const CONNS_PER_TURN: usize = 64;

/// The indexes of the links that may have a free slot, each at most once, in the order in which
/// they are used.
///
/// A closed loop fills the first link before it uses the next. An open loop calls `advance` after
/// each operation, and so goes round-robin over the first `CONNS_PER_TURN` links.
pub struct IdleLinks {
    queue: VecDeque<usize>,
    is_queued: Vec<bool>,
    /// The position of the current link in `queue`.
    cursor: usize,
    /// The number of links at the front of `queue` that this turn has used.
    used_count: usize,
    unblocked_at: u64,
}

impl IdleLinks {
    pub fn new(link_count: usize) -> IdleLinks {
        IdleLinks {
            queue: VecDeque::new(),
            is_queued: vec![false; link_count],
            cursor: 0,
            used_count: 0,
            unblocked_at: 0,
        }
    }

    pub fn insert(&mut self, index: usize, clock: Clock) {
        if self.is_queued[index] {
            return;
        }

        if self.queue.is_empty() {
            self.unblocked_at = clock.now();
        }
        self.is_queued[index] = true;
        self.queue.push_back(index);
    }

    /// The last time at which a slot became free after all slots had been busy.
    pub fn unblocked_at(&self) -> u64 {
        self.unblocked_at
    }

    pub fn current(&self) -> Option<usize> {
        self.queue.get(self.cursor).copied()
    }

    pub fn remove_current(&mut self) {
        if let Some(index) = self.queue.remove(self.cursor) {
            self.is_queued[index] = false;
        }
        if self.cursor >= self.queue.len() {
            self.cursor = 0;
        }
    }

    pub fn advance(&mut self) {
        self.cursor += 1;
        self.used_count = self.used_count.max(self.cursor);
        if self.cursor >= self.queue.len().min(CONNS_PER_TURN) {
            self.cursor = 0;
        }
    }

    /// Moves the links that this turn has used to the end of the queue.
    pub fn end_turn(&mut self) {
        self.queue.rotate_left(self.used_count.min(self.queue.len()));
        self.cursor = 0;
        self.used_count = 0;
    }
}
