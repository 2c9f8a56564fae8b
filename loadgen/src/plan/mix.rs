//! A *mix* is the contents of a workload file: sets of keys, and groups of clients that send
//! weighted operations. `loadgen/docs/workload-files.md` describes the format.

mod check;
mod flags;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::plan::keys::Distribution;
use crate::types::{Protocol, Sizes};

/// The text of a workload file, with the name that error messages use for it.
pub struct MixFile {
    pub name: String,
    pub text: String,
}

impl MixFile {
    /// Whether this value of `--workload` is a path instead of a built-in name.
    pub fn is_path(workload: &str) -> bool {
        workload.ends_with(".toml")
    }

    pub fn read(path: &str) -> Result<MixFile> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read the workload file {path}"))?;
        Ok(MixFile { name: path.into(), text })
    }

    /// Checks only the syntax, and the names and types of the settings.
    pub fn parse(&self) -> Result<Mix> {
        let mut mix: Mix = toml::from_str(&self.text).with_context(|| self.name.clone())?;
        mix.name_the_only_key_set();
        Ok(mix)
    }

    /// Returns a mix that can run on `protocol`.
    pub fn parse_for(&self, protocol: Protocol) -> Result<Mix> {
        let mix = self.parse()?;
        check::check(&mix, protocol).map_err(|mistake| mistake.locate_in(self))?;
        Ok(mix)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mix {
    #[serde(default)]
    pub description: String,
    #[serde(default, rename = "keys")]
    pub key_sets: BTreeMap<String, KeySet>,
    pub groups: Vec<Group>,
}

/// Numbered keys, which are divided evenly among directories.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeySet {
    /// The path below the root of the run. The default is the name of the set.
    pub path: Option<String>,
    pub count: u64,
    /// Replaces `count` with `--scale full`.
    pub full_count: Option<u64>,
    pub directories: u64,
    pub key_size: usize,
    pub value_size: Sizes,
    pub distribution: Distribution,
    pub preload: bool,
}

impl Default for KeySet {
    fn default() -> KeySet {
        KeySet {
            path: None,
            count: 0,
            full_count: None,
            directories: 1,
            key_size: 0,
            value_size: Sizes::default(),
            distribution: Distribution::Uniform,
            preload: true,
        }
    }
}

/// Clients that behave alike. Each has at most one operation in flight.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    pub clients: usize,
    connections: Option<usize>,
    /// The operations per second of all clients together.
    rate: Option<f64>,
    /// The time between two operations of one client.
    interval_secs: Option<f64>,
    pub lease: Option<Lease>,
    pub watch: Option<Watch>,
    #[serde(default)]
    pub operations: Vec<Operation>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lease {
    pub ttl_secs: u32,
    /// If this is set, the clients share one lease, and replace it once it has this many keys.
    /// Otherwise each client has its own.
    pub max_keys: Option<u64>,
    /// Whether the lease is the TTL check of a Consul service instead of a session.
    #[serde(default)]
    pub health_check: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    #[serde(default)]
    pub keys: String,
    #[serde(default)]
    pub scope: WatchScope,
}

/// The part of a key set that one client watches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WatchScope {
    Key,
    #[default]
    Directory,
    All,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    #[serde(rename = "op")]
    pub action: Action,
    /// The name in the result, instead of that of the action.
    pub name: Option<String>,
    #[serde(default = "default_weight")]
    pub weight: f64,
    #[serde(default)]
    pub keys: String,
    #[serde(default)]
    pub stale: bool,
    #[serde(default)]
    pub at_revision: bool,
    #[serde(default)]
    pub limit: u32,
    #[serde(default)]
    pub then_watch: bool,
    #[serde(default)]
    pub conditional: bool,
    #[serde(default)]
    pub leased: bool,
    #[serde(default)]
    pub checks: u8,
    #[serde(default)]
    pub steps: Vec<Step>,
}

fn default_weight() -> f64 {
    1.0
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Get,
    List,
    Put,
    /// Writes a key if it still has the last seen revision, and retries after a conflict.
    Update,
    Create,
    /// Deletes the oldest key that the run has created. If there is none, it creates one.
    Delete,
    Multi,
    Renew,
    /// Adds the client's instance to Consul's catalog, or removes it if it is there.
    Register,
}

impl Action {
    pub fn name(self) -> &'static str {
        match self {
            Action::Get => "get",
            Action::List => "list",
            Action::Put => "put",
            Action::Update => "update",
            Action::Create => "create",
            Action::Delete => "delete",
            Action::Multi => "multi",
            Action::Renew => "renew",
            Action::Register => "register",
        }
    }

    fn uses_keys(self) -> bool {
        !matches!(self, Action::Multi | Action::Renew | Action::Register)
    }
}

/// A part of a `multi`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    #[serde(rename = "op")]
    pub action: StepAction,
    #[serde(default)]
    pub keys: String,
    #[serde(default = "default_repeat")]
    pub repeat: u16,
    #[serde(default)]
    pub limit: u32,
}

fn default_repeat() -> u16 {
    1
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StepAction {
    Get,
    /// Reads `limit` consecutive keys.
    Range,
    Put,
    Create,
}

impl Mix {
    /// In a file with one key set, operations and watches need not name it.
    fn name_the_only_key_set(&mut self) {
        let [name] = Vec::from_iter(self.key_sets.keys())[..] else { return };
        let fill = |keys: &mut String| {
            if keys.is_empty() {
                keys.clone_from(name);
            }
        };

        for group in &mut self.groups {
            group.watch.iter_mut().for_each(|watch| fill(&mut watch.keys));
            for operation in &mut group.operations {
                operation.steps.iter_mut().for_each(|step| fill(&mut step.keys));
                if operation.action.uses_keys() {
                    fill(&mut operation.keys);
                }
            }
        }
    }

    pub fn client_count(&self) -> usize {
        self.groups.iter().map(|group| group.clients).sum()
    }

    pub fn connection_count(&self) -> usize {
        self.groups.iter().map(Group::connections).sum()
    }

    pub fn key_count(&self) -> u64 {
        self.key_sets.values().map(|set| set.count).sum()
    }

    /// The operations per second of all groups, or 0 for a closed loop.
    pub fn rate(&self) -> f64 {
        self.groups.iter().filter_map(Group::rate).fold(0.0, |sum, rate| sum + rate)
    }

    /// The fraction of an open loop's operations that `group` sends.
    pub fn share_of(&self, group: &Group) -> f64 {
        group.demand() / self.groups.iter().map(Group::demand).sum::<f64>()
    }
}

impl Group {
    pub fn connections(&self) -> usize {
        self.connections.unwrap_or(self.clients)
    }

    fn shares_connections(&self) -> bool {
        self.connections() < self.clients
    }

    fn rate(&self) -> Option<f64> {
        self.rate.or(self.interval_secs.map(|secs| self.clients as f64 / secs))
    }

    /// The group's weight among the groups. Either all groups with operations have a rate, or none.
    fn demand(&self) -> f64 {
        if self.operations.is_empty() { 0.0 } else { self.rate().unwrap_or(self.clients as f64) }
    }

    pub fn has(&self, action: Action) -> bool {
        self.operations.iter().any(|operation| operation.action == action)
    }
}

impl Operation {
    pub fn is_read(&self) -> bool {
        match self.action {
            Action::Get | Action::List => true,
            Action::Multi => self.steps.iter().all(Step::is_read),
            _ => false,
        }
    }
}

impl Step {
    pub fn is_read(&self) -> bool {
        matches!(self.action, StepAction::Get | StepAction::Range)
    }
}
