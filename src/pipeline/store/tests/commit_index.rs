//! Tests the commit index that a node knows at startup.

use super::*;

/// Regression: a killed member forgot all commits since the last election, and showed clients an empty state.
#[test]
fn the_commit_index_survives_a_restart() {
    let params = Params::tiny();
    let mut harness = Harness::new(new_disk(3, &params), &params);
    (0..3).for_each(|_| drop(harness.append(1, 100)));
    harness.tx.send(StoreIn::Committed(Index(2)));
    harness.settle();
    let mut harness = Harness::new(harness.disk, &params);
    assert_eq!(harness.hard_state.commit, Index(2), "a frame of its own tells of it, though no batch came after");
    // The commit index never exceeds the log on disk.
    harness.tx.send(StoreIn::Committed(Index(9)));
    harness.append(1, 100);
    harness.settle();
    let harness = Harness::new(harness.disk, &params);
    assert_eq!(harness.hard_state.commit, Index(4));
}
