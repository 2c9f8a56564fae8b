//! Random distributions that `Rng` lacks.

use quorate_base::Rng;

/// Draws from an exponential distribution with the given mean.
pub fn exponential(rng: &mut Rng, mean: u64) -> u64 {
    (-(1.0 - rng.next_f64()).ln() * mean as f64) as u64
}
