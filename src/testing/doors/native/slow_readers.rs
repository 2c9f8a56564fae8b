//! Tests of clients that stop reading, temporarily or forever.

use quorate_api::door::RequestLimits;
use quorate_base::ConnId;
use quorate_kv::ops::{EventGroup, HistoryQuery, Op, Put, Query, Range};
use quorate_native::door::wire;
use quorate_native::door::wire::{RequestKind, ResponseKind};
use quorate_pipeline::account::{DEFAULT_LIMIT, MemoryAccount};

use crate::world::World;

fn send(world: &mut World, conn: ConnId, kind: RequestKind, request: u64, body: &[u8]) {
    world.send_frame(conn, kind, request, body);
    while world.turn() | world.apply() {}
}

/// Checks that a watcher that stops reading is not disconnected, and receives the remaining events
/// when it reads again.
#[test]
fn a_stalled_watcher_receives_the_remaining_events_when_it_reads_again() {
    const PUT_COUNT: u64 = 2_000;
    let mut world = World::new(RequestLimits::default());
    let stalled_conn = world.connect_native(1);
    let writer = world.connect_native(2);
    let all_keys = HistoryQuery { key: b"k".to_vec(), end: vec![0], ..HistoryQuery::default() };
    send(&mut world, stalled_conn, RequestKind::Watch, 1, &all_keys.encode());
    world.take_frames(stalled_conn);
    world.net.stalled.push(stalled_conn);
    for n in 0..PUT_COUNT {
        let put = Put { key: b"k".to_vec(), value: vec![n as u8; 1000], ..Put::default() };
        send(&mut world, writer, RequestKind::Write, n, &Op::Put(put).encode());
    }
    let unsent_bytes = world.edge.counters().unsent_bytes.read();
    assert!((100_000..250_000).contains(&unsent_bytes), "{unsent_bytes} bytes are buffered");
    world.net.stalled.clear();
    while world.turn() | world.apply() {}
    let mut revisions = Vec::new();
    for (header, body) in world.take_frames(stalled_conn) {
        assert_eq!((header.kind, header.request_id), (ResponseKind::Event as u8, 1));
        revisions.extend(EventGroup::decode_all(&body).map(|group| group.revision));
    }
    assert_eq!(revisions, (2..2 + PUT_COUNT).collect::<Vec<_>>());
}

/// Checks that only a few range reads of one client run at a time, so that thousands of unread
/// responses cannot block other clients.
#[test]
fn concurrent_lists_per_client_are_limited() {
    let mut world = World::new(RequestLimits::default());
    let conn = world.connect_native(1);
    let all_keys = Query::Range(Range { key: vec![0], end: vec![0], ..Range::default() }).encode();
    let mut frames = Vec::new();
    (0..100).for_each(|request| {
        wire::put_frame(&mut frames, RequestKind::ReadLocal as u8, request, &all_keys)
    });
    world.send_bytes(conn, &frames);
    world.turn();
    let pending_reads = world.edge.counters().reads_pending.read();
    assert!((1..=4).contains(&pending_reads), "{pending_reads} at once");
    while world.turn() | world.apply() {}
    assert_eq!(world.take_frames(conn).len(), 100);
}

#[test]
fn pipelined_reads_of_a_large_value_wait_for_their_client() {
    let mut world = World::new(MemoryAccount::new(DEFAULT_LIMIT, 1).edge_limits());
    let conn = world.connect_native(1);
    let put = Put { key: b"k".to_vec(), value: vec![0; 300_000], ..Put::default() };
    send(&mut world, conn, RequestKind::Write, 1, &Op::Put(put).encode());
    world.take_frames(conn);
    let get_query = Query::Range(Range { key: b"k".to_vec(), ..Range::default() }).encode();
    let mut frames = Vec::new();
    (0..100).for_each(|request| {
        wire::put_frame(&mut frames, RequestKind::ReadLocal as u8, request, &get_query)
    });
    world.net.stalled.push(conn);
    world.send_bytes(conn, &frames);
    world.run_until_idle();
    assert!(world.edge.counters().unsent_bytes.read() < 5 << 20);
    world.net.stalled.clear();
    world.run_until_idle();
    assert_eq!(world.take_frames(conn).len(), 100);
}
