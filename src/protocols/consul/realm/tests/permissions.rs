//! Tests of permissions, policies and tokens.

use super::*;
use crate::realm::acl::AclKind;
use crate::realm::records::Grant;
use crate::realm::rules::{AccessLevel, Resource, Rule};

/// Creates a policy with `rules` and a token linked to it, both with an id that repeats the byte
/// `id`. Returns the token as a caller.
fn create_token(harness: &mut Harness, id: u8, rules: &[Rule<'_>]) -> Option<Caller> {
    let mut bytes = Vec::new();
    rules.iter().for_each(|rule| rule.write(&mut bytes));
    let name = format!("{id}");
    let policy = Grant { name: &name, rules: &bytes, ..Grant::default() };
    let token = Grant { name: &name, policies: &[id; 16], ..Grant::default() };
    assert!(harness.write(&[Op::Grant(Verb::Cas, AclKind::Policy, [id; 16], policy)]));
    assert!(harness.write(&[Op::Grant(Verb::Cas, AclKind::Token, [id; 16], token)]));
    Some(Caller { token: [id; 16], default_allow: false })
}

fn rule(resource: Resource, name: &str, level: AccessLevel) -> Rule<'_> {
    Rule { resource, name: name.as_bytes(), is_exact: false, level }
}

#[test]
fn every_operation_needs_exactly_its_permission() {
    let mut harness = Harness::new();
    harness.write(&[
        service_op("w1"),
        check_op("c", "w1", "passing"),
        check_op("host", "", "passing"),
    ]);
    harness.write(&[session_op(9, 0, 0), key_op(Verb::Set, "k/a", "1")]);
    let make_node = |name| Node { name, address: "10.0.0.9", ..Node::default() };
    let delete_service = |id| Op::Service(Verb::Delete, "n1", Service { id, ..Service::default() });
    let permissions = [
        (Resource::Key, "k/", AccessLevel::Read),
        (Resource::Key, "k/", AccessLevel::Write),
        (Resource::Node, "n", AccessLevel::Write),
        (Resource::Service, "Web", AccessLevel::Write),
        (Resource::Session, "n1", AccessLevel::Write),
        (Resource::Acl, "", AccessLevel::Write),
    ];
    let callers: Vec<_> = (1..)
        .zip(permissions)
        .map(|(id, (resource, name, level))| {
            create_token(&mut harness, id, &[rule(resource, name, level)])
        })
        .collect();
    let ttl_check = Check { id: "c", status: "warning", ..Check::default() };
    for (op, allowed_callers) in [
        (key_op(Verb::CheckNotExists, "k/b", ""), &[1][..]),
        (key_op(Verb::CheckIndex, "k/b", ""), &[0, 1]),
        (key_op(Verb::Set, "k/a", "2"), &[1]),
        (key_op(Verb::Lock, "k/a", "2"), &[1]),
        (key_op(Verb::DeleteTree, "k/", ""), &[1]),
        (key_op(Verb::DeleteTree, "k", ""), &[]),
        (Op::Node(Verb::Set, make_node("n2")), &[2]),
        (Op::Node(Verb::Delete, make_node("n1")), &[2]),
        (service_op("w1"), &[3]),
        (delete_service("w1"), &[2, 3]),
        (check_op("c", "w1", "warning"), &[3]),
        (check_op("host", "", "warning"), &[2]),
        (Op::CheckStatus("n1", ttl_check), &[3]),
        (session_op(8, 0, 0), &[4]),
        (Op::DestroySession([9; 16]), &[4]),
        (Op::Grant(Verb::Delete, AclKind::Policy, [1; 16], Grant::default()), &[5]),
    ] {
        for (index, caller) in callers.iter().enumerate() {
            // Append a read that fails, so that the transaction rolls back and every case starts
            // from the same state.
            let (_, error) =
                harness.write_as(FLAG_TXN, *caller, &[op, key_op(Verb::Get, "none", "")]);
            assert_eq!(
                !error.contains("Permission denied"),
                allowed_callers.contains(&index),
                "{op:?}: {error}"
            );
        }
    }
}

