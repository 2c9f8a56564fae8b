//! Runs one seed and collects its result.

use crate::stats::Stats;
use crate::world::World;

/// The kind of world that a seed generates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scenario {
    /// Nodes and clients of the register realm.
    #[default]
    Plain,
    /// Like `Plain`, with several voters, and with fewer operations and checkpoints.
    Consensus,
    /// Adds ZooKeeper sessions.
    Sessions,
    /// Adds clients of the native door, and ZooKeeper clients in a third of the worlds.
    Native,
    /// Adds etcd clients and two native clients.
    Etcd,
    /// Adds Consul clients and two native clients.
    Consul,
    /// Like `Edges`, with the requests of ClickHouse Keeper.
    Keeper,
    /// Two clusters, with Consul agents and with requests from one cluster to the other.
    Datacenters,
    /// Adds ZooKeeper and Consul clients that contend for locks, and two native clients.
    Recipes,
    /// Like `Sessions`, `Native`, `Etcd` or `Consul`, on machines with several cores and edges.
    Cores,
    /// Like `Cores`, with shorter and smaller worlds.
    Edges,
    /// Like `Edges`, with many range tombstones.
    Deletions,
    /// Adds clients of etcd's Lock and Election services.
    Elections,
    /// Sends the commands that affect the most records to a large state.
    LongCommands,
    /// Damages all members, and limits their memory and their disks.
    Storage,
    /// Adds non-members that connect to the peer ports.
    Outsiders,
    /// Clients of all doors use each node from the moment it starts.
    FirstSeconds,
}

#[derive(Clone, Debug)]
pub struct RunResult {
    /// A hash of the sequence of events. The same seed always gives the same hash.
    pub hash: u64,
    pub failure: Option<String>,
    pub stats: Stats,
    /// A one-line summary of the run.
    pub summary: String,
}

/// Runs the world of this seed. If `prints_trace` is set, prints the world's parameters and every
/// event.
pub fn run(scenario: Scenario, seed: u64, prints_trace: bool) -> RunResult {
    let mut world = match scenario {
        Scenario::Plain => World::new(seed),
        Scenario::Consensus => World::for_consensus(seed),
        Scenario::Sessions => World::with_session_clients(seed),
        Scenario::Native | Scenario::Etcd | Scenario::Consul => World::with_callers(seed, scenario),
        Scenario::Keeper => World::with_keeper_requests(seed),
        Scenario::Datacenters => World::with_datacenters(seed),
        Scenario::Recipes => World::with_lock_recipes(seed),
        Scenario::Cores => World::with_cores(seed),
        Scenario::Edges => World::with_edges(seed),
        Scenario::Deletions => World::with_deletions(seed),
        Scenario::Elections => World::with_elections(seed),
        Scenario::LongCommands => World::with_work_limit(seed),
        Scenario::Storage => World::with_storage_limits(seed),
        Scenario::Outsiders => World::with_outsiders(seed),
        Scenario::FirstSeconds => World::with_first_seconds(seed),
    };
    world.trace.is_printed = prints_trace;
    if prints_trace {
        println!("{:#?}", world.swarm);
    }
    if matches!(scenario, Scenario::Storage | Scenario::LongCommands) {
        world.run_storage_script();
    }
    world.run();
    world.collect_stats();
    let summary = format!(
        "{} voters, {} operations acknowledged, {} faults, {} crashes in {:.1} s",
        world.swarm.voter_count,
        world.clients.acked_count,
        world.stats.faults,
        world.stats.crashes,
        world.now.0 as f64 / 1e9
    );
    RunResult { hash: world.trace.hash, failure: world.failure, stats: world.stats, summary }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that a seed gives the same trace twice, which is what allows a failure to be
    /// replayed.
    #[test]
    fn a_seed_gives_the_same_run_twice() {
        assert_deterministic(1..=1);
        assert_ne!(run(Scenario::Plain, 1, false).hash, run(Scenario::Plain, 2, false).hash);
    }

    #[test]
    #[ignore = "exhaustive: runs 60 worlds"]
    fn further_seeds_give_the_same_run_twice() {
        assert_deterministic(2..=4);
    }

    fn assert_deterministic(seeds: std::ops::RangeInclusive<u64>) {
        use Scenario::*;
        let scenarios = [
            Plain,
            Sessions,
            Native,
            Etcd,
            Consul,
            Datacenters,
            Cores,
            Storage,
            Outsiders,
            FirstSeconds,
        ];
        for (scenario, seed) in scenarios
            .into_iter()
            .flat_map(|scenario| seeds.clone().map(move |seed| (scenario, seed)))
        {
            let first_run = run(scenario, seed, false);
            let second_run = run(scenario, seed, false);
            assert_eq!(
                (first_run.hash, &first_run.failure),
                (second_run.hash, &second_run.failure),
                "{scenario:?} {seed}"
            );
        }
    }
}
