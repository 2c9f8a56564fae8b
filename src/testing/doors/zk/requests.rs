//! Tests of the responses and events that a client receives.

use std::sync::Arc;

use quorate_base::{BootCount, ConnId, Nanos, NodeId, Origin};
use quorate_pipeline::message::EdgeOut;
use quorate_tables::Envelope;
use quorate_zookeeper::door::{Config, ServerStats, wire};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::jute::{Reader, Stat};
use quorate_zookeeper::realm::ops::{code, kind, op};

use super::malformed::call_in_new_session;
use super::records::*;
use super::setup::{door, world_with, world_with_door};
use crate::world::World;

/// A frame from the server.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    pub xid: i32,
    pub zxid: i64,
    pub err: i32,
    pub body: Vec<u8>,
}

pub struct Client {
    pub conn: ConnId,
    xid: i32,
    pub session: u64,
    pub password: [u8; 16],
}

pub fn world() -> World {
    world_with(Config { allowed_words: vec!["*".into()], ..Config::default() })
}

pub fn world_with_client() -> (World, Client) {
    let mut world = world();
    let client = Client::new(&mut world);
    (world, client)
}

pub fn parse_frames(bytes: &[u8]) -> Vec<Frame> {
    let mut rest = bytes;
    let mut frames = Vec::new();
    while let Some((body, size)) = wire::take_frame(rest, u32::MAX >> 1).unwrap() {
        let mut reader = Reader::new(body);
        let xid = reader.i32().unwrap();
        let zxid = reader.i64().unwrap();
        let err = reader.i32().unwrap();
        frames.push(Frame { xid, zxid, err, body: reader.rest().to_vec() });
        rest = &rest[size..];
    }
    assert!(rest.is_empty(), "the last frame is incomplete");
    frames
}

impl Client {
    pub fn new(world: &mut World) -> Client {
        let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
        Client::handshake(world, conn)
    }

    pub fn handshake(world: &mut World, conn: ConnId) -> Client {
        let (out, is_closing) = world.exchange_zk(conn, &connect_frame(0, 10_000, 0, &[0; 16]));
        assert!(!is_closing);
        assert_eq!(out.len(), 4 + 37);
        let session = u64::from_be_bytes(out[12..20].try_into().unwrap());
        Client { conn, xid: 0, session, password: out[24..40].try_into().unwrap() }
    }

    /// Sends a request without waiting for the reply. Returns its xid.
    pub fn send(&mut self, world: &mut World, code: i32, record: &[u8]) -> i32 {
        self.xid += 1;
        self.send_with_xid(world, self.xid, code, record)
    }

    pub fn send_with_xid(&mut self, world: &mut World, xid: i32, code: i32, record: &[u8]) -> i32 {
        world.send_bytes(self.conn, &request_frame(xid, code, record));
        xid
    }

    pub fn receive(&self, world: &mut World) -> Vec<Frame> {
        parse_frames(&world.take_output(self.conn).0)
    }

    /// Runs the world until it is idle, and returns all frames that have arrived.
    pub fn receive_all(&self, world: &mut World) -> Vec<Frame> {
        world.run_until_idle();
        self.receive(world)
    }

    /// Sends a request, runs the world until it is idle, and returns the only reply.
    pub fn call(&mut self, world: &mut World, code: i32, record: &[u8]) -> Frame {
        let xid = self.send(world, code, record);
        let mut frames = self.receive_all(world);
        let reply = frames.pop().expect("a reply");
        assert_eq!((reply.xid, frames), (xid, vec![]));
        reply
    }
}

pub fn watch_events(frames: &[Frame]) -> Vec<(i64, i32, String)> {
    let events = frames.iter().filter(|frame| frame.xid == -1).map(|frame| {
        let mut reader = Reader::new(&frame.body);
        let kind = reader.i32().unwrap();
        assert_eq!(reader.i32(), Ok(3));
        (frame.zxid, kind, String::from_utf8(reader.bytes().unwrap().unwrap().to_vec()).unwrap())
    });
    events.collect()
}

