//! Finds the mistakes in a workload file that its types cannot express, and the operations that a
//! protocol lacks.

use std::fmt::Display;
use std::ops::RangeInclusive;

use anyhow::anyhow;
use toml::de::{DeTable, DeValue};

use super::{
    Action, Group, KeySet, Lease, Mix, MixFile, Operation, Step, StepAction, Watch, WatchScope,
};
use crate::plan::clients::CONNS_MAX;
use crate::types::Protocol::{self, Consul, Etcd, Native, Zk};

pub const CLIENTS_MAX: usize = 1_000_000;
const KEYS_MAX: u64 = 100_000_000;
const DIRECTORIES_MAX: u64 = 1_000_000;
const KEY_SIZE_MAX: usize = 4096;
const TTL_SECS_MAX: u32 = 86_400;
/// The range of weights, rates and intervals.
const NUMBER_RANGE: RangeInclusive<f64> = 1e-9..=1e9;
/// A request must fit HTTP/2's initial stream window of 64 KiB.
const ETCD_VALUE_BYTES_MAX: usize = 60_000;

pub struct Mistake {
    /// The keys and indexes that lead to the wrong setting.
    path: Vec<String>,
    pub message: String,
}

impl Mistake {
    pub fn locate_in(self, file: &MixFile) -> anyhow::Error {
        let offset = self.offset_in(&file.text).unwrap_or(0);
        let line = 1 + file.text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        anyhow!("{}:{line}: {}", file.name, self.message)
    }

    /// The position of the setting, or of its table if the file omits it.
    fn offset_in(&self, text: &str) -> Option<usize> {
        let root = DeValue::Table(DeTable::parse(text).ok()?.into_inner());
        let mut value = &root;
        let mut offset = 0;
        for part in &self.path {
            let element = part.parse::<usize>().ok().and_then(|index| value.get(index));
            let Some(child) = element.or(value.get(part.as_str())) else { break };
            value = child.get_ref();
            offset = child.span().start;
        }
        Some(offset)
    }
}

type Checked<T = ()> = Result<T, Mistake>;

/// Checks one table of the file.
struct Checker<'a> {
    mix: &'a Mix,
    protocol: Protocol,
    path: Vec<String>,
}

pub fn check(mix: &Mix, protocol: Protocol) -> Checked {
    let checker = Checker { mix, protocol, path: Vec::new() };
    checker.needs(&[Zk, Etcd, Consul, Native], "groups", "a workload file")?;

    for (name, set) in &mix.key_sets {
        checker.at("keys").at(name).key_set(name, set)?;
    }
    for (index, group) in mix.groups.iter().enumerate() {
        checker.at("groups").at(index).group(group)?;
    }

    let has_operations = mix.groups.iter().any(|group| !group.operations.is_empty());
    checker.require(has_operations, "groups", "no group has `operations`; add some to measure")
}

/// These characters need no escaping in a URL or in the name of a figure.
fn is_plain_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

