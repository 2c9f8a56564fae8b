//! Tests the edge stage with a fake network. The tests hold the other end of each channel.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use quorate_base::ports::CloseReason;
use quorate_base::{BootCount, Index, NodeId};
use quorate_doors::native::{
    self,
    wire::{self, Hello, ParseResult, RequestKind, ResponseKind},
};
use quorate_doors::{WriteHeader, zk};
use quorate_realms::kv::ops::{Op, Put, Query, Range};
use quorate_state::Command;

use super::harness::{EdgeHarness, conn as at};
use super::*;

/// The harness, and the output that clients have received but the test has not read.
struct Fixture {
    harness: EdgeHarness,
    received: BTreeMap<u32, Vec<u8>>,
}

impl Deref for Fixture {
    type Target = EdgeHarness;
    fn deref(&self) -> &EdgeHarness {
        &self.harness
    }
}

impl DerefMut for Fixture {
    fn deref_mut(&mut self) -> &mut EdgeHarness {
        &mut self.harness
    }
}

impl Fixture {
    fn new(request_limits: RequestLimits, limits: ConnectionLimits) -> Fixture {
        let origin = Origin::new(NodeId(1), 2, BootCount(7));
        let doors = Doors { native: Some(native::Native::default()), ..Doors::default() };
        Fixture { harness: EdgeHarness::new(origin, request_limits, limits, doors, 4), received: BTreeMap::new() }
    }

    fn connect(&mut self, slot: u32) {
        self.harness.connect(at(slot), native::LISTENER);
    }

    /// Connects a client and completes its handshake.
    fn connect_client(&mut self, slot: u32) {
        self.connect(slot);
        self.receive(slot, &frame(RequestKind::Hello, 0, &Hello::default().encode()));
        self.turn();
        self.deliver();
        self.received.clear();
        self.net.sends = 0;
    }

    /// Completes all in-flight sends.
    fn deliver(&mut self) {
        for (slot, bytes) in self.harness.deliver_all() {
            self.received.entry(slot).or_default().extend_from_slice(&bytes);
        }
    }

    fn frames(&mut self, slot: u32) -> Vec<(u8, u64, Vec<u8>)> {
        self.deliver();
        let bytes = self.received.remove(&slot).unwrap_or_default();
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while let Ok(ParseResult::Frame(header, body)) = wire::take_frame(&mut rest, u32::MAX) {
            frames.push((header.kind, header.request_id, body.to_vec()));
        }
        assert!(rest.is_empty());
        frames
    }

    /// Returns (connections, pending writes, pending write bytes, pending reads, connections waiting for a permit).
    fn gauges(&self) -> (u64, u64, u64, u64, u64) {
        let counters = self.edge.counters();
        let [writes, bytes, reads] = [&counters.writes_pending, &counters.write_bytes_pending, &counters.reads_pending];
        (counters.connections.read(), writes.read(), bytes.read(), reads.read(), counters.throttled_connections.read())
    }

    fn take_proposals(&mut self) -> Option<Proposals> {
        match self.order.try_recv() {
            Some(EdgeIn::Proposals(proposals)) => Some(proposals),
            None => None,
            other => panic!("expected an intake, got {other:?}"),
        }
    }

    /// Sends the edge an outcome for each (sequence, reply), as the apply stage would.
    fn send_outcomes(&mut self, items: &[(u64, &[u8])]) {
        let mut outcomes = Outcomes { index: Index(5), ..Outcomes::default() };
        for (sequence, reply) in items {
            outcomes.replies.extend_from_slice(reply);
            outcomes.items.push((*sequence, outcomes.replies.len() as u32));
        }
        self.from_apply.send(EdgeOut::Outcomes(outcomes));
    }
}

fn frame(kind: RequestKind, request: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put_frame(&mut out, kind as u8, request, body);
    out
}

/// Encodes a put of `value`.
fn put(value: &[u8]) -> Vec<u8> {
    Op::Put(Put { key: b"k".to_vec(), value: value.to_vec(), ..Put::default() }).encode()
}

fn get(key: &[u8]) -> Vec<u8> {
    Query::Range(Range { key: key.to_vec(), ..Range::default() }).encode()
}

fn payloads(proposals: &Proposals) -> Vec<Vec<u8>> {
    Command::decode_all(&proposals.commands).map(|command| command.payload.to_vec()).collect()
}