/// Checks the type and the path of each watch event among `frames`.
#[track_caller]
fn assert_events(frames: &[Frame], expected: &[(i32, &str)]) {
    let events = watch_events(frames);
    assert_eq!(Vec::from_iter(events.iter().map(|(_, kind, path)| (*kind, &path[..]))), expected);
}

#[test]
fn replies_are_always_sent_in_request_order() {
    let (mut world, mut client) = world_with_client();
    client.send(&mut world, op::CREATE, &create_record("/a"));
    client.send(&mut world, op::GET_DATA, &read_record("/a", false));
    client.send_with_xid(&mut world, -2, op::PING, &[]);
    client.send(&mut world, op::SET_DATA, &set_record("/a"));
    client.send(&mut world, op::GET_DATA, &read_record("/a", false));
    client.send(&mut world, op::SYNC, &buffer("/x"));
    client.send(&mut world, op::EXISTS, &read_record("/a", false));
    client.send(&mut world, op::WHO_AM_I, &[]);
    assert!(client.receive(&mut world).is_empty(), "the ping waits behind the write");
    let frames = client.receive_all(&mut world);
    assert_eq!(frames.iter().map(|frame| frame.xid).collect::<Vec<_>>(), [1, 2, -2, 3, 4, 5, 6, 7]);
    assert!(frames.iter().all(|frame| frame.err == 0));
    assert_eq!(
        &frames[1].body[..5],
        b"\0\0\0\x01v",
        "the read sees the write before it and not the one behind"
    );
    assert_eq!(&frames[4].body[..5], b"\0\0\0\x01w");
    assert_eq!(frames[5].body, buffer("/x"));
    assert_eq!(Stat::read(&mut Reader::new(&frames[6].body)).unwrap().version, 1);
    assert!(frames.windows(2).all(|pair| pair[0].zxid <= pair[1].zxid));
}

/// Checks that a read does not wait for the outcome of the preceding write, so that alternating
/// reads and writes need only one commit.
#[test]
fn reads_between_writes_are_submitted_with_the_writes() {
    let (mut world, mut client) = world_with_client();
    client.call(&mut world, op::CREATE, &create_record("/x"));
    for _ in 0..3 {
        client.send(&mut world, op::GET_DATA, &read_record("/x", true));
        client.send(&mut world, op::SET_DATA, &set_record("/x"));
    }
    world.run_rounds(1);
    let frames = client.receive(&mut world);
    let xids: Vec<_> = frames.iter().map(|frame| frame.xid).collect();
    assert_eq!(
        xids,
        [2, -1, 3, 4, -1, 5, 6, -1, 7],
        "each watch is set before the next write fires it"
    );
    let version_in =
        |index: usize| Stat::read(&mut Reader::new(&frames[index].body[5..])).unwrap().version;
    assert_eq!([version_in(0), version_in(3), version_in(6)], [0, 1, 2]);
    assert!(!world.apply(), "all three writes were in the log at once");
}

#[test]
fn an_event_comes_before_the_reply_that_caused_it() {
    let mut world = world();
    let mut first_client = Client::new(&mut world);
    let mut second_client = Client::new(&mut world);
    assert_eq!(
        first_client.call(&mut world, op::EXISTS, &read_record("/w", true)).err,
        code::NO_NODE
    );
    assert_eq!(first_client.call(&mut world, op::GET_CHILDREN, &read_record("/", true)).err, 0);
    assert_eq!(
        first_client.call(&mut world, op::GET_DATA, &read_record("/w", true)).err,
        code::NO_NODE
    );
    first_client.send(&mut world, op::CREATE, &create_record("/w"));
    let frames = first_client.receive_all(&mut world);
    let zxid = frames[2].zxid;
    assert_eq!(watch_events(&frames), [(zxid, 1, "/w".into()), (zxid, 4, "/".into())]);
    assert_eq!(frames[2].err, 0);
    assert!(second_client.call(&mut world, op::SET_DATA, &set_record("/w")).err == 0);
    assert!(first_client.receive(&mut world).is_empty(), "a one-time watch fires only once");
    first_client.call(&mut world, op::GET_DATA, &read_record("/w", true));
    first_client.call(&mut world, op::GET_CHILDREN2, &read_record("/w", true));
    second_client.send(&mut world, op::DELETE, &path_and_int("/w", -1));
    assert_events(&first_client.receive_all(&mut world), &[(2, "/w")]);
}