impl<'a> Checker<'a> {
    fn at(&self, part: impl ToString) -> Checker<'a> {
        Checker { path: [&self.path[..], &[part.to_string()]].concat(), ..*self }
    }

    fn mistake(&self, field: &str, message: impl Into<String>) -> Mistake {
        Mistake { path: self.at(field).path, message: message.into() }
    }

    fn require(&self, holds: bool, field: &str, message: impl Into<String>) -> Checked {
        if holds { Ok(()) } else { Err(self.mistake(field, message)) }
    }

    fn within<T>(&self, field: &str, value: T, range: RangeInclusive<T>) -> Checked
    where
        T: PartialOrd + Display,
    {
        let message = format!("`{field}` must be between {} and {}", range.start(), range.end());
        self.require(range.contains(&value), field, message)
    }

    /// Requires one of `protocols`, because only those have `feature`.
    fn needs(&self, protocols: &[Protocol], field: &str, feature: &str) -> Checked {
        let names = Vec::from_iter(protocols.iter().map(|protocol| protocol.name())).join(" or ");
        let target = self.protocol.name();
        let message =
            format!("the target {target} does not support {feature}; use --target {names}");
        self.require(protocols.contains(&self.protocol), field, message)
    }

    fn key_set(&self, name: &str, set: &KeySet) -> Checked {
        self.require(
            set.path.as_deref().unwrap_or(name).split('/').all(is_plain_name),
            "path",
            "a path consists of names with letters, digits, '-', '_' and '.', separated by /",
        )?;
        self.within("count", set.count, 0..=KEYS_MAX)?;
        self.within("full_count", set.full_count.unwrap_or(1), 1..=KEYS_MAX)?;
        self.within("directories", set.directories, 1..=DIRECTORIES_MAX)?;
        self.within("key_size", set.key_size, 0..=KEY_SIZE_MAX)?;
        self.value_bytes("value_size", set.value_size.largest())
    }

    fn value_bytes(&self, field: &str, bytes: usize) -> Checked {
        let message = format!(
            "loadgen sends etcd at most {ETCD_VALUE_BYTES_MAX} bytes in a request, but this has up \
             to {bytes}; use smaller values"
        );
        self.require(self.protocol != Etcd || bytes <= ETCD_VALUE_BYTES_MAX, field, message)
    }

    fn find_keys(&self, name: &str) -> Checked<&'a KeySet> {
        let names = Vec::from_iter(self.mix.key_sets.keys());
        self.mix.key_sets.get(name).ok_or_else(|| {
            let message = match name {
                _ if names.is_empty() => "the file has no keys; add a table [keys.NAME]".into(),
                "" => format!("`keys` is missing; set it to one of {names:?}"),
                _ => format!("there is no table [keys.{name}]; use one of {names:?}"),
            };
            self.mistake("keys", message)
        })
    }

    /// Like `find_keys`, for something that picks one of the numbered keys.
    fn find_numbered_keys(&self, name: &str) -> Checked<&'a KeySet> {
        let set = self.find_keys(name)?;
        let message = format!("[keys.{name}] has no keys to choose from; set its `count`");
        self.require(set.count > 0, "keys", message)?;

        if !set.preload {
            self.needs(&[Etcd, Consul, Native], "keys", "this on keys with `preload = false`")?;
        }
        Ok(set)
    }

    fn group(&self, group: &Group) -> Checked {
        self.within("clients", group.clients, 1..=CLIENTS_MAX)?;
        self.within("connections", group.connections(), 1..=group.clients.min(CONNS_MAX))?;
        self.require(
            !group.operations.is_empty() || group.watch.is_some() || group.lease.is_some(),
            "operations",
            "this group does nothing; give it `operations`, a `watch` or a `lease`",
        )?;
        self.pace(group)?;

        if let Some(lease) = &group.lease {
            self.at("lease").lease(lease, group)?;
        }
        if let Some(watch) = &group.watch {
            self.at("watch").watch(watch, group)?;
        }
        for (index, operation) in group.operations.iter().enumerate() {
            self.at("operations").at(index).operation(operation, group)?;
        }
        Ok(())
    }

    fn pace(&self, group: &Group) -> Checked {
        self.within("rate", group.rate.unwrap_or(1.0), NUMBER_RANGE)?;
        self.within("interval_secs", group.interval_secs.unwrap_or(1.0), NUMBER_RANGE)?;
        let has_both = group.rate.is_some() && group.interval_secs.is_some();
        self.require(!has_both, "interval_secs", "set `rate` or `interval_secs`, not both")?;

        let has_rate = group.rate().is_some();
        if group.operations.is_empty() {
            return self.require(!has_rate, "rate", "a rate needs `operations`; add some");
        }
        self.require(
            has_rate || self.mix.groups.iter().all(|other| other.rate().is_none()),
            "rate",
            "another group has a rate, so this one needs `rate` or `interval_secs` too",
        )
    }

    fn lease(&self, lease: &Lease, group: &Group) -> Checked {
        // Consul accepts no shorter session.
        let ttl_secs_min = if self.protocol == Consul && !lease.health_check { 10 } else { 1 };
        self.within("ttl_secs", lease.ttl_secs, ttl_secs_min..=TTL_SECS_MAX)?;

        if lease.health_check {
            self.needs(&[Consul], "health_check", "health checks")?;
        } else if group.shares_connections() {
            self.needs(&[Etcd], "ttl_secs", "leases of clients that share `connections`")?;
        }
        if let Some(max_keys) = lease.max_keys {
            self.needs(&[Etcd], "max_keys", "shared leases")?;
            self.within("max_keys", max_keys, 1..=KEYS_MAX)?;
        }
        Ok(())
    }

    fn watch(&self, watch: &Watch, group: &Group) -> Checked {
        match watch.scope {
            WatchScope::Key => self.find_numbered_keys(&watch.keys)?,
            WatchScope::Directory | WatchScope::All => self.find_keys(&watch.keys)?,
        };
        if watch.scope == WatchScope::All {
            self.needs(&[Etcd, Consul, Native], "scope", "the scope `all`")?;
        }
        if group.shares_connections() {
            self.needs(&[Etcd, Native], "keys", "watches of clients that share `connections`")?;
        }

        let only_watches = group.operations.is_empty() && group.lease.is_none();
        self.require(
            self.protocol != Consul || only_watches,
            "keys",
            "a watch occupies its connection to Consul; move it to a group of its own",
        )
    }

    fn operation(&self, operation: &Operation, group: &Group) -> Checked {
        self.within("weight", operation.weight, NUMBER_RANGE)?;
        self.require(
            operation.name.as_deref().is_none_or(is_plain_name),
            "name",
            "a name consists of letters, digits, '-', '_' and '.'",
        )?;
        self.options(operation, group)?;

        match operation.action {
            Action::Get | Action::Put | Action::Update => {
                self.find_numbered_keys(&operation.keys).map(drop)
            }
            Action::List | Action::Create | Action::Delete => {
                self.find_keys(&operation.keys).map(drop)
            }
            Action::Multi => self.multi(&operation.steps),
            Action::Renew => self.require(
                group.lease.is_some_and(|lease| lease.max_keys.is_none()),
                "op",
                "`renew` needs a lease for each client; add `lease = { ttl_secs = 10 }`",
            ),
            Action::Register => self.needs(&[Consul], "op", "the operation `register`"),
        }
    }

    /// Checks that each option suits the action and the protocol.
    fn options(&self, operation: &Operation, group: &Group) -> Checked {
        use Action::{Create, Delete, Get, List, Multi, Put, Register, Update};
        const ANY: &[Protocol] = &[Zk, Etcd, Consul, Native];

        let options: [(&str, bool, &[Action], &[Protocol]); 9] = [
            ("keys", !operation.keys.is_empty(), &[Get, List, Put, Update, Create, Delete], ANY),
            ("stale", operation.stale, &[Get, List], ANY),
            ("at_revision", operation.at_revision, &[Get], &[Etcd, Native]),
            ("limit", operation.limit > 0, &[List], &[Etcd, Native]),
            ("then_watch", operation.then_watch, &[List], &[Zk, Etcd, Native]),
            ("conditional", operation.conditional, &[Create, Delete], ANY),
            ("leased", operation.leased, &[Create, Delete], ANY),
            ("checks", operation.checks > 0, &[Register], ANY),
            ("steps", !operation.steps.is_empty(), &[Multi], ANY),
        ];
        for (option, _, actions, protocols) in options.into_iter().filter(|option| option.1) {
            let message =
                format!("`{}` has no option `{option}`; remove it", operation.action.name());
            self.require(actions.contains(&operation.action), option, message)?;
            self.needs(protocols, option, &format!("the option `{option}`"))?;
        }

        self.require(
            !operation.leased || group.lease.is_some_and(|lease| !lease.health_check),
            "leased",
            "`leased` needs a lease; add `lease = { ttl_secs = 10 }` to the group",
        )?;
        self.require(
            !(operation.leased && operation.conditional),
            "leased",
            "set `leased` or `conditional`, not both",
        )?;
        self.require(
            !(operation.then_watch && group.watch.is_some()),
            "then_watch",
            "this group already has a `watch`; move one of the two to another group",
        )
    }

    fn multi(&self, steps: &[Step]) -> Checked {
        self.require(!steps.is_empty(), "steps", "`multi` needs `steps`; add at least one")?;
        if steps.iter().any(|step| step.is_read() != steps[0].is_read()) {
            self.needs(&[Etcd, Consul, Native], "steps", "reads and writes in one `multi`")?;
        }

        let mut write_count = 0;
        let mut value_bytes = 0;
        for (index, step) in steps.iter().enumerate() {
            let set = self.at("steps").at(index).step(step)?;
            if !step.is_read() {
                write_count += usize::from(step.repeat);
                value_bytes = value_bytes.max(set.value_size.largest());
            }
        }
        self.value_bytes("steps", write_count * value_bytes)
    }

    fn step(&self, step: &Step) -> Checked<&'a KeySet> {
        self.within("repeat", step.repeat, 1..=u16::MAX)?;
        let is_range = step.action == StepAction::Range;
        if is_range {
            self.needs(&[Etcd, Native], "op", "the step `range`")?;
        }
        let message = "`range` needs a `limit`, and the other steps have none";
        self.require(is_range == (step.limit > 0), "limit", message)?;

        match step.action {
            StepAction::Create => self.find_keys(&step.keys),
            _ => self.find_numbered_keys(&step.keys),
        }
    }
}
