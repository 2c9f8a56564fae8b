//! The most expensive requests at the ZooKeeper door.

use quorate_base::{ConnId, Nanos};
use quorate_zookeeper::door as zk;
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::jute::Write as _;
use quorate_zookeeper::realm::ops::op;

use super::{Case, Harness};
use crate::zk::records::*;

pub const CASES: &[Case] = &[
    Case { name: "zk: a multi of creates", min_turns: 4, run: multi_of_creates },
    Case {
        name: "zk: a multi of checks that fails at its end",
        min_turns: 5,
        run: multi_of_checks,
    },
    Case {
        name: "zk: a multi that fails behind its creates",
        min_turns: 4,
        run: rolled_back_multi,
    },
    Case {
        name: "zk: a multi under a parent with much data",
        min_turns: 0,
        run: multi_under_large_parent,
    },
    Case {
        name: "zk: an access list as long as a frame",
        min_turns: 0,
        run: create_with_oversized_acl,
    },
    Case {
        name: "zk: a multi on nodes with long access lists",
        min_turns: 1,
        run: multi_on_node_with_long_acl,
    },
    Case { name: "zk: children of a large node", min_turns: 2, run: list_many_children },
    Case { name: "zk: all below a large node is counted", min_turns: 0, run: count_descendants },
    Case { name: "zk: a quota on a large node", min_turns: 2, run: quota_on_large_subtree },
    Case { name: "zk: ephemerals of a session", min_turns: 1, run: list_ephemerals },
    Case {
        name: "zk: a session ends with all its ephemerals",
        min_turns: 15,
        run: close_session_with_ephemerals,
    },
    Case { name: "zk: a multi that reads much", min_turns: 5, run: large_multi_read },
    Case { name: "zk: watches set anew, and their client leaves", min_turns: 1, run: set_watches },
    Case { name: "zk: one event for many watchers", min_turns: 1, run: many_watchers },
    Case { name: "zk: a change far below the root", min_turns: 0, run: deep_path },
    Case { name: "zk: nodes with a time to live are looked after", min_turns: 1, run: ttl_nodes },
];

/// The maximum record size in these tests, which leaves space for the frame header.
const FRAME_MAX: usize = 1_040_000;

fn open(harness: &mut Harness) -> ConnId {
    let client = harness.world.connect_to(harness.world.unused_slot(), zk::PLAIN_LISTENER);
    harness.send(client, &connect_frame(0, 40_000, 0, &[0; 16]));
    client
}

/// Sends a request. Returns the reply's error code and body.
fn call(harness: &mut Harness, client: ConnId, code: i32, record: &[u8]) -> (i32, Vec<u8>) {
    let reply = harness.send(client, &request_frame(1, code, record));
    assert!(reply.len() >= 20, "no reply to {code}");
    (i32::from_be_bytes(reply[16..20].try_into().unwrap()), reply[20..].to_vec())
}

fn call_ok(harness: &mut Harness, client: ConnId, code: i32, record: &[u8]) {
    assert_eq!(call(harness, client, code, record).0, 0);
}

/// Encodes the creation of a persistent znode without data.
fn create(path: &str) -> Vec<u8> {
    create_with(path, b"", acl::OPEN, 0)
}

fn multi(parts: impl IntoIterator<Item = (i32, Vec<u8>)>) -> Vec<u8> {
    let record = multi_record(&Vec::from_iter(parts));
    assert!(record.len() < FRAME_MAX, "{} bytes", record.len());
    record
}

/// Returns the operations of a `multi` that creates `count` children of `parent`.
fn create_parts(parent: &str, count: usize) -> impl Iterator<Item = (i32, Vec<u8>)> {
    (0..count).map(move |n| (op::CREATE, create(&format!("{parent}/{n:05}"))))
}

fn failing_check() -> [(i32, Vec<u8>); 1] {
    [(op::CHECK, path_and_int("/no", -1))]
}

