//! `quorate archive show` and `changes`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;

use anyhow::{Context, Result, anyhow};
use quorate_api::keyspace::{Entry, Keyspace, Selection};
use quorate_api::{Machine, Meter, Realms};
use quorate_archive::{Applied, Catalog, Replay, Target};
use quorate_base::Index;
use quorate_observe::date;
use serde_json::{Map, Value};

use super::live::KeyProtocol;
use super::{ArchiveArgs, parse_relative_target};
use crate::output::{escape, insert_bytes};

#[derive(clap::Args)]
#[group(skip)]
pub struct PrefixArgs {
    #[command(flatten)]
    pub archive: ArchiveArgs,
    /// The beginning of the keys. For ZooKeeper, a znode with all its descendants.
    prefix: OsString,
    /// Whose keys: etcd, native, zookeeper or consul.
    #[arg(long, value_name = "NAME")]
    protocol: String,
}

/// The keys that a command is about.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub protocol: &'a KeyProtocol,
    pub keyspace: &'a dyn Keyspace,
    pub prefix: &'a [u8],
}

impl PrefixArgs {
    pub fn scope<'a>(&'a self, protocols: &'a [KeyProtocol]) -> Result<Scope<'a>> {
        let protocol = protocols.iter().find(|protocol| protocol.name == self.protocol);
        let protocol = protocol.with_context(|| {
            let names = Vec::from_iter(protocols.iter().map(|protocol| protocol.name)).join(", ");
            format!("--protocol {}: this program has the keys of: {names}", self.protocol)
        })?;

        let keyspace = protocol.keyspace;
        let prefix = keyspace
            .parse_prefix(self.prefix.as_bytes())
            .map_err(|reason| anyhow!("{}: {reason}", self.prefix.display()))?;
        Ok(Scope { protocol, keyspace, prefix })
    }
}

impl Scope<'_> {
    /// Returns the selected keys in order.
    pub fn read(&self, machine: &Machine, selection: Selection<'_>) -> Result<Vec<Entry>> {
        let mut entries = self.keyspace.read(machine, selection, &Meter::unlimited())?;
        entries.sort_unstable_by(|first, second| first.key.cmp(&second.key));
        Ok(entries)
    }

    /// The part of a selection that lies in this scope.
    fn narrow<'s>(&'s self, selection: Selection<'s>) -> Option<Selection<'s>> {
        let (Selection::Key(key) | Selection::Prefix(key)) = selection;
        match selection {
            _ if self.keyspace.is_under(key, self.prefix) => Some(selection),
            Selection::Prefix(prefix) if self.keyspace.is_under(self.prefix, prefix) => {
                Some(Selection::Prefix(self.prefix))
            }
            _ => None,
        }
    }
}

#[derive(clap::Args)]
pub struct ShowArgs {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// A time such as 2026-12-31T14:03:00Z, a span such as 10m before now, a batch's number, or
    /// `latest`.
    #[arg(long, value_name = "POINT", value_parser = parse_relative_target)]
    at: Target,
    /// Print one JSON object per line. Bytes that are not UTF-8 are in `key_base64` and
    /// `value_base64`.
    #[arg(long)]
    json: bool,
}

pub fn show(realms: &Realms, protocols: &[KeyProtocol], args: &ShowArgs) -> Result<()> {
    let scope = args.prefix.scope(protocols)?;
    let (archive, catalog) = args.prefix.archive.open()?;
    let replay = Replay::to(&archive, &catalog, realms, args.at)?;

    let mut out = BufWriter::new(io::stdout().lock());
    for entry in scope.read(&replay.machine, Selection::Prefix(scope.prefix))? {
        let metadata = scope.keyspace.describe_metadata(&entry.content.metadata);
        let line =
            if args.json { entry_json(&entry, metadata) } else { entry_line(&entry, metadata) };
        writeln!(out, "{line}")?;
    }
    Ok(out.flush()?)
}

fn entry_line(entry: &Entry, metadata: Option<String>) -> String {
    let value = entry.content.value.as_deref().unwrap_or_default();
    let owner = entry.owner.as_ref().map(|owner| format!("belongs to {owner}"));

    let notes = metadata.into_iter().chain(owner).map(|note| escape(note.as_bytes()));
    Vec::from_iter([escape(&entry.key), escape(value)].into_iter().chain(notes)).join("\t")
}

fn entry_json(entry: &Entry, metadata: Option<String>) -> String {
    let mut object = key_and_value(&entry.key, Some(entry));
    object.extend(metadata.map(|text| ("metadata".into(), text.into())));
    object.extend(entry.owner.clone().map(|owner| ("owner".into(), owner.into())));
    Value::from(object).to_string()
}

fn key_and_value(key: &[u8], entry: Option<&Entry>) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    if let Some(value) = entry.and_then(|entry| entry.content.value.as_deref()) {
        insert_bytes(&mut object, "value", value);
    }
    object
}

#[derive(clap::Args)]
pub struct ChangesArgs {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// List the changes after this point: a time such as 2026-12-31T14:03:00Z, a span such as 10m
    /// before now, or a batch's number.
    #[arg(long, value_name = "POINT", value_parser = parse_relative_target)]
    since: Target,
    /// The last point whose changes are listed.
    #[arg(long, value_name = "POINT", default_value = "latest", value_parser = parse_relative_target)]
    until: Target,
    /// Print one JSON object per line, with the new value.
    #[arg(long)]
    json: bool,
}

