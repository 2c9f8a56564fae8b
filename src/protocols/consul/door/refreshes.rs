//! Batches refreshes, which are updates of TTL checks that change neither status nor output. A
//! refresh only resets the check's timer on the leader and is not logged (see
//! `catalog::heartbeats`). If the timer has just expired, the update is logged after all.
//!
//! Each refresh needs a quorum to confirm the leader, so concurrent refreshes are sent together as
//! one round. A client that is alone in refreshing is not delayed.

use std::collections::VecDeque;

use quorate_base::meter::{Meter, Rate};
use quorate_base::{ConnId, Nanos};

/// How long an update is kept in case the leader reports that its timer had expired.
const RETENTION: Nanos = Nanos(1_000_000_000);

/// The memory for those updates. Each counts as at least `UPDATE_BYTES`.
const RECENT_BYTES_MAX: usize = 4 << 20;
const UPDATE_BYTES: usize = 1 << 10;
/// The minimum interval between two rounds of refreshes.
const ROUND_INTERVAL: Nanos = Nanos(10_000_000);

#[derive(Default)]
pub struct RefreshBatcher {
    /// The recent refreshes, each with its arrival time, its timer's id, and the payload of the
    /// equivalent logged write.
    recent_updates: VecDeque<(Nanos, u64, Vec<u8>)>,
    recent_bytes: usize,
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
        self.recent_bytes += payload.len().max(UPDATE_BYTES);
        while self
            .recent_updates
            .front()
            .is_some_and(|oldest| self.recent_bytes > RECENT_BYTES_MAX || is_old(oldest))
        {
            self.remove(0);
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
    pub fn take_payload(&mut self, timer: u64, meter: &Meter) -> Option<Vec<u8>> {
        meter.charge_each(Rate::PARSE, self.recent_updates.len());
        let index =
            self.recent_updates.iter().rposition(|(_, entry_timer, _)| *entry_timer == timer)?;
        self.remove(index)
    }

    fn remove(&mut self, index: usize) -> Option<Vec<u8>> {
        let (.., payload) = self.recent_updates.remove(index)?;
        self.recent_bytes -= payload.len().max(UPDATE_BYTES);
        Some(payload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_updates_are_bounded_in_bytes() {
        let mut batcher = RefreshBatcher::default();
        for timer in 0..200 {
            batcher.push(Nanos(0), ConnId { slot: 1, generation: 1 }, timer, &vec![0; 40_000]);
        }

        let meter = Meter::unlimited();
        let payloads = (0..200).filter_map(|timer| batcher.take_payload(timer, &meter));
        assert_eq!(payloads.count(), RECENT_BYTES_MAX / 40_000);
        assert_eq!(batcher.recent_bytes, 0);
    }
}
