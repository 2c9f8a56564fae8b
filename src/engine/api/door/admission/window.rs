//! Decides how much work of writes a node may have pending while the cluster is contended.
//!
//! The latency of a write, from its sequence number to its outcome, is a *base* plus the time in
//! queues. These include the leader's queue, the links, the disks and the apply stage. The window
//! shrinks while the average write waits too long, and otherwise grows while it is full.
//!
//! The base is the shortest latency of the last two periods. Under a lasting load it could only
//! rise, so each period begins with a *probe*, in which the window is as small as possible. The
//! periods follow the time in the log, so all members probe together.

use quorate_base::Nanos;

use super::TURN;

/// The smallest window. It holds about 300 small writes.
pub(super) const LIMIT_MIN: u64 = TURN;

/// The wait in queues that keeps the cluster busy. It is at least a quarter of the base.
const TARGET_WAIT: Nanos = Nanos(2_000_000);

/// The window changes at most once in this time, and at most once in the base latency.
const INTERVAL_MIN: Nanos = Nanos(20_000_000);

const PERIOD: Nanos = Nanos(10_000_000_000);

/// A summary of the latencies of several writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Latencies {
    shortest: Nanos,
    sum: Nanos,
    count: u64,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies { shortest: Nanos::MAX, sum: Nanos(0), count: 0 }
    }
}

impl Latencies {
    #[inline]
    pub fn of(latency: Nanos) -> Latencies {
        Latencies { shortest: latency, sum: latency, count: 1 }
    }

    pub fn is_empty(self) -> bool {
        self.count == 0
    }

    #[inline]
    pub fn add(&mut self, other: Latencies) {
        self.shortest = self.shortest.min(other.shortest);
        self.sum = self.sum.plus(other.sum);
        self.count += other.count;
    }
}

#[derive(Debug)]
pub(super) struct Window {
    limit: u64,
    /// The end of the current interval, and its latencies so far.
    interval_end: Nanos,
    latencies: Latencies,
    /// Whether a write has waited for room in this interval.
    was_full: bool,

    period: u64,
    /// The shortest latencies of the previous and of the current period.
    bases: [Nanos; 2],
    is_probing: bool,
}

impl Default for Window {
    fn default() -> Window {
        Window {
            limit: LIMIT_MIN,
            interval_end: Nanos(0),
            latencies: Latencies::default(),
            was_full: false,
            period: 0,
            bases: [Nanos::MAX; 2],
            is_probing: false,
        }
    }
}

impl Window {
    pub fn limit(&self) -> u64 {
        if self.is_probing { LIMIT_MIN } else { self.limit }
    }

    fn base(&self) -> Nanos {
        self.bases[0].min(self.bases[1])
    }

    pub fn target_latency(&self) -> Nanos {
        self.base().plus(TARGET_WAIT.max(Nanos(self.base().0 / 4)))
    }

    /// Call this when contention begins. The small window also serves as a probe.
    pub fn restart(&mut self) {
        *self = Window { period: self.period, bases: self.bases, ..Window::default() };
    }

    /// Takes latencies from a time without contention. They may include long waits.
    pub fn on_lone_latencies(&mut self, latencies: Latencies) {
        self.bases[1] = self.bases[1].min(latencies.shortest);
    }

    pub fn on_full(&mut self) {
        self.was_full = true;
    }

    pub fn on_latencies(&mut self, now: Nanos, log_time: Nanos, latencies: Latencies) {
        let period = log_time.0 / PERIOD.0;
        if std::mem::replace(&mut self.period, period) != period {
            self.bases = [self.bases[1], Nanos::MAX];
        }
        self.bases[1] = self.bases[1].min(latencies.shortest);

        // The queues drain within one latency, and a write that finds them empty takes another.
        let base = self.base();
        self.is_probing = log_time.0 % PERIOD.0 < INTERVAL_MIN.0 + 2 * base.0;

        self.latencies.add(latencies);
        if now >= self.interval_end {
            self.end_interval(now);
        }
    }

    fn end_interval(&mut self, now: Nanos) {
        let Latencies { sum, count, .. } = std::mem::take(&mut self.latencies);
        let latency = Nanos(sum.0 / count);
        let was_full = std::mem::take(&mut self.was_full);
        self.interval_end = now.plus(self.base().max(INTERVAL_MIN));

        if latency > self.target_latency() {
            self.limit = (self.limit - self.limit / 4).max(LIMIT_MIN);
        } else if was_full && !self.is_probing {
            self.limit += (self.limit / 8).max(TURN);
        }
    }
}
