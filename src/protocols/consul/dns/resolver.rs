//! Looks up DNS names in the catalog.

use quorate_base::Rng;
use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_tables::access::{Cursor, ReadError};
use serde_json::Value;

use super::cache::{Records, Slot};
use super::types::{Config, Host, Instance, Lookup, LookupResult};
use crate::door::coordinates::Point;
use crate::door::error::ok_unless_exhausted;
use crate::door::instance_health::{HealthReader, InstanceHealth};
use crate::door::prepared::PreparedQuery;
use crate::door::records::{parse_fields, parse_tags};
use crate::door::schema::parse_duration_text;
use crate::realm::acl::AclKind;
use crate::realm::permissions::Authorizer;
use crate::realm::records::{Node, Service};
use crate::realm::rules::{Access, Resource};
use crate::realm::topics::Topic;
use crate::realm::{Reader, SERVER_SERVICE};

/// Resolves a lookup. `slot` holds the cached records of its subject, and receives new ones.
pub fn resolve<'s>(
    lookup: &Lookup,
    state: Reader<'_>,
    config: &Config,
    slot: &'s mut Slot,
    rng: &mut Rng,
) -> Result<LookupResult<'s>, ReadError> {
    let prepared_query = match lookup {
        Lookup::PreparedQuery(name) => ok_unless_exhausted(PreparedQuery::find(state, name))?,
        _ => None,
    };
    let prepared_query = prepared_query.flatten();
    let Some(authorizer) = authorizer(prepared_query.as_ref(), state, config)? else {
        return Ok(LookupResult::NotFound);
    };
    let resolver = Resolver { state, config, authorizer };

    Ok(match (lookup, &prepared_query) {
        (Lookup::Service { name, tag }, _) => {
            let instances = resolver.select(resolver.instances(name, slot)?, tag.as_deref())?;
            LookupResult::Instances {
                instances: shuffled(instances, rng),
                ttl: config.service_ttl(name),
            }
        }
        (Lookup::Servers, _) => {
            let instances = resolver.select(resolver.instances(SERVER_SERVICE, slot)?, None)?;
            LookupResult::Servers(shuffled(
                instances.iter().map(|instance| &instance.host).collect(),
                rng,
            ))
        }
        (Lookup::Node(name), _) => match state.node(name) {
            Some(node) if resolver.can_read(node.name, "") => {
                LookupResult::Node(build_host(&node, state.meter())?)
            }
            _ => LookupResult::NotFound,
        },
        (Lookup::Reverse(address), _) => resolver.resolve_address(&address.to_string(), slot)?,
        (_, Some(prepared_query)) => resolver.execute(prepared_query, slot, rng)?,
        _ => LookupResult::NotFound,
    })
}

struct Resolver<'a> {
    state: Reader<'a>,
    config: &'a Config,
    authorizer: Authorizer<'a>,
}

impl Resolver<'_> {
    fn can_read(&self, node: &str, service: &str) -> bool {
        self.authorizer.allows(Resource::Node, Access::ToRead, node.as_bytes())
            && (service.is_empty()
                || self.authorizer.allows(Resource::Service, Access::ToRead, service.as_bytes()))
    }

    /// The instances that have the tag, and that the caller may read.
    fn select<'s>(
        &self,
        instances: &'s [Instance],
        tag: Option<&str>,
    ) -> Result<Vec<&'s Instance>, Exhausted> {
        let mut selected = Vec::new();
        for instance in instances {
            let tag_count = tag.map_or(0, |_| instance.tags.len());
            self.state.meter().try_charge(Rate::ITEM.cost(1) + Rate::ENCODE.cost(tag_count))?;

            if tag.is_none_or(|tag| instance.has_tag(tag))
                && self.can_read(&instance.host.node, &instance.service)
            {
                selected.push(instance);
            }
        }
        Ok(selected)
    }

    /// Finds the node that has this address, or else the service.
    fn resolve_address(
        &self,
        address: &str,
        slot: &mut Slot,
    ) -> Result<LookupResult<'static>, ReadError> {
        let state = self.state;
        if let Some(node) =
            state.node_by_address(address).filter(|node| self.can_read(node.name, ""))
        {
            return Ok(LookupResult::ReverseNode(node.name.into()));
        }

        let change_index = state.topic_index(Topic::Services);
        let records = slot
            .get_or_build(change_index, state.meter(), |records| index_addresses(state, records))?;
        Ok(match records.by_address.get(address) {
            Some((node, service)) if self.can_read(node, service) => {
                LookupResult::ReverseService(service.clone())
            }
            _ => LookupResult::NotFound,
        })
    }

    /// The healthy instances of a service.
    fn instances<'s>(&self, name: &str, slot: &'s mut Slot) -> Result<&'s [Instance], ReadError> {
        let state = self.state;
        let records = slot.get_or_build(state.service_index(name), state.meter(), |records| {
            let mut health_reader = HealthReader::default();
            add_instances(state, name, records, |node, service| {
                let health = health_reader.read(state, node.name, service.id)?;
                Ok(health.is_healthy(self.config.only_passing).then_some(health))
            })
        })?;
        Ok(&records.instances)
    }

    /// Returns a prepared query's instances. They are sorted by distance if the query sets `Near`,
    /// and shuffled otherwise.
    fn execute<'s>(
        &self,
        query: &PreparedQuery<'_>,
        slot: &'s mut Slot,
        rng: &mut Rng,
    ) -> Result<LookupResult<'s>, ReadError> {
        let state = self.state;
        let near = Point::for_node(state, query.near())?;
        let coordinates_index =
            if near.is_some() { state.topic_index(Topic::Coordinates) } else { 0 };
        let change_index = state.service_index(query.service());
        let change_index =
            change_index.max(state.topic_index(Topic::Queries)).max(coordinates_index);

        let records = slot.get_or_build(change_index, state.meter(), |records| {
            // The checks that the query ignores still determine the weight of an instance.
            let mut query_reader = query.health_reader();
            let mut health_reader = HealthReader::default();
            add_instances(state, query.service(), records, |node, service| {
                let is_match = query.matches(state, node, service, &mut query_reader)?;
                is_match.then(|| health_reader.read(state, node.name, service.id)).transpose()
            })?;
            near.as_ref()
                .map_or(Ok(()), |near| sort_by_distance(state, near, &mut records.instances))
        })?;

        let instances = self.select(&records.instances, None)?;
        let instances = if near.is_some() { instances } else { shuffled(instances, rng) };
        let ttl = parse_duration_text(query.ttl()).map(|ttl| (ttl.0 / 1_000_000_000) as u32);
        let ttl = ttl.unwrap_or_else(|| self.config.service_ttl(query.service()));
        Ok(LookupResult::Instances { instances, ttl })
    }
}