#[test]
fn persistent_watches_stay_until_removed() {
    let (mut world, mut client) = world_with_client();
    assert_eq!(client.call(&mut world, op::ADD_WATCH, &path_and_int("/r", 1)).body, [0; 4]);
    assert_eq!(client.call(&mut world, op::ADD_WATCH, &path_and_int("/p", 0)).err, 0);
    assert_eq!(
        client.call(&mut world, op::ADD_WATCH, &path_and_int("/p", 2)).err,
        code::MARSHALLING_ERROR
    );
    for path in ["/r", "/r/x", "/p", "/p/x"] {
        client.send(&mut world, op::CREATE, &create_record(path));
    }
    assert_events(&client.receive_all(&mut world), &[(1, "/r"), (1, "/r/x"), (1, "/p"), (4, "/p")]);
    assert_eq!(
        client.call(&mut world, op::CHECK_WATCHES, &path_and_int("/p", 1)).err,
        code::NO_WATCHER
    );
    assert_eq!(client.call(&mut world, op::CHECK_WATCHES, &path_and_int("/p", 4)).err, 0);
    assert_eq!(client.call(&mut world, op::REMOVE_WATCHES, &path_and_int("/p", 3)).err, 0);
    assert_eq!(
        client.call(&mut world, op::REMOVE_WATCHES, &path_and_int("/p", 3)).err,
        code::NO_WATCHER
    );
    assert_eq!(client.call(&mut world, op::REMOVE_WATCHES, &path_and_int("/r", 5)).err, 0);
    assert_eq!(client.call(&mut world, op::SET_DATA, &set_record("/r/x")).err, 0);
}

#[test]
fn events_require_read_permission() {
    let mut world = world();
    let mut first_client = Client::new(&mut world);
    let mut second_client = Client::new(&mut world);
    first_client.send_with_xid(&mut world, -4, op::AUTH, &auth_record(b"digest", b"u:p"));
    assert_eq!(
        first_client.receive(&mut world),
        [Frame { xid: -4, zxid: 0, err: 0, body: vec![] }]
    );
    for client in [&mut first_client, &mut second_client] {
        client.call(&mut world, op::EXISTS, &read_record("/mine", true));
    }
    let null_data = int(-1);
    first_client.send(
        &mut world,
        op::CREATE,
        &[buffer("/mine"), null_data, encode_acl(&[("auth", "")]), int(0)].concat(),
    );
    assert_eq!(watch_events(&first_client.receive_all(&mut world)).len(), 1);
    assert!(second_client.receive(&mut world).is_empty());
    assert_eq!(
        second_client.call(&mut world, op::GET_DATA, &read_record("/mine", false)).err,
        code::NO_AUTH
    );
    let identities = first_client.call(&mut world, op::WHO_AM_I, &[]).body;
    assert!(identities.ends_with(b"digest\0\0\0\x01u"));
}

