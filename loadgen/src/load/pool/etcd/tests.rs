//! Tests the pool's etcd client against canned responses.

use super::*;
use crate::drivers::etcd::tests::{
    CAS_FAILED, CAS_SUCCEEDED, data_frame as message, ok_trailers as trailers,
};

/// Returns a client that has sent its handshake, the bytes that it has sent, and an empty list of
/// events.
fn connect() -> (EtcdClient, Vec<u8>, Vec<Event>) {
    let mut etcd = EtcdClient::new(&ClientSettings::for_test());
    let mut out = Vec::new();
    etcd.handshake(&mut out);
    (etcd, out, Vec::new())
}

#[test]
fn failed_cas_returns_the_current_revision() {
    let (mut etcd, mut out, mut events) = connect();
    etcd.encode(Request::CompareAndSwap { key: "k", revision: 7, is_put: true }, 1, &mut out);
    etcd.encode(Request::CompareAndSwap { key: "k", revision: 9, is_put: false }, 2, &mut out);
    let input =
        [message(1, CAS_FAILED), trailers(1), message(3, CAS_SUCCEEDED), trailers(3)].concat();
    etcd.decode(&input, &mut out, &mut events).expect("valid");
    let expected_events = [
        Event::Done { tag: 1, code: REVISION_MISMATCH, value: 9 },
        Event::Done { tag: 2, code: 0, value: 21 },
    ];
    assert_eq!(events, expected_events);
}

#[test]
fn responses_are_matched_by_stream_id() {
    let (mut etcd, mut out, mut events) = connect();
    let decode = |etcd: &mut EtcdClient, input: Vec<Vec<u8>>, events: &mut Vec<Event>| {
        let mut out = Vec::new();
        etcd.decode(&input.concat(), &mut out, events).expect("valid");
        out
    };
    etcd.encode(Request::OpenSession, 1, &mut out);
    assert!(out.ends_with(&[0, 0, 0, 0, 2, 0x08, 9]), "a lease of nine seconds");
    decode(&mut etcd, vec![message(1, &[0x10, 0x2a, 0x18, 9]), trailers(1)], &mut events);
    assert_eq!(etcd.lease, 42);
    out.clear();
    etcd.encode(Request::Acquire("k"), 2, &mut out);
    let put = [0x0a, 1, b'k', 0x12, 1, b'v', 0x18, 42];
    assert!(out.ends_with(&[&[0x12, 10, 0x12, 8][..], &put].concat()), "{out:?}");
    etcd.encode(Request::Acquire("k"), 3, &mut out);
    let responses = vec![message(3, &[0x10, 1]), trailers(3), message(5, &[]), trailers(5)];
    decode(&mut etcd, responses, &mut events);

    etcd.encode(Request::KeepAlive, 4, &mut out);
    etcd.encode(Request::WatchOnce("k"), 5, &mut out);
    etcd.encode(Request::Watch("k"), 6, &mut out);
    assert_eq!((etcd.keep_alive_stream.stream_id, etcd.watch_stream.stream_id), (7, 9));
    let responses = vec![
        message(7, &[0x10, 42, 0x18, 9]),
        message(9, &[0x18, 1]),          // Watch 0 was created.
        message(9, &[0x10, 1, 0x18, 1]), // Watch 1 was created.
    ];
    decode(&mut etcd, responses, &mut events);
    let done = |tag, code| Event::Done { tag, code, value: 0 };
    let renewal = Event::Done { tag: 4, code: 0, value: 42 };
    assert_eq!(
        events,
        [done(1, 0), done(2, 0), done(3, LOCK_HELD), renewal, done(5, 0), done(6, 0)]
    );
    events.clear();
    // Each watch reports its events. The first watch is then cancelled, and its later events are
    // ignored.
    let frames = vec![
        message(9, &[0x5a, 0]),
        message(9, &[0x5a, 0]),
        message(9, &[0x10, 1, 0x5a, 0, 0x5a, 0]),
    ];
    let out = decode(&mut etcd, frames, &mut events);
    assert_eq!(events, [Event::WatchFired; 3]);
    assert!(out.ends_with(&[0, 0, 0, 0, 4, 0x12, 2, 0x08, 0]), "{out:?}");
}

#[test]
fn a_watch_event_reports_the_key_number_and_revision() {
    let (mut etcd, mut out, mut events) = connect();
    etcd.encode(Request::Etcd(EtcdRequest::WatchFrom { prefix: "a", revision: 7 }), 1, &mut out);
    assert!(out.ends_with(b"\x0a\x0a\x0a\x02a/\x12\x02a0\x18\x07"), "{out:?}");
    // The server creates the watch at revision 20, and then reports a put of a/12 and a deletion of
    // a/3.
    let watch_created = [0x0a, 2, 0x18, 20, 0x18, 1];
    let put = b"\x5a\x0a\x12\x08\x0a\x04a/12\x18\x15";
    let delete = b"\x5a\x0b\x08\x01\x12\x07\x0a\x03a/3\x18\x16";
    let input = [message(1, &watch_created), message(1, &[&put[..], delete].concat())].concat();
    etcd.decode(&input, &mut out, &mut events).expect("valid");
    let key_changed = |number, revision, is_deleted| Event::KeyChanged {
        key_number: number,
        revision,
        is_deleted,
    };
    assert_eq!(
        events,
        [
            Event::Done { tag: 1, code: 0, value: 20 },
            key_changed(12, 21, false),
            key_changed(3, 22, true)
        ]
    );
    // A cancellation by the server is an error, because the client would miss later events.
    assert!(etcd.decode(&message(1, &[0x20, 1]), &mut out, &mut events).is_err());
}

#[test]
fn lists_count_all_records_and_pages_share_a_revision() {
    let (mut etcd, mut out, mut events) = connect();
    etcd.encode(Request::Etcd(EtcdRequest::ListStream("a")), 1, &mut out);
    let page = |is_first| {
        Request::Etcd(EtcdRequest::ListPage { prefix: "a", start: "a/1", limit: 2, is_first })
    };
    etcd.encode(page(true), 2, &mut out);
    let two_records = [0x0a, 4, 0x12, 0, 0x12, 0];
    let first_page = [0x0a, 2, 0x18, 20, 0x12, 0]; // A header with revision 20, and one record.
    let input = [
        message(1, &two_records),
        message(1, &two_records),
        trailers(1),
        message(3, &first_page),
        trailers(3),
    ]
    .concat();
    // The input arrives in two pieces.
    let consumed_bytes = etcd.decode(&input[..30], &mut out, &mut events).expect("valid");
    etcd.decode(&input[consumed_bytes..], &mut out, &mut events).expect("valid");
    assert_eq!(
        events,
        [Event::Done { tag: 1, code: 0, value: 4 }, Event::Done { tag: 2, code: 0, value: 1 }]
    );
    etcd.encode(page(false), 3, &mut out);
    assert!(out.ends_with(b"\x0a\x03a/1\x12\x02a0\x18\x02\x20\x14"), "{out:?}");
}
