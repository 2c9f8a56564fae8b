use super::*;

const NO_ACTIONS: Bounds = Bounds {
    nodes: 3,
    timeouts: 0,
    heartbeats: 0,
    proposals: 0,
    crashes: 0,
    link_breaks: 0,
    changes: 0,
    wipes: 0,
    max_states: 60_000,
};

/// Checks the invariants for every order of events in which two members elect a leader and commit a
/// proposal.
#[test]
fn exhaustive_search_of_a_proposal_with_two_members() {
    let outcome = explore(Bounds { nodes: 2, timeouts: 1, proposals: 1, ..NO_ACTIONS }).unwrap();
    assert!(outcome.is_exhaustive && outcome.states_with_leader > 0, "{outcome:?}");
}

/// Checks the invariants for every order of two election timeouts, a proposal and a crash in a
/// cluster of two.
#[test]
#[ignore = "exhaustive: visits tens of thousands of states"]
fn exhaustive_search_of_two_members_with_a_crash() {
    let outcome = explore(Bounds {
        nodes: 2,
        timeouts: 2,
        proposals: 1,
        crashes: 1,
        max_states: 100_000,
        ..NO_ACTIONS
    })
    .unwrap();
    assert!(outcome.is_exhaustive && outcome.states_with_leader > 0, "{outcome:?}");
}

/// Checks the invariants for every order of events in which three members elect a leader and
/// synchronize their logs.
#[test]
#[ignore = "exhaustive: visits tens of thousands of states"]
fn exhaustive_search_of_an_election_among_three() {
    let outcome = explore(Bounds { timeouts: 1, ..NO_ACTIONS }).unwrap();
    assert!(outcome.is_exhaustive && outcome.states_with_leader > 0, "{outcome:?}");
}

/// Checks that no epoch gets two leaders if a voter loses its disk, and with it its promises,
/// during two elections.
#[test]
#[ignore = "exhaustive: visits tens of thousands of states"]
fn a_voter_that_loses_its_disk_never_votes_twice() {
    let outcome =
        explore(Bounds { timeouts: 2, wipes: 1, max_states: 150_000, ..NO_ACTIONS }).unwrap();
    assert!(outcome.states_with_leader > 0, "{outcome:?}");
}

/// Checks the invariants while a voter that has lost its disk rejoins with a new incarnation, first
/// as a learner and then as a voter.
#[test]
#[ignore = "exhaustive: visits tens of thousands of states"]
fn a_voter_that_lost_its_disk_is_readmitted() {
    let outcome =
        explore(Bounds { timeouts: 1, changes: 2, wipes: 1, max_states: 60_000, ..NO_ACTIONS })
            .unwrap();
    assert!(outcome.states_with_leader > 0 && outcome.states_with_change > 0, "{outcome:?}");
}

/// Checks that old and new majorities intersect while a voter becomes a learner and then a voter
/// again. Two elections, two changes and a crash give too many states for a test, so each search
/// lowers one of these bounds.
#[test]
#[ignore = "exhaustive: visits tens of thousands of states"]
fn exhaustive_search_of_changes_with_two_members() {
    let full_bounds =
        Bounds { nodes: 2, timeouts: 2, changes: 2, crashes: 1, max_states: 100_000, ..NO_ACTIONS };
    let reduced_bounds = [
        Bounds { timeouts: 1, ..full_bounds },
        Bounds { changes: 1, ..full_bounds },
        Bounds { crashes: 0, ..full_bounds },
    ];
    for bounds in reduced_bounds {
        let outcome = explore(bounds).unwrap();
        assert!(outcome.is_exhaustive, "{bounds:?}: {outcome:?}");
        assert!(
            outcome.states_with_leader > 0 && outcome.states_with_change > 0,
            "{bounds:?}: {outcome:?}"
        );
    }
}
