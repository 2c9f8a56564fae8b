//! `quorate-sim` runs one simulated world per seed, on several threads.

mod threads;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, anyhow};
use quorate_sim::run::{self, RunResult};
use quorate_sim::scenario::Scenario;
use quorate_sim::stats::Stats;

/// Run virtual clusters with random faults derived from seeds, and check that they keep all
/// guarantees.
#[derive(clap::Parser, Clone, Debug)]
#[command(name = "quorate-sim", version)]
pub struct Args {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    pub seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    pub first: u64,
    /// Run only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    pub seed: Option<u64>,
    /// Run worlds with ZooKeeper sessions. Each kind of world has its own seeds.
    #[arg(long, group = "scenario")]
    pub sessions: bool,
    /// Run short worlds with the usual kinds of faults, and with few operations and checkpoints.
    #[arg(long, group = "scenario")]
    pub consensus: bool,
    /// Run worlds with clients of the native door.
    #[arg(long, group = "scenario")]
    pub native: bool,
    /// Run worlds with clients of the etcd door.
    #[arg(long, group = "scenario")]
    pub etcd: bool,
    /// Run worlds with clients of the Consul door.
    #[arg(long, group = "scenario")]
    pub consul: bool,
    /// Run worlds with the requests of ClickHouse Keeper.
    #[arg(long, group = "scenario")]
    pub keeper: bool,
    /// Run worlds with Consul agents and two datacenters.
    #[arg(long, group = "scenario")]
    pub datacenters: bool,
    /// Run worlds with the lock recipes of ZooKeeper and Consul.
    #[arg(long, group = "scenario")]
    pub recipes: bool,
    /// Run worlds with the clients of any door, on machines with several cores and edges.
    #[arg(long, group = "scenario")]
    pub cores: bool,
    /// Like --cores, with shorter and smaller worlds.
    #[arg(long, group = "scenario")]
    pub edges: bool,
    /// Run worlds in which many deletions write a range tombstone.
    #[arg(long, group = "scenario")]
    pub deletions: bool,
    /// Run worlds with clients of etcd's Lock and Election services.
    #[arg(long, group = "scenario")]
    pub elections: bool,
    /// Run worlds that check the work of each command on a large state.
    #[arg(long, group = "scenario")]
    pub long_commands: bool,
    /// Run worlds that damage all members, and limit their memory and their disks.
    #[arg(long, group = "scenario")]
    pub storage: bool,
    /// Run worlds with unauthenticated peers that try to impersonate members.
    #[arg(long, group = "scenario")]
    pub outsiders: bool,
    /// Run worlds in which clients of all doors use each node from the moment it starts.
    #[arg(long, group = "scenario")]
    pub first_seconds: bool,
    /// Run worlds with a user's state machine and its door.
    #[arg(long, group = "scenario")]
    pub state_machine: bool,
    /// Run worlds that check the latencies of light clients beside heavy ones.
    #[arg(long, group = "scenario")]
    pub overload: bool,
    /// Run worlds with one slow, frozen or half-connected member.
    #[arg(long, group = "scenario")]
    pub slow: bool,
    /// Print every event; needs --seed.
    #[arg(long, requires = "seed")]
    pub trace: bool,
    /// Stop at the first seed that fails.
    #[arg(long, conflicts_with = "seed")]
    pub fail_fast: bool,
    /// Number of threads.
    #[arg(long, default_value_t = 2)]
    pub threads: usize,
}

/// A run of at least this many seeds fails if one of the `Stats::required_counters` stays at zero.
const COVERAGE_SEEDS_MIN: u64 = 300;

/// Exits with status 1 if a seed fails.
fn main() -> ExitCode {
    // SAFETY: restores the default action of a signal before any other thread runs, so that a
    // closed pipe ends the trace quietly.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    retain_freed_memory();
    let args: Args = clap::Parser::parse();
    let result = args.seed.map_or_else(|| args.sweep(), |seed| args.run_one(seed));
    let Err(failure) = result else { return ExitCode::SUCCESS };
    eprintln!("quorate-sim: {failure}");
    ExitCode::FAILURE
}

/// Makes the allocator keep freed memory, which the virtual disks of the next world can reuse.
/// Returning the memory to the kernel after each world took a quarter of the run time.
fn retain_freed_memory() {
    for option in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: sets two options of the allocator before any other thread runs.
        unsafe { libc::mallopt(option, 1 << 30) };
    }
}

