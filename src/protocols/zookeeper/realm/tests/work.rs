//! Tests the work of expensive requests, and the limits on it.

use quorate_api::level::{LIMITS_LEVEL, METER_LEVEL};
use quorate_api::{Meter, Progress, Realm};
use quorate_base::meter::REQUEST_LIMIT;
use quorate_base::work::TURN_BUDGET;

use super::super::jute::Write;
use super::super::ops::{code, kind, op};
use super::super::read::Query;
use super::super::{ReadProgress, acl};
use super::world::*;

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
fn a_multi_does_not_remove_a_large_subtree_if_a_later_part_may_fail() {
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
    first_error(&mut world, &[(op::REMOVE_RECURSIVE, versioned_record("/t", -1))]);
    assert!(world.turns == 1 && world.work > TURN_BUDGET / 10, "{}", world.work);
}

#[test]
fn a_multi_pays_for_a_large_parent_only_below_the_meter_level() {
    assert_eq!(
        first_error(&mut world_with_tree(1000, 0), &create_and_delete("/t/a", 5000)),
        code::NO_NODE
    );

    // Release 0.4 copies the parent once for each part, and once more for a rollback.
    let mut world = world_with_tree(1 << 20, 0);
    let parts = create_and_delete("/t/a", 50);
    let errors = multi_errors(&world.multi(&parts).1);
    assert_eq!(errors.iter().position(|err| *err == code::BAD_ARGUMENTS), Some(63));

    world.ctx.level = METER_LEVEL;
    world.multi(&parts);
    assert_eq!(world.stat("/t").unwrap().cversion, 100);
    assert!(world.footprint.bytes_changed < 2 << 20, "the parent is written once");
}

#[test]
fn a_phase_bounds_the_scans_of_a_command_whatever_the_length_of_a_turn() {
    let removal = versioned_record("/t", -1);
    let recount = create_and_delete("/zookeeper/quota/t/zookeeper_stats", 10);

    for slice in [0, TURN_BUDGET] {
        let mut world = world_with_tree(0, 100);
        world.create("/zookeeper/quota/t", 0).unwrap();
        world.ctx.level = METER_LEVEL;
        world.slice = slice;

        world.ctx.limits.phase_records_max = 350;
        let errors = multi_errors(&world.multi(&recount).1);
        assert_eq!(errors.iter().position(|err| *err == code::BAD_ARGUMENTS), Some(7));

        world.ctx.limits.phase_bytes_max = 1 << 20;
        let parts = [(op::REMOVE_RECURSIVE, removal.clone())];
        assert_eq!(first_error(&mut world, &parts), code::NOT_EMPTY, "the buffer is too large");

        for (records_max, expected) in [(99, code::NOT_EMPTY), (100, code::OK)] {
            world.ctx.limits.phase_records_max = records_max;
            assert_eq!(world.apply_request(op::REMOVE_RECURSIVE, &removal).0, expected);
        }
    }
}

/// An ACL of about 14 KB, whose last entry names the client.
fn long_acl() -> Vec<u8> {
    let mut acl = Vec::new();
    acl.put_i32(501);
    for number in 0..500 {
        acl.extend(&encode_acl(acl::perm::ALL, "digest", &format!("user{number}:h"))[4..]);
    }
    acl.extend(&encode_acl(acl::perm::ALL, "ip", "127.0.0.1")[4..]);
    acl
}

#[test]
fn a_request_checks_and_rewrites_a_long_acl_only_once() {
    const COUNT: usize = 200;
    let acl = long_acl();
    let mut world = World::new();
    world.ctx.level = METER_LEVEL;
    world.apply_request(op::CREATE, &create_record("/t", b"", &acl, 0));
    let create = |number| (op::CREATE, create_record(&format!("/t/{number}"), b"", &acl, 1));
    world.multi(&Vec::from_iter((0..COUNT).map(create)));

    world.set("/t", b"", -1).unwrap();
    let single_work = world.work;
    let set = (op::SET_DATA, set_data_record("/t", None, -1));
    let record = [world.ids.bytes(), &multi_record(&vec![set; 2 * COUNT])].concat();
    world.apply_command(op::MULTI as u8, &record);
    assert_eq!(world.stat("/t").unwrap().version, 1 + 2 * COUNT as i32);
    assert!(world.work < single_work * COUNT / 5, "{} and {single_work}", world.work);

    let meter = Meter::unlimited();
    let listing = [read_record("/t"), vec![2]].concat();
    assert_eq!(world.metered_query(op::FILTERED_LIST, &listing, &meter).0, code::OK);
    assert!(meter.work() < single_work * COUNT / 10, "{} and {single_work}", meter.work());

    world.apply_command(kind::CLOSE_SESSION, &[]);
    assert!(world.footprint.bytes_changed < 4 * acl.len() as u64, "{:?}", world.footprint);
}

