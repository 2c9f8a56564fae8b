//! Requests and responses of the KV, Watch and Lease services.

use quorate_base::Nanos;
use quorate_wire::client::Heard;
use quorate_wire::protobuf::{fields, number_in, put_bytes, put_message, put_number, within};

use super::{Client, World, world};

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";

fn message(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

pub fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    message(|out| {
        put_bytes(out, 1, key);
        put_bytes(out, 2, value);
    })
}

/// Writes the keys from `k000` on.
fn fill(w: &mut World, client: &mut Client, keys: usize, value: &[u8]) {
    for n in 0..keys {
        assert_eq!(client.call(w, PUT, &put(format!("k{n:03}").as_bytes(), value)).1, 0);
    }
}

fn revision(response: &[u8]) -> u64 {
    number_in(within(response, 1), 3)
}

#[test]
fn a_put_is_visible_to_ranges_and_watches() {
    let mut w = world();
    let (mut one, mut other) = (Client::new(&mut w, 0), Client::new(&mut w, 1));
    let mut out = Vec::new();
    let stream = other.grpc.begin(&mut out, "/etcdserverpb.Watch/Watch");
    let create = message(|out| put_message(out, 1, |out| put_bytes(out, 1, b"k")));
    other.grpc.say(&mut out, stream, &create, false);
    let [Heard::Message(_, created)] = &other.tell(&mut w, &out)[..] else { panic!("no watch") };
    assert_eq!((number_in(created, 3), revision(created)), (1, 1));

    let (response, code, _) = one.call(&mut w, PUT, &put(b"k", b"v"));
    assert_eq!((code, revision(&response)), (0, 2));
    let (response, code, _) = one.call(&mut w, RANGE, &put(b"k", b""));
    assert_eq!((code, number_in(&response, 4), within(within(&response, 2), 5)), (0, 1, &b"v"[..]));

    let [Heard::Message(_, told)] = &other.tell(&mut w, &[])[..] else { panic!("no message") };
    let event = within(told, 11);
    assert_eq!((revision(told), within(within(event, 2), 1)), (2, &b"k"[..]));
}

/// The matches of this revision are too many to collect in one turn, so the watches read it from history.
#[test]
fn a_deletion_of_many_keys_reaches_many_watches() {
    let mut w = world();
    let (mut writer, mut watcher) = (Client::new(&mut w, 0), Client::new(&mut w, 1));
    fill(&mut w, &mut writer, 450, b"");
    let (range, mut out) = (put(b"k", b"l"), Vec::new());
    let stream = watcher.grpc.begin(&mut out, "/etcdserverpb.Watch/Watch");
    (0..450).for_each(|_| watcher.grpc.say(&mut out, stream, &put(&range, b""), false));
    assert_eq!(watcher.tell(&mut w, &out).len(), 450);
    writer.call(&mut w, "/etcdserverpb.KV/DeleteRange", &range);
    let events = watcher.tell(&mut w, &[]).into_iter().map(|heard| match heard {
        Heard::Message(_, response) => fields(&response).filter(|(number, _)| *number == 11).count(),
        other => panic!("{other:?}"),
    });
    assert_eq!(events.collect::<Vec<_>>(), [450; 450]);
}

/// A range that exceeds one reply of the realm is read from a picture, and still arrives as one response.
#[test]
fn a_long_range_is_one_response_of_one_revision() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    fill(&mut w, &mut client, 300, &[7; 20_000]);
    let all = message(|out| {
        put_bytes(out, 1, b"k");
        put_bytes(out, 2, b"l");
    });
    let (response, code, text) = client.call(&mut w, RANGE, &all);
    let keys = fields(&response).filter(|(number, _)| *number == 2).map(|(_, kv)| within(kv.bytes(), 1));
    assert_eq!((code, text.as_str(), revision(&response), number_in(&response, 4)), (0, "", 301, 300));
    assert!(keys.eq((0..300).map(|n| format!("k{n:03}").into_bytes()).collect::<Vec<_>>()), "in order, once");
}

/// Regression: unread ranges were polled in a loop, which kept a core busy.
#[test]
fn unread_ranges_are_not_polled() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    fill(&mut w, &mut client, 300, &[7; 4_000]);
    let (all, mut out) = (put(b"k", b"l"), Vec::new());
    for _ in 0..20 {
        client.grpc.call(&mut out, RANGE, &all);
    }
    w.net.stuck.push(client.conn);
    w.bytes(client.conn, &out);
    for _ in 0..1_000 {
        w.settle();
        w.now.0 += 1_000;
    }
    let turn = w.edge.turn(w.now, &mut w.net);
    assert!(!turn.again && turn.deadline > w.now.plus(Nanos::from_millis(10)), "{turn:?} at {:?}", w.now);
    w.net.stuck.clear();
    let heard: Vec<Heard> = (0..50).flat_map(|_| client.tell(&mut w, &[])).collect();
    let answered = heard.iter().filter(|heard| matches!(heard, Heard::Ended(_, 0, _))).count();
    assert_eq!(answered, 20, "it reads, and is answered");
}

