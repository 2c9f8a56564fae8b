//! Tests of confirmed lease renewals. The world has no leader, so all plain keep-alives are lost.

use quorate_api::door::RequestLimits;
use quorate_base::{ConnId, Nanos};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{Grant, Op, Query};
use quorate_native::door::wire;
use quorate_native::door::wire::{ErrorCode, RequestKind, ResponseKind};
use quorate_pipeline::message::EdgeOut;

use crate::world::World;

const LEASE: u64 = 7;

fn world_with_lease() -> (World, ConnId) {
    let mut world = World::new(RequestLimits::default());
    world.become_leader();
    let conn = world.connect_native(1);
    world.send_frame(
        conn,
        RequestKind::Write,
        1,
        &Op::Grant(Grant { lease: LEASE, ttl_s: 10 }).encode(),
    );
    world.run_until_idle();
    world.take_frames(conn);
    (world, conn)
}

fn send_renewal(world: &mut World, conn: ConnId) {
    let mut frame = Vec::new();
    wire::put_flagged_frame(
        &mut frame,
        RequestKind::KeepAlive as u8,
        wire::CONFIRMED,
        2,
        &LEASE.to_le_bytes(),
    );
    world.send_bytes(conn, &frame);
}

/// The status or error code of the only response.
fn response_code(world: &mut World, conn: ConnId) -> u16 {
    let [(header, body)] = &world.take_frames(conn)[..] else { panic!("expected one response") };
    assert!([ResponseKind::Reply as u8, ResponseKind::Error as u8].contains(&header.kind));
    u16::from_le_bytes([body[0], body[1]])
}

fn has_lease(world: &World) -> bool {
    let mut reply = Vec::new();
    world.machine().read(
        Kv::ID,
        &Query::Lease { lease: LEASE, keys: false, from: Vec::new() }.encode(),
        &mut reply,
    );
    Reply::decode(&mut &reply[..]).unwrap().status == Status::Ok
}

#[test]
fn a_lease_lasts_its_ttl_after_an_acknowledged_renewal() {
    let (mut world, conn) = world_with_lease();
    world.run_timers(Nanos::from_millis(8_000));
    send_renewal(&mut world, conn);
    world.run_until_idle();
    assert_eq!(response_code(&mut world, conn), Status::Ok as u16);

    world.run_timers(Nanos::from_millis(9_000));
    assert!(has_lease(&world), "the renewal was acknowledged, but lost");

    world.run_timers(Nanos::from_millis(2_000));
    send_renewal(&mut world, conn);
    world.run_until_idle();
    assert_eq!(response_code(&mut world, conn), Status::LeaseNotFound as u16);
}

#[test]
fn a_renewal_with_an_unknown_outcome_is_not_acknowledged() {
    let (mut world, conn) = world_with_lease();
    send_renewal(&mut world, conn);
    while world.turn() {}

    world.send_to_edge(EdgeOut::OutcomesUnknown { below_sequence: 3 });
    while world.turn() {}
    assert_eq!(response_code(&mut world, conn), ErrorCode::Unconfirmed as u16);
}
