//! Tests of `reconfig`: the request to the leader, and the timing of the response.

use quorate_base::{MemberChange, Nanos, NodeId, Verdict};
use quorate_doors::zk::Config;
use quorate_realms::tree::jute::{Reader, Write};
use quorate_realms::tree::ops::{code, kind, op};
use quorate_state::{Command, Envelope, RealmId};

use super::bench::Bench;
use super::talks::{Client, path, read};

const TWO: &str = "server.1=a:1:1:participant;a:9\nserver.2=b:1:1:participant\n";
const THREE: &str =
    "server.1=a:1:1:participant;a:9\nserver.2=b:1:1:participant\nserver.4=d:1:1:participant\n";

fn bench() -> Bench {
    let super_digest = Some("super:D/InIHSb7yEEbrWz8b9l71RjZJU=".to_owned());
    let mut bench = Bench::new(Config { reconfig: true, super_digest, ..Config::default() });
    show(&mut bench, TWO);
    bench
}

/// Applies the leader's command that updates `/zookeeper/config`.
fn show(bench: &mut Bench, text: &str) {
    let envelope = Envelope { realm: RealmId::Tree as u8, kind: kind::CONFIG, ..Envelope::default() };
    bench.command(&Command { envelope, payload: text.as_bytes() });
}

fn boss(bench: &mut Bench) -> Client {
    let mut client = Client::new(bench);
    let mut auth = vec![0; 4];
    auth.put_bytes(b"digest");
    auth.put_bytes(b"super:test");
    assert_eq!(client.call(bench, op::AUTH, &auth).err, 0);
    client
}

fn joins() -> Vec<u8> {
    let mut record = path("server.4=d:1:2;3");
    record.put_nullable(None);
    record.put_nullable(None);
    record.put_i64(-1);
    record
}

#[test]
fn the_reply_contains_the_updated_configuration() {
    let mut bench = bench();
    let mut client = boss(&mut bench);
    let xid = client.send(&mut bench, op::RECONFIG, &joins());
    let behind = client.send(&mut bench, op::GET_DATA, &read("/zookeeper/config", false));
    bench.settle();
    let MemberChange::Become { from, to } = bench.leader_says(Verdict::Done) else { panic!() };
    assert_eq!((from.len(), to.len(), to[2].node), (2, 3, NodeId(4)));
    bench.settle();
    assert!(client.hear(&mut bench).is_empty(), "the state does not show it yet");
    show(&mut bench, THREE);
    bench.settle();
    let heard = client.hear(&mut bench);
    assert_eq!(heard.iter().map(|frame| (frame.xid, frame.err)).collect::<Vec<_>>(), [(xid, 0), (behind, 0)]);
    let data = Reader::new(&heard[0].body).bytes().unwrap().unwrap();
    assert!(data.starts_with(THREE.as_bytes()) && heard[0].body == heard[1].body);
}

#[test]
fn a_change_that_does_not_complete_returns_an_error() {
    let mut bench = bench();
    let mut client = boss(&mut bench);
    client.send(&mut bench, op::RECONFIG, &joins());
    bench.settle();
    bench.leader_says(Verdict::Done);
    bench.settle();
    assert!(!bench.go_on());
    bench.set_now(Nanos::from_millis(5_000));
    assert!(bench.go_on());
    bench.settle();
    assert_eq!(client.hear(&mut bench)[0].err, code::NEW_CONFIG_NO_QUORUM);
    assert_eq!(client.call(&mut bench, op::EXISTS, &read("/", false)).err, 0, "and goes on");
}

#[test]
fn changing_the_configuration_requires_permission() {
    let mut bench = bench();
    let mut client = Client::new(&mut bench);
    assert_eq!(client.call(&mut bench, op::RECONFIG, &joins()).err, code::NO_AUTH);
    let mut off = Bench::new(Config::default());
    let mut client = boss(&mut off);
    assert_eq!(client.call(&mut off, op::RECONFIG, &joins()).err, code::RECONFIG_DISABLED);
}
