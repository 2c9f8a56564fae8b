//! Requests and responses of the KV, Watch and Lease services.

use quorate_base::Nanos;
use quorate_wire::client::GrpcEvent;
use quorate_wire::protobuf::{bytes_field, fields, number_in, put_bytes, put_message, put_number};

use super::{Client, World, world};

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";

fn message(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

pub fn put_request(key: &[u8], value: &[u8]) -> Vec<u8> {
    message(|out| {
        put_bytes(out, 1, key);
        put_bytes(out, 2, value);
    })
}

/// Writes `key_count` keys, starting at `k000`.
fn put_keys(world: &mut World, client: &mut Client, key_count: usize, value: &[u8]) {
    for n in 0..key_count {
        assert_eq!(client.call(world, PUT, &put_request(format!("k{n:03}").as_bytes(), value)).1, 0);
    }
}

fn revision(response: &[u8]) -> u64 {
    number_in(bytes_field(response, 1), 3)
}

#[test]
fn a_put_is_visible_to_ranges_and_watches() {
    let mut world = world();
    let (mut writer, mut watcher) = (Client::new(&mut world, 0), Client::new(&mut world, 1));
    let mut out = Vec::new();
    let stream = watcher.grpc.start_call(&mut out, "/etcdserverpb.Watch/Watch");
    let create_request = message(|out| put_message(out, 1, |out| put_bytes(out, 1, b"k")));
    watcher.grpc.write_message(&mut out, stream, &create_request, false);
    let [GrpcEvent::Message(_, create_response)] = &watcher.exchange(&mut world, &out)[..] else { panic!("no watch") };
    assert_eq!((number_in(create_response, 3), revision(create_response)), (1, 1));

    let (response, code, _) = writer.call(&mut world, PUT, &put_request(b"k", b"v"));
    assert_eq!((code, revision(&response)), (0, 2));
    let (response, code, _) = writer.call(&mut world, RANGE, &put_request(b"k", b""));
    assert_eq!((code, number_in(&response, 4), bytes_field(bytes_field(&response, 2), 5)), (0, 1, &b"v"[..]));

    let [GrpcEvent::Message(_, notification)] = &watcher.exchange(&mut world, &[])[..] else { panic!("no message") };
    let event = bytes_field(notification, 11);
    assert_eq!((revision(notification), bytes_field(bytes_field(event, 2), 1)), (2, &b"k"[..]));
}

/// The deletion matches too many watches to collect the events in one turn, so the watches read the revision from the history.
#[test]
fn a_deletion_of_many_keys_reaches_many_watches() {
    let mut world = world();
    let (mut writer, mut watcher) = (Client::new(&mut world, 0), Client::new(&mut world, 1));
    put_keys(&mut world, &mut writer, 450, b"");
    let (range, mut out) = (put_request(b"k", b"l"), Vec::new());
    let stream = watcher.grpc.start_call(&mut out, "/etcdserverpb.Watch/Watch");
    (0..450).for_each(|_| watcher.grpc.write_message(&mut out, stream, &put_request(&range, b""), false));
    assert_eq!(watcher.exchange(&mut world, &out).len(), 450);
    writer.call(&mut world, "/etcdserverpb.KV/DeleteRange", &range);
    let event_counts = watcher.exchange(&mut world, &[]).into_iter().map(|event| match event {
        GrpcEvent::Message(_, response) => fields(&response).filter(|(number, _)| *number == 11).count(),
        other => panic!("{other:?}"),
    });
    assert_eq!(event_counts.collect::<Vec<_>>(), [450; 450]);
}

/// A range that does not fit in one realm reply is read from a read view, and still arrives as one response.
#[test]
fn a_long_range_is_one_response_of_one_revision() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    put_keys(&mut world, &mut client, 300, &[7; 20_000]);
    let range_request = message(|out| {
        put_bytes(out, 1, b"k");
        put_bytes(out, 2, b"l");
    });
    let (response, code, text) = client.call(&mut world, RANGE, &range_request);
    let keys = fields(&response).filter(|(number, _)| *number == 2).map(|(_, kv)| bytes_field(kv.bytes(), 1));
    assert_eq!((code, text.as_str(), revision(&response), number_in(&response, 4)), (0, "", 301, 300));
    assert!(keys.eq((0..300).map(|n| format!("k{n:03}").into_bytes()).collect::<Vec<_>>()), "in order, once");
}

