//! `quorate-search`: searches for defects that reviews miss. `README.md` describes each search.

mod attacks;
mod cluster;
mod cost;
mod moves;
mod permissions;
mod planted;

use std::process::ExitCode;

use clap::Parser;

#[global_allocator]
static ALLOCATOR: quorate_harness::heap::CountingAllocator =
    quorate_harness::heap::CountingAllocator;

#[derive(Parser)]
enum Command {
    /// Look for requests that stop a node, or take too much time or memory
    Cost(cost::Args),
    /// Look for costs that grow faster than the bytes that a client sends
    Growth(cost::growth::Args),
    /// Simulate live moves from etcd, and back, under faults
    Move(moves::Args),
    /// Look for requests that read or change data without permission
    Permissions(permissions::Args),
    /// Run the permission search, the cost corpus and restarts against processes that serve other
    /// clients
    Attacks(attacks::Args),
}

/// Calls `run` on a new thread, which makes the run reproducible from its seed. Each thread caches
/// compiled regular expressions, and a cache hit counts as less work than a miss, so a reused
/// thread would split the work into different turns.
fn on_new_thread<R: Send>(run: impl FnOnce() -> R + Send) -> R {
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Cost(args) => cost::run(&args),
        Command::Growth(args) => cost::growth::run(&args),
        Command::Move(args) => moves::run(&args),
        Command::Permissions(args) => permissions::run(args),
        Command::Attacks(args) => attacks::run(args),
    };
    result
        .inspect_err(|error| eprintln!("quorate-search: {error:#}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
