//! Tests of the tree's semantics, using encoded client requests.

mod agreement;
mod eviction;
mod large_values;
mod random;
mod work;
mod world;

use quorate_api::testing::due_commands;
use quorate_api::{LeaderTasks, Meter, Query, Realm};
use quorate_base::Nanos;
use world::*;

use super::acl::{self, Scheme, perm};
use super::jute::{Reader, Stat, Write};
use super::ops::{code, kind, op};
use super::read::internal_op;
use super::store::table;
use super::{EXPIRING_NODES_MAX, Settings};

#[test]
fn a_fresh_tree_matches_zookeeper() {
    let world = World::new();
    let root = world.stat("/").unwrap();
    assert_eq!((root.cversion, root.num_children, root.pzxid), (-1, 1, 0));
    let zookeeper = world.stat("/zookeeper").unwrap();
    assert_eq!((zookeeper.cversion, zookeeper.num_children), (-2, 2));
    assert_eq!(world.children("/"), ["zookeeper"]);
    assert_eq!(
        world.query(op::GET_ALL_CHILDREN_NUMBER, &versioned_record("/", 0)),
        (0, vec![0, 0, 0, 3])
    );
}

#[test]
fn child_changes_update_cversion_and_sequence_numbers() {
    let mut world = World::new();
    world.create("/x", 0).unwrap();
    assert_eq!(world.delete("/x", -1), 0);
    let root = world.stat("/").unwrap();
    assert_eq!((root.cversion, root.num_children), (1, 1));
    assert_eq!(world.create("/s-", 2).unwrap(), "/s-0000000001");
    world.create_all(&["/p", "/p/a", "/p/b"], 0);
    assert_eq!(world.create("/p/n-", 2).unwrap(), "/p/n-0000000002");
    assert_eq!(world.create("/p/", 2).unwrap(), "/p/0000000003");
    assert_eq!(world.create("/p/b", 0), Err(code::NODE_EXISTS));
    assert_eq!(
        world.create("/p/n-", 3).unwrap(),
        "/p/n-0000000004",
        "a failed create takes no number"
    );
    assert_eq!(world.children("/p"), ["0000000003", "a", "b", "n-0000000002", "n-0000000004"]);
}

#[test]
fn stats_record_each_change() {
    let mut world = World::new();
    world.create("/n", 0).unwrap();
    let create_zxid = world.tree.zxid() as i64;
    let stat = world.set("/n", b"", 0).unwrap();
    assert_eq!((stat.czxid, stat.mzxid, stat.pzxid), (create_zxid, create_zxid + 1, create_zxid));
    assert_eq!((stat.version, stat.data_length), (1, 0));
    assert_eq!(stat.mtime, world.ctx.wall_ms as i64);
    assert_eq!(world.set("/n", b"", 0), Err(code::BAD_VERSION));
    assert_eq!(world.tree.zxid() as i64, create_zxid + 2, "a rejected command also has a zxid");
    assert_eq!(world.delete("/n", 0), code::BAD_VERSION);
    assert_eq!(world.stat("/n").unwrap(), stat);
}

