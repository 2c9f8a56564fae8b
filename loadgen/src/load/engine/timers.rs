//! The deadlines of an engine: retries, reconnects, and the search for timeouts.

use std::collections::VecDeque;

use crate::clock::MILLI;

/// The delay before a rejected operation is retried.
pub const RETRY_PAUSE: u64 = 10 * MILLI;

/// Identifies a rejected operation. It is void once the link has another generation.
#[derive(Clone, Copy)]
pub struct Retry {
    pub link_index: usize,
    pub generation: u32,
    pub tag: u32,
}

/// Nothing is due before `next_deadline`. The reconnect and the timeout check of a new value are
/// due at once.
#[derive(Default)]
pub struct Timers {
    /// All retries wait equally long, so this queue is sorted by their due times.
    retries: VecDeque<(u64, Retry)>,
    reconnect_at: u64,
    timeout_check_at: u64,
}

impl Timers {
    pub fn next_deadline(&self) -> u64 {
        let retry_at = self.retries.front().map_or(u64::MAX, |&(due_at, _)| due_at);
        retry_at.min(self.reconnect_at).min(self.timeout_check_at)
    }

    pub fn add_retry(&mut self, retry: Retry, now: u64) {
        self.retries.push_back((now + RETRY_PAUSE, retry));
    }

    pub fn poll_retry(&mut self, now: u64) -> Option<Retry> {
        let &(_, retry) = self.retries.front().filter(|(due_at, _)| *due_at <= now)?;
        self.retries.pop_front();
        Some(retry)
    }

    pub fn reconnect_by(&mut self, time: u64) {
        self.reconnect_at = self.reconnect_at.min(time);
    }

    /// Returns whether a reconnect is due, and then clears that timer.
    pub fn poll_reconnect(&mut self, now: u64) -> bool {
        let is_due = now >= self.reconnect_at;
        if is_due {
            self.reconnect_at = u64::MAX;
        }
        is_due
    }

    /// Returns whether it is time to look for timeouts, and then schedules the next check.
    pub fn poll_timeout_check(&mut self, now: u64, timeout: u64) -> bool {
        let is_due = now >= self.timeout_check_at;
        if is_due {
            self.timeout_check_at = now + (timeout / 50).clamp(MILLI, 50 * MILLI);
        }
        is_due
    }
}
