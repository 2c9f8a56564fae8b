//! Malformed input. The sender may lose its call or connection, but other clients must be unaffected.

use quorate_base::Rng;
use quorate_doors::etcd::CALLS;
use quorate_doors::etcd::Config;
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::http2::{frame, put_head};
use quorate_wire::protobuf::put_bytes;
use quorate_wire::server::STREAMS_MAX;

use super::{Client, planned, watches, world};

const PATHS: [&str; 9] = [
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3lockpb.Lock/Lock",
    "/grpc.health.v1.Health/Watch",
];

/// Prefixes of HTTP/1.1 requests, to which the test appends random bytes.
const HEADS: [&str; 5] = [
    "POST /v3/kv/range HTTP/1.1\r\ncontent-length: 7\r\n\r\n",
    "POST /v3/watch HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n9\r\n{\"create_\r\n",
    "GET /readyz?verbose HTTP/1.1\r\n\r\n",
    "GET /v3/watch HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: 13\r\n\
     sec-websocket-key: a\r\n\r\n",
    "GET /v3/watch HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: 13\r\n\
     sec-websocket-key: a\r\n\r\n\x01\u{3}",
];

/// Draws a client's input, with a few bits flipped.
fn some_bytes(rng: &mut Rng) -> Vec<u8> {
    let mut grpc = Grpc::default();
    let mut stream = grpc.connect();
    for _ in 0..rng.between(1, 12) {
        let mut message: Vec<u8> = (0..rng.below(40)).map(|_| rng.next_u64() as u8).collect();
        if rng.chance(0.5) {
            message.clear();
            put_bytes(&mut message, 1, &[b'a' + rng.below(3) as u8]);
        }
        let path = *rng.pick(&PATHS);
        let call = grpc.begin(&mut stream, path);
        grpc.say(&mut stream, call, &message, rng.chance(0.7));
    }
    for _ in 0..rng.below(5) {
        let at = rng.below(stream.len() as u64) as usize;
        stream[at] ^= 1 << rng.below(8);
    }
    if rng.chance(0.3) {
        stream = rng.pick(&HEADS).as_bytes().to_vec();
        stream.extend((0..rng.below(40)).map(|_| rng.next_u64() as u8));
    }
    stream
}

#[test]
fn random_bytes_do_not_crash_the_door() {
    for seed in 0..400 {
        let (mut rng, mut w) = (Rng::new(seed), world());
        let mut bystander = Client::new(&mut w, 9);
        for slot in 0..4 {
            let (conn, stream) = (w.connect_to(slot, CALLS), some_bytes(&mut rng));
            w.feed(conn, &stream, &mut rng);
            w.settle();
            if rng.chance(0.5) {
                w.end(conn);
            }
        }
        let (_, code, text) = bystander.call(&mut w, PATHS[0], b"\x0a\x01k");
        assert_eq!((code, text.as_str()), (0, ""), "seed {seed}");
    }
}

/// Regression: each frame copied the whole partial message, so one megabyte in four-byte frames blocked the lane for 30 s.
#[test]
fn a_message_in_many_frames_takes_linear_time() {
    let (mut w, mut out, mut message) = (world(), Vec::new(), Vec::new());
    let mut client = Client::new(&mut w, 0);
    put_bytes(&mut message, 1, b"k");
    put_bytes(&mut message, 2, &[7; 1 << 20]);
    let stream = client.grpc.begin(&mut out, PATHS[0]);
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    for part in framed.chunks(4) {
        put_head(&mut out, part.len(), frame::DATA, 0, stream);
        out.extend_from_slice(part);
    }
    let began = std::time::Instant::now();
    let heard = client.tell(&mut w, &out);
    assert!(matches!(heard[..], [Heard::Message(..), Heard::Ended(_, 0, _)]), "{heard:?}");
    assert!(began.elapsed().as_secs() < 5, "it took {:?}", began.elapsed());
}

/// A malformed or truncated message ends its call with grpc-go's error, and cancels the call's watches.
#[test]
fn a_malformed_message_ends_its_call() {
    let (mut w, no_message) = (world(), "proto: cannot parse invalid wire-format data");
    let mut client = Client::new(&mut w, 0);
    let create = b"\x0a\x03\x0a\x01k";
    for (path, bytes, is_last, code, text) in [
        (PATHS[4], &b"\0\0\0\0\x01\x0a"[..], false, 13, "grpc: failed to unmarshal the received message: "),
        (PATHS[5], b"\0\0\0\0\x01\x08", false, 13, "grpc: failed to unmarshal the received message: "),
        (PATHS[4], b"\0\0\0\0\x09", true, 13, "unexpected EOF"),
        (
            PATHS[4],
            b"\x01\0\0\0\x01x",
            false,
            13,
            "grpc: compressed flag set with identity or empty encoding",
        ),
        (PATHS[0], b"\x02\0\0\0\x01x", true, 13, "grpc: received unexpected payload format 2"),
        (PATHS[0], b"\0\0\0\0\x09xx", true, 2, "unexpected EOF"),
        (PATHS[0], b"", true, 2, "EOF"),
        (
            "/etcdserverpb.Auth/RoleAdd",
            b"\0\0\0\0\x03\x0a\x01\xff",
            true,
            13,
            "grpc: error unmarshalling request: string",
        ),
    ] {
        let mut out = Vec::new();
        let stream = client.grpc.begin(&mut out, path);
        if path == PATHS[4] {
            client.grpc.say(&mut out, stream, create, false);
        }
        put_head(&mut out, bytes.len(), frame::DATA, u8::from(is_last) * frame::END_STREAM, stream);
        out.extend_from_slice(bytes);
        let heard = client.tell(&mut w, &out);
        let Some(Heard::Ended(_, got, said)) = heard.last() else { panic!("{path}: {heard:?}") };
        assert!(*got == code && said.starts_with(text), "{path}: {got} {said}");
        assert!(!text.ends_with(": ") || said.ends_with(no_message), "{said}");
    }
    assert_eq!(watches(&mut w), 0);
}

/// Exceeding a limit affects only the offending client, and is counted.
#[test]
fn calls_and_connections_per_client_are_limited() {
    let mut w = planned(Config { per_address_max: 2, ..Config::default() });
    let mut client = Client::new(&mut w, 0);
    let mut out = Vec::new();
    let calls: Vec<u32> =
        (0..STREAMS_MAX + 2).map(|_| client.grpc.begin(&mut out, "/etcdserverpb.Watch/Watch")).collect();
    let heard = client.tell(&mut w, &out);
    let refused: Vec<u32> =
        heard.iter().map(|heard| if let Heard::Ended(stream, ..) = heard { *stream } else { 0 }).collect();
    assert_eq!(refused, calls[STREAMS_MAX..]);
    assert_eq!(Client::new(&mut w, 1).call(&mut w, PATHS[1], b"\x0a\x01k").1, 0);
    let third = w.connect_to(2, CALLS);
    w.settle();
    assert!(w.net.closed.contains(&third));
    let counts = w.etcd.limits.all().map(|number| (number.name, number.value));
    let wanted = [
        ("streams", STREAMS_MAX as u64),
        ("streams_refused", 2),
        ("watches", 0),
        ("watches_refused", 0),
        ("connections_refused", 1),
    ];
    assert_eq!(counts.collect::<Vec<_>>(), wanted);
}
