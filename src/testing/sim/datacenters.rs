//! Worlds with two Consul datacenters (`--datacenters`). Each cluster is a world with its own
//! faults, and the first one drives the second. Forwarded requests enter the second network through
//! a gateway machine.

use std::collections::BTreeMap;

use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos};
use quorate_consul::probe::{Event, Probe, Step};

use crate::host::outcalls;
use crate::net::{OwnedNetEvent, VirtualNet, caller_id};

/// The caller index of the gateway. No client of any world has it.
pub const GATEWAY: usize = 46;

/// Makes the first datacenter's calls in the network of the second. Each call has at most one
/// connection, and a deadline.
#[derive(Default)]
pub struct Gateway {
    /// The network events since the last step.
    events: Vec<OwnedNetEvent>,
    /// The running calls, by the token of their last dial.
    calls: BTreeMap<u64, Call>,
    dial_count: u64,
}

struct Call {
    probe: Probe,
    conn: Option<ConnId>,
    deadline: Nanos,
}

impl Gateway {
    /// Queues a network event until the next step.
    pub fn on_event(&mut self, event: OwnedNetEvent) {
        self.events.push(event);
    }

    /// Begins the new calls, continues those that have events, and times out the overdue ones.
    pub fn step(&mut self, net: &mut VirtualNet, now: Nanos) {
        for probe in outcalls::take_remote_calls() {
            let call = Call { probe, conn: None, deadline: Nanos::MAX };
            self.continue_call(net, now, 0, call, Event::Started);
        }

        for event in std::mem::take(&mut self.events) {
            self.handle_event(net, now, &event);
        }

        let overdue: Vec<_> = self.calls.extract_if(.., |_, call| call.deadline <= now).collect();
        for (token, call) in overdue {
            let event = if call.conn.is_some() { Event::TimedOut } else { Event::Closed };
            self.continue_call(net, now, token, call, event);
        }
    }

    fn handle_event(&mut self, net: &mut VirtualNet, now: Nanos, event: &OwnedNetEvent) {
        let token_of = |conn| {
            self.calls.iter().find(|(_, call)| call.conn == Some(conn)).map(|(token, _)| *token)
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

        if let Some((token, call)) = token.and_then(|token| self.calls.remove_entry(&token)) {
            self.continue_call(net, now, token, Call { conn, ..call }, event);
        }
    }

    fn continue_call(
        &mut self,
        net: &mut VirtualNet,
        now: Nanos,
        mut token: u64,
        mut call: Call,
        event: Event<'_>,
    ) {
        let mut net = net.for_node(caller_id(GATEWAY));
        match call.probe.protocol.on_event(event) {
            Step::Send(bytes) => net.send(call.conn.expect("the call is connected"), bytes),
            Step::Receive => {}
            step => {
                if let Some(conn) = call.conn.take() {
                    net.close(conn);
                }
                let Step::Connect(server) = step else { return };

                self.dial_count += 1;
                token = self.dial_count;
                let address = format!("{}:{}", server.host, server.port);
                net.dial(token, address.parse().expect("the host is an address"));
            }
        }

        self.calls.insert(token, Call { deadline: now.plus(call.probe.timeout), ..call });
    }
}
