//! Tests of the passwords with which clients resume their sessions.

use std::sync::Arc;

use quorate_api::{Machine, Meter};
use quorate_tables::snapshot::{EncodeStep, Loader};
use quorate_zookeeper::door::{Config, LocalSessionMode, ServerStats, wire};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::ops::op;

use super::records::*;
use super::requests::Client;
use super::setup::{door, world_with_door};
use crate::world::World;

/// Creates a node that proposes its own password secret, derived from `index`.
fn new_node(index: u8, local_sessions: LocalSessionMode) -> World {
    let mut door =
        door(Config { local_sessions, ..Config::default() }, &Arc::new(ServerStats::new(2)), index);
    door.propose_secret([index + 1; 32]);
    world_with_door(door, index)
}

/// Copies the replicated state through a snapshot.
fn copy_state(from: &mut World, to: &mut World) {
    let index = from.index;
    let mut encoder = from.apply_stage.machine_mut().freeze(index);
    let mut loader = Loader::new(index);
    loop {
        match encoder.advance(1000) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => _ = loader.feed(block.padded()).unwrap(),
            EncodeStep::End => {
                return to.apply_stage.machine_mut().install(loader.finish().unwrap()).unwrap();
            }
        }
    }
}

fn can_resume(world: &mut World, session: u64, password: [u8; 16]) -> bool {
    let conn = world.connect_zk("10.0.0.8:1".parse().unwrap());
    let (out, is_closing) = world.exchange_zk(conn, &connect_frame(0, 10_000, session, &password));
    assert_eq!(out[24..40], if is_closing { [0; 16] } else { password });
    world.disconnect(conn);
    !is_closing
}

#[test]
fn the_id_of_a_session_does_not_reveal_its_password() {
    for local_sessions in [LocalSessionMode::Off, LocalSessionMode::On, LocalSessionMode::Upgrade] {
        let mut world = new_node(0, local_sessions);
        let mut owner = Client::new(&mut world);
        owner.call(&mut world, op::CREATE, &ephemeral_record("/lock"));
        let guesses = [wire::password(owner.session), Client::new(&mut world).password];
        assert!(
            !guesses.iter().any(|guess| can_resume(&mut world, owner.session, *guess)),
            "{local_sessions:?}"
        );
        assert!(!world.take_output(owner.conn).1, "the owner keeps its connection");
        world.disconnect(owner.conn);
        assert!(
            !guesses.iter().any(|guess| can_resume(&mut world, owner.session, *guess)),
            "{local_sessions:?}"
        );
        assert!(can_resume(&mut world, owner.session, owner.password), "{local_sessions:?}");
    }
}

#[test]
fn each_cluster_has_its_own_passwords() {
    let [first_client, second_client] =
        [0, 1].map(|index| Client::new(&mut new_node(index, LocalSessionMode::Off)));
    assert!(
        first_client.session == second_client.session
            && first_client.password != second_client.password
    );
}

#[test]
fn imported_and_new_sessions_resume_on_another_node() {
    let mut first_node = new_node(0, LocalSessionMode::Off);
    let mut tree = Tree::new();
    tree.import_session(77, 10_000, &Meter::unlimited());
    *first_node.apply_stage.machine_mut() =
        Machine::with_realm(&quorate_all_protocols::realms(), tree);
    let client = Client::new(&mut first_node);

    let mut second_node = new_node(1, LocalSessionMode::Off);
    copy_state(&mut first_node, &mut second_node);
    assert!(!can_resume(&mut second_node, client.session, wire::password(client.session)));
    assert!(can_resume(&mut second_node, client.session, client.password));
    assert!(can_resume(&mut second_node, 77, wire::password(77)));
}
