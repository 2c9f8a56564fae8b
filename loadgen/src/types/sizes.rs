//! Distributions of sizes, for `--value-size` and for workload files.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use quorate_base::Rng;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// No supported server accepts a larger value.
const SIZE_MAX: usize = 64 << 20;

/// Sizes from `min` to `max`, which are all equally likely.
#[derive(Clone, Copy, Debug, PartialEq)]
struct WeightedRange {
    min: usize,
    max: usize,
    weight: u32,
}

/// A size (`100`), a range (`100-4000`), or several of them with weights (`100:9,1000-4000:1`).
/// In JSON and TOML, a single size is a number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub struct Sizes(Vec<WeightedRange>);

impl Sizes {
    pub fn fixed(size: usize) -> Sizes {
        Sizes(vec![WeightedRange { min: size, max: size, weight: 1 }])
    }

    pub fn smallest(&self) -> usize {
        self.0.iter().map(|range| range.min).min().expect("there is a range")
    }

    pub fn largest(&self) -> usize {
        self.0.iter().map(|range| range.max).max().expect("there is a range")
    }

    /// The size, if it is always the same.
    pub fn as_fixed(&self) -> Option<usize> {
        match self.0[..] {
            [WeightedRange { min, max, .. }] if min == max => Some(min),
            _ => None,
        }
    }

    pub fn sample(&self, rng: &mut Rng) -> usize {
        let range = pick_weighted(&self.0, |range| range.weight.into(), rng);
        rng.between(range.min as u64, range.max as u64) as usize
    }
}

/// Picks one of `items`, which must not be empty, with a probability proportional to its weight.
pub fn pick_weighted<'a, T>(items: &'a [T], weight_of: impl Fn(&T) -> f64, rng: &mut Rng) -> &'a T {
    let mut rest = rng.next_f64() * items.iter().map(&weight_of).sum::<f64>();
    let is_picked = |item: &&T| {
        rest -= weight_of(item);
        rest < 0.0
    };
    items.iter().find(is_picked).or(items.last()).expect("there is an item")
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes::fixed(100)
    }
}

fn parse_range(text: &str) -> Option<WeightedRange> {
    let (range, weight) = text.split_once(':').unwrap_or((text, "1"));
    let (min, max) = range.split_once('-').unwrap_or((range, range));
    let range = WeightedRange {
        min: min.trim().parse().ok()?,
        max: max.trim().parse().ok()?,
        weight: weight.trim().parse().ok()?,
    };
    (range.min <= range.max && range.weight > 0).then_some(range)
}

impl FromStr for Sizes {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Sizes> {
        let sizes = text.split(',').map(parse_range).collect::<Option<_>>().map(Sizes);
        let sizes = sizes.with_context(|| {
            format!(
                "{text:?} is not a size in bytes; write 100, a range such as 100-4000, or sizes \
                 with weights such as 100:9,1000-4000:1"
            )
        })?;

        ensure!(sizes.largest() <= SIZE_MAX, "a value can have at most {SIZE_MAX} bytes");
        Ok(sizes)
    }
}

impl fmt::Display for Sizes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |&WeightedRange { min, max, weight }: &WeightedRange| {
            let range = if min == max { min.to_string() } else { format!("{min}-{max}") };
            if self.0.len() == 1 { range } else { format!("{range}:{weight}") }
        };
        formatter.write_str(&Vec::from_iter(self.0.iter().map(describe)).join(","))
    }
}

impl TryFrom<Value> for Sizes {
    type Error = anyhow::Error;

    fn try_from(value: Value) -> Result<Sizes> {
        value.as_str().map_or_else(|| value.to_string().parse(), str::parse)
    }
}

impl From<Sizes> for Value {
    fn from(sizes: Sizes) -> Value {
        sizes.as_fixed().map_or_else(|| sizes.to_string().into(), Value::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_follow_the_weights_and_cover_each_range() {
        let sizes: Sizes = "5:3,10-12:1".parse().unwrap();
        let mut rng = Rng::new(1);
        let mut counts = [0; 13];
        (0..12_000).for_each(|_| counts[sizes.sample(&mut rng)] += 1);

        let in_thousands = counts.map(|count| (count + 500) / 1000);
        assert_eq!(in_thousands, [0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 1, 1, 1]);
    }

    #[test]
    fn sizes_survive_json_and_nonsense_is_rejected() {
        for json in ["100", "\"100-4000\"", "\"0:9,1000-4000:1\""] {
            let sizes: Sizes = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&sizes).unwrap(), json);
        }
        for text in ["", "-1", "9-1", "1:0", "1,", "4k", "99999999999"] {
            assert!(text.parse::<Sizes>().is_err(), "{text}");
        }
    }
}
