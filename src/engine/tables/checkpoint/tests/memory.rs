//! Tests of spilled leaves, of large values, and of the memory that long keys take.

use quorate_base::meter::Meter;

use super::*;
use crate::access::{AlwaysOk, Required};
use crate::{LargeValue, Paged, StoredValue, TableKey};

const HELD_BYTES_MIN: u64 = 64 << 10;
const VALUES: Paged = Paged::at(0);

fn spilling_node(records: u64, length: usize) -> Node {
    let mut node = filled_node(records, length);
    node.evict(2);
    node.enable_spilling(HELD_BYTES_MIN);
    node
}

/// Without a pause, changes the leaf of each record, but not the record itself.
fn touch_all(node: &mut Node, records: u64) {
    (0..records).for_each(|n| node.put(0, [key(n), vec![0]].concat(), Vec::new()));
}

#[test]
fn a_command_that_never_yields_keeps_its_memory_bounded() {
    let mut node = spilling_node(400, 40_000);
    for n in 0..400 {
        node.put(0, [key(n), vec![0]].concat(), Vec::new());

        let table = &node.state.tables[0];
        assert!(table.resident_bytes() < 4 * HELD_BYTES_MIN as usize);
        assert!(table.cached_pages() * 40_000 < 9 << 20);
    }
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
}

#[test]
fn a_checkpoint_takes_spilled_leaves_and_frees_their_file() {
    let mut node = spilling_node(100, 10_000);
    touch_all(&mut node, 100);
    assert!(node.state.tables[0].spilled_count() > 80);
    let view = node.state.tables[0].view();
    let model = node.models[0].clone();

    // The checkpoint must save the spilled versions, although writes replace half of them.
    let mut numbers = (0..100).step_by(2);
    assert!(node.save_with(|node| {
        for n in numbers.by_ref() {
            node.put(0, [key(n), vec![0]].concat(), vec![3]);
            node.put(0, key(n), vec![2; 10_000]);
        }
        true
    }));
    assert_eq!(records(&node.saved_state().tables[0]), model);
    assert_eq!(records(&view), model);
    drop(view);

    node.evict(1);
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
    node.save();
    node.evict(1);
    assert_eq!(node.state.tables[0].spilled_count(), 0);
    assert_eq!(node.spill_file.used_bytes(), 0);
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
}

#[test]
fn a_spilled_leaf_keeps_no_long_key_in_memory() {
    let long_key = |n: u64| [vec![b'k'; 100 * n as usize % 3000], key(n), vec![0; 300]].concat();
    let mut node = spilling_node(1, 10);
    (0..600).for_each(|n| node.put(0, long_key(n), vec![1; n as usize % 3 * 1000]));
    assert!(node.state.tables[0].spilled_count() > 200);
    assert!(node.state.tables[0].spilled_key_bytes() < 256);

    // Writes and the checkpoint must agree on the leaves that are not collected yet.
    let model = node.models[0].clone();
    let mut numbers = (0..600).map(|n| n * 7 % 600);
    assert!(node.save_with(|node| {
        numbers.by_ref().take(50).for_each(|n| node.put(0, long_key(n), vec![2; 500]));
        true
    }));
    assert_eq!(records(&node.saved_state().tables[0]), model);

    node.save();
    node.evict(1);
    assert_eq!(node.state.tables[0].spilled_count(), 0);
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
}

#[test]
fn a_checkpoint_frees_the_file_while_it_is_written() {
    let mut node = spilling_node(200, 10_000);
    touch_all(&mut node, 200);
    let spilled_bytes = node.spill_file.used_bytes();

    node.save();
    assert!(node.spill_file.used_bytes() < spilled_bytes / 4);
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
}

#[test]
fn a_rollback_discards_spilled_changes() {
    let mut node = spilling_node(100, 10_000);
    let view = node.state.tables[0].view();
    let model = node.models[0].clone();
    touch_all(&mut node, 100);
    assert!(node.state.tables[0].resident_bytes() < 4 * HELD_BYTES_MIN as usize);

    node.state.tables[0].roll_back(&view);
    node.state.tables[0].clear_read_cache();
    assert_eq!(node.state.tables[0].spilled_count(), 0);
    assert_eq!(node.spill_file.used_bytes(), 0);
    assert_eq!(records(&node.state.tables[0]), model);
}

#[test]
fn a_full_disk_is_reported_and_loses_nothing() {
    let mut node = spilling_node(100, 10_000);
    let spiller = node.spiller.clone().unwrap();
    node.spill_file.is_full.store(true, Ordering::Relaxed);
    touch_all(&mut node, 100);
    assert!(spiller.take_failure());
    assert_eq!(node.state.tables[0].spilled_count(), 0);

    node.spill_file.is_full.store(false, Ordering::Relaxed);
    node.state.tables[0].limit_memory();
    assert!(!spiller.take_failure() && node.state.tables[0].spilled_count() > 0);
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
}

