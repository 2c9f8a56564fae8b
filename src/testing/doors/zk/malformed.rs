//! Tests that each kind of bad input gets the right response and does not affect other clients.

use std::sync::Arc;

use quorate_api::door::UNSENT_BYTES_MAX;
use quorate_zookeeper::door::{Config, ServerStats, wire};
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::{Client, parse_frames, world, world_with_client};
use super::setup::{door, world_with_door};

/// Sends one request in a new session. Returns the error code and whether the connection closed.
/// Checks that a second session still works.
pub(super) fn call_in_new_session(code: i32, record: &[u8]) -> (Option<i32>, bool) {
    let mut world = world();
    let mut client = Client::new(&mut world);
    let mut other_client = Client::new(&mut world);
    client.send(&mut world, code, record);
    world.run_until_idle();
    let (out, is_closing) = world.take_output(client.conn);
    assert_eq!(
        other_client.call(&mut world, op::EXISTS, &read_record("/", false)).err,
        code::OK,
        "the other session works"
    );
    (parse_frames(&out).first().map(|frame| frame.err), is_closing)
}

/// The encoding of a null vector.
const NULL_ACL: &[u8] = &[0xff; 4];

fn create_in_new_session(path: &[u8], acl: &[u8]) -> (Option<i32>, bool) {
    call_in_new_session(op::CREATE, &create_with(path, b"v", acl, 0))
}

#[test]
fn the_frame_size_limit_matches_zookeeper() {
    let (mut world, mut client) = world_with_client();
    let overhead = 8 + 4 + 2 + 4 + acl::OPEN.len() + 4;
    let record =
        create_with("/a", &vec![b'x'; wire::DEFAULT_FRAME_MAX as usize - overhead], acl::OPEN, 0);
    assert_eq!(record.len() + 8, 1_048_575);
    assert_eq!(client.call(&mut world, op::CREATE, &record).err, code::OK);
    world.send_bytes(client.conn, &1_048_576i32.to_be_bytes());
    assert_eq!(
        world.take_output(client.conn),
        (vec![], true),
        "a larger frame closes the connection"
    );
}

#[test]
fn the_handshake_comes_first_and_only_once() {
    // A request in place of the handshake parses as an invalid handshake, or as one for an unknown
    // session.
    let mut world = world();
    let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
    assert!(world.exchange_zk(conn, &request_frame(1, op::CREATE, &create_record("/a"))).1);
    // A second handshake parses as a request with opcode 0.
    let client = Client::new(&mut world);
    let (out, is_closing) = world.exchange_zk(client.conn, &connect_frame(0, 10_000, 0, &[0; 16]));
    assert_eq!((parse_frames(&out)[0].err, is_closing), (code::UNIMPLEMENTED, true));
}

#[test]
fn timeouts_are_clamped() {
    for (requested_ms, granted_ms) in
        [(0, 4_000), (-5, 4_000), (i32::MIN, 4_000), (5_000, 5_000), (i32::MAX, 40_000)]
    {
        let mut world = world();
        let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
        let (out, _) = world.exchange_zk(conn, &connect_frame(0, requested_ms, 0, &[0; 16]));
        assert_eq!(
            i32::from_be_bytes(out[8..12].try_into().unwrap()),
            granted_ms,
            "asked for {requested_ms}"
        );
    }
}

#[test]
fn reserved_xids_work_in_ordinary_requests() {
    let (mut world, mut client) = world_with_client();
    for xid in [-1, -2, -4, -8, 0, i32::MIN, i32::MAX] {
        client.send_with_xid(&mut world, xid, op::EXISTS, &read_record("/", false));
        let replies = client.receive_all(&mut world);
        assert_eq!((replies.len(), replies[0].xid, replies[0].err), (1, xid, code::OK));
    }
}

#[test]
fn invalid_paths_are_rejected() {
    let long_path = [b"/".to_vec(), vec![b'a'; 1_000_000]].concat();
    let deep_path = b"/a".repeat(100_000);
    let bad_paths: [&[u8]; 17] = [
        b"",
        b"a",
        b"//",
        b"//a",
        b"/a//b",
        b"/.",
        b"/..",
        b"/a/.",
        b"/a/",
        b"/a\0b",
        b"/a\x01",
        b"/a\x7f",
        "/\u{85}".as_bytes(),
        "/\u{e000}".as_bytes(),
        "/\u{fff0}".as_bytes(),
        b"/\xed\xa0\x80",
        b"/\xff\xfe",
    ];
    for path in bad_paths {
        let (err, is_closing) = create_in_new_session(path, acl::OPEN);
        let path_text = String::from_utf8_lossy(path);
        // `NO_NODE` is also acceptable, because a missing parent takes precedence over a bad path.
        assert!(
            matches!(err, Some(code::BAD_ARGUMENTS | code::NO_NODE)) && !is_closing,
            "{path_text}: {err:?}"
        );
        let (err, is_closing) =
            call_in_new_session(op::GET_DATA, &[buffer(path), vec![0]].concat());
        assert!(
            (path.is_empty() || err == Some(code::NO_NODE)) && !is_closing,
            "{path_text}: {err:?}"
        );
    }
    for path in [&long_path, &deep_path] {
        let (err, is_closing) = create_in_new_session(path, acl::OPEN);
        assert!(matches!(err, Some(code::BAD_ARGUMENTS | code::NO_NODE)) && !is_closing, "{err:?}");
    }
}

