//! One connection's side of the protocol, tested against prepared answers.

use super::own::Own;
use super::*;
use crate::wire::http2::{frame, put_head};

fn message(stream: u32, message: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_head(&mut out, message.len() + 5, frame::DATA, 0, stream);
    out.push(0);
    out.extend_from_slice(&(message.len() as u32).to_be_bytes());
    out.extend_from_slice(message);
    out
}

fn trailers(stream: u32) -> Vec<u8> {
    let block = b"\x00\x0bgrpc-status\x010";
    let mut out = Vec::new();
    put_head(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS | frame::END_STREAM, stream);
    out.extend_from_slice(block);
    out
}

#[test]
fn a_failed_guard_returns_the_current_revision() {
    let mut etcd = Etcd::new(&Settings { value: b"v".to_vec(), session_ms: 9, access: Default::default() });
    let (mut out, mut events) = (Vec::new(), Vec::new());
    etcd.hello(&mut out);
    etcd.ask(Ask::Guard { key: "k", revision: 7, put: true }, 1, &mut out);
    etcd.ask(Ask::Guard { key: "k", revision: 9, put: false }, 2, &mut out);
    // header {revision 20}, no success, a range's response with a record changed at 9
    let failed = [0x0a, 2, 0x18, 20, 0x1a, 6, 0x0a, 4, 0x12, 2, 0x18, 9];
    let held = [0x0a, 2, 0x18, 21, 0x10, 1];
    let input = [message(1, &failed), trailers(1), message(3, &held), trailers(3)].concat();
    etcd.hear(&input, &mut out, &mut events).expect("valid");
    let want = [Event::Done { tag: 1, code: CHANGED, value: 9 }, Event::Done { tag: 2, code: 0, value: 21 }];
    assert_eq!(events, want);
}

#[test]
fn locks_leases_and_watches_are_told_apart_by_their_streams() {
    let mut etcd =
        Etcd::new(&Settings { value: b"v".to_vec(), session_ms: 9000, access: Default::default() });
    let (mut out, mut events) = (Vec::new(), Vec::new());
    let hear = |etcd: &mut Etcd, input: Vec<Vec<u8>>, events: &mut Vec<Event>| {
        let mut out = Vec::new();
        etcd.hear(&input.concat(), &mut out, events).expect("valid");
        out
    };
    etcd.hello(&mut out);
    etcd.ask(Ask::Open, 1, &mut out);
    assert!(out.ends_with(&[0, 0, 0, 0, 2, 0x08, 9]), "a lease of nine seconds");
    hear(&mut etcd, vec![message(1, &[0x10, 0x2a, 0x18, 9]), trailers(1)], &mut events);
    assert_eq!(etcd.lease, 42);
    out.clear();
    etcd.ask(Ask::Acquire("k"), 2, &mut out);
    let put = [0x0a, 1, b'k', 0x12, 1, b'v', 0x18, 42];
    assert!(out.ends_with(&[&[0x12, 10, 0x12, 8][..], &put].concat()), "{out:?}");
    etcd.ask(Ask::Acquire("k"), 3, &mut out);
    let answers = vec![message(3, &[0x10, 1]), trailers(3), message(5, &[]), trailers(5)];
    hear(&mut etcd, answers, &mut events);

    etcd.ask(Ask::KeepAlive, 4, &mut out);
    etcd.ask(Ask::WatchOnce("k"), 5, &mut out);
    etcd.ask(Ask::Watch("k"), 6, &mut out);
    assert_eq!((etcd.keeper.stream, etcd.watch.stream), (7, 9));
    let answers = vec![
        message(7, &[0x10, 42, 0x18, 9]),
        message(9, &[0x18, 1]),          // created, number 0
        message(9, &[0x10, 1, 0x18, 1]), // created, number 1
    ];
    hear(&mut etcd, answers, &mut events);
    let done = |tag, code| Event::Done { tag, code, value: 0 };
    let renewed = Event::Done { tag: 4, code: 0, value: 42 };
    assert_eq!(events, [done(1, 0), done(2, 0), done(3, HELD), renewed, done(5, 0), done(6, 0)]);
    events.clear();
    // Each watch reports its events. The first watch is then cancelled, and its later events are ignored.
    let frames =
        vec![message(9, &[0x5a, 0]), message(9, &[0x5a, 0]), message(9, &[0x10, 1, 0x5a, 0, 0x5a, 0])];
    let out = hear(&mut etcd, frames, &mut events);
    assert_eq!(events, [Event::Fired; 3]);
    assert!(out.ends_with(&[0, 0, 0, 0, 4, 0x12, 2, 0x08, 0]), "{out:?}");
}

#[test]
fn a_watch_event_reports_the_key_number_and_revision() {
    let mut etcd = Etcd::new(&Settings { value: b"v".to_vec(), session_ms: 9, access: Default::default() });
    let (mut out, mut events) = (Vec::new(), Vec::new());
    etcd.hello(&mut out);
    etcd.ask(Ask::Etcd(Own::Follow { below: "a", revision: 7 }), 1, &mut out);
    assert!(out.ends_with(b"\x0a\x0a\x0a\x02a/\x12\x02a0\x18\x07"), "{out:?}");
    // Created at revision 20; then a put of a/12, and a deletion of a/3.
    let created = [0x0a, 2, 0x18, 20, 0x18, 1];
    let put = b"\x5a\x0a\x12\x08\x0a\x04a/12\x18\x15";
    let drop = b"\x5a\x0b\x08\x01\x12\x07\x0a\x03a/3\x18\x16";
    let input = [message(1, &created), message(1, &[&put[..], drop].concat())].concat();
    etcd.hear(&input, &mut out, &mut events).expect("valid");
    let told = |number, revision, gone| Event::Told { number, revision, gone };
    assert_eq!(events, [Event::Done { tag: 1, code: 0, value: 20 }, told(12, 21, false), told(3, 22, true)]);
    // A watch that the server cancels would miss later events.
    assert!(etcd.hear(&message(1, &[0x20, 1]), &mut out, &mut events).is_err());
}

#[test]
fn records_are_counted_over_all_messages_and_pages_are_of_one_revision() {
    let mut etcd = Etcd::new(&Settings { value: b"v".to_vec(), session_ms: 9, access: Default::default() });
    let (mut out, mut events) = (Vec::new(), Vec::new());
    etcd.hello(&mut out);
    etcd.ask(Ask::Etcd(Own::Stream("a")), 1, &mut out);
    let page = |is_first| Ask::Etcd(Own::Page { below: "a", from: "a/1", limit: 2, is_first });
    etcd.ask(page(true), 2, &mut out);
    let two = [0x0a, 4, 0x12, 0, 0x12, 0];
    let first = [0x0a, 2, 0x18, 20, 0x12, 0]; // header {revision 20}, a record
    let input = [message(1, &two), message(1, &two), trailers(1), message(3, &first), trailers(3)].concat();
    // The input arrives in two pieces.
    let taken = etcd.hear(&input[..30], &mut out, &mut events).expect("valid");
    etcd.hear(&input[taken..], &mut out, &mut events).expect("valid");
    assert_eq!(
        events,
        [Event::Done { tag: 1, code: 0, value: 4 }, Event::Done { tag: 2, code: 0, value: 1 }]
    );
    etcd.ask(page(false), 3, &mut out);
    assert!(out.ends_with(b"\x0a\x03a/1\x12\x02a0\x18\x02\x20\x14"), "{out:?}");
}
