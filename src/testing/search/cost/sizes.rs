//! Generates lengths and counts near the server's limits. The limits are parsed from the source
//! code, so new limits are covered automatically.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_base::Rng;
use regex::Regex;

/// The code that serves requests, relative to `src`.
const SOURCES: [&str; 16] = [
    "engine/api",
    "engine/base",
    "engine/pipeline",
    "engine/tables",
    "engine/wal",
    "protocols/codecs",
    "protocols/consul",
    "protocols/etcd/door",
    "protocols/etcd/door.rs",
    "protocols/etcd/v2",
    "protocols/etcd/v2.rs",
    "protocols/kv",
    "protocols/native/door",
    "protocols/native/door.rs",
    "protocols/native/frames",
    "protocols/zookeeper",
];

/// The folders below `SOURCES` that serve no requests.
const SKIPPED_FOLDERS: [&str; 2] = ["cli", "tests"];

/// Returns a random number from 1 to `max`. Each order of magnitude is equally likely.
pub fn log_uniform(rng: &mut Rng, max: usize) -> usize {
    (max as f64).powf(rng.next_f64()).round() as usize
}

pub struct SizeGenerator {
    /// The server's limits, in ascending order.
    pub limits: Vec<usize>,
    pub max: usize,
}

impl SizeGenerator {
    /// Collects the limits from the server's source code. Every integer constant up to `max` counts
    /// as a limit, and so does every power of two.
    pub fn from_source(max: usize) -> SizeGenerator {
        let pattern = Regex::new(r"const [A-Z0-9_]+: (?:usize|[ui][0-9]+) = ([^;]+);")
            .expect("a valid pattern");
        let mut paths = SOURCES
            .map(|name| Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name))
            .to_vec();
        let mut constants = BTreeSet::new();
        while let Some(path) = paths.pop() {
            if let Ok(entries) = path.read_dir() {
                let children = entries.flatten().map(|entry| entry.path());
                let is_skipped =
                    |path: &Path| SKIPPED_FOLDERS.iter().any(|name| path.ends_with(name));
                paths.extend(children.filter(|path| !is_skipped(path)));
            } else if let Ok(text) = std::fs::read_to_string(path) {
                constants.extend(
                    pattern.captures_iter(&text).filter_map(|captures| evaluate(&captures[1])),
                );
            }
        }
        assert!(!constants.is_empty(), "the search must run where its source tree is");
        let mut limits: Vec<usize> =
            constants.into_iter().chain((0..32).map(|bits| 1 << bits)).collect();
        limits.retain(|limit| (1..=max).contains(limit));
        limits.sort();
        SizeGenerator { limits, max }
    }

    /// Picks one of `limits` that does not exceed `max`, and returns a size near it. Most sizes are
    /// a little below the limit, because the server often counts a header against the limit.
    pub fn sample(&self, rng: &mut Rng, max: usize) -> usize {
        let limit = *rng.pick(&self.limits[..self.limits.partition_point(|limit| *limit <= max)]);
        match rng.below(8) {
            0 => limit,
            1 => limit + 1,
            2 => limit + log_uniform(rng, limit.min(1024)),
            3 => log_uniform(rng, max.min(self.max)),
            _ => (limit - log_uniform(rng, limit.min(1024))).max(1),
        }
    }

    /// Returns the largest of three results of `sample`.
    pub fn sample_large(&self, rng: &mut Rng, max: usize) -> usize {
        (0..3).fold(1, |size, _| size.max(self.sample(rng, max)))
    }

    /// Returns the limits between `low` and `high` in ascending order, and sizes somewhat below the
    /// limits that leave room for a header.
    pub fn limits_between(&self, low: usize, high: usize) -> Vec<usize> {
        let candidates = self
            .limits
            .iter()
            .flat_map(|&limit| [limit, limit.saturating_sub(16), limit - limit / 4]);
        candidates
            .filter(|size| low < *size && *size < high)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// Multiplies `size` by a random factor, or replaces it with a new sample.
    pub fn mutate(&self, size: &mut usize, rng: &mut Rng, max: usize) {
        *size = match *size > 3 && rng.chance(0.5) {
            true => (*size * (1 + log_uniform(rng, 16))).min(max).min(self.max),
            false => self.sample(rng, max),
        };
    }
}

/// Evaluates an expression of literals, such as `(2 << 20) - 16 * 1024`.
fn evaluate(text: &str) -> Option<usize> {
    if let Some((prefix, suffix)) = text.split_once(')') {
        let (prefix, inner) = prefix.rsplit_once('(')?;
        return evaluate(&format!("{prefix}{}{suffix}", evaluate(inner)?));
    }
    for operator in ["<<", "+", "-", "*"] {
        let Some((left, right)) = text.rsplit_once(operator) else { continue };
        let left = evaluate(left)?;
        let right = evaluate(right)?;
        return match operator {
            "<<" => left.checked_shl(right as u32),
            "+" => left.checked_add(right),
            "-" => left.checked_sub(right),
            _ => left.checked_mul(right),
        };
    }
    let digits = text.trim().replace('_', "");
    digits
        .strip_prefix("0x")
        .map_or_else(|| digits.parse(), |hex| usize::from_str_radix(hex, 16))
        .ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn constants_are_evaluated() {
        assert_eq!(
            super::evaluate("(2 << 20) - 16 * 1_024 + 0xf"),
            Some((2 << 20) - 16 * 1024 + 15)
        );
        assert_eq!(super::evaluate("KEY_MAX + 2"), None);
    }
}
