//! Tests of committed commands that exceed a limit. Each command must fail and change nothing.

use quorate_api::WorkLimits;
use quorate_api::level::{LIMITS_LEVEL, METER_LEVEL};

use super::*;
use crate::realm::acl::AclKind;
use crate::realm::fields::FieldWriter;
use crate::realm::records::{Grant, Query};
use crate::realm::rules::{AccessLevel, Resource, Rule};

/// Creates a catalog at `LIMITS_LEVEL`, with `key_count` keys below `k/`.
fn harness_with_keys(key_count: usize, value: &str) -> Harness {
    let mut harness = Harness::new();
    harness.raise_level(LIMITS_LEVEL);
    for n in 0..key_count {
        harness.write(&[key_op(Verb::Set, &format!("k/{n}"), value)]);
    }
    harness
}

fn set_limits(harness: &mut Harness, limits: WorkLimits) {
    let envelope = Envelope { realm: RealmId::CORE, kind: core::SET_LIMITS, ..Envelope::default() };
    let command = Command { envelope, payload: &limits.encode() };
    _ = harness.apply_turn(&command, &mut Effects::default());
}

fn assert_fails(harness: &mut Harness, caller: Option<Caller>, ops: &[Op<'_>], error: &str) {
    let digest_before = harness.machine.digest();
    let (flags, text) = harness.write_as(FLAG_TXN, caller, ops);
    assert!(flags == REJECTED && text.contains(error), "{flags}: {text:.200}");
    assert_eq!(harness.machine.digest(), digest_before);
}

/// A name that is too long for a table key fails its operation. The test runs at the oldest feature
/// level, because logs at level 3 may contain such commands.
#[test]
fn oversized_name_is_rejected() {
    let mut harness = Harness::new();
    let name = &"x".repeat(33_000);
    harness.write(&[Op::Grant(
        Verb::Cas,
        AclKind::Policy,
        [1; 16],
        Grant { name: "p", ..Grant::default() },
    )]);
    for op in [
        Op::Query(Verb::Set, [1; 16], Query { name, ..Query::default() }),
        Op::Grant(Verb::Set, AclKind::Policy, [1; 16], Grant { name, ..Grant::default() }),
        Op::SetKeyTtl(name.as_bytes(), 1),
    ] {
        assert_fails(&mut harness, None, &[op], "too long");
    }
    assert!(harness.write(&[key_op(Verb::Set, "a", "1")]));
}

#[test]
fn the_results_of_a_transaction_are_limited() {
    let mut harness = harness_with_keys(2, &"v".repeat(100_000));
    for read in [key_op(Verb::GetTree, "k/", ""), key_op(Verb::Get, "k/0", "")] {
        let ops = [&[key_op(Verb::Set, "a", "1")], &[read; 127][..]].concat();
        assert_fails(&mut harness, None, &ops, "bytes of results");
    }
}

/// Below `LIMITS_LEVEL`, this transaction takes effect. At that feature level, it
/// must take effect on this build too.
#[test]
fn at_an_old_level_large_results_are_dropped_and_the_write_takes_effect() {
    let mut harness = Harness::new();
    harness.write(&[key_op(Verb::Set, "k/0", &"v".repeat(100_000))]);
    let ops =
        [&[key_op(Verb::GetTree, "k/", ""); 127][..], &[key_op(Verb::Set, "a", "1")]].concat();
    let (flags, body) = harness.write_with_flags(FLAG_TXN, &ops);
    assert_eq!((flags, body.len()), (ops::RESULTS_DROPPED, 0));
    assert!(harness.state().entry(b"a").unwrap().is_some());
}

#[test]
fn hidden_keys_count_towards_the_limit_of_a_transaction() {
    let anonymous_caller =
        Some(Caller { token: crate::realm::permissions::ANONYMOUS, default_allow: false });
    let mut harness = harness_with_keys(200, "");
    assert_fails(
        &mut harness,
        anonymous_caller,
        &[key_op(Verb::GetTree, "k/", ""); 127],
        "visit at most",
    );
    assert!(harness.turns > 1);
}

#[test]
fn a_failing_transaction_does_not_delete_a_large_tree_first() {
    let mut harness = harness_with_keys(15_000, "");
    let delete = key_op(Verb::DeleteTree, "k/", "");
    let failing_read = key_op(Verb::Get, "missing", "");
    for (ops, turns) in [([failing_read, delete], 1), ([delete, failing_read], 40)] {
        assert_fails(&mut harness, None, &ops, "");
        assert!(harness.turns <= turns, "{}", harness.turns);
    }
    assert_eq!(harness.write_with_flags(FLAG_TXN, &[key_op(Verb::Set, "a", "1"), delete]).0, 0);
    assert_eq!(harness.state().counts()[3], 1);
}

#[test]
fn many_checks_of_a_node_visit_its_services_once() {
    let mut harness = Harness::new();
    (0..100).for_each(|n| _ = harness.write(&[service_op(&format!("w{n}"))]));
    let ids: Vec<String> = (0..100).map(|n| format!("c{n}")).collect();
    harness.write(&ids.iter().map(|id| check_op(id, "", "passing")).collect::<Vec<_>>());
    assert!(harness.footprint.records_changed < 500, "{:?}", harness.footprint);
}

#[test]
fn a_check_of_a_crowded_node_visits_no_service() {
    let mut harness = Harness::new();
    harness.raise_level(METER_LEVEL);
    harness.write(&[
        Op::Node(Verb::Set, Node { name: "n2", ..Node::default() }),
        Op::Service(Verb::Set, "n2", Service { id: "db", name: "db", ..Service::default() }),
    ]);
    let db_index = harness.state().index();
    (0..300).for_each(|n| _ = harness.write(&[service_op(&format!("w{n}"))]));

    harness.write(&[check_op("c", "", "passing")]);
    assert!(harness.footprint.records() < 50, "{:?}", harness.footprint);
    assert_eq!(harness.state().health_index("WEB"), harness.state().index());
    assert_eq!(harness.state().health_index("db"), db_index);

    harness.write(&[Op::Node(Verb::Delete, Node { name: "n1", ..Node::default() })]);
    assert_eq!(harness.state().table(TableId::Topics).len(), 2, "only n2 and db remain");
}

#[test]
fn the_index_of_a_service_skips_the_crowded_nodes_without_it() {
    let mut harness = Harness::new();
    harness.raise_level(METER_LEVEL);
    harness.write(&[service_op("w1")]);
    let web_index = harness.state().index();

    let ids: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    for name in (0..20).map(|number| format!("n{number}x")) {
        let services = ids.iter().map(|id| {
            Op::Service(Verb::Set, &name, Service { id, name: "db", ..Service::default() })
        });
        let node = Op::Node(Verb::Set, Node { name: &name, ..Node::default() });
        harness.write(&[node]);
        harness.write(&services.collect::<Vec<_>>());
        harness
            .write(&[Op::Node(Verb::Set, Node { name: &name, address: "a", ..Node::default() })]);
    }

    let state = harness.state();
    assert_eq!(state.health_index("web"), web_index);
    assert!(state.meter().footprint().records() < 10);
    assert_eq!(state.health_index("db"), state.index());
}

#[test]
fn the_sessions_of_a_node_share_the_atomic_limit() {
    let mut harness = harness_with_keys(0, "");
    harness.raise_level(quorate_api::level::STORAGE_LEVEL);
    set_limits(&mut harness, WorkLimits { atomic_records_max: 4, ..WorkLimits::default() });

    let mut is_accepted = |op| harness.write_with_flags(0, &[op]).0 & REJECTED == 0;
    assert_eq!([1, 2].map(|id| is_accepted(session_op(id, 1, 0))), [true, true]);
    assert_eq!(
        ["a", "b", "c"].map(|key| is_accepted(lock_op(Verb::Lock, key, 1))),
        [true, true, false]
    );
    assert_eq!([3, 4, 5].map(|id| is_accepted(session_op(id, 1, 0))), [true, true, false]);
}

#[test]
fn the_phase_replaces_the_limits_on_keys_and_cascades() {
    let mut harness = harness_with_keys(11_000, "");
    let read = [key_op(Verb::GetTree, "k/", ""), key_op(Verb::Set, "a", "1")];
    let delete = [key_op(Verb::DeleteTree, "k/", ""), key_op(Verb::Set, "a", "2")];
    assert_fails(&mut harness, None, &read, "reads at most 1000 keys");
    assert_fails(&mut harness, None, &delete, "more than 10000 records");

    harness.raise_level(METER_LEVEL);
    set_limits(&mut harness, WorkLimits { phase_records_max: 500, ..WorkLimits::default() });
    for ops in [read, delete] {
        assert_fails(&mut harness, None, &ops, "at most 500 records");
        assert!(harness.footprint.records() < 600, "{:?}", harness.footprint);
    }

    set_limits(&mut harness, WorkLimits::default());
    for ops in [read, delete] {
        assert_eq!(harness.write_with_flags(FLAG_TXN, &ops).0, 0);
        assert!(harness.turns > 1);
    }
}

#[test]
fn checks_that_alternate_between_nodes_visit_their_services_once() {
    let mut harness = Harness::new();
    harness.raise_level(METER_LEVEL);
    harness.write(&[Op::Node(Verb::Set, Node { name: "n2", ..Node::default() })]);
    (0..100).for_each(|n| _ = harness.write(&[service_op(&format!("w{n}"))]));

    let ids: Vec<String> = (0..100).map(|n| format!("c{n}")).collect();
    let checks = ids.iter().zip(["n1", "n2"].into_iter().cycle()).map(|(id, node)| {
        Op::Check(Verb::Set, node, Check { id, status: "passing", ..Check::default() })
    });
    harness.write(&checks.collect::<Vec<_>>());
    assert!(harness.footprint.records_changed < 500, "{:?}", harness.footprint);
}

#[test]
fn roles_that_share_a_policy_do_not_multiply_its_rules() {
    let mut harness = Harness::new();
    let rules = vec![0; 7000];
    let role_ids: Vec<Id> = (2..100).map(|number| [number; 16]).collect();
    let mut create = |kind, id: Id, grant: Grant<'_>| {
        let name = &format_uuid(&id);
        harness.write(&[Op::Grant(Verb::Cas, kind, id, Grant { name, ..grant })]);
    };
    create(AclKind::Policy, [1; 16], Grant { rules: &rules, ..Grant::default() });
    for id in &role_ids {
        create(AclKind::Role, *id, Grant { policies: &[1; 16], ..Grant::default() });
    }
    create(AclKind::Token, [1; 16], Grant { roles: role_ids.as_flattened(), ..Grant::default() });

    let caller = Some(Caller { token: [1; 16], default_allow: false });
    let authorizer = harness.state().authorizer(caller).unwrap().unwrap();
    assert!((rules.len()..2 * rules.len()).contains(&authorizer.rule_bytes()));
}