pub fn list_changes(realms: &Realms, protocols: &[KeyProtocol], args: &ChangesArgs) -> Result<()> {
    let scope = args.prefix.scope(protocols)?;
    let (archive, catalog) = args.prefix.archive.open()?;
    let mut out = BufWriter::new(io::stdout().lock());

    let mut since = Some(clamp_to_start(&catalog, args.since));
    while let Some(start) = since {
        let mut replay = Replay::to(&archive, &catalog, realms, start)?;
        let mut tracker = Tracker::new(scope, &replay.machine)?;

        // The run that follows a gap, if `until` reaches it.
        let next_run = catalog.snapshots.iter().find(|snapshot| snapshot.run > replay.base.index.0);
        let next_run = next_run.filter(|snapshot| args.until.includes(snapshot));
        replay.advance(next_run.map_or(args.until, |_| Target::Latest), &mut |applied| {
            tracker.on_applied(applied, &mut |change| {
                writeln!(out, "{}", if args.json { change.to_json() } else { change.to_line() })
            })
        })?;

        out.flush()?;
        if let Some(snapshot) = next_run {
            let [from, to] = [replay.unix_ms, snapshot.unix_ms].map(date::format);
            tracing::warn!("the archive has a gap, so changes from {from} to {to} are not listed");
        }
        since = next_run.map(|snapshot| Target::Batch(Index(snapshot.index)));
    }
    Ok(())
}

fn clamp_to_start(catalog: &Catalog, since: Target) -> Target {
    match catalog.snapshots.first() {
        Some(first) if !since.includes(first) => {
            tracing::warn!("the archive begins at {}", date::format(first.unix_ms));
            Target::Batch(Index(first.index))
        }
        _ => since,
    }
}

/// What a command has done to one key.
struct Change<'a> {
    applied: &'a Applied<'a>,
    action: &'static str,
    key: &'a [u8],
    entry: Option<&'a Entry>,
    author: &'a str,
}

impl Change<'_> {
    fn to_line(&self) -> String {
        let header = self.applied.header;
        format!(
            "{}\tbatch {}\t{}\t{}\t{}",
            date::format(header.wall_ms),
            header.index,
            self.action,
            escape(self.key),
            escape(self.author.as_bytes()),
        )
    }

    fn to_json(&self) -> String {
        let header = self.applied.header;
        let mut object = key_and_value(self.key, self.entry);
        object.insert("time".into(), date::format(header.wall_ms).into());
        object.insert("batch".into(), header.index.0.into());
        object.insert("action".into(), self.action.into());
        object.insert("author".into(), self.author.into());
        Value::from(object).to_string()
    }
}

/// Finds changes by comparing the keys that a command has touched with their earlier stamps.
struct Tracker<'a> {
    scope: Scope<'a>,
    stamps: BTreeMap<Vec<u8>, [u64; 2]>,
}

type OnChange<'a> = dyn FnMut(&Change<'_>) -> io::Result<()> + 'a;

impl<'a> Tracker<'a> {
    fn new(scope: Scope<'a>, machine: &Machine) -> Result<Tracker<'a>> {
        scope.keyspace.enable_changes(machine);
        let entries = scope.read(machine, Selection::Prefix(scope.prefix))?;
        let stamps = entries.into_iter().map(|entry| (entry.key, entry.stamp)).collect();
        Ok(Tracker { scope, stamps })
    }

    fn on_applied(&mut self, applied: &Applied<'_>, on_change: &mut OnChange<'_>) -> Result<()> {
        let scope = self.scope;
        if applied.command.envelope.realm != scope.keyspace.realm() {
            return Ok(());
        }

        let touched = scope.keyspace.touched(applied.command, applied.changes);
        let mut selections = touched.into_iter().filter_map(|selection| scope.narrow(selection));
        selections.try_for_each(|selection| self.compare(applied, selection, on_change))
    }

    fn compare(
        &mut self,
        applied: &Applied<'_>,
        selection: Selection<'_>,
        on_change: &mut OnChange<'_>,
    ) -> Result<()> {
        let entries = self.scope.read(applied.machine, selection)?;
        let author =
            self.scope.keyspace.author(applied.machine, applied.command, &Meter::unlimited());
        let node = applied.command.envelope.origin.node();
        let author = &author.unwrap_or_else(|| format!("a client of node {node}"));

        for key in self.known_keys(selection) {
            if entries.binary_search_by(|entry| entry.key.cmp(&key)).is_err() {
                self.stamps.remove(&key);
                on_change(&Change { applied, action: "delete", key: &key, entry: None, author })?;
            }
        }

        for entry in &entries {
            let action = match self.stamps.insert(entry.key.clone(), entry.stamp) {
                None => "create",
                Some(stamp) if stamp != entry.stamp => "update",
                Some(_) => continue,
            };
            on_change(&Change { applied, action, key: &entry.key, entry: Some(entry), author })?;
        }
        Ok(())
    }

    fn known_keys(&self, selection: Selection<'_>) -> Vec<Vec<u8>> {
        let prefix = match selection {
            Selection::Key(key) => {
                return Vec::from_iter(self.stamps.contains_key(key).then(|| key.to_vec()));
            }
            Selection::Prefix(prefix) => prefix,
        };

        let keys = self.stamps.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let keys = keys.map(|(key, _)| key).take_while(|key| key.starts_with(prefix));
        keys.filter(|key| self.scope.keyspace.is_under(key, prefix)).cloned().collect()
    }
}
