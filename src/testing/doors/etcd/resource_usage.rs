//! Tests that permissions are checked before a request is hashed, decompressed or proposed, and
//! that the memory of calls is charged to the node's `MemoryAccount`.

use std::sync::Arc;

use quorate_api::door::ClusterView;
use quorate_api::{Meter, Realm};
use quorate_codecs::gzip::{Compressor, GzipStream};
use quorate_codecs::hpack;
use quorate_codecs::http2::{frame, put_frame_header};
use quorate_kv::Kv;

use super::users::enable_auth;
use super::*;

const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";

/// Notifies the doors that authentication is enabled, as the apply stage does during recovery.
pub(super) fn publish_auth_enabled(world: &mut World) {
    let cluster_view = ClusterView::default();
    Kv::new().publish(cluster_view.live.gauges(Kv::ID), false);
    world.send_to_edge(EdgeOut::ClusterView(cluster_view.into()));
    world.run_until_idle();
    world.logged_commands.clear();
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
    status_codes(&client.exchange(world, &out))
}

fn compressed_puts(client: &mut Client, count: usize) -> Vec<u8> {
    let mut gzip_message = Vec::new();
    let mut header = Vec::new();
    let mut out = Vec::new();
    GzipStream::default().put(
        &mut Compressor::default(),
        &pair(b"a", &vec![0; 500_000]),
        true,
        &mut gzip_message,
        &Meter::unlimited(),
    );
    hpack::put_header(&mut header, (0, b"grpc-encoding"), b"gzip");
    for _ in 0..count {
        let start = out.len();
        let stream = client.grpc.start_call(&mut out, PUT);
        out[start + 4] &= !frame::END_HEADERS;
        put_frame_header(&mut out, header.len(), frame::CONTINUATION, frame::END_HEADERS, stream);
        out.extend_from_slice(&header);
        let flag_offset = out.len() + frame::HEADER_BYTES;
        client.grpc.write_message(&mut out, stream, &gzip_message, true);
        out[flag_offset] = 1;
    }
    out
}

#[test]
fn new_passwords_are_hashed_only_for_root() {
    let mut world = world();
    enable_auth(&mut world);
    world.edge.workers().attach();
    for (slot, name, expected) in
        [(0, None, &[3][..]), (1, Some("CN=ann"), &[7]), (2, Some("CN=root"), &[])]
    {
        let mut client = Client::with_subject(&mut world, slot, name);
        assert_eq!(add_users(&mut world, &mut client, 1), expected);
        assert_eq!(world.edge.workers().has_jobs(), expected.is_empty());
    }
}

#[test]
fn the_jobs_of_a_closed_connection_are_dropped() {
    let (mut world, mut client) = setup();
    world.edge.workers().attach();
    add_users(&mut world, &mut client, 10);
    assert!(world.edge.workers().has_jobs());
    world.disconnect(client.conn);
    world.turn();
    assert!(!world.edge.workers().has_jobs());
}

#[test]
fn hashing_is_fair_across_addresses_and_connections() {
    let mut world = world();
    let mut greedy_client = Client::new(&mut world, 0);
    let mut same_host_client = Client::new(&mut world, 1);
    world.client_address = "10.0.0.1:9".parse().unwrap();
    let mut remote_client = Client::new(&mut world, 2);
    world.edge.workers().attach();
    add_users(&mut world, &mut greedy_client, 70);
    add_users(&mut world, &mut same_host_client, 1);
    add_users(&mut world, &mut remote_client, 2);
    for _ in 0..4 {
        world.edge.workers().run_next();
    }
    assert_eq!(status_codes(&same_host_client.exchange(&mut world, b"")), [0]);
    assert_eq!(status_codes(&remote_client.exchange(&mut world, b"")), [0, 0]);
}

#[test]
fn a_write_without_a_user_is_not_logged() {
    let (mut world, mut client) = setup();
    publish_auth_enabled(&mut world);
    assert_eq!(
        client.call(&mut world, PUT, &pair(b"a", b"")).1,
        0,
        "the node lags: authentication is off"
    );
    enable_auth(&mut world);
    world.logged_commands.clear();
    assert_eq!(client.call(&mut world, PUT, &pair(b"a", b"")).1, 3);
    let login_request = pair(&[b'n'; 10_000], b"");
    assert_eq!(client.call(&mut world, "/etcdserverpb.Auth/Authenticate", &login_request).1, 3);
    assert!(world.logged_commands.is_empty());
}