#[test]
fn checks_run_in_the_same_order_as_in_zookeeper() {
    let mut world = World::new();
    world.create("/e", 1).unwrap();
    for (path, flags, err) in [
        ("/a", 9, code::BAD_ARGUMENTS),
        ("", 0, code::BAD_ARGUMENTS),
        ("a", 0, code::BAD_ARGUMENTS),
        ("a/b", 0, code::NO_NODE),
        ("/no/b", 0, code::NO_NODE),
        ("/e/", 0, code::BAD_ARGUMENTS),
        ("/e//b", 0, code::NO_NODE),
        ("//b", 0, code::BAD_ARGUMENTS),
        ("/a\0", 0, code::BAD_ARGUMENTS),
        ("/..", 0, code::BAD_ARGUMENTS),
        ("/", 0, code::NODE_EXISTS),
        ("/e", 0, code::NODE_EXISTS),
        ("/e/b", 0, code::NO_CHILDREN_FOR_EPHEMERALS),
    ] {
        assert_eq!(world.create(path, flags), Err(err), "{path:?}");
    }
    let request_without_acl = create_record("/no/b", b"", &0i32.to_be_bytes(), 0);
    assert_eq!(
        world.apply_request(op::CREATE, &request_without_acl).0,
        code::INVALID_ACL,
        "the ACL is checked before the parent"
    );
    for (path, err) in [
        ("/", code::BAD_ARGUMENTS),
        ("/zookeeper/quota", code::BAD_ARGUMENTS),
        ("x", code::BAD_ARGUMENTS),
        ("/no/x", code::NO_NODE),
        ("/e/", code::NO_NODE),
        ("/no", code::NO_NODE),
    ] {
        assert_eq!(world.delete(path, -1), err, "{path:?}");
    }
    world.create_all(&["/d", "/d/c"], 0);
    assert_eq!(
        world.delete("/d", 5),
        code::BAD_VERSION,
        "the version is checked before the children"
    );
    assert_eq!(world.delete("/d", 0), code::NOT_EMPTY);
    assert_eq!(world.set("/d/", b"", -1), Err(code::BAD_ARGUMENTS));
    assert_eq!(world.stat("d"), Err(code::NO_NODE));
}

#[test]
fn a_session_ends_with_all_its_ephemerals_in_one_command() {
    let mut world = World::new();
    let first_session = world.session;
    world.create("/p", 0).unwrap();
    world.session = world.open_session();
    world.create_all(&["/p/e1", "/p/e2"], 1);
    world.create("/p/stays", 0).unwrap();
    assert_eq!(world.stat("/p/e1").unwrap().ephemeral_owner as u64, world.session);
    let expired_session = std::mem::replace(&mut world.session, first_session);
    world.events.clear();
    world.expire(expired_session);
    assert_eq!(world.events, ["-/p/e1", "-/p/e2", "ended"]);
    assert_eq!(world.children("/p"), ["stays"]);
    assert_eq!(world.stat("/p").unwrap().pzxid, world.tree.zxid() as i64);
    world.session = expired_session;
    assert_eq!(world.create("/late", 0), Err(code::SESSION_EXPIRED));
    world.events.clear();
    world.expire(expired_session);
    assert!(world.events.is_empty(), "a second expiry has no effect");
}

/// A client reconnects after the leader has proposed its session's expiry. The handshake succeeds,
/// so the session must survive.
#[test]
fn a_reconnected_session_does_not_expire() {
    let mut world = World::new();
    let first_session = world.session;
    let second_session = world.open_session();
    world.ctx.ticks = Nanos::from_millis(9_999);
    assert_eq!(world.attach_session(second_session), 0);
    world.ctx.ticks = Nanos::from_millis(10_000);
    for session in [first_session, second_session] {
        world.apply_command(kind::EXPIRE_SESSION, &session.to_be_bytes());
    }
    assert!(world.tree.has_session(second_session) && !world.tree.has_session(first_session));
    world.ctx.ticks = Nanos::from_millis(19_998);
    world.apply_command(kind::EXPIRE_SESSION, &second_session.to_be_bytes());
    assert!(world.tree.has_session(second_session), "9,999 ms after its handshake");
    world.expire(second_session);
    assert!(!world.tree.has_session(second_session));
}

