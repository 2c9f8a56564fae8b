//! Tests what a node knows to be decided when it starts.

use super::*;

/// A member that was killed once did not know what had been decided since the last election, and showed clients an empty state.
#[test]
fn the_commit_index_survives_a_restart() {
    let params = Params::tiny();
    let mut rig = Rig::new(new_disk(3, &params), &params);
    (0..3).for_each(|_| drop(rig.append(1, 100)));
    rig.to.send(StoreIn::Decided(Index(2)));
    rig.settle();
    let mut rig = Rig::new(rig.disk, &params);
    assert_eq!(rig.marks.commit, Index(2), "a frame of its own tells of it, though no batch came after");
    // Never more than the disk holds.
    rig.to.send(StoreIn::Decided(Index(9)));
    rig.append(1, 100);
    rig.settle();
    let rig = Rig::new(rig.disk, &params);
    assert_eq!(rig.marks.commit, Index(4));
}