#[test]
fn a_large_request_without_a_user_is_not_decompressed() {
    let mut world = world();
    enable_auth(&mut world);
    publish_auth_enabled(&mut world);
    let mut client = Client::new(&mut world, 0);
    let out = compressed_puts(&mut client, 1);
    let work_before = world.edge.total_work();
    assert_eq!(status_codes(&client.exchange(&mut world, &out)), [3]);
    assert!(world.logged_commands.is_empty() && world.edge.total_work() - work_before < 100_000);
}

#[test]
fn a_node_that_lags_accepts_a_large_request_without_a_user() {
    let mut world = world();
    publish_auth_enabled(&mut world);
    let mut client = Client::new(&mut world, 0);
    let out = compressed_puts(&mut client, 1);
    assert_eq!(status_codes(&client.exchange(&mut world, &out)), [0]);
}

#[test]
fn a_worker_decompresses_one_large_request_of_a_connection_at_a_time() {
    let (mut world, mut client) = setup();
    let workers = world.edge.workers().clone();
    workers.attach();
    let out = compressed_puts(&mut client, 5);
    assert!(status_codes(&client.exchange(&mut world, &out)).is_empty());

    for _ in 0..5 {
        assert!(workers.run_next().is_some() && !workers.has_jobs());
        assert_eq!(status_codes(&client.exchange(&mut world, b"")), [0]);
    }
}

#[test]
fn unfinished_messages_and_watches_are_charged_until_their_calls_end() {
    let watch_request = pair(&pair(&[b'k'; 1000], b""), b"");
    let open_partial_put = |client: &mut Client, out: &mut Vec<u8>| {
        let stream = client.grpc.start_call(out, PUT);
        client.grpc.write_message(out, stream, &[0; 8 * frame::SIZE_MAX - 5], false);
        out.truncate(out.len() - frame::HEADER_BYTES - frame::SIZE_MAX);
        stream
    };
    let open_watches = |client: &mut Client, out: &mut Vec<u8>| {
        let stream = client.grpc.start_call(out, WATCH);
        (0..50).for_each(|_| client.grpc.write_message(out, stream, &watch_request, false));
        stream
    };
    check_charges("requests", open_partial_put);
    check_charges("watches", open_watches);
}

/// Checks that a call's memory is charged to `category` until the call ends. `open` encodes a call
/// that holds more than 100 KB.
fn check_charges(category: &str, open: impl Fn(&mut Client, &mut Vec<u8>) -> u32) {
    let mut world = world();
    let account = Arc::new(MemoryAccount::new(1 << 20, 1));
    world.edge.set_account(account.clone(), 0);
    let charged_bytes =
        || account.usage_by_category().find(|(name, _)| *name == category).unwrap().1;
    let mut client = Client::new(&mut world, 0);
    let mut out = Vec::new();
    let stream = open(&mut client, &mut out);
    client.exchange(&mut world, &std::mem::take(&mut out));
    assert!(charged_bytes() > 100_000, "{category}: {}", charged_bytes());
    client.grpc.cancel(&mut out, stream);
    client.exchange(&mut world, &std::mem::take(&mut out));
    assert!(charged_bytes() < 4_000, "{category}: {}", charged_bytes());
    for _ in 0..10 {
        open(&mut client, &mut out);
    }
    client.exchange(&mut world, &out);
    assert_eq!((charged_bytes(), &world.net.closed[..]), (0, &[client.conn][..]));
}

#[test]
fn a_turn_parses_few_large_transactions() {
    let (mut world, mut client) = setup();
    let nested_txn = bytes(4, &bytes(2, &bytes(1, &bytes(1, b"k"))).repeat(20));
    let out = client.encode_calls("/etcdserverpb.KV/Txn", &bytes(2, &nested_txn).repeat(20), 40);
    world.logged_commands.clear();
    world.send_bytes(client.conn, &out);
    world.turn();
    assert!((1..10).contains(&world.logged_commands.len()), "{}", world.logged_commands.len());
    assert_eq!(status_codes(&client.exchange(&mut world, b"")), [0; 40]);
}
