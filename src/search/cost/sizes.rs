//! Draws lengths and counts from around the server's limits. It reads them from the source, so a new limit needs no work here.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_base::Rng;
use regex::Regex;

const CRATES: [&str; 8] = ["base", "doors", "journal", "pipeline", "protocol", "realms", "state", "wire"];

/// A number from 1 to `most`. Each order of magnitude is equally likely.
pub fn magnitude(rng: &mut Rng, most: usize) -> usize {
    (most as f64).powf(rng.unit()).round() as usize
}

pub struct Sizes {
    /// In ascending order.
    pub limits: Vec<usize>,
    pub most: usize,
}

impl Sizes {
    /// Every integer constant up to `most` counts as a limit, and so does every power of two.
    pub fn read(most: usize) -> Sizes {
        let pattern =
            Regex::new(r"const [A-Z0-9_]+: (?:usize|[ui][0-9]+) = ([^;]+);").expect("a valid pattern");
        let mut paths =
            CRATES.map(|name| Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)).to_vec();
        let mut constants = BTreeSet::new();
        while let Some(path) = paths.pop() {
            if let Ok(entries) = path.read_dir() {
                paths.extend(
                    entries.flatten().map(|entry| entry.path()).filter(|path| !path.ends_with("tests")),
                );
            } else if let Ok(text) = std::fs::read_to_string(path) {
                constants.extend(pattern.captures_iter(&text).filter_map(|found| evaluate(&found[1])));
            }
        }
        assert!(!constants.is_empty(), "the search must run where its source tree is");
        let mut limits: Vec<usize> = constants.into_iter().chain((0..32).map(|bits| 1 << bits)).collect();
        limits.retain(|limit| (1..=most).contains(limit));
        limits.sort();
        Sizes { limits, most }
    }

    /// Returns a size near a limit of at most `most`. Many sizes are a little smaller, because a limit often includes a header.
    pub fn draw(&self, rng: &mut Rng, most: usize) -> usize {
        let limit = *rng.pick(&self.limits[..self.limits.partition_point(|limit| *limit <= most)]);
        match rng.below(8) {
            0 => limit,
            1 => limit + 1,
            2 => limit + magnitude(rng, limit.min(1024)),
            3 => magnitude(rng, most.min(self.most)),
            _ => (limit - magnitude(rng, limit.min(1024))).max(1),
        }
    }

    /// Returns the largest of three draws.
    pub fn draw_large(&self, rng: &mut Rng, most: usize) -> usize {
        (0..3).fold(1, |size, _| size.max(self.draw(rng, most)))
    }

    /// The limits between two sizes, with and without room for a header, in ascending order.
    pub fn between(&self, low: usize, high: usize) -> Vec<usize> {
        let near = self.limits.iter().flat_map(|&limit| [limit, limit.saturating_sub(16), limit - limit / 4]);
        near.filter(|size| low < *size && *size < high).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Multiplies a size or draws a new one.
    pub fn change(&self, size: &mut usize, rng: &mut Rng, most: usize) {
        *size = match *size > 3 && rng.chance(0.5) {
            true => (*size * (1 + magnitude(rng, 16))).min(most).min(self.most),
            false => self.draw(rng, most),
        };
    }
}

/// Evaluates an expression of literals, such as `(2 << 20) - 16 * 1024`.
fn evaluate(text: &str) -> Option<usize> {
    if let Some((front, back)) = text.split_once(')') {
        let (front, inner) = front.rsplit_once('(')?;
        return evaluate(&format!("{front}{}{back}", evaluate(inner)?));
    }
    for operator in ["<<", "+", "-", "*"] {
        let Some((left, right)) = text.rsplit_once(operator) else { continue };
        let (left, right) = (evaluate(left)?, evaluate(right)?);
        return match operator {
            "<<" => left.checked_shl(right as u32),
            "+" => left.checked_add(right),
            "-" => left.checked_sub(right),
            _ => left.checked_mul(right),
        };
    }
    let digits = text.trim().replace('_', "");
    digits.strip_prefix("0x").map_or_else(|| digits.parse(), |hex| usize::from_str_radix(hex, 16)).ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn constants_are_evaluated() {
        assert_eq!(super::evaluate("(2 << 20) - 16 * 1_024 + 0xf"), Some((2 << 20) - 16 * 1024 + 15));
        assert_eq!(super::evaluate("KEY_MAX + 2"), None);
    }
}