#[test]
fn a_value_that_grows_counts_as_changed_bytes() {
    let mut node = filled_node(1, 10);
    node.put(0, key(0), vec![1; 100_000]);
    assert!(node.state.tables[0].dirty_stats().bytes >= 100_000);
}

#[test]
fn the_changed_bytes_follow_the_pages_in_any_order_of_inserts() {
    for step in [1, 7919] {
        let mut node = filled_node(1, 10);
        (0..20_000).for_each(|n| node.put(0, key(n * step % 20_000), vec![1; 40]));

        let table = &mut node.state.tables[0];
        let stats = table.dirty_stats();
        assert_eq!(stats.bytes, table.resident_bytes() as u64, "step {step}");

        let view = table.view();
        (0..10_000).for_each(|n| _ = table.raw_remove(&key(n)));
        table.roll_back(&view);
        assert_eq!(table.dirty_stats(), stats);
    }
}

#[test]
fn long_keys_with_a_common_prefix_share_the_pages_of_the_index() {
    let mut node = Node::new(1);
    for n in 0..300 {
        node.put(0, [vec![n as u8 % 3; 16_000], key(n * 7 % 300)].concat(), Vec::new());
    }

    for _ in 0..2 {
        node.save();
        assert_eq!(node.checkpoint.index.len(), 300);
        assert!(node.checkpoint.index.resident_bytes() < 300 * 16_000 / 8);
        node.restart();
    }
    assert_eq!(records(&node.state.tables[0]), node.models[0]);
}

fn store(node: &mut Node, n: u64, value: &[u8], old: Option<LargeValue>) -> Option<LargeValue> {
    let key = key(n);
    let table = &mut node.state.tables[VALUES];
    table.store_value(TableKey::new(&key).unwrap(), value, old, true, &Meter::unlimited()).large()
}

#[test]
fn large_values_are_replaced_and_removed_without_a_read() {
    let meter = Meter::unlimited();
    let mut node = Node::new(1);
    let values = Vec::from_iter((0..60).map(|n| store(&mut node, n, &[1; 5_000], None)));
    node.save();
    node.evict(2);
    node.enable_spilling(8 << 10);

    // The second round meets spilled and resident values.
    let replace = |(n, old)| store(&mut node, n, &[2; 6_000], old);
    let values = Vec::from_iter((0..).zip(values).map(replace));
    for (n, old) in (0..30).zip(&values) {
        node.state.tables[VALUES].free_value(&key(n), *old, &meter);
    }
    assert_eq!(store(&mut node, 30, b"small", values[30]), None);
    assert_eq!(node.disk.blocking_reads.load(Ordering::Relaxed), 0);

    let mut expected = Table::new();
    (31..60u64).for_each(|n| _ = expected.raw_put(&n.to_be_bytes(), &[2; 6_000]));
    node.save();
    for table in [&node.state.tables[0], &node.saved_state().tables[0]] {
        assert_eq!(table.digest(), expected.digest());
        assert_eq!(table.size_bytes(), expected.size_bytes());
        assert_eq!(records(table), records(&expected));
    }
}

#[test]
fn only_an_equal_large_value_is_read_for_a_comparison() {
    let meter = Meter::unlimited();
    let mut node = Node::new(1);
    let bytes = store(&mut node, 0, &[1; 5_000], None).unwrap().to_bytes();
    let value = StoredValue::decode(&bytes, true).unwrap();
    node.save();
    node.evict(2);

    let table = &node.state.tables[VALUES];
    let equals = |other: &[u8]| table.value_equals(&key(0), value, other, Required(&meter));
    assert!(!equals(&[2; 5_000]).always_ok());
    assert_eq!(node.disk.blocking_reads.load(Ordering::Relaxed), 0);
    assert!(equals(&[1; 5_000]).always_ok());
}

#[test]
fn an_optional_table_can_enter_and_leave_the_checkpoints() {
    let mut node = Node::new(1);
    node.put(0, key(0), vec![1]);
    for round in 0..4 {
        node.state.omits_second_table = round % 2 == 0;
        node.state.tables[1] = Table::new();
        node.models[1].clear();
        if !node.state.omits_second_table {
            node.put(1, key(round), vec![1]);
        }

        node.save();
        assert!(node.saved_state().tables.iter().map(records).eq(node.models.clone()));
    }
}
