//! Committed commands that exceed a limit. Each must fail and change nothing.

use super::*;
use crate::catalog::grants::Kind;
use crate::catalog::records::{Grant, Query};
use crate::machine::LIMITS_LEVEL;

/// A catalog at the newest feature level, with keys below `k/`.
fn filled(keys: usize, value: &str) -> World {
    let mut world = World::new();
    world.raise(LIMITS_LEVEL);
    for n in 0..keys {
        world.write(&[key(Verb::Set, &format!("k/{n}"), value)]);
    }
    world
}

fn assert_fails(world: &mut World, by: Option<By>, ops: &[Op<'_>], error: &str) {
    let before = world.machine.digest();
    let (flags, text) = world.write_by(REPORTS, by, ops);
    assert!(flags == REFUSED && text.contains(error), "{flags}: {text:.200}");
    assert_eq!(world.machine.digest(), before);
}

/// The level is an old one, because release 0.3.0 has logged such commands.
#[test]
fn a_name_that_no_table_can_hold_fails() {
    let mut world = World::new();
    let name = &"x".repeat(33_000);
    world.write(&[Op::Grant(Verb::Cas, Kind::Policy, [1; 16], Grant { name: "p", ..Grant::default() })]);
    for op in [
        Op::Query(Verb::Set, [1; 16], Query { name, ..Query::default() }),
        Op::Grant(Verb::Set, Kind::Policy, [1; 16], Grant { name, ..Grant::default() }),
        Op::Fades(name.as_bytes(), 1),
    ] {
        assert_fails(&mut world, None, &[op], "too long");
    }
    assert!(world.write(&[key(Verb::Set, "a", "1")]));
}

#[test]
fn the_results_of_a_transaction_are_limited() {
    let mut world = filled(2, &"v".repeat(100_000));
    for read in [key(Verb::GetTree, "k/", ""), key(Verb::Get, "k/0", "")] {
        let ops = [&[key(Verb::Set, "a", "1")], &[read; 127][..]].concat();
        assert_fails(&mut world, None, &ops, "bytes of results");
    }
}

/// A member of release 0.3.0 commits this transaction, so this build must commit it, too.
#[test]
fn at_an_old_level_large_results_are_dropped_and_the_write_takes_effect() {
    let mut world = World::new();
    world.write(&[key(Verb::Set, "k/0", &"v".repeat(100_000))]);
    let ops = [&[key(Verb::GetTree, "k/", ""); 127][..], &[key(Verb::Set, "a", "1")]].concat();
    let (flags, body) = world.write_with(REPORTS, &ops);
    assert_eq!((flags, body.len()), (ops::RESULTS_DROPPED, 0));
    assert!(world.state().entry(b"a").is_some());
}

#[test]
fn hidden_keys_count_towards_the_limit_of_a_transaction() {
    let anonymous = Some(By { token: crate::catalog::rights::ANONYMOUS, is_open: false });
    let mut world = filled(200, "");
    assert_fails(&mut world, anonymous, &[key(Verb::GetTree, "k/", ""); 127], "visit at most");
    assert!(world.turns > 1);
}

#[test]
fn a_failing_transaction_does_not_delete_a_large_tree_first() {
    let mut world = filled(15_000, "");
    let (delete, failure) = (key(Verb::DeleteTree, "k/", ""), key(Verb::Get, "missing", ""));
    for (ops, turns) in [([failure, delete], 1), ([delete, failure], 52)] {
        assert_fails(&mut world, None, &ops, "");
        assert!(world.turns <= turns, "{}", world.turns);
    }
    assert_eq!(world.write_with(REPORTS, &[key(Verb::Set, "a", "1"), delete]).0, 0);
    assert_eq!(world.state().sizes()[3], 1);
}

#[test]
fn many_checks_of_a_node_visit_its_services_once() {
    let mut world = World::new();
    (0..100).for_each(|n| _ = world.write(&[instance(&format!("w{n}"))]));
    let ids: Vec<String> = (0..100).map(|n| format!("c{n}")).collect();
    world.write(&ids.iter().map(|id| check(id, "", "passing")).collect::<Vec<_>>());
    assert!(world.turns <= 2, "{}", world.turns);
}
