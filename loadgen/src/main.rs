use std::any::TypeId;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{CommandFactory, FromArgMatches};
use loadgen::Cli;

fn main() -> ExitCode {
    let matches = reject_urls(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    match loadgen::main(cli.command) {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(failure) => {
            eprintln!("loadgen: {:#}", failure.error);
            ExitCode::from(failure.exit as u8)
        }
    }
}

/// Makes each argument of `command` and its subcommands that takes a path reject a URL.
fn reject_urls(command: clap::Command) -> clap::Command {
    let check_path = |arg: clap::Arg| {
        let is_path = arg.get_value_parser().type_id() == TypeId::of::<PathBuf>();
        if is_path {
            arg.value_parser(PathBufValueParser::new().try_map(quorate_base::local_path))
        } else {
            arg
        }
    };
    command.mut_args(check_path).mut_subcommands(reject_urls)
}
