//! Tests requests whose cost could grow as the product of two sizes.

use std::sync::Arc;

use quorate_api::door::Budget;
use quorate_api::level::METER_LEVEL;
use quorate_base::Nanos;
use quorate_zookeeper::door::{Config, ServerStats};
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::{Client, watch_events, world_with_client};
use super::setup::{door, world_with_door};
use crate::world::World;

#[test]
fn pipelined_creates_do_not_pay_for_the_data_of_their_parents() {
    const DATA_BYTES: usize = 200_000;
    let (mut world, mut client) = world_with_client();
    world.set_level(METER_LEVEL);
    let parents = Vec::from_iter((0..20).map(|number| format!("/p{number}")));
    for parent in &parents {
        client.call(&mut world, op::CREATE, &create_with(parent, &[0; DATA_BYTES], acl::OPEN, 0));
    }

    let work_before = world.apply_stage.total_work();
    for parent in &parents {
        client.send(&mut world, op::CREATE, &ephemeral_record(&format!("{parent}/e")));
    }
    client.send(&mut world, op::CLOSE_SESSION, &[]);

    let errors = Vec::from_iter(client.receive_all(&mut world).iter().map(|frame| frame.err));
    assert_eq!(errors, [code::OK; 21]);
    assert!(world.apply_stage.total_work() - work_before < DATA_BYTES);
}

/// The edge's work for one event of a znode with a long ACL. Every second watcher may read it.
fn work_of_event(watcher_count: usize) -> usize {
    let (mut world, mut writer) = world_with_client();
    let mut entries = Vec::from_iter((0..500).map(|n| ("digest", format!("user{n}:hash"))));
    entries.push(("ip", "10.0.0.0/24".into()));

    let watchers = Vec::from_iter((0..watcher_count).map(|number| {
        let conn = world.connect_zk(format!("10.0.{}.9:999", number % 2).parse().unwrap());
        let mut watcher = Client::handshake(&mut world, conn);
        watcher.call(&mut world, op::EXISTS, &read_record("/n", true));
        watcher
    }));

    let work_before = world.edge.total_work();
    writer.call(&mut world, op::CREATE, &create_with("/n", b"", &encode_acl(&entries), 0));
    let work = world.edge.total_work() - work_before;

    for (number, watcher) in watchers.iter().enumerate() {
        assert_eq!(watch_events(&watcher.receive(&mut world)).len(), 1 - number % 2);
    }
    work
}

#[test]
fn an_event_does_not_scan_a_long_acl_for_each_watcher() {
    let [few, many] = [2, 40].map(work_of_event);
    assert!(many < 2 * few, "{few} and {many}");
}

#[test]
fn a_write_with_too_many_events_closes_only_the_persistent_watchers() {
    let (mut world, mut writer) = world_with_client();
    let acl = encode_acl(&[("ip", "10.0.0.7")]);
    writer.call(&mut world, op::CREATE, &create_with("/n", b"", &acl, 0));
    writer.call(&mut world, op::EXISTS, &read_record("/last", true));

    let watchers = Vec::from_iter((0..200).map(|number| {
        let conn = world.connect_zk(format!("10.0.1.{number}:999").parse().unwrap());
        let mut watcher = Client::handshake(&mut world, conn);
        watcher.call(&mut world, op::ADD_WATCH, &path_and_int("/n", 0));
        watcher
    }));

    let mut parts = vec![(op::SET_DATA, set_record("/n")); 10_000];
    parts.push((op::CREATE, create_record("/last")));
    let work_before = world.edge.total_work();
    writer.send(&mut world, op::MULTI, &multi_record(&parts));
    let frames = writer.receive_all(&mut world);

    assert_eq!((frames.len(), watch_events(&frames).len()), (2, 1));
    assert!(world.edge.total_work() - work_before < 500 << 20);
    assert!(watchers.iter().all(|watcher| world.take_output(watcher.conn).1));
}

#[test]
fn a_long_precheck_delays_no_write_and_keeps_its_place_among_the_events() {
    let (mut world, mut writer) = world_with_client();
    let acl = encode_acl(&[("ip", "10.0.0.7")]);
    writer.call(&mut world, op::CREATE, &create_with("/n", b"", &acl, 0));
    let mut checker = Client::new(&mut world);
    checker.call(&mut world, op::EXISTS, &read_record("/n", true));
    world.apply_stage.set_read_budget(1);

    let checks = vec![(op::CHECK, path_and_int("/n", 0)); 200];
    let xid = checker.send(&mut world, op::MULTI, &multi_record(&checks));
    world.run_rounds(5);
    writer.send(&mut world, op::SET_DATA, &set_record("/n"));
    world.run_rounds(5);
    assert_eq!((writer.receive(&mut world).len(), checker.receive(&mut world).len()), (1, 0));

    let frames = checker.receive_all(&mut world);
    assert_eq!(Vec::from_iter(frames.iter().map(|frame| frame.xid)), [xid, -1]);
    assert_eq!(frames[0].body[..4], op::CHECK.to_be_bytes(), "the checks saw the old version");

    let mut parts = vec![(op::CHECK, path_and_int("/n", 1)); 200];
    parts.push((op::DELETE, path_and_int("/n", 1)));
    checker.call(&mut world, op::MULTI, &multi_record(&parts));
    assert_eq!(writer.call(&mut world, op::EXISTS, &read_record("/n", false)).err, code::NO_NODE);
}