/// Creates `count` children of `parent`, and the parent itself if it does not exist.
fn fill(harness: &mut Harness, client: ConnId, parent: &str, count: usize, flags: i32) {
    call(harness, client, op::CREATE, &create(parent));
    for from in (0..count).step_by(10_000) {
        let create_op =
            |n| (op::CREATE, create_with(format!("{parent}/{n:06}"), b"", acl::OPEN, flags));
        call_ok(
            harness,
            client,
            op::MULTI,
            &multi((from..count.min(from + 10_000)).map(create_op)),
        );
    }
}

fn multi_of_creates(harness: &mut Harness) {
    let client = open(harness);
    let record = multi(create_parts("", 15_000 / harness.scale));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI, &record);
}

fn multi_of_checks(harness: &mut Harness) {
    let client = open(harness);
    let record = multi(
        (0..45_000 / harness.scale)
            .map(|_| (op::CHECK, path_and_int("/", -1)))
            .chain(failing_check()),
    );
    harness.start_measuring();
    call(harness, client, op::MULTI, &record);
}

fn rolled_back_multi(harness: &mut Harness) {
    let client = open(harness);
    let record = multi(create_parts("", 15_000 / harness.scale).chain(failing_check()));
    harness.start_measuring();
    call(harness, client, op::MULTI, &record);
    harness.stop_measuring();
    assert_eq!(
        call(harness, client, op::EXISTS, &read_record("/00000", false)).0,
        -101,
        "the multi was rolled back"
    );
}

fn multi_under_large_parent(harness: &mut Harness) {
    let client = open(harness);
    call_ok(harness, client, op::CREATE, &create_with("/p", &vec![1; 1_000_000], acl::OPEN, 0));
    let record = multi(create_parts("/p", 2_000 / harness.scale));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI, &record);
}

/// Returns `count` ACL entries, each for a different IP address.
fn ip_entries(count: usize) -> Vec<(&'static str, String)> {
    (0..count as u32)
        .map(|n| ("ip", std::net::Ipv4Addr::from_bits(n << 8 | 1).to_string()))
        .collect()
}

fn create_with_oversized_acl(harness: &mut Harness) {
    let client = open(harness);
    let record = create_with("/a", b"", &encode_acl(&ip_entries(40_000 / harness.scale)), 0);
    harness.start_measuring();
    call(harness, client, op::CREATE, &record);
}

fn multi_on_node_with_long_acl(harness: &mut Harness) {
    let client = open(harness);
    // The longest ACL that the server accepts, with the client's own address last.
    let acl = encode_acl(&[ip_entries(500), vec![("ip", "127.0.0.1".into())]].concat());
    call_ok(harness, client, op::CREATE, &create_with("/a", b"", &acl, 0));
    let record = multi(vec![
        (op::SET_DATA, [buffer("/a"), buffer(""), int(-1)].concat());
        25_000 / harness.scale
    ]);
    let other_client = open(harness);
    call_ok(harness, other_client, op::EXISTS, &read_record("/a", true));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI, &record);
}

fn list_many_children(harness: &mut Harness) {
    let client = open(harness);
    fill(harness, client, "/c", 100_000 / harness.scale, 0);
    harness.start_measuring();
    let (err, names) = call(harness, client, op::GET_CHILDREN2, &read_record("/c", false));
    assert_eq!((err, names.len()), (0, 4 + 100_000 / harness.scale * 10 + 68));
}

fn count_descendants(harness: &mut Harness) {
    let client = open(harness);
    fill(harness, client, "/c", 100_000 / harness.scale, 0);
    harness.start_measuring();
    let (err, count) = call(harness, client, op::GET_ALL_CHILDREN_NUMBER, &buffer("/c"));
    assert_eq!((err, count), (0, (100_000 / harness.scale as i32).to_be_bytes().to_vec()));
}

