//! Tests of the limits on exactly-once sessions.

use quorate_api::core::{RESULT_MAX, TTL_MS_MAX};
use quorate_api::door::RequestLimits;
use quorate_base::ConnId;
use quorate_frames::OpenSession;
use quorate_kv::ops::{Op, Put, flag};
use quorate_native::door::wire;
use quorate_native::door::wire::{RequestKind, ResponseKind};

use crate::world::{SESSIONS_MAX, World};

/// Opens `count` sessions with a TTL of one day. The connection is attached only to the newest one.
fn open_sessions(world: &mut World, conn: ConnId, count: u32) {
    let request = OpenSession { window: 1, ttl_ms: TTL_MS_MAX }.encode();
    let mut out = Vec::new();
    (1..=count).for_each(|n| {
        wire::put_frame(&mut out, RequestKind::OpenSession as u8, n.into(), &request)
    });
    world.send_bytes(conn, &out);
}

/// Counts the logged commands that close a session.
fn closed_session_count(world: &World) -> usize {
    world.logged_commands.iter().filter(|line| line.contains("realm 0 kind 5")).count()
}

/// Checks that one client cannot occupy all of a cluster's sessions: at its limit, a new session
/// evicts its least recently used one.
#[test]
fn a_new_session_evicts_the_least_recently_used_one() {
    let mut world = World::new(RequestLimits::default());
    let first_conn = world.connect_native(1);
    let second_conn = world.connect_native(2);
    open_sessions(&mut world, first_conn, 1);
    world.run_until_idle();
    for _ in 0..SESSIONS_MAX + 50 {
        open_sessions(&mut world, second_conn, 1);
        world.run_until_idle();
    }
    let replies = world.take_frames(second_conn);
    assert!(replies.iter().all(|(header, _)| header.kind == ResponseKind::Reply as u8));
    assert_eq!((replies.len(), closed_session_count(&world)), (SESSIONS_MAX as usize + 50, 51));

    // The first client's session is the oldest, but survives because it is in use.
    world.take_frames(first_conn);
    world.send_frame(first_conn, RequestKind::CloseSession, 2, &1u64.to_le_bytes());
    world.run_until_idle();
    let (header, reply) = world.take_frames(first_conn).remove(0);
    assert_eq!(
        (header.kind, &reply[..2]),
        (ResponseKind::Reply as u8, &[0, 0][..]),
        "the session still existed"
    );
}

#[test]
fn few_writes_with_large_results_are_in_flight() {
    for (flags, expected_count) in [(0, 10), (flag::PREV_KV, 4)] {
        let limits = RequestLimits { write_bytes: 4 * RESULT_MAX, ..RequestLimits::default() };
        let mut world = World::new(limits);
        let conn = world.connect_native(1);
        open_sessions(&mut world, conn, 1);
        world.run_until_idle();
        world.take_frames(conn);
        world.logged_commands.clear();

        let put = Op::Put(Put { key: b"k".to_vec(), flags, ..Put::default() }).encode();
        let mut frames = Vec::new();
        (2..12).for_each(|id| wire::put_frame(&mut frames, RequestKind::Write as u8, id, &put));
        world.send_bytes(conn, &frames);
        world.turn();
        assert_eq!(world.logged_commands.len(), expected_count);

        world.run_until_idle();
        assert_eq!(world.take_frames(conn).len(), 10);
    }
}

#[test]
fn pending_sessions_count_towards_the_limit() {
    let mut world = World::new(RequestLimits::default());
    let conn = world.connect_native(1);
    open_sessions(&mut world, conn, SESSIONS_MAX + 5);
    world.run_until_idle();
    let rejected_count = world
        .take_frames(conn)
        .iter()
        .filter(|(header, _)| header.kind == ResponseKind::Error as u8)
        .count();
    assert_eq!(rejected_count, 5);
}

/// Checks that the server closes a session whose client disconnects before it has learnt the
/// session's id. The session would otherwise stay unused until it expires.
#[test]
fn a_session_is_closed_if_its_client_disconnects_while_it_opens() {
    let mut world = World::new(RequestLimits::default());
    let conn = world.connect_native(1);
    open_sessions(&mut world, conn, 3);
    while world.turn() {}
    world.disconnect(conn);
    world.run_until_idle();
    assert_eq!(closed_session_count(&world), 3);
}
