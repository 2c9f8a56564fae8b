//! The cost search: looks for inputs that occupy a stage for too long. `../README.md` describes it.

pub mod corpus;
mod execution;
mod fixture;
mod node;
mod population;
mod program;
mod recording;
mod search;

use std::path::PathBuf;
use std::time::Duration;

use quorate_base::planted::Bug;

use fixture::Protocol;
use search::Search;

#[derive(clap::Args)]
pub struct Args {
    /// The protocol to search. Without it, the command replays recordings
    #[arg(long)]
    protocol: Option<Protocol>,
    /// How long to search
    #[arg(long, default_value_t = 60)]
    secs: u64,
    /// Run this many programs instead, guided by counted work and not by time: every run tries the same inputs
    #[arg(long)]
    executions: Option<u64>,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The thread CPU time that a turn may take
    #[arg(long, default_value_t = 20)]
    limit_ms: u64,
    /// Plant this bug, and succeed only if it is found
    #[arg(long, value_parser = |name: &str| Bug::from_name(name).ok_or("no planted bug has this name"))]
    bug: Option<Bug>,
    /// Write a recording of each finding into this directory
    #[arg(long)]
    keep: Option<PathBuf>,
    /// The recordings to replay [default: the corpus]
    #[arg(conflicts_with = "protocol")]
    recordings: Vec<PathBuf>,
}

impl Args {
    fn limit(&self) -> Duration {
        Duration::from_millis(self.limit_ms)
    }
}

pub fn run(args: &Args) -> Result<(), String> {
    let findings = args.protocol.map_or_else(|| replay(args), |protocol| Search::run(args, protocol))?;
    match (findings, args.bug) {
        (0, None) | (1.., Some(_)) => Ok(()),
        (0, Some(bug)) => Err(format!("the planted bug {} was not found; try more --secs", bug.name())),
        (_, None) => Err(format!("{findings} inputs above exceed {} ms in one turn", args.limit_ms)),
    }
}

/// Returns the number of recordings with a turn above the limit.
fn replay(args: &Args) -> Result<usize, String> {
    // Only the corpus is cut short.
    let (mut findings, count) = (0, (!args.recordings.is_empty()).then_some(usize::MAX));
    for path in if args.recordings.is_empty() { corpus::files() } else { args.recordings.clone() } {
        let turn = corpus::read(&path)?.longest_turn(args.bug, count, args.limit());
        let verdict = if turn.cpu > args.limit() { "SLOW" } else { "ok  " };
        println!("{verdict} {}: {turn}", path.file_stem().unwrap_or_default().display());
        findings += usize::from(turn.cpu > args.limit());
    }
    Ok(findings)
}
