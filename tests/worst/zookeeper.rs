//! The most expensive requests at the ZooKeeper door.

use quorate_base::Nanos;
use quorate_doors::zk;
use quorate_realms::tree::acl;
use quorate_realms::tree::jute::Write as _;
use quorate_realms::tree::ops::op;

use crate::Case;
use crate::stand::{Stand, Took};

pub const CASES: &[Case] = &[
    Case { name: "zk: a multi of creates", turns: 5, run: creates },
    Case { name: "zk: a multi of checks that fails at its end", turns: 5, run: checks },
    Case { name: "zk: a multi that fails behind its creates", turns: 5, run: taken_back },
    Case { name: "zk: a multi under a parent with much data", turns: 5, run: heavy_parent },
    Case { name: "zk: an access list as long as a frame", turns: 0, run: long_list },
    Case { name: "zk: a multi on nodes with long access lists", turns: 5, run: long_lists },
    Case { name: "zk: children of a large node", turns: 2, run: children },
    Case { name: "zk: all below a large node is counted", turns: 2, run: all_children },
    Case { name: "zk: a quota on a large node", turns: 2, run: quota },
    Case { name: "zk: ephemerals of a session", turns: 2, run: ephemerals },
    Case { name: "zk: a session ends with all its ephemerals", turns: 20, run: close },
    Case { name: "zk: a multi that reads much", turns: 5, run: reads },
    Case { name: "zk: watches set anew, and their client leaves", turns: 1, run: set_watches },
    Case { name: "zk: one event for many watchers", turns: 1, run: herd },
    Case { name: "zk: a change far below the root", turns: 0, run: deep },
    Case { name: "zk: nodes with a time to live are looked after", turns: 1, run: mortals },
];

/// The limit for a request in these tests: it leaves some room for the frame's head.
const FRAME: usize = 1_040_000;

fn open(stand: &mut Stand) -> u32 {
    let client = stand.connect(zk::PLAIN);
    let mut hello = Vec::new();
    hello.put_i32(0);
    hello.put_i64(0);
    hello.put_i32(40_000);
    hello.put_i64(0);
    hello.put_bytes(&[0; 16]);
    hello.put_bool(false);
    stand.send(client, &framed(&hello));
    client
}

fn framed(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_bytes(body);
    out
}

/// The error of a request, and the rest of its reply.
fn ask(stand: &mut Stand, client: u32, code: i32, record: &[u8]) -> (i32, Vec<u8>) {
    let mut body = Vec::new();
    body.put_i32(1);
    body.put_i32(code);
    body.extend_from_slice(record);
    let reply = stand.send(client, &framed(&body));
    assert!(reply.len() >= 20, "no reply to {code}");
    (i32::from_be_bytes(reply[16..20].try_into().unwrap()), reply[20..].to_vec())
}

fn done(stand: &mut Stand, client: u32, code: i32, record: &[u8]) {
    assert_eq!(ask(stand, client, code, record).0, 0);
}

fn create(path: &[u8], data: &[u8], list: &[u8], flags: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bytes(data);
    record.extend_from_slice(list);
    record.put_i32(flags);
    record
}

fn with_int(path: &[u8], n: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_i32(n);
    record
}