#[test]
fn a_multi_does_not_count_the_usage_of_a_quota_without_limit() {
    let mut world = world_with_tree(0, 2000);
    world.create("/zookeeper/quota/t", 0).unwrap();
    let parts = create_and_delete("/zookeeper/quota/t/zookeeper_stats", 200);
    assert_eq!(first_error(&mut world, &parts[..2]), code::NO_NODE);
    assert_eq!(first_error(&mut world, &parts), code::BAD_ARGUMENTS);
}

#[test]
fn the_end_of_a_session_parses_long_quotas_only_below_the_meter_level() {
    const STATS: &str = "/zookeeper/quota/t/zookeeper_stats";
    let text = [&b"count=7,bytes=9"[..], &vec![b','; 500_000]].concat();

    for (level, expected) in [(LIMITS_LEVEL, "count=6,bytes=9"), (METER_LEVEL, "count=-2,bytes=-1")]
    {
        let mut world = World::new();
        world.ctx.level = level;
        world.create_all(&["/t", "/zookeeper/quota/t", "/zookeeper/quota/t/zookeeper_limits"], 0);
        world.create(STATS, 0).unwrap();
        world.apply_request(op::CREATE, &create_record("/t/e", b"", acl::OPEN, 1));
        world.set(STATS, &text, -1).unwrap();

        world.apply_command(kind::CLOSE_SESSION, &[]);
        assert_eq!(world.work < text.len(), level == METER_LEVEL, "{}", world.work);

        world.session = world.open_session();
        assert_eq!(world.data(STATS), expected);
    }
}

/// A `multiRead` that lists the children of `/t` `times` times. `filter` is 1 for persistent and 2
/// for ephemeral children.
fn repeated_listing(filter: u8, times: usize) -> Vec<u8> {
    multi_record(&vec![(op::FILTERED_LIST, [read_record("/t"), vec![filter]].concat()); times])
}

#[test]
#[ignore = "extended: uses up the limit of a request"]
fn a_read_on_a_view_fails_at_the_limit_of_a_request() {
    let world = world_with_tree(0, 2000);
    let ephemeral_only = 2;
    for (times, expected) in [(300, code::OK), (40_000, code::SYSTEM_ERROR)] {
        let record = &repeated_listing(ephemeral_only, times);
        let mut query = Vec::new();
        Query { session: 0, ids: world.ids.bytes(), opcode: op::MULTI_READ, record }
            .write(&mut query);

        let view = world.tree.view_for_query(&query, TURN_BUDGET).unwrap();
        let meter = Meter::unlimited();
        let mut progress = ReadProgress::default();
        let mut out = Vec::new();
        while view.read_step(&query, &mut progress, &mut out, &meter) == Progress::Pending {}

        assert_eq!(out[8..12], expected.to_be_bytes());
        assert!(meter.work() < REQUEST_LIMIT + 2 * TURN_BUDGET);
    }
}

#[test]
fn only_the_size_of_a_response_limits_the_data_of_a_multi_read() {
    let world = world_with_tree(500_000, 0);
    for (times, expected) in [(60, code::OK), (70, code::SYSTEM_ERROR)] {
        let record = multi_record(&vec![(op::GET_DATA, read_record("/t")); times]);
        assert_eq!(world.query(op::MULTI_READ, &record).0, expected);
    }
}

#[test]
fn indexed_paths_and_acls_count_as_unevictable() {
    let mut world = World::new();
    let name = "n".repeat(1000);
    world.create(&format!("/{name}"), 0).unwrap();
    assert_eq!(world.tree.derived_bytes(), world.tree.sessions.derived_bytes());

    let long_acl = encode_acl(acl::perm::READ, "digest", &format!("{name}:hash"));
    let record = create_record(&format!("/{name}/e"), b"", &long_acl, 1);
    assert_eq!(world.apply_request(op::CREATE, &record).0, code::OK);
    assert!(world.tree.derived_bytes() > 3000);

    world.apply_command(kind::CLOSE_SESSION, &[]);
    assert_eq!(world.tree.derived_bytes(), 0);
}

#[test]
fn counting_descendants_visits_none_of_them() {
    let world = world_with_tree(0, 500);
    let meter = Meter::unlimited();
    let reply = world.metered_query(op::GET_ALL_CHILDREN_NUMBER, &read_record("/t"), &meter);
    assert_eq!((reply, meter.footprint().records_read), ((0, 500i32.to_be_bytes().into()), 1));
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
    world.slice = TURN_BUDGET / 50;
    assert_eq!(world.query(op::MULTI_READ, &repeated_listing(persistent_only, 1)).0, code::OK);
}
