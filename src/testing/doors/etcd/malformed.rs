//! Tests with malformed input. The sender may lose its call or connection, but other clients must
//! be unaffected.

use quorate_base::Rng;
use quorate_codecs::http2::{frame, put_frame_header};
use quorate_codecs::server::STREAMS_MAX;
use quorate_etcd::door::Config;

use super::*;

const PATHS: [&str; 9] = [
    PUT,
    RANGE,
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.KV/Txn",
    WATCH,
    KEEP_ALIVE,
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3lockpb.Lock/Lock",
    "/grpc.health.v1.Health/Watch",
];

/// Prefixes of HTTP/1.1 requests, to which the test appends random bytes.
const HTTP1_PREFIXES: [&str; 5] = [
    "POST /v3/kv/range HTTP/1.1\r\ncontent-length: 7\r\n\r\n",
    "POST /v3/watch HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n9\r\n{\"create_\r\n",
    "GET /readyz?verbose HTTP/1.1\r\n\r\n",
    "GET /v3/watch HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: \
     13\r\n\
     sec-websocket-key: a\r\n\r\n",
    "GET /v3/watch HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: \
     13\r\n\
     sec-websocket-key: a\r\n\r\n\x01\u{3}",
];

/// Generates random client input with a few bits flipped.
fn random_input(rng: &mut Rng) -> Vec<u8> {
    let mut grpc = GrpcClient::default();
    let mut stream = grpc.connect();
    for _ in 0..rng.between(1, 12) {
        let mut message: Vec<u8> = (0..rng.below(40)).map(|_| rng.next_u64() as u8).collect();
        if rng.chance(0.5) {
            message = bytes(1, &[b'a' + rng.below(3) as u8]);
        }
        let path = *rng.pick(&PATHS);
        let call = grpc.start_call(&mut stream, path);
        grpc.write_message(&mut stream, call, &message, rng.chance(0.7));
    }
    for _ in 0..rng.below(5) {
        let offset = rng.below(stream.len() as u64) as usize;
        stream[offset] ^= 1 << rng.below(8);
    }
    if rng.chance(0.3) {
        stream = rng.pick(&HTTP1_PREFIXES).as_bytes().to_vec();
        stream.extend((0..rng.below(40)).map(|_| rng.next_u64() as u8));
    }
    stream
}

#[test]
fn random_bytes_do_not_crash_the_door() {
    send_random_bytes(0..40);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn random_bytes_do_not_crash_the_door_with_more_seeds() {
    send_random_bytes(40..400);
}

fn send_random_bytes(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut world = world();
        let mut bystander = Client::new(&mut world, 9);
        for slot in 0..4 {
            let conn = world.connect_to(slot, CLIENT_LISTENER);
            let stream = random_input(&mut rng);
            world.send_fragmented(conn, &stream, &mut rng);
            world.run_until_idle();
            if rng.chance(0.5) {
                world.disconnect(conn);
            }
        }
        let (_, code, text) = bystander.call(&mut world, PUT, b"\x0a\x01k");
        assert_eq!((code, text.as_str()), (0, ""), "seed {seed}");
    }
}

/// Checks that the door does not copy the whole partial message for each frame. A megabyte in
/// four-byte frames would then block the edge for about 30 seconds.
#[test]
#[ignore = "extended: measures time"]
fn a_message_in_many_frames_takes_linear_time() {
    let (mut world, mut client) = setup();
    let message = pair(b"k", &[7; 1 << 20]);
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, PUT);
    for part in [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().chunks(4) {
        put_frame_header(&mut out, part.len(), frame::DATA, 0, stream);
        out.extend_from_slice(part);
    }
    let start = std::time::Instant::now();
    let events = client.exchange(&mut world, &out);
    assert!(
        matches!(events[..], [GrpcEvent::Message(..), GrpcEvent::Ended(_, 0, _)]),
        "{events:?}"
    );
    assert!(start.elapsed().as_secs() < 5, "it took {:?}", start.elapsed());
}

