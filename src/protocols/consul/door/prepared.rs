//! Resolves a prepared query and selects the instances that it matches. Both the HTTP API and the
//! DNS door use this module.

use quorate_base::Nanos;
use quorate_base::meter::{Meter, Rate};
use quorate_tables::access::ReadError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::door::datacenters::{CallPlan, Datacenters};
use crate::door::error::{ApiError, server_error};
use crate::door::instance_health::HealthReader;
use crate::door::json::{JsonObject, put_value, to_json_text};
use crate::door::query_templates::TemplateScope;
use crate::door::records::{parse_fields, parse_uuid, put_query};
use crate::realm::Reader;
use crate::realm::records::{Id, Node, Query, Service};

pub const NOT_FOUND: &str = "Query not found";
/// The internal endpoint that executes a query definition sent in the request body.
pub const REMOTE_EXECUTE: &str = "POST /v1/internal/query/execute";
const FAILOVER_TIMEOUT: Nanos = Nanos(4_000_000_000);

/// Whether the result of a query lists any instance. This allocates nothing for the instances.
fn has_nodes(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct QueryResult {
        #[serde(rename = "Nodes")]
        nodes: Vec<IgnoredAny>,
    }

    serde_json::from_slice::<QueryResult>(body).is_ok_and(|result| !result.nodes.is_empty())
}

/// The constant JSON fields that end the response to `execute` and `explain`.
pub const META: &str = concat!(
    r#""Index":1,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":"leader","#,
    r#""NotModified":false,"Backend":0,"ResultsFilteredByACLs":false"#,
);

/// A prepared query that has been looked up. If it is a template, its variables are filled in.
pub struct PreparedQuery<'a> {
    id: Id,
    pub record: Query<'a>,
    /// The JSON fields of the query's definition.
    pub body: JsonObject,
}

impl<'a> PreparedQuery<'a> {
    /// Resolves a query by name or id. Returns `None` if no query matches.
    pub fn find(state: Reader<'a>, name: &str) -> Result<Option<PreparedQuery<'a>>, ApiError> {
        let by_id = parse_uuid(name).and_then(|id| Some((id, state.query(&id)?)));
        if by_id.is_some_and(|(_, record)| record.is_template == 1) {
            return Err(server_error(
                "prepared query templates can only be resolved up by name, not by ID",
            ));
        }

        let found = if by_id.is_some() { by_id } else { state.query_by_name(name)? };
        let Some((id, record)) = found else { return Ok(None) };
        let mut body = parse_fields(record.body, state.meter())?;
        if record.is_template == 1 {
            render_template(&mut body, record.name, name, state.meter())?;
        }
        Ok(Some(PreparedQuery { id, record, body }))
    }

    /// Creates a query that is not stored in the catalog. `body` has the fields of `schema::QUERY`.
    pub fn from_body(body: JsonObject) -> PreparedQuery<'a> {
        PreparedQuery { id: Id::default(), record: Query::default(), body }
    }

