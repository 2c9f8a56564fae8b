//! Looks up DNS names in the catalog and caches the results.

use std::collections::BTreeMap;

use quorate_base::{Nanos, Rng, parse_duration_or_zero};
use serde_json::Value;

use super::types::{Config, Host, Instance, Lookup, LookupResult};
use crate::door::coordinates::Point;
use crate::door::instance_health::{HealthReader, InstanceHealth};
use crate::door::prepared::PreparedQuery;
use crate::door::records::parse_fields;
use crate::realm::acl::AclKind;
use crate::realm::permissions::Authorizer;
use crate::realm::records::{Node, Service};
use crate::realm::rules::{Access, Resource};
use crate::realm::topics::Topic;
use crate::realm::{SERVER_SERVICE, State};

/// The maximum number of cached names.
const CACHED_NAMES_MAX: usize = 1000;
/// A cache that exceeds this many bytes is cleared before the next insertion. `CACHED_NAMES_MAX`
/// alone is not enough, because a query template can map many names to one large service.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// A result stays cached for this many nanoseconds per scanned record, even if the catalog changes.
/// This bounds the share of time spent on rebuilding results, even for a large service that changes
/// often.
const CACHE_NANOS_PER_RECORD: u64 = 50_000;

/// Resolves lookups against the catalog, and caches recent results.
#[derive(Default)]
pub struct Resolver {
    services: Cache,
    /// The results of prepared queries, by requested name.
    queries: Cache,
    /// Maps an instance's own address to its node and service, for reverse lookups.
    by_address: Cached<BTreeMap<String, (String, String)>>,
}

type Cache = BTreeMap<String, Cached<Vec<Instance>>>;

#[derive(Default)]
struct Cached<T> {
    value: T,
    /// The catalog index of the last change to the records from which `value` was built.
    change_index: u64,
    /// Until this time, `value` is used even if the catalog has changed.
    fresh_until: Nanos,
    size_bytes: usize,
}

impl<T> Cached<T> {
    fn is_valid(&self, now: Nanos, change_index: u64) -> bool {
        self.change_index == change_index || now < self.fresh_until
    }
}

impl Resolver {
    pub fn resolve(
        &mut self,
        lookup: &Lookup,
        state: &State,
        config: &Config,
        now: Nanos,
        rng: &mut Rng,
    ) -> LookupResult<'_> {
        let prepared_query = match lookup {
            Lookup::PreparedQuery(name) => PreparedQuery::find(state, name).ok().flatten(),
            _ => None,
        };
        let Some(authorizer) = authorizer(prepared_query.as_ref(), state, config) else {
            return LookupResult::NotFound;
        };
        let can_read = |node: &str, service: &str| {
            authorizer.allows(Resource::Node, Access::ToRead, node.as_bytes())
                && (service.is_empty()
                    || authorizer.allows(Resource::Service, Access::ToRead, service.as_bytes()))
        };
        let is_visible = |instance: &&Instance| can_read(&instance.host.node, &instance.service);

