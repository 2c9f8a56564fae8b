//! The bounds that the model checker explores. `--nocapture` shows the number of states.
//!
//! The nodes of most clusters here are interchangeable, so the first campaign is that of node 0.

use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use super::{Action, Budget, State};
use crate::{ANY_INCARNATION, Cluster, Rule};

/// `bounds` has words such as `writes=1`. The default is three voters with known incarnations.
fn model(bounds: &'static str, mistake: Option<Rule>) -> State {
    let mut words: std::collections::BTreeMap<_, _> =
        bounds.split(' ').map(|word| word.split_once('=').unwrap()).collect();
    let campaigns = words.remove("campaigns").unwrap();
    let mut number = |name| words.remove(name).map_or(0, |value| value.parse::<u8>().unwrap());
    let budget = Budget {
        campaigns,
        writes: number("writes"),
        reads: number("reads"),
        restarts: number("restarts"),
        torn_writes: number("torn_writes"),
        damaged_entries: number("damaged_entries"),
        lost_disks: number("lost_disks"),
        changes: number("changes"),
        checkpoints: number("checkpoints"),
    };
    let mut voters = [0; 8];
    let voter_count = usize::from(number("voters").max(3));
    voters[..voter_count].fill(1);
    voters[..number("unknown_incarnations").into()].fill(ANY_INCARNATION);
    let cluster =
        Cluster { mistake, ..Cluster::new(voter_count + usize::from(number("learners")), voters) };
    assert!(words.is_empty(), "unknown bounds: {words:?}");
    State { cluster, budget }
}

/// Returns a violated property, and the steps that lead to it.
fn find_violation(bounds: &'static str, mistake: Option<Rule>) -> Option<(&'static str, String)> {
    let started_at = Instant::now();
    let threads = std::thread::available_parallelism().unwrap().get();
    let checker =
        model(bounds, mistake).checker().threads(threads).finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    let states = checker.unique_state_count();
    let seconds = started_at.elapsed().as_secs_f64();
    let Some((property, path)) = checker.discoveries().into_iter().min_by_key(|(name, _)| *name)
    else {
        println!("safe: {states:>9} states, {seconds:5.1} s: {bounds}");
        return None;
    };
    let steps = path
        .into_actions()
        .into_iter()
        .map(|Action(id, steps, _)| format!("    node {id}: {steps:?}\n"));
    Some((property, steps.collect()))
}

fn assert_safe(all_bounds: &[&'static str]) {
    for bounds in all_bounds {
        if let Some((property, steps)) = find_violation(bounds, None) {
            panic!("with {bounds}, these steps violate \"{property}\":\n{steps}");
        }
    }
}

/// Each rule with bounds in which the protocol fails without it. `docs/protocol.md` names the
/// sources.
const MISTAKES: [(Rule, &str); 11] = [
    (Rule::OneVote, "campaigns=01"),
    (Rule::SaveFirst, "campaigns=01 restarts=1"),
    (Rule::UpToDate, "campaigns=01"),
    (Rule::Incarnation, "campaigns=01 lost_disks=1"),
    (Rule::DurableAck, "campaigns=01 restarts=1"),
    (Rule::OwnEpoch, "campaigns=0101"),
    (Rule::OneChange, "campaigns=001 changes=2"),
    (Rule::ReadQuorum, "campaigns=01 reads=1"),
    (Rule::ReadIndex, "campaigns=01 reads=1"),
    (Rule::ProvenLoss, "campaigns=011 damaged_entries=1"),
    (Rule::KeepSuffix, "campaigns=01 writes=1 checkpoints=1"),
];

#[test]
fn each_known_mistake_violates_a_property() {
    for (rule, bounds) in MISTAKES {
        let (property, steps) =
            find_violation(bounds, Some(rule)).unwrap_or_else(|| panic!("{rule:?} is not needed"));
        print!(
            "found: without {rule:?}, {} steps violate \"{property}\"\n{steps}",
            steps.lines().count()
        );
    }
}

#[test]
fn small_clusters_are_safe() {
    assert_safe(&[
        "campaigns=0* lost_disks=1 changes=1",
        "campaigns=0* reads=1",
        "campaigns=011 damaged_entries=1",
    ]);
}

#[test]
#[ignore = "manual: `scripts/proof` runs it in an optimised build"]
fn larger_clusters_are_safe() {
    match std::env::var("BOUNDS") {
        Ok(bounds) => assert_safe(&[bounds.leak()]),
        Err(_) => assert_safe(&include_str!("bounds.txt").lines().collect::<Vec<_>>()),
    }
}
