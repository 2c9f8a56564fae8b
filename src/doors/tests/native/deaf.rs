//! Watchers that do not read, for a while or forever.

use quorate_base::ConnId;
use quorate_doors::Bounds;
use quorate_doors::native::wire::{self, Ask, Hello, Say};
use quorate_pipeline::account::{Account, DEFAULT_LIMIT};
use quorate_realms::kv::ops::{Group, History, Op, Put, Query, Range};

use crate::world::World;

fn client(world: &mut World, slot: u32) -> ConnId {
    let conn = world.connect(slot);
    say(world, conn, Ask::Hello, 0, &Hello::default().encode());
    conn
}

fn say(world: &mut World, conn: ConnId, ask: Ask, request: u64, body: &[u8]) {
    let mut frame = Vec::new();
    wire::put_frame(&mut frame, ask as u8, request, body);
    world.bytes(conn, &frame);
    while world.turn() | world.apply() {}
}

/// Regression: the server buffered four megabytes for such a watcher and then disconnected it.
#[test]
fn a_stalled_watcher_receives_the_remaining_events_when_it_reads_again() {
    const PUTS: u64 = 2_000;
    let mut world = World::new(Bounds::default());
    let (deaf, other) = (client(&mut world, 1), client(&mut world, 2));
    let all = History { key: b"k".to_vec(), end: vec![0], ..History::default() };
    say(&mut world, deaf, Ask::Watch, 1, &all.encode());
    world.frames(deaf);
    world.net.stuck.push(deaf);
    for n in 0..PUTS {
        let put = Put { key: b"k".to_vec(), value: vec![n as u8; 1000], ..Put::default() };
        say(&mut world, other, Ask::Write, n, &Op::Put(put).encode());
    }
    let unsent = world.edge.counters().unsent_bytes.read();
    assert!((100_000..250_000).contains(&unsent), "{unsent} bytes are kept for it");
    world.net.stuck.clear();
    while world.turn() | world.apply() {}
    let mut revisions = Vec::new();
    for (head, body) in world.frames(deaf) {
        assert_eq!((head.kind, head.request), (Say::Event as u8, 1));
        revisions.extend(Group::all(&body).map(|group| group.revision));
    }
    assert_eq!(revisions, (2..2 + PUTS).collect::<Vec<_>>());
}

/// Regression: a client that requested thousands of lists without reading them blocked other clients for seconds.
#[test]
fn concurrent_lists_per_client_are_limited() {
    let mut world = World::new(Bounds::default());
    let conn = client(&mut world, 1);
    world.frames(conn);
    let all = Query::Range(Range { key: vec![0], end: vec![0], ..Range::default() }).encode();
    let mut frames = Vec::new();
    (0..100).for_each(|request| wire::put_frame(&mut frames, Ask::ReadLocal as u8, request, &all));
    world.bytes(conn, &frames);
    world.turn();
    let asked = world.edge.counters().reads_pending.read();
    assert!((1..=4).contains(&asked), "{asked} at once");
    while world.turn() | world.apply() {}
    assert_eq!(world.frames(conn).len(), 100);
}

#[test]
fn pipelined_reads_of_a_large_value_wait_for_their_client() {
    let mut world = World::new(Account::new(DEFAULT_LIMIT, 1).bounds());
    let conn = client(&mut world, 1);
    let put = Put { key: b"k".to_vec(), value: vec![0; 300_000], ..Put::default() };
    say(&mut world, conn, Ask::Write, 1, &Op::Put(put).encode());
    world.frames(conn);
    let (get, mut frames) =
        (Query::Range(Range { key: b"k".to_vec(), ..Range::default() }).encode(), Vec::new());
    (0..100).for_each(|request| wire::put_frame(&mut frames, Ask::ReadLocal as u8, request, &get));
    world.net.stuck.push(conn);
    world.bytes(conn, &frames);
    world.settle();
    assert!(world.edge.counters().unsent_bytes.read() < 5 << 20);
    world.net.stuck.clear();
    world.settle();
    assert_eq!(world.frames(conn).len(), 100);
}
