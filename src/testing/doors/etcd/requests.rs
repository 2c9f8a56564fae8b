//! Tests of the requests and responses of the KV, Watch and Lease services.

use quorate_base::Nanos;
use quorate_codecs::protobuf::{bytes_field, fields, number_in};

use super::*;

/// Sends `count` requests for the range from `k` to `l`, and stops reading. Then lets the server
/// run while the clock advances `steps` times by `step_nanos`.
fn request_and_stall(
    world: &mut World,
    client: &mut Client,
    count: usize,
    steps: usize,
    step_nanos: u64,
) {
    world.net.stalled.push(client.conn);
    world.send_bytes(client.conn, &client.encode_calls(RANGE, &pair(b"k", b"l"), count));
    for _ in 0..steps {
        world.run_until_idle();
        world.now.0 += step_nanos;
    }
}

/// Resumes reading after `request_and_stall`. Returns the events from `exchanges` calls of
/// `Client::exchange`.
fn resume(world: &mut World, client: &mut Client, exchanges: usize) -> Vec<GrpcEvent> {
    world.net.stalled.clear();
    (0..exchanges).flat_map(|_| client.exchange(world, &[])).collect()
}

/// Writes `key_count` keys, starting at `k000`.
fn put_keys(world: &mut World, client: &mut Client, key_count: usize, value: &[u8]) {
    for n in 0..key_count {
        assert_eq!(client.call(world, PUT, &pair(format!("k{n:03}").as_bytes(), value)).1, 0);
    }
}

fn revision(response: &[u8]) -> u64 {
    number_in(bytes_field(response, 1), 3)
}

#[test]
fn a_put_is_visible_to_ranges_and_watches() {
    let (mut world, mut writer) = setup();
    let mut watcher = Client::new(&mut world, 1);
    let events = watcher.stream(&mut world, WATCH, &[bytes(1, &bytes(1, b"k"))], false);
    let [GrpcEvent::Message(_, create_response)] = &events[..] else { panic!("{events:?}") };
    assert_eq!((number_in(create_response, 3), revision(create_response)), (1, 1));

    let (response, code, _) = writer.call(&mut world, PUT, &pair(b"k", b"v"));
    assert_eq!((code, revision(&response)), (0, 2));
    let (response, code, _) = writer.call(&mut world, RANGE, &pair(b"k", b""));
    assert_eq!(
        (code, number_in(&response, 4), bytes_field(bytes_field(&response, 2), 5)),
        (0, 1, &b"v"[..])
    );

    let [GrpcEvent::Message(_, notification)] = &watcher.exchange(&mut world, &[])[..] else {
        panic!("no message")
    };
    let event = bytes_field(notification, 11);
    assert_eq!((revision(notification), bytes_field(bytes_field(event, 2), 1)), (2, &b"k"[..]));
}

/// Checks that each watch gets all events of a deletion that matches too many watches for one turn.
/// The watches then read that revision from the history.
#[test]
fn a_deletion_of_many_keys_reaches_many_watches() {
    let mut world = world();
    let mut writer = Client::new(&mut world, 0);
    let mut watcher = Client::new(&mut world, 1);
    put_keys(&mut world, &mut writer, 450, b"");
    let range = pair(b"k", b"l");
    assert_eq!(watcher.stream(&mut world, WATCH, &vec![bytes(1, &range); 450], false).len(), 450);
    writer.call(&mut world, "/etcdserverpb.KV/DeleteRange", &range);
    let event_counts = watcher.exchange(&mut world, &[]).into_iter().map(|event| match event {
        GrpcEvent::Message(_, response) => {
            fields(&response).filter(|(number, _)| *number == 11).count()
        }
        event => panic!("{event:?}"),
    });
    assert_eq!(event_counts.collect::<Vec<_>>(), [450; 450]);
}

/// Checks that a range that does not fit into one reply of the realm still arrives as one response,
/// with the keys of one revision.
#[test]
fn a_long_range_is_one_response_of_one_revision() {
    let (mut world, mut client) = setup();
    put_keys(&mut world, &mut client, 300, &[7; 20_000]);
    let (response, code, text) = client.call(&mut world, RANGE, &pair(b"k", b"l"));
    let keys = fields(&response)
        .filter(|(number, _)| *number == 2)
        .map(|(_, kv)| bytes_field(kv.bytes(), 1));
    assert_eq!(
        (code, text.as_str(), revision(&response), number_in(&response, 4)),
        (0, "", 301, 300)
    );
    assert!(
        keys.eq((0..300).map(|n| format!("k{n:03}").into_bytes()).collect::<Vec<_>>()),
        "each key appears once, in order"
    );
}

/// Checks that the edge sleeps while a client does not read its ranges, instead of polling them in
/// a busy loop.
#[test]
fn unread_ranges_are_not_polled() {
    let (mut world, mut client) = setup();
    put_keys(&mut world, &mut client, 300, &[7; 4_000]);
    request_and_stall(&mut world, &mut client, 20, 1_000, 1_000);
    let turn = world.edge.turn(world.now, &mut world.net);
    assert!(
        !turn.has_more_work && turn.deadline > world.now.plus(Nanos::from_millis(10)),
        "{turn:?}"
    );
    assert_eq!(status_codes(&resume(&mut world, &mut client, 50)), [0; 20]);
}

