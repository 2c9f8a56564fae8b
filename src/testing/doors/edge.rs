//! Tests the edge stage with a fake network. The tests hold the other end of each channel.

mod harness;
mod reads;

use std::sync::Arc;

use harness::{Harness, conn, put};
use quorate_api::door::{Doors, RequestLimits, WriteHeader};
use quorate_base::ports::NetEvent;
use quorate_base::{ConnId, Nanos};
use quorate_kv::Kv;
use quorate_kv::ops::{PlainPut, Query, Range};
use quorate_native::door as native;
use quorate_native::door::wire;
use quorate_native::door::wire::{RequestKind, ResponseKind};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeCommand, SortKey};
use quorate_pipeline::message::{EdgeIn, EdgeOut, Proposals, ReadResponses, Reads};
use quorate_tables::Command;
use quorate_zookeeper::door as zk;

use crate::net::native_frame;

fn get(key: &[u8]) -> Vec<u8> {
    Query::Range(Range { key: key.to_vec(), ..Range::default() }).encode()
}

fn payloads(proposals: &Proposals) -> Vec<Vec<u8>> {
    Command::decode_all(&proposals.commands).map(|command| command.payload.to_vec()).collect()
}

/// The proposed plain puts, in the encoding in which a client sends them.
fn proposed_puts(proposals: &Proposals) -> Vec<Vec<u8>> {
    let as_request = |payload: &Vec<u8>| PlainPut::parse(payload).unwrap().to_op().encode();
    payloads(proposals).iter().map(as_request).collect()
}

#[test]
fn each_loss_of_the_leader_is_counted_once() {
    let mut harness = Harness::with_clients(0);
    for serving in [false, true, true, false, false, true, false] {
        harness.from_order.send(EdgeOut::Serving(serving));
        harness.turn();
    }
    assert_eq!(harness.edge.counters().leader_losses.read(), 2);
}

#[test]
fn writes_and_replies_are_batched_per_turn() {
    let mut harness = Harness::with_clients(2);
    for n in 0..3 {
        harness.send_put(0, 10 + n, &[n as u8; 20]);
    }
    harness.send_put(1, 99, b"x");
    harness.turn();
    let proposals = harness.take_proposals().unwrap();
    assert_eq!((proposals.first_sequence, proposals.count, proposals.origin.edge_id()), (1, 4, 2));
    assert_eq!(proposed_puts(&proposals), [put(&[0; 20]), put(&[1; 20]), put(&[2; 20]), put(b"x")]);
    assert!(
        Command::decode_all(&proposals.commands).map(|command| command.envelope.sequence).eq(1..=4)
    );
    assert!(harness.take_proposals().is_none());

    harness.send_outcomes(&[(1, b"a"), (2, b"bb"), (3, b""), (4, b"d")]);
    assert_eq!(harness.net.send_count, 2, "one per connection");
    let reply = ResponseKind::Reply as u8;
    assert_eq!(
        harness.frames(0),
        [(reply, 10, b"a".to_vec()), (reply, 11, b"bb".to_vec()), (reply, 12, vec![])]
    );
    assert_eq!(harness.frames(1), [(reply, 99, b"d".to_vec())]);
}

#[test]
fn frames_split_at_any_byte_are_reassembled() {
    let puts: Vec<_> = (0..20).map(|n| put(&vec![n as u8; n * 37 % 90])).collect();
    let stream: Vec<u8> =
        (0..).zip(&puts).flat_map(|(n, put)| native_frame(RequestKind::Write, n, put)).collect();
    for chunk_size in [1, 2, 7, 15, 16, 17, 64, 333] {
        let mut harness = Harness::with_clients(1);
        stream.chunks(chunk_size).for_each(|chunk| harness.receive(0, chunk));
        harness.turn();
        assert_eq!(
            proposed_puts(&harness.take_proposals().unwrap()),
            puts,
            "in pieces of {chunk_size}"
        );
    }
}

