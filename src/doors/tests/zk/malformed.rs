//! Tests that each kind of bad input gets the right response and does not affect other clients.

use std::sync::Arc;

use quorate_doors::watch::UNSENT_BYTES_MAX;
use quorate_doors::zk::{Config, ServerStats, wire};
use quorate_realms::machine::OLDEST_LEVEL;
use quorate_realms::tree::acl;
use quorate_realms::tree::jute::Write;
use quorate_realms::tree::ops::{code, op};

use super::requests::{
    Client, connect_frame, create_record, parse_frames, path_and_int, path_record, read_record, set_record, world,
};
use super::setup::{door, world_with_door};

/// Sends one request in a new session. Returns the error code and whether the connection closed. Checks that a second session
/// still works.
fn call_in_new_session(code: i32, record: &[u8]) -> (Option<i32>, bool) {
    let mut world = world();
    let (mut client, mut other) = (Client::new(&mut world), Client::new(&mut world));
    client.send(&mut world, code, record);
    world.run_until_idle();
    let (out, is_closing) = world.take_output(client.conn);
    assert_eq!(other.call(&mut world, op::EXISTS, &read_record("/", false)).err, code::OK, "the other is undisturbed");
    (parse_frames(&out).first().map(|frame| frame.err), is_closing)
}

fn multi_header(code: i32, is_done: bool) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i32(code);
    out.put_bool(is_done);
    out.put_i32(-1);
    out
}

fn create_with_acl(path: &[u8], acl: Option<&[u8]>) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bytes(b"v");
    match acl {
        Some(acl) => record.extend_from_slice(acl),
        None => record.put_i32(-1),
    }
    record.put_i32(0);
    record
}