/// Regression: a range with a stalled reader pinned every page that was overwritten meanwhile.
#[test]
fn a_range_with_a_stalled_reader_releases_its_picture() {
    for compacts in [false, true] {
        let mut w = world();
        let (mut client, mut other) = (Client::new(&mut w, 0), Client::new(&mut w, 1));
        fill(&mut w, &mut other, 100, &[7; 20_000]);
        let mut out = Vec::new();
        client.grpc.call(&mut out, RANGE, &put(b"k", b"l"));
        w.net.stuck.push(client.conn);
        w.bytes(client.conn, &out);
        for _ in 0..300 {
            w.settle();
            w.now.0 += 10_000_000;
        }
        fill(&mut w, &mut other, 100, &[8; 20_000]);
        if compacts {
            other.call(&mut w, "/etcdserverpb.KV/Compact", &message(|out| put_number(out, 1, 201)));
        }
        w.net.stuck.clear();
        let heard: Vec<Heard> = (0..300).flat_map(|_| client.tell(&mut w, &[])).collect();
        match &heard[..] {
            [Heard::Message(_, response), Heard::Ended(_, 0, _)] if !compacts => {
                let values = fields(response).filter(|(number, _)| *number == 2);
                let values: Vec<u8> = values.map(|(_, kv)| within(kv.bytes(), 5)[0]).collect();
                assert_eq!((values, revision(response)), (vec![7; 100], 101), "as they were");
            }
            // The range would have succeeded if it had kept its picture.
            [Heard::Ended(_, 11, why)] if compacts => assert!(why.contains("compacted"), "{why}"),
            other => panic!("{compacts}: {} things heard, {:?}", other.len(), other.last()),
        }
    }
}

/// Regression: trailers followed half a message, so Go's client reported "unexpected EOF" in place of its deadline.
#[test]
fn a_deadline_within_a_response_resets_the_stream() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    fill(&mut w, &mut client, 100, &[7; 20_000]);
    let mut out = Vec::new();
    client.grpc.timeout = "500m".into();
    client.grpc.call(&mut out, RANGE, &put(b"k", b"l"));
    w.net.stuck.push(client.conn);
    w.bytes(client.conn, &out);
    for _ in 0..100 {
        w.settle();
        w.now.0 += 10_000_000;
    }
    w.net.stuck.clear();
    let heard: Vec<Heard> = (0..300).flat_map(|_| client.tell(&mut w, &[])).collect();
    assert!(matches!(&heard[..], [Heard::Ended(_, _, why)] if why == "reset"), "{heard:?}");
}

#[test]
fn a_lease_is_granted_renewed_and_revoked() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    let grant = message(|out| {
        put_number(out, 1, 60);
        put_number(out, 2, 9);
    });
    let (granted, code, _) = client.call(&mut w, "/etcdserverpb.Lease/LeaseGrant", &grant);
    assert_eq!((code, number_in(&granted, 2), number_in(&granted, 3)), (0, 9, 60));
    let mut out = Vec::new();
    let stream = client.grpc.begin(&mut out, "/etcdserverpb.Lease/LeaseKeepAlive");
    for lease in [9, 8] {
        client.grpc.say(&mut out, stream, &message(|out| put_number(out, 1, lease)), false);
    }
    let heard = client.tell(&mut w, &out);
    let ttls = heard.iter().map(|heard| match heard {
        Heard::Message(_, renewed) => (number_in(renewed, 2), number_in(renewed, 3)),
        other => panic!("{other:?}"),
    });
    assert_eq!(ttls.collect::<Vec<_>>(), [(9, 60), (8, 0)], "the second was never there");
    let lease = message(|out| put_number(out, 1, 9));
    assert_eq!(client.call(&mut w, "/etcdserverpb.Lease/LeaseRevoke", &lease).1, 0);
    let (_, code, text) = client.call(&mut w, "/etcdserverpb.Lease/LeaseRevoke", &lease);
    assert_eq!((code, text.as_str()), (5, "etcdserver: requested lease not found"));
}

/// python-etcd3 half-closes its keep-alive stream. etcd answers all pending requests before it ends the call.
#[test]
fn a_half_closed_stream_still_receives_responses() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    let mut out = Vec::new();
    let stream = client.grpc.begin(&mut out, "/etcdserverpb.Lease/LeaseKeepAlive");
    client.grpc.say(&mut out, stream, &message(|out| put_number(out, 1, 8)), false);
    client.grpc.say(&mut out, stream, &message(|out| put_number(out, 1, 9)), true);
    let heard = client.tell(&mut w, &out);
    let [Heard::Message(..), Heard::Message(..), Heard::Ended(_, 0, _)] = &heard[..] else {
        panic!("{heard:?}")
    };

    out.clear();
    let stream = client.grpc.begin(&mut out, "/etcdserverpb.Watch/Watch");
    client.grpc.say(
        &mut out,
        stream,
        &message(|out| put_message(out, 1, |out| put_bytes(out, 1, b"k"))),
        true,
    );
    assert!(matches!(client.tell(&mut w, &out)[..], [Heard::Message(..)]), "it is created");
    let mut other = Client::new(&mut w, 1);
    assert_eq!(other.call(&mut w, PUT, &put(b"k", b"v")).1, 0);
    assert!(matches!(client.tell(&mut w, &[])[..], [Heard::Message(..)]), "it goes on");
}

/// Clients compare these texts.
#[test]
fn error_texts_match_etcd() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    let kept = message(|out| {
        put_bytes(out, 1, b"k");
        put_bytes(out, 2, b"v");
        put_number(out, 5, 1);
    });
    for (path, message, code, text) in [
        (PUT, vec![], 3, "etcdserver: key is not provided"),
        (PUT, kept, 3, "etcdserver: value is provided"),
        (PUT, put(b"k", &vec![0; 3 << 19]), 3, "etcdserver: request is too large"),
        (
            RANGE,
            [put(b"k", b""), vec![4 << 3, 99]].concat(),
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
        let (_, got, said) = client.call(&mut w, path, &message);
        assert_eq!((got, said.as_str()), (code, text), "{path}");
    }
}