#[test]
fn invalid_acls_are_rejected() {
    let bad_entries = [
        ("nosuch", "x"),
        ("world", "nobody"),
        ("digest", "no colon"),
        ("ip", "nonsense"),
        ("auth", ""),
    ];
    let bad_acls = bad_entries.map(|entry| encode_acl(&[entry]));
    for acl in bad_acls.into_iter().chain([int(0), NULL_ACL.to_vec()]) {
        assert_eq!(create_in_new_session(b"/a", &acl), (Some(code::INVALID_ACL), false));
    }
    let huge_record = [buffer("/a"), buffer("v"), int(i32::MAX)].concat();
    assert_eq!(
        call_in_new_session(op::CREATE, &huge_record),
        (None, true),
        "more entries than the frame could hold"
    );
    let create_with_entries =
        |count| create_in_new_session(b"/a", &encode_acl(&vec![("world", "anyone"); count]));
    assert_eq!(create_with_entries(600), (Some(code::OK), false));
    assert_eq!(create_with_entries(40_000), (Some(code::INVALID_ACL), false), "more than 16 KiB");
}

#[test]
fn multis_are_not_nested_and_may_be_long() {
    let nested_multi = multi_record(&[(op::MULTI, multi_record(&[]))]);
    assert_eq!(
        call_in_new_session(op::MULTI, &nested_multi),
        (Some(code::MARSHALLING_ERROR), false)
    );

    let op_count = 48_000;
    let long_multi = multi_record(&vec![(op::CHECK, path_and_int("/", -1)); op_count]);
    assert!(long_multi.len() + 8 <= wire::DEFAULT_FRAME_MAX as usize);
    let (mut world, mut client) = world_with_client();
    let reply = client.call(&mut world, op::MULTI, &long_multi);
    assert_eq!((reply.err, reply.body.len()), (code::OK, (op_count + 1) * 9));
}

#[test]
fn a_hundred_thousand_watches_can_be_set_at_once() {
    let paths: Vec<String> = (0..100_000).map(|n| format!("/{n:x}")).collect();
    let record = set_watches_record(0, &[&[], &paths, &[]]);
    assert!(record.len() + 8 <= wire::DEFAULT_FRAME_MAX as usize);
    let stats = Arc::new(ServerStats::new(1));
    let mut world = world_with_door(door(Config::default(), &stats, 0), 0);
    let mut client = Client::new(&mut world);
    assert_eq!(client.call(&mut world, op::SET_WATCHES, &record).err, code::OK);
    assert_eq!(stats.edge(0).watches.get(), 100_000);
    world.disconnect(client.conn);
    world.run_until_idle();
    assert_eq!(stats.edge(0).watches.get(), 0, "watches end with their connection");
}

#[test]
fn a_flood_of_pings_is_subject_to_backpressure() {
    let (mut world, mut client) = world_with_client();
    world.send_bytes(client.conn, &request_frame(-2, op::PING, &[]).repeat(500_000));
    let mut reply_count = 0;
    while world.turn() {
        let out = world.take_bytes(client.conn);
        assert!(out.len() <= UNSENT_BYTES_MAX + 64, "{} bytes were buffered", out.len());
        reply_count += parse_frames(&out).len();
    }
    assert_eq!(reply_count, 500_000);
    assert_eq!(client.call(&mut world, op::SET_DATA, &set_record("/zookeeper")).err, code::OK);
}

#[test]
fn short_records_of_every_operation_are_marshalling_errors() {
    let records: [(i32, Vec<u8>); 14] = [
        (op::CREATE, create_record("/a")),
        (op::CREATE2, create_record("/a")),
        (op::DELETE, path_and_int("/a", 0)),
        (op::EXISTS, read_record("/a", true)),
        (op::GET_DATA, read_record("/a", true)),
        (op::SET_DATA, set_record("/a")),
        (op::GET_ACL, buffer("/a")),
        (op::GET_CHILDREN, read_record("/a", true)),
        (op::GET_CHILDREN2, read_record("/a", true)),
        (op::SYNC, buffer("/a")),
        (op::ADD_WATCH, path_and_int("/a", 0)),
        (op::REMOVE_WATCHES, path_and_int("/a", 3)),
        (op::GET_ALL_CHILDREN_NUMBER, buffer("/a")),
        (op::GET_EPHEMERALS, buffer("/a")),
    ];
    for (code, record) in records {
        for end in 0..record.len() {
            let result = call_in_new_session(code, &record[..end]);
            // If a length field points beyond the frame, the door closes the connection without a
            // reply.
            assert!(
                matches!(result, (Some(code::MARSHALLING_ERROR), false) | (None, true)),
                "{code} at {end}: {result:?}"
            );
        }
    }
}
