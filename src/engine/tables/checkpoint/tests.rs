mod delta;
mod harness;
mod history;
mod memory;

use std::ops::Bound;
use std::sync::atomic::Ordering;

use quorate_base::meter::Meter;

use harness::*;

use super::*;
use crate::history::ChangeKind;
use crate::table::ScanRange;

#[test]
fn checkpoint_is_isolated_from_later_changes() {
    check_isolation(0..2);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn checkpoint_is_isolated_from_later_changes_with_more_seeds() {
    check_isolation(2..12);
}

fn check_isolation(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut node = Node::new(seed);
        let key_space = *node.rng.pick(&[30, 2_000, 12_000]);
        node.disk_limit = *node.rng.pick(&[0, u64::MAX]);
        if seed % 2 == 1 {
            node.enable_spilling(4 << 10);
        }
        for round in 0..24 {
            // Tables grow and shrink, so that leaves split, merge and vanish.
            let remove_rate = if round % 8 < 5 { 0.1 } else { 0.9 };
            let count = *node.rng.pick(&[0, 20, 300, key_space]);
            node.mutate_randomly(count, key_space, remove_rate);
            if node.rng.chance(0.05) {
                node.state.tables[1] = Table::new();
                node.models[1].clear();
            }
            if node.rng.chance(0.3) {
                node.extents.iter().for_each(|extent| node.checkpoint.on_damaged_extent(*extent));
                assert!(node.repair().is_empty());
            }
            let models = node.models.clone();
            let history_digest = node.state.history.digest();
            let failure_rate = *node.rng.pick(&[0.0, 0.0, 0.003, 0.02, 0.1]);
            let evict_rate = *node.rng.pick(&[0.0, 0.3]);
            let is_saved = node.save_with(|node| {
                let cold = if node.rng.chance(evict_rate) {
                    node.find_cold()
                } else {
                    ColdLeaves::default()
                };
                node.mutate_randomly(5, key_space, remove_rate);
                node.saved_tables.evict(&mut node.state, &cold);
                !node.rng.chance(failure_rate)
            });
            if !is_saved {
                continue;
            }
            let mut state = node.saved_state();
            assert!(
                state.tables.iter().map(records).eq(models.iter().cloned()),
                "seed {seed} round {round}"
            );
            assert_eq!(state.history.digest(), history_digest);
            let summarized_records =
                models[0].iter().filter(|(_, value)| value.first() == Some(&0));
            let summaries = records(&state.tables[0].take_summaries().unwrap());
            assert_eq!(
                summaries,
                summarized_records.map(|(key, _)| (key.clone(), vec![0])).collect()
            );
            if node.rng.chance(0.3) {
                // Restart the node and continue with its leaves on disk.
                node.restart();
                node.models = models;
            } else if node.rng.chance(0.3) {
                let mut preloader = Preloader::new();
                while preloader.scan_index(&node.checkpoint) {}
                while let Some(group) = preloader.next_group() {
                    assert!(node.load_leaves(group).is_empty());
                }
                let table = &node.state.tables[0];
                assert_eq!(table.evicted_count(), table.spilled_count());
            }
        }
        assert!(node.state.tables.iter().map(records).eq(node.models), "seed {seed}");
    }
}

#[test]
fn eviction_skips_used_and_dirty_leaves_and_preserves_views() {
    let mut node = filled_node(1_000, 1_000);
    let view = node.state.tables[0].view();
    let old_model = node.models[0].clone();
    node.put(0, key(5), vec![2; 1_000]);
    node.evict(1);
    node.state.tables[0].prefetcher(&mut Vec::new()).add_key(&key(7));
    node.evict(1);
    let table = &node.state.tables[0];
    assert!(
        table.evicted_count() == 998 && !table.is_evicted(&key(5)) && !table.is_evicted(&key(7))
    );
    let later_view = table.view();
    let mut frozen = table.freeze();
    let new_model = node.models[0].clone();
    (0..1_000).for_each(|n| node.put(0, key(n), vec![3; 1_000]));
    node.save();
    assert!(records(&view) == old_model && records(&later_view) == new_model);
    assert!(
        std::iter::from_fn(|| frozen.next().map(|(key, value)| (key.to_vec(), value.to_vec())))
            .eq(new_model)
    );
}

#[test]
fn cleaner_moves_evicted_leaves_without_blocking() {
    let mut node = filled_node(4_000, 1_000);
    (0..4_000).filter(|n| n % 4 > 0).for_each(|n| _ = node.state.tables[0].raw_remove(&key(n)));
    for _ in 0..12 {
        assert!(node.save_with(|node| (node.evict(1), true).1));
    }
    assert!(
        node.checkpoint.size_bytes() < 2_000_000
            && node.disk.blocking_reads.load(Ordering::Relaxed) == 0
    );
    assert_eq!(records(&node.state.tables[0]).len(), 1_000);
}

