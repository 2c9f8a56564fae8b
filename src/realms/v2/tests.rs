use quorate_base::Nanos;
use quorate_state::{Command, Envelope};

use super::ops::{Action, Change, Event, Query, Which, code, flag, kind, reply_flag};
use super::{EVENTS_MAX, V2};
use crate::reply::Reply;
use crate::{Effects, Flow, Mark, Realm, Stamp};

const SECOND: u64 = 1_000_000_000;

/// A decoded reply: an event's action and paths, or the reason why there is no event.
#[derive(Debug, PartialEq)]
enum Said {
    Event(Action, Vec<String>),
    Refused(u16, String),
    When,
    Nothing,
}

fn said(mut bytes: &[u8]) -> Said {
    let reply = Reply::take(&mut bytes).unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    match reply.flags {
        reply_flag::WHEN => Said::When,
        reply_flag::REFUSED => {
            let (number, cause) = reply.body.split_first_chunk().unwrap();
            Said::Refused(u16::from_le_bytes(*number), text(cause))
        }
        _ => Event::decode(reply.body).map_or(Said::Nothing, |event| {
            Said::Event(event.action, event.nodes().map(|(path, _)| text(path)).collect())
        }),
    }
}

fn event(action: Action, paths: &[&str]) -> Said {
    Said::Event(action, paths.iter().map(|path| (*path).into()).collect())
}

fn run(realm: &mut V2, ticks: u64, kind: u8, payload: &[u8]) -> (Said, Vec<u8>, usize) {
    let command = Command { envelope: Envelope { kind, ..Envelope::default() }, payload };
    let (mut effects, mut turns) = (Effects::of(true), 1);
    while realm.apply(&Stamp { ticks: Nanos(ticks), ..Stamp::default() }, &command, &mut effects)
        == Flow::Again
    {
        assert!(realm.is_torn());
        turns += 1;
    }
    (said(&effects.reply), effects.changes, turns)
}

fn change<'a>(action: Action, flags: u8, path: &'a str, value: &'a str) -> Change<'a> {
    let (path, value) = (path.as_bytes(), value.as_bytes());
    Change { action, flags, ttl_s: None, path, value, old_index: 0, old_value: &[] }
}

fn make(realm: &mut V2, change: &Change<'_>) -> Said {
    let mut payload = Vec::new();
    change.encode(&mut payload);
    run(realm, SECOND, kind::CHANGE, &payload).0
}

fn set(realm: &mut V2, path: &str) {
    assert!(matches!(make(realm, &change(Action::Set, 0, path, "v")), Said::Event(Action::Set, _)));
}

fn ask(realm: &V2, which: Which, flags: u8, path: &str, since: u64) -> Said {
    let (mut query, mut out, mut mark) = (Vec::new(), Vec::new(), Mark::default());
    Query { which, flags, path: path.as_bytes(), since, live: 0 }.encode(&mut query);
    // Visit one node per turn, to test resuming at every position.
    while realm.read_on(&query, &mut mark, &mut out) == Flow::Again {
        mark.visits = 1;
    }
    said(&out)
}

#[test]
fn lists_omit_hidden_nodes_and_recurse_on_request() {
    let mut realm = V2::default();
    for path in ["/a/b/c", "/a/b/_x", "/a-b", "/a/_y/z", "/ab"] {
        set(&mut realm, path);
    }
    assert_eq!(ask(&realm, Which::Node, 0, "", 0), event(Action::Get, &["", "/a", "/a-b", "/ab"]));
    let all = event(Action::Get, &["", "/a", "/a/b", "/a/b/c", "/a-b", "/ab"]);
    assert_eq!(ask(&realm, Which::Node, flag::RECURSIVE, "", 0), all);
    assert_eq!(ask(&realm, Which::Node, 0, "/a/_y", 0), event(Action::Get, &["/a/_y", "/a/_y/z"]));
    let lost = Said::Refused(code::NOT_A_DIRECTORY, "/ab".into());
    assert_eq!(ask(&realm, Which::Node, 0, "/ab/c/d", 0), lost);
    assert_eq!(ask(&realm, Which::Node, 0, "/a/q/r", 0), Said::Refused(code::NOT_FOUND, "/a/q".into()));
}

