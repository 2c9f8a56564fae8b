//! Tests the limit on the work of a multi.

use quorate_api::level::LIMITS_LEVEL;
use quorate_api::{Progress, QueryBudget};
use quorate_tables::access::Fallible;

use super::super::ops::{code, op};
use super::super::read::Query;
use super::super::{acl, multi};
use super::world::{
    World, create_record, digest, encode_acl, multi_errors, read_record, versioned_record,
};

/// Builds a tree in which `/t` has `data_bytes` bytes of data and `child_count` children.
fn world_with_tree(data_bytes: usize, child_count: usize) -> World {
    let mut world = World::new();
    world.ctx.level = LIMITS_LEVEL;
    world.create("/t", 0).unwrap();
    (0..child_count).for_each(|index| drop(world.create(&format!("/t/{index}"), 0).unwrap()));
    world.set("/t", &vec![0; data_bytes], -1).unwrap();
    world
}

/// Runs a multi of `parts` followed by a check that fails. Returns the first error, which is
/// `NO_NODE` if all of `parts` succeeded.
fn first_error(world: &mut World, parts: &[(i32, Vec<u8>)]) -> i32 {
    let old_digest = digest(&mut world.tree)[0];
    let (_, body) = world.multi(&[parts, &[(op::CHECK, versioned_record("/none", -1))]].concat());
    assert_eq!(digest(&mut world.tree)[0], old_digest);
    multi_errors(&body).into_iter().find(|err| *err != code::OK).unwrap()
}

fn create_and_delete(path: &str, times: usize) -> Vec<(i32, Vec<u8>)> {
    let pair = [
        (op::CREATE, create_record(path, b"", acl::OPEN, 0)),
        (op::DELETE, versioned_record(path, -1)),
    ];
    pair.into_iter().cycle().take(2 * times).collect()
}

#[test]
fn a_multi_does_not_remove_a_large_subtree_that_it_may_have_to_restore() {
    let removal = [(op::REMOVE_RECURSIVE, versioned_record("/t", -1))];
    assert_eq!(first_error(&mut world_with_tree(0, 3000), &removal), code::NO_NODE);
    for mut world in [world_with_tree(0, 5000), world_with_tree(1 << 20, 70)] {
        assert_eq!(first_error(&mut world, &removal), code::NOT_EMPTY);
        world.ctx.level = LIMITS_LEVEL - 1;
        assert_eq!(first_error(&mut world, &removal), code::NO_NODE, "old logs keep their effect");
        world.ctx.level = LIMITS_LEVEL;
        world.multi(&removal);
        assert_eq!(world.stat("/t"), Err(code::NO_NODE), "the last part has no limit");
    }
}

/// A multi must report its work even if it fails. It then has no events to account for, so many
/// such multis could otherwise run in one turn of the apply stage.
#[test]
fn a_multi_that_fits_into_one_turn_reports_its_work() {
    let mut world = world_with_tree(0, 50);
    assert_eq!(world.work, 0);
    first_error(&mut world, &[(op::REMOVE_RECURSIVE, versioned_record("/t", -1))]);
    assert!(world.work > quorate_base::work::TURN_BUDGET / 4, "{}", world.work);
}

#[test]
fn a_multi_does_not_rewrite_a_large_parent_without_limit() {
    assert_eq!(
        first_error(&mut world_with_tree(1000, 0), &create_and_delete("/t/a", 5000)),
        code::NO_NODE
    );
    assert_eq!(
        first_error(&mut world_with_tree(1 << 20, 0), &create_and_delete("/t/a", 50)),
        code::BAD_ARGUMENTS
    );
}

#[test]
fn a_multi_does_not_count_the_usage_of_a_quota_without_limit() {
    let mut world = world_with_tree(0, 2000);
    world.create("/zookeeper/quota/t", 0).unwrap();
    let parts = create_and_delete("/zookeeper/quota/t/zookeeper_stats", 200);
    assert_eq!(first_error(&mut world, &parts[..2]), code::NO_NODE);
    assert_eq!(first_error(&mut world, &parts), code::BAD_ARGUMENTS);
}

/// Lists the children of `/t` `times` times in one `multiRead`, in short turns. `filter` is 1 for
/// persistent and 2 for ephemeral children. Returns the response's error code.
fn list_repeatedly(world: &World, filter: u8, times: usize) -> i32 {
    let mut record = Vec::new();
    let mut query = Vec::new();
    let mut out = Vec::new();
    for _ in 0..times {
        multi::write_header(op::FILTERED_LIST, -1, &mut record);
        record.extend([read_record("/t"), vec![filter]].concat());
    }
    multi::write_end(&mut record);
    Query { session: 0, ids: world.ids.bytes(), opcode: op::MULTI_READ, record: &record }
        .write(&mut query);
    let mut budget = QueryBudget { visits: 100, resume: None };
    while world.tree.execute_query(&query, &mut budget, &mut out, Fallible::WAIT).unwrap()
        == Progress::Pending
    {
        budget.visits = 100;
    }
    i32::from_be_bytes(out[8..12].try_into().unwrap())
}

#[test]
fn a_multi_read_does_not_scan_without_limit() {
    let world = world_with_tree(0, 2000);
    let ephemeral_only = 2;
    assert_eq!(list_repeatedly(&world, ephemeral_only, 10), code::OK);
    assert_eq!(list_repeatedly(&world, ephemeral_only, 300), code::SYSTEM_ERROR);
}

#[test]
fn a_multi_read_does_not_repeat_a_large_znode_without_limit() {
    let world = world_with_tree(500_000, 0);
    for (times, expected) in [(16, code::OK), (20, code::SYSTEM_ERROR)] {
        let mut record = Vec::new();
        for _ in 0..times {
            multi::write_header(op::GET_DATA, -1, &mut record);
            record.extend(read_record("/t"));
        }
        multi::write_end(&mut record);
        assert_eq!(world.query(op::MULTI_READ, &record).0, expected);
    }
}

/// When a part fails, it discards the output that it wrote in earlier turns. The response then
/// shrinks during a turn, which the query must tolerate.
#[test]
fn a_part_of_a_multi_read_can_fail_in_a_later_turn() {
    let mut world = world_with_tree(0, 300);
    let persistent_only = 1;
    let hidden_child =
        create_record("/t/z", b"", &encode_acl(acl::perm::WRITE, "world", "anyone"), 0);
    assert_eq!(world.apply_request(op::CREATE, &hidden_child).0, code::OK);
    assert_eq!(list_repeatedly(&world, persistent_only, 1), code::OK);
}
