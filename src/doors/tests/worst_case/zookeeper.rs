//! The most expensive requests at the ZooKeeper door.

use quorate_base::{ConnId, Nanos};
use quorate_doors::zk;
use quorate_realms::tree::acl;
use quorate_realms::tree::jute::Write as _;
use quorate_realms::tree::ops::op;

use super::{Case, Harness};
use crate::world::Cost;

pub const CASES: &[Case] = &[
    Case { name: "zk: a multi of creates", min_turns: 5, run: creates },
    Case { name: "zk: a multi of checks that fails at its end", min_turns: 5, run: checks },
    Case { name: "zk: a multi that fails behind its creates", min_turns: 5, run: rolled_back_multi },
    Case { name: "zk: a multi under a parent with much data", min_turns: 5, run: heavy_parent },
    Case { name: "zk: an access list as long as a frame", min_turns: 0, run: long_acl },
    Case { name: "zk: a multi on nodes with long access lists", min_turns: 5, run: long_acls },
    Case { name: "zk: children of a large node", min_turns: 2, run: children },
    Case { name: "zk: all below a large node is counted", min_turns: 2, run: all_children },
    Case { name: "zk: a quota on a large node", min_turns: 2, run: quota },
    Case { name: "zk: ephemerals of a session", min_turns: 2, run: ephemerals },
    Case { name: "zk: a session ends with all its ephemerals", min_turns: 20, run: close },
    Case { name: "zk: a multi that reads much", min_turns: 5, run: reads },
    Case { name: "zk: watches set anew, and their client leaves", min_turns: 1, run: set_watches },
    Case { name: "zk: one event for many watchers", min_turns: 1, run: many_watchers },
    Case { name: "zk: a change far below the root", min_turns: 0, run: deep_path },
    Case { name: "zk: nodes with a time to live are looked after", min_turns: 1, run: ttl_nodes },
];

/// The maximum record size in these tests, which leaves space for the frame header.
const FRAME_MAX: usize = 1_040_000;

fn open(harness: &mut Harness) -> ConnId {
    let client = harness.connect(zk::PLAIN_LISTENER);
    let mut hello = Vec::new();
    hello.put_i32(0);
    hello.put_i64(0);
    hello.put_i32(40_000);
    hello.put_i64(0);
    hello.put_bytes(&[0; 16]);
    hello.put_bool(false);
    harness.send(client, &framed(&hello));
    client
}

fn framed(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_bytes(body);
    out
}

/// Sends a request. Returns the reply's error code and body.
fn call(harness: &mut Harness, client: ConnId, code: i32, record: &[u8]) -> (i32, Vec<u8>) {
    let mut body = Vec::new();
    body.put_i32(1);
    body.put_i32(code);
    body.extend_from_slice(record);
    let reply = harness.send(client, &framed(&body));
    assert!(reply.len() >= 20, "no reply to {code}");
    (i32::from_be_bytes(reply[16..20].try_into().unwrap()), reply[20..].to_vec())
}

fn call_ok(harness: &mut Harness, client: ConnId, code: i32, record: &[u8]) {
    assert_eq!(call(harness, client, code, record).0, 0);
}

fn create(path: &[u8], data: &[u8], acl_bytes: &[u8], flags: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bytes(data);
    record.extend_from_slice(acl_bytes);
    record.put_i32(flags);
    record
}

fn path_with_int(path: &[u8], value: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_i32(value);
    record
}

fn path_with_watch(path: &[u8], watch: bool) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bool(watch);
    record
}

fn multi(code: i32, parts: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut record = Vec::new();
    for part in parts {
        record.put_i32(code);
        record.put_bool(false);
        record.put_i32(-1);
        record.extend_from_slice(&part);
    }
    record
}

fn finish_multi(mut record: Vec<u8>) -> Vec<u8> {
    record.put_i32(-1);
    record.put_bool(true);
    record.put_i32(-1);
    assert!(record.len() < FRAME_MAX, "{} bytes", record.len());
    record
}

/// Creates `count` children of `parent`, and the parent itself if it does not exist.
fn fill(harness: &mut Harness, client: ConnId, parent: &str, count: usize, flags: i32) {
    call(harness, client, op::CREATE, &create(parent.as_bytes(), b"", acl::OPEN, 0));
    for from in (0..count).step_by(10_000) {
        let create_op = |n| create(format!("{parent}/{n:06}").as_bytes(), b"", acl::OPEN, flags);
        let record = finish_multi(multi(op::CREATE, (from..count.min(from + 10_000)).map(create_op)));
        call_ok(harness, client, op::MULTI, &record);
    }
}

fn creates(harness: &mut Harness) -> Cost {
    let client = open(harness);
    let create_op = |n| create(format!("/{n:05}").as_bytes(), b"", acl::OPEN, 0);
    let record = finish_multi(multi(op::CREATE, (0..15_000 / harness.scale).map(create_op)));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI, &record);
    harness.world.cost.clone()
}

