//! Tests of permissions, policies and tokens.

use super::*;
use crate::catalog::grants::Kind;
use crate::catalog::records::Grant;
use crate::catalog::rules::{On, Rule, Word};

/// Creates a policy and a token linked to it.
fn grant(world: &mut World, id: u8, rules: &[Rule<'_>]) -> Option<By> {
    let mut bytes = Vec::new();
    rules.iter().for_each(|rule| rule.write(&mut bytes));
    let name = format!("{id}");
    let policy = Grant { name: &name, rules: &bytes, ..Grant::default() };
    let token = Grant { name: &name, policies: &[id; 16], ..Grant::default() };
    let made = world.write(&[
        Op::Grant(Verb::Cas, Kind::Policy, [id; 16], policy),
        Op::Grant(Verb::Cas, Kind::Token, [id; 16], token),
    ]);
    assert!(made);
    Some(By { token: [id; 16], is_open: false })
}

fn rule(on: On, name: &str, word: Word) -> Rule<'_> {
    Rule { on, name: name.as_bytes(), is_exact: false, word }
}

#[test]
fn every_operation_needs_its_right_and_no_other() {
    let mut world = World::new();
    world.write(&[
        instance("w1"),
        check("c", "w1", "passing"),
        check("host", "", "passing"),
        session(9, 0, 0),
    ]);
    world.write(&[key(Verb::Set, "k/a", "1")]);
    let node = |name| Node { name, address: "10.0.0.9", ..Node::default() };
    let gone = |id| Op::Service(Verb::Delete, "n1", Service { id, ..Service::default() });
    let rights = [
        (On::Key, "k/", Word::Read),
        (On::Key, "k/", Word::Write),
        (On::Node, "n", Word::Write),
        (On::Service, "Web", Word::Write),
        (On::Session, "n1", Word::Write),
        (On::Acl, "", Word::Write),
    ];
    let all: Vec<_> = (1..)
        .zip(rights)
        .map(|(id, (on, name, word))| grant(&mut world, id, &[rule(on, name, word)]))
        .collect();
    let ttl = Check { id: "c", status: "warning", ..Check::default() };
    for (op, allowed) in [
        (key(Verb::CheckNotExists, "k/b", ""), &[1][..]),
        (key(Verb::CheckIndex, "k/b", ""), &[0, 1]),
        (key(Verb::Set, "k/a", "2"), &[1]),
        (key(Verb::Lock, "k/a", "2"), &[1]),
        (key(Verb::DeleteTree, "k/", ""), &[1]),
        (key(Verb::DeleteTree, "k", ""), &[]),
        (Op::Node(Verb::Set, node("n2")), &[2]),
        (Op::Node(Verb::Delete, node("n1")), &[2]),
        (instance("w1"), &[3]),
        (gone("w1"), &[2, 3]),
        (check("c", "w1", "warning"), &[3]),
        (check("host", "", "warning"), &[2]),
        (Op::Status("n1", ttl), &[3]),
        (session(8, 0, 0), &[4]),
        (Op::End([9; 16]), &[4]),
        (Op::Grant(Verb::Delete, Kind::Policy, [1; 16], Grant::default()), &[5]),
    ] {
        for (nth, by) in all.iter().enumerate() {
            // The last operation fails, so the transaction is rolled back.
            let (_, why) = world.write_by(REPORTS, *by, &[op, key(Verb::Get, "none", "")]);
            assert_eq!(!why.contains("Permission denied"), allowed.contains(&nth), "{op:?}: {why}");
        }
    }
}

#[test]
fn unreadable_records_are_omitted() {
    let mut world = World::new();
    world.write(&[key(Verb::Set, "a/1", "open"), key(Verb::Set, "b/1", "hidden")]);
    let by = grant(&mut world, 1, &[rule(On::Key, "a", Word::Read)]);
    let (_, found) = world.write_by(REPORTS, by, &[key(Verb::GetTree, "", ""), key(Verb::Get, "b/1", "")]);
    assert!(found.contains("open") && !found.contains("hidden"), "{found}");
}

#[test]
fn a_right_ends_with_its_source() {
    let mut world = World::new();
    let by = grant(&mut world, 1, &[rule(On::Key, "", Word::Write)]);
    let set = [key(Verb::Set, "a", "1")];
    assert_eq!(world.write_by(0, by, &set).0, 0);
    world.write(&[Op::Grant(Verb::Delete, Kind::Policy, [1; 16], Grant::default())]);
    assert!(world.write_by(0, by, &set).1.contains("lacks permission 'key:write' on \"a\""));
    assert_eq!(world.write_by(0, by.map(|by| By { is_open: true, ..by }), &set).0, 0, "no rule denies it");
    world.write(&[Op::Grant(Verb::Delete, Kind::Token, [1; 16], Grant::default())]);
    assert!(world.write_by(0, by, &set).1.contains(NO_TOKEN));
}

#[test]
fn a_token_expires() {
    let mut world = World::new();
    let token = |name, seconds| Grant { name, span: seconds * SECOND, ..Grant::default() };
    let make = |id, token| Op::Grant(Verb::Cas, Kind::Token, [id; 16], token);
    assert!(
        world.write_with(0, &[make(1, token("a", 59))]).1.contains("less than 1m0s in the future (was 59s)")
    );
    assert!(world.write(&[make(1, token("a", 60))]) && world.write(&[make(2, token("b", 0))]));
    assert!(!world.write(&[make(3, token("a", 0))]), "its secret is taken");
    world.machine.lead(Nanos(world.now));
    world.now += 60 * SECOND;
    let end = world.due();
    assert_eq!(end.len(), 1);
    world.command(ops::EXPIRE, &end[0]);
    assert_eq!(world.state().grants(Kind::Token).count(), 1);
    assert!(world.state().grant_named(Kind::Token, "a").is_none());
}

#[test]
fn bootstrap_can_be_repeated_only_with_the_reset_index() {
    let mut world = World::new();
    let first = |last, id| {
        Op::Bootstrap(last, [id; 16], Grant { name: ["a", "b"][usize::from(id)], ..Grant::default() })
    };
    assert!(world.write(&[first(0, 0)]));
    let last = world.state().changed(Topic::Bootstrap);
    let (flags, why) = world.write_with(0, &[first(0, 1)]);
    assert!(flags == REFUSED && why.contains(&format!("(reset index: {last})")), "{why}");
    assert!(world.write(&[first(last, 1)]) && world.state().changed(Topic::Bootstrap) > last);
}

/// The names of nodes ignore case, but rules do not.
#[test]
fn another_spelling_of_a_node_does_not_bypass_its_rules() {
    let mut world = World::new();
    world.raise(crate::machine::LIMITS_LEVEL);
    let by = grant(&mut world, 7, &[rule(On::Node, "N1", Word::Write), rule(On::Session, "N1", Word::Write)]);
    let node = Node { name: "N1", address: "10.0.0.2", ..Node::default() };
    for op in [
        Op::Node(Verb::Set, node),
        Op::Node(Verb::Delete, node),
        Op::Check(Verb::Set, "N1", Check { id: "c", ..Check::default() }),
        Op::Open([3; 16], Session { node: "N1", ..Session::default() }),
    ] {
        assert!(world.write_by(0, by, &[op]).1.contains("Permission denied"), "{op:?}");
    }
}
