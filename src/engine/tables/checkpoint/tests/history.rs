//! Tests of a history whose blocks are on disk only.

use std::sync::Arc;

use super::*;
use crate::access::{AlwaysOk, Cursor, REQUIRED};

fn evict_history(node: &mut Node) {
    node.state.history.attach(node.checkpoint.saved_blocks(Arc::new(node.disk.clone())));
    while node.state.history.evict() {}
}

fn push_entries(history: &mut History, count: u64) {
    for number in history.end()..history.end() + count {
        history.raw_push(
            number.checked_sub(7),
            ChangeKind::Updated,
            &[&number.to_be_bytes(), &[number as u8; 50_000]],
        );
    }
}

#[test]
fn an_evicted_history_equals_a_resident_one() {
    let mut node = Node::new(1);
    let mut model = History::default();
    for round in 0..4 {
        for history in [&mut node.state.history, &mut model] {
            push_entries(history, 25);
            history.truncate_front(10 * round);
        }
        evict_history(&mut node); // The new entries are not saved yet.
        while round % 2 == 0
            && node
                .state
                .history
                .spill(|| Some(Arc::new(std::sync::Mutex::new(Vec::new()))))
                .unwrap()
        {}
        assert_eq!(node.state.history.has_spilled(), round % 2 == 0);
        let old_view = node.state.history.view();
        // This makes the checkpoint move all blocks.
        node.extents.iter().for_each(|number| node.checkpoint.on_damaged_extent(*number));
        node.save();
        assert_eq!(node.checkpoint.damaged_count(), 0);
        evict_history(&mut node);
        assert!(node.state.history.resident_bytes() < 600_000);
        for history in [&node.state.history, &old_view, &node.saved_state().history] {
            assert!(
                history
                    .entries_from(0, REQUIRED)
                    .into_items()
                    .eq(model.entries_from(0, REQUIRED).into_items())
            );
            assert!(
                history
                    .freeze()
                    .map(|block| block.bytes.clone())
                    .eq(model.freeze().map(|block| block.bytes.clone()))
            );
            for number in model.first()..model.end() {
                assert_eq!(
                    history
                        .partition_point(REQUIRED, |body| body[..8] < number.to_be_bytes()[..])
                        .always_ok(),
                    number
                );
                assert_eq!(history.bytes_from(number), model.bytes_from(number));
                assert_eq!(
                    history.raw_walk_back(number, model.first(), &mut 0),
                    model.raw_walk_back(number, model.first(), &mut 0)
                );
            }
        }
    }
}

#[test]
fn a_peer_with_later_entries_supplies_a_block() {
    let mut node = Node::new(1);
    let mut peer = Node::new(2);
    push_entries(&mut node.state.history, 15);
    push_entries(&mut peer.state.history, 30);
    node.save();
    for _ in 0..2 {
        for block in node.checkpoint.manifest.blocks.iter().map(|block| block.as_leaf()) {
            assert!(block.leaf_request().is_intact(&peer.serve_repair(&block).unwrap()));
        }
        peer.save();
        evict_history(&mut peer);
    }
}