fn checks(harness: &mut Harness) -> Cost {
    let client = open(harness);
    let mut record = multi(op::CHECK, (0..45_000 / harness.scale).map(|_| path_with_int(b"/", -1)));
    record.extend(multi(op::CHECK, std::iter::once(path_with_int(b"/no", -1))));
    harness.start_measuring();
    call(harness, client, op::MULTI, &finish_multi(record));
    harness.world.cost.clone()
}

fn rolled_back_multi(harness: &mut Harness) -> Cost {
    let client = open(harness);
    let create_op = |n| create(format!("/{n:05}").as_bytes(), b"", acl::OPEN, 0);
    let mut record = multi(op::CREATE, (0..15_000 / harness.scale).map(create_op));
    record.extend(multi(op::CHECK, std::iter::once(path_with_int(b"/no", -1))));
    harness.start_measuring();
    call(harness, client, op::MULTI, &finish_multi(record));
    let cost = harness.world.cost.clone();
    assert_eq!(call(harness, client, op::EXISTS, &path_with_watch(b"/00000", false)).0, -101, "it was taken back");
    cost
}

fn heavy_parent(harness: &mut Harness) -> Cost {
    let client = open(harness);
    call_ok(harness, client, op::CREATE, &create(b"/p", &vec![1; 1_000_000], acl::OPEN, 0));
    let create_op = |n| create(format!("/p/{n:05}").as_bytes(), b"", acl::OPEN, 0);
    let record = finish_multi(multi(op::CREATE, (0..2_000 / harness.scale).map(create_op)));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI, &record);
    harness.world.cost.clone()
}

/// Encodes an ACL with `entries` entries, each for a different IP address.
fn ip_acl(entries: usize) -> Vec<u8> {
    let mut acl_bytes = Vec::new();
    acl_bytes.put_i32(entries as i32);
    for n in 0..entries as u32 {
        acl_bytes.put_i32(31);
        acl_bytes.put_bytes(b"ip");
        acl_bytes.put_bytes(std::net::Ipv4Addr::from_bits(n << 8 | 1).to_string().as_bytes());
    }
    acl_bytes
}

fn long_acl(harness: &mut Harness) -> Cost {
    let client = open(harness);
    let record = create(b"/a", b"", &ip_acl(40_000 / harness.scale), 0);
    harness.start_measuring();
    call(harness, client, op::CREATE, &record);
    harness.world.cost.clone()
}

fn long_acls(harness: &mut Harness) -> Cost {
    let client = open(harness);
    // The longest ACL that the server accepts, with the client's own address last.
    let mut longest = ip_acl(500);
    longest[..4].copy_from_slice(&501i32.to_be_bytes());
    longest.put_i32(31);
    longest.put_bytes(b"ip");
    longest.put_bytes(b"127.0.0.1");
    call_ok(harness, client, op::CREATE, &create(b"/a", b"", &longest, 0));
    let record = finish_multi(multi(
        op::SET_DATA,
        (0..25_000 / harness.scale).map(|_| {
            let mut part = Vec::new();
            part.put_bytes(b"/a");
            part.put_bytes(b"");
            part.put_i32(-1);
            part
        }),
    ));
    let other = open(harness);
    call_ok(harness, other, op::EXISTS, &path_with_watch(b"/a", true));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI, &record);
    harness.world.cost.clone()
}

fn children(harness: &mut Harness) -> Cost {
    let client = open(harness);
    fill(harness, client, "/c", 100_000 / harness.scale, 0);
    harness.start_measuring();
    let (err, names) = call(harness, client, op::GET_CHILDREN2, &path_with_watch(b"/c", false));
    assert_eq!((err, names.len()), (0, 4 + 100_000 / harness.scale * 10 + 68));
    harness.world.cost.clone()
}

fn all_children(harness: &mut Harness) -> Cost {
    let client = open(harness);
    fill(harness, client, "/c", 100_000 / harness.scale, 0);
    let mut record = Vec::new();
    record.put_bytes(b"/c");
    harness.start_measuring();
    let (err, count) = call(harness, client, op::GET_ALL_CHILDREN_NUMBER, &record);
    assert_eq!((err, count), (0, (100_000 / harness.scale as i32).to_be_bytes().to_vec()));
    harness.world.cost.clone()
}

