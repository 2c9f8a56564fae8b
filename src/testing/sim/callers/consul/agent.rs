//! A Consul client agent: the production `Registry`, driven as `cli/agent/client/sync.rs` drives
//! it.
//!
//! Invariant 51: whenever the agent finds nothing to repair, the catalog has exactly its services.
//! After the faults, it reaches that state.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Context, Result, ensure};
use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_consul::door::local::{AGENT_HEADER, Change, Registry};
use serde_json::{Value, json};

use super::wire::{Response, parse_response};
use super::{ClientConn, ProtocolClient, SharedState};

const SERVICES: &str = "GET /v1/agent/services";
const CHECKS: &str = "GET /v1/agent/checks?status-only";

#[derive(Default)]
pub struct Agent {
    conn: ClientConn,
    registry: Registry,
    /// The port of each service that the host's programs have registered.
    ports: BTreeMap<String, u64>,
    /// The request lines and bodies that remain of this round.
    requests: VecDeque<(String, String)>,
    pending: Option<String>,
    listed_services: Value,
    is_synced: bool,
}

impl Agent {
    pub(in crate::callers) fn new(conn: ClientConn) -> Agent {
        Agent { conn, ..Agent::default() }
    }

    fn name(&self) -> String {
        format!("agent-{}", self.conn.client_id)
    }

    fn random_change(&mut self, port: u64) {
        let id = format!("s{}", self.conn.rng.below(3));
        match self.conn.rng.below(10) {
            0..5 => {
                let body = json!({"Name": id, "Port": port, "Check": {"TTL": "1h"}}).to_string();
                let change = Change::parse(
                    "/v1/agent/service/register",
                    "",
                    body.as_bytes(),
                    &Meter::unlimited(),
                );
                self.registry.apply(
                    change.ok().flatten().expect("the request is valid"),
                    "",
                    false,
                );
                self.ports.insert(id, port);
            }
            // Another client, or a delayed request, changes the service in the catalog.
            5 => self.requests.push_back((
                "PUT /v1/agent/service/register".into(),
                json!({"Name": id, "Port": 1}).to_string(),
            )),
            6 | 7 => {
                self.ports.remove(&id);
                self.registry.apply(Change::DeregisterService(id), "", false);
            }
            8 => {
                self.registry =
                    Registry::load(&self.registry.save(), false).expect("the agent can restart")
            }
            // An operator removes the node from the catalog.
            _ => self.requests.push_back((
                "PUT /v1/catalog/deregister".into(),
                json!({"Node": self.name()}).to_string(),
            )),
        }
        self.is_synced = false;
    }

    fn abandon_round(&mut self, failed_request: &str) {
        self.requests.clear();
        if ![SERVICES, CHECKS].contains(&failed_request) {
            self.registry.mark_unsynced();
        }
    }

    fn on_response(&mut self, response: &Response, shared: &mut SharedState) -> Result<()> {
        match (&*self.pending.take().context("a response without a request")?, response.status) {
            (request, 500..) => self.abandon_round(request),
            (SERVICES, 200) => self.listed_services = serde_json::from_slice(&response.body)?,
            (CHECKS, 200) => {
                let calls = self.registry.reconcile(
                    &self.name(),
                    &self.listed_services,
                    &serde_json::from_slice(&response.body)?,
                );
                let rows = self.listed_services.as_object().into_iter().flatten();
                let listed: BTreeMap<_, _> =
                    rows.map(|(id, row)| (id.clone(), row["Port"].as_u64().unwrap_or(0))).collect();
                self.is_synced = calls.is_empty();
                let name = self.name();
                let ports = &self.ports;
                ensure!(
                    !self.is_synced || listed == *ports,
                    "51: {name} has {ports:?}, but leaves {listed:?} in the catalog"
                );
                shared.stats.agent_repairs += calls.len() as u64;
                self.requests.extend(
                    calls.iter().map(|call| (format!("PUT {}", call.path), call.body.to_string())),
                );
            }
            (request, status) => {
                ensure!(status == 200, "51: {request} returned {status}: {}", response.text())
            }
        }
        Ok(())
    }
}

impl ProtocolClient for Agent {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        !self.is_synced
    }

    fn on_disconnect(&mut self, _: &mut SharedState) {
        if let Some(request) = self.pending.take() {
            self.abandon_round(&request);
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        if self.pending.is_some() {
            return Vec::new();
        }
        if self.requests.is_empty() {
            if is_active && self.conn.rng.chance(0.5) {
                self.random_change(shared.next_id() % 60_000);
            }
            if !self.is_synced {
                self.requests.push_back((
                    "PUT /v1/internal/agent/heartbeat".into(),
                    json!({"Node": self.name()}).to_string(),
                ));
                self.requests.extend([SERVICES, CHECKS].map(|line| (line.into(), String::new())));
            }
        }
        let Some((line, body)) = self.requests.pop_front() else { return Vec::new() };
        let head = format!("{line} HTTP/1.1\r\nHost: consul\r\n{AGENT_HEADER}: {}", self.name());
        self.pending = Some(line);
        self.conn.waiting_since = now;
        format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into()
    }

    fn receive(&mut self, _: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.conn.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.conn.input)? {
            self.on_response(&response, shared)?;
        }
        Ok(Vec::new())
    }
}
