mod difference;
mod rig;

use std::ops::Bound;
use std::sync::atomic::Ordering;

use rig::*;

use super::*;
use crate::table::Span;
use crate::trail::Turn;

#[test]
fn a_checkpoint_holds_the_state_of_its_beginning_whatever_happens_later() {
    for seed in 0..12 {
        let mut node = Node::new(seed);
        let space = *node.rng.pick(&[30, 2_000, 12_000]);
        node.room = *node.rng.pick(&[0, u64::MAX]);
        for round in 0..24 {
            // Tables grow and shrink, so that leaves split, merge and vanish.
            let removes = if round % 8 < 5 { 0.1 } else { 0.9 };
            let count = *node.rng.pick(&[0, 20, 300, space]);
            node.change(count, space, removes);
            if node.rng.chance(0.05) {
                (node.state.tables[1], node.models[1]) = Default::default();
            }
            if node.rng.chance(0.3) {
                node.root.1.iter().for_each(|strip| node.ledger.on_damaged(*strip));
                assert!(node.mend().is_empty());
            }
            let (models, trail) = (node.models.clone(), node.state.trail.digest());
            let fails = *node.rng.pick(&[0.0, 0.0, 0.003, 0.02, 0.1]);
            let evicts = *node.rng.pick(&[0.0, 0.3]);
            let is_saved = node.save(|node| {
                node.change(5, space, removes);
                let laps = node.rng.chance(evicts).into();
                node.evict(laps);
                !node.rng.chance(fails)
            });
            if !is_saved {
                continue;
            }
            let (mut state, _) = node.open(Leaves::Load).unwrap();
            assert!(state.tables.iter().map(records).eq(models.iter().cloned()), "seed {seed} round {round}");
            assert_eq!(state.trail.digest(), trail);
            let noted = models[0].iter().filter(|(_, value)| value.first() == Some(&0));
            assert_eq!(
                records(&state.tables[0].take_notes().unwrap()),
                noted.map(|(key, _)| (key.clone(), vec![0])).collect()
            );
            if node.rng.chance(0.3) {
                // The node starts again, and continues while its leaves are on disk.
                node.restart();
                node.models = models;
            } else if node.rng.chance(0.3) {
                let mut fill = Fill::new();
                while fill.sort(&node.ledger) {}
                while let Some(group) = fill.next_group() {
                    assert!(node.bring(group).is_empty());
                }
                assert_eq!(node.state.tables[0].away(), 0);
            }
        }
        assert!(node.state.tables.iter().map(records).eq(node.models), "seed {seed}");
    }
}

#[test]
fn eviction_spares_used_and_changed_leaves_and_leaves_views_as_they_were() {
    let mut node = filled(1_000, 1_000);
    let (view, then) = (node.state.tables[0].view(), node.models[0].clone());
    node.put(0, key(5), vec![2; 1_000]);
    node.evict(1);
    node.state.tables[0].prefetch(&mut Vec::new()).key(&key(7));
    node.evict(1);
    let table = &node.state.tables[0];
    assert!(table.away() == 998 && !table.is_away(&key(5)) && !table.is_away(&key(7)));
    let (later, mut frozen) = (table.view(), table.freeze());
    let now = node.models[0].clone();
    (0..1_000).for_each(|n| node.put(0, key(n), vec![3; 1_000]));
    assert!(node.save(|_| true) && records(&view) == then && records(&later) == now);
    assert!(std::iter::from_fn(|| frozen.next().map(|(key, value)| (key.to_vec(), value.to_vec()))).eq(now));
}

#[test]
fn the_cleaner_moves_leaves_that_are_away_without_blocking() {
    let mut node = filled(4_000, 1_000);
    (0..4_000).filter(|n| n % 4 > 0).for_each(|n| _ = node.state.tables[0].remove(&key(n)));
    for _ in 0..12 {
        assert!(node.save(|node| (node.evict(1), true).1));
    }
    assert!(node.ledger.bytes() < 2_000_000 && node.disk.1.load(Ordering::Relaxed) == 0);
    assert_eq!(records(&node.state.tables[0]).len(), 1_000);
}

