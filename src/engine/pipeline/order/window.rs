//! Adapts the rate of batches and the number in flight to the disks and to the distance of the
//! followers.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos};

use super::limits::OrderLimits;

/// Even with the fastest disks, a batch costs three nodes about 350 us of CPU time. With this
/// interval, small batches take at most 0.4 cores, and 1,000 writes/s stay within the budget.
const INTERVAL_MIN: Nanos = Nanos(900_000);
/// The network adds at most this much to the interval between batches.
const NETWORK_INTERVAL_MAX: Nanos = Nanos(4_000_000);
/// On a long link, small batches are at least this far apart.
const LONG_LINK_INTERVAL_MIN: Nanos = Nanos(1_000_000);
/// The window has `OrderLimits::in_flight_max` batches for each this much of the round trip.
const ROUND_TRIP_STEP: Nanos = Nanos(5_000_000);
/// A wider window would exceed that of the replication to each follower.
const SCALE_MAX: u64 = 8;

/// Times the leader's batches, and divides the time until a commit in two.
///
/// - The *disk latency* ends when the leader's disk has the batch, or at the commit if that comes
///   first. Only the last sample counts, because the queue of a disk at its limit grows quickly.
/// - The rest is the *round trip* to a majority. The estimate is the lowest of the last samples, so
///   neither a slow disk nor a short stall widens the window.
#[derive(Debug, Default)]
pub struct Window {
    /// The batches that are neither durable here nor committed, and when they were proposed.
    unwritten: VecDeque<(Index, Nanos)>,
    disk_latency: Nanos,
    /// The batch whose round trip is being timed, and when the leader's disk had it.
    probe: Option<(Index, Nanos)>,
    samples: [Nanos; 8],
    round_trip: Nanos,
    committed: Index,
    committed_at: Nanos,
}

impl Window {
    pub fn on_proposed(&mut self, now: Nanos, index: Index) {
        self.unwritten.push_back((index, now));
    }

    pub fn on_durable(&mut self, now: Nanos, up_to: Index) {
        self.time_disk(now, up_to);
        self.probe.get_or_insert((up_to, now));
        self.on_committed(now, self.committed);
    }

    pub fn on_committed(&mut self, now: Nanos, up_to: Index) {
        if up_to > self.committed {
            self.committed = up_to;
            self.committed_at = now;
            self.time_disk(now, up_to);
        }

        if let Some((_, durable_at)) = self.probe.take_if(|(index, _)| *index <= up_to) {
            self.samples.rotate_right(1);
            self.samples[0] = now.since(durable_at);
            self.round_trip = self.samples.into_iter().fold(Nanos::MAX, Nanos::min);
        }
    }

    fn time_disk(&mut self, now: Nanos, up_to: Index) {
        let count = self.unwritten.partition_point(|(index, _)| *index <= up_to);
        if let Some((_, proposed_at)) = self.unwritten.drain(..count).next_back() {
            self.disk_latency = now.since(proposed_at);
        }
    }

    /// When the commit index has last advanced.
    pub fn committed_at(&self) -> Nanos {
        self.committed_at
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

    /// The average time between two small batches under a high load. It exceeds the disk's latency,
    /// so a disk that has reached its limit gets fewer requests. On a long link, it spreads most of
    /// the window over the round trip.
    pub fn batch_interval(&self, limits: &OrderLimits) -> Nanos {
        let disk_interval = Nanos(self.disk_latency.0 / 2 * 3);
        let interval = match self.scale() {
            1 => disk_interval.plus(self.round_trip.min(NETWORK_INTERVAL_MAX)),
            scale => {
                let spread = Nanos(self.round_trip.0 / 4 * 5 / (limits.in_flight_max * scale));
                disk_interval.max(spread.clamp(LONG_LINK_INTERVAL_MIN, NETWORK_INTERVAL_MAX))
            }
        };
        interval.max(INTERVAL_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times `count` batches. The leader's disk takes `disk_us`, and the commit `commit_us`.
    fn add_batches(window: &mut Window, count: usize, disk_us: u64, commit_us: u64) {
        for _ in 0..count {
            let index = window.committed.next();
            window.on_proposed(Nanos(0), index);
            if disk_us <= commit_us {
                window.on_durable(Nanos(disk_us * 1000), index);
            }
            window.on_committed(Nanos(commit_us * 1000), index);
        }
    }

    #[test]
    fn only_a_lasting_delay_widens_the_window() {
        let mut window = Window::default();
        let limits = OrderLimits::default();
        for (delay_ms, sample_count, size, interval_us) in
            [(30, 7, 8, 900), (30, 1, 48, 1000), (2, 1, 8, 2000), (900, 8, 64, 4000)]
        {
            add_batches(&mut window, sample_count, 0, delay_ms * 1000);
            assert_eq!((0..).find(|count| !window.has_room(&limits, *count, || 0)), Some(size));
            assert_eq!(window.batch_interval(&limits), Nanos(interval_us * 1000));
            assert!(!window.has_room(&limits, 8, || 8 << 20));
        }
    }

    #[test]
    fn the_interval_follows_the_disks_of_a_majority() {
        let mut window = Window::default();
        let mut interval_us_after = |count, disk_us, commit_us| {
            add_batches(&mut window, count, disk_us, commit_us);
            window.batch_interval(&OrderLimits::default()).0 / 1000
        };

        assert_eq!(interval_us_after(8, 600, 700), 1000);
        assert_eq!(interval_us_after(1, 4000, 4100), 6100, "slow disks");
        assert_eq!(interval_us_after(1, 200_000, 800), 1300, "only the leader's disk is slow");
    }
}
