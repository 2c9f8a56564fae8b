//! The cost search looks for inputs that crash a node or take too much time or memory. See
//! `../README.md`.

mod child;
pub mod corpus;
mod execution;
mod finding;
mod flood;
pub mod growth;
mod measurement;
mod population;
mod program;
mod recording;
mod scaling;
mod search;
mod sizes;
mod weights;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow};
use quorate_harness::Protocol;
use quorate_harness::fixture::MEMORY_BYTES;

use crate::planted;
use search::Search;

#[derive(clap::Args)]
pub struct Args {
    /// The protocol to search. Without it, the command replays recordings
    #[arg(long)]
    protocol: Option<Protocol>,
    /// How long to search, in seconds of CPU time
    #[arg(long, default_value_t = 60)]
    secs: u64,
    /// Run this many programs instead, guided by counted work rather than time, so that every run
    /// tries the same inputs
    #[arg(long)]
    executions: Option<u64>,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The thread CPU time that a turn may take
    #[arg(long, default_value_t = 20)]
    limit_ms: u64,
    /// The number of keys in a large state
    #[arg(long, default_value_t = 200_000)]
    keys: usize,
    /// The largest length or count. The default exceeds the largest request of every protocol
    #[arg(long, default_value_t = 4 << 20)]
    size_max: usize,
    /// Report only findings whose call and rule match this pattern. It does not guide the search
    #[arg(long)]
    only: Option<regex::Regex>,
    /// Write a recording of each finding into this directory
    #[arg(long)]
    keep: Option<PathBuf>,
    /// The recordings to replay [default: the corpus]
    #[arg(conflicts_with = "protocol")]
    recordings: Vec<PathBuf>,
}

impl Args {
    fn turn_limit(&self) -> Duration {
        Duration::from_millis(self.limit_ms)
    }
}

/// As in the server, tells malloc to keep freed memory. Otherwise page faults would dominate the
/// time of large requests.
fn keep_freed_memory() {
    #[cfg(target_env = "gnu")]
    for (parameter, bytes) in
        [(libc::M_MMAP_THRESHOLD, 32 << 20), (libc::M_TRIM_THRESHOLD, 128 << 20)]
    {
        // SAFETY: the call takes no pointers, and no other thread runs.
        unsafe { libc::mallopt(parameter, bytes) };
    }
}

pub fn run(args: &Args) -> Result<()> {
    keep_freed_memory();
    // A planted bug must not be active while a node's initial state is built.
    planted::set_enabled(false);
    let finding_count =
        args.protocol.map_or_else(|| replay(args), |protocol| Search::run(args, protocol))?;
    match (finding_count, planted::is_selected()) {
        (0, false) | (1.., true) => Ok(()),
        (0, true) => Err(anyhow!("the planted bug was not found; try more --secs")),
        (_, false) => Err(anyhow!(
            "the {finding_count} inputs above break a rule of src/testing/search/README.md"
        )),
    }
}

/// Replays the recordings. Returns the number of recordings in which a turn takes too much time or
/// memory.
fn replay(args: &Args) -> Result<usize> {
    // Recordings named on the command line are replayed completely. Those of the corpus stop at
    // `recording::WORK_MAX`.
    let mut finding_count = 0;
    let turn_count_max = (!args.recordings.is_empty()).then_some(usize::MAX);
    for path in if args.recordings.is_empty() { corpus::files() } else { args.recordings.clone() } {
        let turns = corpus::read(&path)?.turns(turn_count_max, args.turn_limit());
        let longest_turn =
            turns.iter().max_by_key(|turn| turn.loop_time()).copied().unwrap_or_default();
        let peak_bytes = turns.iter().map(|turn| turn.peak_bytes).max().unwrap_or(0);
        let total_time: Duration = turns.iter().map(|turn| turn.cpu_time).sum();
        let has_failed = longest_turn.loop_time() > args.turn_limit() || peak_bytes > MEMORY_BYTES;
        let verdict = if has_failed { "FAIL" } else { "ok  " };
        let name = path.file_stem().unwrap_or_default().display();
        println!(
            "{verdict} {name}: {longest_turn}; {total_time:.0?} in all, peak of {} MiB",
            peak_bytes >> 20
        );
        finding_count += usize::from(has_failed);
    }
    Ok(finding_count)
}