#[test]
fn resuming_a_session_with_its_password_closes_the_old_connection() {
    let (mut world, mut old_client) = world_with_client();
    old_client.call(&mut world, op::CREATE, &create_record("/a"));
    let reattach = |world: &mut World, session, password: [u8; 16], last_zxid| {
        let conn = world.connect_zk("10.0.0.8:1".parse().unwrap());
        (conn, world.exchange_zk(conn, &connect_frame(last_zxid, 10_000, session, &password)))
    };
    let mut expired_response = Vec::new();
    wire::write_connect_response(&mut expired_response, 0, 0, &[0; 16], true);
    let (_, output) = reattach(&mut world, old_client.session, [1; 16], 0);
    assert_eq!(output, (expired_response.clone(), true), "a wrong password");
    let unknown_session = old_client.session + 99;
    let (_, output) = reattach(&mut world, unknown_session, wire::password(unknown_session), 0);
    assert_eq!(output, (expired_response, true), "an unknown session");
    let (_, output) = reattach(&mut world, old_client.session, old_client.password, 1 << 40);
    assert_eq!(output, (vec![], true), "a client that is ahead gets no response");
    let (conn, (out, is_closing)) =
        reattach(&mut world, old_client.session, old_client.password, 2);
    assert_eq!((out.len(), is_closing), (41, false));
    assert!(world.take_output(old_client.conn).1, "the old connection ends");
    world.disconnect(old_client.conn);
    let mut new_client = Client { conn, xid: 0, ..old_client };
    assert_eq!(new_client.call(&mut world, op::SET_DATA, &set_record("/a")).err, 0);

    // The session moves to an edge of another node.
    let mut payload = new_client.session.to_be_bytes().to_vec();
    payload.extend_from_slice(&5000i32.to_be_bytes());
    payload.push(1); // The password depends on the secret.
    let origin = Origin::new(NodeId(2), 0, BootCount(1));
    let envelope = Envelope {
        realm: Tree::ID,
        kind: kind::ATTACH_SESSION,
        origin,
        sequence: 1,
        ..Envelope::default()
    };
    world.apply_command(envelope, &payload);
    assert!(world.take_output(new_client.conn).1);
}

#[test]
fn installing_a_snapshot_closes_all_connections() {
    let mut world = world();
    let first_client = Client::new(&mut world);
    let second_client = Client::new(&mut world);
    world.send_to_edge(EdgeOut::OutcomesUnknown { below_sequence: 1 });
    assert!(
        [first_client, second_client].iter().all(|client| world.take_output(client.conn).1),
        "watches may have missed events"
    );
}

#[test]
fn connections_per_address_are_counted_across_edges() {
    let stats = Arc::new(ServerStats::new(2));
    let config =
        Config { per_address_max: 2, allowed_words: vec!["*".into()], ..Config::default() };
    let mut edges =
        [0, 1].map(|edge_id| world_with_door(door(config.clone(), &stats, edge_id), edge_id));
    let connect = |world: &mut World, from: &str| {
        let conn = world.connect_zk(from.parse().unwrap());
        (conn, world.take_output(conn).1)
    };
    assert!(!connect(&mut edges[0], "10.0.0.7:1").1);
    let (second_conn, is_rejected) = connect(&mut edges[1], "10.0.0.7:2");
    assert!(!is_rejected && !connect(&mut edges[0], "10.0.0.8:3").1);
    let (third_conn, is_rejected) = connect(&mut edges[0], "10.0.0.7:3");
    assert!(is_rejected, "the third connection from an address is rejected");
    edges[0].disconnect(third_conn);
    edges[1].disconnect(second_conn);
    assert!(!connect(&mut edges[1], "10.0.0.7:4").1, "two connections have closed");

    // `cons` lists the connections of all edges.
    let (cons_conn, _) = connect(&mut edges[0], "10.0.0.9:5");
    edges[0].send_bytes(cons_conn, b"cons");
    let listing = String::from_utf8(edges[0].take_output(cons_conn).0).unwrap();
    for from in ["10.0.0.7:1", "10.0.0.7:4", "10.0.0.8:3", "10.0.0.9:5"] {
        let received_count = u8::from(from.starts_with("10.0.0.9"));
        let line = format!(" /{from}[0](queued=0,recved={received_count},sent=0)\n");
        assert!(listing.contains(&line), "{listing}");
    }
}

