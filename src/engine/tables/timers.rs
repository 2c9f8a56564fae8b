//! The timers of sessions and leases on the leader. Their deadlines are not replicated, and are
//! lost at the end of the epoch.
//!
//! Every replica keeps the ids and their timeouts, because any replica may become the leader. Only
//! the leader checks deadlines. A renewal only records its time. The timer's entry in the priority
//! queue is moved only when its old deadline is reached.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use quorate_base::Nanos;

/// A map keyed by the id of a session or lease. It is sorted, because replicated state must not
/// depend on the seed of a hash function.
pub type ById<T> = BTreeMap<u64, T>;

#[derive(Default)]
pub struct Timers {
    timers: ById<Timer>,
    /// A min-heap of (time, id, generation). Each timer that is not expiring has an entry at or
    /// before its deadline. Entries of removed or replaced timers are skipped.
    queue: BinaryHeap<Reverse<(Nanos, u64, u64)>>,
    /// The time at which this node became leader. No timer starts earlier, because a new leader has
    /// not seen the earlier keep-alives.
    leader_since: Nanos,
    last_generation: u64,
}

struct Timer {
    timeout: Nanos,
    renewed_at: Nanos,
    /// Distinguishes this timer from earlier timers with the same id.
    generation: u64,
    is_expiring: bool,
}

