//! Tests that a change of metadata touches no large data.

use quorate_api::Realm;
use quorate_api::level::METER_LEVEL;
use quorate_tables::large_values::INLINE_VALUE_MAX;

use super::world::{World, create_record, digest, multi_errors, set_acl_record, versioned_record};
use crate::realm::acl;
use crate::realm::ops::{code, kind, op};
use crate::realm::store::table::{NODES, VALUES};

const PARENT_COUNT: usize = 30;
const DATA_BYTES: usize = 100_000;

fn parents() -> impl Iterator<Item = String> {
    (0..PARENT_COUNT).map(|number| format!("/p{number}"))
}

/// Creates the parents at `level`, and then raises the level to `METER_LEVEL`.
fn world_with_large_parents(level: u16) -> World {
    let mut world = World::new();
    world.ctx.level = level;
    for path in parents() {
        world.apply_request(op::CREATE, &create_record(&path, &[b'd'; DATA_BYTES], acl::OPEN, 0));
    }
    world.ctx.level = METER_LEVEL;
    world
}

#[test]
fn children_come_and_go_without_the_data_of_their_parents() {
    let mut world = world_with_large_parents(METER_LEVEL);
    world.evict(VALUES);

    for parent in parents() {
        world.create(&format!("{parent}/e"), 1).unwrap();
        assert!(world.footprint.bytes() < 1000, "{:?}", world.footprint);
    }
    world.apply_request(op::SET_ACL, &set_acl_record("/p0", acl::READ_ONLY, -1));
    world.apply_command(kind::CLOSE_SESSION, &[]);
    assert!(world.footprint.bytes() < 1000 * PARENT_COUNT as u64, "{:?}", world.footprint);

    let values = &world.tree.tables()[VALUES];
    assert_eq!((values.evicted_count(), values.cached_pages()), (PARENT_COUNT as u64, 0));
    assert_eq!(world.stat("/p0").unwrap().data_length, DATA_BYTES as i32);
    assert_eq!(world.data("/p0"), "d".repeat(DATA_BYTES));
}

#[test]
fn a_multi_deletes_large_znodes_without_reading_them() {
    let mut world = world_with_large_parents(METER_LEVEL);
    world.evict(VALUES);
    let old_digest = digest(&mut world.tree)[VALUES.position()];
    let mut parts = Vec::from_iter(parents().map(|path| (op::DELETE, versioned_record(&path, -1))));

    parts.push((op::CHECK, versioned_record("/none", -1)));
    assert_eq!(multi_errors(&world.multi(&parts).1).pop(), Some(code::NO_NODE));
    assert_eq!(world.footprint.records_changed, 0, "a failed multi changes no table");
    assert_eq!(digest(&mut world.tree)[VALUES.position()], old_digest);

    parts.pop();
    world.multi(&parts);
    assert!(world.footprint.bytes() < DATA_BYTES as u64, "{:?}", world.footprint);
    assert!(world.tree.tables()[VALUES].is_empty());
}

#[test]
fn an_old_record_moves_its_data_at_its_first_change() {
    let mut world = world_with_large_parents(METER_LEVEL - 1);
    assert!(world.tree.tables()[VALUES].is_empty(), "older releases do not know this table");

    for parent in parents() {
        world.create(&format!("{parent}/e"), 1).unwrap();
    }
    assert!(world.tree.tables()[NODES].size_bytes() < DATA_BYTES as u64);

    world.apply_command(kind::CLOSE_SESSION, &[]);
    assert!(world.footprint.bytes() < DATA_BYTES as u64, "{:?}", world.footprint);
    assert_eq!(world.data("/p0"), "d".repeat(DATA_BYTES));
}

/// The engine can write changed leaves to the disk only between two turns.
#[test]
fn the_end_of_a_session_rewrites_few_old_records_in_a_turn() {
    for level in [METER_LEVEL - 1, METER_LEVEL] {
        let mut world = world_with_large_parents(METER_LEVEL - 1);
        world.ctx.level = METER_LEVEL - 1;
        for parent in parents() {
            world.create(&format!("{parent}/e"), 1).unwrap();
        }

        world.ctx.level = level;
        world.slice = DATA_BYTES;
        world.apply_command(kind::CLOSE_SESSION, &[]);
        assert!(world.turns >= PARENT_COUNT / 2, "{} turns", world.turns);
    }
}

#[test]
fn data_moves_between_the_tables_with_its_size() {
    let mut world = World::new();
    world.ctx.level = METER_LEVEL;
    world.create("/n", 0).unwrap();

    for (len, value_count) in [(INLINE_VALUE_MAX + 1, 1), (9000, 1), (INLINE_VALUE_MAX, 0)] {
        let stat = world.set("/n", &vec![b'd'; len], -1).unwrap();
        assert_eq!((stat.data_length as usize, world.data("/n").len()), (len, len));
        assert_eq!(world.tree.tables()[VALUES].len(), value_count);
    }
}
