//! Tests of `reconfig`: the request to the leader, and the timing of the response.

use quorate_base::{ChangeOutcome, MemberChange, Nanos, NodeId};
use quorate_tables::Envelope;
use quorate_zookeeper::door::Config;
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::jute::{Reader, Write};
use quorate_zookeeper::realm::ops::{code, kind, op};

use super::records::*;
use super::requests::Client;
use super::setup::world_with;
use crate::world::World;

const TWO_MEMBERS: &str = "server.1=a:1:1:participant;a:9\nserver.2=b:1:1:participant\n";
const THREE_MEMBERS: &str =
    "server.1=a:1:1:participant;a:9\nserver.2=b:1:1:participant\nserver.4=d:1:1:participant\n";

fn world() -> World {
    let super_digest = Some("super:D/InIHSb7yEEbrWz8b9l71RjZJU=".to_owned());
    let mut world = world_with(Config { reconfig: true, super_digest, ..Config::default() });
    world.member_change_outcome = ChangeOutcome::Done;
    apply_config(&mut world, TWO_MEMBERS);
    world
}

/// Applies the leader's command that updates `/zookeeper/config`.
fn apply_config(world: &mut World, text: &str) {
    let envelope = Envelope { realm: Tree::ID, kind: kind::CONFIG, ..Envelope::default() };
    world.apply_command(envelope, text.as_bytes());
}

fn super_client(world: &mut World) -> Client {
    let mut client = Client::new(world);
    assert_eq!(client.call(world, op::AUTH, &auth_record(b"digest", b"super:test")).err, 0);
    client
}

fn join_record() -> Vec<u8> {
    let mut record = buffer("server.4=d:1:2;3");
    record.put_nullable(None);
    record.put_nullable(None);
    record.put_i64(-1);
    record
}

#[test]
fn the_reply_contains_the_updated_configuration() {
    let mut world = world();
    let mut client = super_client(&mut world);
    let xid = client.send(&mut world, op::RECONFIG, &join_record());
    let read_xid = client.send(&mut world, op::GET_DATA, &read_record("/zookeeper/config", false));
    world.run_until_idle();
    let Some(MemberChange::Reconfigure { from, to }) = world.member_changes.pop() else { panic!() };
    assert_eq!((from.len(), to.len(), to[2].node), (2, 3, NodeId(4)));
    assert!(client.receive(&mut world).is_empty(), "the state does not show it yet");
    apply_config(&mut world, THREE_MEMBERS);
    let replies = client.receive_all(&mut world);
    assert_eq!(
        replies.iter().map(|frame| (frame.xid, frame.err)).collect::<Vec<_>>(),
        [(xid, 0), (read_xid, 0)]
    );
    let data = Reader::new(&replies[0].body).bytes().unwrap().unwrap();
    assert!(data.starts_with(THREE_MEMBERS.as_bytes()) && replies[0].body == replies[1].body);
}

#[test]
fn a_change_that_does_not_complete_returns_an_error() {
    let mut world = world();
    let mut client = super_client(&mut world);
    client.send(&mut world, op::RECONFIG, &join_record());
    assert_eq!(client.receive_all(&mut world), []);
    world.now = Nanos::from_millis(5_000);
    assert_eq!(client.receive_all(&mut world)[0].err, code::NEW_CONFIG_NO_QUORUM);
    assert_eq!(
        client.call(&mut world, op::EXISTS, &read_record("/", false)).err,
        0,
        "the session continues"
    );
}

#[test]
fn changing_the_configuration_requires_permission() {
    let mut world = world();
    let mut client = Client::new(&mut world);
    assert_eq!(client.call(&mut world, op::RECONFIG, &join_record()).err, code::NO_AUTH);
    let mut default_world = world_with(Config::default());
    let mut client = super_client(&mut default_world);
    assert_eq!(
        client.call(&mut default_world, op::RECONFIG, &join_record()).err,
        code::RECONFIG_DISABLED
    );
}
