//! Runs an edge without a real network. The caller acts as the network and holds the other end of each channel.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_base::ports::{CloseReason, Datagrams, Listener, Net, NetEvent, Turn};
use quorate_base::{ConnId, Nanos, Origin};
use quorate_doors::{Doors, RequestLimits};

use crate::channel::{Rx, Tx, channel};
use crate::edge::{ConnectionLimits, Edge, EdgeChannels};
use crate::message::{EdgeIn, EdgeOut, Reads};

/// Records the edge's network calls. Each slot is used once.
#[derive(Debug, Default)]
pub struct FakeNet {
    /// Sends that have not yet completed with a `Sent` event, keyed by slot.
    pub in_flight: BTreeMap<u32, Vec<u8>>,
    pub sends: usize,
    pub paused: BTreeMap<u32, bool>,
    pub closed: Vec<u32>,
}

impl Net for FakeNet {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(!buffer.is_empty());
        self.sends += 1;
        assert!(self.in_flight.insert(conn.slot, buffer).is_none(), "two sends at once");
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        self.paused.insert(conn.slot, paused);
    }

    fn close(&mut self, conn: ConnId) {
        self.closed.push(conn.slot);
    }

    fn dial(&mut self, _: u64, _: SocketAddr) {
        unreachable!("an edge never dials");
    }

    fn send_datagrams(&mut self, _: Listener, _: &Datagrams) {
        unreachable!("these tests have no datagram listener");
    }
}

pub struct EdgeHarness {
    pub edge: Edge,
    pub net: FakeNet,
    pub now: Nanos,
    /// The channels from the edge to order and to apply.
    pub order: Rx<EdgeIn>,
    pub apply: Rx<Reads>,
    /// The channels from order and apply to the edge.
    pub from_order: Tx<EdgeOut>,
    pub from_apply: Tx<EdgeOut>,
}

/// The id of the first connection in `slot`.
pub fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 1 }
}

impl EdgeHarness {
    /// Each outgoing channel of the edge holds `capacity` messages.
    pub fn new(
        origin: Origin,
        request_limits: RequestLimits,
        limits: ConnectionLimits,
        doors: Doors,
        capacity: usize,
    ) -> EdgeHarness {
        let (to_order, order) = channel(capacity);
        let (to_apply, apply) = channel(capacity);
        let (from_order, order_rx) = channel(256);
        let (from_apply, apply_rx) = channel(1024);
        let channels = EdgeChannels { to_order, to_apply, from_order: order_rx, from_apply: apply_rx };
        let edge = Edge::new(origin, request_limits, limits, doors, channels);
        EdgeHarness { edge, net: FakeNet::default(), now: Nanos(1), order, apply, from_order, from_apply }
    }

    pub fn connect(&mut self, conn: ConnId, listener: Listener) {
        let remote_addr = SocketAddr::from(([127, 0, 0, 1], 9));
        self.edge.on_net(
            self.now,
            NetEvent::Accepted { conn, listener, from: remote_addr, identity: None },
            &mut self.net,
        );
    }

    pub fn receive(&mut self, slot: u32, bytes: &[u8]) {
        self.edge.on_net(self.now, NetEvent::Bytes { conn: conn(slot), bytes }, &mut self.net);
    }

    /// Simulates a close by the client, or a broken connection.
    pub fn close(&mut self, slot: u32, reason: CloseReason) {
        self.net.in_flight.remove(&slot);
        self.edge.on_net(self.now, NetEvent::Closed { conn: conn(slot), reason }, &mut self.net);
    }

    pub fn turn(&mut self) -> Turn {
        self.edge.turn(self.now, &mut self.net)
    }

    /// Completes the in-flight send to one client, and returns its bytes.
    pub fn deliver(&mut self, slot: u32) -> Vec<u8> {
        let Some(bytes) = self.net.in_flight.remove(&slot) else { return Vec::new() };
        let sent = NetEvent::Sent { conn: conn(slot), buffer: Vec::new() };
        self.edge.on_net(self.now, sent, &mut self.net);
        bytes
    }

    /// Completes the in-flight sends to all clients.
    pub fn deliver_all(&mut self) -> Vec<(u32, Vec<u8>)> {
        let slots: Vec<u32> = self.net.in_flight.keys().copied().collect();
        slots.into_iter().map(|slot| (slot, self.deliver(slot))).collect()
    }
}
