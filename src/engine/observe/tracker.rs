//! Measures the durations of numbered operations, such as batches, that begin and end in the order
//! of their numbers.

use std::collections::VecDeque;
use std::fmt;

use quorate_base::Nanos;

use crate::{Latency, SharedHistogram};

/// The maximum number of operations tracked at once. Further operations are not measured.
const IN_FLIGHT_MAX: usize = 4096;

#[derive(Default)]
pub struct LatencyTracker {
    latency: Latency,
    in_flight: VecDeque<(u64, Nanos)>,
}

impl LatencyTracker {
    pub fn begin(&mut self, number: u64, now: Nanos) {
        // If `number` is already in flight, the operations from that number on were dropped, for
        // example by a log truncation.
        while self.in_flight.back().is_some_and(|(last, _)| *last >= number) {
            self.in_flight.pop_back();
        }
        if self.in_flight.len() < IN_FLIGHT_MAX {
            self.in_flight.push_back((number, now));
        }
    }

    /// Ends all operations up to and including `up_to`, and records their durations.
    pub fn end(&mut self, up_to: u64, now: Nanos) {
        while let Some(&(number, start)) = self.in_flight.front()
            && number <= up_to
        {
            self.latency.record(now.since(start));
            self.in_flight.pop_front();
        }
    }

    /// The number and start time of the oldest operation in flight.
    pub fn oldest(&self) -> Option<(u64, Nanos)> {
        self.in_flight.front().copied()
    }

    /// Discards the operations in flight without recording them.
    pub fn clear(&mut self) {
        self.in_flight.clear();
    }

    /// Publishes the recorded durations, and returns the time at which to call it again. See
    /// [`Latency::publish`].
    pub fn publish(&mut self, now: Nanos) -> Nanos {
        self.latency.publish(now)
    }

    pub fn published(&self) -> SharedHistogram {
        self.latency.published()
    }
}

impl fmt::Debug for LatencyTracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LatencyTracker({} in flight)", self.in_flight.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_completed_operations_are_recorded() {
        let mut tracker = LatencyTracker::default();
        (1..=5).for_each(|n| tracker.begin(n, Nanos(n * 1_000_000)));
        tracker.end(2, Nanos(7_000_000));
        tracker.begin(4, Nanos(8_000_000)); // 4 and 5 were truncated from the log.
        tracker.end(9, Nanos(9_000_000));
        tracker.publish(Nanos(1));
        let histogram = tracker.published().read();
        let mut millis: Vec<u64> =
            histogram.iter_recorded().map(|v| v.value_iterated_to() / 1_000_000).collect();
        millis.dedup();
        assert_eq!((histogram.len(), millis), (4, vec![1, 5, 6]));
    }
}
