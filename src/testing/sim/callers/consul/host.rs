//! A simulated host with services. It registers them through the agent or catalog API, refreshes
//! their TTL checks (sometimes too late), and deregisters them. It also opens and closes the
//! services' ports, and the servers must detect those changes by probing.

use anyhow::{Context, Result, bail};
use quorate_base::Nanos;
use serde_json::json;

use super::super::shared::SharedState;
use super::super::{ClientConn, ProtocolClient};
use super::oracle::{TtlState, tcp_check_id};
use super::wire::{encode_request, parse_response};
use crate::net::{address, caller_id};

const SERVICES_MAX: usize = 3;

#[derive(Clone)]
struct Service {
    id: String,
    port: u16,
    ttl: Nanos,
    /// The number that the service's TTL check reports as its output. A refresh that changes the
    /// output is written to the log.
    check_output: u64,
    /// When the check is refreshed next.
    next_refresh_at: Nanos,
}

enum PendingRequest {
    Register(Service),
    /// Refreshes the TTL check of the service with this id. The flag is set if the refresh is
    /// written to the log. Otherwise the refresh is only a heartbeat to the leader.
    Refresh(String, bool),
    Deregister,
}

#[derive(Default)]
pub struct ServiceHost {
    conn: ClientConn,
    pending: Option<PendingRequest>,
    sent_at: Nanos,
    services: Vec<Service>,
    /// Services whose registration has an unknown outcome.
    unconfirmed_services: Vec<Service>,
    /// Whether the host's node exists in the catalog.
    is_registered: bool,
}

/// The id of a service's TTL check.
fn ttl_check_id(service: &str) -> String {
    format!("life-{service}")
}

impl ServiceHost {
    pub(in crate::callers) fn new(conn: ClientConn) -> ServiceHost {
        ServiceHost { conn, ..ServiceHost::default() }
    }

    /// The node name that servers give this host, and its address.
    fn node(&self) -> (String, String) {
        let address = address(caller_id(self.conn.client_id)).ip().to_string();
        (format!("ip-{}", address.replace('.', "-")), address)
    }

    fn register(&mut self, now: Nanos, shared: &mut SharedState) -> (PendingRequest, Vec<u8>) {
        let unique_id = shared.next_id();
        let name = *self.conn.rng.pick(&["a", "b"]);
        let service = Service {
            id: format!("{name}-{unique_id}"),
            port: 10_000 + (unique_id % 50_000) as u16,
            ttl: Nanos::from_millis(self.conn.rng.between(250, 2_000)),
            check_output: 0,
            next_refresh_at: now,
        };
        let Service { id, port, ttl, .. } = &service;
        let tcp_check = tcp_check_id(*port);
        if self.is_registered && self.conn.rng.chance(0.3) {
            let (node, address) = self.node();
            let body = json!({
                "Node": node, "Address": address,
                "Service": { "ID": id, "Service": name, "Port": port },
                "Check": {
                    "CheckID": tcp_check, "Name": "port", "ServiceID": id, "Status": "passing",
                    "Definition": { "TCP": format!("{address}:{port}"), "Interval": "1s" }
                }
            });
            let service = Service { ttl: Nanos(0), next_refresh_at: Nanos::MAX, ..service };
            return (
                PendingRequest::Register(service),
                encode_request("PUT", "catalog/register", &body.to_string()),
            );
        }
        shared.catalog_oracle.checks.insert(ttl_check_id(id), TtlState::new(*ttl, now));
        let body = json!({
            "ID": id, "Name": name, "Port": port,
            "Checks": [
                { "CheckID": ttl_check_id(id), "TTL": format!("{}ms", ttl.as_millis()),
                  "Status": "passing" },
                { "CheckID": tcp_check, "TCP": format!("localhost:{port}"), "Interval": "1s",
                  "Status": "passing" }
            ]
        });
        (
            PendingRequest::Register(service),
            encode_request("PUT", "agent/service/register", &body.to_string()),
        )
    }