#[test]
fn long_listings_do_not_keep_the_edge_from_delivering_outcomes() {
    let (mut world, mut writer) = world_with_client();
    for number in 0..100 {
        let path = format!("/{}{number}", "n".repeat(30_000));
        writer.call(&mut world, op::CREATE, &create_with(&path, b"", acl::OPEN, 0));
    }

    let mut lister = Client::new(&mut world);
    for _ in 0..100 {
        lister.send(&mut world, op::GET_CHILDREN, &read_record("/", false));
    }
    world.run_rounds(5);
    writer.send(&mut world, op::SET_DATA, &set_record("/"));

    let mut listing_count = 0;
    while writer.receive(&mut world).is_empty() {
        world.run_rounds(1);
        listing_count += lister.receive(&mut world).len();
    }
    assert!(listing_count < 30, "the write has waited for {listing_count} listings");
}

#[test]
fn a_write_waits_for_only_one_list_of_ephemeral_znodes() {
    let (mut world, mut writer) = world_with_client();
    let mut listers = Vec::from_iter((0..5).map(|_| Client::new(&mut world)));
    for lister in &mut listers {
        (0..4).for_each(|_| _ = lister.send(&mut world, op::GET_EPHEMERALS, &buffer("/")));
    }
    let dumpers = [(); 5].map(|()| world.connect_zk("10.0.0.8:999".parse().unwrap()));
    dumpers.iter().for_each(|&conn| world.send_bytes(conn, b"dump"));
    writer.send(&mut world, op::SET_DATA, &set_record("/"));

    world.turn();
    let read_count: usize = world.local_reads.iter().map(|reads| reads.items.len()).sum();
    assert!(read_count <= 2, "the write waits for {read_count} reads");

    // The scan of a closed connection must end, too.
    world.disconnect(listers.remove(0).conn);
    assert_eq!(writer.receive_all(&mut world).len(), 1);
    assert!(listers.iter().all(|lister| lister.receive(&mut world).len() == 4));
    assert!(dumpers.iter().all(|&conn| !world.take_output(conn).0.is_empty()));
}

#[test]
fn listing_many_watches_takes_several_turns() {
    let (mut world, mut watcher) = world_with_client();
    let paths = Vec::from_iter((0..6000).map(|number| format!("/{number:04}")));
    watcher.call(&mut world, op::SET_WATCHES, &set_watches_record(0, &[&[], &paths, &[]]));

    let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
    assert_eq!(world.exchange_zk(conn, b"wchc"), (vec![], false));
    world.now = world.now.plus(Nanos::from_millis(10));
    world.run_until_idle();

    let expected = format!("0x{:x}\n\t{}\n\n", watcher.session, paths.join("\n\t"));
    assert!(world.take_output(conn) == (expected.into_bytes(), true));
}

#[test]
fn the_copies_of_the_watches_have_a_budget() {
    let mut stats = ServerStats::new(1);
    stats.listings.watch_budget = Budget::new(1000);
    let stats = Arc::new(stats);
    let config = Config { allowed_words: vec!["*".into()], ..Config::default() };
    let mut world = world_with_door(door(config, &stats, 0), 0);

    let paths = Vec::from_iter((0..100).map(|number| format!("/{number:04}")));
    let mut watcher = Client::new(&mut world);
    watcher.call(&mut world, op::SET_WATCHES, &set_watches_record(0, &[&[], &paths, &[]]));

    let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
    assert_eq!(world.exchange_zk(conn, b"wchc"), (vec![], true));
    assert_eq!(stats.listings.watch_budget.used(), 0);
}

/// Opens a session, and leaves it without a connection. Returns false if it is refused.
fn leave_session(world: &mut World, address: &str) -> bool {
    let conn = world.connect_zk(address.parse().unwrap());
    let (out, is_closed) = world.exchange_zk(conn, &connect_frame(0, 10_000, 0, &[0; 16]));
    assert_eq!(out.is_empty(), is_closed);

    if !is_closed {
        world.disconnect(conn);
    }
    !is_closed
}

#[test]
fn a_client_that_fills_the_memory_with_sessions_gets_no_more() {
    let (mut world, client) = world_with_client();
    world.apply_stage.set_memory(64 << 10, || 0);

    assert!((0..400).any(|_| !leave_session(&mut world, "10.0.0.7:999")));
    assert!(leave_session(&mut world, "10.0.0.8:999"));

    let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
    let reconnect = connect_frame(0, 10_000, client.session, &client.password);
    let (out, is_closed) = world.exchange_zk(conn, &reconnect);
    assert!(!is_closed && out[12..20] == client.session.to_be_bytes());
}

#[test]
fn a_client_that_fills_the_memory_with_znodes_gets_a_session_to_delete_them() {
    let (mut world, mut client) = world_with_client();
    world.apply_stage.set_memory(256 << 10, || 0);

    let name = "n".repeat(2000);
    assert!((0..100).any(|number| {
        let record = ephemeral_record(&format!("/{name}{number}"));
        client.call(&mut world, op::CREATE, &record).err == code::SYSTEM_ERROR
    }));
    assert!(leave_session(&mut world, "10.0.0.7:999"));
}
