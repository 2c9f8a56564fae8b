use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    match loadgen::main(loadgen::Cli::parse().command) {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(failure) => {
            eprintln!("loadgen: {:#}", failure.error);
            ExitCode::from(failure.exit as u8)
        }
    }
}
