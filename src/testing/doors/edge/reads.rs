//! Tests of an edge with a real gate. The test takes the part of the apply stage.

use quorate_api::{ApplyContext, Effects, Machine, Realm};
use quorate_base::Index;
use quorate_base::meter::Meter;
use quorate_base::ports::NetEvent;
use quorate_kv::ops::{AuthOp, Found, Query, Range};
use quorate_kv::{Kv, ops};
use quorate_native::door::wire;
use quorate_native::door::wire::RequestKind;
use quorate_pipeline::edge::WAIT_MAX;
use quorate_pipeline::gate::Gate;
use quorate_pipeline::message::{EdgeIn, EdgeOut, ReadResponses, Reads};
use quorate_tables::{Command, Envelope};

use super::harness::{Harness, conn, put};
use crate::net::native_frame;

struct Node {
    harness: Harness,
    gate: Gate,
    applied: Index,
}

fn get_query() -> Vec<u8> {
    Query::Range(Range { key: b"k".to_vec(), ..Range::default() }).encode()
}

fn get_frame(kind: RequestKind) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put_flagged_frame(&mut out, kind as u8, wire::ARCHIVED, 1, &get_query());
    out
}

impl Node {
    /// A node with two clients, one key and an open view.
    fn new(value: &[u8]) -> Node {
        let mut node = Node {
            harness: Harness::with_clients(2),
            gate: Gate::new(Machine::new(&quorate_all_protocols::realms())),
            applied: Index(0),
        };
        node.apply(ops::WRITE, &put(value));
        assert!(node.get(0).is_empty());
        let reads = node.harness.apply.try_recv().expect("the first read goes to the apply stage");
        assert!(reads.wants_views);
        node.respond(&reads);
        node.open_view();
        assert_eq!(node.values(0), [value]);
        node
    }

    fn apply(&mut self, kind: u8, payload: &[u8]) {
        let command =
            Command { envelope: Envelope { realm: Kv::ID, kind, ..Envelope::default() }, payload };
        let _ = self
            .gate
            .apply(
                &ApplyContext::default(),
                &command,
                false,
                &mut Effects::default(),
                &Meter::unlimited(),
            )
            .unwrap();
        self.applied = self.applied.next();
    }

    fn open_view(&mut self) {
        self.harness.from_apply.send(EdgeOut::View(self.gate.open_view(0, self.applied).unwrap()));
    }

    fn respond(&mut self, reads: &Reads) {
        let mut responses = ReadResponses::default();
        for (item, query) in reads.iter() {
            self.gate.read(item.realm, query, &mut responses.bytes);
            responses.items.push((item.tag, responses.bytes.len() as u32));
        }
        self.harness.from_apply.send(EdgeOut::ReadResponses(responses));
    }

    /// Runs a turn, and returns the values that a client has received.
    fn values(&mut self, slot: u32) -> Vec<Vec<u8>> {
        self.harness.turn();
        let frames = self
            .harness
            .frames(slot)
            .into_iter()
            .filter(|frame| frame.0 == wire::ResponseKind::Found as u8);
        frames.map(|(.., body)| Found::open(&body).unwrap().kvs[0].value.to_vec()).collect()
    }

    fn get(&mut self, slot: u32) -> Vec<Vec<u8>> {
        self.harness.receive(slot, &get_frame(RequestKind::ReadLocal));
        self.values(slot)
    }

    fn forwarded_count(&mut self) -> usize {
        self.harness.apply.try_recv().map_or(0, |reads| reads.items.len())
    }
}

#[test]
fn a_read_waits_for_the_next_view() {
    let mut node = Node::new(b"old");
    assert_eq!(node.get(0), [b"old"]);
    node.apply(ops::WRITE, &put(b"new"));
    assert!(node.get(0).is_empty());
    node.open_view();
    assert_eq!(node.values(0), [b"new"]);
    assert_eq!(node.forwarded_count(), 0);
}

/// A ZooKeeper session sets its watch when it gets the result, and the next turn may deliver
/// changes.
#[test]
fn a_session_gets_its_result_before_any_later_change() {
    let mut node = Node::new(b"v");
    node.harness.receive(0, &native_frame(RequestKind::ReadLocal, 1, &get_query()));
    node.harness.turn();
    assert_eq!(node.harness.frames(0).len(), 1);
}

#[test]
fn reads_stop_waiting_if_no_view_opens() {
    let mut node = Node::new(b"v");
    node.gate.close_views();
    node.get(0);
    let deadline = node.harness.turn().deadline;
    assert_eq!((deadline, node.forwarded_count()), (node.harness.now.plus(WAIT_MAX), 0));
    node.harness.now = deadline;
    node.harness.turn();
    assert_eq!(node.forwarded_count(), 1);
    node.get(1);
    assert_eq!(node.forwarded_count(), 1, "the next read does not wait");
}