#[test]
fn tombstones_and_notifications_are_bounded_in_bytes() {
    let mut harness = Harness::new();
    harness.raise_level(METER_LEVEL);
    harness.write(&[session_op(1, 1, 0)]);
    for n in 0..200 {
        harness.write(&[lock_op(Verb::Lock, &format!("{n}{}", "k".repeat(16_000)), 1)]);
    }

    harness.write(&[Op::DestroySession([1; 16])]);
    assert!(harness.state().table(TableId::Tombstones).size_bytes() <= 4 << 20);
    assert!(harness.changes.len() < 1_100_000);
    assert_eq!(Notification::decode_all(&harness.changes).last(), Some(Notification::All));
}

#[test]
fn a_session_reads_a_repeated_check_once() {
    let mut harness = Harness::new();
    harness.write(&[check_op("c", "", &"s".repeat(100_000))]);
    let mut checks = Vec::new();
    ["c", "C"].repeat(100).into_iter().for_each(|id| checks.put_text(id));

    let session = Session { node: "n1", checks: &checks, ..Session::default() };
    harness.write(&[Op::CreateSession([1; 16], session)]);
    assert!(harness.footprint.bytes_read < 150_000, "{:?}", harness.footprint);
}

/// An error can quote a long stored name, and a registration can have thousands of operations.
#[test]
fn only_a_transaction_reports_further_errors() {
    let mut harness = Harness::new();
    for (flags, error_count) in [(0, 1), (FLAG_TXN, 3)] {
        let (_, text) = harness.write_with_flags(flags, &[check_op("c", "w", "passing"); 3]);
        assert_eq!(text.matches("Missing service registration").count(), error_count);
    }
}