#[test]
fn each_loss_of_the_leader_is_counted_once() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    for serving in [false, true, true, false, false, true, false] {
        fixture.from_order.send(EdgeOut::Serving(serving));
        fixture.turn();
    }
    assert_eq!(fixture.edge.counters().leader_losses.read(), 2);
}

#[test]
fn writes_and_replies_are_batched_per_turn() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.connect_client(1);
    for n in 0..3 {
        fixture.receive(0, &frame(RequestKind::Write, 10 + n, &put(&[n as u8; 20])));
    }
    fixture.receive(1, &frame(RequestKind::Write, 99, &put(b"x")));
    fixture.turn();
    let proposals = fixture.take_proposals().unwrap();
    assert_eq!((proposals.first_sequence, proposals.count, proposals.origin.edge_id()), (1, 4, 2));
    assert_eq!(payloads(&proposals), [put(&[0; 20]), put(&[1; 20]), put(&[2; 20]), put(b"x")]);
    let sequences: Vec<u64> =
        Command::decode_all(&proposals.commands).map(|command| command.envelope.sequence).collect();
    assert_eq!(sequences, [1, 2, 3, 4]);
    assert!(fixture.take_proposals().is_none());

    fixture.send_outcomes(&[(1, b"a"), (2, b"bb"), (3, b""), (4, b"d")]);
    fixture.turn();
    assert_eq!(fixture.net.sends, 2, "one per connection");
    let reply = ResponseKind::Reply as u8;
    assert_eq!(fixture.frames(0), [(reply, 10, b"a".to_vec()), (reply, 11, b"bb".to_vec()), (reply, 12, vec![])]);
    assert_eq!(fixture.frames(1), [(reply, 99, b"d".to_vec())]);
}

#[test]
fn frames_split_at_any_byte_are_reassembled() {
    let mut stream = Vec::new();
    for n in 0..20u64 {
        stream.extend(frame(RequestKind::Write, n, &put(&vec![n as u8; (n * 37 % 90) as usize])));
    }
    for chunk_size in [1, 2, 7, 15, 16, 17, 64, 333] {
        let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
        fixture.connect_client(0);
        stream.chunks(chunk_size).for_each(|chunk| fixture.receive(0, chunk));
        fixture.turn();
        let actual = payloads(&fixture.take_proposals().unwrap());
        let expected: Vec<Vec<u8>> = (0..20u64).map(|n| put(&vec![n as u8; (n * 37 % 90) as usize])).collect();
        assert_eq!(actual, expected, "in pieces of {chunk_size}");
    }
}