        match lookup {
            Lookup::Service { name, tag } => {
                let has_tag =
                    |instance: &&Instance| tag.as_ref().is_none_or(|tag| instance.has_tag(tag));
                let instances = self.instances(name, state, config, now);
                LookupResult::Instances {
                    instances: shuffled(instances.iter().filter(has_tag).filter(is_visible), rng),
                    ttl: config.service_ttl(name),
                }
            }
            Lookup::Servers => {
                let instances = self.instances(SERVER_SERVICE, state, config, now);
                LookupResult::Servers(shuffled(
                    instances.iter().filter(is_visible).map(|instance| &instance.host),
                    rng,
                ))
            }
            Lookup::Node(name) => match state.node(name).filter(|node| can_read(node.name, "")) {
                Some(node) => LookupResult::Node(build_host(&node)),
                None => LookupResult::NotFound,
            },
            Lookup::Reverse(address) => {
                self.resolve_address(&address.to_string(), state, now, can_read)
            }
            Lookup::PreparedQuery(name) => {
                let Some(prepared_query) = prepared_query else { return LookupResult::NotFound };
                let (mut instances, ttl) =
                    self.execute(name, &prepared_query, state, config, now, rng);
                instances.retain(is_visible);
                LookupResult::Instances { instances, ttl }
            }
            Lookup::Remote(..)
            | Lookup::Address(_)
            | Lookup::NonExistent
            | Lookup::External
            | Lookup::Rejected(_) => LookupResult::NotFound,
        }
    }

    /// Finds the node that has this address, or else the service.
    fn resolve_address(
        &mut self,
        address: &str,
        state: &State,
        now: Nanos,
        can_read: impl Fn(&str, &str) -> bool,
    ) -> LookupResult<'_> {
        if let Some(node) = state.node_by_address(address).filter(|node| can_read(node.name, "")) {
            return LookupResult::ReverseNode(node.name.into());
        }

        let instance = self.reverse_lookup(address, state, now);
        match instance.filter(|(node, service)| can_read(node, service)) {
            Some((_, service)) => LookupResult::ReverseService(service.clone()),
            None => LookupResult::NotFound,
        }
    }

    /// The healthy instances of a service.
    fn instances(&mut self, name: &str, state: &State, config: &Config, now: Nanos) -> &[Instance] {
        get_or_build(&mut self.services, name, now, state.service_index(name), || {
            let mut scan_count = 0;
            let mut last_host = Host::default();
            let records = state.instances(name).inspect(|_| scan_count += 1);
            let mut health_reader = HealthReader::default();
            let build = |(node, service): (Node<'_>, Service<'_>)| {
                let health = health_reader.read(state, node.name, service.id);
                health
                    .is_healthy(config.only_passing)
                    .then(|| build_instance(&node, &service, health, &mut last_host))
            };
            (records.filter_map(build).collect(), scan_count)
        })
    }

    /// Returns a prepared query's instances and TTL. The instances are sorted by distance if the
    /// query sets `Near`, and shuffled otherwise.
    fn execute(
        &mut self,
        name: &str,
        prepared_query: &PreparedQuery<'_>,
        state: &State,
        config: &Config,
        now: Nanos,
        rng: &mut Rng,
    ) -> (Vec<&Instance>, u32) {
        let near = Point::for_node(state, prepared_query.near());
        let coordinates_index =
            if near.is_some() { state.topic_index(Topic::Coordinates) } else { 0 };
        let change_index = [
            state.service_index(prepared_query.service()),
            state.topic_index(Topic::Queries),
            coordinates_index,
        ];
        let change_index = change_index.into_iter().fold(0, u64::max);
        let instances = get_or_build(&mut self.queries, name, now, change_index, || {
            let mut scan_count = 0;
            let mut last_host = Host::default();
            let instances = state.instances(prepared_query.service()).inspect(|_| scan_count += 1);
            let mut query_reader = prepared_query.health_reader();
            let matches = instances.filter(|(node, service)| {
                prepared_query.matches(state, node, service, &mut query_reader)
            });

            // The checks that the query ignores still determine the weight of an instance.
            let mut health_reader = HealthReader::default();
            let results = matches.map(|(node, service)| {
                build_instance(
                    &node,
                    &service,
                    health_reader.read(state, node.name, service.id),
                    &mut last_host,
                )
            });
            let mut results: Vec<Instance> = results.collect();
            if let Some(near) = &near {
                // Nonnegative floats sort like their bit patterns.
                results.sort_by_cached_key(|instance| {
                    near.distance(state, &instance.host.node).to_bits()
                });
            }
            (results, scan_count)
        });
        let ttl =
            parse_duration_or_zero(prepared_query.ttl()).map(|ttl| (ttl.0 / 1_000_000_000) as u32);
        let instances = if near.is_some() {
            instances.iter().collect()
        } else {
            shuffled(instances.iter(), rng)
        };
        (instances, ttl.unwrap_or_else(|_| config.service_ttl(prepared_query.service())))
    }

    fn reverse_lookup(
        &mut self,
        address: &str,
        state: &State,
        now: Nanos,
    ) -> Option<&(String, String)> {
        let change_index = state.topic_index(Topic::Services);
        if !self.by_address.is_valid(now, change_index) {
            let mut by_address = BTreeMap::new();
            let mut scan_count = 0;
            for (node, service) in state.services() {
                scan_count += 1;
                if let Some(Value::String(service_address)) =
                    parse_fields(service.body).remove("Address")
                {
                    by_address
                        .entry(service_address)
                        .or_insert_with(|| (node.name.into(), service.name.into()));
                }
            }
            let fresh_until = now.plus(Nanos(scan_count * CACHE_NANOS_PER_RECORD));
            self.by_address =
                Cached { value: by_address, change_index, size_bytes: 0, fresh_until };
        }
        self.by_address.value.get(address)
    }
}

