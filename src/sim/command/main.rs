//! `quorate-sim` runs one simulated world per seed, on several threads.

mod threads;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quorate_base::planted::{self, Bug};
use quorate_sim::run::{self, RunResult, Scenario};
use quorate_sim::stats::Stats;

/// Run virtual clusters with random faults derived from seeds, and check that they keep all guarantees.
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
    #[arg(long)]
    pub sessions: bool,
    /// Run worlds with clients of the native door.
    #[arg(long, conflicts_with = "sessions")]
    pub realms: bool,
    /// Run worlds with clients of the etcd door.
    #[arg(long, conflicts_with_all = ["sessions", "realms"])]
    pub etcd: bool,
    /// Run worlds with clients of the Consul door.
    #[arg(long, conflicts_with_all = ["sessions", "realms", "etcd"])]
    pub consul: bool,
    /// Run worlds with clients of the native door, on machines with several cores.
    #[arg(long, conflicts_with_all = ["sessions", "realms", "etcd", "consul"])]
    pub cores: bool,
    /// Run worlds with unauthenticated peers that try to impersonate members.
    #[arg(long, conflicts_with_all = ["sessions", "realms", "etcd", "consul", "cores"])]
    pub strangers: bool,
    /// Run worlds in which clients of all doors use each node from the moment it starts.
    #[arg(long, conflicts_with_all = ["sessions", "realms", "etcd", "consul", "cores", "strangers"])]
    pub first_seconds: bool,
    /// Print every event; needs --seed.
    #[arg(long, requires = "seed")]
    pub trace: bool,
    /// Plant this bug, and stop at the first seed that finds it. `list` prints all bugs.
    #[arg(long)]
    pub bug: Option<String>,
    /// Plant every bug in turn, and print a table of the first seeds that find them.
    #[arg(long, conflicts_with_all = ["bug", "seed"])]
    pub bugs: bool,
    /// Number of threads.
    #[arg(long, default_value_t = 2)]
    pub threads: usize,
}

/// A sweep of at least this many seeds fails if a required kind of event never occurs.
const COVERAGE_SEEDS_MIN: u64 = 300;

/// Exits with status 1 if a seed fails or, with planted bugs, if a bug is not found.
fn main() -> ExitCode {
    // SAFETY: restores the default action of a signal before any other thread runs, so that a closed pipe ends the trace quietly.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    let Err(failure) = run(clap::Parser::parse()) else { return ExitCode::SUCCESS };
    eprintln!("quorate-sim: {failure}");
    ExitCode::FAILURE
}

fn run(args: Args) -> Result<(), String> {
    retain_freed_memory();
    let bugs = args.bugs_to_plant()?;
    match args.seed {
        Some(seed) => args.run_one(seed, bugs.first().copied()),
        None if bugs.is_empty() => args.sweep(),
        None => args.search_bugs(&bugs),
    }
}

/// Keeps freed memory in the process for the disks of the next world. Returning it to the kernel in between took a quarter of the
/// time.
fn retain_freed_memory() {
    for option in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: sets two options of the allocator before any other thread runs.
        unsafe { libc::mallopt(option, 1 << 30) };
    }
}

impl Args {
    fn run_one(&self, seed: u64, bug: Option<Bug>) -> Result<(), String> {
        planted::choose(bug);
        let run = run::run(self.scenario(bug), seed, self.trace);
        println!("seed {seed}: trace {:016x}, {}", run.hash, run.summary);
        exit_result(u64::from(report_failure(self.scenario(bug), seed, &Ok(run))))
    }

    /// Returns the scenario to run. A planted bug determines the scenario and overrides the flags.
    fn scenario(&self, bug: Option<Bug>) -> Scenario {
        match bug {
            Some(bug) => Scenario::for_bug(bug),
            None if self.sessions => Scenario::Sessions,
            None if self.realms => Scenario::Realms,
            None if self.etcd => Scenario::Etcd,
            None if self.consul => Scenario::Consul,
            None if self.cores => Scenario::Cores,
            None if self.strangers => Scenario::Outsiders,
            None if self.first_seconds => Scenario::FirstSeconds,
            None => Scenario::Plain,
        }
    }

    /// The bugs to plant: none, one by its name, or all.
    fn bugs_to_plant(&self) -> Result<Vec<Bug>, String> {
        let names: Vec<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        let bugs = match &self.bug {
            Some(name) => vec![Bug::from_name(name).ok_or(format!("the bugs are: {}", names.join(" ")))?],
            None if self.bugs => Bug::ALL.iter().copied().filter(|bug| !bug.is_found_by_searches()).collect(),
            None => Vec::new(),
        };
        if bugs.is_empty() || planted::ENABLED {
            return Ok(bugs);
        }
        let flag = self.bug.as_ref().map_or("--bugs".into(), |name| format!("--bug {name}"));
        Err(format!(
            "this build has no planted bugs; run `cargo run --release -p quorate-sim --features planted -- {flag} \
             --seeds {}`",
            self.seeds
        ))
    }