fn quota(harness: &mut Harness) -> Cost {
    let client = open(harness);
    fill(harness, client, "/c", 100_000 / harness.scale, 0);
    call_ok(harness, client, op::CREATE, &create(b"/zookeeper/quota/c", b"", acl::OPEN, 0));
    let limits = create(b"/zookeeper/quota/c/zookeeper_limits", b"count=9,bytes=-1", acl::OPEN, 0);
    call_ok(harness, client, op::CREATE, &limits);
    harness.start_measuring();
    let stats = create(b"/zookeeper/quota/c/zookeeper_stats", b"count=0,bytes=0", acl::OPEN, 0);
    call_ok(harness, client, op::CREATE, &stats);
    let cost = harness.world.cost.clone();
    let data = call(harness, client, op::GET_DATA, &path_with_watch(b"/zookeeper/quota/c/zookeeper_stats", false)).1;
    let expected = format!("count={},bytes=0", 100_000 / harness.scale + 1);
    assert!(data[4..].starts_with(expected.as_bytes()), "{}", String::from_utf8_lossy(&data));
    cost
}

fn ephemerals(harness: &mut Harness) -> Cost {
    let client = open(harness);
    fill(harness, client, "/e", 100_000 / harness.scale, 1);
    let mut record = Vec::new();
    record.put_bytes(b"/");
    harness.start_measuring();
    let (err, paths) = call(harness, client, op::GET_EPHEMERALS, &record);
    assert_eq!((err, paths.len()), (0, 4 + 100_000 / harness.scale * 13));
    harness.world.cost.clone()
}

fn close(harness: &mut Harness) -> Cost {
    let (client, other) = (open(harness), open(harness));
    fill(harness, client, "/e", 100_000 / harness.scale, 1);
    call_ok(harness, other, op::GET_CHILDREN, &path_with_watch(b"/e", true));
    harness.start_measuring();
    call(harness, client, op::CLOSE_SESSION, b"");
    let cost = harness.world.cost.clone();
    let (err, names) = call(harness, other, op::GET_CHILDREN, &path_with_watch(b"/e", false));
    assert_eq!((err, names), (0, vec![0; 4]));
    cost
}

fn reads(harness: &mut Harness) -> Cost {
    let client = open(harness);
    fill(harness, client, "/c", 20_000 / harness.scale, 0);
    call_ok(harness, client, op::CREATE, &create(b"/d", &vec![1; 10_000], acl::OPEN, 0));
    let mut record = multi(op::GET_DATA, (0..1_000 / harness.scale).map(|_| path_with_watch(b"/d", false)));
    record.extend(multi(op::GET_CHILDREN, (0..20).map(|_| path_with_watch(b"/c", false))));
    harness.start_measuring();
    call_ok(harness, client, op::MULTI_READ, &finish_multi(record));
    harness.world.cost.clone()
}

fn set_watches(harness: &mut Harness) -> Cost {
    let client = open(harness);
    let mut record = Vec::new();
    record.put_i64(i64::MAX);
    for kind in 0..3 {
        let count = 30_000 / harness.scale as i32;
        record.put_i32(if kind == 1 { count } else { 0 });
        (0..if kind == 1 { count } else { 0 }).for_each(|n| record.put_bytes(format!("/no/{n:06}").as_bytes()));
    }
    harness.start_measuring();
    call_ok(harness, client, op::SET_WATCHES, &record);
    harness.disconnect(client);
    harness.world.cost.clone()
}

fn many_watchers(harness: &mut Harness) -> Cost {
    for _ in 0..20_000 / harness.scale {
        let client = open(harness);
        call(harness, client, op::EXISTS, &path_with_watch(b"/h", true));
    }
    let client = open(harness);
    harness.start_measuring();
    call_ok(harness, client, op::CREATE, &create(b"/h", b"", acl::OPEN, 0));
    harness.world.cost.clone()
}

fn deep_path(harness: &mut Harness) -> Cost {
    let (client, other) = (open(harness), open(harness));
    let mut path = Vec::new();
    for _ in 0..10_000 / harness.scale {
        path.extend_from_slice(b"/a");
        call_ok(harness, client, op::CREATE, &create(&path, b"", acl::OPEN, 0));
    }
    call_ok(harness, other, op::ADD_WATCH, &path_with_int(b"/", 1));
    harness.start_measuring();
    path.extend_from_slice(b"/b");
    call_ok(harness, client, op::CREATE, &create(&path, b"", acl::OPEN, 0));
    harness.world.cost.clone()
}

fn ttl_nodes(harness: &mut Harness) -> Cost {
    let client = open(harness);
    call_ok(harness, client, op::CREATE, &create(b"/t", b"", acl::OPEN, 0));
    for from in (0..100_000 / harness.scale).step_by(10_000) {
        let create_op = |n| {
            let mut record = create(format!("/t/{n:06}").as_bytes(), b"", acl::OPEN, 5);
            record.put_i64(1 << 39);
            record
        };
        call_ok(harness, client, op::MULTI, &finish_multi(multi(op::CREATE_TTL, (from..from + 10_000).map(create_op))));
    }
    harness.start_measuring();
    harness.world.run_timers(Nanos::from_millis(30_000));
    harness.world.run_timers(Nanos::from_millis(35_000));
    harness.world.cost.clone()
}
