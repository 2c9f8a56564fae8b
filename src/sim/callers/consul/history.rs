//! Checks the responses of all Consul clients against each other.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};

/// The combined observations of all Consul clients.
#[derive(Default)]
pub struct ConsulHistory {
    /// The observed value for each pair of a key and its `ModifyIndex`.
    values: BTreeMap<(String, u64), String>,
    /// The highest `ModifyIndex` that was observed for each key.
    max_indexes: BTreeMap<String, u64>,
    /// The (key, index) pairs against which a compare-and-swap has succeeded.
    pub successful_swaps: BTreeSet<(String, u64)>,
    /// The session that held the lock at each `LockIndex`.
    pub lock_holders: BTreeMap<u64, String>,
    /// The values of writes that definitely failed.
    pub failed_values: BTreeSet<String>,
}

impl ConsulHistory {
    pub fn min_index(&self, key: &str) -> u64 {
        self.max_indexes.get(key).copied().unwrap_or(0)
    }

    /// Checks and records that `key` had `value` at `index`. `min_index` is the lowest index allowed, given the responses that
    /// arrived before the request was sent.
    pub fn observe(&mut self, key: &str, index: u64, value: &str, min_index: u64) -> Result<()> {
        ensure!(index >= min_index, "12: a read of {key} returned index {index}, but a client had seen {min_index}");
        if self.failed_values.contains(value) {
            bail!("5: {key} has the value of a write that was reported as failed");
        }
        let recorded_value = self.values.entry((key.into(), index)).or_insert_with(|| value.into());
        ensure!(recorded_value == value, "10: {key} has two values at index {index}");
        let max_index = self.max_indexes.entry(key.into()).or_default();
        *max_index = index.max(*max_index);
        Ok(())
    }
}
