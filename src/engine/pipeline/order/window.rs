//! Adapts the number of batches in flight to the distance of the followers.

use quorate_base::{Index, Nanos};

use super::limits::OrderLimits;

/// The maximum time that a batch waits for more commands while larger batches are in flight.
const BATCH_LINGER: Nanos = Nanos(4_000_000);
/// On a long link, small batches are at least this far apart.
const BATCH_INTERVAL_MIN: Nanos = Nanos(1_000_000);
/// The window has `OrderLimits::in_flight_max` batches for each this much of the round trip.
const ROUND_TRIP_STEP: Nanos = Nanos(5_000_000);
/// A wider window would exceed that of the replication to each follower.
const SCALE_MAX: u64 = 8;

/// Estimates the round trip to a majority as the time from the leader's own write until the commit.
/// It uses the lowest of the last samples, so that neither a slow disk nor a short stall widens the
/// window.
#[derive(Debug, Default)]
pub struct Window {
    samples: [Nanos; 8],
    /// The batch that is being timed, and when the leader's disk had it.
    probe: Option<(Index, Nanos)>,
    committed: Index,
    round_trip: Nanos,
}

impl Window {
    pub fn on_durable(&mut self, now: Nanos, up_to: Index) {
        self.probe.get_or_insert((up_to, now));
        self.on_committed(now, self.committed);
    }

    pub fn on_committed(&mut self, now: Nanos, up_to: Index) {
        self.committed = up_to;
        if let Some((_, durable_at)) = self.probe.take_if(|(index, _)| *index <= up_to) {
            self.samples.rotate_right(1);
            self.samples[0] = now.since(durable_at);
            self.round_trip = self.samples.into_iter().fold(Nanos::MAX, Nanos::min);
        }
    }

    fn scale(&self) -> u64 {
        (self.round_trip.0 / ROUND_TRIP_STEP.0).clamp(1, SCALE_MAX)
    }

    /// Whether another batch may follow `count` uncommitted ones. A wide window holds at most twice
    /// the bytes of a narrow one, because the log reserves no space for more.
    pub fn has_room(&self, limits: &OrderLimits, count: u64, bytes: impl Fn() -> usize) -> bool {
        let bytes_max = 2 * limits.in_flight_max as usize * limits.batch_bytes;
        count < limits.in_flight_max
            || count < limits.in_flight_max * self.scale() && bytes() < bytes_max
    }

    /// How long a small batch may wait for more commands. On a long link, this spreads most of the
    /// window over the round trip.
    pub fn linger(&self, limits: &OrderLimits) -> Nanos {
        let scale = self.scale();
        if scale == 1 {
            return BATCH_LINGER;
        }

        let window_size = limits.in_flight_max * scale;
        let interval = Nanos(self.round_trip.0 / 4 * 5 / window_size);
        interval.clamp(BATCH_INTERVAL_MIN, BATCH_LINGER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_widens_the_window() {
        let mut window = Window::default();
        let limits = OrderLimits::default();
        let mut index = Index(0);
        for (delay_ms, sample_count, size, linger_ms) in
            [(30, 7, 8, 4), (30, 1, 48, 1), (2, 1, 8, 4), (900, 8, 64, 4)]
        {
            for _ in 0..sample_count {
                index = index.next();
                window.on_durable(Nanos(0), index);
                window.on_committed(Nanos::from_millis(delay_ms), index);
            }
            assert_eq!((0..).find(|count| !window.has_room(&limits, *count, || 0)), Some(size));
            assert_eq!(window.linger(&limits), Nanos::from_millis(linger_ms));
            assert!(!window.has_room(&limits, 8, || 8 << 20));
        }
    }
}