#[test]
fn connection_pauses_without_permits_and_resumes() {
    let mut fixture =
        Fixture::new(RequestLimits { writes: 2, ..RequestLimits::default() }, ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.connect_client(1);
    let burst: Vec<u8> = (0..5).flat_map(|n| frame(RequestKind::Write, n, &put(b"x"))).collect();
    fixture.receive(0, &burst);
    fixture.receive(1, &frame(RequestKind::Write, 77, &put(b"y")));
    fixture.turn();
    let proposals = fixture.take_proposals().unwrap();
    assert_eq!((proposals.count, fixture.net.paused.get(&0)), (2, Some(&true)));
    assert_eq!(fixture.gauges(), (2, 2, proposals.commands.len() as u64, 0, 2));
    fixture.turn();
    assert!(fixture.take_proposals().is_none(), "nothing enters without a permit");
    // Two permits are released. Both go to the longest-waiting connection, which then queues behind the other.
    fixture.send_outcomes(&[(1, b""), (2, b"")]);
    fixture.turn();
    assert_eq!(payloads(&fixture.take_proposals().unwrap()), [put(b"x"), put(b"x")]);
    fixture.send_outcomes(&[(3, b""), (4, b"")]);
    fixture.turn();
    assert_eq!(payloads(&fixture.take_proposals().unwrap()), [put(b"y"), put(b"x")]);
    assert_eq!(fixture.net.paused.get(&0), Some(&false), "all of its input is taken");
    assert_eq!(fixture.edge.counters().throttled.read(), 3);
}

#[test]
fn outcomes_for_closed_connections_return_their_permits() {
    let mut fixture =
        Fixture::new(RequestLimits { writes: 1, ..RequestLimits::default() }, ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.receive(0, &frame(RequestKind::Write, 1, &put(b"x")));
    fixture.turn();
    fixture.close(0, CloseReason::Closed);
    // The slot's next owner must not get the reply.
    fixture.harness.connect(ConnId { slot: 0, generation: 2 }, native::LISTENER);
    fixture.send_outcomes(&[(1, b"reply")]);
    fixture.turn();
    assert_eq!(fixture.gauges(), (1, 0, 0, 0, 0));
    assert_eq!(fixture.frames(0), []);
}

#[test]
fn a_write_without_an_outcome_has_an_unknown_result() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    (0..4).for_each(|n| fixture.receive(0, &frame(RequestKind::Write, n, &put(b"x"))));
    fixture.turn();
    fixture.from_apply.send(EdgeOut::OutcomesUnknown { below_sequence: 2 });
    // The first message skips sequence 2. The second repeats 1 and 3 before it delivers 4.
    fixture.send_outcomes(&[(3, b"c")]);
    fixture.send_outcomes(&[(1, b"late"), (3, b"late"), (4, b"d")]);
    fixture.turn();
    let kinds: Vec<(u8, u64)> = fixture.frames(0).into_iter().map(|(kind, request, _)| (kind, request)).collect();
    let (reply, error) = (ResponseKind::Reply as u8, ResponseKind::Error as u8);
    assert_eq!(kinds, [(error, 0), (error, 1), (reply, 2), (reply, 3)]);
    assert_eq!(fixture.edge.counters().writes_unknown.read(), 2);
}

#[test]
fn local_reads_go_to_apply_and_linearizable_ones_to_order() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.receive(0, &frame(RequestKind::ReadLocal, 1, &get(b"one")));
    fixture.receive(0, &frame(RequestKind::Read, 2, &get(b"two")));
    fixture.receive(0, &frame(RequestKind::ReadLocal, 3, &get(b"three")));
    fixture.turn();
    let local = fixture.apply.try_recv().unwrap();
    assert_eq!(
        (local.edge_id, &local.queries[..], local.items.len()),
        (2, &[get(b"one"), get(b"three")].concat()[..], 2)
    );
    let Some(EdgeIn::Reads(linear)) = fixture.order.try_recv() else { panic!("no reads for order") };
    assert_eq!(linear.queries, get(b"two"));
    let mut responses = ReadResponses::default();
    for item in &local.items {
        responses.bytes.push(b'!');
        responses.items.push((item.tag, responses.bytes.len() as u32));
    }
    fixture.from_apply.send(EdgeOut::ReadResponses(responses));
    fixture.from_order.send(EdgeOut::ReadsFailed(linear.items.iter().map(|item| item.tag).collect()));
    fixture.turn();
    let frames = fixture.frames(0);
    assert_eq!(frames[0].0, ResponseKind::Error as u8);
    assert_eq!(
        &frames[1..],
        [(ResponseKind::Reply as u8, 1, b"!".to_vec()), (ResponseKind::Reply as u8, 3, b"!".to_vec())]
    );
    assert_eq!(fixture.gauges(), (1, 0, 0, 0, 0));
}

#[test]
fn a_client_that_does_not_read_is_paused_and_then_disconnected() {
    let limits = ConnectionLimits { output_high_water_bytes: 100, ..ConnectionLimits::default() };
    let mut fixture = Fixture::new(RequestLimits::default(), limits);
    fixture.edge.set_account(MemoryAccount::new(2000, 1).into(), 0);
    fixture.connect_client(0);
    let ping = frame(RequestKind::Ping, 1, b"");
    fixture.receive(0, &ping.repeat(20));
    assert_eq!(fixture.net.paused.get(&0), Some(&true), "320 bytes of replies wait");
    fixture.turn();
    fixture.deliver();
    fixture.turn();
    assert_eq!(fixture.net.paused.get(&0), Some(&false));
    assert_eq!(fixture.frames(0).len(), 20);
    // Now the first send never completes, while responses keep arriving.
    fixture.receive(0, &frame(RequestKind::Write, 5, &put(b"x")).repeat(30));
    fixture.turn();
    for sequence in 1..=30 {
        fixture.send_outcomes(&[(sequence, &[0; 64])]);
        fixture.turn();
    }
    assert_eq!(fixture.net.closed, [0]);
    assert_eq!(fixture.edge.counters().disconnects_memory.read(), 1);
    assert_eq!(fixture.gauges().0, 0);
}

/// If every completed send woke the edge, each reply would cost an extra turn.
#[test]
fn a_completed_send_wakes_the_edge_only_if_more_output_waits() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.receive(0, &frame(RequestKind::Ping, 1, b""));
    fixture.turn();
    fixture.deliver();
    assert!(!fixture.edge.has_work());
    for request in [2, 3] {
        fixture.receive(0, &frame(RequestKind::Ping, request, b""));
        fixture.turn();
    }
    assert!(!fixture.edge.has_work());
    fixture.deliver();
    assert!(fixture.edge.has_work(), "the second reply waits behind the first");
}

