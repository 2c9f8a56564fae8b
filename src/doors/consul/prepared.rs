//! A prepared query that is ready to run. Both the HTTP API and the DNS door execute it.

use quorate_base::Nanos;
use quorate_realms::catalog::State;
use quorate_realms::catalog::records::{Id, Node, Query, Service};
use serde_json::{Map, Value, json};

use crate::datacenters::{Calls, Datacenters};
use crate::health::instance_checks;
use crate::json::{Object, put_value};
use crate::query_templates::Scope;
use crate::records::{fields, parse_uuid, put_query};
use crate::refusal::Refused;

pub const NOT_FOUND: &str = "Query not found";
/// The request that runs the query in its body.
pub const REMOTE: &str = "POST /v1/internal/query/execute";
const FAILOVER_PATIENCE: Nanos = Nanos(4_000_000_000);

/// The metadata fields at the end of a response.
pub const META: &str = r#""Index":1,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":"leader","NotModified":false,"Backend":0,"ResultsFilteredByACLs":false"#;

/// A prepared query that has been resolved, with its template rendered.
pub struct Prepared<'a> {
    id: Id,
    pub record: Query<'a>,
    /// The fields of its definition.
    pub body: Map<String, Value>,
}

impl<'a> Prepared<'a> {
    /// Resolves a query by name or id. Returns `None` if no query matches.
    pub fn find(state: &'a State, name: &str) -> Result<Option<Prepared<'a>>, String> {
        let by_id = parse_uuid(name).and_then(|id| Some((id, state.query(&id)?)));
        if by_id.is_some_and(|(_, record)| record.is_template == 1) {
            return Err("prepared query templates can only be resolved up by name, not by ID".into());
        }
        let Some((id, record)) = by_id.or_else(|| state.query_named(name)) else { return Ok(None) };
        let mut body = fields(record.body);
        if record.is_template == 1 {
            fill(&mut body, record.name, name)?;
        }
        Ok(Some(Prepared { id, record, body }))
    }

    /// A query that is not stored. `body` has the fields of `shapes::QUERY`.
    pub fn unstored(body: Map<String, Value>) -> Prepared<'a> {
        Prepared { id: Id::default(), record: Query::default(), body }
    }

    /// Resolves a query for an HTTP request.
    pub fn required(state: &'a State, name: &str) -> Result<Prepared<'a>, Refused> {
        let found = Prepared::find(state, name).map_err(|why| Refused::new(500, why))?;
        found.ok_or_else(|| Refused::new(404, NOT_FOUND))
    }

    /// The calls that run this query in its failover datacenters, until one has an instance. `None` if it names no known one.
    pub fn failover(&self, datacenters: &Datacenters, token: &str, params: &str) -> Option<Calls> {
        let failover = &self.body["Service"]["Failover"];
        let list = |name: &str| failover[name].as_array().into_iter().flatten();
        let nearest = datacenters.others().take(failover["NearestN"].as_u64().unwrap_or(0) as usize);
        let named = list("Datacenters")
            .chain(list("Targets").map(|target| &target["Datacenter"]))
            .filter_map(Value::as_str);
        let mut names: Vec<&str> = Vec::new();
        for name in nearest.chain(named).filter(|name| datacenters.others().any(|known| known == *name)) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names.first()?;
        let body = json!({"Service": self.body["Service"], "DNS": self.body["DNS"]}).to_string();
        let all = names.iter().zip(1..).filter_map(|(to, nth)| {
            datacenters.call(
                to,
                &format!("{REMOTE}?failovers={nth}&{params}"),
                &[("X-Consul-Token", self.token().unwrap_or(token))],
                body.as_bytes(),
            )
        });
        let has_any = |answer: &Value| answer["Nodes"].get(0).is_some();
        Some(Calls {
            all: all.collect(),
            are_reads: true,
            patience: FAILOVER_PATIENCE,
            accepts: Some(has_any),
        })
    }

    fn text(&self, name: &str) -> &str {
        self.body["Service"][name].as_str().unwrap_or_default()
    }

    fn texts(&self, name: &str) -> impl Iterator<Item = &str> {
        self.body["Service"][name].as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    /// The query's own token. It replaces the caller's when the query runs.
    pub fn token(&self) -> Option<&str> {
        self.body.get("Token")?.as_str().filter(|token| !token.is_empty())
    }

    pub fn service(&self) -> &str {
        self.text("Service")
    }

    /// The node from which results are sorted by distance. Empty if unset.
    pub fn near(&self) -> &str {
        self.text("Near")
    }

    /// The DNS TTL. Empty if unset.
    pub fn ttl(&self) -> &str {
        self.body["DNS"]["TTL"].as_str().unwrap_or_default()
    }

    /// Whether an instance of the service belongs in the result.
    pub fn fits(&self, state: &State, node: &Node<'_>, service: &Service<'_>) -> bool {
        let asks = &self.body["Service"];
        let only_passing = asks["OnlyPassing"] == true;
        let works = |status: &str| status == "passing" || !only_passing && status != "critical";
        let mut checks = instance_checks(state, node.name, service.id);
        let has = |wanted: &str, body: &str| {
            let Some(pairs) = asks[wanted].as_object().filter(|pairs| !pairs.is_empty()) else { return true };
            let meta = &fields(body)["Meta"];
            pairs.iter().all(|(name, value)| meta.get(name) == Some(value))
        };
        let tags = crate::catalog::lowercase_tags(service);
        let is_tag = |wanted: &str| tags.contains(&wanted.to_ascii_lowercase());
        let is_selected = |tag: &str| tag.strip_prefix('!').map_or_else(|| is_tag(tag), |not| !is_tag(not));
        // There is no service mesh, so a `Connect` query matches nothing.
        asks["Connect"] != true
            && checks
                .all(|check| works(check.status) || self.texts("IgnoreCheckIDs").any(|id| id == check.id))
            && has("NodeMeta", node.body)
            && has("ServiceMeta", service.body)
            && self.texts("Tags").all(is_selected)
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        put_query(out, &self.id, &self.record, |out| {
            let mut body = Object::begin(out);
            self.body.iter().for_each(|(name, value)| put_value(body.name(name), value));
            body.end();
        });
    }
}

pub fn fill(body: &mut Map<String, Value>, prefix: &str, name: &str) -> Result<(), String> {
    let template = body["Template"].clone();
    if template["Type"] != "name_prefix_match" {
        return Err(format!("Bad Template.Type '{}'", template["Type"].as_str().unwrap_or_default()));
    }
    let service = &mut body["Service"];
    Scope::new(&template, prefix, name)?.fill_all(service)?;
    if template["RemoveEmptyTags"] == true
        && let Some(tags) = service["Tags"].as_array_mut()
    {
        tags.retain(|tag| tag != "");
    }
    Ok(())
}