#[test]
fn corrupt_leaf_is_repaired_from_peer_with_different_layout_and_newer_data() {
    let mut node = filled_node(2_000, 100);
    let mut peer = Node::new(2);
    (0..2_000).for_each(|n| peer.put(0, key(n * 7 % 2_000), vec![1; 100]));
    peer.save();
    [&mut node, &mut peer].into_iter().for_each(|node| node.evict(2));
    for number in [3, 20] {
        node.disk.extents.insert(number, corrupt_extent());
        node.checkpoint.on_damaged_extent(number);
    }
    node.attach();
    let suspects = node.repair();
    let mut loader = LeafLoader::default();
    assert!(suspects.len() >= 3);
    peer.put(0, suspects[0].first_key().to_vec(), vec![2; 100]);
    let responses: Vec<_> =
        suspects.iter().map(|suspect| peer.serve_repair(suspect).unwrap()).collect();
    assert!(!loader.repair(suspects[0].leaf_request(), &responses[1]));
    for (suspect, response) in suspects.iter().zip(responses) {
        assert!(loader.repair(suspect.leaf_request(), &response));
        loader.take_loaded().install(&mut node.state);
        assert!(node.saved_tables.mark_for_rewrite(&mut node.state, suspect));
    }
    node.save();
    assert_eq!(node.checkpoint.damaged_count(), 0);
    assert_eq!(records(&node.saved_state().tables[0]), node.models[0]);
    peer.save();
    assert_eq!(peer.serve_repair(&suspects[0]), None);
}

fn corrupt_extent() -> quorate_base::Block {
    quorate_base::Block::from_slice(&[0xdd; EXTENT_BYTES as usize])
}

fn key(n: u64) -> Vec<u8> {
    n.to_be_bytes().to_vec()
}

fn filled_node(records: u64, length: usize) -> Node {
    let mut node = Node::new(1);
    (0..records).for_each(|n| node.put(0, key(n), vec![1; length]));
    node.save();
    node
}

fn overwrite_randomly(node: &mut Node, count: usize, key_space: u64) {
    for _ in 0..count {
        let number = node.rng.below(key_space);
        node.put(0, key(number), vec![2; 1_000]);
    }
}

#[test]
fn write_and_space_amplification_are_bounded() {
    let mut node = filled_node(10_000, 1_000);
    let mut max_bytes = 0;
    for round in 0..200 {
        if round == 100 {
            // Start measuring once the cleaner has reached its steady state.
            node.written_bytes = 0;
        }
        overwrite_randomly(&mut node, 200, 10_000);
        node.save();
        max_bytes = max_bytes.max(node.checkpoint.size_bytes());
    }
    let changed_bytes = 100 * 200 * 1_000;
    assert!(
        node.written_bytes < changed_bytes / 2 * 3,
        "{} bytes were written",
        node.written_bytes
    );
    assert!(max_bytes < 20_000_000, "the checkpoint has taken {max_bytes} bytes");
}

#[test]
fn cleaner_frees_sparse_extents() {
    let mut node = filled_node(4_000, 1_000);
    (0..4_000).filter(|n| n % 4 > 0).for_each(|n| _ = node.state.tables[0].raw_remove(&key(n)));
    (0..12).for_each(|_| node.save());
    assert!(
        node.checkpoint.size_bytes() < 2_000_000,
        "{} bytes hold a state of a million",
        node.checkpoint.size_bytes()
    );
    assert_eq!(node.saved_state().tables[0].digest(), node.state.tables[0].digest());
}

/// Checks that a checkpoint stays close to its disk limit however many leaves have changed.
/// Otherwise a node could lack the space to receive a peer's checkpoint.
#[test]
fn checkpoint_stays_near_its_disk_limit() {
    for count in [50, 400, 1_000, 3_000, 10_000] {
        let mut node = filled_node(4_000, 1_000);
        node.disk_limit = node.checkpoint.size_bytes() / 7 * 9;
        for round in 0..8 {
            overwrite_randomly(&mut node, count, 4_000);
            node.save();
            let bytes = node.checkpoint.size_bytes();
            assert!(
                bytes < node.disk_limit / 9 * 10,
                "{count} writes, round {round}: {bytes} bytes"
            );
        }
    }
}