/// Returns the permissions for a lookup, or `None` if its token is invalid. A prepared query's
/// token takes precedence over the configured one.
fn authorizer<'a>(
    prepared_query: Option<&PreparedQuery<'_>>,
    state: &'a State,
    config: &Config,
) -> Option<Authorizer<'a>> {
    let mut caller = config.caller;
    if let Some(caller) = &mut caller {
        let query_token = prepared_query.and_then(PreparedQuery::token);
        let secret = query_token.map_or_else(|| config.token.get(), String::from);
        if !secret.is_empty() {
            caller.token = state.grant_id_by_name(AclKind::Token, &secret)?;
        }
    }
    state.authorizer(caller).ok()
}

/// Returns the cached instances of a name, rebuilding them if necessary. `build` also returns how
/// many records it scanned.
fn get_or_build<'a>(
    cache: &'a mut Cache,
    name: &str,
    now: Nanos,
    change_index: u64,
    build: impl FnOnce() -> (Vec<Instance>, u64),
) -> &'a [Instance] {
    if !cache.get(name).is_some_and(|cached| cached.is_valid(now, change_index)) {
        let (instances, scan_count) = build();
        if scan_count == 0 {
            return &[]; // Unknown names are not cached.
        }
        cache.remove(name);
        if cache.len() >= CACHED_NAMES_MAX
            || cache.values().map(|cached| cached.size_bytes).sum::<usize>() > CACHE_BYTES_MAX
        {
            cache.clear();
        }
        let fresh_until = now.plus(Nanos(scan_count * CACHE_NANOS_PER_RECORD));
        let size_bytes = memory_bytes(&instances);
        cache.insert(
            name.into(),
            Cached { value: instances, change_index, fresh_until, size_bytes },
        );
    }
    &cache[name].value
}

/// Estimates the memory use of these instances, in bytes.
fn memory_bytes(instances: &[Instance]) -> usize {
    let strings = instances.iter().flat_map(|instance| {
        instance.tags.iter().chain([
            &instance.service,
            &instance.address,
            &instance.host.node,
            &instance.host.address,
        ])
    });
    let hosts = instances
        .chunk_by(|instance, next| std::sync::Arc::ptr_eq(&instance.host.meta, &next.host.meta));
    let meta =
        hosts.flat_map(|group| group[0].host.meta.iter()).flat_map(|(name, value)| [name, value]);
    strings.chain(meta).map(|text| 2 * size_of::<String>() + text.len()).sum()
}

/// Builds an instance. `last_host` holds the host of the previous instance, and is reused if this
/// instance is on the same node.
fn build_instance(
    node: &Node<'_>,
    service: &Service<'_>,
    health: InstanceHealth,
    last_host: &mut Host,
) -> Instance {
    let tags = serde_json::from_str(service.tags).unwrap_or_default();
    if last_host.node != node.name {
        *last_host = build_host(node);
    }
    let fields = parse_fields(service.body).into();
    Instance { tags, ..Instance::new(last_host.clone(), service.name, &fields, health.has_warning) }
}

fn build_host(node: &Node<'_>) -> Host {
    Host::new(node.name, node.address, &parse_fields(node.body).remove("Meta").unwrap_or_default())
}

fn shuffled<'a, T>(items: impl Iterator<Item = &'a T>, rng: &mut Rng) -> Vec<&'a T> {
    let mut items: Vec<&T> = items.collect();
    (1..items.len()).for_each(|index| items.swap(index, rng.below(index as u64 + 1) as usize));
    items
}

impl Config {
    /// The TTL configured for a service. An exact name takes precedence over a prefix, and a longer
    /// prefix over a shorter one.
    pub(super) fn service_ttl(&self, name: &str) -> u32 {
        let is_match = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => {
                name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
            }
            None => pattern.eq_ignore_ascii_case(name),
        };
        let matches = self.service_ttls.iter().filter(|(pattern, _)| is_match(pattern));
        matches
            .max_by_key(|(pattern, _)| (!pattern.ends_with('*'), pattern.len()))
            .map_or(0, |(_, ttl)| *ttl)
    }
}
