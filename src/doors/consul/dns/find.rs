//! Looks up DNS names in the catalog and caches the results.

use std::collections::BTreeMap;

use quorate_base::{Nanos, Rng, span_or_none};
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::records::{CRITICAL, Check, Node, Service};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{SERVERS, State};
use serde_json::Value;

use super::types::{Config, Found, Host, Instance, Lookup};
use crate::coordinates::Near;
use crate::health::instance_checks;
use crate::prepared::Prepared;
use crate::records::fields;

/// The maximum number of cached names.
const NAMES_MAX: usize = 1000;
/// A cache of this size is cleared before it takes another name. A query template can give one large service many names.
const BYTES_MAX: usize = 8 << 20;
/// A result stays cached for this many nanoseconds per record, even if the catalog changes. This bounds the share of time spent
/// on rebuilding it, however large or volatile the service is.
const CACHE_NANOS_PER_RECORD: u64 = 50_000;

/// The cache of recent lookups.
#[derive(Default)]
pub struct Finder {
    services: Cache,
    /// The results of prepared queries, by requested name.
    queries: Cache,
    /// Maps an instance's own address to its node and service, for reverse lookups.
    owners: Cached<BTreeMap<String, (String, String)>>,
}

type Cache = BTreeMap<String, Cached<Vec<Instance>>>;

#[derive(Default)]
struct Cached<T> {
    all: T,
    /// The catalog index of the data's last change.
    changed: u64,
    until: Nanos,
    bytes: usize,
}

impl<T> Cached<T> {
    fn is_good(&self, now: Nanos, changed: u64) -> bool {
        self.changed == changed || now < self.until
    }
}

impl Finder {
    pub fn find(
        &mut self,
        lookup: &Lookup,
        state: &State,
        config: &Config,
        now: Nanos,
        rng: &mut Rng,
    ) -> Found<'_> {
        let prepared = match lookup {
            Lookup::Prepared(name) => Prepared::find(state, name).ok().flatten(),
            _ => None,
        };
        let mut by = config.by;
        if let Some(by) = &mut by
            && let secret =
                prepared.as_ref().and_then(Prepared::token).map_or_else(|| config.token.get(), String::from)
            && !secret.is_empty()
        {
            let Some(token) = state.grant_named(Kind::Token, &secret) else { return Found::Nothing };
            by.token = token;
        }
        let Ok(rights) = state.rights(by) else { return Found::Nothing };
        let can_read = |node: &str, service: &str| {
            rights.allows(On::Node, Access::ToRead, node.as_bytes())
                && (service.is_empty() || rights.allows(On::Service, Access::ToRead, service.as_bytes()))
        };
        let is_seen = |instance: &&Instance| can_read(&instance.host.node, &instance.service);
        match lookup {
            Lookup::Service { name, tag } => {
                let has_tag = |instance: &&Instance| {
                    tag.as_ref()
                        .is_none_or(|tag| instance.tags.iter().any(|has| has.eq_ignore_ascii_case(tag)))
                };
                let all = self.instances(name, state, config, now);
                Found::Instances {
                    all: shuffled(all.iter().filter(has_tag).filter(is_seen), rng),
                    ttl: config.service_ttl(name),
                }
            }
            Lookup::Servers => {
                let all = self.instances(SERVERS, state, config, now);
                Found::Servers(shuffled(all.iter().filter(is_seen).map(|instance| &instance.host), rng))
            }
            Lookup::Node(name) => match state.node(name).filter(|node| can_read(node.name, "")) {
                Some(node) => Found::Node(host(&node)),
                None => Found::Nothing,
            },
            Lookup::Owner(address) => {
                let address = address.to_string();
                if let Some(node) = state.node_at(&address).filter(|node| can_read(node.name, "")) {
                    return Found::OwnerNode(node.name.into());
                }
                match self.owner(&address, state, now).filter(|(node, service)| can_read(node, service)) {
                    Some((_, service)) => Found::OwnerService(service.clone()),
                    None => Found::Nothing,
                }
            }
            Lookup::Prepared(name) => match prepared {
                Some(prepared) => {
                    let (mut all, ttl) = self.execute(name, &prepared, state, config, now, rng);
                    all.retain(is_seen);
                    Found::Instances { all, ttl }
                }
                _ => Found::Nothing,
            },
            Lookup::Remote(..)
            | Lookup::Address(_)
            | Lookup::Nothing
            | Lookup::Foreign
            | Lookup::Refused(_) => Found::Nothing,
        }
    }

    /// Clears the cache after the state has been replaced.
    pub fn forget(&mut self) {
        *self = Finder::default();
    }

    /// The healthy instances of a service.
    fn instances(&mut self, name: &str, state: &State, config: &Config, now: Nanos) -> &[Instance] {
        let is_well = |check: &Check<'_>| {
            check.status != CRITICAL && !(config.only_passing && check.status != "passing")
        };
        cached(&mut self.services, name, now, state.service_changed(name), || {
            let (mut seen, mut last) = (0, Host::default());
            let all = state.instances(name).inspect(|_| seen += 1);
            (
                all.filter_map(|(node, service)| instance(state, &node, &service, &mut last, is_well))
                    .collect(),
                seen,
            )
        })
    }

    /// Returns a prepared query's instances and TTL. They are sorted by distance if the query has `Near`, and shuffled otherwise.
    fn execute(
        &mut self,
        name: &str,
        prepared: &Prepared<'_>,
        state: &State,
        config: &Config,
        now: Nanos,
        rng: &mut Rng,
    ) -> (Vec<&Instance>, u32) {
        let near = Near::new(state, prepared.near());
        let places = if near.is_some() { state.changed(Topic::Coordinates) } else { 0 };
        let changed = [state.service_changed(prepared.service()), state.changed(Topic::Queries), places];
        let changed = changed.into_iter().fold(0, u64::max);
        let all = cached(&mut self.queries, name, now, changed, || {
            let (mut seen, mut last) = (0, Host::default());
            let all = state.instances(prepared.service()).inspect(|_| seen += 1);
            let fitting = all.filter(|(node, service)| prepared.fits(state, node, service));
            let found =
                fitting.filter_map(|(node, service)| instance(state, &node, &service, &mut last, |_| true));
            let mut found: Vec<Instance> = found.collect();
            if let Some(near) = &near {
                // Nonnegative floats sort like their bit patterns.
                found.sort_by_cached_key(|instance| near.distance(state, &instance.host.node).to_bits());
            }
            (found, seen)
        });
        let ttl = span_or_none(prepared.ttl()).map(|ttl| (ttl.0 / 1_000_000_000) as u32);
        let all = if near.is_some() { all.iter().collect() } else { shuffled(all.iter(), rng) };
        (all, ttl.unwrap_or_else(|_| config.service_ttl(prepared.service())))
    }

    fn owner(&mut self, address: &str, state: &State, now: Nanos) -> Option<&(String, String)> {
        let changed = state.changed(Topic::Services);
        if !self.owners.is_good(now, changed) {
            let (mut all, mut seen) = (BTreeMap::new(), 0);
            for (node, service) in state.services() {
                seen += 1;
                if let Some(Value::String(own)) = fields(service.body).remove("Address") {
                    all.entry(own).or_insert_with(|| (node.name.into(), service.name.into()));
                }
            }
            self.owners =
                Cached { all, changed, bytes: 0, until: now.plus(Nanos(seen * CACHE_NANOS_PER_RECORD)) };
        }
        self.owners.all.get(address)
    }
}

