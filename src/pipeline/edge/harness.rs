//! Runs an edge without a real network. The caller acts as the network and holds the other end of each channel. Used by tests,
//! the session simulation and the fuzzers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::{CloseReason, Datagrams, Listener, Net, NetEvent, Turn};
use quorate_base::{ConnId, Nanos, Origin};
use quorate_doors::{Doors, RequestLimits};
use quorate_realms::machine::{ApplyResult, Machine};
use quorate_realms::{ApplyContext, Effects, reply};
use quorate_state::{Command, RealmId};

use crate::channel::{Rx, Tx, channel};
use crate::deferred_reads::DeferredReads;
use crate::edge::{ConnectionLimits, Edge, EdgeChannels};
use crate::message::{Changes, EdgeIn, EdgeOut, Outcomes, ReadResponses, Reads};

/// Records the edge's network calls. Each slot is used once.
#[derive(Debug, Default)]
pub struct FakeNet {
    /// Sends that have not yet completed with a `Sent` event, keyed by slot.
    pub in_flight: BTreeMap<u32, Vec<u8>>,
    pub sends: usize,
    pub paused: BTreeMap<u32, bool>,
    pub closed: Vec<u32>,
    /// Sent datagrams, as (listener, remote address, payload).
    pub datagrams: Vec<(Listener, SocketAddr, Vec<u8>)>,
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

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.datagrams.extend(datagrams.iter().map(|(to, bytes)| (listener, to.remote, bytes.to_vec())));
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
    deferred_reads: DeferredReads,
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
        let deferred_reads = DeferredReads::default();
        EdgeHarness {
            edge,
            net: FakeNet::default(),
            now: Nanos(1),
            order,
            apply,
            from_order,
            from_apply,
            deferred_reads,
        }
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

    /// Applies consecutive commands of one origin, starting at the sequence `first_sequence`. Returns the messages for the edge, in order.
    pub fn apply(
        &mut self,
        machine: &mut Machine,
        ctx: &ApplyContext,
        origin: Origin,
        first_sequence: u64,
        commands: &[u8],
    ) -> Vec<EdgeOut> {
        let (mut messages, mut changes) = (Vec::new(), Changes::default());
        let mut outcomes = Outcomes { index: ctx.index, ..Outcomes::default() };
        for (sequence, command) in (first_sequence..).zip(Command::decode_all(commands)) {
            let mut effects = Effects::new(true);
            let outcome = loop {
                match machine.apply(ctx, &command, true, &mut effects).expect("a command that it knows") {
                    ApplyResult::Pending => {}
                    outcome => break outcome,
                }
            };
            if !effects.changes.is_empty() {
                changes.bytes.extend_from_slice(&effects.changes);
                changes.items.push((command.envelope.realm, changes.bytes.len() as u32));
            }
            if origin != self.edge.origin() || outcome != ApplyResult::Done {
                continue;
            }
            outcomes.replies.extend_from_slice(&effects.reply);
            outcomes.items.push((sequence, outcomes.replies.len() as u32));
            self.deferred_reads.advance_to(sequence);
            while let Some(reads) = self.deferred_reads.take_ready() {
                let next = Outcomes { index: ctx.index, ..Outcomes::default() };
                let mut outcomes = std::mem::replace(&mut outcomes, next);
                outcomes.changes = Arc::new(std::mem::take(&mut changes));
                messages.push(EdgeOut::Outcomes(outcomes));
                messages.push(EdgeOut::ReadResponses(execute_reads(machine, &reads)));
            }
        }
        outcomes.changes = Arc::new(changes);
        messages.push(EdgeOut::Outcomes(outcomes));
        messages
    }

    /// Serves the pending local reads that do not wait for a write. Call this before `apply`, as the apply stage does.
    pub fn serve_local_reads(&mut self, machine: &Machine) -> bool {
        let mut has_served = false;
        while let Some(reads) = self.apply.try_recv() {
            has_served = true;
            let reads = self.deferred_reads.defer_blocked(reads);
            self.serve_reads(machine, &reads);
        }
        has_served
    }

    pub fn serve_reads(&mut self, machine: &Machine, reads: &Reads) {
        self.from_apply.send(EdgeOut::ReadResponses(execute_reads(machine, reads)));
    }
}

/// Executes reads as the apply stage does.
pub fn execute_reads(machine: &Machine, reads: &Reads) -> ReadResponses {
    let (mut responses, mut start) = (ReadResponses::default(), 0);
    for item in &reads.items {
        let query = &reads.queries[start..item.end as usize];
        start = item.end as usize;
        match machine.authorize_query(item.realm, item.user, query, &mut 0) {
            Ok(())
                if machine.try_forward_query(
                    item.realm,
                    item.user,
                    item.is_linearizable,
                    query,
                    &mut responses.bytes,
                ) => {}
            Ok(()) if let Some(view) = machine.kv_view(item.realm, query) => {
                responses.kv_views.push((item.tag, view));
            }
            Ok(()) if item.realm == RealmId::Catalog as u8 => responses.catalog = Some(machine.catalog_view(query)),
            Ok(()) => machine.read(item.realm, query, &mut responses.bytes),
            Err(error) => reply::write_status(&mut responses.bytes, error, machine.kv().revision()),
        }
        responses.items.push((item.tag, responses.bytes.len() as u32));
    }
    responses
}
