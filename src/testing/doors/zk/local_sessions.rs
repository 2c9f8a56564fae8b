//! Tests of local sessions, which exist on one server and are not replicated.

use std::sync::Arc;

use quorate_zookeeper::door::{Config, LocalSessionMode, ServerStats, wire};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::Client;
use super::setup::{door, world_with, world_with_door};
use crate::world::World;

fn world(local_sessions: LocalSessionMode) -> World {
    world_with(Config { local_sessions, ..Config::default() })
}

#[test]
fn a_local_session_is_upgraded_by_its_first_ephemeral_node() {
    let mut world = world(LocalSessionMode::Upgrade);
    let mut client = Client::new(&mut world);
    assert_eq!(world.machine().realm::<Tree>().zxid(), 0, "a local session is not logged");
    assert_eq!(client.call(&mut world, op::CREATE, &create_record("/a")).err, 0);
    assert!(!world.machine().realm::<Tree>().has_session(client.session));
    client.send(&mut world, op::CREATE, &ephemeral_record("/a/e"));
    let last_xid = client.send(&mut world, op::GET_EPHEMERALS, &buffer("/"));
    let replies = client.receive_all(&mut world);
    assert!(replies.len() == 2 && replies.iter().all(|frame| frame.err == 0), "{replies:?}");
    assert_eq!((replies[1].xid, &replies[1].body[..4]), (last_xid, &[0, 0, 0, 1][..]));
    assert!(world.machine().realm::<Tree>().has_session(client.session));
    // The session now closes like a global session, which deletes its ephemeral znode.
    assert_eq!(client.call(&mut world, op::CLOSE_SESSION, &[]).err, 0);
    let mut other_client = Client::new(&mut world);
    assert_eq!(
        other_client.call(&mut world, op::EXISTS, &read_record("/a/e", false)).err,
        code::NO_NODE
    );
}

#[test]
fn without_upgrades_a_local_session_cannot_create_ephemerals() {
    let mut world = world(LocalSessionMode::On);
    let mut client = Client::new(&mut world);
    let reply = client.call(&mut world, op::CREATE, &ephemeral_record("/e"));
    assert_eq!(reply.err, code::EPHEMERAL_ON_LOCAL_SESSION);
    assert_eq!(client.call(&mut world, op::CLOSE_SESSION, &[]).err, 0);
    assert!(world.take_output(client.conn).1);
}

#[test]
fn a_local_session_can_be_resumed_on_the_same_server() {
    let mut world = world(LocalSessionMode::On);
    let client = Client::new(&mut world);
    let resume = |world: &mut World, session, password| {
        let conn = world.connect_zk("10.0.0.7:1000".parse().unwrap());
        world.exchange_zk(conn, &connect_frame(0, 10_000, session, &password)).0[8..20].to_vec()
    };
    let response = resume(&mut world, client.session, client.password);
    assert_eq!(response[4..], client.session.to_be_bytes());
    let unknown_session = client.session + 1;
    assert_eq!(resume(&mut world, unknown_session, wire::password(unknown_session)), [0; 12]);
}

fn two_edges() -> [World; 2] {
    let stats = Arc::new(ServerStats::new(2));
    let config = Config { local_sessions: LocalSessionMode::On, ..Config::default() };
    [0, 1].map(|id| {
        let mut world = world_with_door(door(config.clone(), &stats, id), id);
        // The first session stores the secret for passwords, which is the same in both worlds.
        Client::new(&mut world);
        world
    })
}

#[test]
fn a_local_session_cannot_move_to_another_edge_while_a_write_is_in_flight() {
    for (is_applied, is_disconnected) in
        [(false, false), (false, true), (true, false), (true, true)]
    {
        let [mut old_edge, mut new_edge] = two_edges();
        let mut client = Client::new(&mut old_edge);
        client.send(&mut old_edge, op::CREATE, &create_record("/first"));
        if is_applied {
            old_edge.run_until_idle();
        }
        if is_disconnected {
            old_edge.disconnect(client.conn);
        }
        let conn = new_edge.connect_zk("10.0.0.7:1000".parse().unwrap());
        let (_, is_closed) =
            new_edge.exchange_zk(conn, &connect_frame(0, 10_000, client.session, &client.password));
        assert_eq!(is_closed, !is_applied);
    }
}

#[test]
fn a_local_session_that_moves_to_another_edge_loses_its_old_connection() {
    let [mut old_edge, mut new_edge] = two_edges();
    let mut client = Client::new(&mut old_edge);
    let conn = new_edge.connect_zk("10.0.0.7:1000".parse().unwrap());
    assert!(
        !new_edge.exchange_zk(conn, &connect_frame(0, 10_000, client.session, &client.password)).1
    );
    client.send(&mut old_edge, op::CREATE, &create_record("/late"));
    old_edge.run_until_idle();
    assert_eq!(
        (old_edge.take_output(client.conn).1, old_edge.machine().realm::<Tree>().zxid()),
        (true, 0)
    );
}