#[test]
fn a_rotten_leaf_comes_from_a_peer_with_other_borders_even_after_the_peer_has_changed_it() {
    let (mut node, mut peer) = (filled(2_000, 100), Node::new(2));
    (0..2_000).for_each(|n| peer.put(0, key(n * 7 % 2_000), vec![1; 100]));
    assert!(peer.save(|_| true));
    [&mut node, &mut peer].into_iter().for_each(|node| node.evict(2));
    for number in [3, 20] {
        node.disk.0.insert(number, rotten());
        node.ledger.on_damaged(number);
    }
    node.shelve();
    let (suspects, mut bringer) = (node.mend(), Bringer::default());
    assert!(suspects.len() >= 3);
    peer.put(0, suspects[0].first_key().to_vec(), vec![2; 100]);
    let answers: Vec<_> = suspects
        .iter()
        .map(|one| peer.ledger.lend(&mut peer.state, &mut bringer, &one.request()).unwrap())
        .collect();
    assert!(!bringer.mend(&mut node.state, &suspects[0], &answers[1]));
    for (suspect, answer) in suspects.iter().zip(answers) {
        assert!(
            bringer.mend(&mut node.state, suspect, &answer) && node.ledger.rewrite(&mut node.state, suspect)
        );
    }
    assert!(node.save(|_| true) && node.ledger.damaged() == 0);
    assert_eq!(records(&node.open(Leaves::Load).unwrap().0.tables[0]), node.models[0]);
    assert!(peer.save(|_| true));
    assert_eq!(peer.ledger.lend(&mut peer.state, &mut bringer, &suspects[0].request()), None);
}

fn rotten() -> quorate_base::Block {
    quorate_base::Block::copy_of(&[0xdd; STRIP as usize])
}

fn key(n: u64) -> Vec<u8> {
    n.to_be_bytes().to_vec()
}

fn filled(records: u64, length: usize) -> Node {
    let mut node = Node::new(1);
    (0..records).for_each(|n| node.put(0, key(n), vec![1; length]));
    assert!(node.save(|_| true));
    node
}

#[test]
fn writes_follow_the_changes_and_space_follows_the_state() {
    let mut node = filled(10_000, 1_000);
    let mut most = 0;
    for round in 0..200 {
        if round == 100 {
            node.written = 0; // The cleaner has reached its steady state.
        }
        for _ in 0..200 {
            let n = node.rng.below(10_000);
            node.put(0, key(n), vec![2; 1_000]);
        }
        assert!(node.save(|_| true));
        most = most.max(node.ledger.bytes());
    }
    let changed = 100 * 200 * 1_000;
    assert!(node.written < changed / 2 * 3, "{} bytes were written for {changed}", node.written);
    assert!(most < 20_000_000, "the checkpoint has taken {most} bytes");
}

#[test]
fn the_cleaner_frees_strips_that_hold_little() {
    let mut node = filled(4_000, 1_000);
    (0..4_000).filter(|n| n % 4 > 0).for_each(|n| _ = node.state.tables[0].remove(&key(n)));
    (0..12).for_each(|_| assert!(node.save(|_| true)));
    assert!(node.ledger.bytes() < 2_000_000, "{} bytes hold a state of a million", node.ledger.bytes());
    assert_eq!(node.open(Leaves::Load).unwrap().0.tables[0].digest(), node.state.tables[0].digest());
}