#[test]
fn connection_pauses_without_permits_and_resumes() {
    let mut harness = Harness::with_limits(
        RequestLimits { writes: 2, ..RequestLimits::default() },
        ConnectionLimits::default(),
    );
    harness.connect_client(0);
    harness.connect_client(1);
    let burst: Vec<u8> =
        (0..5).flat_map(|n| native_frame(RequestKind::Write, n, &put(b"x"))).collect();
    harness.receive(0, &burst);
    harness.send_put(1, 77, b"y");
    harness.turn();
    let proposals = harness.take_proposals().unwrap();
    assert_eq!((proposals.count, harness.net.paused.get(&conn(0))), (2, Some(&true)));
    assert_eq!(harness.gauges(), (2, 2, proposals.commands.len() as u64, 0, 2));
    harness.turn();
    assert!(harness.take_proposals().is_none(), "nothing enters without a permit");
    // Two writes complete, which makes room for two more. Both places go to the connection that has
    // waited longest, which then queues behind the other connection.
    harness.send_outcomes(&[(1, b""), (2, b"")]);
    assert_eq!(proposed_puts(&harness.take_proposals().unwrap()), [put(b"x"), put(b"x")]);
    harness.send_outcomes(&[(3, b""), (4, b"")]);
    assert_eq!(proposed_puts(&harness.take_proposals().unwrap()), [put(b"y"), put(b"x")]);
    assert_eq!(harness.net.paused.get(&conn(0)), Some(&false), "all its input was consumed");
    assert_eq!(harness.edge.counters().throttled.read(), 3);
}

#[test]
fn outcomes_for_closed_connections_return_their_permits() {
    let mut harness = Harness::with_limits(
        RequestLimits { writes: 1, ..RequestLimits::default() },
        ConnectionLimits::default(),
    );
    harness.connect_client(0);
    harness.send_put(0, 1, b"x");
    harness.turn();
    harness.close(0);
    // A new connection that reuses the slot must not get the reply.
    harness.connect_to(ConnId { slot: 0, generation: 2 }, native::LISTENER);
    harness.send_outcomes(&[(1, b"reply")]);
    assert_eq!(harness.gauges(), (1, 0, 0, 0, 0));
    assert_eq!(harness.frames(0), []);
}

#[test]
fn a_write_without_an_outcome_has_an_unknown_result() {
    let mut harness = Harness::with_clients(1);
    (0..4).for_each(|n| harness.send_put(0, n, b"x"));
    harness.turn();
    harness.from_apply.send(EdgeOut::OutcomesUnknown { below_sequence: 2 });
    // The first message of outcomes skips sequence number 2. The second repeats the numbers 1 and 3
    // before it delivers 4.
    harness.send_outcomes(&[(3, b"c")]);
    harness.complete_sends();
    harness.send_outcomes(&[(1, b"late"), (3, b"late"), (4, b"d")]);
    let kinds: Vec<(u8, u64)> =
        harness.frames(0).into_iter().map(|(kind, request, _)| (kind, request)).collect();
    let reply = ResponseKind::Reply as u8;
    let error = ResponseKind::Error as u8;
    assert_eq!(kinds, [(error, 0), (error, 1), (reply, 2), (reply, 3)]);
    assert_eq!(harness.edge.counters().writes_unknown.read(), 2);
}

#[test]
fn only_linearizable_reads_pass_through_the_order_stage() {
    let mut harness = Harness::with_clients(1);
    harness.receive(0, &native_frame(RequestKind::ReadLocal, 1, &get(b"one")));
    harness.receive(0, &native_frame(RequestKind::Read, 2, &get(b"two")));
    harness.receive(0, &native_frame(RequestKind::ReadLocal, 3, &get(b"three")));
    harness.turn();
    let local_reads = harness.apply.try_recv().unwrap();
    assert_eq!((local_reads.edge_id, local_reads.items.len()), (2, 2));
    assert_eq!(local_reads.queries, [get(b"one"), get(b"three")].concat());
    let Some(EdgeIn::Reads { reads: linearizable_reads, .. }) = harness.order.try_recv() else {
        panic!("no reads for order")
    };
    assert_eq!(linearizable_reads.queries, get(b"two"));
    respond(&mut harness, &local_reads, 1);
    harness
        .from_order
        .send(EdgeOut::ReadsFailed(linearizable_reads.items.iter().map(|item| item.tag).collect()));
    harness.turn();
    let frames = harness.frames(0);
    assert_eq!(frames[0].0, ResponseKind::Error as u8);
    assert_eq!(
        frames[1..],
        [1, 3].map(|request_id| (ResponseKind::Reply as u8, request_id, vec![7]))
    );
    assert_eq!(harness.gauges(), (1, 0, 0, 0, 0));
}

