use quorate_api::level::METER_LEVEL;
use quorate_api::testing::{command, due_commands};
use quorate_api::{ApplyContext, Effects, LeaderTasks, Meter, Progress, Realm};
use quorate_base::Nanos;
use quorate_base::work::TURN_BUDGET;

use super::ops::{Action, Change, Event, Query, QueryKind, code, flag, kind, reply_flag};
use super::{EVENTS_MAX, NodesView, V2, VALUES};
use crate::decode_reply;

const SECOND: u64 = 1_000_000_000;

/// A decoded reply: an event's action and paths, or the reason why there is no event.
#[derive(Debug, PartialEq)]
enum Response {
    Event(Action, Vec<String>),
    Error(u16, String),
    NeedsClock,
    Empty,
}

fn decode_response(bytes: &[u8]) -> Response {
    let reply = decode_reply(bytes);
    let to_text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    match reply.flags {
        reply_flag::NEEDS_CLOCK => Response::NeedsClock,
        reply_flag::ERROR => {
            let (error_code, cause) = reply.body.split_first_chunk().unwrap();
            Response::Error(u16::from_le_bytes(*error_code), to_text(cause))
        }
        _ => Event::decode(reply.body).map_or(Response::Empty, |event| {
            Response::Event(event.action, event.nodes().map(|(path, _)| to_text(path)).collect())
        }),
    }
}

fn event(action: Action, paths: &[&str]) -> Response {
    Response::Event(action, paths.iter().map(|path| (*path).into()).collect())
}

fn run(realm: &mut V2, ticks: u64, kind: u8, payload: &[u8]) -> (Response, Vec<u8>, usize) {
    let ctx = ApplyContext { ticks: Nanos(ticks), ..ApplyContext::default() };
    let mut effects = Effects::new(true);
    let mut turns = 1;
    let mut meter = Meter::for_turn(TURN_BUDGET);
    while realm.apply(&ctx, &command(kind, payload), &mut effects, &meter) == Progress::Pending {
        meter.begin_turn(TURN_BUDGET);
        assert!(realm.is_partially_applied());
        turns += 1;
    }
    (decode_response(&effects.reply), effects.changes, turns)
}

fn change<'a>(action: Action, flags: u8, path: &'a str, value: &'a str) -> Change<'a> {
    let path = path.as_bytes();
    let value = value.as_bytes();
    Change { action, flags, ttl_s: None, path, value, prev_index: 0, prev_value: &[] }
}

fn run_change(realm: &mut V2, change: &Change<'_>) -> (Response, Vec<u8>, usize) {
    let mut payload = Vec::new();
    change.encode(&mut payload);
    run(realm, SECOND, kind::CHANGE, &payload)
}

fn set(realm: &mut V2, path: &str) {
    assert!(matches!(
        run_change(realm, &change(Action::Set, 0, path, "v")).0,
        Response::Event(Action::Set, _)
    ));
}

fn run_query(realm: &V2, kind: QueryKind, flags: u8, path: &str, wait_index: u64) -> Response {
    let mut query = Vec::new();
    let mut out = Vec::new();
    let mut resume = None;
    let meter = Meter::for_turn(0);
    Query { kind, flags, path: path.as_bytes(), wait_index, live_index: 0 }.encode(&mut query);
    // Visit one node per turn, to test resuming at every position.
    while realm.execute_query(&query, &mut resume, &mut out, &meter) == Ok(Progress::Pending) {}
    decode_response(&out)
}

#[test]
fn lists_omit_hidden_nodes_and_recurse_on_request() {
    let mut realm = V2::default();
    for path in ["/a/b/c", "/a/b/_x", "/a-b", "/a/_y/z", "/ab"] {
        set(&mut realm, path);
    }
    assert_eq!(
        run_query(&realm, QueryKind::Node, 0, "", 0),
        event(Action::Get, &["", "/a", "/a-b", "/ab"])
    );
    let expected = event(Action::Get, &["", "/a", "/a/b", "/a/b/c", "/a-b", "/ab"]);
    assert_eq!(run_query(&realm, QueryKind::Node, flag::RECURSIVE, "", 0), expected);
    assert_eq!(
        run_query(&realm, QueryKind::Node, 0, "/a/_y", 0),
        event(Action::Get, &["/a/_y", "/a/_y/z"])
    );
    let not_a_directory_error = Response::Error(code::NOT_A_DIRECTORY, "/ab".into());
    assert_eq!(run_query(&realm, QueryKind::Node, 0, "/ab/c/d", 0), not_a_directory_error);
    assert_eq!(
        run_query(&realm, QueryKind::Node, 0, "/a/q/r", 0),
        Response::Error(code::NOT_FOUND, "/a/q".into())
    );
}