/// Regression: a checkpoint that changed half of the leaves took twice the size of the state, so no peer's image fitted beside it.
#[test]
fn a_checkpoint_stays_near_its_room_however_much_has_changed() {
    for count in [50, 400, 1_000, 3_000, 10_000] {
        let mut node = filled(4_000, 1_000);
        node.room = node.ledger.bytes() / 7 * 9;
        for round in 0..8 {
            for _ in 0..count {
                let n = node.rng.below(4_000);
                node.put(0, key(n), vec![2; 1_000]);
            }
            assert!(node.save(|_| true));
            let bytes = node.ledger.bytes();
            assert!(
                bytes < node.room / 9 * 10,
                "{count} writes, round {round}: {bytes} bytes, room for {}",
                node.room
            );
        }
    }
}

#[test]
fn wanted_leaves_need_no_blocking_read_and_counts_need_no_leaves() {
    let mut node = filled(5_000, 100);
    node.restart();
    let (table, mut wants) = (&node.state.tables[0], Vec::new());
    let all = table.away();
    [10, 4_000].into_iter().for_each(|n| table.prefetch(&mut wants).key(&key(n)));
    table
        .prefetch(&mut wants)
        .range(Span { from: &key(1_000), end: Some(&key(1_300)), back: false }, usize::MAX);
    table.prefetch(&mut wants).range(Span { from: &key(2_000), end: None, back: false }, 50);
    node.bring(wants);
    let table = &node.state.tables[0];
    assert_eq!(table.rank(&key(4_000)) - table.rank(&key(10)), 3_990);
    assert_eq!(table.ascend(Bound::Included(&key(1_000))).take(301).count(), 301);
    assert_eq!(table.ascend(Bound::Included(&key(2_000))).take(50).count(), 50);
    assert!(table.loans() == 0 && table.away() > all - 20);
    assert!(table.contains(&key(3_000)) && table.loans() == 1);
}

#[test]
fn damage_in_any_strip_is_noticed_and_repaired_from_memory() {
    for nth in 0.. {
        let mut node = filled(300, 100);
        node.state.trail.push(None, Turn::Came, &[&[3; 9_000]]);
        assert!(node.save(|_| true));
        let Some(&number) = node.root.1.get(nth) else { return assert!(nth > 10) };
        node.disk.0.insert(number, rotten());
        assert!(matches!(node.open(Leaves::Load), Err(Damaged::Check { .. })), "strip {number}");
        assert!(matches!(node.open(Leaves::Check), Err(Damaged::Check { .. })), "strip {number}");
        node.ledger.on_damaged(number);
        assert!(
            node.mend().is_empty()
                && node.ledger.damaged() == 1
                && node.save(|_| true)
                && node.ledger.damaged() == 0
        );
        assert_eq!(records(&node.open(Leaves::Load).unwrap().0.tables[0]), node.models[0]);
    }
}

#[test]
fn a_table_that_is_replaced_before_it_is_collected_ends_the_checkpoint() {
    let mut node = filled(300, 100);
    assert!(!node.save(|node| {
        node.state.tables[0] = Table::new();
        true
    }));
    assert!(node.save(|_| true) && node.open(Leaves::Load).unwrap().0.tables[0].is_empty());
}

/// Regression: the neighbour was written twice in one slice, so an abandoned checkpoint restored the wrong entry for it.
#[test]
fn the_cleaner_does_not_take_a_neighbour_for_a_leaf_that_was_removed_meanwhile() {
    for slices in 0.. {
        let mut node = filled(400, 1_000);
        for n in (0..400).filter(|n| n % 4 != 2) {
            node.state.tables[0].remove(&key(n));
            node.models[0].remove(&key(n));
        }
        assert!(node.save(|_| true));
        let mut left = 0..slices;
        let is_saved = node.save(|node| {
            node.state.tables[0].remove(&key(50));
            node.models[0].remove(&key(50));
            left.next().is_some()
        });
        assert!(node.save(|_| true));
        assert_eq!(
            records(&node.open(Leaves::Load).unwrap().0.tables[0]),
            node.models[0],
            "after {slices} slices"
        );
        if is_saved {
            break;
        }
    }
}