#[test]
fn stalled_send_closes_the_connection() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.connect_client(1);
    fixture.receive(0, &frame(RequestKind::Ping, 1, b""));
    let deadline = fixture.turn().deadline;
    assert!(deadline < Nanos::MAX);
    fixture.now = deadline.plus(ConnectionLimits::default().stall_timeout);
    fixture.turn();
    assert_eq!(fixture.net.closed, [0]);
    assert_eq!(fixture.edge.counters().disconnects_stalled.read(), 1);
}

#[test]
fn a_client_without_a_hello_is_disconnected_after_five_seconds() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect(0);
    fixture.connect_client(1);
    let deadline = fixture.turn().deadline;
    assert_eq!(deadline, Nanos(1).plus(Nanos::from_millis(5_000)));
    fixture.now = deadline;
    fixture.turn();
    assert_eq!(fixture.net.closed, [0]);
    fixture.receive(0, b"too late");
    assert_eq!(fixture.gauges().0, 1);
}

#[test]
fn the_final_message_is_sent_before_the_close() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    fixture.receive(0, &frame(RequestKind::Ping, 1, b""));
    fixture.turn(); // The pong is being sent.
    fixture.receive(0, &[0xff; 16]);
    fixture.turn();
    assert!(fixture.net.closed.is_empty(), "the error waits behind the pong");
    fixture.deliver();
    fixture.turn();
    assert_eq!(fixture.net.closed, [0]);
    let frames = fixture.frames(0);
    assert_eq!((frames[0].0, frames[1].0), (ResponseKind::Pong as u8, ResponseKind::Error as u8));
}

#[test]
fn full_channel_applies_backpressure() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    for n in 0..4 {
        fixture.receive(0, &frame(RequestKind::Write, n, &put(b"x")));
        assert!(fixture.turn().deadline > Nanos::from_millis(1_000));
    }
    fixture.receive(0, &frame(RequestKind::Write, 4, &put(b"y")));
    assert!(fixture.turn().deadline < Nanos::from_millis(1), "it looks again soon");
    fixture.receive(0, &frame(RequestKind::Write, 5, &put(b"z")));
    (0..4).for_each(|_| assert_eq!(fixture.take_proposals().unwrap().count, 1));
    fixture.turn();
    let proposals = fixture.take_proposals().unwrap();
    assert_eq!((proposals.first_sequence, payloads(&proposals)), (5, vec![put(b"y"), put(b"z")]));
}

#[test]
fn connections_above_the_limit_are_rejected() {
    let mut fixture =
        Fixture::new(RequestLimits::default(), ConnectionLimits { connections_max: 2, ..ConnectionLimits::default() });
    (0..3).for_each(|slot| fixture.connect(slot));
    assert_eq!((fixture.net.closed.clone(), fixture.edge.counters().rejected.read()), (vec![2], 1));
}

/// Regression: a connection that the door rejected during accept stayed open forever without being served.
#[test]
fn a_connection_that_the_door_refuses_is_closed() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    let origin = Origin::new(NodeId(1), 2, BootCount(7));
    let config = zk::Config { per_address_max: 1, ..zk::Config::default() };
    fixture.edge.doors.zk = Some(zk::Zk::new(origin, config.into(), zk::ServerStats::new(1).into()));
    for slot in 0..2 {
        fixture.harness.connect(at(slot), zk::PLAIN_LISTENER);
    }
    fixture.turn();
    assert_eq!(fixture.net.closed, [1]);
}

#[test]
fn idle_connections_own_no_buffers() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    (0..2000).for_each(|slot| fixture.connect_client(slot));
    fixture.receive(7, &frame(RequestKind::Write, 1, &put(b"x"))[..9]);
    assert_eq!(fixture.edge.connections.allocated_buffer_count(), 1, "one has half a frame");
    fixture.receive(7, &frame(RequestKind::Write, 1, &put(b"x"))[9..]);
    fixture.turn();
    fixture.send_outcomes(&[(1, b"")]);
    fixture.turn();
    fixture.deliver();
    assert_eq!(fixture.edge.connections.allocated_buffer_count(), 0);
    let size = connections::Connections::connection_bytes();
    assert!(size <= 392, "a connection takes {size} bytes");
}

