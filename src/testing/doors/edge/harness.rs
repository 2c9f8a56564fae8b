//! Runs an edge without a real network. The caller acts as the network and holds the other end of
//! each channel.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_api::door::{Doors, RequestLimits};
use quorate_base::channel::{Rx, Tx, channel};
use quorate_base::ports::{CloseReason, Datagrams, Listener, Net, NetEvent, Turn};
use quorate_base::{BootCount, ConnId, Index, Nanos, NodeId, Origin, SendBuffer};
use quorate_kv::ops::{Op, Put};
use quorate_native::door as native;
use quorate_native::door::wire;
use quorate_native::door::wire::{Hello, ParseResult, RequestKind};
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeChannels};
use quorate_pipeline::message::{EdgeIn, EdgeOut, Outcomes, Proposals, Reads};

/// Records the edge's network calls. Connections are identified by their slot number alone.
#[derive(Debug, Default)]
pub struct FakeNet {
    /// Sends that have not yet completed with a `Sent` event, keyed by slot.
    pub in_flight: BTreeMap<u32, Vec<u8>>,
    /// The last output that has referred to a page.
    pub last_vectored_send: SendBuffer,
    pub send_count: usize,
    pub paused: BTreeMap<u32, bool>,
    pub closed: Vec<u32>,
}

impl Net for FakeNet {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(!buffer.is_empty());
        self.send_count += 1;
        assert!(self.in_flight.insert(conn.slot, buffer).is_none(), "two sends at once");
    }

    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        if buffer.is_contiguous() {
            return self.send(conn, buffer.owned);
        }
        // Act like a socket that accepts only a part of each send.
        let mut bytes = Vec::new();
        while let Some(slice) = buffer.slices_after(bytes.len()).next() {
            bytes.extend(slice.iter().take(777));
        }
        self.last_vectored_send = buffer;
        self.send(conn, bytes);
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

pub struct Harness {
    pub edge: Edge,
    pub net: FakeNet,
    /// The output that each client has received, and that the test has not read yet.
    pub received: BTreeMap<u32, Vec<u8>>,
    pub now: Nanos,
    /// The channels from the edge to the order and apply stages.
    pub order: Rx<EdgeIn>,
    pub apply: Rx<Reads>,
    /// The channels from the order and apply stages to the edge.
    pub from_order: Tx<EdgeOut>,
    pub from_apply: Tx<EdgeOut>,
}

/// The id of the first connection in `slot`.
pub fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 1 }
}

pub fn frame(kind: RequestKind, request: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put_frame(&mut out, kind as u8, request, body);
    out
}

/// Encodes a put of `value`.
pub fn put(value: &[u8]) -> Vec<u8> {
    Op::Put(Put { key: b"k".to_vec(), value: value.to_vec(), ..Put::default() }).encode()
}

impl Harness {
    pub fn with_limits(request_limits: RequestLimits, limits: ConnectionLimits) -> Harness {
        Harness::new(Doors::default().with(native::Native::default()), request_limits, limits)
    }

    pub fn origin() -> Origin {
        Origin::new(NodeId(1), 2, BootCount(7))
    }

    pub fn new(doors: Doors, request_limits: RequestLimits, limits: ConnectionLimits) -> Harness {
        let (to_order, order) = channel(4);
        let (to_apply, apply) = channel(4);
        let (from_order, order_rx) = channel(256);
        let (from_apply, apply_rx) = channel(1024);
        let channels =
            EdgeChannels { to_order, to_apply, from_order: order_rx, from_apply: apply_rx };

        let edge = Edge::new(
            Harness::origin(),
            request_limits,
            limits,
            doors,
            &quorate_all_protocols::realms(),
            channels,
        );
        let (net, received) = Default::default();
        Harness { edge, net, received, now: Nanos(1), order, apply, from_order, from_apply }
    }

    /// Creates an edge with the default limits, and connects clients to its first `count` slots.
    pub fn with_clients(count: u32) -> Harness {
        let mut harness =
            Harness::with_limits(RequestLimits::default(), ConnectionLimits::default());
        (0..count).for_each(|slot| harness.connect_client(slot));
        harness
    }

