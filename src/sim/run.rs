//! Runs one seed and collects its result.

use quorate_base::planted::Bug;

use crate::tally::Tally;
use crate::world::World;

/// The kind of world that a seed generates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scheme {
    /// Nodes and clients of the register realm.
    #[default]
    Plain,
    /// Adds ZooKeeper sessions.
    Sessions,
    /// Adds clients of the native door, and ZooKeeper clients in a third of the worlds.
    Realms,
    /// Adds etcd clients and two native clients.
    Etcd,
    /// Adds Consul clients and two native clients.
    Consul,
    /// Like `Realms`, on machines with several cores.
    Cores,
    /// Adds non-members that connect to the peer ports.
    Strangers,
    /// Clients of all doors use each node from the moment it starts.
    FirstSeconds,
}

impl Scheme {
    /// The kind of world that can expose this bug.
    pub fn of(bug: Bug) -> Scheme {
        match bug {
            _ if bug.is_of_sessions() => Scheme::Sessions,
            _ if bug.is_of_realms() => Scheme::Realms,
            _ if bug.is_of_etcd() => Scheme::Etcd,
            _ if bug.is_of_consul() => Scheme::Consul,
            Bug::HearStrangers | Bug::DeafToNewMembers => Scheme::Strangers,
            Bug::ForgetDecided => Scheme::FirstSeconds,
            _ => Scheme::Plain,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Run {
    pub seed: u64,
    /// A hash of the sequence of events. The same seed always gives the same hash.
    pub hash: u64,
    pub failure: Option<String>,
    pub tally: Tally,
    /// A one-line summary of the run.
    pub shape: String,
}

/// Runs the world of this seed. With `print`, prints a trace.
pub fn run(scheme: Scheme, seed: u64, print: bool) -> Run {
    let mut world = match scheme {
        Scheme::Plain => World::new(seed),
        Scheme::Sessions => World::with_guests(seed),
        Scheme::Realms | Scheme::Etcd | Scheme::Consul | Scheme::Cores => World::with_callers(seed, scheme),
        Scheme::Strangers => World::with_strangers(seed),
        Scheme::FirstSeconds => World::with_first_seconds(seed),
    };
    world.trace.print = print;
    if print {
        println!("{:#?}", world.swarm);
    }
    world.run();
    world.close_books();
    let shape = format!(
        "{} voters, {} operations answered, {} faults, {} crashes in {:.1} s",
        world.swarm.voters,
        world.clients.acked,
        world.tally.faults,
        world.tally.crashes,
        world.now.0 as f64 / 1e9
    );
    Run { seed, hash: world.trace.hash, failure: world.failure.take(), tally: world.tally.clone(), shape }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All randomness comes from the seed, so a failure can be replayed.
    #[test]
    fn a_seed_gives_the_same_run_twice() {
        use Scheme::*;
        let all = [Plain, Sessions, Realms, Etcd, Consul, Cores, Strangers, FirstSeconds];
        for (scheme, seed) in all.into_iter().flat_map(|s| (1..=4).map(move |n| (s, n))) {
            let (first, second) = (run(scheme, seed, false), run(scheme, seed, false));
            assert_eq!((first.hash, &first.failure), (second.hash, &second.failure), "{scheme:?} {seed}");
        }
        assert_ne!(run(Scheme::Plain, 1, false).hash, run(Scheme::Plain, 2, false).hash);
    }
}
