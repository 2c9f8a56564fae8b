//! Uses the HTTP API of other datacenters to resolve names in them, and to fail over prepared
//! queries to them.

use quorate_base::Nanos;
use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_codecs::http1::percent_encode;
use serde_json::{Value, json};

use super::answer::build_response;
use super::question::Question;
use super::recursors::Destination;
use super::types::{Config, Host, Instance, Lookup, LookupResult};
use crate::codecs::parse_json;
use crate::door::datacenters::{CallHandle, CallPlan, RemoteResponse};
use crate::door::error::ok_unless_exhausted;
use crate::door::prepared::{PreparedQuery, REMOTE_EXECUTE};
use crate::door::schema::parse_duration_text;
use crate::realm::Reader;

/// The query parameters of a remote lookup. They limit the number of instances and let any server
/// respond.
const PARAMS: &str = "limit=200&stale";
const TIMEOUT: Nanos = Nanos(2_000_000_000);
/// The maximum number of queries per edge that wait for remote datacenters.
const PENDING_MAX: usize = 256;

/// Builds the HTTP calls that resolve a lookup in a remote datacenter.
pub fn lookup_calls(datacenter: &str, lookup: &Lookup, config: &Config) -> Option<CallPlan> {
    let (request_line, body) = match lookup {
        Lookup::Service { name, tag } => {
            let service = json!({
                "Service": name,
                "Tags": tag.as_slice(),
                "OnlyPassing": config.only_passing,
            });
            let query = json!({"Service": service});
            (REMOTE_EXECUTE.into(), query.to_string())
        }
        // A slash in the name could redirect the call to another endpoint.
        Lookup::PreparedQuery(name) | Lookup::Node(name) if name.contains('/') => return None,
        Lookup::PreparedQuery(name) => {
            (format!("GET /v1/query/{}/execute", percent_encode(name.as_bytes())), String::new())
        }
        Lookup::Node(name) => {
            (format!("GET /v1/catalog/node/{}", percent_encode(name.as_bytes())), String::new())
        }
        _ => return None,
    };

    let token = config.token.get();
    let headers = [("X-Consul-Token", &*token)];
    let call = config.datacenters.build_call(
        datacenter,
        &format!("{request_line}?{PARAMS}"),
        &headers,
        body.as_bytes(),
    )?;

    Some(CallPlan {
        queue: [call].into(),
        is_read_only: true,
        timeout: TIMEOUT,
        validator: Some(|_| true),
    })
}

/// Builds the failover calls for a prepared query that has no local instances.
pub fn failover_calls(
    name: &str,
    state: Reader<'_>,
    config: &Config,
) -> Result<Option<CallPlan>, Exhausted> {
    if config.datacenters.remote_names().next().is_none() {
        return Ok(None);
    }

    let query = ok_unless_exhausted(PreparedQuery::find(state, name))?.flatten();
    Ok(query
        .and_then(|query| query.failover_calls(&config.datacenters, &config.token.get(), PARAMS)))
}

#[derive(Default)]
pub struct RemoteResolver {
    pending: Vec<(CallHandle, Question, Destination)>,
    next_poll: Nanos,
}

impl RemoteResolver {
    /// Whether the client may start another query. Its address must have fewer pending queries than
    /// there are free places in the queue, so that one address cannot fill the queue.
    pub fn has_capacity(&self, destination: &Destination) -> bool {
        let same_address_count = self
            .pending
            .iter()
            .filter(|(.., other)| other.address() == destination.address())
            .count();
        self.pending.len() + same_address_count < PENDING_MAX
    }

    pub fn push(
        &mut self,
        handle: CallHandle,
        question: Question,
        destination: Destination,
        now: Nanos,
    ) {
        self.pending.push((handle, question, destination));
        self.next_poll = now;
    }

    pub fn deadline(&self) -> Nanos {
        if self.pending.is_empty() { Nanos::MAX } else { self.next_poll }
    }

    /// Removes a query whose calls have ended, and returns it with the remote response.
    pub fn pop_finished(
        &mut self,
        now: Nanos,
        meter: &Meter,
    ) -> Option<(Destination, Question, Option<RemoteResponse>)> {
        meter.charge_each(Rate::ITEM, self.pending.len());
        let mut earliest_poll = Nanos::MAX;
        let mut polls = self.pending.iter().map(|(handle, ..)| handle.poll(now)).enumerate();
        let Some((index, response)) = polls.find_map(|(index, poll)| {
            Some((index, poll.map_err(|time| earliest_poll = earliest_poll.min(time)).ok()?))
        }) else {
            self.next_poll = earliest_poll;
            return None;
        };
        let (_, mut question, destination) = self.pending.swap_remove(index);
        let is_failure = response.as_ref().is_none_or(|response| response.status >= 500);
        if is_failure && matches!(question.lookup, Lookup::Remote(..)) {
            question.fail();
        }
        Some((destination, question, response))
    }
}

/// Builds the DNS response from that of a remote datacenter.
pub fn convert_response(
    question: &Question,
    remote: Option<&RemoteResponse>,
    config: &Config,
    serial: u32,
    meter: &Meter,
) -> Result<Vec<u8>, Exhausted> {
    let body = remote.map_or(&[][..], |remote| &remote.body[..]);
    meter.try_charge_each(Rate::ENCODE, body.len())?;

    let json = parse_json::<Value>(body, meter)?.unwrap_or_default();
    Ok(response_from_json(question, &json, config, serial))
}

fn response_from_json(question: &Question, json: &Value, config: &Config, serial: u32) -> Vec<u8> {
    let to_text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let parse_host = |node: &Value| {
        Host::new(&to_text(&node["Node"]), &to_text(&node["Address"]), &node["Meta"])
    };

    let service = to_text(&json["Service"]);
    let parse_instance = |row: &Value| {
        let has_warning = row["Checks"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|check| check["Status"] == "warning");
        // A response does not contain the service's name, so the instances need no copy of it.
        Instance::new(parse_host(&row["Node"]), "", &row["Service"], has_warning)
    };

    let instances: Vec<Instance> =
        json["Nodes"].as_array().into_iter().flatten().map(parse_instance).collect();
    let ttl = parse_duration_text(&to_text(&json["DNS"]["TTL"]))
        .map_or_else(|| config.service_ttl(&service), |ttl| (ttl.0 / 1_000_000_000) as u32);

    let result = if json["Node"].is_object() {
        LookupResult::Node(parse_host(&json["Node"]))
    } else {
        LookupResult::Instances { instances: instances.iter().collect(), ttl }
    };

    let datacenter = match (json["Datacenter"].as_str(), &question.lookup) {
        (Some(name), _) => name.into(),
        (None, Lookup::Remote(name, _)) => name.clone(),
        (None, _) => config.datacenter.clone(),
    };
    build_response(question, &result, &Config { datacenter, ..config.clone() }, serial)
}