#[test]
fn a_client_that_does_not_read_is_paused_and_then_disconnected() {
    let limits = ConnectionLimits { output_high_water_bytes: 100, ..ConnectionLimits::default() };
    let mut harness = Harness::with_limits(RequestLimits::default(), limits);
    harness.edge.set_account(MemoryAccount::new(2000, 1).into(), 0);
    harness.connect_client(0);
    let ping = native_frame(RequestKind::Ping, 1, b"");
    harness.receive(0, &ping.repeat(20));
    assert_eq!(harness.net.paused.get(&conn(0)), Some(&true), "320 bytes of replies wait");
    harness.turn();
    harness.complete_sends();
    harness.turn();
    assert_eq!(harness.net.paused.get(&conn(0)), Some(&false));
    assert_eq!(harness.frames(0).len(), 20);
    // Now the first send never completes, while responses keep arriving.
    harness.receive(0, &native_frame(RequestKind::Write, 5, &put(b"x")).repeat(30));
    harness.turn();
    for sequence in 1..=30 {
        harness.send_outcomes(&[(sequence, &[0; 64])]);
    }
    assert_eq!(harness.net.closed, [conn(0)]);
    assert_eq!(harness.edge.counters().disconnects_memory.read(), 1);
    assert_eq!(harness.gauges().0, 0);
}

/// If every completed send woke the edge, each reply would cost an extra turn.
#[test]
fn a_completed_send_wakes_the_edge_only_if_more_output_waits() {
    let mut harness = Harness::with_clients(1);
    harness.send_ping(0, 1);
    harness.turn();
    harness.complete_sends();
    assert!(!harness.edge.has_work());
    for request in [2, 3] {
        harness.send_ping(0, request);
        harness.turn();
    }
    assert!(!harness.edge.has_work());
    harness.complete_sends();
    assert!(harness.edge.has_work(), "the second reply waits behind the first");
}

#[test]
fn stalled_send_closes_the_connection() {
    let mut harness = Harness::with_clients(2);
    harness.send_ping(0, 1);
    let deadline = harness.turn().deadline;
    assert!(deadline < Nanos::MAX);
    harness.now = deadline.plus(ConnectionLimits::default().stall_timeout);
    harness.turn();
    assert_eq!(harness.net.closed, [conn(0)]);
    assert_eq!(harness.edge.counters().disconnects_stalled.read(), 1);
}

#[test]
fn a_client_without_a_hello_is_disconnected_after_five_seconds() {
    let mut harness = Harness::with_clients(0);
    harness.connect(0);
    harness.connect_client(1);
    let deadline = harness.turn().deadline;
    assert_eq!(deadline, Nanos(1).plus(Nanos::from_millis(5_000)));
    harness.now = deadline;
    harness.turn();
    assert_eq!(harness.net.closed, [conn(0)]);
    harness.receive(0, b"too late");
    assert_eq!(harness.gauges().0, 1);
}

#[test]
fn the_final_message_is_sent_before_the_close() {
    let mut harness = Harness::with_clients(1);
    harness.send_ping(0, 1);
    harness.turn(); // This starts the send of the pong, which stays in flight.
    harness.receive(0, &[0xff; 16]);
    harness.turn();
    assert!(harness.net.closed.is_empty(), "the error waits behind the pong");
    harness.complete_sends();
    harness.turn();
    assert_eq!(harness.net.closed, [conn(0)]);
    let frames = harness.frames(0);
    assert_eq!((frames[0].0, frames[1].0), (ResponseKind::Pong as u8, ResponseKind::Error as u8));
}