#[test]
fn a_connection_is_listed_with_its_statistics() {
    let (mut world, mut client) = world_with_client();
    client.call(&mut world, op::GET_CHILDREN, &read_record("/", false));
    let conn = world.connect_zk("10.0.0.9:5".parse().unwrap());
    world.send_bytes(conn, b"cons");
    let listing = String::from_utf8(world.take_output(conn).0).unwrap();
    let line = format!(
        " /10.0.0.7:999[1](queued=0,recved=2,sent=2,sid=0x{:x},lop=GETC,est=0,to=10000,lcxid=0x1,\
         lzxid=0x1,lresp=0,llat=0,minlat=0,avglat=0,maxlat=0)\n",
        client.session
    );
    assert!(listing.starts_with(&line), "{listing}\n{line}");
}

/// Applies the leader's command that expires a session. The edge's clock does not advance, so its
/// idle timeout has no effect.
fn expire_session(world: &mut World, session: u64) {
    let edge_time = std::mem::replace(&mut world.now, Nanos::from_millis(20_000));
    let envelope = Envelope { realm: Tree::ID, kind: kind::EXPIRE_SESSION, ..Envelope::default() };
    world.apply_command(envelope, &session.to_be_bytes());
    world.now = edge_time;
}

#[test]
fn a_close_request_gets_a_reply_and_an_expiry_does_not() {
    let mut world = world();
    let mut first_client = Client::new(&mut world);
    let second_client = Client::new(&mut world);
    first_client.send(&mut world, op::CLOSE_SESSION, &[]);
    first_client.send(&mut world, op::CREATE, &create_record("/late"));
    world.run_until_idle();
    let (out, is_closing) = world.take_output(first_client.conn);
    let frames = parse_frames(&out);
    assert_eq!((frames.len(), frames[0].err, is_closing), (1, 0, true));
    expire_session(&mut world, second_client.session);
    assert_eq!(world.take_output(second_client.conn), (vec![], true));
}

#[test]
fn requests_that_are_pipelined_with_a_close_request_get_their_replies() {
    let create = (op::CREATE, ephemeral_record("/own"));
    let set = (op::SET_DATA, set_record("/own"));
    let read = (op::EXISTS, read_record("/own", false));
    let sync = (op::SYNC, buffer("/"));
    let ping = (op::PING, Vec::new());
    let close = (op::CLOSE_SESSION, Vec::new());
    let pipelines = [
        vec![&create, &close],
        vec![&create, &set, &ping, &close],
        vec![&create, &read, &set, &close],
        vec![&create, &set, &read, &close],
        vec![&create, &sync, &set, &close],
    ];

    for requests in pipelines {
        let (mut world, client) = world_with_client();
        let bytes = (1..)
            .zip(&requests)
            .flat_map(|(xid, (opcode, record))| request_frame(xid, *opcode, record));
        let (out, is_closing) = world.exchange_zk(client.conn, &bytes.collect::<Vec<u8>>());

        let replies: Vec<(i32, i32)> =
            parse_frames(&out).iter().map(|frame| (frame.xid, frame.err)).collect();
        let expected: Vec<(i32, i32)> =
            (1..).zip(&requests).map(|(xid, _)| (xid, code::OK)).collect();
        assert_eq!((replies, is_closing), (expected, true), "{requests:?}");
    }
}

/// Checks that a read that is queued before a close request never reports the session's own
/// ephemeral znode as missing, even if the session expires meanwhile.
#[test]
fn a_read_before_a_close_request_is_answered_first_or_never() {
    for should_expire in [false, true] {
        let (mut world, mut client) = world_with_client();
        client.call(&mut world, op::CREATE, &ephemeral_record("/own"));
        client.send(&mut world, op::EXISTS, &read_record("/own", false));
        client.send(&mut world, op::CLOSE_SESSION, &[]);
        if should_expire {
            expire_session(&mut world, client.session);
        }
        world.run_until_idle();
        let (out, is_closing) = world.take_output(client.conn);
        let frames: Vec<(i32, i32)> =
            parse_frames(&out).iter().map(|frame| (frame.xid, frame.err)).collect();
        let expected = if should_expire { vec![] } else { vec![(2, code::OK), (3, code::OK)] };
        assert_eq!((frames, is_closing), (expected, true));
    }
}

