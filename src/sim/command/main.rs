//! `quorate-sim`: runs simulated worlds by their seeds, on several threads.

mod threads;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quorate_base::planted::{self, Bug};
use quorate_sim::run::{self, Run, Scheme};
use quorate_sim::tally::Tally;

/// Run virtual clusters with faults drawn from seeds, and check that they keep all guarantees.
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
    /// Run worlds with strangers that try to pass for members.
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

/// With this many seeds, every kind of event must have happened.
const ENOUGH: u64 = 300;

/// Exit status 1 if any seed has failed; with planted bugs, if any of them was not found.
fn main() -> ExitCode {
    // SAFETY: restores the default action of a signal before any other thread runs, so that a closed pipe ends the trace quietly.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    let Err(why) = run(clap::Parser::parse()) else { return ExitCode::SUCCESS };
    eprintln!("quorate-sim: {why}");
    ExitCode::FAILURE
}

fn run(args: Args) -> Result<(), String> {
    keep_memory();
    let bugs = args.planted()?;
    match args.seed {
        Some(seed) => args.run_one(seed, bugs.first().copied()),
        None if bugs.is_empty() => args.sweep(),
        None => args.hunt(&bugs),
    }
}

/// Keeps freed memory in the process for the disks of the next world. Returning it to the kernel in between took a quarter of the
/// time.
fn keep_memory() {
    for what in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: sets two options of the allocator before any other thread runs.
        unsafe { libc::mallopt(what, 1 << 30) };
    }
}

impl Args {
    fn run_one(&self, seed: u64, bug: Option<Bug>) -> Result<(), String> {
        planted::choose(bug);
        let run = run::run(self.scheme(bug), seed, self.trace);
        println!("seed {seed}: trace {:016x}, {}", run.hash, run.shape);
        verdict(u64::from(complain(self.scheme(bug), seed, &Ok(run))))
    }

    /// The kind of world to run. Each bug has its own kind.
    fn scheme(&self, bug: Option<Bug>) -> Scheme {
        match bug {
            Some(bug) => Scheme::of(bug),
            None if self.sessions => Scheme::Sessions,
            None if self.realms => Scheme::Realms,
            None if self.etcd => Scheme::Etcd,
            None if self.consul => Scheme::Consul,
            None if self.cores => Scheme::Cores,
            None if self.strangers => Scheme::Strangers,
            None if self.first_seconds => Scheme::FirstSeconds,
            None => Scheme::Plain,
        }
    }

    /// The bugs to plant: none, one by its name, or all.
    fn planted(&self) -> Result<Vec<Bug>, String> {
        let names: Vec<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        let bugs = match &self.bug {
            Some(name) => vec![Bug::from_name(name).ok_or(format!("the bugs are: {}", names.join(" ")))?],
            None if self.bugs => Bug::ALL.iter().copied().filter(|bug| !bug.is_of_searches()).collect(),
            None => Vec::new(),
        };
        if bugs.is_empty() || planted::ENABLED {
            return Ok(bugs);
        }
        let what = self.bug.as_ref().map_or("--bugs".into(), |name| format!("--bug {name}"));
        Err(format!(
            "this build has no planted bugs; run `cargo run --release -p quorate-sim --features planted -- {what} \
             --seeds {}`",
            self.seeds
        ))
    }

    fn sweep(&self) -> Result<(), String> {
        let scheme = self.scheme(None);
        let started = Instant::now();
        let mut next = self.first..self.first + self.seeds;
        let (mut done, mut failures, mut tally) = (0, 0, Tally::default());
        threads::work(
            self.threads,
            move || next.next().map(|seed| (None, scheme, seed)),
            |_, seed, result| {
                done += 1;
                if let Ok(run) = &result {
                    tally.add(&run.tally);
                }
                failures += u64::from(complain(scheme, seed, &result));
            },
        );
        print!("{tally}");
        let missing: Vec<&str> =
            tally.required(scheme).iter().filter(|(_, count)| *count == 0).map(|(name, _)| *name).collect();
        let seconds = started.elapsed().as_secs_f64();
        println!("{seconds:.1} s, {:.1} seeds/s", done as f64 / seconds);
        if self.seeds >= ENOUGH && !missing.is_empty() {
            println!("never happened: {}", missing.join(", "));
            failures += 1;
        }
        println!("{done} seeds, {failures} failures");
        verdict(failures)
    }