    /// Resolves a query for an HTTP request.
    pub fn find_or_404(state: Reader<'a>, name: &str) -> Result<PreparedQuery<'a>, ApiError> {
        PreparedQuery::find(state, name)?.ok_or_else(|| ApiError::new(404, NOT_FOUND))
    }

    /// Builds the calls that try this query in its failover datacenters, until one of them returns
    /// an instance. Returns `None` if the query has no known failover datacenter.
    pub fn failover_calls(
        &self,
        datacenters: &Datacenters,
        token: &str,
        params: &str,
    ) -> Option<CallPlan> {
        let failover = &self.body["Service"]["Failover"];
        let failover_list = |name: &str| failover[name].as_array().into_iter().flatten();
        let nearest_names =
            datacenters.remote_names().take(failover["NearestN"].as_u64().unwrap_or(0) as usize);
        let configured_names = failover_list("Datacenters")
            .chain(failover_list("Targets").map(|target| &target["Datacenter"]))
            .filter_map(Value::as_str);

        let mut names: Vec<&str> = Vec::new();
        for name in nearest_names
            .chain(configured_names)
            .filter(|name| datacenters.remote_names().any(|remote| remote == *name))
        {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names.first()?;

        let body = json!({"Service": self.body["Service"], "DNS": self.body["DNS"]}).to_string();
        let headers = [("X-Consul-Token", self.token().unwrap_or(token))];
        let calls = names.iter().zip(1..).filter_map(|(datacenter, attempt)| {
            let request_line = format!("{REMOTE_EXECUTE}?failovers={attempt}&{params}");
            datacenters.build_call(datacenter, &request_line, &headers, body.as_bytes())
        });
        let queue = calls.collect();
        Some(CallPlan {
            queue,
            is_read_only: true,
            timeout: FAILOVER_TIMEOUT,
            validator: Some(has_nodes),
        })
    }

    fn service_field(&self, name: &str) -> &str {
        self.body["Service"][name].as_str().unwrap_or_default()
    }

    fn service_list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.body["Service"][name].as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    /// The query's own token, which replaces the caller's token when the query runs.
    pub fn token(&self) -> Option<&str> {
        self.body.get("Token")?.as_str().filter(|token| !token.is_empty())
    }

    pub fn service(&self) -> &str {
        self.service_field("Service")
    }

    /// The name of the node whose distance determines the order of the results. It is empty if the
    /// query sets no `Near`.
    pub fn near(&self) -> &str {
        self.service_field("Near")
    }

    /// The TTL for DNS responses, as a duration such as `10s`. It is empty if the query sets none.
    pub fn ttl(&self) -> &str {
        self.body["DNS"]["TTL"].as_str().unwrap_or_default()
    }

    /// Returns the reader that `matches` needs.
    pub fn health_reader(&self) -> HealthReader<'_> {
        HealthReader::ignoring(self.service_list("IgnoreCheckIDs"))
    }

    /// Whether an instance of the service belongs in the result.
    pub fn matches(
        &self,
        state: Reader<'_>,
        node: &Node<'_>,
        service: &Service<'_>,
        health_reader: &mut HealthReader<'_>,
    ) -> Result<bool, ReadError> {
        // This server has no service mesh, so a query that asks for `Connect` instances matches
        // nothing.
        let criteria = &self.body["Service"];
        let health = health_reader.read(state, node.name, service.id)?;
        if criteria["Connect"] == true || !health.is_healthy(criteria["OnlyPassing"] == true) {
            return Ok(false);
        }

        for (name, body) in [("NodeMeta", node.body), ("ServiceMeta", service.body)] {
            let pairs = criteria[name].as_object().filter(|pairs| !pairs.is_empty());
            let Some(pairs) = pairs else { continue };
            let meta = &parse_fields(body, state.meter())?["Meta"];
            if !pairs.iter().all(|(name, value)| meta.get(name) == Some(value)) {
                return Ok(false);
            }
        }

        let tags = crate::door::catalog::lowercase_tags(service, state.meter())?;
        for tag in self.service_list("Tags") {
            state.meter().try_charge(Rate::ITEM.cost(2) + tag.len())?;
            let excluded_tag = tag.strip_prefix('!');
            let has_tag = tags.contains(&excluded_tag.unwrap_or(tag).to_ascii_lowercase());
            if has_tag == excluded_tag.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        let json = to_json_text(|out| put_value(out, &self.body.clone().into()));
        put_query(out, &self.id, &Query { body: &json[1..json.len() - 1], ..self.record });
    }
}

pub fn render_template(
    body: &mut JsonObject,
    prefix: &str,
    name: &str,
    meter: &Meter,
) -> Result<(), ApiError> {
    let template = body["Template"].clone();
    if template["Type"] != "name_prefix_match" {
        return Err(format!(
            "Bad Template.Type '{}'",
            template["Type"].as_str().unwrap_or_default()
        )
        .into());
    }
    let service = &mut body["Service"];
    TemplateScope::new(&template, prefix, name, meter)?.render_all(service)?;
    if template["RemoveEmptyTags"] == true
        && let Some(tags) = service["Tags"].as_array_mut()
    {
        tags.retain(|tag| tag != "");
    }
    Ok(())
}