    /// Refreshes a TTL check, if one is due.
    fn refresh(
        &mut self,
        now: Nanos,
        shared: &mut SharedState,
    ) -> Option<(PendingRequest, Vec<u8>)> {
        let rng = &mut self.conn.rng;
        let service = self.services.iter_mut().find(|service| service.next_refresh_at <= now)?;
        let ttl_state = shared.catalog_oracle.checks.get_mut(&ttl_check_id(&service.id))?;
        // Sometimes let the TTL expire.
        let delay = if rng.chance(0.1) { service.ttl.0 * 2 } else { service.ttl.0 / 4 };
        service.next_refresh_at = now.plus(Nanos(delay));
        let is_logged = !ttl_state.must_be_alive(now) || rng.chance(0.2);
        if is_logged {
            service.check_output += 1;
        }
        ttl_state.renewed_at = now;
        let path =
            format!("agent/check/pass/{}?note={}", ttl_check_id(&service.id), service.check_output);
        Some((
            PendingRequest::Refresh(service.id.clone(), is_logged),
            encode_request("PUT", &path, ""),
        ))
    }

    fn deregister(&mut self) -> (PendingRequest, Vec<u8>) {
        let index =
            self.conn.rng.below((self.unconfirmed_services.len() + self.services.len()) as u64)
                as usize;
        let service = if index < self.unconfirmed_services.len() {
            self.unconfirmed_services.swap_remove(index)
        } else {
            self.services.swap_remove(index - self.unconfirmed_services.len())
        };
        if self.conn.rng.chance(0.5) {
            let path = format!("agent/service/deregister/{}", service.id);
            return (PendingRequest::Deregister, encode_request("PUT", &path, ""));
        }
        let body = json!({ "Node": self.node().0, "ServiceID": service.id });
        (PendingRequest::Deregister, encode_request("PUT", "catalog/deregister", &body.to_string()))
    }

    /// Closes or reopens the port of a random service.
    fn toggle_port(&mut self, now: Nanos, shared: &mut SharedState) {
        let catalog_oracle = &mut shared.catalog_oracle;
        let ports: Vec<u16> = self.services.iter().map(|service| service.port).collect();
        if !ports.is_empty() {
            let port = *self.conn.rng.pick(&ports);
            if !catalog_oracle.closed_ports.remove(&port) {
                catalog_oracle.closed_ports.insert(port);
            }
            catalog_oracle.toggled_at.insert(port, now);
        }
    }
}

impl ProtocolClient for ServiceHost {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    fn on_disconnect(&mut self, _: &mut SharedState) {
        if let Some(PendingRequest::Register(service)) = self.pending.take() {
            self.unconfirmed_services.push(service);
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, _: bool) -> Vec<u8> {
        if self.conn.rng.chance(0.002) {
            self.toggle_port(now, shared);
        }
        if self.pending.is_some() || shared.catalog_oracle.is_quiescing {
            return Vec::new();
        }
        let (pending, bytes) = match self.refresh(now, shared) {
            Some(refresh) => refresh,
            None if self.services.len() < SERVICES_MAX && self.conn.rng.chance(0.03) => {
                self.register(now, shared)
            }
            None if self.services.len() + self.unconfirmed_services.len() > 1
                && self.conn.rng.chance(0.003) =>
            {
                self.deregister()
            }
            None => return Vec::new(),
        };
        self.pending = Some(pending);
        self.sent_at = now;
        self.conn.waiting_since = now;
        bytes
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.conn.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.conn.input)? {
            self.conn.waiting_since = now;
            let pending = self.pending.take().context("a response without a request")?;
            shared.stats.consul_replies += 1;
            match (pending, response.status) {
                (PendingRequest::Register(service), 200) => {
                    self.is_registered = true;
                    self.services.push(service);
                }
                (PendingRequest::Register(_), _) if response.is_definite_failure() => {}
                (PendingRequest::Register(service), 500) => self.unconfirmed_services.push(service),
                (PendingRequest::Refresh(id, is_logged), 200) => {
                    if let Some(ttl_state) =
                        shared.catalog_oracle.checks.get_mut(&ttl_check_id(&id))
                    {
                        ttl_state.on_renewal_acked(self.sent_at, now, is_logged);
                    }
                }
                // A deregistration may return 404, because a service with an unknown outcome may
                // never have been registered.
                (PendingRequest::Deregister, 200 | 404)
                | (PendingRequest::Refresh(..) | PendingRequest::Deregister, 500) => {}
                (PendingRequest::Refresh(id, _), 404) => {
                    bail!("5: the registration of service {id} is lost ({})", response.text());
                }
                (_, status) => bail!(
                    "12: host {} received status {status}: {}",
                    self.conn.client_id,
                    response.text()
                ),
            }
        }
        Ok(Vec::new())
    }
}
