//! Permission comes before hashing, decompressing and logging, and the account limits what calls hold.

use std::sync::Arc;

use quorate_doors::Standing;
use quorate_doors::etcd::LEVEL;
use quorate_pipeline::account::Account;
use quorate_pipeline::parcel::EdgeOut;
use quorate_wire::client::Heard;
use quorate_wire::gzip::{Gzip, Press};
use quorate_wire::hpack;
use quorate_wire::http2::{frame, put_head};
use quorate_wire::protobuf::put_bytes;

use super::users::turn_on;
use super::{Client, world};
use crate::world::World;

const PUT: &str = "/etcdserverpb.KV/Put";
const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";

pub(super) fn pair(first: &[u8], second: &[u8]) -> Vec<u8> {
    let mut message = Vec::new();
    put_bytes(&mut message, 1, first);
    put_bytes(&mut message, 2, second);
    message
}

/// Tells the doors that authentication is on, as the apply stage does.
pub(super) fn publish_users(world: &mut World) {
    let standing = Standing { level: LEVEL, ..Standing::default() };
    standing.pulse.auth_revision.set(1);
    world.say(EdgeOut::Standing(standing.into()));
    world.settle();
    world.logged.clear();
}

fn codes(heard: Vec<Heard>) -> Vec<u8> {
    heard
        .iter()
        .filter_map(|heard| if let Heard::Ended(_, code, _) = heard { Some(*code) } else { None })
        .collect()
}

fn add_users(world: &mut World, client: &mut Client, count: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for n in 0..count {
        client.grpc.call(
            &mut out,
            USER_ADD,
            &pair(format!("{}-{n}", client.conn.slot).as_bytes(), b"secret"),
        );
    }
    codes(client.tell(world, &out))
}

fn compressed_puts(client: &mut Client, count: usize) -> Vec<u8> {
    let (mut packed, mut header, mut out) = (Vec::new(), Vec::new(), Vec::new());
    Gzip::default().put(&mut Press::default(), &pair(b"a", &vec![0; 500_000]), true, &mut packed);
    hpack::put(&mut header, (0, b"grpc-encoding"), b"gzip");
    for _ in 0..count {
        let start = out.len();
        let stream = client.grpc.begin(&mut out, PUT);
        out[start + 4] &= !frame::END_HEADERS;
        put_head(&mut out, header.len(), frame::CONTINUATION, frame::END_HEADERS, stream);
        out.extend_from_slice(&header);
        let flag = out.len() + frame::HEAD;
        client.grpc.say(&mut out, stream, &packed, true);
        out[flag] = 1;
    }
    out
}

#[test]
fn only_root_has_a_new_password_hashed() {
    let mut world = world();
    turn_on(&mut world);
    for (slot, name, wanted) in [(0, None, &[3][..]), (1, Some("CN=ann"), &[7]), (2, Some("CN=root"), &[])] {
        let mut client = Client::named(&mut world, slot, name);
        assert_eq!(add_users(&mut world, &mut client, 1), wanted);
        assert_eq!(world.passwords.has_tasks(), wanted.is_empty());
    }
}

#[test]
fn the_jobs_of_a_closed_connection_are_dropped() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    add_users(&mut world, &mut client, 10);
    assert!(world.passwords.has_tasks());
    world.end(client.conn);
    assert!(!world.passwords.has_tasks());
}

#[test]
fn addresses_and_their_connections_take_turns_at_hashing() {
    let mut world = world();
    let (mut greedy, mut neighbour) = (Client::new(&mut world, 0), Client::new(&mut world, 1));
    world.from = "10.0.0.1:9".parse().unwrap();
    let mut other = Client::new(&mut world, 2);
    assert_eq!(add_users(&mut world, &mut greedy, 70), [8; 6]);
    add_users(&mut world, &mut neighbour, 1);
    add_users(&mut world, &mut other, 2);
    for _ in 0..4 {
        world.passwords.work();
    }
    assert_eq!(codes(neighbour.tell(&mut world, b"")), [0]);
    assert_eq!(codes(other.tell(&mut world, b"")), [0, 0]);
}

