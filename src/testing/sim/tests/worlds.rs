//! At least one random world of each kind. `scripts/test-system seeds` runs more.

use crate::run::run;
use crate::scenario::Scenario;

/// Asserts that the worlds with these seeds violate no invariant.
fn check(scenario: Scenario, seeds: std::ops::RangeInclusive<u64>) {
    for seed in seeds {
        assert_eq!(run(scenario, seed, false).failure, None, "{scenario:?}, seed {seed}");
    }
}

#[test]
fn plain() {
    check(Scenario::Plain, 1..=2);
}

#[test]
fn consensus() {
    check(Scenario::Consensus, 1..=4);
}

#[test]
fn zookeeper_sessions() {
    check(Scenario::Sessions, 1..=1);
}

#[test]
fn native_clients() {
    check(Scenario::Native, 1..=1);
}

#[test]
fn etcd_clients() {
    check(Scenario::Etcd, 1..=1);
}

#[test]
fn consul_clients() {
    check(Scenario::Consul, 6..=6); // The earlier seeds give much longer worlds.
}

#[test]
fn several_cores() {
    check(Scenario::Cores, 6..=6); // The earlier seeds give much longer worlds.
}

#[test]
fn state_machine() {
    check(Scenario::StateMachine, 1..=1);
}

#[test]
fn unauthenticated_peers() {
    check(Scenario::Outsiders, 1..=1);
}

#[test]
fn clients_at_startup() {
    check(Scenario::FirstSeconds, 1..=1);
}

#[test]
fn storage() {
    check(Scenario::Storage, 1..=1);
}

#[test]
fn deletions() {
    check(Scenario::Deletions, 1..=3);
}

#[test]
fn etcd_locks_and_elections() {
    check(Scenario::Elections, 1..=1);
}

#[test]
fn long_commands() {
    check(Scenario::LongCommands, 1..=1);
}

#[test]
fn keeper_requests() {
    check(Scenario::Keeper, 1..=1);
}

#[test]
fn agents_and_datacenters() {
    check(Scenario::Datacenters, 1..=1);
}

#[test]
fn lock_recipes() {
    check(Scenario::Recipes, 1..=1);
}

#[test]
#[ignore = "extended: runs more worlds"]
fn more_worlds_of_the_engine() {
    check(Scenario::Plain, 3..=8);
    check(Scenario::Consensus, 5..=20);
    check(Scenario::Outsiders, 2..=3);
    check(Scenario::Storage, 2..=8);
    check(Scenario::Deletions, 4..=10);
    check(Scenario::LongCommands, 2..=4);
}

#[test]
#[ignore = "extended: runs more worlds"]
fn more_worlds_of_each_protocol() {
    check(Scenario::Sessions, 2..=3);
    check(Scenario::Native, 2..=3);
    check(Scenario::Etcd, 2..=3);
    check(Scenario::Consul, 1..=3);
    check(Scenario::Keeper, 2..=3);
}

#[test]
#[ignore = "extended: runs more worlds"]
fn more_worlds_of_several_protocols() {
    check(Scenario::Cores, 1..=3);
    check(Scenario::FirstSeconds, 2..=2);
}

#[test]
#[ignore = "extended: runs more worlds"]
fn more_worlds_with_locks_and_agents() {
    check(Scenario::Elections, 2..=3);
    check(Scenario::Datacenters, 2..=2);
    check(Scenario::Recipes, 2..=2);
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

#[test]
fn a_node_without_a_state_leads_to_repair_the_log_of_the_only_node_with_one() {
    assert_eq!(run(Scenario::Plain, 74_000_657, false).failure, None);
}

#[test]
fn heavy_neighbour() {
    check(Scenario::Overload, 24..=24);
}

#[test]
fn neighbour_with_long_lists() {
    check(Scenario::Overload, 15..=15);
}

#[test]
fn silent_and_slow_leaders() {
    check(Scenario::Slow, 12..=17);
}

#[test]
fn slow_followers_and_partial_partitions() {
    check(Scenario::Slow, 18..=21);
}

#[test]
#[ignore = "extended: simulates a minute and a half"]
fn the_leadership_does_not_flap() {
    check(Scenario::Slow, 22..=23);
}