    pub fn on_net(&mut self, event: NetEvent<'_>) {
        self.edge.on_net(self.now, event, &mut self.net);
    }

    pub fn connect_to(&mut self, conn: ConnId, listener: Listener) {
        self.on_net(NetEvent::Accepted {
            conn,
            listener,
            from: ([127, 0, 0, 1], 9).into(),
            identity: None,
        });
    }

    pub fn connect(&mut self, slot: u32) {
        self.connect_to(conn(slot), native::LISTENER);
    }

    pub fn receive(&mut self, slot: u32, bytes: &[u8]) {
        self.on_net(NetEvent::Bytes { conn: conn(slot), bytes });
    }

    pub fn send_put(&mut self, slot: u32, request_id: u64, value: &[u8]) {
        self.receive(slot, &frame(RequestKind::Write, request_id, &put(value)));
    }

    pub fn send_ping(&mut self, slot: u32, request_id: u64) {
        self.receive(slot, &frame(RequestKind::Ping, request_id, b""));
    }

    /// Simulates a close by the client.
    pub fn close(&mut self, slot: u32) {
        self.net.in_flight.remove(&slot);
        self.on_net(NetEvent::Closed { conn: conn(slot), reason: CloseReason::Closed });
    }

    pub fn turn(&mut self) -> Turn {
        self.edge.turn(self.now, &mut self.net)
    }

    /// Connects a client and completes its handshake.
    pub fn connect_client(&mut self, slot: u32) {
        self.connect(slot);
        self.receive(slot, &frame(RequestKind::Hello, 0, &Hello::default().encode()));
        self.turn();
        self.complete_sends();
        self.received.clear();
        self.net.send_count = 0;
    }

    /// Completes all in-flight sends.
    pub fn complete_sends(&mut self) {
        for (slot, bytes) in std::mem::take(&mut self.net.in_flight) {
            self.on_net(NetEvent::Sent { conn: conn(slot), buffer: Vec::new() });
            self.received.entry(slot).or_default().extend_from_slice(&bytes);
        }
    }

    /// Completes all sends, and returns the client's unread frames as (kind, request id, body).
    pub fn frames(&mut self, slot: u32) -> Vec<(u8, u64, Vec<u8>)> {
        self.complete_sends();
        let bytes = self.received.remove(&slot).unwrap_or_default();
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while let Ok(ParseResult::Frame(header, body)) = wire::take_frame(&mut rest, u32::MAX) {
            frames.push((header.kind, header.request_id, body.to_vec()));
        }
        assert!(rest.is_empty());
        frames
    }

    /// Returns (connections, pending writes, pending write bytes, pending reads, throttled
    /// connections).
    pub fn gauges(&self) -> (u64, u64, u64, u64, u64) {
        let counters = self.edge.counters();
        let [writes, bytes, reads] =
            [&counters.writes_pending, &counters.write_bytes_pending, &counters.reads_pending];
        (
            counters.connections.read(),
            writes.read(),
            bytes.read(),
            reads.read(),
            counters.throttled_connections.read(),
        )
    }

    pub fn take_proposals(&mut self) -> Option<Proposals> {
        let EdgeIn::Proposals(proposals) = self.order.try_recv()? else {
            panic!("expected proposals")
        };
        Some(proposals)
    }

    /// Acts as the apply stage: sends the edge an outcome for each (sequence, reply), and runs a
    /// turn.
    pub fn send_outcomes(&mut self, items: &[(u64, &[u8])]) {
        let mut outcomes = Outcomes { index: Index(5), ..Outcomes::default() };
        for (sequence, reply) in items {
            outcomes.replies.extend_from_slice(reply);
            outcomes.items.push((*sequence, outcomes.replies.len() as u32));
        }
        self.from_apply.send(EdgeOut::Outcomes(outcomes));
        self.turn();
    }
}