/// Checks that a malformed or truncated message ends its call with the same error as in grpc-go,
/// and cancels the call's watches.
#[test]
fn a_malformed_message_ends_its_call() {
    let (mut world, mut client) = setup();
    let parse_error = "proto: cannot parse invalid wire-format data";
    let role_add = "/etcdserverpb.Auth/RoleAdd";
    let create_request = b"\x0a\x03\x0a\x01k";
    for (path, bytes, is_last, code, text) in [
        (
            WATCH,
            &b"\0\0\0\0\x01\x0a"[..],
            false,
            13,
            "grpc: failed to unmarshal the received message: ",
        ),
        (
            KEEP_ALIVE,
            b"\0\0\0\0\x01\x08",
            false,
            13,
            "grpc: failed to unmarshal the received message: ",
        ),
        (WATCH, b"\0\0\0\0\x09", true, 13, "unexpected EOF"),
        (
            WATCH,
            b"\x01\0\0\0\x01x",
            false,
            13,
            "grpc: compressed flag set with identity or empty encoding",
        ),
        (PUT, b"\x02\0\0\0\x01x", true, 13, "grpc: received unexpected payload format 2"),
        (PUT, b"\0\0\0\0\x09xx", true, 2, "unexpected EOF"),
        (PUT, b"", true, 2, "EOF"),
        (
            role_add,
            b"\0\0\0\0\x03\x0a\x01\xff",
            true,
            13,
            "grpc: error unmarshalling request: string",
        ),
    ] {
        let mut out = Vec::new();
        let stream = client.grpc.start_call(&mut out, path);
        if path == WATCH {
            client.grpc.write_message(&mut out, stream, create_request, false);
        }
        put_frame_header(
            &mut out,
            bytes.len(),
            frame::DATA,
            u8::from(is_last) * frame::END_STREAM,
            stream,
        );
        out.extend_from_slice(bytes);
        let events = client.exchange(&mut world, &out);
        let Some(GrpcEvent::Ended(_, actual_code, actual_text)) = events.last() else {
            panic!("{path}: {events:?}")
        };
        assert!(
            *actual_code == code && actual_text.starts_with(text),
            "{path}: {actual_code} {actual_text}"
        );
        assert!(!text.ends_with(": ") || actual_text.ends_with(parse_error), "{actual_text}");
    }
    assert_eq!(watch_count(&mut world), 0);
}

/// Checks that exceeding a limit affects only the offending client, and is counted in the metrics.
#[test]
fn calls_and_connections_per_client_are_limited() {
    let mut world = world_with_config(Config { per_address_max: 2, ..Config::default() });
    let mut client = Client::new(&mut world, 0);
    let mut out = Vec::new();
    let streams: Vec<u32> =
        (0..STREAMS_MAX + 2).map(|_| client.grpc.start_call(&mut out, WATCH)).collect();
    let ended_stream = |event| if let GrpcEvent::Ended(stream, ..) = event { stream } else { 0 };
    assert_eq!(
        Vec::from_iter(client.exchange(&mut world, &out).into_iter().map(ended_stream)),
        streams[STREAMS_MAX..]
    );
    assert_eq!(Client::new(&mut world, 1).call(&mut world, RANGE, b"\x0a\x01k").1, 0);
    let third_conn = world.connect_to(2, CLIENT_LISTENER);
    world.run_until_idle();
    assert!(world.net.closed.contains(&third_conn));
    let counts = world.etcd_counters.limits.all().map(|metric| (metric.name, metric.value));
    let expected = [
        ("streams", STREAMS_MAX as u64),
        ("streams_rejected", 2),
        ("watches", 0),
        ("watches_rejected", 0),
        ("connections_rejected", 1),
    ];
    assert_eq!(counts.collect::<Vec<_>>(), expected);
}
