//! A simulated host with services. It registers them through the agent or catalog API, refreshes their TTL checks (sometimes too
//! late), and deregisters them. It also opens and closes their ports, which the servers must detect by probing.

use quorate_base::{Nanos, Rng};
use serde_json::json;

use super::super::caller::Common;
use super::super::judge::Verdict;
use super::super::{Line, Talks};
use super::roll::{Life, probed_id};
use super::wire::{request, take};
use crate::net::{address, caller};

const SERVICES: usize = 3;

#[derive(Clone)]
struct Service {
    id: String,
    port: u16,
    ttl: Nanos,
    /// The output of the service's TTL check.
    note: u64,
    /// When the check is refreshed next.
    next: Nanos,
}

enum Asked {
    Register(Service),
    /// The flag is set if the refresh goes through the log. Otherwise it is only a heartbeat to the leader.
    Refresh(String, bool),
    Deregister,
}

pub struct Host {
    line: Line,
    inbox: Vec<u8>,
    asked: Option<Asked>,
    asked_at: Nanos,
    services: Vec<Service>,
    /// Services whose registration has an unknown outcome.
    lost: Vec<Service>,
    /// The host's node exists in the catalog.
    is_known: bool,
}

/// The id of a service's TTL check.
fn awaited_id(service: &str) -> String {
    format!("life-{service}")
}

impl Host {
    pub fn new(at: usize, rng: Rng) -> Host {
        Host {
            line: Line::new(at, rng),
            inbox: Vec::new(),
            asked: None,
            asked_at: Nanos(0),
            services: Vec::new(),
            lost: Vec::new(),
            is_known: false,
        }
    }

    /// The node name that servers give this host, and its address.
    fn node(&self) -> (String, String) {
        let address = address(caller(self.line.at)).ip().to_string();
        (format!("ip-{}", address.replace('.', "-")), address)
    }

    fn register(&mut self, now: Nanos, common: &mut Common) -> (Asked, Vec<u8>) {
        let number = common.fresh();
        let name = *self.line.rng.pick(&["a", "b"]);
        let service = Service {
            id: format!("{name}-{number}"),
            port: 10_000 + (number % 50_000) as u16,
            ttl: Nanos::from_millis(self.line.rng.between(250, 2_000)),
            note: 0,
            next: now,
        };
        let Service { id, port, ttl, .. } = &service;
        let probed = probed_id(*port);
        if self.is_known && self.line.rng.chance(0.3) {
            let (node, address) = self.node();
            let body = json!({
                "Node": node, "Address": address,
                "Service": { "ID": id, "Service": name, "Port": port },
                "Check": {
                    "CheckID": probed, "Name": "port", "ServiceID": id, "Status": "passing",
                    "Definition": { "TCP": format!("{address}:{port}"), "Interval": "1s" }
                }
            });
            let service = Service { ttl: Nanos(0), next: Nanos::MAX, ..service };
            return (Asked::Register(service), request("PUT", "catalog/register", &body.to_string()));
        }
        common.consul.roll.checks.insert(awaited_id(id), Life::new(*ttl, now));
        let body = json!({
            "ID": id, "Name": name, "Port": port,
            "Checks": [
                { "CheckID": awaited_id(id), "TTL": format!("{}ms", ttl.as_millis()), "Status": "passing" },
                { "CheckID": probed, "TCP": format!("localhost:{port}"), "Interval": "1s", "Status": "passing" }
            ]
        });
        (Asked::Register(service), request("PUT", "agent/service/register", &body.to_string()))
    }

    /// Refreshes a TTL check, if one is due.
    fn refresh(&mut self, now: Nanos, common: &mut Common) -> Option<(Asked, Vec<u8>)> {
        let rng = &mut self.line.rng;
        let service = self.services.iter_mut().find(|service| service.next <= now)?;
        let life = common.consul.roll.checks.get_mut(&awaited_id(&service.id))?;
        // Sometimes let the TTL expire.
        let span = if rng.chance(0.1) { service.ttl.0 * 2 } else { service.ttl.0 / 4 };
        service.next = now.plus(Nanos(span));
        let writes = !life.is_safe(now) || rng.chance(0.2);
        if writes {
            service.note += 1;
        }
        life.speaks(now);
        let path = format!("agent/check/pass/{}?note={}", awaited_id(&service.id), service.note);
        Some((Asked::Refresh(service.id.clone(), writes), request("PUT", &path, "")))
    }

