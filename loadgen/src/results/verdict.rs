//! Decides what a series of paired measurements shows.

use serde::Serialize;

/// Fewer pairs say too little about the noise.
pub const PAIRS_MIN: usize = 3;

/// Without `--max-regression`, smaller changes count as no difference.
pub const TOLERANCE_PERCENT: f64 = 5.0;

/// The geometric mean of the ratios A/B, with its 99 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Ratio {
    pub mean: f64,
    pub low: f64,
    pub high: f64,
}

/// The 0.995 quantile of Student's t distribution.
fn t_quantile(degrees_of_freedom: usize) -> f64 {
    let table = [63.657, 9.925, 5.841, 4.604, 4.032, 3.707, 3.499, 3.355, 3.250];
    let n = degrees_of_freedom as f64;
    table.get(degrees_of_freedom - 1).copied().unwrap_or(2.576 + 4.92 / n + 10.2 / (n * n))
}

impl Ratio {
    pub fn from_pairs(ratios: &[f64]) -> Ratio {
        let logs = ratios.iter().map(|ratio| ratio.ln());
        let count = ratios.len() as f64;
        let mean = logs.clone().sum::<f64>() / count;
        let variance = logs.map(|log| (log - mean).powi(2)).sum::<f64>() / (count - 1.0);

        let margin = match ratios.len() {
            ..PAIRS_MIN => f64::INFINITY,
            len => t_quantile(len - 1) * (variance / count).sqrt(),
        };
        Ratio { mean: mean.exp(), low: (mean - margin).exp(), high: (mean + margin).exp() }
    }

    /// How much worse A is than B, as fractions of B: at least, probably, and at most.
    fn loss(self, is_higher_better: bool) -> [f64; 3] {
        match is_higher_better {
            true => [self.high, self.mean, self.low].map(|ratio| 1.0 - ratio),
            false => [self.low, self.mean, self.high].map(|ratio| ratio - 1.0),
        }
    }

    /// A change must be both certain and larger than `tolerance`.
    pub fn verdict(self, is_higher_better: bool, tolerance: f64) -> Verdict {
        match self.loss(is_higher_better) {
            [least, loss, _] if least > 0.0 && loss > tolerance => Verdict::Worse,
            [_, loss, most] if most < 0.0 && loss < -tolerance => Verdict::Better,
            [least, _, most] if least >= -tolerance && most <= tolerance => Verdict::Equal,
            [.., most] if most <= tolerance => Verdict::NotWorse,
            _ => Verdict::Unknown,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Verdict {
    #[serde(rename = "A better")]
    Better,
    #[serde(rename = "B better")]
    Worse,
    #[serde(rename = "no difference")]
    Equal,
    #[serde(rename = "A not worse")]
    NotWorse,
    #[serde(rename = "cannot tell")]
    Unknown,
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;

    /// Counts a verdict in 1,000 comparisons of ten pairs. Each run is off by up to `noise`.
    fn count(verdict: Verdict, true_ratio: f64, noise: f64) -> usize {
        let mut rng = Rng::new(1);
        let mut run = || 1.0 + noise * (2.0 * rng.next_f64() - 1.0);
        let mut compare = || {
            Ratio::from_pairs(&[(); 10].map(|()| true_ratio * run() / run())).verdict(true, 0.05)
        };
        (0..1000).filter(|_| compare() == verdict).count()
    }

    #[test]
    fn noise_is_neither_a_change_nor_equality() {
        assert!(count(Verdict::Better, 1.0, 0.3) + count(Verdict::Worse, 1.0, 0.3) < 25);
        assert!(count(Verdict::Equal, 1.0, 0.3) == 0 && count(Verdict::Equal, 1.0, 0.02) > 950);
        assert!(count(Verdict::Worse, 0.9, 0.07) > 950);
        assert_eq!(Ratio::from_pairs(&[2.0; 2]).verdict(false, 0.05), Verdict::Unknown);
        assert_eq!(Ratio::from_pairs(&[2.0; 3]).verdict(false, 0.05), Verdict::Worse);
    }
}
