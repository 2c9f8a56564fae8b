//! Tests log replay on snapshots that may already contain the transactions.

use super::log::{Entry, Txn};
use super::*;

fn entry(zxid: i64, session: i64, txn: Txn<'_>) -> Entry<'_> {
    Entry { session, zxid, time: 1000 + zxid, txn, digest: None }
}

fn create(path: &str, owner: Option<i64>, parent_cversion: i32) -> Txn<'_> {
    Txn::Create {
        path: path.as_bytes(),
        data: Some(b"x"),
        acl: acl_or_open(None),
        owner,
        parent_cversion,
    }
}

fn node<'a>(state: &'a ImportState, path: &str) -> &'a Node {
    &state.nodes[path.as_bytes()]
}

#[test]
fn replay_is_idempotent() {
    let replay = |state: &mut ImportState| {
        let entries = [
            entry(1, 7, Txn::CreateSession { timeout_ms: 4000 }),
            entry(2, 7, create("/a", Some(0), 1)),
            entry(3, 7, create("/a/e", None, 1)),
            entry(4, 7, create("/a/b", Some(0), 2)),
            entry(5, 7, Txn::SetData { path: b"/a/b", data: None, version: 1 }),
            entry(6, 7, Txn::Delete { path: b"/a/b" }),
            entry(
                7,
                7,
                Txn::Multi(vec![create("/a/c", Some(0), 3), Txn::Delete { path: b"/a/none" }]),
            ),
            entry(8, 7, Txn::Multi(vec![create("/a/d", Some(0), 4), Txn::Failed])),
            entry(9, 8, Txn::CloseSession { paths: vec![b"/a/other"] }),
        ];
        entries.iter().for_each(|entry| state.apply(entry));
    };
    let mut first_state = ImportState::empty();
    replay(&mut first_state);
    let parent = node(&first_state, "/a");
    let ephemeral = node(&first_state, "/a/e");
    assert_eq!((parent.cversion, parent.pzxid, parent.czxid), (3, 9, 2));
    assert_eq!(
        (ephemeral.owner, ephemeral.ctime, first_state.zxid, first_state.applied_txns),
        (7, 1003, 9, 9)
    );
    assert!(!first_state.nodes.contains_key(&b"/a/d"[..]), "a part of it failed");

    // Replay the log again, on a fuzzy snapshot that claims zxid 0 but already contains all
    // transactions.
    let nodes = first_state.nodes.clone();
    let sessions = first_state.sessions.clone();
    let mut second_state = ImportState { nodes, sessions, ..ImportState::default() };
    replay(&mut second_state);
    assert_eq!(second_state.nodes, first_state.nodes);
    assert_eq!(second_state.sessions, first_state.sessions);
}

#[test]
fn closing_a_session_deletes_its_ephemerals() {
    let mut state = ImportState::empty();
    for entry in [
        entry(1, 7, Txn::CreateSession { timeout_ms: 4000 }),
        entry(2, 8, Txn::CreateSession { timeout_ms: 4000 }),
        entry(3, 7, create("/e7", None, 1)),
        entry(4, 8, create("/e8", None, 2)),
        entry(5, 9, create("/orphan", None, 3)),
        // Old ZooKeeper releases do not log the ephemeral paths of a closed session.
        entry(6, 7, Txn::CloseSession { paths: vec![] }),
    ] {
        state.apply(&entry);
    }
    assert!(!state.nodes.contains_key(&b"/e7"[..]));
    state.drop_orphans();
    assert!(state.nodes.contains_key(&b"/e8"[..]) && !state.nodes.contains_key(&b"/orphan"[..]));
    state.drop_sessions();
    assert!(!state.nodes.contains_key(&b"/e8"[..]) && state.sessions.is_empty());
}

#[test]
fn the_owner_field_determines_the_node_kind() {
    let kind_of = |owner| Node { owner, ..Node::default() }.kind();
    assert_eq!(kind_of(0), NodeKind::Persistent);
    assert_eq!(kind_of(i64::MIN), NodeKind::Container);
    assert_eq!(
        kind_of(0x0100_0000_0000_0005),
        NodeKind::Ephemeral { session: 0x0100_0000_0000_0005 }
    );
    assert_eq!(
        kind_of((0xff00_0000_0000_0000u64 | 5000) as i64),
        NodeKind::Ttl { ttl_ms: 5000, written_at: Nanos(0) }
    );
}

#[test]
fn checksums_match_zookeeper() {
    assert_eq!(adler32(b"Wikipedia"), 0x11e6_0398);
    assert_eq!(crc32(&[b"1234", b"56789"]), 0xcbf4_3926);
}

#[test]
fn the_log_changes_the_data_and_acl_of_the_root() {
    let mut state = ImportState::empty();
    state.apply(&entry(1, 7, Txn::SetAcl { path: b"/", acl: DENY_ALL_ACL.to_vec(), version: 1 }));
    state.apply(&entry(2, 7, Txn::SetData { path: b"/", data: Some(b"x"), version: 1 }));
    let root = node(&state, "");
    assert_eq!((&root.acl[..], root.data.as_deref()), (DENY_ALL_ACL, Some(&b"x"[..])));
}