/// Expiries are proposed in order, even if a new one precedes one that was already proposed.
#[test]
fn nodes_expire_on_time_and_once() {
    let mut realm = V2::default();
    realm.lead(Nanos(0));
    for (path, ttl_s) in [("/late", 9), ("/soon", 2), ("/kept", 2)] {
        make(&mut realm, &Change { ttl_s: Some(ttl_s), ..change(Action::Set, 0, path, "v") });
    }
    assert_eq!(realm.next_due(), Nanos(3 * SECOND));
    let due = |realm: &mut V2, now: u64| {
        let mut out = Vec::new();
        realm.due(Nanos(now * SECOND), 10, &mut out);
        out
    };
    assert!(due(&mut realm, 2).is_empty());
    let ends = due(&mut realm, 3);
    assert_eq!(ends.len(), 2);
    assert!(due(&mut realm, 3).is_empty(), "proposed once");
    make(&mut realm, &Change { ttl_s: Some(1), ..change(Action::Set, 0, "/new", "v") });
    assert_eq!(due(&mut realm, 3).len(), 3, "earlier deadlines are checked again");
    set(&mut realm, "/kept");
    let said: Vec<_> = ends.iter().map(|(kind, end)| run(&mut realm, 3 * SECOND, *kind, end).1).collect();
    assert_eq!(said, [b"".to_vec(), b"\0/soon".to_vec()], "one was given another life");
    assert_eq!(ask(&realm, Which::Node, 0, "/late", 0), Said::When);
    assert_eq!(ask(&realm, Which::Node, flag::TIMED, "/late", 0), event(Action::Get, &["/late"]));
    realm.lead(Nanos(0));
    assert_eq!(realm.next_due(), Nanos(2 * SECOND), "a new leader proposes all");
}

#[test]
fn a_large_directory_is_deleted_in_slices_as_one_change() {
    let mut realm = V2::default();
    (0..1000).for_each(|n| set(&mut realm, &format!("/d/{n}")));
    set(&mut realm, "/d-");
    let mut payload = Vec::new();
    change(Action::Delete, flag::DIR, "/d", "").encode(&mut payload);
    assert_eq!(run(&mut realm, 0, kind::CHANGE, &payload).0, Said::Refused(code::NOT_EMPTY, "/d".into()));
    payload.clear();
    change(Action::Delete, flag::RECURSIVE, "/d", "").encode(&mut payload);
    let (told, changes, turns) = run(&mut realm, 0, kind::CHANGE, &payload);
    assert_eq!((told, &changes[..]), (event(Action::Delete, &["/d", "/d"]), &b"\x01/d"[..]));
    assert_eq!((turns, realm.index(), realm.tables()[super::NODES].len()), (3, 1002, 1));
}

#[test]
fn a_thousand_events_are_kept() {
    let mut realm = V2::default();
    for n in 0..EVENTS_MAX + 5 {
        set(&mut realm, if n % 2 == 0 { "/even/a" } else { "/odd/_h/b" });
    }
    let cleared = Said::Refused(code::CLEARED, "the requested history has been cleared [6/5]".into());
    assert_eq!(ask(&realm, Which::Event, 0, "/even/a", 5), cleared);
    let odd = event(Action::Set, &["/odd/_h/b", "/odd/_h/b"]);
    assert_eq!(ask(&realm, Which::Event, flag::RECURSIVE, "", 6), odd);
    assert_eq!(ask(&realm, Which::Event, 0, "/odd", 6), Said::Nothing);
    assert_eq!(
        ask(&realm, Which::Event, 0, "/even/a", 0),
        Said::Nothing,
        "the request waits for the next event"
    );
    // A loaded state continues at the same index.
    let mut loaded = V2::default();
    loaded.tables_mut().iter_mut().zip(realm.tables()).for_each(|(to, from)| *to = from.view());
    loaded.rebuild().unwrap();
    assert_eq!(loaded.index(), EVENTS_MAX + 5);
}

/// Payloads may come from any release of the door, so malformed ones must be harmless.
#[test]
fn a_malformed_change_has_no_effect() {
    let mut realm = V2::default();
    for path in ["a", "/a/", "/a\0b"] {
        let mut payload = Vec::new();
        change(Action::Set, 0, path, "v").encode(&mut payload);
        run(&mut realm, 0, kind::CHANGE, &payload);
    }
    for kind in [kind::CHANGE, kind::EXPIRE, kind::CLOCK] {
        (0..40).for_each(|length| _ = run(&mut realm, 0, kind, &vec![2; length]));
    }
    assert_eq!((realm.index(), realm.tables()[super::NODES].len()), (0, 0));
}