    fn sweep(&self) -> Result<(), String> {
        let scenario = self.scenario(None);
        let started = Instant::now();
        let mut seeds = self.first..self.first + self.seeds;
        let (mut completed, mut failures, mut stats) = (0, 0, Stats::default());
        threads::run_jobs(
            self.threads,
            move || seeds.next().map(|seed| (None, scenario, seed)),
            |_, seed, result| {
                completed += 1;
                if let Ok(run) = &result {
                    stats.add(&run.stats);
                }
                failures += u64::from(report_failure(scenario, seed, &result));
            },
        );
        print!("{stats}");
        let missing: Vec<&str> =
            stats.required_counters(scenario).iter().filter(|(_, count)| *count == 0).map(|(name, _)| *name).collect();
        let seconds = started.elapsed().as_secs_f64();
        println!("{seconds:.1} s, {:.1} seeds/s", completed as f64 / seconds);
        if self.seeds >= COVERAGE_SEEDS_MIN && !missing.is_empty() {
            println!("never happened: {}", missing.join(", "));
            failures += 1;
        }
        println!("{completed} seeds, {failures} failures");
        exit_result(failures)
    }

    /// Runs the seeds of each bug one after the other until one finds it. Several bugs are searched in parallel.
    fn search_bugs(&self, bugs: &[Bug]) -> Result<(), String> {
        let searches: Vec<BugSearch> =
            bugs.iter().map(|&bug| BugSearch { bug, next_seed: self.first, is_running: false }).collect();
        let searches = Arc::new(Mutex::new(searches));
        let end_seed = self.first + self.seeds;
        let (mut found, mut missed) = (Vec::new(), Vec::new());
        let next_job = {
            let searches = searches.clone();
            move || {
                let mut searches = searches.lock().expect("no thread dies holding it");
                let search = searches.iter_mut().find(|search| !search.is_running)?;
                search.is_running = true;
                Some((Some(search.bug), Scenario::for_bug(search.bug), search.next_seed))
            }
        };
        threads::run_jobs(self.threads, next_job, |bug, seed, result| {
            let bug = bug.expect("every job of a hunt has a bug");
            let mut searches = searches.lock().expect("no thread dies holding it");
            let index = searches.iter().position(|search| search.bug == bug).expect("it was given out");
            let failure = result.map_or_else(Some, |run| run.failure);
            let search = &mut searches[index];
            (search.next_seed, search.is_running) = (seed + 1, false);
            let (name, remaining) = (bug.name(), searches.len() - 1);
            match failure {
                Some(failure) => {
                    eprintln!("{name}: found by seed {seed}, {remaining} are left");
                    found.push((bug, seed, failure));
                }
                None if seed + 1 == end_seed => {
                    eprintln!("{name}: NOT found, {remaining} are left");
                    missed.push(bug);
                }
                None => return,
            }
            searches.remove(index);
        });
        found.sort_by_key(|(bug, ..)| Bug::ALL.iter().position(|other| other == bug));
        println!("| bug | first seed | what it says |\n|---|---:|---|");
        for (bug, seed, failure) in &found {
            let failure: String = failure.chars().take(110).collect();
            println!("| {} | {seed} | {} |", bug.name(), failure.replace('|', "/").replace('\n', " "));
        }
        println!("\n| oracle | planted bugs that turn it red first |\n|---|---|");
        let mut by_oracle: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (bug, _, failure) in &found {
            by_oracle.entry(failed_oracle(failure)).or_default().push(bug.name());
        }
        for (oracle, bugs) in by_oracle {
            println!("| {oracle} | {} |", bugs.join(", "));
        }
        let names: Vec<&str> = missed.iter().map(|bug| bug.name()).collect();
        println!("\n{} of {} bugs found within {} seeds", found.len(), bugs.len(), self.seeds);
        match names.is_empty() {
            true => Ok(()),
            false => Err(format!("not found: {}", names.join(" "))),
        }
    }
}

/// Classifies a failure message as a numbered invariant, a node that halted, or a failed assertion.
fn failed_oracle(failure: &str) -> String {
    let (prefix, _) = failure.split_once(": ").unwrap_or((failure, ""));
    let is_number = |part: &str| ["A", "O"].contains(&part) || part.parse::<u32>().is_ok();
    match prefix.split(", ").all(is_number) {
        true => prefix.to_owned(),
        false if failure.starts_with("node") => "a node that stops or will not start".into(),
        false => "an assertion of the code".into(),
    }
}

/// The state of the search for one bug.
struct BugSearch {
    bug: Bug,
    next_seed: u64,
    /// A seed of this bug is being run.
    is_running: bool,
}

fn exit_result(failures: u64) -> Result<(), String> {
    match failures {
        0 => Ok(()),
        1 => Err("a check failed; replay the seed with --seed and --trace".into()),
        _ => Err("several checks failed; replay a seed with --seed and --trace".into()),
    }
}

/// Prints a failure. Returns whether there was one.
fn report_failure(scenario: Scenario, seed: u64, result: &Result<RunResult, String>) -> bool {
    let failure = match result {
        Ok(run) => run.failure.as_ref(),
        Err(failure) => Some(failure),
    };
    if let Some(failure) = failure {
        let flag = match scenario {
            Scenario::Plain => "",
            Scenario::Sessions => " --sessions",
            Scenario::Realms => " --realms",
            Scenario::Etcd => " --etcd",
            Scenario::Consul => " --consul",
            Scenario::Cores => " --cores",
            Scenario::Outsiders => " --strangers",
            Scenario::FirstSeconds => " --first-seconds",
        };
        println!("seed {seed} failed: {failure}\n  quorate-sim{flag} --seed {seed} --trace");
    }
    failure.is_some()
}
