//! Finds the keys that cause the most work, from a sample of bounded size.
//!
//! The sketch uses threshold sampling. It keeps every request whose work reaches a threshold. It
//! keeps a cheaper request with the probability `work / threshold`, and then counts it as
//! `threshold`. The sum over any set of samples is thus an unbiased estimate of that set's work.
//! One sample therefore answers for keys, prefixes, operations and clients, and for their
//! combinations. The edge neither hashes nor compares keys.

use std::mem::swap;

use quorate_base::Rng;

use super::label::StoredLabel;
use super::table::AccountId;

/// The maximum number of samples in one period.
const SAMPLES_MAX: usize = 256;

/// A request that stands for `work`.
#[derive(Clone, Debug)]
pub struct KeySample {
    pub account: AccountId,
    pub label: StoredLabel,
    pub work: u64,
}

/// The samples of the two periods of a `Window`.
#[derive(Debug)]
pub struct KeySketch {
    current: Vec<KeySample>,
    previous: Vec<KeySample>,
    threshold: u64,
    rng: Rng,
}

impl KeySketch {
    pub fn new(rng: Rng) -> KeySketch {
        let samples = || Vec::with_capacity(SAMPLES_MAX);
        KeySketch { current: samples(), previous: samples(), threshold: 1, rng }
    }

    pub fn samples(&self) -> impl Iterator<Item = &KeySample> {
        self.previous.iter().chain(&self.current)
    }

    /// Begins a period, `period_count` periods after the current one. The threshold starts again at
    /// its minimum, so that a quiet edge keeps every request.
    pub fn begin_period(&mut self, period_count: u64) {
        swap(&mut self.previous, &mut self.current);
        if period_count > 1 {
            self.previous.clear();
        }
        self.current.clear();
        self.threshold = 1;
    }

    #[inline]
    pub fn offer(&mut self, account: AccountId, label: &StoredLabel, work: u64) {
        if self.rng.below(self.threshold) >= work {
            return;
        }

        let work = work.max(self.threshold);
        self.current.push(KeySample { account, label: label.clone(), work });
        while self.current.len() >= SAMPLES_MAX {
            self.raise_threshold();
        }
    }

    /// Sets the threshold to one and a half times the smallest sample, and applies it to the
    /// existing samples. That drops at most about a third of them.
    #[cold]
    fn raise_threshold(&mut self) {
        let KeySketch { current, threshold, rng, .. } = self;
        let least_work = current.iter().map(|sample| sample.work).min().unwrap_or(*threshold);
        *threshold = least_work.saturating_add(least_work.div_ceil(2));

        current.retain_mut(|sample| {
            let is_kept = rng.below(*threshold) < sample.work;
            sample.work = sample.work.max(*threshold);
            is_kept
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::KeySpace;

    static KEYS: KeySpace = KeySpace { protocol: "toy", kind: "key" };

    fn offer(sketch: &mut KeySketch, key: &str, work: u64) {
        let label = StoredLabel::new(KEYS.label("put", key.as_bytes()));
        sketch.offer(AccountId::default(), &label, work);
    }

    fn estimate(sketch: &KeySketch, prefix: &str) -> u64 {
        let samples = sketch.samples().filter(|sample| sample.label.key_text().starts_with(prefix));
        samples.map(|sample| sample.work).sum()
    }

    #[test]
    fn keys_are_weighted_by_their_work() {
        let mut sketch = KeySketch::new(Rng::new(1));
        for number in 0..50_000 {
            offer(&mut sketch, &format!("/cold/{number}"), 1_000);
            offer(&mut sketch, "/frequent", 1_000);
            if number % 10_000 == 0 {
                offer(&mut sketch, "/rare", 10_000_000);
            }
            assert!(sketch.current.len() < SAMPLES_MAX);
        }

        assert_eq!(estimate(&sketch, "/rare"), 50_000_000);
        for prefix in ["/cold/", "/frequent"] {
            let work = estimate(&sketch, prefix);
            assert!((35_000_000..65_000_000).contains(&work), "{prefix}: {work}");
        }
    }

    #[test]
    fn a_quiet_edge_keeps_every_request_for_two_periods() {
        let mut sketch = KeySketch::new(Rng::new(1));
        offer(&mut sketch, "/a", 5);
        sketch.begin_period(1);
        offer(&mut sketch, "/b", 7);
        assert_eq!(estimate(&sketch, "/"), 12);

        sketch.begin_period(2);
        assert_eq!(estimate(&sketch, "/"), 0);
    }
}
