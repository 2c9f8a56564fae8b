//! `quorate-search`: searches for defects that reviews miss. `README.md` describes each search.

mod cluster;
mod cost;
mod moves;
mod permissions;
mod siege;

use std::process::ExitCode;

use clap::Parser;
use quorate_base::planted::{self, Bug};

#[global_allocator]
static ALLOCATOR: quorate_harness::heap::CountingAllocator = quorate_harness::heap::CountingAllocator;

#[derive(Parser)]
enum Command {
    /// Look for requests that stop a node, or take too much time or memory
    Cost(cost::Args),
    /// Simulate live moves from etcd, and back, under faults
    Move(moves::Args),
    /// Look for requests that read or change data without permission
    Rights(permissions::Args),
    /// Run the permission search, the cost corpus and restarts against processes that serve other clients
    Siege(siege::Args),
}

fn parse_bug(name: &str) -> Result<Bug, &'static str> {
    match planted::ENABLED {
        true => Bug::from_name(name).ok_or("no such bug; src/base/planted.rs lists them"),
        false => Err("this build has no planted bugs; build with --features planted"),
    }
}

/// Calls `run` on a new thread with `bug` planted. A seed is reproducible only on a new thread, because each thread caches
/// compiled patterns, and a cache hit leaves a node more of its turn budget.
fn on_new_thread<R: Send>(bug: Option<Bug>, run: impl FnOnce() -> R + Send) -> R {
    let run_with_bug = || {
        planted::choose(bug);
        run()
    };
    std::thread::scope(|scope| scope.spawn(run_with_bug).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Cost(args) => cost::run(&args),
        Command::Move(args) => moves::run(&args),
        Command::Rights(args) => permissions::run(args),
        Command::Siege(args) => siege::run(args),
    };
    result.inspect_err(|error| eprintln!("quorate-search: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