#[test]
fn a_write_without_a_user_is_not_logged() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    publish_users(&mut world);
    assert_eq!(client.call(&mut world, PUT, &pair(b"a", b"")).1, 0, "the node lags: authentication is off");
    turn_on(&mut world);
    world.logged.clear();
    assert_eq!(client.call(&mut world, PUT, &pair(b"a", b"")).1, 3);
    let login = pair(&[b'n'; 10_000], b"");
    assert_eq!(client.call(&mut world, "/etcdserverpb.Auth/Authenticate", &login).1, 3);
    assert!(world.logged.is_empty());
}

#[test]
fn a_large_request_without_a_user_is_not_decompressed() {
    let mut world = world();
    turn_on(&mut world);
    publish_users(&mut world);
    let mut client = Client::new(&mut world, 0);
    let (out, work) = (compressed_puts(&mut client, 1), world.edge.work());
    assert_eq!(codes(client.tell(&mut world, &out)), [3]);
    assert!(world.logged.is_empty() && world.edge.work() - work < 100_000);
}

#[test]
fn a_node_that_lags_accepts_a_large_request_without_a_user() {
    let mut world = world();
    publish_users(&mut world);
    let mut client = Client::new(&mut world, 0);
    let out = compressed_puts(&mut client, 1);
    assert_eq!(codes(client.tell(&mut world, &out)), [0]);
}

#[test]
fn a_turn_decompresses_one_large_request() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    let out = compressed_puts(&mut client, 5);
    world.logged.clear();
    world.bytes(client.conn, &out);
    world.turn();
    assert_eq!(world.logged.len(), 1);
    assert_eq!(codes(client.tell(&mut world, b"")), [0; 5]);
}

#[test]
fn unfinished_messages_and_watches_are_charged_until_their_calls_end() {
    let watch = pair(&pair(&[b'k'; 1000], b""), b"");
    let unfinished = |client: &mut Client, out: &mut Vec<u8>| {
        let stream = client.grpc.begin(out, PUT);
        client.grpc.say(out, stream, &[0; 8 * frame::SIZE_MAX - 5], false);
        out.truncate(out.len() - frame::HEAD - frame::SIZE_MAX);
        stream
    };
    let watching = |client: &mut Client, out: &mut Vec<u8>| {
        let stream = client.grpc.begin(out, "/etcdserverpb.Watch/Watch");
        (0..50).for_each(|_| client.grpc.say(out, stream, &watch, false));
        stream
    };
    check_charges("requests", unfinished);
    check_charges("watches", watching);
}

/// `open` writes a call that holds more than 100 KB.
fn check_charges(holder: &str, open: impl Fn(&mut Client, &mut Vec<u8>) -> u32) {
    let (mut world, account) = (world(), Arc::new(Account::new(1 << 20, 1)));
    world.edge.charge_to(account.clone(), 0);
    let held = || account.holders().find(|(name, _)| *name == holder).unwrap().1;
    let (mut client, mut out) = (Client::new(&mut world, 0), Vec::new());
    let stream = open(&mut client, &mut out);
    client.tell(&mut world, &std::mem::take(&mut out));
    assert!(held() > 100_000, "{holder}: {}", held());
    client.grpc.cancel(&mut out, stream);
    client.tell(&mut world, &std::mem::take(&mut out));
    assert!(held() < 4_000, "{holder}: {}", held());
    for _ in 0..10 {
        open(&mut client, &mut out);
    }
    client.tell(&mut world, &out);
    assert_eq!((held(), &world.net.closed[..]), (0, &[client.conn][..]));
}

#[test]
fn a_turn_parses_few_large_transactions() {
    let mut world = world();
    let (mut client, mut out, mut nested) = (Client::new(&mut world, 0), Vec::new(), Vec::new());
    put_bytes(&mut nested, 4, &pair(b"", &pair(&pair(b"k", b""), b"")).repeat(20));
    for _ in 0..40 {
        client.grpc.call(&mut out, "/etcdserverpb.KV/Txn", &pair(b"", &nested).repeat(20));
    }
    world.logged.clear();
    world.bytes(client.conn, &out);
    world.turn();
    assert!((1..10).contains(&world.logged.len()), "{}", world.logged.len());
    assert_eq!(codes(client.tell(&mut world, b"")), [0; 40]);
}