/// Ending a session updates each parent only once for all its deleted children. The test checks the
/// result for a plain parent, for a parent with a quota, and for the root.
#[test]
fn deleting_many_ephemerals_updates_their_parents_correctly() {
    let mut world = World::new();
    let first_session = world.session;
    world.create_all(&["/p", "/q", "/zookeeper/quota/q", "/zookeeper/quota/q/zookeeper_limits"], 0);
    world.create("/zookeeper/quota/q/zookeeper_stats", 0).unwrap();
    world.session = world.open_session();
    world.create_all(&["/e", "/p/e1", "/p/e2", "/q/e1", "/q/e2", "/q/e3"], 1);
    world.create("/q/stays", 0).unwrap();
    let expired_session = std::mem::replace(&mut world.session, first_session);
    world.events.clear();
    world.expire(expired_session);
    let expected = ["-/e", "-/p/e1", "-/p/e2", "-/q/e1", "-/q/e2", "-/q/e3", "ended"];
    assert_eq!(world.events, expected);
    let zxid = world.tree.zxid() as i64;
    for (path, children, cversion) in [("/", 3, 3), ("/p", 0, 4), ("/q", 1, 7)] {
        let stat = world.stat(path).unwrap();
        assert_eq!(
            (stat.num_children, stat.cversion, stat.pzxid),
            (children, cversion, zxid),
            "{path}"
        );
    }
    let usage = world.data("/zookeeper/quota/q/zookeeper_stats");
    assert!(usage.starts_with("count=2,"), "{usage}");
    world.tree.check_invariants().unwrap();
}

#[test]
fn only_the_edge_that_owns_a_session_may_write_for_it() {
    let mut world = World::new();
    let old_zxid = world.tree.zxid();
    world.origin = origin(2);
    assert_eq!(world.create("/a", 0), Err(code::SESSION_MOVED));
    assert_eq!(world.attach_session(world.session), 0);
    assert_eq!(world.events.pop().as_deref(), Some("moved"));
    assert!(world.create("/a", 0).is_ok());
    world.origin = origin(1);
    assert_eq!(world.delete("/a", -1), code::SESSION_MOVED);
    assert_eq!(world.tree.zxid(), old_zxid + 3, "moving a session takes no zxid");
    assert_eq!(world.attach_session(77), code::SESSION_EXPIRED);
}

#[test]
fn a_multi_is_all_or_nothing() {
    let mut world = World::new();
    world.create("/m", 0).unwrap();
    let old_digest = digest(&mut world.tree);
    let private_acl = encode_acl(31, "digest", "u:h");
    world.events.clear();
    let (err, body) = world.multi(&[
        (op::CREATE, create_record("/m/a", b"1", &private_acl, 1)),
        (op::CREATE2, create_record("/m/a", b"2", acl::OPEN, 0)),
        (op::DELETE, versioned_record("/m", -1)),
    ]);
    assert_eq!((err, multi_errors(&body)), (0, vec![0, code::NODE_EXISTS, -2]));
    assert!(world.events.is_empty(), "a failed multi fires nothing");
    let zxid = world.tree.zxid;
    world.tree.zxid -= 1;
    assert_eq!(digest(&mut world.tree), old_digest, "nothing of it is left");
    world.tree.zxid = zxid;

    let (err, body) = world.multi(&[
        (op::CREATE, create_record("/m/p", b"", acl::OPEN, 0)),
        (op::CREATE2, create_record("/m/p/s-", b"", acl::OPEN, 2)),
        (op::SET_DATA, set_data_record("/m/p", None, 0)),
        (op::CHECK, versioned_record("/m/p", 1)),
        (op::DELETE, versioned_record("/m/p/s-0000000000", 0)),
    ]);
    assert_eq!(err, 0);
    assert_eq!(world.events, ["+/m/p", "+/m/p/s-0000000000", "=/m/p", "-/m/p/s-0000000000"]);
    let zxid = world.tree.zxid() as i64;
    let stat = world.stat("/m/p").unwrap();
    assert_eq!((stat.czxid, stat.mzxid, stat.pzxid), (zxid, zxid, zxid));
    assert_eq!(&body[..9], &[0, 0, 0, 1, 0, 0, 0, 0, 0]);

    assert_eq!(world.multi(&[]), (0, vec![255, 255, 255, 255, 1, 255, 255, 255, 255]));
    assert_eq!(world.multi(&[(op::GET_DATA, read_record("/m"))]).0, code::MARSHALLING_ERROR);
    assert_eq!(world.multi(&[(op::SET_ACL, read_record("/m"))]).0, code::MARSHALLING_ERROR);
}