/// Regression: unread ranges were polled in a loop, which kept a core busy.
#[test]
fn unread_ranges_are_not_polled() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    put_keys(&mut world, &mut client, 300, &[7; 4_000]);
    let (range_request, mut out) = (put_request(b"k", b"l"), Vec::new());
    for _ in 0..20 {
        client.grpc.call(&mut out, RANGE, &range_request);
    }
    world.net.stalled.push(client.conn);
    world.send_bytes(client.conn, &out);
    for _ in 0..1_000 {
        world.run_until_idle();
        world.now.0 += 1_000;
    }
    let turn = world.edge.turn(world.now, &mut world.net);
    assert!(
        !turn.has_more_work && turn.deadline > world.now.plus(Nanos::from_millis(10)),
        "{turn:?} at {:?}",
        world.now
    );
    world.net.stalled.clear();
    let events: Vec<GrpcEvent> = (0..50).flat_map(|_| client.exchange(&mut world, &[])).collect();
    let completed_count = events.iter().filter(|events| matches!(events, GrpcEvent::Ended(_, 0, _))).count();
    assert_eq!(completed_count, 20, "it reads, and is answered");
}

/// Regression: a range with a stalled reader pinned every page that was overwritten meanwhile.
#[test]
fn a_range_with_a_stalled_reader_releases_its_read_view() {
    for should_compact in [false, true] {
        let mut world = world();
        let (mut client, mut other) = (Client::new(&mut world, 0), Client::new(&mut world, 1));
        put_keys(&mut world, &mut other, 100, &[7; 20_000]);
        let mut out = Vec::new();
        client.grpc.call(&mut out, RANGE, &put_request(b"k", b"l"));
        world.net.stalled.push(client.conn);
        world.send_bytes(client.conn, &out);
        for _ in 0..300 {
            world.run_until_idle();
            world.now.0 += 10_000_000;
        }
        put_keys(&mut world, &mut other, 100, &[8; 20_000]);
        if should_compact {
            other.call(&mut world, "/etcdserverpb.KV/Compact", &message(|out| put_number(out, 1, 201)));
        }
        world.net.stalled.clear();
        let events: Vec<GrpcEvent> = (0..300).flat_map(|_| client.exchange(&mut world, &[])).collect();
        match &events[..] {
            [GrpcEvent::Message(_, response), GrpcEvent::Ended(_, 0, _)] if !should_compact => {
                let values = fields(response).filter(|(number, _)| *number == 2);
                let values: Vec<u8> = values.map(|(_, kv)| bytes_field(kv.bytes(), 5)[0]).collect();
                assert_eq!((values, revision(response)), (vec![7; 100], 101), "as they were");
            }
            // This error proves that the range released its read view. With the view, the compaction would not have affected it.
            [GrpcEvent::Ended(_, 11, reason)] if should_compact => {
                assert!(reason.contains("compacted"), "{reason}")
            }
            other => panic!("{should_compact}: {} things heard, {:?}", other.len(), other.last()),
        }
    }
}

/// Regression: the trailers followed a partial message, so the Go client reported "unexpected EOF" instead of an exceeded
/// deadline.
#[test]
fn a_deadline_within_a_response_resets_the_stream() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    put_keys(&mut world, &mut client, 100, &[7; 20_000]);
    let mut out = Vec::new();
    client.grpc.timeout = "500m".into();
    client.grpc.call(&mut out, RANGE, &put_request(b"k", b"l"));
    world.net.stalled.push(client.conn);
    world.send_bytes(client.conn, &out);
    for _ in 0..100 {
        world.run_until_idle();
        world.now.0 += 10_000_000;
    }
    world.net.stalled.clear();
    let events: Vec<GrpcEvent> = (0..300).flat_map(|_| client.exchange(&mut world, &[])).collect();
    assert!(matches!(&events[..], [GrpcEvent::Ended(_, _, reason)] if reason == "reset"), "{events:?}");
}

