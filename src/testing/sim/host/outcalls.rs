//! The outgoing calls of the Consul door: probes for health checks, and requests to the other
//! datacenter. The queues are thread-local, because the door starts a call through a function
//! pointer.

use std::cell::RefCell;

use quorate_base::NodeId;
use quorate_consul::door::datacenters::Datacenters;
use quorate_consul::probe::{Endpoint, Probe};

use crate::faults::SwarmConfig;
use crate::net::address;

thread_local! {
    static STARTED_PROBES: RefCell<Vec<Probe>> = const { RefCell::new(Vec::new()) };
    static STARTED_CALLS: RefCell<Vec<Probe>> = const { RefCell::new(Vec::new()) };
}

/// A probe that is waiting to connect.
#[derive(Debug)]
pub struct PendingProbe {
    pub probe: Probe,
    pub endpoint: Endpoint,
}

pub(super) fn start_probe(probe: Probe) {
    STARTED_PROBES.with_borrow_mut(|probes| probes.push(probe));
}

/// The probes that the current node has started in this turn.
pub fn take_probes() -> Vec<Probe> {
    STARTED_PROBES.take()
}

pub(super) fn datacenters(swarm: &SwarmConfig) -> Datacenters {
    let servers = (1..=3)
        .filter(|_| swarm.datacenter.is_some())
        .map(|id| format!("dc2={}", address(NodeId(id))));
    let mut datacenters = Datacenters::new(swarm.datacenter, &servers.collect::<Vec<_>>())
        .expect("the list is valid");
    datacenters.probe = Some(|call| STARTED_CALLS.with_borrow_mut(|calls| calls.push(call)));
    datacenters
}

/// The requests to the other datacenter that the doors have started.
pub fn take_remote_calls() -> Vec<Probe> {
    STARTED_CALLS.take()
}