#[test]
fn the_cleaner_counts_the_leaves_of_an_abandoned_checkpoint() {
    let mut node = filled_node(4_000, 1_000);
    node.disk_limit = node.checkpoint.size_bytes() / 7 * 9;
    overwrite_randomly(&mut node, 4_000, 4_000);
    node.save_with(|_| false);
    node.save_with(|_| true);
    let bytes = node.checkpoint.size_bytes();
    assert!(bytes < node.disk_limit / 9 * 10, "{bytes} bytes");
}

#[test]
fn writes_during_a_checkpoint_do_not_defeat_the_cleaner() {
    let mut node = filled_node(4_000, 1_000);
    node.disk_limit = node.checkpoint.size_bytes() / 7 * 9;
    for round in 0..4 {
        let mut write_count = 4_000;
        node.save_with(|node| {
            overwrite_randomly(node, std::mem::take(&mut write_count), 4_000);
            true
        });
        let bytes = node.checkpoint.size_bytes();
        assert!(bytes < node.disk_limit / 9 * 10, "round {round}: {bytes} bytes");
    }
}

#[test]
fn prefetched_leaves_and_counts_need_no_blocking_reads() {
    let mut node = filled_node(5_000, 100);
    node.restart();
    let table = &node.state.tables[0];
    let mut prefetch = Vec::new();
    let evicted_before = table.evicted_count();
    [10, 4_000].into_iter().for_each(|n| table.prefetcher(&mut prefetch).add_key(&key(n)));
    let range = ScanRange { from: &key(1_000), end: Some(&key(1_300)), reverse: false };
    table.prefetcher(&mut prefetch).add_range(range, usize::MAX);
    table
        .prefetcher(&mut prefetch)
        .add_range(ScanRange { from: &key(2_000), end: None, reverse: false }, 50);
    node.load_leaves(prefetch);
    let table = &node.state.tables[0];
    assert_eq!(
        table.rank(&key(4_000), &Meter::unlimited()) - table.rank(&key(10), &Meter::unlimited()),
        3_990
    );
    assert_eq!(table.raw_ascend(Bound::Included(&key(1_000))).take(301).count(), 301);
    assert_eq!(table.raw_ascend(Bound::Included(&key(2_000))).take(50).count(), 50);
    assert!(table.cached_pages() == 0 && table.evicted_count() > evicted_before - 20);
    assert!(table.contains(&key(3_000), &Meter::unlimited()) && table.cached_pages() == 1);
}

#[test]
fn damaged_extent_is_detected_and_repaired_from_memory() {
    for index in 0.. {
        let mut node = filled_node(300, 100);
        node.state.history.raw_push(None, ChangeKind::Created, &[&[3; 9_000]]);
        node.save();
        let Some(&number) = node.extents.get(index) else { return assert!(index > 10) };
        node.disk.extents.insert(number, corrupt_extent());
        // The last extent holds only the copy of the index.
        for mode in [LeafMode::Load, LeafMode::Verify]
            .into_iter()
            .filter(|_| index + 1 < node.extents.len())
        {
            assert!(
                matches!(node.open(mode), Err(CorruptionError::Checksum { .. })),
                "extent {number}"
            );
        }
        node.checkpoint.on_damaged_extent(number);
        assert!(node.repair().is_empty() && node.checkpoint.damaged_count() == 1);
        node.save();
        assert_eq!(node.checkpoint.damaged_count(), 0);
        assert_eq!(records(&node.saved_state().tables[0]), node.models[0]);
    }
}

#[test]
fn replacing_uncollected_table_aborts_checkpoint() {
    let mut node = filled_node(300, 100);
    assert!(!node.save_with(|node| {
        node.state.tables[0] = Table::new();
        true
    }));
    node.save();
    assert!(node.saved_state().tables[0].is_empty());
}

/// Removes a leaf while the cleaner is moving leaves, and abandons the checkpoint after each
/// possible number of steps. If the cleaner mistook the removed leaf's neighbour for that leaf, it
/// would write the neighbour twice in one step, and the rollback would restore a wrong index entry.
#[test]
fn cleaner_does_not_mistake_neighbour_for_removed_leaf() {
    for steps in 0.. {
        let mut node = filled_node(400, 1_000);
        for n in (0..400).filter(|n| n % 4 != 2) {
            node.state.tables[0].raw_remove(&key(n));
            node.models[0].remove(&key(n));
        }
        node.save();
        let mut remaining_steps = 0..steps;
        let is_saved = node.save_with(|node| {
            node.state.tables[0].raw_remove(&key(50));
            node.models[0].remove(&key(50));
            remaining_steps.next().is_some()
        });
        node.save();
        assert_eq!(records(&node.saved_state().tables[0]), node.models[0], "after {steps} steps");
        if is_saved {
            break;
        }
    }
}