    fn deregister(&mut self) -> (Asked, Vec<u8>) {
        let at = self.line.rng.below((self.lost.len() + self.services.len()) as u64) as usize;
        let service = if at < self.lost.len() {
            self.lost.swap_remove(at)
        } else {
            self.services.swap_remove(at - self.lost.len())
        };
        if self.line.rng.chance(0.5) {
            let path = format!("agent/service/deregister/{}", service.id);
            return (Asked::Deregister, request("PUT", &path, ""));
        }
        let body = json!({ "Node": self.node().0, "ServiceID": service.id });
        (Asked::Deregister, request("PUT", "catalog/deregister", &body.to_string()))
    }

    /// Closes or reopens the port of a random service.
    fn turn_port(&mut self, now: Nanos, common: &mut Common) {
        let roll = &mut common.consul.roll;
        let all: Vec<u16> = self.services.iter().map(|service| service.port).collect();
        if !all.is_empty() {
            let port = *self.line.rng.pick(&all);
            if !roll.shut.remove(&port) {
                roll.shut.insert(port);
            }
            roll.turned.insert(port, now);
        }
    }
}

impl Talks for Host {
    fn line(&mut self) -> &mut Line {
        &mut self.line
    }

    fn waits(&self) -> bool {
        self.asked.is_some()
    }

    fn connect(&mut self, now: Nanos, _: &mut Common) -> Vec<u8> {
        (self.line.open, self.line.is_off, self.line.waits_since) = (true, false, now);
        Vec::new()
    }

    fn disconnected(&mut self, _: &mut Common) {
        (self.line.open, self.line.is_off) = (false, true);
        self.inbox.clear();
        if let Some(Asked::Register(service)) = self.asked.take() {
            self.lost.push(service);
        }
    }

    fn talk(&mut self, now: Nanos, common: &mut Common, _: bool) -> Vec<u8> {
        if self.line.rng.chance(0.002) {
            self.turn_port(now, common);
        }
        if self.asked.is_some() || common.consul.roll.is_silent {
            return Vec::new();
        }
        let (asked, bytes) = match self.refresh(now, common) {
            Some(refresh) => refresh,
            None if self.services.len() < SERVICES && self.line.rng.chance(0.03) => {
                self.register(now, common)
            }
            None if self.services.len() + self.lost.len() > 1 && self.line.rng.chance(0.003) => {
                self.deregister()
            }
            None => return Vec::new(),
        };
        (self.asked, self.asked_at, self.line.waits_since) = (Some(asked), now, now);
        bytes
    }

    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>> {
        self.inbox.extend_from_slice(bytes);
        while let Some(response) = take(&mut self.inbox)? {
            self.line.waits_since = now;
            let asked = self.asked.take().ok_or("a response without a request")?;
            common.tally.consul_replies += 1;
            match (asked, response.status) {
                (Asked::Register(service), 200) => {
                    self.is_known = true;
                    self.services.push(service);
                }
                (Asked::Register(_), _) if response.is_undone() => {}
                (Asked::Register(service), 500) => self.lost.push(service),
                (Asked::Refresh(id, writes), 200) => {
                    if let Some(life) = common.consul.roll.checks.get_mut(&awaited_id(&id)) {
                        life.is_heard(self.asked_at, now, writes);
                    }
                }
                // A service from `lost` may never have been registered.
                (Asked::Deregister, 200 | 404) | (Asked::Refresh(..) | Asked::Deregister, 500) => {}
                (Asked::Refresh(id, _), 404) => {
                    return Err(format!("5: service {id} was registered, and is gone ({})", response.text()));
                }
                (_, status) => {
                    let text = response.text();
                    return Err(format!(
                        "12: host {} is answered with status {status}: {text}",
                        self.line.at
                    ));
                }
            }
        }
        Ok(Vec::new())
    }

    fn lacks(&self, _: &Common) -> Option<String> {
        None
    }
}