fn quota_on_large_subtree(harness: &mut Harness) {
    let client = open(harness);
    fill(harness, client, "/c", 100_000 / harness.scale, 0);
    call_ok(harness, client, op::CREATE, &create("/zookeeper/quota/c"));
    let limits =
        create_with("/zookeeper/quota/c/zookeeper_limits", b"count=9,bytes=-1", acl::OPEN, 0);
    call_ok(harness, client, op::CREATE, &limits);
    harness.start_measuring();
    let stats = create_with("/zookeeper/quota/c/zookeeper_stats", b"count=0,bytes=0", acl::OPEN, 0);
    call_ok(harness, client, op::CREATE, &stats);
    harness.stop_measuring();
    let data = call(
        harness,
        client,
        op::GET_DATA,
        &read_record("/zookeeper/quota/c/zookeeper_stats", false),
    )
    .1;
    let expected = format!("count={},bytes=0", 100_000 / harness.scale + 1);
    assert!(data[4..].starts_with(expected.as_bytes()), "{}", String::from_utf8_lossy(&data));
}

fn list_ephemerals(harness: &mut Harness) {
    let client = open(harness);
    fill(harness, client, "/e", 100_000 / harness.scale, EPHEMERAL);
    harness.start_measuring();
    let (err, paths) = call(harness, client, op::GET_EPHEMERALS, &buffer("/"));
    assert_eq!((err, paths.len()), (0, 4 + 100_000 / harness.scale * 13));
}

fn close_session_with_ephemerals(harness: &mut Harness) {
    let client = open(harness);
    let other_client = open(harness);
    fill(harness, client, "/e", 100_000 / harness.scale, EPHEMERAL);
    call_ok(harness, other_client, op::GET_CHILDREN, &read_record("/e", true));
    harness.start_measuring();
    call(harness, client, op::CLOSE_SESSION, b"");
    harness.stop_measuring();
    let (err, names) = call(harness, other_client, op::GET_CHILDREN, &read_record("/e", false));
    assert_eq!((err, names), (0, vec![0; 4]));
}

fn large_multi_read(harness: &mut Harness) {
    let client = open(harness);
    fill(harness, client, "/c", 20_000 / harness.scale, 0);
    call_ok(harness, client, op::CREATE, &create_with("/d", &vec![1; 10_000], acl::OPEN, 0));
    let gets = vec![(op::GET_DATA, read_record("/d", false)); 1_000 / harness.scale];
    let lists = vec![(op::GET_CHILDREN, read_record("/c", false)); 20];
    harness.start_measuring();
    call_ok(harness, client, op::MULTI_READ, &multi([gets, lists].concat()));
}

fn set_watches(harness: &mut Harness) {
    let client = open(harness);
    let paths: Vec<String> = (0..30_000 / harness.scale).map(|n| format!("/no/{n:06}")).collect();
    let record = set_watches_record(i64::MAX, &[&[], &paths, &[]]);
    harness.start_measuring();
    call_ok(harness, client, op::SET_WATCHES, &record);
    harness.disconnect(client);
}

fn many_watchers(harness: &mut Harness) {
    for _ in 0..20_000 / harness.scale {
        let client = open(harness);
        call(harness, client, op::EXISTS, &read_record("/h", true));
    }
    let client = open(harness);
    harness.start_measuring();
    call_ok(harness, client, op::CREATE, &create("/h"));
}

fn deep_path(harness: &mut Harness) {
    let client = open(harness);
    let other_client = open(harness);
    let mut path = String::new();
    for _ in 0..10_000 / harness.scale {
        path += "/a";
        call_ok(harness, client, op::CREATE, &create(&path));
    }
    call_ok(harness, other_client, op::ADD_WATCH, &path_and_int("/", 1));
    harness.start_measuring();
    call_ok(harness, client, op::CREATE, &create(&(path + "/b")));
}

fn ttl_nodes(harness: &mut Harness) {
    let client = open(harness);
    call_ok(harness, client, op::CREATE, &create("/t"));
    for from in (0..100_000 / harness.scale).step_by(10_000) {
        let create_op = |n| {
            let mut record = create_with(format!("/t/{n:06}"), b"", acl::OPEN, 5);
            record.put_i64(1 << 39);
            (op::CREATE_TTL, record)
        };
        call_ok(harness, client, op::MULTI, &multi((from..from + 10_000).map(create_op)));
    }
    harness.start_measuring();
    harness.world.run_timers(Nanos::from_millis(30_000));
    harness.world.run_timers(Nanos::from_millis(35_000));
}
