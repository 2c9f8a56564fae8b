//! Simulates the network probes of Consul health checks, in place of the runtime's `probes.rs`. A
//! probed host responds unless its link is cut. A service's port accepts connections unless the
//! simulated host has closed it.

use std::net::IpAddr;

use quorate_base::{Nanos, NodeId};
use quorate_consul::probe::{Event as ProbeEvent, Step};

use crate::callers::{CatalogOracle, HOST_PORT, RESPONSE_TIMEOUT};
use crate::environment::Environment;
use crate::event::Event;
use crate::host::outcalls::{self, PendingProbe};
use crate::net::{VirtualNet, as_caller};

/// Schedules the probes that a node has started in its turn.
pub fn schedule(env: &mut Environment, mut oracle: Option<&mut CatalogOracle>, node: NodeId) {
    for mut probe in outcalls::take_probes() {
        let Step::Connect(endpoint) = probe.protocol.on_event(ProbeEvent::Started) else {
            env.fail("O: a probe that does not connect");
            continue;
        };
        if let Some(oracle) = &mut oracle {
            let result = oracle.record_probe(node, &endpoint, env.now());
            env.fail_on_error(result);
        }

        // Some probes take so long that another server has taken over the health check by the time
        // they finish.
        let is_slow = env.is_fault_phase() && env.timeline.rng().chance(0.1);
        let max_delay = if is_slow { RESPONSE_TIMEOUT.0 * 2 } else { 20_000_000 };
        let delay = Nanos(env.timeline.rng().between(100_000, max_delay));

        let boot = env.cluster[node].boot;
        let probe = Box::new(PendingProbe { probe, endpoint });
        env.schedule(delay, Event::Probe { node, boot, probe });
    }
}

/// Completes a probe's connection attempt and reports the result.
pub fn complete(
    env: &mut Environment,
    oracle: Option<&CatalogOracle>,
    node: NodeId,
    pending: PendingProbe,
) {
    let event = match connect_error(&env.net, oracle, node, &pending) {
        None => ProbeEvent::Connected,
        Some((error, is_reachable)) => ProbeEvent::Failed { reason: error.into(), is_reachable },
    };

    let PendingProbe { mut probe, endpoint } = pending;
    let mut step = probe.protocol.on_event(event);
    while !matches!(step, Step::Done(..)) {
        step = probe.protocol.on_event(ProbeEvent::TimedOut);
    }

    if let Step::Done(status, output) = step {
        env.log(|| format!("  node {node} finds {}:{} {status}", endpoint.host, endpoint.port));
        (probe.on_done)(status, output);
        env.wake(node, Nanos(0));
    }
}

/// Returns the connection error and whether the host responded, or `None` if the connection
/// succeeds.
fn connect_error(
    net: &VirtualNet,
    oracle: Option<&CatalogOracle>,
    node: NodeId,
    PendingProbe { probe, endpoint }: &PendingProbe,
) -> Option<(&'static str, bool)> {
    let ip = endpoint.host.parse().ok().filter(|ip| probe.policy.allows(*ip));
    let Some(IpAddr::V4(ip)) = ip else { return Some(("no route to host", false)) };

    let host = NodeId(ip.octets()[3]);
    if net.is_cut(node, host) || net.is_cut(host, node) {
        return Some(("i/o timeout", false));
    }

    let is_closed = oracle.is_some_and(|oracle| oracle.closed_ports.contains(&endpoint.port));
    let is_open = as_caller(host).is_some() && endpoint.port != HOST_PORT && !is_closed;
    (!is_open).then_some(("connect: connection refused", true))
}
