//! Worlds with two Consul datacenters (`--datacenters`). Each cluster is a world with its own
//! faults, and the first one drives the second. Forwarded requests enter the second network through
//! a gateway machine.

use std::collections::BTreeMap;

use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, NodeId, Rng};
use quorate_doors::consul::datacenters::Datacenters;
use quorate_doors::probe::{Event, Probe, Step};

use crate::callers::Callers;
use crate::faults::SwarmConfig;
use crate::net::{OwnedNetEvent, address, caller_id};
use crate::phases::Phase;
use crate::world::World;

/// The caller index of the gateway. No client of any world has it.
pub const GATEWAY: usize = 46;

thread_local! {
    /// The calls that the doors have started. They have only a function pointer, as for probes.
    static STARTED_CALLS: std::cell::RefCell<Vec<Probe>> = const { std::cell::RefCell::new(Vec::new()) };
}

/// The link between the datacenters.
#[derive(Default)]
pub struct Wan {
    remote: Option<Box<World>>,
    /// The following fields are used in the remote world.
    pub gateway_events: Vec<OwnedNetEvent>,
    /// The running calls, by the token of their last dial.
    calls: BTreeMap<u64, Call>,
    dial_count: u64,
}

struct Call {
    probe: Probe,
    conn: Option<ConnId>,
    deadline: Nanos,
}

pub fn door_config(swarm: &SwarmConfig) -> Datacenters {
    let servers = (1..=3)
        .filter(|_| swarm.datacenter.is_some())
        .map(|id| format!("dc2={}", address(NodeId(id))));
    let mut datacenters = Datacenters::new(swarm.datacenter, &servers.collect::<Vec<_>>())
        .expect("the list is valid");
    datacenters.probe = Some(|call| STARTED_CALLS.with_borrow_mut(|calls| calls.push(call)));
    datacenters
}

impl World {
    pub fn with_datacenters(seed: u64) -> World {
        let mut rng = Rng::new(seed ^ 0xdc << 32);
        let [local, remote] = ["dc1", "dc2"].map(|name| SwarmConfig {
            datacenter: Some(name),
            has_consul_clients: true,
            has_large_requests: false,
            ..Callers::random_swarm(&mut rng)
        });
        let mut remote = World::from_swarm(seed, remote, rng.fork());
        remote.net.start(caller_id(GATEWAY));
        let mut world = World::from_swarm_with_callers(seed, local, rng);
        world.wan.remote = Some(remote.into());
        world
    }

    pub(super) fn step_remote_datacenter(&mut self) {
        let Some(remote) = &mut self.wan.remote else { return };
        remote.advance_to(self.now);
        for probe in STARTED_CALLS.take() {
            remote.continue_call(
                0,
                Call { probe, conn: None, deadline: Nanos::MAX },
                Event::Started,
            );
        }
        std::mem::take(&mut remote.wan.gateway_events)
            .iter()
            .for_each(|event| remote.on_gateway_event(event));
        let overdue_calls: Vec<_> =
            remote.wan.calls.extract_if(.., |_, call| call.deadline <= self.now).collect();
        for (token, call) in overdue_calls {
            let event = if call.conn.is_some() { Event::TimedOut } else { Event::Closed };
            remote.continue_call(token, call, event);
        }
    }

    pub(super) fn finish_remote_datacenter(&mut self) {
        let Some(mut remote) = self.wan.remote.take() else { return };
        if remote.phase != Phase::Finished {
            remote.run();
        }
        remote.failure.iter().for_each(|failure| self.fail(format!("{failure} (in dc2)")));
    }

    fn on_gateway_event(&mut self, event: &OwnedNetEvent) {
        let token_of = |conn| {
            self.wan.calls.iter().find(|(_, call)| call.conn == Some(conn)).map(|(token, _)| *token)
        };
        let (token, conn, event) = match *event {
            OwnedNetEvent::Dialled { token, conn } => (Some(token), Some(conn), Event::Connected),
            OwnedNetEvent::DialFailed { token, .. } => (Some(token), None, Event::Closed),
            OwnedNetEvent::Bytes { conn, ref bytes } => {
                (token_of(conn), Some(conn), Event::Received(bytes))
            }
            OwnedNetEvent::Closed { conn, .. } => (token_of(conn), None, Event::Closed),
            _ => return,
        };
        if let Some((token, call)) = token.and_then(|token| self.wan.calls.remove_entry(&token)) {
            self.continue_call(token, Call { conn, ..call }, event);
        }
    }

    fn continue_call(&mut self, mut token: u64, mut call: Call, event: Event<'_>) {
        let mut net = self.net.for_node(caller_id(GATEWAY));
        match call.probe.protocol.on_event(event) {
            Step::Send(bytes) => net.send(call.conn.expect("the call is connected"), bytes),
            Step::Receive => {}
            step => {
                call.conn.take().into_iter().for_each(|conn| net.close(conn));
                let Step::Connect(server) = step else { return };
                self.wan.dial_count += 1;
                token = self.wan.dial_count;
                net.dial(
                    token,
                    format!("{}:{}", server.host, server.port)
                        .parse()
                        .expect("the host is an address"),
                );
            }
        }
        self.wan.calls.insert(token, Call { deadline: self.now.plus(call.probe.timeout), ..call });
    }
}