#[test]
fn full_channel_applies_backpressure() {
    let mut harness = Harness::with_clients(1);
    for n in 0..4 {
        harness.send_put(0, n, b"x");
        assert!(harness.turn().deadline > Nanos::from_millis(50));
    }
    harness.send_put(0, 4, b"y");
    assert!(harness.turn().deadline < Nanos::from_millis(1), "the edge retries soon");
    harness.send_put(0, 5, b"z");
    (0..4).for_each(|_| assert_eq!(harness.take_proposals().unwrap().count, 1));
    harness.turn();
    let proposals = harness.take_proposals().unwrap();
    assert_eq!(
        (proposals.first_sequence, proposed_puts(&proposals)),
        (5, vec![put(b"y"), put(b"z")])
    );
}

#[test]
fn connections_above_the_limit_are_rejected() {
    let mut harness = Harness::with_limits(
        RequestLimits::default(),
        ConnectionLimits { connections_max: 2, ..ConnectionLimits::default() },
    );
    (0..3).for_each(|slot| harness.connect(slot));
    assert_eq!(
        (harness.net.closed.clone(), harness.edge.counters().rejected.read()),
        (vec![conn(2)], 1)
    );
}

/// Checks that a connection that its door rejects while it is being accepted does not stay open.
#[test]
fn a_connection_that_the_door_refuses_is_closed() {
    let config = zk::Config { per_address_max: 1, ..zk::Config::default() };
    let door = zk::Zk::new(Harness::origin(), config.into(), zk::ServerStats::new(1).into());
    let mut harness =
        Harness::new(Doors::default().with(door), Default::default(), Default::default());
    for slot in 0..2 {
        harness.connect_to(conn(slot), zk::PLAIN_LISTENER);
    }
    harness.turn();
    assert_eq!(harness.net.closed, [conn(1)]);
}

#[test]
fn idle_connections_own_no_buffers() {
    let mut harness = Harness::with_clients(2000);
    harness.receive(7, &native_frame(RequestKind::Write, 1, &put(b"x"))[..9]);
    assert_eq!(harness.edge.allocated_buffer_count(), 1, "one has half a frame");
    harness.receive(7, &native_frame(RequestKind::Write, 1, &put(b"x"))[9..]);
    harness.turn();
    harness.send_outcomes(&[(1, b"")]);
    harness.complete_sends();
    assert_eq!(harness.edge.allocated_buffer_count(), 0);

    let session_sizes = [
        size_of::<native::Session>(),
        size_of::<zk::Session>(),
        size_of::<quorate_etcd::door::Session>(),
        size_of::<quorate_consul::door::Session>(),
        size_of::<quorate_consul::dns::Session>(),
    ];
    let size = Edge::CONNECTION_BYTES + session_sizes.into_iter().max().unwrap();
    assert!(size <= 512, "a connection takes {size} bytes");
}

/// Listing and disconnecting must work with more connections than one turn can scan.
#[test]
fn operators_see_the_most_expensive_clients() {
    let mut harness = Harness::with_clients(2_500);
    for request in 1..=3 {
        harness.send_put(1_700, request, b"x");
    }
    harness.send_put(2_400, 1, b"x");
    let admin_handle = harness.edge.admin_handle();
    let list_connections = |harness: &mut Harness| {
        harness.now = harness.now.plus(Nanos::from_millis(1_000));
        let request_id = admin_handle.request_list(SortKey::Requests);
        let mut turn_count = 0;
        loop {
            harness.turn();
            turn_count += 1;
            if let Some(list) = admin_handle.take_list(request_id) {
                return (turn_count, list);
            }
        }
    };
    let (turn_count, list) = list_connections(&mut harness);
    assert!(
        turn_count > 2 && list.count_by_door["native"] == 2_500 && list.rows.len() < 2_500,
        "{turn_count} {list:?}"
    );
    let top_rows: Vec<_> =
        list.rows[..3].iter().map(|row| (row.conn, row.request_rate, row.door)).collect();
    assert_eq!(top_rows[..2], [(conn(1_700), 3, "native"), (conn(2_400), 1, "native")]);
    assert_eq!(top_rows[2].1, 0);
    assert_eq!(
        list_connections(&mut harness).1.rows[0].request_rate,
        0,
        "no client has sent a request since"
    );

    admin_handle.send(EdgeCommand::Disconnect(conn(1_700)));
    let header =
        WriteHeader { realm: Kv::ID, kind: 1, feature: 0, principal: 0, session: 0, request: 0 };
    admin_handle.send(EdgeCommand::Write(header, b"payload".to_vec()));
    while harness.order.try_recv().is_some() {}
    harness.turn();
    assert_eq!(harness.net.closed, [conn(1_700)]);
    assert!(payloads(&harness.take_proposals().unwrap()).contains(&b"payload".to_vec()));
}

