//! Decides how much work a node may have pending.
//!
//! The latency of a write, from its sequence number to its outcome, is a *base* plus the time in
//! queues. These include the leader's queue, the links, the disks and the apply stage. The window
//! shrinks while even the fastest write waits, and grows while it is full and no write needs to wait.
//!
//! The base is the shortest latency of the last two periods. Under a lasting load it could only
//! rise, so each period begins with a *probe*, in which the window is as small as possible. The
//! periods follow the time in the log, so all members probe together.

use quorate_base::Nanos;

use super::TURN;

/// The smallest window. It holds about 600 small writes.
pub(super) const LIMIT_MIN: u64 = 2 * TURN;

/// The wait in queues that keeps the cluster busy.
const TARGET_WAIT: Nanos = Nanos(3_000_000);

/// The window changes at most once in this time, and at most once in the latency of a write.
const INTERVAL_MIN: Nanos = Nanos(20_000_000);

const PERIOD: Nanos = Nanos(10_000_000_000);

#[derive(Debug)]
pub(super) struct Window {
    limit: u64,
    /// The end of the current interval, and its shortest latency so far.
    interval_end: Nanos,
    shortest_latency: Nanos,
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
            shortest_latency: Nanos::MAX,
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

    pub fn on_full(&mut self) {
        self.was_full = true;
    }

    pub fn on_latency(&mut self, now: Nanos, log_time: Nanos, latency: Nanos) {
        let period = log_time.0 / PERIOD.0;
        if std::mem::replace(&mut self.period, period) != period {
            self.bases = [self.bases[1], Nanos::MAX];
        }
        self.bases[1] = self.bases[1].min(latency);

        // The queues drain within one latency, and a write that finds them empty takes another.
        let base = self.bases[0].min(self.bases[1]);
        self.is_probing = log_time.0 % PERIOD.0 < INTERVAL_MIN.0 + 2 * base.0;

        self.shortest_latency = self.shortest_latency.min(latency);
        if now >= self.interval_end {
            self.end_interval(now, base);
        }
    }

    fn end_interval(&mut self, now: Nanos, base: Nanos) {
        let latency = std::mem::replace(&mut self.shortest_latency, Nanos::MAX);
        let was_full = std::mem::take(&mut self.was_full);
        self.interval_end = now.plus(latency.max(INTERVAL_MIN));

        if latency.since(base) > TARGET_WAIT {
            self.limit = (self.limit - self.limit / 4).max(LIMIT_MIN);
        } else if was_full && !self.is_probing {
            self.limit += (self.limit / 8).max(TURN);
        }
    }
}
