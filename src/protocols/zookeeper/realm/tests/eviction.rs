//! Tests requests for large znodes whose leaves have been evicted to the disk.

use quorate_api::Realm;

use super::world::{World, create_record, digest, versioned_record};
use crate::realm::acl;
use crate::realm::jute::Write;
use crate::realm::ops::{kind, op};
use crate::realm::store::table::NODES;

fn paths() -> impl Iterator<Item = String> {
    (0..20).map(|n| format!("/t/{n}"))
}

/// Checks that `request` has the same result whether the znodes are on disk or in memory. The
/// `World` also asserts that no turn reads too much from its disk.
fn compare_with_resident<R: PartialEq>(request: impl Fn(&mut World) -> R) {
    let results = [true, false].map(|should_evict| {
        let mut world = World::new();
        world.create_all(&["/t", "/zookeeper/quota/t"], 0);
        for path in paths() {
            world.apply_request(
                op::CREATE,
                &create_record(&path, &vec![0; 1_000_000], acl::OPEN, 1),
            );
        }
        if should_evict {
            world.evict(NODES);
        }
        let result = request(&mut world);
        assert!(world.tree.tables()[NODES].cached_pages() < 10);
        (result, digest(&mut world.tree), world.events)
    });
    assert!(results[0] == results[1]);
}

#[test]
#[ignore = "extended: builds eight large states"]
fn a_turn_of_a_write_reads_few_large_znodes() {
    compare_with_resident(|world| {
        world.multi(&Vec::from_iter(paths().map(|path| (op::CHECK, versioned_record(&path, 0)))))
    });
    compare_with_resident(|world| {
        world.multi(&[(op::REMOVE_RECURSIVE, versioned_record("/t", -1))])
    });
    compare_with_resident(|world| world.apply_command(kind::CLOSE_SESSION, &[]));
    compare_with_resident(|world| world.create("/zookeeper/quota/t/zookeeper_stats", 0));
}

#[test]
fn restoring_watches_keeps_few_large_znodes() {
    let mut record = Vec::new();
    record.put_i64(10);
    for _ in 0..3 {
        record.put_i32(23);
        paths()
            .chain(["", "x", "/none"].map(String::from))
            .for_each(|path| record.put_bytes(path.as_bytes()));
    }
    compare_with_resident(|world| world.query(op::SET_WATCHES, &record));
}