/// Checks that the pending requests of a closed connection are subtracted from the count of
/// outstanding requests.
#[test]
fn requests_of_a_closed_connection_are_no_longer_outstanding() {
    let stats = Arc::new(ServerStats::new(1));
    let mut world = world_with_door(door(Config::default(), &stats, 0), 0);
    let mut client = Client::new(&mut world);
    for _ in 0..3 {
        client.send(&mut world, op::CREATE, &create_record("/left"));
    }
    assert_eq!(stats.edge(0).outstanding_requests.get(), 3);
    world.disconnect(client.conn);
    assert_eq!(stats.edge(0).outstanding_requests.get(), 0);
}

#[test]
fn restored_watches_report_missed_changes() {
    let (mut world, mut client) = world_with_client();
    client.call(&mut world, op::CREATE, &create_record("/old"));
    let last_zxid = client.call(&mut world, op::CREATE, &create_record("/same")).zxid;
    client.call(&mut world, op::SET_DATA, &set_record("/old"));
    let record =
        set_watches_record(last_zxid, &[&["/old", "/same"], &["/not"], &[], &["/keep"], &[]]);
    client.send_with_xid(&mut world, -8, op::SET_WATCHES2, &record);
    let frames = client.receive_all(&mut world);
    assert_eq!(watch_events(&frames), [(-1, 3, "/old".into())]);
    assert_eq!((frames[1].xid, frames[1].err, frames[1].body.len()), (-8, 0, 0));
    client.send(&mut world, op::SET_DATA, &set_record("/same"));
    client.send(&mut world, op::CREATE, &create_record("/not"));
    client.send(&mut world, op::CREATE, &create_record("/keep"));
    client.send(&mut world, op::CREATE, &create_record("/keep/x"));
    assert_events(
        &client.receive_all(&mut world),
        &[(3, "/same"), (1, "/not"), (1, "/keep"), (4, "/keep")],
    );
}

#[test]
fn bad_input_gets_the_expected_response() {
    let call = call_in_new_session;
    for code in [op::CHECK, op::DELETE_CONTAINER, 0, 999, -10] {
        assert_eq!(
            call(code, &path_and_int("/a", 0)),
            (Some(code::UNIMPLEMENTED), true),
            "operation {code}"
        );
    }
    assert_eq!(
        call(op::CREATE, &buffer("/a")),
        (Some(code::MARSHALLING_ERROR), false),
        "a short record"
    );
    assert_eq!(call(op::GET_DATA, &[0xff, 0xff, 0xff, 0xf0]), (None, true), "a negative length");
    assert_eq!(call(op::GET_DATA, &[0x7f, 0, 0, 0]), (None, true), "a length beyond the frame");
    assert_eq!(
        call(op::MULTI, &[0, 0, 0, 14, 0]),
        (Some(code::MARSHALLING_ERROR), false),
        "half a header"
    );
    let long_record = [read_record("/", false), b"more".to_vec()].concat();
    assert_eq!(call(op::GET_DATA, &long_record), (Some(0), false), "trailing bytes are ignored");
    let huge_record = [vec![0; 8], int(i32::MAX)].concat();
    assert_eq!(call(op::SET_WATCHES, &huge_record), (None, true), "a vector longer than the frame");
    assert_eq!(call(op::SASL, &int(-1)), (Some(0), false));
    assert_eq!(call(op::AUTH, &auth_record(b"nosuch", b"")), (Some(code::AUTH_FAILED), true));
}