/// Sends one client `count` read responses of `bytes` bytes each, in a single message.
fn send_read_responses(harness: &mut Harness, slot: u32, count: usize, bytes: usize) {
    (0..count as u64)
        .for_each(|n| harness.receive(slot, &native_frame(RequestKind::ReadLocal, n, &get(b"k"))));
    harness.turn();
    // No view opens in this test, so the reads go to the apply stage after a short wait.
    harness.now = harness.now.plus(Nanos::from_millis(1));
    harness.turn();
    let reads = harness.apply.try_recv().unwrap();
    respond(harness, &reads, bytes);
}

/// Acts as the apply stage: answers each of `reads` with `bytes` bytes.
fn respond(harness: &mut Harness, reads: &Reads, bytes: usize) {
    let mut message = ReadResponses::default();
    for item in &reads.items {
        message.bytes.resize(message.bytes.len() + bytes, 7);
        message.items.push((item.tag, message.bytes.len() as u32));
    }
    harness.from_apply.send(EdgeOut::ReadResponses(message));
}

/// Creates a harness whose edge is the first of `edge_count` edges. The connections of all these
/// edges may use 12,000 bytes in total.
fn low_memory_harness(edge_count: usize) -> (Harness, Arc<MemoryAccount>) {
    let mut harness = Harness::with_clients(0);
    let account = Arc::new(MemoryAccount::new(16_000, edge_count));
    harness.edge.set_account(account.clone(), 0);
    (harness, account)
}

fn send_partial_request(harness: &mut Harness, slot: u32, bytes: usize) {
    harness.receive(slot, &native_frame(RequestKind::Write, 1, &vec![0; 20_000])[..bytes]);
    harness.turn();
}

#[test]
fn largest_connection_is_closed_when_memory_is_low() {
    let (mut harness, account) = low_memory_harness(1);
    (0..4).for_each(|slot| harness.connect_client(slot));
    for (slot, bytes) in [(0, 2_500), (1, 6_000), (2, 1_000), (3, 4_000)] {
        send_read_responses(&mut harness, slot, 1, bytes);
        harness.turn();
    }
    assert_eq!(harness.net.closed, [conn(1)]);
    harness.complete_sends();
    harness.turn();
    assert_eq!(harness.edge.counters().unsent_bytes.read(), 0);
    assert!(account.usage_by_category().all(|(_, bytes)| bytes == 0));
}

#[test]
fn a_cancelled_send_counts_as_client_memory_until_the_next_turn() {
    let (mut harness, account) = low_memory_harness(1);
    let used_bytes = || account.usage_by_category().map(|(_, bytes)| bytes).sum::<u64>();
    harness.connect_client(0);
    send_read_responses(&mut harness, 0, 1, 13_000);

    harness.turn();
    assert_eq!(harness.net.closed, [conn(0)]);
    assert!(used_bytes() >= 13_000, "the network layer still holds the buffer");

    harness.turn();
    assert_eq!(used_bytes(), 0);
}

#[test]
fn many_small_connections_of_one_address_do_not_displace_another_client() {
    let (mut harness, _) = low_memory_harness(1);
    let from = ([10, 0, 0, 1], 9).into();
    harness.on_net(NetEvent::Accepted {
        conn: conn(0),
        listener: native::LISTENER,
        from,
        identity: None,
    });
    send_partial_request(&mut harness, 0, 5_000);
    for slot in 1..20 {
        harness.connect_client(slot);
        send_partial_request(&mut harness, slot, 1_000);
    }
    assert!(
        harness.net.closed.len() >= 12 && !harness.net.closed.contains(&conn(0)),
        "{:?}",
        harness.net.closed
    );
}

