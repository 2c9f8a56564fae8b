//! Simulates the network probes of Consul health checks, in place of the runtime's `probes.rs`. A
//! probed host responds unless its link is cut. A service's port accepts connections unless the
//! simulated host has closed it.

use std::cell::RefCell;

use quorate_base::{Nanos, NodeId};
use quorate_doors::probe::{AddressPolicy, Endpoint, Event as ProbeEvent, Probe, Step};

use crate::callers::{HOST_PORT, RESPONSE_TIMEOUT};
use crate::net::as_caller;
use crate::phases::Phase;
use crate::world::{Event, World};

thread_local! {
    /// The probes that the current node has started in this turn.
    static STARTED_PROBES: RefCell<Vec<Probe>> = const { RefCell::new(Vec::new()) };
}

/// Queues a probe in `STARTED_PROBES`. The queue is thread-local, because the door calls this
/// function through a function pointer and has no access to the world.
pub fn enqueue(probe: Probe) {
    STARTED_PROBES.with_borrow_mut(|probes| probes.push(probe));
}

/// A probe that is waiting to connect.
#[derive(Debug)]
pub struct PendingProbe {
    probe: Probe,
    endpoint: Endpoint,
}

impl World {
    /// Schedules the probes that a node has started in its turn.
    pub(super) fn schedule_probes(&mut self, node: NodeId) {
        for mut probe in STARTED_PROBES.take() {
            let Step::Connect(endpoint) = probe.protocol.on_event(ProbeEvent::Started) else {
                self.fail("O: a probe that does not connect");
                continue;
            };
            let now = self.now;
            if let Some(Err(error)) =
                self.catalog_oracle().map(|oracle| oracle.record_probe(node, &endpoint, now))
            {
                self.fail(error);
            }
            // Some probes take so long that another server has taken over the health check by the
            // time they finish.
            let is_slow = self.phase == Phase::Faults && self.rng.chance(0.1);
            let max_delay = if is_slow { RESPONSE_TIMEOUT.0 * 2 } else { 20_000_000 };
            let boot = self.machines[node].boot;
            let delay = Nanos(self.rng.between(100_000, max_delay));
            self.schedule(
                delay,
                Event::Probe { node, boot, probe: Box::new(PendingProbe { probe, endpoint }) },
            );
        }
    }

    /// Completes a probe's connection attempt and reports the result.
    pub(super) fn complete_probe(
        &mut self,
        node: NodeId,
        PendingProbe { mut probe, endpoint }: PendingProbe,
    ) {
        let mut step = match self.connect_error(node, &endpoint, &probe.policy) {
            None => probe.protocol.on_event(ProbeEvent::Connected),
            Some((error, is_reachable)) => {
                probe.protocol.on_event(ProbeEvent::Failed { reason: error.into(), is_reachable })
            }
        };
        while !matches!(step, Step::Done(..)) {
            step = probe.protocol.on_event(ProbeEvent::TimedOut);
        }
        if let Step::Done(status, output) = step {
            self.log(|| {
                format!("  node {node} finds {}:{} {status}", endpoint.host, endpoint.port)
            });
            (probe.on_done)(status, output);
            self.wake(node, Nanos(0));
        }
    }

    /// Returns the connection error and whether the host responded, or `None` if the connection
    /// succeeds.
    fn connect_error(
        &mut self,
        node: NodeId,
        endpoint: &Endpoint,
        policy: &AddressPolicy,
    ) -> Option<(&'static str, bool)> {
        let ip = endpoint.host.parse().ok().filter(|ip| policy.allows(*ip));
        let Some(std::net::IpAddr::V4(ip)) = ip else { return Some(("no route to host", false)) };
        let host = NodeId(ip.octets()[3]);
        if self.net.is_cut(node, host) || self.net.is_cut(host, node) {
            return Some(("i/o timeout", false));
        }
        let is_closed = self
            .catalog_oracle()
            .is_some_and(|oracle| oracle.closed_ports.contains(&endpoint.port));
        let is_open = as_caller(host).is_some() && endpoint.port != HOST_PORT && !is_closed;
        (!is_open).then_some(("connect: connection refused", true))
    }
}
