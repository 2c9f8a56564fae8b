//! How many exactly-once sessions one address gets.

use quorate_base::ConnId;
use quorate_doors::Bounds;
use quorate_doors::native::wire::{self, Ask, Hello, Say};
use quorate_realms::core::{Open, TTL_MS_MAX};

use crate::world::{SESSIONS_MAX, World};

fn greet(w: &mut World, slot: u32) -> ConnId {
    let conn = w.connect(slot);
    let hello = Hello { session: 0, ttl_ms: 0, seen: 0 }.encode();
    let mut out = Vec::new();
    wire::put_frame(&mut out, Ask::Hello as u8, 0, &hello);
    w.bytes(conn, &out);
    w.settle();
    w.frames(conn);
    conn
}

/// Opens `count` sessions with a TTL of one day. Each replaces the previous one as the connection's session.
fn open(w: &mut World, conn: ConnId, count: u32) {
    let open = Open { window: 1, ttl_ms: TTL_MS_MAX }.encode();
    let mut out = Vec::new();
    (1..=count).for_each(|n| wire::put_frame(&mut out, Ask::OpenSession as u8, n.into(), &open));
    w.bytes(conn, &out);
}

/// How often the log has a command that ends a session.
fn ended(w: &World) -> usize {
    w.logged.iter().filter(|line| line.contains("realm 0 kind 5")).count()
}

/// Regression: one client could occupy all of a cluster's sessions for a day.
#[test]
fn a_new_session_evicts_the_least_recently_used_one() {
    let mut w = World::new(Bounds::default());
    let (first, other) = (greet(&mut w, 1), greet(&mut w, 2));
    open(&mut w, first, 1);
    w.settle();
    for _ in 0..SESSIONS_MAX + 50 {
        open(&mut w, other, 1);
        w.settle();
    }
    let replies = w.frames(other);
    assert!(replies.iter().all(|(head, _)| head.kind == Say::Reply as u8));
    assert_eq!((replies.len(), ended(&w)), (SESSIONS_MAX as usize + 50, 51));

    // The first client's session is the oldest, but survives because it is in use.
    let close = 1u64.to_le_bytes();
    let mut out = Vec::new();
    w.frames(first);
    wire::put_frame(&mut out, Ask::CloseSession as u8, 2, &close);
    w.bytes(first, &out);
    w.settle();
    let (head, reply) = w.frames(first).remove(0);
    assert_eq!((head.kind, &reply[..2]), (Say::Reply as u8, &[0, 0][..]), "it was there");
}

#[test]
fn pending_sessions_count_towards_the_limit() {
    let mut w = World::new(Bounds::default());
    let conn = greet(&mut w, 1);
    open(&mut w, conn, SESSIONS_MAX + 5);
    w.settle();
    let refused = w.frames(conn).iter().filter(|(head, _)| head.kind == Say::Error as u8).count();
    assert_eq!(refused, 5);
}

/// No client knows the session's id, so it would otherwise stay unused until it expires.
#[test]
fn a_session_is_closed_if_its_client_disconnects_while_it_opens() {
    let mut w = World::new(Bounds::default());
    let conn = greet(&mut w, 1);
    open(&mut w, conn, 3);
    while w.turn() {}
    w.end(conn);
    w.settle();
    assert_eq!(ended(&w), 3);
}
