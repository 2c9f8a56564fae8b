//! An edge without a real network: the caller plays the network and holds the far ends of the lanes. Used by tests, the
//! simulation of sessions and the fuzzers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, Ended, Listener, Net, NetEvent, Turn};
use quorate_base::{ConnId, Nanos, Origin};
use quorate_doors::{Bounds, Doors};
use quorate_realms::machine::{Applied, Machine};
use quorate_realms::{Effects, Stamp, reply};
use quorate_state::{Command, RealmId};

use crate::edge::{Edge, Lanes, Limits};
use crate::lane::{Rx, Tx, lane};
use crate::parcel::{Answers, Changes, EdgeIn, EdgeOut, Outcomes, Reads};
use crate::reads_after::ReadsAfter;

/// Records the edge's network calls. Each slot is used once.
#[derive(Debug, Default)]
pub struct Wire {
    /// Sends that have not been answered with `Sent`.
    pub under_way: BTreeMap<u32, Vec<u8>>,
    pub sends: usize,
    pub paused: BTreeMap<u32, bool>,
    pub closed: Vec<u32>,
    /// The listener, the remote address and the bytes of each.
    pub datagrams: Vec<(Listener, SocketAddr, Vec<u8>)>,
}

impl Net for Wire {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(!buffer.is_empty());
        self.sends += 1;
        assert!(self.under_way.insert(conn.slot, buffer).is_none(), "two sends at once");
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

    fn send_datagrams(&mut self, by: Listener, all: &Datagrams) {
        self.datagrams.extend(all.iter().map(|(to, bytes)| (by, to.remote, bytes.to_vec())));
    }
}

pub struct Rig {
    pub edge: Edge,
    pub net: Wire,
    pub now: Nanos,
    /// The lanes from the edge to order and to apply.
    pub order: Rx<EdgeIn>,
    pub apply: Rx<Reads>,
    /// The lanes from order and apply to the edge.
    pub from_order: Tx<EdgeOut>,
    pub from_apply: Tx<EdgeOut>,
    behind: ReadsAfter,
}

/// The first connection of a slot.
pub fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 1 }
}

impl Rig {
    /// Lanes from the edge hold `outward` parcels.
    pub fn new(origin: Origin, bounds: Bounds, limits: Limits, doors: Doors, outward: usize) -> Rig {
        let (to_order, order) = lane(outward);
        let (to_apply, apply) = lane(outward);
        let (from_order, order_in) = lane(256);
        let (from_apply, apply_in) = lane(1024);
        let lanes = Lanes { to_order, to_apply, from_order: order_in, from_apply: apply_in };
        let edge = Edge::new(origin, bounds, limits, doors, lanes);
        let behind = ReadsAfter::default();
        Rig { edge, net: Wire::default(), now: Nanos(1), order, apply, from_order, from_apply, behind }
    }

    pub fn connect(&mut self, conn: ConnId, at: Listener) {
        let from = SocketAddr::from(([127, 0, 0, 1], 9));
        self.edge.on_net(self.now, NetEvent::Accepted { conn, at, from, by: None }, &mut self.net);
    }

    pub fn bytes(&mut self, slot: u32, bytes: &[u8]) {
        self.edge.on_net(self.now, NetEvent::Bytes { conn: conn(slot), bytes }, &mut self.net);
    }

    /// The client closes the connection, or it breaks.
    pub fn end(&mut self, slot: u32, why: Ended) {
        self.net.under_way.remove(&slot);
        self.edge.on_net(self.now, NetEvent::Ended { conn: conn(slot), why }, &mut self.net);
    }

    pub fn turn(&mut self) -> Turn {
        self.edge.turn(self.now, &mut self.net)
    }

    /// The network finishes the send in flight to one client.
    pub fn deliver(&mut self, slot: u32) -> Vec<u8> {
        let Some(bytes) = self.net.under_way.remove(&slot) else { return Vec::new() };
        let sent = NetEvent::Sent { conn: conn(slot), buffer: Vec::new() };
        self.edge.on_net(self.now, sent, &mut self.net);
        bytes
    }

