//! The weights that an operator gives to clients.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

const WEIGHTS_MAX: usize = 1000;

#[derive(Debug, thiserror::Error)]
#[error("{WEIGHTS_MAX} clients have weights already; set some of these to 1")]
pub struct TooManyWeights;

/// A client's share of a busy node, relative to those of the other waiting clients.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Weight(f64);

impl Weight {
    pub const DEFAULT: Weight = Weight(1.0);
    const RANGE: std::ops::RangeInclusive<f64> = 0.01..=100.0;

    pub fn get(self) -> f64 {
        self.0
    }
}

impl FromStr for Weight {
    type Err = String;

    fn from_str(text: &str) -> Result<Weight, String> {
        let number = text.parse().ok().filter(|number| Weight::RANGE.contains(number));
        let (min, max) = Weight::RANGE.into_inner();
        let error = || format!("`{text}` is not a weight; use a number from {min} to {max}");
        number.map(Weight).ok_or_else(error)
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The weights that differ from the default, by the name that `Account::name` gives the client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Weights(BTreeMap<String, Weight>);

impl Weights {
    pub fn get(&self, client_name: &str) -> Weight {
        self.0.get(client_name).copied().unwrap_or(Weight::DEFAULT)
    }

    pub fn set(&mut self, client_name: &str, weight: Weight) -> Result<(), TooManyWeights> {
        if weight == Weight::DEFAULT {
            self.0.remove(client_name);
        } else if self.0.len() < WEIGHTS_MAX || self.0.contains_key(client_name) {
            self.0.insert(client_name.into(), weight);
        } else {
            return Err(TooManyWeights);
        }
        Ok(())
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, Weight)> {
        self.0.iter().map(|(name, weight)| (name.as_str(), *weight))
    }
}