/// Listing and disconnecting must work with more connections than one turn can scan.
#[test]
fn operators_see_the_most_expensive_clients() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    (0..2_500).for_each(|slot| fixture.connect_client(slot));
    for request in 1..=3 {
        fixture.receive(1_700, &frame(RequestKind::Write, request, &put(b"x")));
    }
    fixture.receive(2_400, &frame(RequestKind::Write, 1, &put(b"x")));
    let admin_handle = fixture.edge.admin_handle();
    let list_connections = |fixture: &mut Fixture| {
        fixture.now = fixture.now.plus(Nanos::from_millis(1_000));
        let request_id = admin_handle.request_list(SortKey::Requests);
        let mut turns = 0;
        loop {
            fixture.turn();
            turns += 1;
            if let Some(list) = admin_handle.take_list(request_id) {
                return (turns, list);
            }
        }
    };
    let (turns, list) = list_connections(&mut fixture);
    assert!(turns > 2 && list.count_by_door["native"] == 2_500 && list.rows.len() < 2_500, "{turns} {list:?}");
    let top_rows: Vec<_> = list.rows[..3].iter().map(|row| (row.conn, row.request_rate, row.door)).collect();
    assert_eq!(top_rows[..2], [(at(1_700), 3, "native"), (at(2_400), 1, "native")]);
    assert_eq!(
        (top_rows[2].1, list_connections(&mut fixture).1.rows[0].request_rate),
        (0, 0),
        "they have sent no request since"
    );

    admin_handle.send(EdgeCommand::Disconnect(at(1_700)));
    let revoke = WriteHeader { realm: RealmId::Kv, kind: 1, feature: 0, principal: 0, session: 0, request: 0 };
    admin_handle.send(EdgeCommand::Write(revoke, b"payload".to_vec()));
    while fixture.order.try_recv().is_some() {}
    fixture.turn();
    assert_eq!(fixture.net.closed, [1_700]);
    let Some(EdgeIn::Proposals(proposals)) = fixture.order.try_recv() else { panic!("no command") };
    assert!(Command::decode_all(&proposals.commands).any(|command| command.payload == b"payload"));
}

/// Sends one client `count` read responses of `bytes` bytes each, in a single message.
fn send_read_responses(fixture: &mut Fixture, slot: u32, count: usize, bytes: usize) {
    (0..count as u64).for_each(|n| fixture.receive(slot, &frame(RequestKind::ReadLocal, n, &get(b"k"))));
    fixture.turn();
    let reads = fixture.apply.try_recv().unwrap();
    respond(fixture, &reads, bytes);
}

/// Acts as the apply stage: answers each of `reads` with `bytes` bytes.
fn respond(fixture: &mut Fixture, reads: &crate::message::Reads, bytes: usize) {
    let mut message = ReadResponses::default();
    for item in &reads.items {
        message.bytes.resize(message.bytes.len() + bytes, 7);
        message.items.push((item.tag, message.bytes.len() as u32));
    }
    fixture.from_apply.send(EdgeOut::ReadResponses(message));
}

/// Creates a fixture as edge 0 of an account that allows connections 12,000 bytes.
fn low_memory_fixture(edge_count: usize) -> (Fixture, Arc<MemoryAccount>) {
    let (mut fixture, account) = (
        Fixture::new(RequestLimits::default(), ConnectionLimits::default()),
        Arc::new(MemoryAccount::new(16_000, edge_count)),
    );
    fixture.edge.set_account(account.clone(), 0);
    (fixture, account)
}

fn send_partial_request(fixture: &mut Fixture, slot: u32, bytes: usize) {
    fixture.receive(slot, &frame(RequestKind::Write, 1, &vec![0; 20_000])[..bytes]);
    fixture.turn();
}

#[test]
fn largest_connection_is_closed_when_memory_is_low() {
    let (mut fixture, account) = low_memory_fixture(1);
    (0..4).for_each(|slot| fixture.connect_client(slot));
    for (slot, bytes) in [(0, 2_500), (1, 6_000), (2, 1_000), (3, 4_000)] {
        send_read_responses(&mut fixture, slot, 1, bytes);
        fixture.turn();
    }
    assert_eq!(fixture.net.closed, [1]);
    fixture.deliver();
    fixture.turn();
    assert_eq!(fixture.edge.counters().unsent_bytes.read(), 0);
    assert!(account.usage_by_category().all(|(_, bytes)| bytes == 0));
}

