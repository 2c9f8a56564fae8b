//! Resolves names in other datacenters, and the failover of prepared queries, through the HTTP API of their servers.

use quorate_base::{Nanos, span_or_none};
use quorate_realms::catalog::State;
use quorate_wire::http1::encoded;
use serde_json::{Value, json};

use super::answer::answer;
use super::question::Question;
use super::recursors::Destination;
use super::types::{Config, Found, Host, Instance, Lookup};
use crate::datacenters::{Calls, Ticket};
use crate::prepared::{Prepared, REMOTE};

/// Asks for as many instances as are worth sending, from whichever server answers.
const PARAMS: &str = "limit=200&stale";
const PATIENCE: Nanos = Nanos(2_000_000_000);
/// The maximum number of queries of one lane that wait for other datacenters.
const WAITING_MAX: usize = 256;

/// The calls that answer a lookup in another datacenter.
pub fn lookup(to: &str, lookup: &Lookup, config: &Config) -> Option<Calls> {
    let (line, body) = match lookup {
        Lookup::Service { name, tag } => {
            let query = json!({"Service": {"Service": name, "Tags": tag.as_slice(), "OnlyPassing": config.only_passing}});
            (REMOTE.into(), query.to_string())
        }
        // A slash could lead to another endpoint.
        Lookup::Prepared(name) | Lookup::Node(name) if name.contains('/') => return None,
        Lookup::Prepared(name) => {
            (format!("GET /v1/query/{}/execute", encoded(name.as_bytes())), String::new())
        }
        Lookup::Node(name) => (format!("GET /v1/catalog/node/{}", encoded(name.as_bytes())), String::new()),
        _ => return None,
    };
    let token = config.token.get();
    let call = config.datacenters.call(
        to,
        &format!("{line}?{PARAMS}"),
        &[("X-Consul-Token", &token)],
        body.as_bytes(),
    )?;
    Some(Calls { all: [call].into(), are_reads: true, patience: PATIENCE, accepts: Some(|_| true) })
}

/// The calls for a prepared query that has found no instance here.
pub fn failover(name: &str, state: &State, config: &Config) -> Option<Calls> {
    config.datacenters.others().next()?;
    Prepared::find(state, name).ok()??.failover(&config.datacenters, &config.token.get(), PARAMS)
}

#[derive(Default)]
pub struct Remote {
    waiting: Vec<(Ticket, Question, Destination)>,
    next_poll: Nanos,
}

impl Remote {
    /// An address may have as many waiting queries as there are free places.
    pub fn has_room(&self, to: &Destination) -> bool {
        let own = self.waiting.iter().filter(|(.., other)| other.address() == to.address()).count();
        self.waiting.len() + own < WAITING_MAX
    }

    pub fn start(&mut self, calls: Calls, question: Question, to: Destination, config: &Config, now: Nanos) {
        self.waiting.push((config.datacenters.start(calls, "", to.address(), now), question, to));
        self.next_poll = now;
    }

    pub fn deadline(&self) -> Nanos {
        if self.waiting.is_empty() { Nanos::MAX } else { self.next_poll }
    }

    /// Removes a query whose calls have ended, and returns its response.
    pub fn finished(&mut self, config: &Config, serial: u32, now: Nanos) -> Option<(Destination, Vec<u8>)> {
        let mut next = Nanos::MAX;
        let mut polls = self.waiting.iter().map(|(ticket, ..)| ticket.poll(now)).enumerate();
        let Some((nth, found)) =
            polls.find_map(|(nth, poll)| Some((nth, poll.map_err(|at| next = next.min(at)).ok()?)))
        else {
            self.next_poll = next;
            return None;
        };
        let (_, mut question, to) = self.waiting.swap_remove(nth);
        let is_failure = found.as_ref().is_none_or(|found| found.status >= 500);
        if is_failure && matches!(question.lookup, Lookup::Remote(..)) {
            question.fail();
        }
        Some((to, respond(&question, &found.map(|found| found.json).unwrap_or_default(), config, serial)))
    }
}

fn respond(question: &Question, json: &Value, config: &Config, serial: u32) -> Vec<u8> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let host = |node: &Value| Host::new(&text(&node["Node"]), &text(&node["Address"]), &node["Meta"]);
    let service = text(&json["Service"]);
    let instance = |row: &Value| {
        let warns = row["Checks"].as_array().into_iter().flatten().any(|check| check["Status"] == "warning");
        Instance::new(host(&row["Node"]), &service, &row["Service"], warns)
    };
    let all: Vec<Instance> = json["Nodes"].as_array().into_iter().flatten().map(instance).collect();
    let ttl = span_or_none(&text(&json["DNS"]["TTL"]))
        .map_or_else(|_| config.service_ttl(&service), |ttl| (ttl.0 / 1_000_000_000) as u32);
    let found = if json["Node"].is_object() {
        Found::Node(host(&json["Node"]))
    } else {
        Found::Instances { all: all.iter().collect(), ttl }
    };
    let datacenter = match (json["Datacenter"].as_str(), &question.lookup) {
        (Some(name), _) => name.into(),
        (None, Lookup::Remote(name, _)) => name.clone(),
        (None, _) => config.datacenter.clone(),
    };
    answer(question, &found, &Config { datacenter, ..config.clone() }, serial)
}