impl Args {
    fn run_one(&self, seed: u64) -> Result<()> {
        let run = run::run(self.scenario(), seed, self.trace);
        println!("seed {seed}: trace {:016x}, {}", run.hash, run.summary);
        exit_result(u64::from(report_failure(self.scenario(), seed, &Ok(run))))
    }

    fn scenario(&self) -> Scenario {
        let flags = [
            (self.consensus, Scenario::Consensus),
            (self.sessions, Scenario::Sessions),
            (self.native, Scenario::Native),
            (self.etcd, Scenario::Etcd),
            (self.consul, Scenario::Consul),
            (self.keeper, Scenario::Keeper),
            (self.datacenters, Scenario::Datacenters),
            (self.recipes, Scenario::Recipes),
            (self.cores, Scenario::Cores),
            (self.edges, Scenario::Edges),
            (self.deletions, Scenario::Deletions),
            (self.elections, Scenario::Elections),
            (self.long_commands, Scenario::LongCommands),
            (self.storage, Scenario::Storage),
            (self.outsiders, Scenario::Outsiders),
            (self.first_seconds, Scenario::FirstSeconds),
            (self.state_machine, Scenario::StateMachine),
            (self.overload, Scenario::Overload),
            (self.slow, Scenario::Slow),
        ];
        flags
            .into_iter()
            .find_map(|(is_set, scenario)| is_set.then_some(scenario))
            .unwrap_or_default()
    }

    fn sweep(&self) -> Result<()> {
        let scenario = self.scenario();
        let started_at = Instant::now();
        let seeds = self.first..self.first + self.seeds;
        let mut completed_count = 0;
        let mut failure_count = 0;
        let mut stats = Stats::default();
        for (seed, result) in threads::Sweep::new(scenario, seeds, self.threads) {
            completed_count += 1;
            if let Ok(run) = &result {
                stats.add(&run.stats);
            }
            failure_count += u64::from(report_failure(scenario, seed, &result));
            if self.fail_fast && failure_count > 0 {
                return exit_result(failure_count);
            }
        }
        print!("{stats}");
        let missing_counters: Vec<&str> = stats
            .required_counters(scenario)
            .iter()
            .filter(|(_, count)| *count == 0)
            .map(|(name, _)| *name)
            .collect();
        let seconds = started_at.elapsed().as_secs_f64();
        println!("{seconds:.1} s, {:.1} seeds/s", completed_count as f64 / seconds);
        if self.seeds >= COVERAGE_SEEDS_MIN && !missing_counters.is_empty() {
            println!("never happened: {}", missing_counters.join(", "));
            failure_count += 1;
        }
        println!("{completed_count} seeds, {failure_count} failures");
        exit_result(failure_count)
    }
}

fn exit_result(failure_count: u64) -> Result<()> {
    match failure_count {
        0 => Ok(()),
        1 => Err(anyhow!("a check failed; replay the seed with --seed and --trace")),
        _ => Err(anyhow!("several checks failed; replay a seed with --seed and --trace")),
    }
}

/// Prints the seed's failure, if any. Returns whether the seed failed.
fn report_failure(scenario: Scenario, seed: u64, result: &Result<RunResult>) -> bool {
    let failure = match result {
        Ok(run) => run.failure.clone(),
        Err(panic) => Some(panic.to_string()),
    };
    if let Some(failure) = &failure {
        let flag = match scenario {
            Scenario::Plain => "",
            Scenario::Consensus => " --consensus",
            Scenario::Sessions => " --sessions",
            Scenario::Native => " --native",
            Scenario::Etcd => " --etcd",
            Scenario::Consul => " --consul",
            Scenario::Keeper => " --keeper",
            Scenario::Datacenters => " --datacenters",
            Scenario::Recipes => " --recipes",
            Scenario::Cores => " --cores",
            Scenario::Edges => " --edges",
            Scenario::Deletions => " --deletions",
            Scenario::Elections => " --elections",
            Scenario::LongCommands => " --long-commands",
            Scenario::Storage => " --storage",
            Scenario::Outsiders => " --outsiders",
            Scenario::FirstSeconds => " --first-seconds",
            Scenario::StateMachine => " --state-machine",
            Scenario::Overload => " --overload",
            Scenario::Slow => " --slow",
        };
        println!("seed {seed} failed: {failure}\n  quorate-sim{flag} --seed {seed} --trace");
    }
    failure.is_some()
}