#[test]
fn a_lease_is_granted_renewed_and_revoked() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    let grant = message(|out| {
        put_number(out, 1, 60);
        put_number(out, 2, 9);
    });
    let (grant_response, code, _) = client.call(&mut world, "/etcdserverpb.Lease/LeaseGrant", &grant);
    assert_eq!((code, number_in(&grant_response, 2), number_in(&grant_response, 3)), (0, 9, 60));
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, "/etcdserverpb.Lease/LeaseKeepAlive");
    for lease in [9, 8] {
        client.grpc.write_message(&mut out, stream, &message(|out| put_number(out, 1, lease)), false);
    }
    let events = client.exchange(&mut world, &out);
    let ttls = events.iter().map(|events| match events {
        GrpcEvent::Message(_, response) => (number_in(response, 2), number_in(response, 3)),
        other => panic!("{other:?}"),
    });
    assert_eq!(ttls.collect::<Vec<_>>(), [(9, 60), (8, 0)], "the second was never there");
    let lease = message(|out| put_number(out, 1, 9));
    assert_eq!(client.call(&mut world, "/etcdserverpb.Lease/LeaseRevoke", &lease).1, 0);
    let (_, code, text) = client.call(&mut world, "/etcdserverpb.Lease/LeaseRevoke", &lease);
    assert_eq!((code, text.as_str()), (5, "etcdserver: requested lease not found"));
}

/// python-etcd3 half-closes its keep-alive stream. etcd responds to all pending requests before it ends the call.
#[test]
fn a_half_closed_stream_still_receives_responses() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, "/etcdserverpb.Lease/LeaseKeepAlive");
    client.grpc.write_message(&mut out, stream, &message(|out| put_number(out, 1, 8)), false);
    client.grpc.write_message(&mut out, stream, &message(|out| put_number(out, 1, 9)), true);
    let events = client.exchange(&mut world, &out);
    let [GrpcEvent::Message(..), GrpcEvent::Message(..), GrpcEvent::Ended(_, 0, _)] = &events[..] else {
        panic!("{events:?}")
    };

    out.clear();
    let stream = client.grpc.start_call(&mut out, "/etcdserverpb.Watch/Watch");
    client.grpc.write_message(
        &mut out,
        stream,
        &message(|out| put_message(out, 1, |out| put_bytes(out, 1, b"k"))),
        true,
    );
    assert!(matches!(client.exchange(&mut world, &out)[..], [GrpcEvent::Message(..)]), "it is created");
    let mut other = Client::new(&mut world, 1);
    assert_eq!(other.call(&mut world, PUT, &put_request(b"k", b"v")).1, 0);
    assert!(matches!(client.exchange(&mut world, &[])[..], [GrpcEvent::Message(..)]), "it goes on");
}

/// Clients match on these error strings, so they must be identical to etcd's.
#[test]
fn error_texts_match_etcd() {
    let mut world = world();
    let mut client = Client::new(&mut world, 0);
    let ignore_value_put = message(|out| {
        put_bytes(out, 1, b"k");
        put_bytes(out, 2, b"v");
        put_number(out, 5, 1);
    });
    for (path, message, code, text) in [
        (PUT, vec![], 3, "etcdserver: key is not provided"),
        (PUT, ignore_value_put, 3, "etcdserver: value is provided"),
        (PUT, put_request(b"k", &vec![0; 3 << 19]), 3, "etcdserver: request is too large"),
        (
            RANGE,
            [put_request(b"k", b""), vec![4 << 3, 99]].concat(),
            11,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            RANGE,
            vec![1 << 3 | 2, 200],
            13,
            "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data",
        ),
        ("/etcdserverpb.KV/Nothing", vec![], 12, "unknown method Nothing for service etcdserverpb.KV"),
    ] {
        let (_, actual_code, actual_text) = client.call(&mut world, path, &message);
        assert_eq!((actual_code, actual_text.as_str()), (code, text), "{path}");
    }
}
