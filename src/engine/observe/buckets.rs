//! Histograms with fixed buckets, for compatibility with the monitoring tools of other systems.

use std::sync::LazyLock;

use quorate_base::Nanos;

use crate::Counter;

/// A histogram of durations. Each bucket has an inclusive upper bound. Only one thread may record,
/// and any thread may read.
#[derive(Debug)]
pub struct Buckets {
    bounds: &'static [Nanos],
    /// One counter for each bound, plus a last counter for durations above all bounds.
    counts: Box<[Counter]>,
    sum_nanos: Counter,
}

/// A histogram in the form that Prometheus expects: each bucket's upper bound in seconds with its
/// cumulative count, the total count, and the sum of all durations in seconds.
pub type Aggregate = (Vec<(f64, u64)>, u64, f64);

/// By default, the bounds are powers of two from 1 ms to about 65 seconds.
impl Default for Buckets {
    fn default() -> Buckets {
        static BOUNDS: LazyLock<[Nanos; 17]> =
            LazyLock::new(|| std::array::from_fn(|index| Nanos(1_000_000 << index)));
        Buckets::new(&*BOUNDS)
    }
}

impl Buckets {
    pub fn new(bounds: &'static [Nanos]) -> Buckets {
        let counts = (0..=bounds.len()).map(|_| Counter::default()).collect();
        Buckets { bounds, counts, sum_nanos: Counter::default() }
    }

    pub fn record(&self, duration: Nanos) {
        let index =
            self.bounds.iter().position(|bound| duration <= *bound).unwrap_or(self.bounds.len());
        self.counts[index].add(1);
        self.sum_nanos.add(duration.0);
    }

    /// Merges histograms that have the same bounds.
    pub fn aggregate<'a>(histograms: impl Iterator<Item = &'a Buckets> + Clone) -> Aggregate {
        let bounds = histograms.clone().next().map_or(&[][..], |first| first.bounds);
        let bucket_count = |index: usize| {
            histograms.clone().map(|histogram| histogram.counts[index].read()).sum::<u64>()
        };

        let mut total = 0;
        let mut buckets = Vec::with_capacity(bounds.len());
        for (index, bound) in bounds.iter().enumerate() {
            total += bucket_count(index);
            buckets.push((bound.0 as f64 / 1e9, total));
        }
        if !bounds.is_empty() {
            total += bucket_count(bounds.len());
        }

        let sum_nanos: u64 = histograms.map(|histogram| histogram.sum_nanos.read()).sum();
        (buckets, total, sum_nanos as f64 / 1e9)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_counts_are_cumulative() {
        const BOUNDS: &[Nanos] = &[Nanos(1_000_000_000), Nanos(2_000_000_000)];
        let histograms = [Buckets::new(BOUNDS), Buckets::new(BOUNDS)];
        for (index, seconds) in [(0, 1), (0, 2), (1, 2), (1, 7)] {
            histograms[index].record(Nanos(seconds * 1_000_000_000));
        }
        assert_eq!(Buckets::aggregate(histograms.iter()), (vec![(1.0, 1), (2.0, 3)], 4, 12.0));
        assert_eq!(Buckets::aggregate([].iter()), (vec![], 0, 0.0));
    }
}
