//! `quorate-search`: searches for defects that reviews miss. `README.md` describes each search.

mod cluster;
mod cost;
mod moves;
mod rights;
mod siege;

use std::process::ExitCode;

use clap::Parser;
use quorate_base::planted::{self, Bug};

#[global_allocator]
static ALLOCATOR: quorate_harness::heap::Counting = quorate_harness::heap::Counting;

#[derive(Parser)]
enum Command {
    /// Look for requests that stop a node, or take too much time or memory
    Cost(cost::Args),
    /// Simulate live moves from etcd, and back, under faults
    Move(moves::Args),
    /// Look for requests that read or change more than their client may
    Rights(rights::Args),
    /// Run the rights search, the cost corpus and restarts against processes that serve other clients
    Siege(siege::Args),
}

fn parse_bug(name: &str) -> Result<Bug, &'static str> {
    match planted::ENABLED {
        true => Bug::from_name(name).ok_or("no such bug; src/base/planted.rs lists them"),
        false => Err("this build has no planted bugs; build with --features planted"),
    }
}

/// A thread caches compiled patterns, and a cache hit leaves a node more time in its turn. So a seed gives the same run only on a
/// new thread.
fn on_new_thread<R: Send>(bug: Option<Bug>, run: impl FnOnce() -> R + Send) -> R {
    let planted = || {
        planted::choose(bug);
        run()
    };
    std::thread::scope(|scope| scope.spawn(planted).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Cost(args) => cost::run(&args),
        Command::Move(args) => moves::run(&args),
        Command::Rights(args) => rights::run(args),
        Command::Siege(args) => siege::run(args),
    };
    result
        .inspect_err(|why| eprintln!("quorate-search: {why}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
