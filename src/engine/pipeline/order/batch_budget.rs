//! Limits the rate of batches with a token bucket.
//!
//! A small batch costs every node as many synced writes, messages and wake-ups as a large one. A
//! light load stays within the budget, so each write gets its batch at once. Under a higher load,
//! writes wait for the next token and share a batch. `Window::batch_interval` sets the rate.
//!
//! A large batch needs no token. Under a full load, the nodes would be idle while it waited.

use quorate_base::Nanos;

/// The number of tokens that the bucket holds. Random arrivals at nine tenths of the rate rarely
/// empty such a bucket.
const BURST_BATCHES: u64 = 16;
/// A smaller batch always needs a token.
const LARGE_BYTES_MIN: usize = 24 << 10;
/// A batch of this size never needs a token.
const LARGE_BYTES_MAX: usize = 128 << 10;
/// With no batch in flight, a batch waits this long for a token. That is enough for the clients of
/// the last commit to send their next writes, and for the rest of a burst to arrive.
const IDLE_WAIT: Nanos = Nanos(250_000);
/// It waits longer while writes arrive with less than this gap. Otherwise a steady load on a fast
/// disk would ignore the budget.
const ARRIVAL_GAP: Nanos = Nanos(150_000);
/// The limit of that wait. After a stall of the disk, the next token may be far away.
const IDLE_WAIT_MAX: Nanos = Nanos(1_000_000);
/// After this many batches without concurrent writes, the budget assumes a single writer.
const SEQUENTIAL_BATCHES: u8 = 8;

/// The commands that wait for a batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    pub bytes: usize,
    pub first_arrival: Nanos,
    pub last_arrival: Nanos,
}

/// The state of the leader's earlier batches.
#[derive(Clone, Copy, Debug)]
pub struct Pacing {
    /// The time in which the bucket gains one token.
    pub interval: Nanos,
    /// The time of the last commit, if no batch is in flight.
    pub idle_since: Option<Nanos>,
    pub in_flight_bytes: usize,
}

impl Pacing {
    /// A large batch has three quarters of the size of those in flight. A closed loop then keeps two
    /// or three batches in flight, for any number of clients.
    fn large_batch_bytes(&self) -> usize {
        (self.in_flight_bytes / 4 * 3).clamp(LARGE_BYTES_MIN, LARGE_BYTES_MAX)
    }
}

/// The bucket counts its tokens as time: it gains one token in each interval.
#[derive(Debug, Default)]
pub struct BatchBudget {
    /// The tokens stand for the time since this instant, up to the bucket's capacity.
    empty_at: Nanos,
    /// The number of further sequential writes after which the budget assumes a single writer.
    batches_until_sequential: u8,
}

impl BatchBudget {
    /// When the leader may seal the next batch.
    pub fn due_at(&self, backlog: Backlog, pacing: Pacing) -> Nanos {
        if backlog.bytes >= pacing.large_batch_bytes() {
            return Nanos(0);
        }

        let token_at = self.empty_at.plus(pacing.interval);
        match pacing.idle_since {
            None => token_at,
            // A single sequential writer would wait in vain for other writes.
            Some(_) if self.batches_until_sequential == 0 => Nanos(0),
            Some(time) => {
                let start = time.max(backlog.first_arrival);
                let gap_end = backlog.last_arrival.plus(ARRIVAL_GAP);
                token_at.min(gap_end.clamp(start.plus(IDLE_WAIT), start.plus(IDLE_WAIT_MAX)))
            }
        }
    }

    /// Takes a token for a batch. The bucket owes at most one token afterwards.
    pub fn on_sealed(&mut self, now: Nanos, backlog: Backlog, pacing: Pacing) {
        let capacity = Nanos(BURST_BATCHES * pacing.interval.0);
        let empty_at = self.empty_at.max(now.since(capacity)).plus(pacing.interval);
        self.empty_at = empty_at.min(now.plus(pacing.interval));

        let is_sequential = backlog.first_arrival == backlog.last_arrival
            && pacing.idle_since.is_some_and(|time| time <= backlog.first_arrival);
        self.batches_until_sequential = if is_sequential {
            self.batches_until_sequential.saturating_sub(1)
        } else {
            SEQUENTIAL_BATCHES
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Nanos = Nanos(100_000_000);
    const ONE_WRITE: Backlog = Backlog { bytes: 0, first_arrival: NOW, last_arrival: NOW };
    const BUSY: Pacing =
        Pacing { interval: Nanos(1_000_000), idle_since: None, in_flight_bytes: 0 };
    const IDLE: Pacing = Pacing { idle_since: Some(Nanos(0)), ..BUSY };

    fn exhausted_budget() -> BatchBudget {
        let mut budget = BatchBudget::default();
        for _ in 0..BURST_BATCHES {
            assert!(budget.due_at(ONE_WRITE, BUSY) <= NOW);
            budget.on_sealed(NOW, ONE_WRITE, BUSY);
        }
        budget
    }

    #[test]
    fn after_a_burst_only_a_large_batch_goes_without_a_token() {
        let wait_us = |kib: usize, in_flight_kib: usize| {
            let backlog = Backlog { bytes: kib << 10, ..ONE_WRITE };
            let pacing = Pacing { in_flight_bytes: in_flight_kib << 10, ..BUSY };
            exhausted_budget().due_at(backlog, pacing).since(NOW).0 / 1000
        };
        assert_eq!([wait_us(4, 4), wait_us(59, 80), wait_us(127, 4000)], [1000; 3]);
        assert_eq!([wait_us(24, 4), wait_us(60, 80), wait_us(128, 4000)], [0; 3]);
    }

    #[test]
    fn an_idle_pipeline_waits_only_briefly_after_a_stall() {
        let after_stall = Pacing { interval: Nanos::from_millis(300), ..IDLE };
        assert_eq!(exhausted_budget().due_at(ONE_WRITE, after_stall), NOW.plus(IDLE_WAIT));

        let steady_load = Backlog { last_arrival: NOW.plus(IDLE_WAIT_MAX), ..ONE_WRITE };
        assert_eq!(exhausted_budget().due_at(steady_load, after_stall), NOW.plus(IDLE_WAIT_MAX));
    }

    #[test]
    fn a_lone_writer_does_not_wait_and_owes_at_most_one_token() {
        let mut budget = exhausted_budget();
        for count in 0..100 {
            assert_eq!(budget.due_at(ONE_WRITE, IDLE) <= NOW, count >= SEQUENTIAL_BATCHES);
            budget.on_sealed(NOW, ONE_WRITE, IDLE);
        }
        assert_eq!(budget.due_at(ONE_WRITE, BUSY), NOW.plus(Nanos::from_millis(2)));
    }

    #[test]
    fn two_alternating_writers_are_not_taken_for_one() {
        let mut budget = exhausted_budget();
        let after_commit = Pacing { idle_since: Some(NOW.plus(Nanos(1))), ..BUSY };
        (0..100).for_each(|_| budget.on_sealed(NOW, ONE_WRITE, after_commit));
        assert!(budget.due_at(ONE_WRITE, after_commit) > NOW.plus(IDLE_WAIT));
    }
}
