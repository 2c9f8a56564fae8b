//! Checks the responses of all Consul clients against each other.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::meter::Meter;
use quorate_consul::realm::State;
use quorate_tables::access::Cursor;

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
    failed_values: BTreeSet<String>,
    /// The values that a server's state has contained, in base64.
    applied_values: BTreeSet<String>,
    /// The index of the newest state whose values were recorded.
    state_index: u64,
}

impl ConsulHistory {
    pub fn min_index(&self, key: &str) -> u64 {
        self.max_indexes.get(key).copied().unwrap_or(0)
    }

    /// Invariant 5: a write that was reported as failed never takes effect, neither before nor
    /// after the report.
    pub fn on_failed(&mut self, value: String) -> Result<()> {
        ensure!(
            !self.applied_values.contains(&value),
            "5: the write of {value} is reported as failed after it took effect"
        );
        self.failed_values.insert(value);
        Ok(())
    }

    pub fn on_applied(&mut self, value: String) -> Result<()> {
        ensure!(
            !self.failed_values.contains(&value),
            "5: the write of {value} took effect after it was reported as failed"
        );
        self.applied_values.insert(value);
        Ok(())
    }

    /// Records the values in a server's state, including those that no client will read.
    pub fn on_state(&mut self, state: &State) -> Result<()> {
        if state.index() <= self.state_index {
            return Ok(());
        }
        self.state_index = state.index();

        let meter = Meter::unlimited();
        let state = state.read_waiting(&meter);
        for (key, entry) in state.entries(b"", b"")?.into_vec()? {
            self.on_applied(STANDARD.encode(state.load(&key, entry)?.value))?;
        }
        Ok(())
    }

    /// Checks and records that `key` had `value` at `index`. `min_index` is the lowest index
    /// allowed, given the responses that arrived before the request was sent.
    pub fn observe(&mut self, key: &str, index: u64, value: &str, min_index: u64) -> Result<()> {
        ensure!(
            index >= min_index,
            "12: a read of {key} returned index {index}, but a client had seen {min_index}"
        );
        self.on_applied(value.into())?;
        let recorded_value = self.values.entry((key.into(), index)).or_insert_with(|| value.into());
        ensure!(recorded_value == value, "10: {key} has two values at index {index}");
        let max_index = self.max_indexes.entry(key.into()).or_default();
        *max_index = index.max(*max_index);
        Ok(())
    }
}
