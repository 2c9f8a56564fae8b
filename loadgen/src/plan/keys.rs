//! Key distributions. The sequence of keys is deterministic for a given seed.

use clap::ValueEnum;
use quorate_base::Rng;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few hot keys, scattered over the key space, get most requests (YCSB's constant 0.99).
    Zipfian,
    /// Writes are sequential, and reads favour the most recently written keys.
    Latest,
    /// Keys are used in ascending order.
    Sequential,
}

/// The skew of the Zipf distribution, as in YCSB.
const THETA: f64 = 0.99;

/// Generates Zipf-distributed ranks, where rank 0 is the most frequent. Like YCSB, it follows Gray
/// et al., "Quickly generating billion-record synthetic databases".
#[derive(Clone, Debug)]
struct Zipf {
    item_count: u64,
    zeta: f64,
    alpha: f64,
    eta: f64,
    zeta2: f64,
}

impl Zipf {
    fn new(item_count: u64) -> Zipf {
        let zeta: f64 = (1..=item_count).map(|rank| (rank as f64).powf(-THETA)).sum();
        let zeta2 = 1.0 + 0.5f64.powf(THETA);
        Zipf {
            item_count,
            zeta,
            alpha: 1.0 / (1.0 - THETA),
            eta: (1.0 - (2.0 / item_count as f64).powf(1.0 - THETA)) / (1.0 - zeta2 / zeta),
            zeta2,
        }
    }

    fn rank(&self, rng: &mut Rng) -> u64 {
        let uniform_sample = rng.next_f64();
        let scaled_sample = uniform_sample * self.zeta;

        if scaled_sample < 1.0 {
            return 0;
        }
        if scaled_sample < self.zeta2 {
            return 1.min(self.item_count - 1);
        }

        let rank =
            self.item_count as f64 * (self.eta * uniform_sample - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.item_count - 1)
    }
}

#[derive(Clone, Debug)]
pub struct KeyPicker {
    dist: Distribution,
    key_count: u64,
    zipf: Option<Zipf>,
    /// The last key that was written (`Latest`) or used (`Sequential`).
    last_key: u64,
    stride: u64,
}

impl KeyPicker {
    /// Creates the picker for the thread with index `shard`, out of `shard_count` threads. With
    /// `Distribution::Sequential`, the threads use interleaved keys, so that together they use each
    /// key once per pass.
    pub fn new(dist: Distribution, key_count: u64, shard: u64, shard_count: u64) -> KeyPicker {
        assert!(key_count > 0);
        let zipf = matches!(dist, Distribution::Zipfian | Distribution::Latest)
            .then(|| Zipf::new(key_count));
        let last_key = (key_count + shard).wrapping_sub(shard_count);
        KeyPicker { dist, key_count, zipf, last_key, stride: shard_count }
    }

    pub fn key_count(&self) -> u64 {
        self.key_count
    }

    /// Samples a popularity rank, where 0 is the most frequent. Always returns 0 unless the
    /// distribution is `Zipfian` or `Latest`.
    pub fn rank(&self, rng: &mut Rng) -> u64 {
        self.zipf.as_ref().map_or(0, |zipf| zipf.rank(rng))
    }

    pub fn pick(&mut self, is_write: bool, rng: &mut Rng) -> u64 {
        match (self.dist, &self.zipf) {
            (Distribution::Zipfian, Some(zipf)) => hash_rank(zipf.rank(rng)) % self.key_count,
            (Distribution::Latest, Some(zipf)) if !is_write => {
                (self.last_key % self.key_count + self.key_count - zipf.rank(rng)) % self.key_count
            }
            (Distribution::Uniform, _) => rng.below(self.key_count),
            _ => {
                self.last_key = self.last_key.wrapping_add(self.stride);
                self.last_key % self.key_count
            }
        }
    }
}

/// Hashes a popularity rank, so that the hot keys are scattered over the key space and do not share
/// a page in the server.
fn hash_rank(rank: u64) -> u64 {
    let hash = (rank.wrapping_add(0x9e37_79b9_7f4a_7c15) ^ (rank >> 30))
        .wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 8
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(dist: Distribution, is_write: bool) -> Vec<u64> {
        let mut picker = KeyPicker::new(dist, 100, 0, 1);
        let mut rng = Rng::new(7);
        let mut counts = vec![0; 100];
        for _ in 0..100_000 {
            counts[picker.pick(is_write, &mut rng) as usize] += 1;
        }
        counts
    }

    #[test]
    fn uniform_draws_all_keys_equally_often() {
        let counts = counts(Distribution::Uniform, false);
        assert!(counts.iter().all(|&count| (800..1200).contains(&count)), "{counts:?}");
    }

    #[test]
    fn zipfian_draws_the_first_rank_with_the_expected_frequency() {
        let mut counts = counts(Distribution::Zipfian, false);
        counts.sort_unstable();
        // The most frequent key should get 1 / zeta(100, 0.99) = 0.189 of the 100,000 draws.
        assert!((18_400..19_400).contains(&counts[99]), "{counts:?}");
        assert!(counts[98] * 100 / counts[99] > 45, "rank 1 is about half of rank 0");
    }

    #[test]
    fn sequential_shards_cover_all_keys_without_overlap() {
        let mut rng = Rng::new(1);
        let mut hits = vec![0; 12];
        for shard in 0..3 {
            let mut picker = KeyPicker::new(Distribution::Sequential, 12, shard, 3);
            for _ in 0..4 {
                hits[picker.pick(true, &mut rng) as usize] += 1;
            }
        }
        assert_eq!(hits, vec![1; 12]);
    }

    #[test]
    fn the_latest_distribution_reads_near_the_last_write() {
        let mut picker = KeyPicker::new(Distribution::Latest, 1000, 0, 1);
        let mut rng = Rng::new(3);
        for _ in 0..501 {
            picker.pick(true, &mut rng);
        }
        let near_count =
            (0..1000).filter(|_| (450..=500).contains(&picker.pick(false, &mut rng))).count();
        assert!(near_count > 500, "{near_count}");
    }
}
