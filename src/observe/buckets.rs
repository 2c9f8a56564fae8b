//! Histograms with fixed bounds, as tools for other systems expect them.

use quorate_base::Nanos;

use crate::Counter;

/// A histogram of durations with inclusive upper bounds. One thread records, and any thread may read.
#[derive(Debug)]
pub struct Buckets {
    bounds: &'static [Nanos],
    /// The last one counts durations above all bounds.
    counts: Box<[Counter]>,
    nanos: Counter,
}

/// The bounds double from a millisecond to 65 seconds.
impl Default for Buckets {
    fn default() -> Buckets {
        const BOUNDS: &[Nanos] = &{
            let (mut bounds, mut at) = ([Nanos(0); 17], 0);
            while at < bounds.len() {
                bounds[at] = Nanos(1_000_000 << at);
                at += 1;
            }
            bounds
        };
        Buckets::new(BOUNDS)
    }
}

impl Buckets {
    pub fn new(bounds: &'static [Nanos]) -> Buckets {
        let counts = (0..=bounds.len()).map(|_| Counter::default()).collect();
        Buckets { bounds, counts, nanos: Counter::default() }
    }

    pub fn record(&self, span: Nanos) {
        let place = self.bounds.iter().position(|bound| span <= *bound).unwrap_or(self.bounds.len());
        self.counts[place].add(1);
        self.nanos.add(span.0);
    }

    /// Sums up histograms with the same bounds. Returns each bound in seconds with the number of durations up to it,
    /// then the total number and the sum in seconds.
    pub fn read<'a>(all: impl Iterator<Item = &'a Buckets> + Clone) -> (Vec<(f64, u64)>, u64, f64) {
        let bounds = all.clone().next().map_or(&[][..], |first| first.bounds);
        let count = |place: usize| all.clone().map(|one| one.counts[place].read()).sum::<u64>();
        let mut sum = 0;
        let mut within = |place: usize| {
            sum += count(place);
            sum
        };
        let read = bounds.iter().enumerate().map(|(at, bound)| (bound.0 as f64 / 1e9, within(at))).collect();
        let total = if bounds.is_empty() { 0 } else { within(bounds.len()) };
        (read, total, all.map(|one| one.nanos.read()).sum::<u64>() as f64 / 1e9)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_counts_are_cumulative() {
        const BOUNDS: &[Nanos] = &[Nanos(1_000_000_000), Nanos(2_000_000_000)];
        let both = [Buckets::new(BOUNDS), Buckets::new(BOUNDS)];
        for (one, seconds) in [(0, 1), (0, 2), (1, 2), (1, 7)] {
            both[one].record(Nanos(seconds * 1_000_000_000));
        }
        assert_eq!(Buckets::read(both.iter()), (vec![(1.0, 1), (2.0, 3)], 4, 12.0));
        assert_eq!(Buckets::read([].iter()), (vec![], 0, 0.0));
    }
}
