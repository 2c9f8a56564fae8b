//! Tests of connections with more watches than one turn can visit.

use quorate_api::door::RequestLimits;
use quorate_base::ConnId;
use quorate_kv::ops::{EventGroup, HistoryQuery, Op, Put, Query, Write};
use quorate_native::door::wire::{self, RequestKind, ResponseKind};

use crate::world::World;

const WATCH_COUNT: u64 = 10_001;

fn open_watches(world: &mut World) -> ConnId {
    let conn = world.connect_native(1);
    let watch = HistoryQuery { key: b"k".to_vec(), ..HistoryQuery::default() }.encode();
    let mut frames = Vec::new();
    for request in 0..WATCH_COUNT {
        wire::put_frame(&mut frames, RequestKind::Watch as u8, request, &watch);
    }
    world.send_bytes(conn, &frames);
    world.run_until_idle();

    let frames = world.take_frames(conn);
    let replies = frames.iter().filter(|(header, _)| header.kind == ResponseKind::Reply as u8);
    assert_eq!(replies.count() as u64, WATCH_COUNT);
    conn
}

fn put() -> Vec<u8> {
    Op::Put(Put { key: b"k".to_vec(), ..Put::default() }).encode()
}

/// Checks that each watch receives exactly this revision, and is up to date afterwards.
fn assert_all_receive(world: &mut World, conn: ConnId, revision: u64) {
    world.run_until_idle();
    let mut events = Vec::new();
    for (header, body) in world.take_frames(conn) {
        assert_eq!(header.kind, ResponseKind::Event as u8);
        events
            .extend(EventGroup::decode_all(&body).map(|group| (header.request_id, group.revision)));
    }
    events.sort_unstable();
    assert!(events.into_iter().eq((0..WATCH_COUNT).map(|request| (request, revision))));

    let mut frame = Vec::new();
    let kind = RequestKind::ReadLocal as u8;
    wire::put_flagged_frame(&mut frame, kind, wire::PROGRESS, WATCH_COUNT, &Query::Totals.encode());
    world.send_bytes(conn, &frame);
    world.run_until_idle();
    assert_eq!(world.take_frames(conn)[0].0.flags, wire::PROGRESS);
}

#[test]
fn a_change_reaches_all_watches() {
    let mut world = World::new(RequestLimits::default());
    let conn = open_watches(&mut world);
    let writer = world.connect_native(2);
    world.send_frame(writer, RequestKind::Write, 1, &put());
    assert_all_receive(&mut world, conn, 2);
}

#[test]
fn watches_read_a_command_with_too_many_matches_from_the_history() {
    const PUT_COUNT: u64 = 30;

    let mut world = World::new(RequestLimits::default());
    let conn = open_watches(&mut world);
    let writer = world.connect_native(2);
    let put = Op::Put(Put { key: b"k".to_vec(), ..Put::default() });
    let write = Write { ops: vec![put; PUT_COUNT as usize] };
    world.send_frame(writer, RequestKind::Write, 1, &write.encode());
    world.run_until_idle();

    let frames = world.take_frames(conn);
    let mut last_revisions = vec![1; WATCH_COUNT as usize];
    for (header, body) in &frames {
        for group in EventGroup::decode_all(body) {
            last_revisions[header.request_id as usize] += 1;
            assert_eq!(group.revision, last_revisions[header.request_id as usize]);
        }
    }
    assert!(last_revisions.iter().all(|revision| *revision == 1 + PUT_COUNT));
    assert!((frames.len() as u64) < 25 * WATCH_COUNT);
}

#[test]
fn connections_take_turns_at_reading_the_history() {
    let mut world = World::new(RequestLimits::default());
    let writer = world.connect_native(world.unused_slot());
    world.send_frame(writer, RequestKind::Write, 1, &put());
    world.add_light_client();

    let conns = Vec::from_iter((2..102).map(|slot| world.connect_native(slot)));
    let watch = HistoryQuery { key: b"k".to_vec(), revision: 2, ..HistoryQuery::default() };
    conns.iter().for_each(|conn| world.send_frame(*conn, RequestKind::Watch, 1, &watch.encode()));
    world.turn();
    assert!(world.edge.counters().reads_pending.read() <= 32);

    world.run_until_idle();
    for conn in conns {
        assert_eq!(world.take_frames(conn).last().unwrap().0.kind, ResponseKind::Event as u8);
    }
}

#[test]
fn a_late_result_for_a_reused_id_leaves_nothing_behind() {
    let mut world = World::new(RequestLimits::default());
    let conn = open_watches(&mut world);
    let watch_at = |revision| {
        HistoryQuery { key: b"k".to_vec(), revision, ..HistoryQuery::default() }.encode()
    };
    let id = WATCH_COUNT.to_le_bytes();

    let mut frames = Vec::new();
    wire::put_frame(&mut frames, RequestKind::Watch as u8, WATCH_COUNT, &watch_at(1_000));
    wire::put_frame(&mut frames, RequestKind::CancelWatch as u8, 0, &id);
    wire::put_frame(&mut frames, RequestKind::Watch as u8, WATCH_COUNT, &watch_at(0));
    world.exchange(conn, &frames);

    world.send_frame(conn, RequestKind::CancelWatch, 0, &id);
    world.run_until_idle();
    world.take_frames(conn);

    let writer = world.connect_native(2);
    world.send_frame(writer, RequestKind::Write, 1, &put());
    assert_all_receive(&mut world, conn, 2);
}

#[test]
fn all_watches_read_the_changes_of_a_snapshot() {
    let mut world = World::new(RequestLimits::default());
    let conn = open_watches(&mut world);
    world.install_snapshot(&put());
    assert_all_receive(&mut world, conn, 2);
}