/// Thousands of checks can expire at once, and all other writes wait for them.
#[test]
fn an_expiring_check_decodes_neither_its_node_nor_its_service() {
    let mut harness = Harness::new();
    let body = &"b".repeat(1_000_000);
    let check = Check { id: "c", service: "w", status: "passing", ttl: SECOND, ..Check::default() };
    harness.write(&[Op::Node(Verb::Set, Node { name: "n1", body, ..Node::default() })]);
    harness.write(&[
        Op::Service(Verb::Set, "n1", Service { id: "w", name: "w", body, ..Service::default() }),
        Op::Check(Verb::Set, "n1", check),
    ]);

    harness.miss_heartbeat_after(2);
    assert_eq!(harness.state().check("n1", "c").unwrap().status, "critical");
    assert!(harness.work < body.len(), "{}", harness.work);
}

#[test]
fn a_failed_transaction_leaves_the_memory_quota_unchanged() {
    let mut harness = Harness::new();
    harness.write(&[service_op("w1")]);
    let delete = Op::Service(Verb::Delete, "n1", Service { id: "w1", ..Service::default() });

    for op in [delete, service_op("w2")] {
        harness.quota_bytes = 0;
        assert_fails(&mut harness, None, &[op, key_op(Verb::Get, "missing", "")], "doesn't exist");
        assert_eq!(harness.quota_bytes, 0);
    }
}