#[test]
fn a_write_waits_for_the_waiting_reads_of_its_connection() {
    for opens_view in [true, false] {
        let mut node = Node::new(b"v");
        node.gate.close_views();
        assert!(node.get(0).is_empty());
        node.harness.send_put(0, 2, b"later");
        let deadline = node.harness.turn().deadline;
        assert!(node.harness.order.is_empty());
        if opens_view {
            node.open_view()
        } else {
            node.harness.now = deadline
        }
        assert_eq!(
            (node.values(0).len(), node.forwarded_count()),
            if opens_view { (1, 0) } else { (0, 1) }
        );
        assert!(!node.harness.order.is_empty());
    }
}

#[test]
fn a_forwarded_read_delays_only_its_own_connection() {
    let mut node = Node::new(b"v");
    node.harness.receive(0, &native_frame(RequestKind::ReadLocal, 2, &Query::Totals.encode()));
    node.harness.turn();
    let reads = node.harness.apply.try_recv().unwrap();
    assert_eq!((node.get(0).len(), node.get(1).len()), (0, 1));
    node.respond(&reads);
    assert_eq!((node.values(0).len(), node.forwarded_count()), (1, 0));
}

#[test]
fn a_linearizable_read_needs_a_view_of_its_index() {
    let mut node = Node::new(b"old");
    node.harness.receive(0, &get_frame(RequestKind::Read));
    assert!(node.values(0).is_empty());
    let Some(EdgeIn::Reads { reads, .. }) = node.harness.order.try_recv() else {
        panic!("no reads")
    };
    node.harness.from_order.send(EdgeOut::ReadAt { index: node.applied.next(), reads });
    assert!(node.values(0).is_empty());
    node.apply(ops::WRITE, &put(b"new"));
    node.open_view();
    assert_eq!(node.values(0), [b"new"]);
}

#[test]
fn a_stalled_apply_stage_does_not_hold_back_keep_alives_or_writes() {
    let mut harness = Harness::with_clients(1);
    // Each keep-alive includes a linearizable read for the apply stage, whose channel has four
    // slots.
    for request_id in 0..10 {
        harness.receive(0, &native_frame(RequestKind::KeepAlive, request_id, &[1; 8]));
        harness.turn();
        let Some(EdgeIn::Reads { reads, .. }) = harness.order.try_recv() else {
            panic!("no keep-alive")
        };
        harness.from_order.send(EdgeOut::ReadAt { index: Index(1), reads });
    }
    harness.send_put(0, 10, b"v");
    harness.turn();
    assert!(harness.take_proposals().is_some());
    harness.receive(0, &get_frame(RequestKind::ReadLocal));
    harness.send_put(0, 11, b"v");
    harness.turn();
    assert!(harness.take_proposals().is_none(), "a write has overtaken a local read");
}

#[test]
fn a_view_has_the_current_permissions() {
    let mut node = Node::new(b"secret");
    let root = || b"root".to_vec();
    node.apply(ops::AUTH, &AuthOp::UserAdd { name: root(), hash: Vec::new() }.encode());
    node.apply(ops::AUTH, &AuthOp::UserGrant { name: root(), role: root() }.encode());
    node.apply(ops::AUTH, &AuthOp::Enable { secret: [1; 32] }.encode());
    node.open_view();
    assert_eq!((node.get(0).len(), node.forwarded_count()), (0, 1));
}

#[test]
fn a_large_value_is_sent_from_its_page() {
    let value = Vec::from_iter((0..20_000).map(|position| (position % 251) as u8));
    let mut node = Node::new(&value);
    node.harness.receive(0, &get_frame(RequestKind::ReadLocal).repeat(3));
    node.harness.turn();
    let keys = &node.gate.realm::<Kv>().tables()[0];
    let (_, page) = keys.get_resident(b"k", &Meter::unlimited()).unwrap();
    let page = page.as_ptr_range();
    // A write must not change the bytes of a send that is in flight.
    node.apply(ops::WRITE, &put(&vec![0; value.len()]));
    let output = &node.harness.net.last_vectored_send;
    let slices_in_page = output.slices_after(0).filter(|slice| page.contains(&slice.as_ptr()));
    assert!(slices_in_page.eq([&value; 3]));

    // A socket that accepts only a part of each send must get the same bytes.
    let mut bytes = Vec::<u8>::new();
    while let Some(slice) = output.slices_after(bytes.len()).next() {
        bytes.extend(slice.iter().take(777));
    }
    assert!(bytes == node.harness.net.pending_sends[&conn(0)]);
    assert!(node.values(0) == [&value[..]; 3]);
}

#[test]
fn small_reads_do_not_allocate() {
    let mut node = Node::new(&[7; 100]);
    let frames = get_frame(RequestKind::ReadLocal).repeat(10);
    let mut run_rounds = |count| {
        for _ in 0..count {
            node.harness.receive(0, &frames);
            node.harness.turn();
            let buffer = node.harness.net.pending_sends.remove(&conn(0));
            let buffer = buffer.expect("the edge has served the reads");
            node.harness.on_net(NetEvent::Sent { conn: conn(0), buffer });
        }
    };
    run_rounds(10);
    assert_eq!(allocation_counter::measure(|| run_rounds(1_000)).count_total, 0);
}
