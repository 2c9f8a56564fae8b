//! `quorate-search`: searches for defects that reviews miss. `README.md` describes each search.

mod cost;

use std::process::ExitCode;

use clap::Parser;

#[derive(Parser)]
enum Command {
    /// Look for requests that occupy a stage for too long
    Cost(cost::Args),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Cost(args) => cost::run(&args),
    };
    result
        .inspect_err(|why| eprintln!("quorate-search: {why}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