#[test]
fn edge_exceeds_its_memory_share_only_until_another_needs_it() {
    let (mut harness, account) = low_memory_harness(2);
    harness.connect_client(0);
    send_partial_request(&mut harness, 0, 10_000);
    assert!(
        harness.turn().deadline < harness.now.plus(Nanos::from_millis(50))
            && harness.net.closed.is_empty()
    );
    account.publish(1, quorate_api::door::Usage { watches: 3_000, ..Default::default() }, 0, 0);
    harness.turn();
    assert_eq!(harness.net.closed, [conn(0)]);
}

#[test]
fn pending_reads_of_a_closed_connection_are_marked_abandoned() {
    let mut harness = Harness::with_clients(2);
    for slot in 0..2 {
        harness.receive(slot, &native_frame(RequestKind::ReadLocal, 1, &get(b"k")).repeat(20));
    }
    harness.close(0);
    harness.turn();
    let reads = harness.apply.try_recv().unwrap();
    let abandoned = harness.edge.abandoned_reads();
    let abandoned_flags =
        || reads.items.iter().map(|item| abandoned.contains(item.tag as u32)).collect::<Vec<_>>();
    assert_eq!(abandoned_flags(), [[true; 20], [false; 20]].concat());
    respond(&mut harness, &reads, 16);
    harness.turn();
    assert_eq!(abandoned_flags(), [false; 40]);
}

#[test]
fn output_per_turn_is_bounded() {
    let mut harness = Harness::with_clients(1);
    send_read_responses(&mut harness, 0, 100, 100_000);
    let mut turn_count = 0;
    let mut previous_unsent = 0;
    let counters = harness.edge.counters();
    while harness.turn().has_more_work {
        let unsent = counters.unsent_bytes.read();
        assert!(
            unsent - previous_unsent < 1_300_000,
            "{} bytes in one turn",
            unsent - previous_unsent
        );
        turn_count += 1;
        previous_unsent = unsent;
    }
    assert!(turn_count >= 8, "{turn_count} turns");
    while let Some(chunk) = harness.net.pending_sends.get(&conn(0)) {
        assert!(chunk.len() < 200_000, "a send of {} bytes", chunk.len());
        harness.complete_sends();
        harness.turn();
    }
    assert_eq!(harness.net.take_bytes(conn(0)).len(), 100 * (100_000 + wire::HEADER_BYTES));
}

#[test]
fn edges_and_forwarded_requests_share_one_memory_limit() {
    let account = Arc::new(MemoryAccount::new(64_000, 3));
    let total_bytes = || account.usage_by_category().map(|(_, bytes)| bytes).sum::<u64>();
    let mut edges = [0, 1, 2].map(|edge_index| {
        let mut harness = Harness::with_clients(0);
        harness.edge.set_account(account.clone(), edge_index);
        harness
    });
    for (edge_index, client_count) in [(0, 20), (1, 20), (2, 2)] {
        for slot in 0..client_count {
            edges[edge_index].connect_client(slot);
            send_partial_request(&mut edges[edge_index], slot, 4_000);
            edges.iter_mut().for_each(|harness| _ = harness.turn());
            assert!(total_bytes() <= 48_000, "{}", total_bytes());
        }
        assert!(total_bytes() >= 40_000, "busy edges use what the others leave");
    }
    let mut charge = account.forward_budget.charge();
    assert!(charge.grow_to(15_000));
    edges.iter_mut().for_each(|harness| _ = harness.turn());
    assert!(total_bytes() <= 48_000 && edges[2].net.closed.is_empty());
    drop(charge);
    for harness in &mut edges {
        (0..20).for_each(|slot| harness.close(slot));
        harness.turn();
    }
    assert_eq!(total_bytes(), 0);
}
