//! Tests the set of deleted keys while its leaves are on disk.

use std::sync::Arc;

use quorate_api::level::METER_LEVEL;
use quorate_api::testing::MemoryDisk;

use super::*;

const KEY_COUNT: u64 = 900;

fn key(number: u64) -> Vec<u8> {
    format!("{number:04}{:300}", "").into_bytes()
}

fn run_at(kv: &mut Kv, level: u16, op: Op) {
    apply_all_turns(kv, at_level(level), command(WRITE, &op.encode()));
}

/// A third of the keys exist. The others were deleted, half of them at an older feature level.
fn kv_with_evicted_deletions() -> (Kv, Arc<MemoryDisk>) {
    let mut kv = Kv::new();
    (0..KEY_COUNT).for_each(|number| _ = apply(&mut kv, &put(key(number), "")));
    for (remainder, level) in [(1, METER_LEVEL - 1), (2, METER_LEVEL)] {
        for number in (remainder..KEY_COUNT).step_by(3) {
            run_at(&mut kv, level, Op::Delete(delete(key(number))));
        }
    }

    let disk = MemoryDisk::evict(&mut kv.store.tables[DELETED_KEYS.position()]);
    assert!(kv.store.tables[DELETED_KEYS].evicted_count() > 10);
    (kv, disk)
}

fn count_query(from: u64, end: u64) -> Vec<u8> {
    let flags = flag::COUNT | flag::COUNT_ONLY;
    Query::Range(Range { key: key(from), end: key(end), flags, ..Range::default() }).encode()
}

fn count(kv: &mut Kv, from: u64, end: u64) -> u64 {
    let meter = Meter::unlimited();
    let (from, end) = (key(from), key(end));
    let range = crate::realm::tombstones::scan_range((&from, &end));
    kv.store.count_keys(range, Fallible::retry(&meter)).unwrap().live
}

#[test]
fn new_deletions_take_no_derived_memory() {
    let derived_bytes = |level| {
        let mut kv = Kv::new();
        (0..KEY_COUNT).for_each(|number| _ = apply(&mut kv, &put(key(number), "")));
        run_at(&mut kv, level, Op::Delete(delete_all()));
        kv.derived_bytes()
    };
    assert!(derived_bytes(METER_LEVEL - 1) > KEY_COUNT * 600);
    assert_eq!(derived_bytes(METER_LEVEL), Kv::new().derived_bytes());
}

#[test]
fn both_kinds_of_deletions_are_counted_and_freed() {
    let (mut kv, _disk) = kv_with_evicted_deletions();
    assert_eq!(count(&mut kv, 300, 600), 100);

    for number in [301, 302] {
        run_at(&mut kv, METER_LEVEL, put(key(number), ""));
    }
    assert_eq!([count(&mut kv, 300, 600), count(&mut reload(&mut kv), 300, 600)], [102; 2]);

    let mut other_kv = reload(&mut kv);
    other_kv.drop_history(&Meter::unlimited());
    let revision = kv.revision();
    run_at(&mut kv, METER_LEVEL, Op::Compact { revision });
    while kv.is_freeing_history {
        apply_kind(&mut kv, COMPACT_STEP, &[]);
    }
    for kv in [kv, other_kv] {
        assert_eq!((kv.store.tables[KEYS].len(), kv.store.deleted_key_count()), (302, 0));
    }
}

#[test]
fn requests_prefetch_the_leaves_of_deleted_keys() {
    let meter = Meter::unlimited();
    let delete_range = Op::Delete(Delete { key: key(100), end: key(200), flags: 0 });
    for op in [Some(delete_range), Some(put(key(500), "")), None] {
        let (mut kv, disk) = kv_with_evicted_deletions();
        let payload = op.clone().map_or(count_query(200, 700), Op::encode);

        let mut leaves = PrefetchSet::new();
        match op {
            Some(_) => kv.request_leaves(&command(WRITE, &payload), &mut leaves, &meter),
            None => {
                kv.request_query_leaves(&quorate_api::Query::new(&payload, &meter), &mut leaves)
            }
        };
        disk.load_leaves(&mut kv.store.tables[DELETED_KEYS.position()], leaves);
        let evicted_count = kv.store.tables[DELETED_KEYS].evicted_count();

        match op {
            Some(op) => run_at(&mut kv, METER_LEVEL, op),
            None => kv.read(&payload, &mut Vec::new(), &meter).unwrap(),
        }
        let table = &kv.store.tables[DELETED_KEYS];
        assert_eq!((table.evicted_count(), table.cached_pages()), (evicted_count, 0));
    }
}