#[test]
fn a_connection_must_begin_with_a_handshake_or_a_four_letter_word() {
    for bytes in
        [&b"\xff\xff\xff\xff"[..], b"\0\x20\0\0", b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\x04\0\0\0\0"]
    {
        let mut world = world();
        let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
        assert_eq!(world.exchange_zk(conn, bytes), (vec![], true), "{bytes:?}");
    }
}

#[test]
fn four_letter_words_are_answered_if_allowed() {
    let run_word = |words: &str, word: &str, is_serving: bool| {
        let mut world =
            world_with(Config { allowed_words: vec![words.into()], ..Config::default() });
        let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
        world.set_serving(is_serving);
        if !is_serving {
            world.disconnect(conn);
        }
        let conn = world.connect_zk("10.0.0.7:999".parse().unwrap());
        let (out, is_closing) = world.exchange_zk(conn, word.as_bytes());
        assert!(is_closing, "{word} ends the connection");
        String::from_utf8(out).unwrap()
    };
    assert_eq!(run_word("*", "ruok", false), "imok");
    assert_eq!(
        run_word("srvr", "ruok", true),
        "ruok is not executed because it is not in the whitelist.\n"
    );
    assert_eq!(
        run_word("*", "srvr", false),
        "This ZooKeeper instance is not currently serving requests\n"
    );
    let srvr = run_word("srvr", "srvr", true);
    assert!(srvr.starts_with("Zookeeper version: 3.9.5-"), "{srvr}");
    assert!(srvr.contains("\nZxid: 0x0\nMode: standalone\nNode count: 5\n"), "{srvr}");
    let mntr = run_word("*", "mntr", true);
    assert!(
        mntr.contains("zk_znode_count\t5\n") && mntr.contains("zk_server_state\tstandalone\n"),
        "{mntr}"
    );
    assert!(run_word("*", "envi", true).contains("zookeeper.version=3.9.5"));
    assert_eq!(run_word("*", "wchs", true), "0 connections watching 0 paths\nTotal watches:0\n");
}

#[test]
fn silent_clients_are_disconnected() {
    let (mut world, client) = world_with_client();
    world.now = Nanos::from_millis(9_999);
    assert!(!world.take_output(client.conn).1);
    world.now = Nanos::from_millis(10_000);
    assert!(world.take_output(client.conn).1);
}

#[test]
fn a_connection_outlasts_a_short_election_but_not_a_long_one() {
    let (mut world, mut client) = world_with_client();
    let output_at = |world: &mut World, conn, millis| {
        world.now = Nanos::from_millis(millis);
        world.take_output(conn)
    };
    world.set_serving(false);
    client.send_with_xid(&mut world, -2, op::PING, &[]);
    assert_eq!(
        output_at(&mut world, client.conn, 999),
        (vec![], false),
        "a ping waits for a leader"
    );
    world.set_serving(true);
    let (pong, is_closed) = output_at(&mut world, client.conn, 2000);
    assert_eq!((pong.len(), is_closed), (20, false));
    world.set_serving(false);
    assert_eq!(output_at(&mut world, client.conn, 2999), (vec![], false));
    assert_eq!(output_at(&mut world, client.conn, 3000), (vec![], true));
}

#[test]
fn a_write_does_not_wait_until_many_watches_are_restored() {
    for (request_count, path_count) in [(1, 1_000), (20, 50)] {
        let (mut world, mut watcher) = world_with_client();
        let mut writer = Client::new(&mut world);
        for request in 0..request_count {
            let paths =
                Vec::from_iter((0..path_count).map(|n| format!("/{}", request * path_count + n)));
            watcher.send(&mut world, op::SET_WATCHES, &set_watches_record(0, &[&[], &paths, &[]]));
        }
        let read_xid = watcher.send(&mut world, op::EXISTS, &read_record("/999", false));
        world.run_rounds(5);
        for path in ["/0", "/999"] {
            writer.send(&mut world, op::CREATE, &create_record(path));
        }
        let frames = watcher.receive_all(&mut world);
        assert_eq!(
            frames.iter().filter(|frame| frame.xid == -1).count(),
            2,
            "each watch fires once"
        );
        assert_eq!(frames.last().map(|frame| (frame.xid, frame.err)), Some((read_xid, code::OK)));
    }
}