    /// The same for all clients.
    pub fn deliver_all(&mut self) -> Vec<(u32, Vec<u8>)> {
        let slots: Vec<u32> = self.net.under_way.keys().copied().collect();
        slots.into_iter().map(|slot| (slot, self.deliver(slot))).collect()
    }

    /// Applies consecutive commands of one origin, starting at the sequence `first`. Returns the messages for the edge, in order.
    pub fn apply(
        &mut self,
        machine: &mut Machine,
        stamp: &Stamp,
        origin: Origin,
        first: u64,
        commands: &[u8],
    ) -> Vec<EdgeOut> {
        let (mut told, mut changes) = (Vec::new(), Changes::default());
        let mut outcomes = Outcomes { index: stamp.index, ..Outcomes::default() };
        for (sequence, command) in (first..).zip(Command::all(commands)) {
            let mut effects = Effects::of(true);
            let done = loop {
                match machine.apply(stamp, &command, true, &mut effects).expect("a command that it knows") {
                    Applied::Again => {}
                    done => break done,
                }
            };
            if !effects.changes.is_empty() {
                changes.bytes.extend_from_slice(&effects.changes);
                changes.items.push((command.envelope.realm, changes.bytes.len() as u32));
            }
            if origin != self.edge.origin() || done != Applied::Done {
                continue;
            }
            outcomes.replies.extend_from_slice(&effects.reply);
            outcomes.items.push((sequence, outcomes.replies.len() as u32));
            self.behind.reach(sequence);
            while let Some(reads) = self.behind.take_ready() {
                let next = Outcomes { index: stamp.index, ..Outcomes::default() };
                let mut outcomes = std::mem::replace(&mut outcomes, next);
                outcomes.changes = Arc::new(std::mem::take(&mut changes));
                told.push(EdgeOut::Outcomes(outcomes));
                told.push(EdgeOut::Answers(read(machine, &reads)));
            }
        }
        outcomes.changes = Arc::new(changes);
        told.push(EdgeOut::Outcomes(outcomes));
        told
    }

    /// Answers the requested local reads that do not have to wait. Call it before `apply`, as the apply stage does.
    pub fn answer_local(&mut self, machine: &Machine) -> bool {
        let mut any = false;
        while let Some(reads) = self.apply.take() {
            any = true;
            let reads = self.behind.sift(reads);
            self.answer(machine, &reads);
        }
        any
    }

    pub fn answer(&mut self, machine: &Machine, reads: &Reads) {
        self.from_apply.send(EdgeOut::Answers(read(machine, reads)));
    }

    /// A snapshot replaced the state: it has this lane's commands up to `upto`, whose clients get no outcome.
    pub fn jump(&mut self, machine: &Machine, upto: u64) {
        self.from_apply.send(EdgeOut::Unknown { below: upto + 1 });
        self.catch_up(machine, upto);
    }

    /// Answers reads that waited for writes which are now applied.
    pub fn catch_up(&mut self, machine: &Machine, upto: u64) {
        self.behind.reach(upto);
        while let Some(reads) = self.behind.take_ready() {
            self.answer(machine, &reads);
        }
    }
}

/// Answers reads as the apply stage does.
pub fn read(machine: &Machine, reads: &Reads) -> Answers {
    let (mut answers, mut start) = (Answers::default(), 0);
    for item in &reads.items {
        let query = &reads.queries[start..item.end as usize];
        start = item.end as usize;
        match machine.may_ask(item.realm, item.user, query, &mut 0) {
            Ok(()) if machine.bounces(item.realm, item.user, item.is_linear, query, &mut answers.bytes) => {}
            Ok(()) if let Some(picture) = machine.picture(item.realm, query) => {
                answers.pictures.push((item.tag, picture));
            }
            Ok(()) if item.realm == RealmId::Catalog as u8 => answers.catalog = Some(machine.catalog(query)),
            Ok(()) => machine.read(item.realm, query, &mut answers.bytes),
            Err(refused) => reply::bare(&mut answers.bytes, refused, machine.kv().revision()),
        }
        answers.items.push((item.tag, answers.bytes.len() as u32));
    }
    answers
}
