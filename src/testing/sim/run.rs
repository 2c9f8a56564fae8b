//! Runs one seed and collects its result.

use crate::scenario::Scenario;
use crate::stats::Stats;
use crate::{final_checks, overload, setup, storage};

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
    let mut world = setup::new_world(scenario, seed);
    if prints_trace {
        world.env.timeline.print_trace();
        println!("{:#?}", world.env.swarm);
    }

    let mut figures = None;
    match scenario {
        Scenario::Storage | Scenario::LongCommands => storage::run_script(&mut world),
        Scenario::Overload | Scenario::Slow => {
            figures = Some(overload::run_script(&mut world, scenario));
        }
        _ => {}
    }
    world.run();

    let mut env = world.env;
    final_checks::collect_stats(&mut env, &world.door_clients);
    let totals = format!(
        "{} voters, {} operations acknowledged, {} faults, {} crashes in {:.1} s",
        env.swarm.voter_count,
        env.clients.acked_count,
        env.stats.faults,
        env.stats.crashes,
        env.now().0 as f64 / 1e9
    );
    let summary = figures.unwrap_or(totals);
    let failure = env.failure().map(str::to_owned);
    RunResult { hash: env.timeline.hash(), failure, stats: env.stats, summary }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that a seed gives the same trace twice, which is what allows a failure to be
    /// replayed.
    #[test]
    fn a_seed_gives_the_same_run_twice() {
        let hash_of = |scenario, seed| run(scenario, seed, false).hash;
        assert_eq!(hash_of(Scenario::Keeper, 1), hash_of(Scenario::Keeper, 1));
        assert_ne!(hash_of(Scenario::Consensus, 1), hash_of(Scenario::Consensus, 2));
    }

    #[test]
    #[ignore = "extended: runs 20 worlds"]
    fn worlds_of_many_kinds_give_the_same_run_twice() {
        assert_deterministic(1..=1);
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