#[test]
fn many_small_connections_of_one_address_do_not_displace_another_client() {
    let (mut fixture, _) = low_memory_fixture(1);
    let (listener, remote_addr) = (quorate_doors::native::LISTENER, ([10, 0, 0, 1], 9).into());
    fixture.harness.edge.on_net(
        Nanos(1),
        NetEvent::Accepted { conn: harness::conn(0), listener, from: remote_addr, identity: None },
        &mut fixture.harness.net,
    );
    send_partial_request(&mut fixture, 0, 5_000);
    for slot in 1..20 {
        fixture.connect_client(slot);
        send_partial_request(&mut fixture, slot, 1_000);
    }
    assert!(fixture.net.closed.len() >= 12 && !fixture.net.closed.contains(&0), "{:?}", fixture.net.closed);
}

#[test]
fn edge_exceeds_its_memory_share_only_until_another_needs_it() {
    let (mut fixture, account) = low_memory_fixture(2);
    fixture.connect_client(0);
    send_partial_request(&mut fixture, 0, 10_000);
    assert!(fixture.turn().deadline < fixture.now.plus(Nanos::from_millis(50)) && fixture.net.closed.is_empty());
    account.publish(1, quorate_doors::Usage { watches: 3_000, ..Default::default() }, 0, 0);
    fixture.turn();
    assert_eq!(fixture.net.closed, [0]);
}

#[test]
fn pending_reads_of_a_closed_connection_are_marked_abandoned() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    (0..2).for_each(|slot| fixture.connect_client(slot));
    for slot in 0..2 {
        fixture.receive(slot, &frame(RequestKind::ReadLocal, 1, &get(b"k")).repeat(20));
    }
    fixture.harness.close(0, quorate_base::ports::CloseReason::Closed);
    fixture.turn();
    let (reads, abandoned) = (fixture.apply.try_recv().unwrap(), fixture.edge.abandoned_reads());
    let abandoned_flags = || reads.items.iter().map(|item| abandoned.contains(item.tag as u32)).collect::<Vec<_>>();
    assert_eq!(abandoned_flags(), [[true; 20], [false; 20]].concat());
    respond(&mut fixture, &reads, 16);
    fixture.turn();
    assert_eq!(abandoned_flags(), [false; 40]);
}

#[test]
fn output_per_turn_is_bounded() {
    let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
    fixture.connect_client(0);
    send_read_responses(&mut fixture, 0, 100, 100_000);
    let (mut turns, mut previous_unsent) = (0, 0);
    let counters = fixture.edge.counters();
    while fixture.turn().has_more_work {
        let unsent = counters.unsent_bytes.read();
        assert!(unsent - previous_unsent < 1_300_000, "{} bytes in one turn", unsent - previous_unsent);
        (turns, previous_unsent) = (turns + 1, unsent);
    }
    assert!(turns >= 8, "{turns} turns");
    let mut bytes = 0;
    while let Some(chunk) = fixture.net.in_flight.get(&0) {
        assert!(chunk.len() < 200_000, "a send of {} bytes", chunk.len());
        bytes += fixture.harness.deliver(0).len();
        fixture.turn();
    }
    assert_eq!(bytes, 100 * (100_000 + wire::HEADER_BYTES));
}

#[test]
fn several_edges_and_the_budgets_share_one_limit() {
    let account = Arc::new(MemoryAccount::new(64_000, 3));
    let total = || account.usage_by_category().map(|(_, bytes)| bytes).sum::<u64>();
    let mut edges = [0, 1, 2].map(|edge_index| {
        let mut fixture = Fixture::new(RequestLimits::default(), ConnectionLimits::default());
        fixture.edge.set_account(account.clone(), edge_index);
        fixture
    });
    for (edge_index, clients) in [(0, 20), (1, 20), (2, 2)] {
        for slot in 0..clients {
            edges[edge_index].connect_client(slot);
            send_partial_request(&mut edges[edge_index], slot, 4_000);
            edges.iter_mut().for_each(|fixture| _ = fixture.turn());
            assert!(total() <= 48_000, "{}", total());
        }
        assert!(total() >= 40_000, "busy edges use what the others leave");
    }
    let mut charge = account.forward_budget.charge();
    assert!(charge.grow_to(15_000));
    edges.iter_mut().for_each(|fixture| _ = fixture.turn());
    assert!(total() <= 48_000 && edges[2].net.closed.is_empty());
    drop(charge);
    for fixture in &mut edges {
        (0..20).for_each(|slot| fixture.harness.close(slot, CloseReason::Closed));
        fixture.turn();
    }
    assert_eq!(total(), 0);
}
