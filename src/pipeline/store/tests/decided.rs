//! Tests the commit index that a node knows at startup.

use super::*;

/// Regression: a killed member forgot all commits since the last election, and showed clients an empty state.
#[test]
fn the_commit_index_survives_a_restart() {
    let params = Params::tiny();
    let mut rig = Rig::new(new_disk(3, &params), &params);
    (0..3).for_each(|_| drop(rig.append(1, 100)));
    rig.to.send(StoreIn::Decided(Index(2)));
    rig.settle();
    let mut rig = Rig::new(rig.disk, &params);
    assert_eq!(rig.marks.commit, Index(2), "a frame of its own tells of it, though no batch came after");
    // The commit index never exceeds the log on disk.
    rig.to.send(StoreIn::Decided(Index(9)));
    rig.append(1, 100);
    rig.settle();
    let rig = Rig::new(rig.disk, &params);
    assert_eq!(rig.marks.commit, Index(4));
}
