//! A few random worlds of each kind. `scripts/test-system seeds` runs more.

use crate::run::run;
use crate::scenario::Scenario;

/// Asserts that the worlds with the seeds 1 to `seed_count` violate no invariant.
fn check(scenario: Scenario, seed_count: u64) {
    for seed in 1..=seed_count {
        assert_eq!(run(scenario, seed, false).failure, None, "{scenario:?}, seed {seed}");
    }
}

#[test]
fn plain() {
    check(Scenario::Plain, 8);
}

#[test]
fn consensus() {
    check(Scenario::Consensus, 20);
}

#[test]
fn zookeeper_sessions() {
    check(Scenario::Sessions, 3);
}

#[test]
fn native_clients() {
    check(Scenario::Native, 3);
}

#[test]
fn etcd_clients() {
    check(Scenario::Etcd, 3);
}

#[test]
fn consul_clients() {
    check(Scenario::Consul, 3);
}

#[test]
fn several_cores() {
    check(Scenario::Cores, 3);
}

#[test]
fn unauthenticated_peers() {
    check(Scenario::Outsiders, 3);
}

#[test]
fn clients_at_startup() {
    check(Scenario::FirstSeconds, 2);
}

#[test]
fn storage() {
    check(Scenario::Storage, 8);
}

#[test]
fn deletions() {
    check(Scenario::Deletions, 10);
}

#[test]
fn etcd_locks_and_elections() {
    check(Scenario::Elections, 3);
}

#[test]
fn long_commands() {
    check(Scenario::LongCommands, 4);
}

#[test]
fn keeper_requests() {
    check(Scenario::Keeper, 3);
}

#[test]
fn agents_and_datacenters() {
    check(Scenario::Datacenters, 2);
}

#[test]
fn lock_recipes() {
    check(Scenario::Recipes, 2);
}

#[test]
fn damage_below_the_base_does_not_stop_acknowledgements() {
    assert_eq!(run(Scenario::Consensus, 72_006_313, false).failure, None);
}

#[test]
fn the_loss_of_both_copies_of_a_checkpoint_is_reported() {
    assert_eq!(run(Scenario::Consensus, 72_014_089, false).failure, None);
}

#[test]
fn trusted_peers_help_a_member_that_knows_only_a_lost_disk() {
    assert_eq!(run(Scenario::Consensus, 72_045_831, false).failure, None);
}

#[test]
fn an_interrupted_start_removes_no_segment() {
    assert_eq!(run(Scenario::Consensus, 72_057_634, false).failure, None);
}

#[test]
fn a_voter_that_repairs_its_own_removal_does_not_campaign() {
    assert_eq!(run(Scenario::Consensus, 72_078_306, false).failure, None);
}
