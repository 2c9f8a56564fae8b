//! Timeouts of sessions and leases, as the leader tracks them. They are not replicated, and are lost at the end of the
//! epoch.
//!
//! Every replica keeps the ids and their timeouts, because any of them may become leader; only the leader checks
//! deadlines. A renewal is a look-up and a store: the queue is updated only when the old deadline is reached.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};

/// A map by id. It is sorted, because nothing here may depend on the seed of a hash function.
pub type ById<T> = BTreeMap<u64, T>;

#[derive(Default)]
pub struct Timers {
    timers: ById<Timer>,
    /// An entry for every timer that is not expiring, never later than its deadline. Entries of removed or replaced
    /// timers are skipped.
    queue: BinaryHeap<Reverse<(Nanos, u64, u64)>>,
    /// Every timer runs at least from this time on, since a new leader has not received any keep-alive yet.
    led_from: Nanos,
    births: u64,
}

struct Timer {
    span: Nanos,
    heard: Nanos,
    /// Distinguishes it from earlier timers of the same id.
    birth: u64,
    expiring: bool,
}

impl Timers {
    pub fn len(&self) -> usize {
        self.timers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    /// Sets a new timer, or a new timeout for an old one, which then starts again. `now` is when the command was
    /// written: an old timer may have been renewed since, while the command was on its way.
    pub fn set(&mut self, id: u64, span: Nanos, now: Nanos) {
        self.births += 1;
        let heard = self.timers.get(&id).map_or(now, |old| old.heard.max(now));
        self.timers.insert(id, Timer { span, heard, birth: self.births, expiring: false });
        self.queue.push(Reverse((now.plus(span), id, self.births)));
    }

    pub fn remove(&mut self, id: u64) {
        self.timers.remove(&id);
        // The queue keeps the entry of a removed timer until its time comes; limit these entries if many timers are
        // short-lived.
        if self.queue.len() > 64 && self.queue.len() > 2 * self.timers.len() {
            let timers = &self.timers;
            self.queue.retain(|Reverse((_, id, birth))| timers.get(id).is_some_and(|t| t.birth == *birth));
        }
    }

    /// Renews a timer. Returns false if it is unknown, or its expiry was already proposed.
    pub fn touch(&mut self, id: u64, now: Nanos) -> bool {
        match self.timers.get_mut(&id) {
            Some(timer) if !timer.expiring => {
                timer.heard = timer.heard.max(now);
                true
            }
            _ => false,
        }
    }

    /// The time until the deadline.
    pub fn left(&self, id: u64, now: Nanos) -> Option<Nanos> {
        self.timers.get(&id).map(|timer| self.deadline(timer).since(now))
    }

    /// An epoch begins: all timers start again. In an earlier epoch, this node's clock may have been ahead of the
    /// cluster time from which the cluster has continued.
    pub fn lead(&mut self, now: Nanos) {
        if planted::is(Bug::RestartNoTimers) {
            return;
        }
        self.led_from = now;
        let restart = |(&id, timer): (&u64, &mut Timer)| {
            (timer.heard, timer.expiring) = (timer.heard.min(now), false);
            Reverse((now.plus(timer.span), id, timer.birth))
        };
        self.queue = self.timers.iter_mut().map(restart).collect();
    }

    fn deadline(&self, timer: &Timer) -> Nanos {
        timer.heard.max(self.led_from).plus(timer.span)
    }

    /// Calls `expire` for at most `limit` timers that have run out; only once for each timer in an epoch.
    pub fn due(&mut self, now: Nanos, limit: usize, mut expire: impl FnMut(u64)) {
        let mut left = limit;
        // Timers that were renewed are examined, too, so their number is also limited.
        for _ in 0..limit.saturating_mul(4) {
            let Some(&Reverse((at, id, birth))) = self.queue.peek() else { return };
            if at > now || left == 0 {
                return;
            }
            self.queue.pop();
            let Some(timer) = self.timers.get(&id).filter(|timer| timer.birth == birth) else { continue };
            let deadline = self.deadline(timer);
            if planted::is(Bug::ExpireOnlyHeard) && timer.heard < self.led_from {
                continue;
            }
            if deadline > now {
                self.queue.push(Reverse((deadline, id, birth)));
                continue;
            }
            if let Some(timer) = self.timers.get_mut(&id) {
                timer.expiring = true;
            }
            expire(id);
            left -= 1;
        }
    }

    /// The earliest time at which `due` may find something.
    pub fn next_due(&self) -> Nanos {
        self.queue.peek().map_or(Nanos::MAX, |Reverse((at, _, _))| *at)
    }

    pub fn clear(&mut self) {
        *self = Timers { births: self.births, ..Timers::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(timers: &mut Timers, now: u64) -> Vec<u64> {
        let mut ids = Vec::new();
        timers.due(Nanos(now), 100, |id| ids.push(id));
        ids
    }

    #[test]
    fn untouched_timers_expire_once() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        timers.set(2, Nanos(10), Nanos(0));
        assert!(timers.touch(2, Nanos(5)));
        assert_eq!(timers.next_due(), Nanos(10));
        assert!(due(&mut timers, 9).is_empty());
        assert_eq!(due(&mut timers, 10), [1]);
        assert!(!timers.touch(1, Nanos(10)), "proposed: too late");
        assert!(due(&mut timers, 14).is_empty());
        assert_eq!(due(&mut timers, 15), [2]);
        timers.remove(1);
        timers.set(1, Nanos(10), Nanos(16));
        assert!(timers.touch(1, Nanos(16)), "a new one of the same name");
    }

    #[test]
    fn a_new_leader_starts_every_timer_in_full() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        timers.set(2, Nanos(10), Nanos(0));
        timers.due(Nanos(10), 1, |_| {});
        timers.lead(Nanos(100));
        assert!(timers.touch(1, Nanos(100)) && timers.touch(2, Nanos(101)), "deposed first: it lives");
        assert!(due(&mut timers, 109).is_empty());
        assert_eq!(due(&mut timers, 110), [1]);
        assert_eq!(due(&mut timers, 111), [2]);
    }

    /// Regression (sessions, seed 16): in an idle cluster, a re-elected leader counted from a time in its earlier epoch that was
    /// ahead of the cluster time. No timer expired until the cluster time caught up.
    #[test]
    fn a_fast_clock_in_an_earlier_epoch_does_not_delay_expiry() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        assert!(timers.touch(1, Nanos(500)));
        timers.lead(Nanos(500));
        timers.lead(Nanos(20));
        assert_eq!(timers.next_due(), Nanos(30));
        assert_eq!(due(&mut timers, 30), [1]);
    }

    /// Sessions in virtual time, seed 4: a session that moved expired 138 ms early, because the leader applied the move
    /// after a later sign of life.
    #[test]
    fn resetting_a_timer_preserves_a_later_touch() {
        let mut timers = Timers::default();
        timers.set(1, Nanos(10), Nanos(0));
        assert!(timers.touch(1, Nanos(7)));
        timers.set(1, Nanos(10), Nanos(4));
        assert!(due(&mut timers, 16).is_empty());
        assert_eq!(due(&mut timers, 17), [1]);
    }

    #[test]
    fn dead_entries_do_not_pile_up() {
        let mut timers = Timers::default();
        for id in 0..10_000 {
            timers.set(id, Nanos::from_millis(1_000_000), Nanos(0));
            timers.remove(id);
        }
        assert!(timers.queue.len() < 200, "{}", timers.queue.len());
    }
}
