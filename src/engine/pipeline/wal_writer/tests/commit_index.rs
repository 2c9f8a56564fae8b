//! Tests the commit index that a node knows at startup.

use super::*;

/// Checks that the commit index is saved with the log. Otherwise a restarted member could show its
/// clients an old or empty state.
#[test]
fn the_commit_index_survives_a_restart() {
    let mut harness = Harness::format(Params::tiny());
    harness.append_many(3, 100);
    harness.execute(WalIn::Committed(Index(2)));
    let mut harness = harness.reopen().0;
    assert_eq!(harness.hard_state.commit, Index(2), "a state frame records it");
    // The commit index never exceeds the log on disk.
    harness.tx.send(WalIn::Committed(Index(9)));
    harness.append_durably(1, 100);
    let harness = harness.reopen().0;
    assert_eq!(harness.hard_state.commit, Index(4));
}