#[test]
fn acls_protect_nodes_and_are_reference_counted() {
    let mut world = World::new();
    assert!(world.ids.add(Scheme::Digest, b"u:h"));
    let create_request = create_record("/mine", b"secret", &encode_acl(31, "auth", ""), 0);
    assert_eq!(world.apply_request(op::CREATE, &create_request).0, 0);
    let (err, body) = world.query(op::GET_ACL, &versioned_record("/mine", 0));
    assert_eq!((err, &body[..body.len() - 68]), (0, &encode_acl(31, "digest", "u:h")[..]));
    let saved_ids = std::mem::take(&mut world.ids);
    assert_eq!(world.query(op::GET_DATA, &read_record("/mine")).0, code::NO_AUTH);
    assert_eq!(world.stat("/mine"), Err(code::NO_AUTH));
    assert_eq!(world.create("/mine/c", 0), Err(code::NO_AUTH));
    assert_eq!(world.set("/mine", b"", 7), Err(code::NO_AUTH), "permission before the version");
    assert_eq!(world.delete("/mine", -1), 0, "a deletion checks the parent's ACL");
    world.ids = saved_ids;
    assert_eq!(world.tree.store.tables[table::ACLS].len(), 0, "the unused ACL is removed");

    assert_eq!(world.apply_request(op::CREATE, &create_request).0, 0);
    let set_acl = set_acl_record("/mine", &encode_acl(perm::READ, "world", "anyone"), 0);
    let (err, body) = world.apply_request(op::SET_ACL, &set_acl);
    let stat = Stat::read(&mut Reader::new(&body)).unwrap();
    assert_eq!((err, stat.aversion, stat.version), (0, 1, 0));
    assert_eq!(world.apply_request(op::SET_ACL, &set_acl).0, code::NO_AUTH);
    assert_eq!(world.tree.store.tables[table::ACLS].len(), 0);
}

#[test]
fn containers_and_ttl_nodes_are_reaped_when_they_are_due() {
    let mut world = World::new();
    world.create("/c", 4).unwrap();
    world.create("/c/x", 0).unwrap();
    let mut ttl_request = create_record("/t", b"", acl::OPEN, 5);
    ttl_request.put_i64(1000);
    assert_eq!(world.apply_request(op::CREATE_TTL, &ttl_request).0, 0);
    assert_eq!(world.stat("/t").unwrap().ephemeral_owner, 0);
    world.tree.on_become_leader(Nanos(5), &Meter::unlimited());
    world.tree.keep_alive(world.session, Nanos::from_millis(60_001));
    assert_eq!(
        due_commands(&mut world.tree, 60_001),
        [(kind::REAP, b"/t".to_vec())],
        "the container has a child"
    );
    assert_eq!(world.delete("/c/x", -1), 0);
    world.tree.keep_alive(world.session, Nanos::from_millis(120_001));
    let removals = due_commands(&mut world.tree, 120_001);
    assert_eq!(removals.len(), 2);
    world.create("/c/y", 0).unwrap();
    world.ctx.ticks = Nanos::from_millis(1001);
    world.set("/t", b"", -1).unwrap();
    for (kind, path) in &removals {
        world.apply_command(*kind, path);
    }
    assert_eq!(
        world.children("/"),
        ["c", "t", "zookeeper"],
        "neither is due when its command comes"
    );
    world.ctx.ticks = Nanos::from_millis(2002);
    world.events.clear();
    world.apply_command(kind::REAP, b"/t");
    assert_eq!(world.events, ["-/t"]);
    world.apply_command(
        kind::SETTINGS,
        &[Settings { ttl_nodes: false, enforce_quota: true }.to_byte()],
    );
    assert_eq!(world.apply_request(op::CREATE_TTL, &ttl_request).0, code::UNIMPLEMENTED);
}

