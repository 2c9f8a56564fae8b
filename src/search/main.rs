//! `quorate-search`: searches for defects that reviews miss. `README.md` describes each search.

mod cluster;
mod cost;
mod rights;
mod siege;

use std::process::ExitCode;

use clap::Parser;

#[derive(Parser)]
enum Command {
    /// Look for requests that occupy a stage for too long
    Cost(cost::Args),
    /// Look for requests that read or change more than their client may
    Rights(rights::Args),
    /// Run the rights search, the cost corpus and restarts against processes that serve other clients
    Siege(siege::Args),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Cost(args) => cost::run(&args),
        Command::Rights(args) => rights::run(args),
        Command::Siege(args) => siege::run(args),
    };
    result
        .inspect_err(|why| eprintln!("quorate-search: {why}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
