//! Batches refreshes, which are updates of TTL checks that change neither status nor output. A
//! refresh only resets the check's timer on the leader and is not logged (see
//! `catalog::heartbeats`). If the timer has just expired, the update is logged after all.
//!
//! Each refresh needs a quorum to confirm the leader, so concurrent refreshes are sent together as
//! one round. A client that is alone in refreshing is not delayed.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

/// How long an update is kept in case the leader reports that its timer had expired.
const RETENTION: Nanos = Nanos(1_000_000_000);
const RECENT_UPDATES_MAX: usize = 4096;
/// The minimum interval between two rounds of refreshes.
const ROUND_INTERVAL: Nanos = Nanos(10_000_000);

#[derive(Default)]
pub struct RefreshBatcher {
    /// The recent refreshes, each with its arrival time, its timer's id, and the payload of the
    /// equivalent logged write.
    recent_updates: VecDeque<(Nanos, u64, Vec<u8>)>,
    /// The refreshes that wait for the next round, each as its connection and its timer's id.
    next_round: Vec<(ConnId, u64)>,
    /// The connection that the last round served, if that round had only one refresh.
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
        while self.recent_updates.len() >= RECENT_UPDATES_MAX
            || self.recent_updates.front().is_some_and(is_old)
        {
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

    /// Removes the latest update of an expired timer, and returns the payload of the equivalent
    /// write.
    pub fn take_payload(&mut self, timer: u64) -> Option<Vec<u8>> {
        let index =
            self.recent_updates.iter().rposition(|(_, entry_timer, _)| *entry_timer == timer)?;
        self.recent_updates.remove(index).map(|(.., payload)| payload)
    }
}