/// Each node's expiry is proposed on time, even if a new node expires before a node whose expiry
/// was already proposed. A proposed expiry has no effect once the node's TTL has changed.
#[test]
fn nodes_expire_on_time_and_once() {
    let mut realm = V2::default();
    realm.on_become_leader(Nanos(0), &Meter::unlimited());
    for (path, ttl_s) in [("/late", 9), ("/soon", 2), ("/kept", 2)] {
        run_change(&mut realm, &Change { ttl_s: Some(ttl_s), ..change(Action::Set, 0, path, "v") });
    }
    assert_eq!(realm.next_deadline(), Nanos(3 * SECOND));
    assert!(due_commands(&mut realm, 2_000).is_empty());
    let expiries = due_commands(&mut realm, 3_000);
    assert_eq!(expiries.len(), 2);
    assert!(due_commands(&mut realm, 3_000).is_empty(), "proposed once");
    run_change(&mut realm, &Change { ttl_s: Some(1), ..change(Action::Set, 0, "/new", "v") });
    assert_eq!(due_commands(&mut realm, 3_000).len(), 3, "earlier deadlines are checked again");
    set(&mut realm, "/kept");
    let changes: Vec<_> = expiries
        .iter()
        .map(|(kind, expiry)| run(&mut realm, 3 * SECOND, *kind, expiry).1)
        .collect();
    assert_eq!(changes, [b"".to_vec(), b"\0/soon".to_vec()], "the TTL of one key was refreshed");
    assert_eq!(run_query(&realm, QueryKind::Node, 0, "/late", 0), Response::NeedsClock);
    assert_eq!(
        run_query(&realm, QueryKind::Node, flag::AFTER_CLOCK, "/late", 0),
        event(Action::Get, &["/late"])
    );
    realm.on_become_leader(Nanos(0), &Meter::unlimited());
    assert_eq!(realm.next_deadline(), Nanos(2 * SECOND), "a new leader proposes all");
}

#[test]
fn a_large_directory_is_deleted_in_slices_as_one_change() {
    let mut realm = V2::default();
    (0..2000).for_each(|n| set(&mut realm, &format!("/d/{n}")));
    set(&mut realm, "/d-");
    let (response, ..) = run_change(&mut realm, &change(Action::Delete, flag::DIR, "/d", ""));
    assert_eq!(response, Response::Error(code::NOT_EMPTY, "/d".into()));
    let (response, changes, turns) =
        run_change(&mut realm, &change(Action::Delete, flag::RECURSIVE, "/d", ""));
    assert_eq!((response, &changes[..]), (event(Action::Delete, &["/d", "/d"]), &b"\x01/d"[..]));
    assert_eq!((realm.index(), realm.tables()[super::NODES].len()), (2002, 1));
    assert!(turns > 1);
}

#[test]
fn a_refresh_does_not_rewrite_a_large_value() {
    let value = "v".repeat(100_000);
    let mut realm = V2::default();
    let mut apply = |level, change: Change<'_>| {
        let mut payload = Vec::new();
        change.encode(&mut payload);
        let ctx = ApplyContext { level, ..ApplyContext::default() };
        let meter = Meter::unlimited();
        let mut effects = Effects::new(true);
        _ = realm.apply(&ctx, &command(kind::CHANGE, &payload), &mut effects, &meter);

        let event = Event::decode(decode_reply(&effects.reply).body).unwrap();
        assert_eq!(event.nodes().last().unwrap().1.value, value.as_bytes());
        (meter.footprint().bytes_changed, realm.tables()[VALUES.position()].len())
    };
    let refresh = |action| Change { ttl_s: Some(9), ..change(action, flag::REFRESH, "/a", "") };

    assert_eq!(apply(METER_LEVEL - 1, change(Action::Set, 0, "/a", &value)).1, 0);
    assert_eq!(apply(METER_LEVEL, refresh(Action::Update)).1, 1, "the old record is split once");
    for action in [Action::Update, Action::Set] {
        assert!(apply(METER_LEVEL, refresh(action)).0 < 1_000);
    }

    let deletion = change(Action::CompareAndDelete, 0, "/a", "");
    assert_eq!(apply(METER_LEVEL, Change { prev_value: value.as_bytes(), ..deletion }).1, 0);
}