#[test]
fn the_tracker_of_a_check_counts_towards_the_memory_quota() {
    let mut harness = Harness::new();
    let check = Check { id: "c", status: "passing", ..Check::default() };
    let set = Op::Check(Verb::Set, "n1", check);

    harness.quota_bytes = 0;
    assert_fails(&mut harness, None, &[set, key_op(Verb::Get, "missing", "")], "doesn't exist");
    assert_eq!(harness.quota_bytes, 0);

    harness.write(&[set]);
    assert!(harness.quota_bytes > 500, "{}", harness.quota_bytes);

    harness.write(&[Op::Check(Verb::Delete, "n1", check)]);
    assert_eq!(harness.quota_bytes, 0);
}

/// Lets a session with a lock delay of 15 seconds lock these keys at `METER_LEVEL`, and ends it.
fn harness_with_delays(keys: &[String]) -> Harness {
    let mut harness = Harness::new();
    harness.raise_level(METER_LEVEL);
    harness.write(&[session_op(1, 0, 15 * SECOND)]);
    for key in keys {
        assert!(harness.write(&[lock_op(Verb::Lock, key, 1)]));
    }

    harness.write(&[Op::DestroySession([1; 16])]);
    harness
}

#[test]
fn the_lock_delay_of_a_long_key_is_small() {
    let keys = ["a", "b"].map(|suffix| "k".repeat(10_000) + suffix);
    let mut harness = harness_with_delays(&keys[..1]);
    assert!(harness.state().table(TableId::LockDelays).size_bytes() < 1000);

    harness.write(&[session_op(2, 0, 0)]);
    assert!(!harness.write(&[lock_op(Verb::Lock, &keys[0], 2)]));
    assert!(harness.write(&[lock_op(Verb::Lock, &keys[1], 2)]));
}

#[test]
fn the_leader_removes_many_expired_lock_delays() {
    let keys: Vec<String> = (0..2000).map(|number| format!("{number:060}")).collect();
    let mut harness = harness_with_delays(&keys);
    assert!(harness.due_commands().is_empty());

    harness.now += 15 * SECOND;
    for _ in 0..2 {
        assert_eq!(harness.due_commands().len(), 1);
        harness.command(ops::EXPIRE_KEYS, &[]);
    }
    assert!(harness.state().table(TableId::LockDelays).is_empty());
    assert!(harness.due_commands().is_empty());
}

#[test]
fn the_template_for_a_long_name_is_found_with_few_lookups() {
    let mut harness = Harness::new();
    let long_name = "a".repeat(10_000);
    for (id, name) in [(1, ""), (2, "a"), (3, &long_name[..5000]), (4, "ab")] {
        let query = Query { name, is_template: 1, ..Query::default() };
        harness.write(&[Op::Query(Verb::Set, [id; 16], query)]);
    }

    let state = harness.state();
    for (name, expected_id) in [("b", 1), ("aab", 2), (&long_name[..], 3), ("Abc", 4)] {
        assert_eq!(state.query_by_name(name).unwrap().unwrap().0, [expected_id; 16]);
    }
    assert!(state.meter().work() < 200_000, "{}", state.meter().work());
}

#[test]
fn a_restore_counts_towards_no_memory_quota() {
    let mut harness = Harness::new();
    let mut slice = Vec::new();
    let mut payload = Vec::new();
    Op::Node(Verb::Set, Node { name: "n2", ..Node::default() }).write(&mut slice);
    restore::encode_stage_restore(&mut payload, 0, 0, &slice);

    harness.quota_bytes = 0;
    harness.command(ops::STAGE_RESTORE, &payload);
    assert_eq!(harness.quota_bytes, 0);

    harness.command(ops::RESTORE, &[0; 16]);
    assert!(harness.state().node("n2").is_some());
    assert_eq!(harness.quota_bytes, 0);
}

