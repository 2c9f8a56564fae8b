//! Limits the rate of batches with a token bucket.
//!
//! A small batch costs every node as many synced writes, messages and wake-ups as a large one. A
//! light load stays within the budget, so each write gets its batch at once. Under a higher load,
//! writes wait for the next token and share a batch. `Window::batch_interval` sets the rate.

use quorate_base::Nanos;

/// The number of tokens that the bucket holds.
const BURST_BATCHES: u64 = 4;
/// A batch of this size costs half a token, and a larger one less. Such batches must not wait
/// long, because the nodes would be idle meanwhile.
const HALF_TOKEN_BYTES: u64 = 16 << 10;
/// After the last commit, a batch waits at most this long for a token. That is enough for the
/// clients of that commit to send their next writes.
const IDLE_WAIT_MAX: Nanos = Nanos(250_000);

/// The bucket counts its tokens as time: it gains one token in each interval.
#[derive(Debug, Default)]
pub struct BatchBudget {
    /// The tokens stand for the time since this instant, up to the bucket's capacity.
    empty_at: Nanos,
    /// Whether the last batch has combined proposals that arrived at different times.
    was_shared: bool,
}

impl BatchBudget {
    /// When the leader may seal a batch of `bytes`. `idle_since` is the time of the last commit, if
    /// no batch is in flight.
    pub fn due_at(&self, interval: Nanos, bytes: usize, idle_since: Option<Nanos>) -> Nanos {
        let token_at = self.empty_at.plus(cost(interval, bytes));
        match idle_since {
            None => token_at,
            Some(time) if self.was_shared => token_at.min(time.plus(IDLE_WAIT_MAX)),
            // A single sequential writer would wait in vain for other writes.
            Some(_) => Nanos(0),
        }
    }

    /// Takes the tokens for a batch of `bytes`, or all that are left.
    pub fn on_sealed(&mut self, now: Nanos, interval: Nanos, bytes: usize, is_shared: bool) {
        let capacity = Nanos(BURST_BATCHES * interval.0);
        self.empty_at = self.empty_at.max(now.since(capacity)).plus(cost(interval, bytes)).min(now);
        self.was_shared = is_shared;
    }
}

fn cost(interval: Nanos, bytes: usize) -> Nanos {
    Nanos(interval.0 * HALF_TOKEN_BYTES / (HALF_TOKEN_BYTES + bytes as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Nanos = Nanos(1000);
    const NOW: Nanos = Nanos(1_000_000);

    fn exhausted_budget(is_shared: bool) -> BatchBudget {
        let mut budget = BatchBudget::default();
        for _ in 0..BURST_BATCHES {
            assert!(budget.due_at(INTERVAL, 0, None) <= NOW);
            budget.on_sealed(NOW, INTERVAL, 0, is_shared);
        }
        budget
    }

    #[test]
    fn after_a_burst_a_batch_waits_for_its_share_of_a_token() {
        let budget = exhausted_budget(true);
        let wait = |bytes| budget.due_at(INTERVAL, bytes, None).since(NOW).0;
        assert_eq!([0, 16 << 10, 144 << 10].map(wait), [1000, 500, 100]);
    }

    #[test]
    fn an_idle_pipeline_waits_only_briefly_after_a_stall() {
        let due_at = exhausted_budget(true).due_at(Nanos::from_millis(300), 0, Some(NOW));
        assert_eq!(due_at, NOW.plus(IDLE_WAIT_MAX));
    }

    #[test]
    fn a_lone_writer_neither_waits_nor_runs_into_debt() {
        let mut budget = exhausted_budget(false);
        for _ in 0..100 {
            assert!(budget.due_at(INTERVAL, 0, Some(NOW)) <= NOW);
            budget.on_sealed(NOW, INTERVAL, 0, false);
        }
        assert_eq!(budget.due_at(INTERVAL, 0, None), NOW.plus(INTERVAL));
    }
}