fn watched(path: &[u8], watch: bool) -> Vec<u8> {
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

fn ended(mut record: Vec<u8>) -> Vec<u8> {
    record.put_i32(-1);
    record.put_bool(true);
    record.put_i32(-1);
    assert!(record.len() < FRAME, "{} bytes", record.len());
    record
}

/// Creates children of `/parent`, and the parent if it does not exist.
fn fill(stand: &mut Stand, client: u32, parent: &str, count: usize, flags: i32) {
    ask(stand, client, op::CREATE, &create(parent.as_bytes(), b"", acl::OPEN, 0));
    for from in (0..count).step_by(10_000) {
        let one = |n| create(format!("{parent}/{n:06}").as_bytes(), b"", acl::OPEN, flags);
        let record = ended(multi(op::CREATE, (from..count.min(from + 10_000)).map(one)));
        done(stand, client, op::MULTI, &record);
    }
}

fn creates(stand: &mut Stand) -> Took {
    let client = open(stand);
    let one = |n| create(format!("/{n:05}").as_bytes(), b"", acl::OPEN, 0);
    let record = ended(multi(op::CREATE, (0..15_000 / stand.scale).map(one)));
    stand.measure();
    done(stand, client, op::MULTI, &record);
    stand.took.clone()
}

fn checks(stand: &mut Stand) -> Took {
    let client = open(stand);
    let mut record = multi(op::CHECK, (0..45_000 / stand.scale).map(|_| with_int(b"/", -1)));
    record.extend(multi(op::CHECK, std::iter::once(with_int(b"/no", -1))));
    stand.measure();
    ask(stand, client, op::MULTI, &ended(record));
    stand.took.clone()
}

fn taken_back(stand: &mut Stand) -> Took {
    let client = open(stand);
    let one = |n| create(format!("/{n:05}").as_bytes(), b"", acl::OPEN, 0);
    let mut record = multi(op::CREATE, (0..15_000 / stand.scale).map(one));
    record.extend(multi(op::CHECK, std::iter::once(with_int(b"/no", -1))));
    stand.measure();
    ask(stand, client, op::MULTI, &ended(record));
    let took = stand.took.clone();
    assert_eq!(ask(stand, client, op::EXISTS, &watched(b"/00000", false)).0, -101, "it was taken back");
    took
}

fn heavy_parent(stand: &mut Stand) -> Took {
    let client = open(stand);
    done(stand, client, op::CREATE, &create(b"/p", &vec![1; 1_000_000], acl::OPEN, 0));
    let one = |n| create(format!("/p/{n:05}").as_bytes(), b"", acl::OPEN, 0);
    let record = ended(multi(op::CREATE, (0..2_000 / stand.scale).map(one)));
    stand.measure();
    done(stand, client, op::MULTI, &record);
    stand.took.clone()
}

/// An access list of `entries` entries, each for another address.
fn list(entries: usize) -> Vec<u8> {
    let mut list = Vec::new();
    list.put_i32(entries as i32);
    for n in 0..entries as u32 {
        list.put_i32(31);
        list.put_bytes(b"ip");
        list.put_bytes(std::net::Ipv4Addr::from_bits(n << 8 | 1).to_string().as_bytes());
    }
    list
}

fn long_list(stand: &mut Stand) -> Took {
    let client = open(stand);
    let record = create(b"/a", b"", &list(40_000 / stand.scale), 0);
    stand.measure();
    ask(stand, client, op::CREATE, &record);
    stand.took.clone()
}

fn long_lists(stand: &mut Stand) -> Took {
    let client = open(stand);
    // The longest list that is accepted, with the client itself at its end.
    let mut longest = list(500);
    longest[..4].copy_from_slice(&501i32.to_be_bytes());
    longest.put_i32(31);
    longest.put_bytes(b"ip");
    longest.put_bytes(b"127.0.0.1");
    done(stand, client, op::CREATE, &create(b"/a", b"", &longest, 0));
    let record = ended(multi(
        op::SET_DATA,
        (0..25_000 / stand.scale).map(|_| {
            let mut part = Vec::new();
            part.put_bytes(b"/a");
            part.put_bytes(b"");
            part.put_i32(-1);
            part
        }),
    ));
    let other = open(stand);
    done(stand, other, op::EXISTS, &watched(b"/a", true));
    stand.measure();
    done(stand, client, op::MULTI, &record);
    stand.took.clone()
}

fn children(stand: &mut Stand) -> Took {
    let client = open(stand);
    fill(stand, client, "/c", 100_000 / stand.scale, 0);
    stand.measure();
    let (err, names) = ask(stand, client, op::GET_CHILDREN2, &watched(b"/c", false));
    assert_eq!((err, names.len()), (0, 4 + 100_000 / stand.scale * 10 + 68));
    stand.took.clone()
}

fn all_children(stand: &mut Stand) -> Took {
    let client = open(stand);
    fill(stand, client, "/c", 100_000 / stand.scale, 0);
    let mut record = Vec::new();
    record.put_bytes(b"/c");
    stand.measure();
    let (err, count) = ask(stand, client, op::GET_ALL_CHILDREN_NUMBER, &record);
    assert_eq!((err, count), (0, (100_000 / stand.scale as i32).to_be_bytes().to_vec()));
    stand.took.clone()
}

fn quota(stand: &mut Stand) -> Took {
    let client = open(stand);
    fill(stand, client, "/c", 100_000 / stand.scale, 0);
    done(stand, client, op::CREATE, &create(b"/zookeeper/quota/c", b"", acl::OPEN, 0));
    let limits = create(b"/zookeeper/quota/c/zookeeper_limits", b"count=9,bytes=-1", acl::OPEN, 0);
    done(stand, client, op::CREATE, &limits);
    stand.measure();
    let stats = create(b"/zookeeper/quota/c/zookeeper_stats", b"count=0,bytes=0", acl::OPEN, 0);
    done(stand, client, op::CREATE, &stats);
    let took = stand.took.clone();
    let data = ask(stand, client, op::GET_DATA, &watched(b"/zookeeper/quota/c/zookeeper_stats", false)).1;
    let wanted = format!("count={},bytes=0", 100_000 / stand.scale + 1);
    assert!(data[4..].starts_with(wanted.as_bytes()), "{}", String::from_utf8_lossy(&data));
    took
}

fn ephemerals(stand: &mut Stand) -> Took {
    let client = open(stand);
    fill(stand, client, "/e", 100_000 / stand.scale, 1);
    let mut record = Vec::new();
    record.put_bytes(b"/");
    stand.measure();
    let (err, paths) = ask(stand, client, op::GET_EPHEMERALS, &record);
    assert_eq!((err, paths.len()), (0, 4 + 100_000 / stand.scale * 13));
    stand.took.clone()
}

fn close(stand: &mut Stand) -> Took {
    let (client, other) = (open(stand), open(stand));
    fill(stand, client, "/e", 100_000 / stand.scale, 1);
    done(stand, other, op::GET_CHILDREN, &watched(b"/e", true));
    stand.measure();
    ask(stand, client, op::CLOSE_SESSION, b"");
    let took = stand.took.clone();
    let (err, names) = ask(stand, other, op::GET_CHILDREN, &watched(b"/e", false));
    assert_eq!((err, names), (0, vec![0; 4]));
    took
}

fn reads(stand: &mut Stand) -> Took {
    let client = open(stand);
    fill(stand, client, "/c", 20_000 / stand.scale, 0);
    done(stand, client, op::CREATE, &create(b"/d", &vec![1; 10_000], acl::OPEN, 0));
    let mut record = multi(op::GET_DATA, (0..1_000 / stand.scale).map(|_| watched(b"/d", false)));
    record.extend(multi(op::GET_CHILDREN, (0..20).map(|_| watched(b"/c", false))));
    stand.measure();
    done(stand, client, op::MULTI_READ, &ended(record));
    stand.took.clone()
}

fn set_watches(stand: &mut Stand) -> Took {
    let client = open(stand);
    let mut record = Vec::new();
    record.put_i64(i64::MAX);
    for kind in 0..3 {
        let count = 30_000 / stand.scale as i32;
        record.put_i32(if kind == 1 { count } else { 0 });
        (0..if kind == 1 { count } else { 0 })
            .for_each(|n| record.put_bytes(format!("/no/{n:06}").as_bytes()));
    }
    stand.measure();
    done(stand, client, op::SET_WATCHES, &record);
    stand.hang_up(client);
    stand.took.clone()
}

fn herd(stand: &mut Stand) -> Took {
    for _ in 0..20_000 / stand.scale {
        let client = open(stand);
        ask(stand, client, op::EXISTS, &watched(b"/h", true));
    }
    let client = open(stand);
    stand.measure();
    done(stand, client, op::CREATE, &create(b"/h", b"", acl::OPEN, 0));
    stand.took.clone()
}

fn deep(stand: &mut Stand) -> Took {
    let (client, other) = (open(stand), open(stand));
    let mut path = Vec::new();
    for _ in 0..10_000 / stand.scale {
        path.extend_from_slice(b"/a");
        done(stand, client, op::CREATE, &create(&path, b"", acl::OPEN, 0));
    }
    done(stand, other, op::ADD_WATCH, &with_int(b"/", 1));
    stand.measure();
    path.extend_from_slice(b"/b");
    done(stand, client, op::CREATE, &create(&path, b"", acl::OPEN, 0));
    stand.took.clone()
}

fn mortals(stand: &mut Stand) -> Took {
    let client = open(stand);
    done(stand, client, op::CREATE, &create(b"/t", b"", acl::OPEN, 0));
    for from in (0..100_000 / stand.scale).step_by(10_000) {
        let one = |n| {
            let mut record = create(format!("/t/{n:06}").as_bytes(), b"", acl::OPEN, 5);
            record.put_i64(1 << 39);
            record
        };
        done(stand, client, op::MULTI, &ended(multi(op::CREATE_TTL, (from..from + 10_000).map(one))));
    }
    stand.measure();
    stand.wait(Nanos::from_millis(30_000));
    stand.wait(Nanos::from_millis(35_000));
    stand.took.clone()
}