#[test]
fn quotas_are_tracked_and_enforced() {
    let mut world = World::new();
    world.create_all(&["/q", "/q/a", "/zookeeper/quota/q"], 0);
    let hard_limits = b"count=-1,bytes=-1=;byteHardLimit=20;countHardLimit=3";
    let limits = create_record("/zookeeper/quota/q/zookeeper_limits", hard_limits, acl::OPEN, 0);
    assert_eq!(world.apply_request(op::CREATE, &limits).0, 0);
    world.create("/zookeeper/quota/q/zookeeper_stats", 0).unwrap();
    let read_stats = |world: &World| world.data("/zookeeper/quota/q/zookeeper_stats");
    assert_eq!(read_stats(&world), "count=2,bytes=8");
    assert_eq!(world.stat("/zookeeper/quota/q/zookeeper_stats").unwrap().version, 0);
    world.create_all(&["/q/b", "/q/over"], 0);
    assert_eq!(read_stats(&world), "count=4,bytes=16", "limits are not enforced by default");
    world.delete("/q/over", -1);
    world.apply_command(
        kind::SETTINGS,
        &[Settings { ttl_nodes: true, enforce_quota: true }.to_byte()],
    );
    assert_eq!(world.create("/q/over", 0), Err(code::QUOTA_EXCEEDED));
    assert!(world.set("/q/a", b"12345678", -1).is_ok());
    assert_eq!(world.set("/q/b", b"123456789", -1), Err(code::QUOTA_EXCEEDED));
    assert_eq!(read_stats(&world), "count=3,bytes=16");
    world.delete("/zookeeper/quota/q/zookeeper_limits", -1);
    assert!(world.create("/q/over", 0).is_ok());
}

/// A stats znode that lies inside its own quota is counted twice, as in release 0.2.0. Members that
/// run different releases must get the same result.
#[test]
fn self_referential_quota_keeps_legacy_count() {
    let mut world = World::new();
    for path in ["", "/zookeeper_limits", "/zookeeper_stats"] {
        world.create(&format!("/zookeeper/quota/zookeeper{path}"), 0).unwrap();
    }
    assert_eq!(world.data("/zookeeper/quota/zookeeper/zookeeper_stats"), "count=7,bytes=16");
}

#[test]
fn quota_usage_wraps_at_the_largest_number() {
    let mut world = World::new();
    let stats_path = "/zookeeper/quota/q/zookeeper_stats";
    world.create_all(
        &["/q", "/zookeeper/quota/q", "/zookeeper/quota/q/zookeeper_limits", stats_path],
        0,
    );
    assert!(world.set(stats_path, b"count=9223372036854775807,bytes=0", -1).is_ok());
    world.create("/q/a", 0).unwrap();
}

#[test]
fn silent_sessions_expire_but_never_early() {
    let mut world = World::new();
    let ms = Nanos::from_millis;
    world.tree.on_become_leader(ms(7), &Meter::unlimited());
    let second_session = world.open_session();
    assert_eq!(due_commands(&mut world.tree, 100), []);
    assert!(world.tree.keep_alive(second_session, ms(4000)));
    assert_eq!(due_commands(&mut world.tree, 10_006), []);
    assert!(world.tree.next_deadline() <= ms(10_007));
    assert_eq!(
        due_commands(&mut world.tree, 10_007),
        [(kind::EXPIRE_SESSION, world.session.to_be_bytes().to_vec())]
    );
    assert!(!world.tree.keep_alive(world.session, ms(10_028)), "the expiry is already proposed");
    assert_eq!(due_commands(&mut world.tree, 13_999), []);
    assert_eq!(due_commands(&mut world.tree, 14_000).len(), 1);
    world.tree.on_become_leader(ms(20_000), &Meter::unlimited());
    assert!(world.tree.keep_alive(world.session, ms(20_001)), "a new leader restarts all timers");
}