/// Creates a token with the id `[1; 16]` at `METER_LEVEL`, and returns it as a caller.
fn create_caller(harness: &mut Harness, token: Grant<'_>) -> Option<Caller> {
    harness.raise_level(METER_LEVEL);
    harness.write(&[Op::Grant(Verb::Cas, AclKind::Token, [1; 16], Grant { name: "t", ..token })]);
    Some(Caller { token: [1; 16], default_allow: true })
}

#[test]
fn the_phase_counts_the_rules_that_a_deletion_of_a_tree_sorts() {
    let mut harness = Harness::new();
    let mut rules = Vec::new();
    for name in (0..1000).map(|number| format!("k/{number}")) {
        let name = name.as_bytes();
        Rule { resource: Resource::Key, name, is_exact: true, level: AccessLevel::Write }
            .write(&mut rules);
    }
    let caller = create_caller(&mut harness, Grant { rules: &rules, ..Grant::default() });
    set_limits(&mut harness, WorkLimits { phase_bytes_max: 1 << 20, ..WorkLimits::default() });

    assert_fails(&mut harness, caller, &[key_op(Verb::DeleteTree, "k/", ""); 4], "split it");
    assert_eq!(harness.write_as(FLAG_TXN, caller, &[key_op(Verb::DeleteTree, "a/", ""); 4]).0, 0);
}

#[test]
fn the_phase_counts_the_repeated_links_of_roles() {
    let mut harness = Harness::new();
    let policies = vec![3; 1000 * size_of::<Id>()];
    let role = Grant { name: "r", policies: &policies, ..Grant::default() };
    harness.write(&[Op::Grant(Verb::Cas, AclKind::Role, [2; 16], role)]);
    let caller = create_caller(&mut harness, Grant { roles: &[2; 16], ..Grant::default() });
    set_limits(&mut harness, WorkLimits { phase_records_max: 1500, ..WorkLimits::default() });

    assert_fails(&mut harness, caller, &[key_op(Verb::Set, "a", "1"); 4], "split it");
}

#[test]
fn a_check_of_a_node_decodes_none_of_its_services() {
    let mut harness = Harness::new();
    let body = &"b".repeat(1_000_000);
    let service = Service { id: "w", name: "w", body, ..Service::default() };
    harness.write(&[Op::Service(Verb::Set, "n1", service)]);

    harness.write(&[check_op("c", "", "passing")]);
    assert!(harness.work < body.len(), "{}", harness.work);
    assert_eq!(harness.state().health_index("w"), harness.state().index());
}

#[test]
fn long_names_of_services_make_a_node_crowded() {
    let mut harness = Harness::new();
    harness.raise_level(METER_LEVEL);
    let names: Vec<String> = (0..100).map(|number| format!("{number:04000}")).collect();
    for name in &names {
        let service = Service { id: name, name, ..Service::default() };
        harness.write(&[Op::Service(Verb::Set, "n1", service)]);
    }

    harness.write(&[check_op("c", "", "passing")]);
    assert!(harness.footprint.records() < 100, "{:?}", harness.footprint);
    assert_eq!(harness.state().health_index(&names[99]), harness.state().index());
}

#[test]
fn a_restore_does_not_decode_a_service_for_each_of_its_checks() {
    let mut harness = Harness::new();
    let tags = &"t".repeat(900_000);
    let service = Service { id: "w", name: "w", tags, ..Service::default() };

    let mut slice = Vec::new();
    Op::Node(Verb::Set, Node { name: "n1", ..Node::default() }).write(&mut slice);
    Op::Service(Verb::Set, "n1", service).write(&mut slice);
    (0..100).for_each(|n| check_op(&format!("c{n}"), "w", "passing").write(&mut slice));

    let mut payload = Vec::new();
    restore::encode_stage_restore(&mut payload, 0, 0, &slice);
    harness.command(ops::STAGE_RESTORE, &payload);
    harness.command(ops::RESTORE, &[0; 16]);
    assert!(harness.work < 50 * tags.len(), "{}", harness.work);

    let check = harness.state().check("n1", "c99").unwrap();
    assert_eq!(check.tags, quorate_base::checksum::hash64(tags.as_bytes()));
}