/// Checks that a range whose client has stopped reading releases its read view, which would
/// otherwise keep every overwritten page in memory.
#[test]
fn a_range_with_a_stalled_reader_releases_its_read_view() {
    for should_compact in [false, true] {
        let mut world = world();
        let mut client = Client::new(&mut world, 0);
        let mut other_client = Client::new(&mut world, 1);
        put_keys(&mut world, &mut other_client, 100, &[7; 20_000]);
        request_and_stall(&mut world, &mut client, 1, 300, 10_000_000);
        put_keys(&mut world, &mut other_client, 100, &[8; 20_000]);
        if should_compact {
            other_client.call(&mut world, "/etcdserverpb.KV/Compact", &number(1, 201));
        }
        match &resume(&mut world, &mut client, 300)[..] {
            [GrpcEvent::Message(_, response), GrpcEvent::Ended(_, 0, _)] if !should_compact => {
                let values = fields(response).filter(|(number, _)| *number == 2);
                let values: Vec<u8> = values.map(|(_, kv)| bytes_field(kv.bytes(), 5)[0]).collect();
                assert_eq!(
                    (values, revision(response)),
                    (vec![7; 100], 101),
                    "the range shows the old values"
                );
            }
            // This error proves that the range has released its read view, because a compaction
            // does not affect an open view.
            [GrpcEvent::Ended(_, 11, reason)] if should_compact => {
                assert!(reason.contains("compacted"), "{reason}")
            }
            events => {
                panic!("{should_compact}: {} events, the last is {:?}", events.len(), events.last())
            }
        }
    }
}

/// Checks that the stream is reset if the deadline passes in the middle of a response. If trailers
/// followed the partial message, the Go client would report "unexpected EOF" instead of an exceeded
/// deadline.
#[test]
fn a_deadline_within_a_response_resets_the_stream() {
    let (mut world, mut client) = setup();
    put_keys(&mut world, &mut client, 100, &[7; 20_000]);
    client.grpc.timeout = "500m".into();
    request_and_stall(&mut world, &mut client, 1, 100, 10_000_000);
    let events = resume(&mut world, &mut client, 300);
    assert!(
        matches!(&events[..], [GrpcEvent::Ended(_, _, reason)] if reason == "reset"),
        "{events:?}"
    );
}

#[test]
fn a_lease_is_granted_renewed_and_revoked() {
    let (mut world, mut client) = setup();
    let response = client.grant_lease(&mut world, 9);
    assert_eq!((number_in(&response, 2), number_in(&response, 3)), (9, 60));
    let events = client.stream(&mut world, KEEP_ALIVE, &[number(1, 9), number(1, 8)], false);
    let ttls = events.iter().map(|event| match event {
        GrpcEvent::Message(_, response) => (number_in(response, 2), number_in(response, 3)),
        event => panic!("{event:?}"),
    });
    assert_eq!(ttls.collect::<Vec<_>>(), [(9, 60), (8, 0)], "lease 8 does not exist");
    let revoke_request = number(1, 9);
    assert_eq!(client.call(&mut world, "/etcdserverpb.Lease/LeaseRevoke", &revoke_request).1, 0);
    let (_, code, text) =
        client.call(&mut world, "/etcdserverpb.Lease/LeaseRevoke", &revoke_request);
    assert_eq!((code, text.as_str()), (5, "etcdserver: requested lease not found"));
}

/// Checks that pending requests still get their responses after the client has half-closed the
/// stream, as python-etcd3 does with its keep-alive stream.
#[test]
fn a_half_closed_stream_still_receives_responses() {
    let (mut world, mut client) = setup();
    let events = client.stream(&mut world, KEEP_ALIVE, &[number(1, 8), number(1, 9)], true);
    assert!(matches!(
        events[..],
        [GrpcEvent::Message(..), GrpcEvent::Message(..), GrpcEvent::Ended(_, 0, _)]
    ));

    let events = client.stream(&mut world, WATCH, &[bytes(1, &bytes(1, b"k"))], true);
    assert!(matches!(events[..], [GrpcEvent::Message(..)]), "the watch is created");
    let mut other_client = Client::new(&mut world, 1);
    assert_eq!(other_client.call(&mut world, PUT, &pair(b"k", b"v")).1, 0);
    assert!(
        matches!(client.exchange(&mut world, &[])[..], [GrpcEvent::Message(..)]),
        "the watch continues"
    );
}

/// Checks that the error texts are identical to etcd's, because clients recognise errors by their
/// text.
#[test]
fn error_texts_match_etcd() {
    let (mut world, mut client) = setup();
    let parse_error =
        "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data";
    let future_error = "etcdserver: mvcc: required revision is a future revision";
    for (path, message, code, text) in [
        (PUT, vec![], 3, "etcdserver: key is not provided"),
        (PUT, [pair(b"k", b"v"), number(5, 1)].concat(), 3, "etcdserver: value is provided"),
        (PUT, pair(b"k", &vec![0; 3 << 19]), 3, "etcdserver: request is too large"),
        (RANGE, [bytes(1, b"k"), number(4, 99)].concat(), 11, future_error),
        (RANGE, vec![1 << 3 | 2, 200], 13, parse_error),
        (
            "/etcdserverpb.KV/Nothing",
            vec![],
            12,
            "unknown method Nothing for service etcdserverpb.KV",
        ),
    ] {
        let (_, actual_code, actual_text) = client.call(&mut world, path, &message);
        assert_eq!((actual_code, actual_text.as_str()), (code, text), "{path}");
    }
}