/// The number of session expiries proposed at once depends on how many ephemeral znodes they
/// delete. A small fixed number would make a mass expiry late.
#[test]
fn sessions_expire_in_groups_with_a_bounded_number_of_nodes() {
    let mut world = World::new();
    let ids: Vec<u64> = (0..3000).map(|_| world.open_session()).collect();
    world.tree.on_become_leader(Nanos(0), &Meter::unlimited());
    assert_eq!(
        due_commands(&mut world.tree, 60_000).len(),
        1024,
        "no session has an ephemeral znode"
    );
    for n in 0..60_000 {
        world.session = ids[n % ids.len()];
        world.create(&format!("/e{n}"), 1).unwrap();
    }
    world.tree.on_become_leader(Nanos(0), &Meter::unlimited());
    // The mean number of ephemeral znodes rounds down to 19, because the world's first session has
    // none. Each expiry counts as one more.
    assert_eq!(due_commands(&mut world.tree, 60_000).len(), EXPIRING_NODES_MAX / 20);
    assert_eq!(
        due_commands(&mut world.tree, 60_000),
        [],
        "further expiries wait for the proposed ones"
    );
}

#[test]
fn set_watches_reports_missed_events() {
    let mut world = World::new();
    world.create_all(&["/same", "/changed", "/gone", "/parent"], 0);
    let since_zxid = world.tree.zxid() as i64;
    world.set("/changed", b"x", -1).unwrap();
    world.delete("/gone", -1);
    world.create("/parent/new", 0).unwrap();
    let mut record = Vec::new();
    record.put_i64(since_zxid);
    for paths in
        [&["/same", "/changed", "/gone"][..], &["/no", "/same"], &["/same", "/parent", "/gone"]]
    {
        record.put_i32(paths.len() as i32);
        paths.iter().for_each(|path| record.put_bytes(path.as_bytes()));
    }
    for slice in [0, usize::MAX] {
        world.slice = slice;
        assert_eq!(world.query(op::SET_WATCHES, &record), (0, vec![0, 3, 2, 0, 1, 0, 4, 2]));
    }
}

#[test]
fn a_dump_does_not_depend_on_the_length_of_a_turn() {
    let mut world = World::new();
    let first = world.session;
    world.create_all(&["/a", "/b"], 1);
    world.session = world.open_session();
    world.create("/c", 1).unwrap();
    let second = world.session;

    let expected = format!(
        "SessionTracker dump:\nGlobal Sessions(2):\n0x{first:x}\t10000ms\n0x{second:x}\t10000ms\n\
         ephemeral nodes dump:\nSessions with Ephemerals (2):\n\
         0x{first:x}:\n\t/a\n\t/b\n0x{second:x}:\n\t/c\n"
    );
    for slice in [0, usize::MAX] {
        world.slice = slice;
        assert_eq!(world.query(internal_op::DUMP, &[]), (0, expected.clone().into_bytes()));
    }
}

#[test]
fn a_malformed_command_changes_nothing() {
    let mut world = World::new();
    let old_digest = digest(&mut world.tree);
    for code in [op::CREATE, op::DELETE, op::SET_DATA, op::SET_ACL, op::MULTI, op::CHECK] {
        for payload in [&b""[..], b"\0", b"\0\0", b"\0\0\0\0\0\x05/", b"\xff\xff\xff"] {
            let (err, _) = world.apply_command(code as u8, payload);
            assert!(err == code::MARSHALLING_ERROR, "{code} {payload:?} {err}");
        }
    }
    for length in 0..40 {
        let meter = Meter::unlimited();
        let query = vec![0; length];
        assert!(world.tree.query(&Query::new(&query, &meter), &mut None, &mut Vec::new()).is_ok());
    }
    world.tree.zxid = 1;
    assert_eq!(digest(&mut world.tree), old_digest);
}