    /// Runs the seeds of each bug one after the other until one finds it. Several bugs are searched in parallel.
    fn hunt(&self, bugs: &[Bug]) -> Result<(), String> {
        let hunts: Vec<Hunt> = bugs.iter().map(|&bug| Hunt { bug, next: self.first, busy: false }).collect();
        let hunts = Arc::new(Mutex::new(hunts));
        let last = self.first + self.seeds;
        let (mut found, mut missed) = (Vec::new(), Vec::new());
        let give = {
            let hunts = hunts.clone();
            move || {
                let mut hunts = hunts.lock().expect("no thread dies holding it");
                let hunt = hunts.iter_mut().find(|hunt| !hunt.busy)?;
                hunt.busy = true;
                Some((Some(hunt.bug), Scheme::of(hunt.bug), hunt.next))
            }
        };
        threads::work(self.threads, give, |bug, seed, result| {
            let bug = bug.expect("every job of a hunt has a bug");
            let mut hunts = hunts.lock().expect("no thread dies holding it");
            let place = hunts.iter().position(|hunt| hunt.bug == bug).expect("it was given out");
            let why = result.map_or_else(Some, |run| run.failure);
            let hunt = &mut hunts[place];
            (hunt.next, hunt.busy) = (seed + 1, false);
            let (name, left) = (bug.name(), hunts.len() - 1);
            match why {
                Some(why) => {
                    eprintln!("{name}: found by seed {seed}, {left} are left");
                    found.push((bug, seed, why));
                }
                None if seed + 1 == last => {
                    eprintln!("{name}: NOT found, {left} are left");
                    missed.push(bug);
                }
                None => return,
            }
            hunts.remove(place);
        });
        found.sort_by_key(|(bug, ..)| Bug::ALL.iter().position(|other| other == bug));
        println!("| bug | first seed | what it says |\n|---|---:|---|");
        for (bug, seed, why) in &found {
            let why: String = why.chars().take(110).collect();
            println!("| {} | {seed} | {} |", bug.name(), why.replace('|', "/").replace('\n', " "));
        }
        println!("\n| oracle | planted bugs that turn it red first |\n|---|---|");
        let mut by_oracle: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (bug, _, why) in &found {
            by_oracle.entry(oracle(why)).or_default().push(bug.name());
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

/// The check that has failed: an invariant by its number, or an assertion of the code.
fn oracle(why: &str) -> String {
    let (head, _) = why.split_once(": ").unwrap_or((why, ""));
    let is_number = |part: &str| ["A", "O"].contains(&part) || part.parse::<u32>().is_ok();
    match head.split(", ").all(is_number) {
        true => head.to_owned(),
        false if why.starts_with("node") => "a node that stops or will not start".into(),
        false => "an assertion of the code".into(),
    }
}

/// The state of the search for one bug.
struct Hunt {
    bug: Bug,
    next: u64,
    /// A seed of this bug is being run.
    busy: bool,
}

fn verdict(failures: u64) -> Result<(), String> {
    match failures {
        0 => Ok(()),
        1 => Err("a check failed; replay the seed with --seed and --trace".into()),
        _ => Err("several checks failed; replay a seed with --seed and --trace".into()),
    }
}

/// Prints a failure. Returns whether there was one.
fn complain(scheme: Scheme, seed: u64, result: &Result<Run, String>) -> bool {
    let why = match result {
        Ok(run) => run.failure.as_ref(),
        Err(why) => Some(why),
    };
    if let Some(why) = why {
        let worlds = match scheme {
            Scheme::Plain => "",
            Scheme::Sessions => " --sessions",
            Scheme::Realms => " --realms",
            Scheme::Etcd => " --etcd",
            Scheme::Consul => " --consul",
            Scheme::Cores => " --cores",
            Scheme::Strangers => " --strangers",
            Scheme::FirstSeconds => " --first-seconds",
        };
        println!("seed {seed} failed: {why}\n  quorate-sim{worlds} --seed {seed} --trace");
    }
    why.is_some()
}