fn encode_acl(entries: &[(i32, &[u8], &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i32(entries.len() as i32);
    for (perms, scheme, id) in entries {
        out.put_i32(*perms);
        out.put_bytes(scheme);
        out.put_bytes(id);
    }
    out
}

#[test]
fn the_frame_size_limit_matches_zookeeper() {
    let mut world = world();
    let mut client = Client::new(&mut world);
    let overhead = 8 + 4 + 2 + 4 + acl::OPEN.len() + 4;
    let mut record = path_record("/a");
    record.put_bytes(&vec![b'x'; wire::DEFAULT_FRAME_MAX as usize - overhead]);
    record.extend_from_slice(acl::OPEN);
    record.put_i32(0);
    assert_eq!(record.len() + 8, 1_048_575);
    assert_eq!(client.call(&mut world, op::CREATE, &record).err, code::OK);
    world.send_bytes(client.conn, &1_048_576i32.to_be_bytes());
    assert_eq!(world.take_output(client.conn), (vec![], true), "one byte more is none");
}

#[test]
fn the_handshake_comes_first_and_only_once() {
    // A request in place of the handshake parses as an invalid handshake, or as one for an unknown session.
    let mut world = world();
    let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
    let mut out = Vec::new();
    wire::write_frame(&mut out, |out| {
        out.put_i32(1);
        out.put_i32(op::CREATE);
        out.extend_from_slice(&create_record("/a"));
    });
    world.send_bytes(conn, &out);
    world.run_until_idle();
    assert!(world.take_output(conn).1);
    // A second handshake parses as a request with opcode 0.
    let client = Client::new(&mut world);
    world.send_bytes(client.conn, &connect_frame(0, 0, &[0; 16]));
    world.run_until_idle();
    let (out, is_closing) = world.take_output(client.conn);
    assert_eq!((parse_frames(&out)[0].err, is_closing), (code::UNIMPLEMENTED, true));
}

#[test]
fn timeouts_are_clamped() {
    for (requested, granted) in [(0, 4_000), (-5, 4_000), (i32::MIN, 4_000), (5_000, 5_000), (i32::MAX, 40_000)] {
        let mut world = world();
        let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
        let mut frame = connect_frame(0, 0, &[0; 16]);
        frame[16..20].copy_from_slice(&requested.to_be_bytes());
        world.send_bytes(conn, &frame);
        world.run_until_idle();
        let out = world.take_output(conn).0;
        assert_eq!(i32::from_be_bytes(out[8..12].try_into().unwrap()), granted, "asked for {requested}");
    }
}

#[test]
fn reserved_xids_work_in_ordinary_requests() {
    let mut world = world();
    let mut client = Client::new(&mut world);
    for xid in [-1, -2, -4, -8, 0, i32::MIN, i32::MAX] {
        client.send_with_xid(&mut world, xid, op::EXISTS, &read_record("/", false));
        world.run_until_idle();
        let replies = client.receive(&mut world);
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
        let (err, is_closing) = call_in_new_session(op::CREATE, &create_with_acl(path, Some(acl::OPEN)));
        let path_text = String::from_utf8_lossy(path);
        // `NO_NODE` is also acceptable, because a missing parent takes precedence over a bad path.
        assert!(matches!(err, Some(code::BAD_ARGUMENTS | code::NO_NODE)) && !is_closing, "{path_text}: {err:?}");
        let (err, is_closing) =
            call_in_new_session(op::GET_DATA, &[&create_with_acl(path, None)[..4 + path.len()], &[0]].concat());
        assert!((path.is_empty() || err == Some(code::NO_NODE)) && !is_closing, "{path_text}: {err:?}");
    }
    for path in [&long_path, &deep_path] {
        let (err, is_closing) = call_in_new_session(op::CREATE, &create_with_acl(path, Some(acl::OPEN)));
        assert!(matches!(err, Some(code::BAD_ARGUMENTS | code::NO_NODE)) && !is_closing, "{err:?}");
    }
}

#[test]
fn invalid_acls_are_rejected() {
    let bad_acls = [
        encode_acl(&[]),
        encode_acl(&[(31, b"nosuch", b"x")]),
        encode_acl(&[(31, b"world", b"nobody")]),
        encode_acl(&[(31, b"digest", b"no colon")]),
        encode_acl(&[(31, b"ip", b"nonsense")]),
        encode_acl(&[(31, b"auth", b"")]),
    ];
    for acl in &bad_acls {
        assert_eq!(
            call_in_new_session(op::CREATE, &create_with_acl(b"/a", Some(acl))),
            (Some(code::INVALID_ACL), false)
        );
    }
    assert_eq!(call_in_new_session(op::CREATE, &create_with_acl(b"/a", None)), (Some(code::INVALID_ACL), false));
    let mut huge_record = path_record("/a");
    huge_record.put_bytes(b"v");
    huge_record.put_i32(i32::MAX);
    assert_eq!(call_in_new_session(op::CREATE, &huge_record), (None, true), "more entries than the frame could hold");
    let repeated_acl = |count| encode_acl(&vec![(31, &b"world"[..], &b"anyone"[..]); count]);
    assert_eq!(
        call_in_new_session(op::CREATE, &create_with_acl(b"/a", Some(&repeated_acl(600)))),
        (Some(code::OK), false)
    );
    let result = call_in_new_session(op::CREATE, &create_with_acl(b"/a", Some(&repeated_acl(40_000))));
    assert_eq!(result, (Some(code::INVALID_ACL), false), "more than 16 KiB");
}

#[test]
fn multis_are_not_nested_and_may_be_long() {
    let mut nested = multi_header(op::MULTI, false);
    nested.extend_from_slice(&multi_header(-1, true));
    nested.extend_from_slice(&multi_header(-1, true));
    assert_eq!(call_in_new_session(op::MULTI, &nested), (Some(code::MARSHALLING_ERROR), false));

    let mut long_multi = Vec::new();
    let op_count = 48_000;
    for _ in 0..op_count {
        long_multi.extend_from_slice(&multi_header(op::CHECK, false));
        long_multi.extend_from_slice(&path_and_int("/", -1));
    }
    long_multi.extend_from_slice(&multi_header(-1, true));
    assert!(long_multi.len() + 8 <= wire::DEFAULT_FRAME_MAX as usize);
    let mut world = world();
    let mut client = Client::new(&mut world);
    let reply = client.call(&mut world, op::MULTI, &long_multi);
    assert_eq!((reply.err, reply.body.len()), (code::OK, (op_count + 1) * 9));
}

#[test]
fn a_hundred_thousand_watches_can_be_set_at_once() {
    let mut record = Vec::new();
    record.put_i64(0);
    let count = 100_000;
    record.put_i32(0);
    record.put_i32(count);
    for n in 0..count {
        record.put_bytes(format!("/{n:x}").as_bytes());
    }
    record.put_i32(0);
    assert!(record.len() + 8 <= wire::DEFAULT_FRAME_MAX as usize);
    let stats = Arc::new(ServerStats::new(1));
    let mut world = world_with_door(door(Config::default(), &stats, 0), 0, OLDEST_LEVEL);
    let mut client = Client::new(&mut world);
    assert_eq!(client.call(&mut world, op::SET_WATCHES, &record).err, code::OK);
    assert_eq!(stats.edge(0).watches.get(), count as u64);
    world.disconnect(client.conn);
    world.run_until_idle();
    assert_eq!(stats.edge(0).watches.get(), 0, "they go with their connection");
}

#[test]
fn a_flood_of_pings_is_subject_to_backpressure() {
    let mut world = world();
    let mut client = Client::new(&mut world);
    let mut flood = Vec::new();
    for _ in 0..500_000 {
        wire::write_frame(&mut flood, |out| {
            out.put_i32(-2);
            out.put_i32(op::PING);
        });
    }
    world.send_bytes(client.conn, &flood);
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
        (op::GET_ACL, path_record("/a")),
        (op::GET_CHILDREN, read_record("/a", true)),
        (op::GET_CHILDREN2, read_record("/a", true)),
        (op::SYNC, path_record("/a")),
        (op::ADD_WATCH, path_and_int("/a", 0)),
        (op::REMOVE_WATCHES, path_and_int("/a", 3)),
        (op::GET_ALL_CHILDREN_NUMBER, path_record("/a")),
        (op::GET_EPHEMERALS, path_record("/a")),
    ];
    for (code, record) in records {
        for end in 0..record.len() {
            let mut world = world();
            let mut client = Client::new(&mut world);
            client.send(&mut world, code, &record[..end]);
            world.run_until_idle();
            let (out, is_closing) = world.take_output(client.conn);
            match parse_frames(&out).first().map(|frame| frame.err) {
                Some(err) => {
                    assert_eq!((err, is_closing), (code::MARSHALLING_ERROR, false), "{code} at {end}")
                }
                // If a length field points beyond the frame, the door closes the connection without a reply.
                None => assert!(is_closing, "{code} at {end}"),
            }
        }
    }
}
