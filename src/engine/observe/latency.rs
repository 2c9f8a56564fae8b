//! Latency histograms that one thread records and others read.

use std::sync::{Arc, Mutex};

use hdrhistogram::Histogram;
use quorate_base::Nanos;

/// How often new measurements are copied to the shared histogram. The interval is well below the
/// dashboard's refresh interval of one second.
const PUBLISH_INTERVAL: Nanos = Nanos(100_000_000);

/// Creates a histogram with two significant digits: values are accurate to 1 %, and the histogram
/// takes 20 KiB. Its upper bound is one minute, which is longer than any request waits.
fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(100, 60_000_000_000, 2).expect("the bounds are valid")
}

/// The published copy of a [`Latency`] histogram, in nanoseconds.
#[derive(Clone)]
pub struct SharedHistogram {
    histogram: Arc<Mutex<Histogram<u64>>>,
}

impl SharedHistogram {
    pub fn read(&self) -> Histogram<u64> {
        self.histogram.lock().expect("the lock is not poisoned").clone()
    }

    /// The number of recorded durations.
    pub fn count(&self) -> u64 {
        self.histogram.lock().expect("the lock is not poisoned").len()
    }
}

/// Records latencies. `record` writes to a private histogram and takes no lock, and `publish` makes
/// the measurements visible to other threads.
pub struct Latency {
    unpublished: Histogram<u64>,
    published: SharedHistogram,
    next_publish_at: Nanos,
}

impl Default for Latency {
    fn default() -> Latency {
        let published = SharedHistogram { histogram: Arc::new(Mutex::new(new_histogram())) };
        Latency { unpublished: new_histogram(), published, next_publish_at: Nanos(0) }
    }
}

impl Latency {
    pub fn record(&mut self, duration: Nanos) {
        self.unpublished.saturating_record(duration.0);
    }

    /// Records `count` operations of the same duration.
    pub fn record_n(&mut self, duration: Nanos, count: u64) {
        self.unpublished.saturating_record_n(duration.0, count);
    }

    /// Adds the recorded durations to the shared histogram, at most once per `PUBLISH_INTERVAL` and
    /// without blocking. Returns the time at which to call it again, or `Nanos::MAX` if nothing is
    /// left to publish.
    #[inline]
    pub fn publish(&mut self, now: Nanos) -> Nanos {
        match self.unpublished.is_empty() {
            true => Nanos::MAX,
            false if now < self.next_publish_at => self.next_publish_at,
            false => self.try_publish(now),
        }
    }

    fn try_publish(&mut self, now: Nanos) -> Nanos {
        self.next_publish_at = now.plus(PUBLISH_INTERVAL);
        if let Ok(mut published) = self.published.histogram.try_lock() {
            published.add(&self.unpublished).expect("all histograms have the same bounds");
            self.unpublished.reset();
            return Nanos::MAX;
        }
        self.next_publish_at
    }

    pub fn published(&self) -> SharedHistogram {
        self.published.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_see_what_was_published() {
        let mut latency = Latency::default();
        let reader = latency.published();
        assert_eq!(latency.publish(Nanos(5)), Nanos::MAX);
        latency.record(Nanos(1_000));
        latency.record_n(Nanos(1_000_000), 3);
        assert_eq!(latency.publish(Nanos(6)), Nanos::MAX);
        assert_eq!(reader.read().len(), 4);
        latency.record(Nanos(7_000));
        assert_eq!(
            latency.publish(Nanos(7)),
            Nanos(6).plus(PUBLISH_INTERVAL),
            "published too soon"
        );
        let mutex = latency.published.histogram.clone();
        let guard = mutex.lock().unwrap();
        assert!(
            latency.publish(Nanos(2_000_000_000)) < Nanos::MAX,
            "published under a reader's lock"
        );
        drop(guard);
        latency.publish(Nanos(4_000_000_000));
        assert_eq!((reader.read().len(), reader.read().value_at_quantile(0.1) / 100), (5, 10));
    }
}
