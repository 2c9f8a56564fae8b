//! The permission search (`quorate-search permissions`). Clients with few or no permissions send
//! random requests in every protocol. They must never receive a secret, and the protected state
//! must never change.

mod connection;
mod coverage;
mod expiry;
pub mod fixture;
mod listeners;
mod owner;
mod protocols;
mod revocation;
pub mod roles;
mod search;
mod secrets;
mod state;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
pub use coverage::Coverage;
use protocols::Protocol;
pub use search::Search;
pub use secrets::Scanner;

use crate::cluster::processes::ProcessCluster;
use crate::cluster::simulated::SimCluster;
use crate::{on_new_thread, planted};

/// The ids of the members that remain after the setup has removed the last initial node.
pub const MEMBERS: [u8; 3] = [1, 2, 3];

/// The number of rounds that run on each simulated cluster. Together they must last long enough for
/// an abandoned Consul session to expire.
const ROUNDS: u64 = 24;

/// How long a search may exceed its time limit in order to send every call at least once.
const OVERTIME: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub struct Args {
    /// Run real processes of this `quorate` binary, not simulated clusters.
    #[arg(long)]
    server: Option<PathBuf>,
    /// How long to search. A simulated cluster always runs to its end.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The first seed. Each simulated cluster uses the next seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use only these protocols.
    #[arg(long, value_delimiter = ',')]
    protocol: Vec<Protocol>,
}

/// Whether the search should stop: `seconds` have passed, and either every call has been sent or
/// `OVERTIME` has passed as well.
pub fn should_stop(started_at: Instant, seconds: u64, coverage: &Coverage) -> bool {
    let overtime = started_at.elapsed().checked_sub(Duration::from_secs(seconds));
    overtime.is_some_and(|overtime| coverage.check().is_ok() || overtime > OVERTIME)
}

pub fn run(args: Args) -> Result<()> {
    with_coverage(|coverage| {
        let Some(server) = &args.server else { return search_simulated(&args, coverage) };
        let mut cluster = ProcessCluster::new(server, &fixture::settings())?;
        let result = search_processes(&mut cluster, &args, coverage);
        result
            .map_err(|error| if planted::is_selected() { error } else { cluster.keep_files(error) })
    })
}

/// Runs a search and prints its coverage. Fails if the search fails, or if it has not sent every
/// call.
pub fn with_coverage(search: impl FnOnce(&mut Coverage) -> Result<()>) -> Result<()> {
    let started_at = Instant::now();
    let mut coverage = Coverage::default();
    let result = search(&mut coverage);
    println!("{coverage}");
    result.with_context(|| format!("after {:.1?}", started_at.elapsed()))?;
    coverage.check()?;
    println!("no violation in {:.1?}", started_at.elapsed());
    Ok(())
}

fn search_simulated(args: &Args, coverage: &mut Coverage) -> Result<()> {
    let started_at = Instant::now();
    for seed in args.seed.. {
        let digest = on_new_thread(|| simulate(seed, ROUNDS, &args.protocol, coverage))
            .map_err(|error| anyhow!("{error:#}\n  to repeat the run, pass --seed {seed}"))?;
        println!("seed {seed}: all members have the digest {digest:032x}");
        if should_stop(started_at, args.seconds, coverage) {
            break;
        }
    }
    Ok(())
}

/// Runs the search on one simulated cluster and returns its final state digest. Members are
/// restarted only if the seed is even, because an election restarts the TTLs of all leases and
/// sessions, so their expiry would never be checked.
fn simulate(
    seed: u64,
    rounds: u64,
    protocols: &[Protocol],
    coverage: &mut Coverage,
) -> Result<u128> {
    let mut cluster =
        SimCluster::new(quorate_sim::host::CLUSTER, fixture::settings(), seed, false)?;
    let mut search = Search::new(&mut cluster, coverage, seed, protocols)?;
    for round in 0..rounds {
        if seed.is_multiple_of(2) && round % 4 == 1 {
            search.restart()?;
        }
        search.run_round()?;
    }
    search.finish()
}

fn search_processes(
    cluster: &mut ProcessCluster,
    args: &Args,
    coverage: &mut Coverage,
) -> Result<()> {
    let mut search = Search::new(cluster, coverage, args.seed, &args.protocol)?;
    let started_at = Instant::now();
    while !should_stop(started_at, args.seconds, search.coverage) {
        search.run_round()?;
    }
    println!("all members have the digest {:032x}", search.finish()?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_run() {
        let run = || {
            let mut coverage = Coverage::default();
            (on_new_thread(|| simulate(2, 2, &[], &mut coverage)).unwrap(), coverage)
        };
        assert_eq!(run(), run());
    }
}