impl Timers {
    pub fn len(&self) -> usize {
        self.timers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    /// Creates a timer, or restarts it with a new timeout. `now` is the time at which the command
    /// was logged. A later renewal, received while the command was in flight, is preserved.
    pub fn set(&mut self, id: u64, timeout: Nanos, now: Nanos) {
        self.last_generation += 1;
        let generation = self.last_generation;
        let renewed_at = self.timers.get(&id).map_or(now, |old| old.renewed_at.max(now));

        self.timers.insert(id, Timer { timeout, renewed_at, generation, is_expiring: false });
        self.queue.push(Reverse((now.plus(timeout), id, generation)));
    }

    pub fn remove(&mut self, id: u64) {
        self.timers.remove(&id);

        // Removal leaves a stale queue entry. Purge those entries once they make up more than half
        // of the queue.
        if self.queue.len() > 64 && self.queue.len() > 2 * self.timers.len() {
            let timers = &self.timers;
            self.queue.retain(|Reverse((_, id, generation))| {
                timers.get(id).is_some_and(|timer| timer.generation == *generation)
            });
        }
    }

    /// Renews a timer. Returns false if it is unknown, or its expiry was already proposed.
    pub fn renew(&mut self, id: u64, now: Nanos) -> bool {
        let Some(timer) = self.timers.get_mut(&id).filter(|timer| !timer.is_expiring) else {
            return false;
        };
        timer.renewed_at = timer.renewed_at.max(now);
        true
    }

    /// The time until the timer's deadline, or `None` if no timer has this id.
    pub fn remaining(&self, id: u64, now: Nanos) -> Option<Nanos> {
        self.timers.get(&id).map(|timer| self.deadline(timer).since(now))
    }

    /// Restarts all timers at the start of an epoch. Renewal times are capped at `now`, because
    /// this node's clock in an earlier epoch may have been ahead of the current cluster time.
    pub fn restart_all(&mut self, now: Nanos) {
        self.leader_since = now;

        let restart = |(&id, timer): (&u64, &mut Timer)| {
            timer.renewed_at = timer.renewed_at.min(now);
            timer.is_expiring = false;
            Reverse((now.plus(timer.timeout), id, timer.generation))
        };
        self.queue = self.timers.iter_mut().map(restart).collect();
    }

    fn deadline(&self, timer: &Timer) -> Nanos {
        timer.renewed_at.max(self.leader_since).plus(timer.timeout)
    }

    /// Calls `expire` for up to `limit` timers whose deadline has passed. Each timer expires at
    /// most once per epoch.
    pub fn expire_due(&mut self, now: Nanos, limit: usize, mut expire: impl FnMut(u64)) {
        let mut remaining = limit;
        // Requeueing renewed timers also costs time, so bound the total number of iterations.
        for _ in 0..limit.saturating_mul(4) {
            let Some(&Reverse((time, id, generation))) = self.queue.peek() else { return };
            if time > now || remaining == 0 {
                return;
            }

            self.queue.pop();
            let Some(timer) = self.timers.get(&id).filter(|timer| timer.generation == generation)
            else {
                continue;
            };

            let deadline = self.deadline(timer);
            if deadline > now {
                self.queue.push(Reverse((deadline, id, generation)));
                continue;
            }

            if let Some(timer) = self.timers.get_mut(&id) {
                timer.is_expiring = true;
            }
            expire(id);
            remaining -= 1;
        }
    }

    /// The earliest time at which `expire_due` may find an expired timer.
    pub fn next_deadline(&self) -> Nanos {
        self.queue.peek().map_or(Nanos::MAX, |Reverse((time, _, _))| *time)
    }

    pub fn clear(&mut self) {
        *self = Timers { last_generation: self.last_generation, ..Timers::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expire_due(timers: &mut Timers, now: u64) -> Vec<u64> {
        let mut ids = Vec::new();
        timers.expire_due(Nanos(now), 100, |id| ids.push(id));
        ids
    }

    #[test]
    fn unrenewed_timers_expire_once() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        timers.set(2, Nanos(10), Nanos(0));
        assert!(timers.renew(2, Nanos(5)));
        assert_eq!(timers.next_deadline(), Nanos(10));
        assert!(expire_due(&mut timers, 9).is_empty());
        assert_eq!(expire_due(&mut timers, 10), [1]);
        assert!(!timers.renew(1, Nanos(10)), "its expiry was already proposed");
        assert!(expire_due(&mut timers, 14).is_empty());
        assert_eq!(expire_due(&mut timers, 15), [2]);
        timers.remove(1);
        timers.set(1, Nanos(10), Nanos(16));
        assert!(timers.renew(1, Nanos(16)), "a new timer with the same id");
    }

    #[test]
    fn a_new_leader_restarts_every_timer() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        timers.set(2, Nanos(10), Nanos(0));
        timers.expire_due(Nanos(10), 1, |_| {});
        timers.restart_all(Nanos(100));
        assert!(
            timers.renew(1, Nanos(100)) && timers.renew(2, Nanos(101)),
            "the expiry was never committed"
        );
        assert!(expire_due(&mut timers, 109).is_empty());
        assert_eq!(expire_due(&mut timers, 110), [1]);
        assert_eq!(expire_due(&mut timers, 111), [2]);
    }

    /// A re-elected leader may hold renewal times from its earlier epoch that are ahead of the
    /// cluster time. Checks that its timers do not wait for the cluster time to catch up.
    #[test]
    fn a_fast_clock_in_an_earlier_epoch_does_not_delay_expiry() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        assert!(timers.renew(1, Nanos(500)));
        timers.restart_all(Nanos(500));
        timers.restart_all(Nanos(20));
        assert_eq!(timers.next_deadline(), Nanos(30));
        assert_eq!(expire_due(&mut timers, 30), [1]);
    }

    /// A command that resets a timer may be applied after a keep-alive that arrived later than the
    /// command. Checks that the keep-alive still counts, so that the session does not expire early.
    #[test]
    fn resetting_a_timer_preserves_a_later_renewal() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        assert!(timers.renew(1, Nanos(7)));
        timers.set(1, Nanos(10), Nanos(4));
        assert!(expire_due(&mut timers, 16).is_empty());
        assert_eq!(expire_due(&mut timers, 17), [1]);
    }

    #[test]
    fn stale_queue_entries_are_purged() {
        let mut timers = Timers::default();
        for id in 0..10_000 {
            timers.set(id, Nanos::from_millis(1_000_000), Nanos(0));
            timers.remove(id);
        }
        assert!(timers.queue.len() < 200, "{}", timers.queue.len());
    }
}