/// Returns the cached instances of a name, rebuilding them if necessary. `gather` also returns how many records it scanned.
fn cached<'a>(
    cache: &'a mut Cache,
    name: &str,
    now: Nanos,
    changed: u64,
    gather: impl FnOnce() -> (Vec<Instance>, u64),
) -> &'a [Instance] {
    if !cache.get(name).is_some_and(|cache| cache.is_good(now, changed)) {
        let (all, seen) = gather();
        if seen == 0 {
            return &[]; // Unknown names are not cached.
        }
        cache.remove(name);
        if cache.len() >= NAMES_MAX || cache.values().map(|cached| cached.bytes).sum::<usize>() > BYTES_MAX {
            cache.clear();
        }
        let until = now.plus(Nanos(seen * CACHE_NANOS_PER_RECORD));
        cache.insert(name.into(), Cached { bytes: bytes_of(&all), all, changed, until });
    }
    &cache[name].all
}

/// Estimates the memory of these instances.
fn bytes_of(all: &[Instance]) -> usize {
    let own = all.iter().flat_map(|one| {
        one.tags.iter().chain([&one.service, &one.address, &one.host.node, &one.host.address])
    });
    let hosts = all.chunk_by(|one, next| std::sync::Arc::ptr_eq(&one.host.meta, &next.host.meta));
    let meta = hosts.flat_map(|same| same[0].host.meta.iter()).flat_map(|(name, value)| [name, value]);
    own.chain(meta).map(|text| 2 * size_of::<String>() + text.len()).sum()
}

/// Builds an instance. Returns `None` if the predicate rejects one of its checks. `last` is the previous host.
fn instance(
    state: &State,
    node: &Node<'_>,
    service: &Service<'_>,
    last: &mut Host,
    is_healthy: impl Fn(&Check<'_>) -> bool,
) -> Option<Instance> {
    let mut warns = false;
    for check in instance_checks(state, node.name, service.id) {
        if !is_healthy(&check) {
            return None;
        }
        warns |= check.status == "warning";
    }
    let tags = serde_json::from_str(service.tags).unwrap_or_default();
    if last.node != node.name {
        *last = host(node);
    }
    Some(Instance { tags, ..Instance::new(last.clone(), service.name, &fields(service.body).into(), warns) })
}

fn host(node: &Node<'_>) -> Host {
    Host::new(node.name, node.address, &fields(node.body).remove("Meta").unwrap_or_default())
}

fn shuffled<'a, T>(all: impl Iterator<Item = &'a T>, rng: &mut Rng) -> Vec<&'a T> {
    let mut all: Vec<&T> = all.collect();
    (1..all.len()).for_each(|at| all.swap(at, rng.below(at as u64 + 1) as usize));
    all
}

impl Config {
    /// The TTL configured for the exact name, or else for the longest matching prefix.
    pub(super) fn service_ttl(&self, name: &str) -> u32 {
        let fits = |of: &str| match of.strip_suffix('*') {
            Some(begin) => name.get(..begin.len()).is_some_and(|own| own.eq_ignore_ascii_case(begin)),
            None => of.eq_ignore_ascii_case(name),
        };
        let fitting = self.service_ttls.iter().filter(|(of, _)| fits(of));
        fitting.max_by_key(|(of, _)| (!of.ends_with('*'), of.len())).map_or(0, |(_, ttl)| *ttl)
    }
}
