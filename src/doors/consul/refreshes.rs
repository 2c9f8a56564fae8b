//! Batches TTL check updates that change nothing. Such an update resets the leader's timer and bypasses the log (see
//! `catalog::beats`). If the timer has just expired, the update becomes a write after all.
//!
//! Each update needs a quorum to confirm the leader, so concurrent updates share a round. A single client is not delayed.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

/// How long an update is kept in case the leader reports that its timer had expired.
const MEMORY: Nanos = Nanos(1_000_000_000);
const MOST: usize = 4096;
/// The minimum interval between rounds.
const PAUSE: Nanos = Nanos(10_000_000);

#[derive(Default)]
pub struct Refreshes {
    /// Recent updates: arrival time, timer, and the payload of the equivalent write.
    recent: VecDeque<(Nanos, u64, Vec<u8>)>,
    /// The connections and timers for the next round.
    next: Vec<(ConnId, u64)>,
    /// The connection of the last round, if that round had only one update.
    last: Option<ConnId>,
    not_before: Nanos,
}

impl Refreshes {
    pub fn push(&mut self, now: Nanos, conn: ConnId, timer: u64, payload: &[u8]) {
        if self.last == Some(conn) {
            self.not_before = now;
        }
        self.next.push((conn, timer));
        let is_old = |(at, ..): &(Nanos, u64, Vec<u8>)| at.plus(MEMORY) < now;
        while self.recent.len() >= MOST || self.recent.front().is_some_and(is_old) {
            self.recent.pop_front();
        }
        self.recent.push_back((now, timer, payload.to_vec()));
    }

    pub fn due(&self) -> Nanos {
        if self.next.is_empty() { Nanos::MAX } else { self.not_before }
    }

    pub fn round(&mut self, now: Nanos) -> Vec<(ConnId, u64)> {
        let all = std::mem::take(&mut self.next);
        self.last = if let [(conn, _)] = all[..] { Some(conn) } else { None };
        self.not_before = now.plus(PAUSE);
        all
    }

    /// Returns the write for the latest update of a timer that had already expired.
    pub fn take(&mut self, timer: u64) -> Option<Vec<u8>> {
        let at = self.recent.iter().rposition(|(_, of, _)| *of == timer)?;
        self.recent.remove(at).map(|(.., payload)| payload)
    }
}