/// Returns the permissions for a lookup, or `None` if its token is invalid. A prepared query's
/// token takes precedence over the configured one.
fn authorizer<'a>(
    prepared_query: Option<&PreparedQuery<'_>>,
    state: Reader<'a>,
    config: &Config,
) -> Result<Option<Authorizer<'a>>, ReadError> {
    let mut caller = config.caller;
    if let Some(caller) = &mut caller {
        let query_token = prepared_query.and_then(PreparedQuery::token);
        let secret = query_token.map_or_else(|| config.token.get(), String::from);
        if !secret.is_empty() {
            let Some(id) = state.grant_id_by_name(AclKind::Token, &secret) else { return Ok(None) };
            caller.token = id;
        }
    }
    Ok(state.authorizer(caller)?.ok())
}

/// Adds the instances of a service for which `select` returns their health.
fn add_instances(
    state: Reader<'_>,
    name: &str,
    records: &mut Records,
    mut select: impl FnMut(&Node<'_>, &Service<'_>) -> Result<Option<InstanceHealth>, ReadError>,
) -> Result<(), ReadError> {
    let meter = state.meter();
    let mut host = Host::default();
    let mut instances = state.instances(name)?;

    while let Some((node, service)) = instances.try_next()? {
        records.is_known = true;
        let Some(health) = select(&node, &service)? else { continue };

        // The instances of a node share its metadata.
        if host.node != node.name {
            host = build_host(&node, meter)?;
            records.add_size(host.meta.iter().flat_map(|(name, value)| [name, value]), meter)?;
        }

        let fields = parse_fields(service.body, meter)?.into();
        let instance = Instance::new(host.clone(), service.name, &fields, health.has_warning);
        let instance = Instance { tags: parse_tags(&service, meter)?, ..instance };
        let texts = [&instance.service, &instance.address, &host.node, &host.address];
        records.add_size(instance.tags.iter().chain(texts), meter)?;
        records.instances.push(instance);
    }
    Ok(())
}

fn sort_by_distance(
    state: Reader<'_>,
    origin: &Point,
    instances: &mut Vec<Instance>,
) -> Result<(), ReadError> {
    let mut ranked = Vec::new();
    for instance in instances.drain(..) {
        ranked.push((origin.distance(state, &instance.host.node)?, instance));
    }

    state.meter().try_charge_each(Rate::RECORD, 4 * ranked.len())?;
    ranked.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    instances.extend(ranked.into_iter().map(|(_, instance)| instance));
    Ok(())
}

fn index_addresses(state: Reader<'_>, records: &mut Records) -> Result<(), ReadError> {
    records.is_known = true;
    let mut services = state.services()?;

    while let Some((node, service)) = services.try_next()? {
        if let Some(Value::String(address)) =
            parse_fields(service.body, state.meter())?.remove("Address")
            && !records.by_address.contains_key(&address)
        {
            let names = (node.name.to_owned(), service.name.to_owned());
            records.add_size([&address, &names.0, &names.1], state.meter())?;
            records.by_address.insert(address, names);
        }
    }
    Ok(())
}

fn build_host(node: &Node<'_>, meter: &Meter) -> Result<Host, Exhausted> {
    let meta = parse_fields(node.body, meter)?.remove("Meta").unwrap_or_default();
    Ok(Host::new(node.name, node.address, &meta))
}

fn shuffled<T>(mut items: Vec<T>, rng: &mut Rng) -> Vec<T> {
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