#[test]
fn unreadable_records_are_omitted() {
    let mut harness = Harness::new();
    harness.write(&[key_op(Verb::Set, "a/1", "open"), key_op(Verb::Set, "b/1", "hidden")]);
    let caller = create_token(&mut harness, 1, &[rule(Resource::Key, "a", AccessLevel::Read)]);
    let (_, body) = harness.write_as(
        FLAG_TXN,
        caller,
        &[key_op(Verb::GetTree, "", ""), key_op(Verb::Get, "b/1", "")],
    );
    assert!(body.contains("open") && !body.contains("hidden"), "{body}");
}

#[test]
fn deleting_policy_or_token_revokes_permission() {
    let mut harness = Harness::new();
    let caller = create_token(&mut harness, 1, &[rule(Resource::Key, "", AccessLevel::Write)]);
    let set_ops = [key_op(Verb::Set, "a", "1")];
    assert_eq!(harness.write_as(0, caller, &set_ops).0, 0);
    harness.write(&[Op::Grant(Verb::Delete, AclKind::Policy, [1; 16], Grant::default())]);
    assert!(
        harness.write_as(0, caller, &set_ops).1.contains("lacks permission 'key:write' on \"a\"")
    );
    let default_allow = caller.map(|caller| Caller { default_allow: true, ..caller });
    assert_eq!(harness.write_as(0, default_allow, &set_ops).0, 0, "no rule denies the write");
    harness.write(&[Op::Grant(Verb::Delete, AclKind::Token, [1; 16], Grant::default())]);
    assert!(harness.write_as(0, caller, &set_ops).1.contains(ACL_NOT_FOUND));
}

#[test]
fn a_token_expires() {
    let mut harness = Harness::new();
    let token = |name, seconds| Grant { name, ttl: seconds * SECOND, ..Grant::default() };
    let create_op = |id, token| Op::Grant(Verb::Cas, AclKind::Token, [id; 16], token);
    let (_, error) = harness.write_with_flags(0, &[create_op(1, token("a", 59))]);
    assert!(error.contains("less than 1m0s in the future (was 59s)"), "{error}");
    assert!(
        harness.write(&[create_op(1, token("a", 60))])
            && harness.write(&[create_op(2, token("b", 0))])
    );
    assert!(!harness.write(&[create_op(3, token("a", 0))]), "its secret is taken");
    harness.machine.on_become_leader(Nanos(harness.now));
    harness.now += 60 * SECOND;
    let expiries = harness.due_commands();
    assert_eq!(expiries.len(), 1);
    harness.command(ops::EXPIRE, &expiries[0]);
    assert_eq!(harness.state().grants(AclKind::Token).unwrap().count_items().unwrap(), 1);
    assert!(harness.state().grant_id_by_name(AclKind::Token, "a").is_none());
}

#[test]
fn bootstrap_can_be_repeated_only_with_the_reset_index() {
    let mut harness = Harness::new();
    let bootstrap = |reset_index, id| {
        Op::Bootstrap(
            reset_index,
            [id; 16],
            Grant { name: ["a", "b"][usize::from(id)], ..Grant::default() },
        )
    };
    assert!(harness.write(&[bootstrap(0, 0)]));
    let reset_index = harness.state().topic_index(Topic::Bootstrap);
    let (flags, error) = harness.write_with_flags(0, &[bootstrap(0, 1)]);
    assert!(
        flags == REJECTED && error.contains(&format!("(reset index: {reset_index})")),
        "{error}"
    );
    assert!(
        harness.write(&[bootstrap(reset_index, 1)])
            && harness.state().topic_index(Topic::Bootstrap) > reset_index
    );
}

/// Node names are case-insensitive, but ACL rules are not. A rule for `N1` must not give access to
/// the node that is registered as `n1`.
#[test]
fn another_spelling_of_a_node_does_not_bypass_its_rules() {
    let mut harness = Harness::new();
    harness.raise_level(quorate_api::level::LIMITS_LEVEL);
    let rules = [Resource::Node, Resource::Session]
        .map(|resource| rule(resource, "N1", AccessLevel::Write));
    let caller = create_token(&mut harness, 7, &rules);
    let node = Node { name: "N1", address: "10.0.0.2", ..Node::default() };
    for op in [
        Op::Node(Verb::Set, node),
        Op::Node(Verb::Delete, node),
        Op::Check(Verb::Set, "N1", Check { id: "c", ..Check::default() }),
        Op::CreateSession([3; 16], Session { node: "N1", ..Session::default() }),
    ] {
        assert!(harness.write_as(0, caller, &[op]).1.contains("Permission denied"), "{op:?}");
    }
}
