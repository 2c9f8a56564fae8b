//! Sessions that only their server knows.

use quorate_doors::zk::{Config, Locals, wire};
use quorate_realms::tree::jute::Write;
use quorate_realms::tree::ops::{code, op};

use super::bench::Bench;
use super::talks::{Client, connect_frame, create, path, read};

fn bench(locals: Locals) -> Bench {
    Bench::new(Config { locals, ..Config::default() })
}

pub fn ephemeral(path: &str) -> Vec<u8> {
    let mut record = create(path);
    let flags = record.len() - 4;
    record.truncate(flags);
    record.put_i32(1);
    record
}

#[test]
fn a_local_session_is_upgraded_by_its_first_ephemeral_node() {
    let mut bench = bench(Locals::Upgrade);
    let mut client = Client::new(&mut bench);
    assert_eq!(bench.tree.zxid(), 0, "it has cost the log nothing");
    assert_eq!(client.call(&mut bench, op::CREATE, &create("/a")).err, 0);
    assert!(!bench.tree.has_session(client.session));
    client.send(&mut bench, op::CREATE, &ephemeral("/a/e"));
    let last = client.send(&mut bench, op::GET_EPHEMERALS, &path("/"));
    bench.settle();
    let heard = client.hear(&mut bench);
    assert!(heard.len() == 2 && heard.iter().all(|frame| frame.err == 0), "{heard:?}");
    assert_eq!((heard[1].xid, &heard[1].body[..4]), (last, &[0, 0, 0, 1][..]));
    assert!(bench.tree.has_session(client.session));
    // The session now closes like a global one, which deletes its ephemeral znode.
    assert_eq!(client.call(&mut bench, op::CLOSE_SESSION, &[]).err, 0);
    let mut other = Client::new(&mut bench);
    assert_eq!(other.call(&mut bench, op::EXISTS, &read("/a/e", false)).err, code::NO_NODE);
}

#[test]
fn without_upgrades_a_local_session_cannot_create_ephemerals() {
    let mut bench = bench(Locals::On);
    let mut client = Client::new(&mut bench);
    let refused = client.call(&mut bench, op::CREATE, &ephemeral("/e"));
    assert_eq!(refused.err, code::EPHEMERAL_ON_LOCAL_SESSION);
    assert_eq!(client.call(&mut bench, op::CLOSE_SESSION, &[]).err, 0);
    assert!(bench.take(client.conn).1);
}

#[test]
fn a_local_session_can_be_resumed_on_the_same_server() {
    let mut bench = bench(Locals::On);
    let client = Client::new(&mut bench);
    let password = wire::password(client.session);
    let back = |bench: &mut Bench, session| {
        let conn = bench.connect("10.0.0.7:1000".parse().unwrap());
        bench.bytes(conn, &connect_frame(0, session, &wire::password(session)));
        bench.settle();
        bench.take(conn).0[8..20].to_vec()
    };
    let heard = back(&mut bench, client.session);
    assert_eq!(heard[4..], client.session.to_be_bytes(), "{password:?}");
    assert_eq!(back(&mut bench, client.session + 1), [0; 12], "the session is unknown");
}
