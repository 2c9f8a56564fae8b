//! Tests of local sessions, which exist on one server and are not replicated.

use quorate_doors::zk::{Config, LocalSessionMode, wire};
use quorate_realms::tree::jute::Write;
use quorate_realms::tree::ops::{code, op};

use super::requests::{Client, connect_frame, create_record, path_record, read_record};
use super::setup::world_with;
use crate::world::World;

fn world(local_sessions: LocalSessionMode) -> World {
    world_with(Config { local_sessions, ..Config::default() })
}

pub fn create_ephemeral(path: &str) -> Vec<u8> {
    let mut record = create_record(path);
    let flags_offset = record.len() - 4;
    record.truncate(flags_offset);
    record.put_i32(1);
    record
}

#[test]
fn a_local_session_is_upgraded_by_its_first_ephemeral_node() {
    let mut world = world(LocalSessionMode::Upgrade);
    let mut client = Client::new(&mut world);
    assert_eq!(world.machine().tree().zxid(), 0, "it has cost the log nothing");
    assert_eq!(client.call(&mut world, op::CREATE, &create_record("/a")).err, 0);
    assert!(!world.machine().tree().has_session(client.session));
    client.send(&mut world, op::CREATE, &create_ephemeral("/a/e"));
    let last_xid = client.send(&mut world, op::GET_EPHEMERALS, &path_record("/"));
    world.run_until_idle();
    let replies = client.receive(&mut world);
    assert!(replies.len() == 2 && replies.iter().all(|frame| frame.err == 0), "{replies:?}");
    assert_eq!((replies[1].xid, &replies[1].body[..4]), (last_xid, &[0, 0, 0, 1][..]));
    assert!(world.machine().tree().has_session(client.session));
    // The session now closes like a global one, which deletes its ephemeral znode.
    assert_eq!(client.call(&mut world, op::CLOSE_SESSION, &[]).err, 0);
    let mut other = Client::new(&mut world);
    assert_eq!(other.call(&mut world, op::EXISTS, &read_record("/a/e", false)).err, code::NO_NODE);
}

#[test]
fn without_upgrades_a_local_session_cannot_create_ephemerals() {
    let mut world = world(LocalSessionMode::On);
    let mut client = Client::new(&mut world);
    let reply = client.call(&mut world, op::CREATE, &create_ephemeral("/e"));
    assert_eq!(reply.err, code::EPHEMERAL_ON_LOCAL_SESSION);
    assert_eq!(client.call(&mut world, op::CLOSE_SESSION, &[]).err, 0);
    assert!(world.take_output(client.conn).1);
}

#[test]
fn a_local_session_can_be_resumed_on_the_same_server() {
    let mut world = world(LocalSessionMode::On);
    let client = Client::new(&mut world);
    let password = wire::password(client.session);
    let resume = |world: &mut World, session| {
        let conn = world.connect_zk("10.0.0.7:1000".parse().unwrap());
        world.send_bytes(conn, &connect_frame(0, session, &wire::password(session)));
        world.run_until_idle();
        world.take_output(conn).0[8..20].to_vec()
    };
    let response = resume(&mut world, client.session);
    assert_eq!(response[4..], client.session.to_be_bytes(), "{password:?}");
    assert_eq!(resume(&mut world, client.session + 1), [0; 12], "the session is unknown");
}
