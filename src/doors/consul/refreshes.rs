//! Batches TTL check updates that change nothing. Such a refresh resets the leader's timer and bypasses the log (see
//! `catalog::heartbeats`). If the timer has just expired, the update is written to the log instead.
//!
//! Each update needs a quorum to confirm the leader, so concurrent updates share a round. A single client is not delayed.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

/// How long an update is kept in case the leader reports that its timer had expired.
const RETENTION: Nanos = Nanos(1_000_000_000);
const RECENT_UPDATES_MAX: usize = 4096;
/// The minimum interval between rounds.
const ROUND_INTERVAL: Nanos = Nanos(10_000_000);

#[derive(Default)]
pub struct RefreshBatcher {
    /// Recent updates: arrival time, timer, and the payload of the equivalent write.
    recent_updates: VecDeque<(Nanos, u64, Vec<u8>)>,
    /// The connections and timers for the next round.
    next_round: Vec<(ConnId, u64)>,
    /// The connection of the last round, if that round had only one update.
    last_conn: Option<ConnId>,
    not_before: Nanos,
}

impl RefreshBatcher {
    pub fn push(&mut self, now: Nanos, conn: ConnId, timer: u64, payload: &[u8]) {
        if self.last_conn == Some(conn) {
            self.not_before = now;
        }
        self.next_round.push((conn, timer));
        let is_old = |(time, ..): &(Nanos, u64, Vec<u8>)| time.plus(RETENTION) < now;
        while self.recent_updates.len() >= RECENT_UPDATES_MAX || self.recent_updates.front().is_some_and(is_old) {
            self.recent_updates.pop_front();
        }
        self.recent_updates.push_back((now, timer, payload.to_vec()));
    }

    pub fn deadline(&self) -> Nanos {
        if self.next_round.is_empty() { Nanos::MAX } else { self.not_before }
    }

    pub fn take_round(&mut self, now: Nanos) -> Vec<(ConnId, u64)> {
        let round = std::mem::take(&mut self.next_round);
        self.last_conn = if let [(conn, _)] = round[..] { Some(conn) } else { None };
        self.not_before = now.plus(ROUND_INTERVAL);
        round
    }

    /// Removes the latest update of an expired timer, and returns the payload of the equivalent write.
    pub fn take_payload(&mut self, timer: u64) -> Option<Vec<u8>> {
        let index = self.recent_updates.iter().rposition(|(_, entry_timer, _)| *entry_timer == timer)?;
        self.recent_updates.remove(index).map(|(.., payload)| payload)
    }
}
