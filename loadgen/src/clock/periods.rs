//! Sets of time periods.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Periods in ascending order that do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Periods(Vec<Range<u64>>);

impl FromIterator<Range<u64>> for Periods {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(periods: I) -> Periods {
        let mut periods = Vec::from_iter(periods.into_iter().filter(|period| !period.is_empty()));
        periods.sort_by_key(|period| period.start);

        let mut merged: Vec<Range<u64>> = Vec::new();
        for period in periods {
            match merged.last_mut() {
                Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
                _ => merged.push(period),
            }
        }
        Periods(merged)
    }
}

pub fn length(period: &Range<u64>) -> u64 {
    period.end.saturating_sub(period.start)
}

impl Periods {
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// The parts of the periods that lie within `bounds`.
    pub fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self.0.partition_point(|period| period.end <= bounds.start);
        let periods = self.0[first..].iter().take_while(move |period| period.start < bounds.end);
        periods.map(move |period| period.start.max(bounds.start)..period.end.min(bounds.end))
    }

    pub fn time_within(&self, bounds: Range<u64>) -> u64 {
        self.within(bounds).map(|period| length(&period)).sum()
    }

    pub fn union(&self, other: &Periods) -> Periods {
        self.iter().chain(other.iter()).collect()
    }

    pub fn intersection(&self, other: &Periods) -> Periods {
        self.iter().flat_map(|period| other.within(period)).collect()
    }

    /// Converts the times to a clock that was zero at `epoch`.
    pub fn since(&self, epoch: i64) -> Periods {
        let convert = |time: u64| time.saturating_add_signed(-epoch);
        self.iter().map(|period| convert(period.start)..convert(period.end)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_merge_and_intersect() {
        let first = Periods::from_iter([20..30, 0..10, 5..8, 10..12, 40..40]);
        assert_eq!(first.0, [0..12, 20..30]);
        assert_eq!(first.time_within(10..25), 7);

        let second = Periods::from_iter([11..21, 29..50]);
        assert_eq!(first.intersection(&second).0, [11..12, 20..21, 29..30]);
        assert_eq!(first.since(15).union(&second).0, [5..21, 29..50]);
    }
}