#[test]
fn a_failed_swap_copies_the_value_only_for_its_reply() {
    let mut realm = V2::default();
    set(&mut realm, "/a");
    let swap = |prev_value: &'static str, prev_index| Change {
        prev_value: prev_value.as_bytes(),
        prev_index,
        ..change(Action::CompareAndSwap, 0, "/a", "w")
    };

    for (change, cause) in [
        (swap("x", 1), "[x != v]"),
        (swap("v", 2), "[2 != 1]"),
        (swap("x", 2), "[x != v] [2 != 1]"),
    ] {
        let expected = Response::Error(code::TEST_FAILED, cause.into());
        assert_eq!(run_change(&mut realm, &change).0, expected);
    }

    let mut payload = Vec::new();
    swap("x", 0).encode(&mut payload);
    let ctx = ApplyContext::default();
    let mut effects = Effects::new(false);
    _ = realm.apply(&ctx, &command(kind::CHANGE, &payload), &mut effects, &Meter::unlimited());
    assert!(effects.reply.is_empty());
}

#[test]
fn a_view_lists_the_nodes_of_its_moment() {
    let mut realm = V2::default();
    set(&mut realm, "/d/a");
    let view = NodesView::new(&realm);
    set(&mut realm, "/d/b");

    let query =
        Query { kind: QueryKind::Node, flags: 0, path: b"/d", wait_index: 0, live_index: 0 };
    let reply = view.list(&query, &Meter::unlimited()).unwrap();
    assert_eq!(decode_response(&reply), event(Action::Get, &["/d", "/d/a"]));
}

#[test]
fn a_thousand_events_are_kept() {
    let mut realm = V2::default();
    for n in 0..EVENTS_MAX + 5 {
        set(&mut realm, if n % 2 == 0 { "/even/a" } else { "/odd/_h/b" });
    }
    let cleared_error = Response::Error(
        code::EVENT_INDEX_CLEARED,
        "the requested history has been cleared [6/5]".into(),
    );
    assert_eq!(run_query(&realm, QueryKind::Event, 0, "/even/a", 5), cleared_error);
    let odd_event = event(Action::Set, &["/odd/_h/b", "/odd/_h/b"]);
    assert_eq!(run_query(&realm, QueryKind::Event, flag::RECURSIVE, "", 6), odd_event);
    assert_eq!(run_query(&realm, QueryKind::Event, 0, "/odd", 6), Response::Empty);
    let next_event = run_query(&realm, QueryKind::Event, 0, "/even/a", 0);
    assert_eq!(next_event, Response::Empty, "the request waits for the next event");
    // A realm that is loaded from these tables continues at the same index.
    let mut loaded_realm = V2::default();
    loaded_realm
        .tables_mut()
        .iter_mut()
        .zip(realm.tables())
        .for_each(|(to, from)| *to = from.view());
    loaded_realm.rebuild(&Meter::unlimited()).unwrap();
    assert_eq!(loaded_realm.index(), EVENTS_MAX + 5);
}

/// Payloads may come from any release of the door, so malformed payloads must be harmless.
#[test]
fn a_malformed_change_has_no_effect() {
    let mut realm = V2::default();
    for path in ["a", "/a/", "/a\0b"] {
        run_change(&mut realm, &change(Action::Set, 0, path, "v"));
    }
    for kind in [kind::CHANGE, kind::EXPIRE, kind::CLOCK] {
        (0..40).for_each(|length| _ = run(&mut realm, 0, kind, &vec![2; length]));
    }
    assert_eq!((realm.index(), realm.tables()[super::NODES].len()), (0, 0));
}
