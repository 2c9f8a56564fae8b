//! The subcommands of the binary, one module each.

mod config_file;
mod consul;
mod dev;
mod discovery;
mod doctor;
mod error;
mod etcd;
mod etcd_client;
mod export;
mod format;
mod http;
mod import;
mod inspect;
mod keys;
mod live_move;
mod lost;
mod manual;
mod member;
mod nodes;
mod private_file;
mod serve;
mod signals;
mod snapshot;
mod snapshot_chunks;
mod status;
mod table;
mod top;
mod trace;
mod transfer;
mod zoo_cfg;

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

#[derive(Parser)]
#[command(name = "quorate", version, about = "A replicated coordination server for Linux", after_help = keys::EXIT_STATUS_HELP)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node.
    Serve(zoo_cfg::ZooCfgArgs),
    /// Run one node as a drop-in replacement for etcd, with etcd's flags, environment variables and
    /// configuration file. A binary named `etcd` runs this command.
    #[command(disable_help_flag = true)]
    Etcd {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// `quorate consul agent`: run a server or a client agent as a drop-in replacement for Consul,
    /// with Consul's flags and configuration files. A binary named `consul` runs this command.
    #[command(disable_help_flag = true)]
    Consul {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Create the data directory of a new node.
    Format(format::Args),
    /// Import data from another system.
    #[command(subcommand)]
    Import(import::Import),
    /// Move a live etcd cluster to this cluster without downtime, or move it back.
    Move(live_move::Args),
    /// Export data for another system.
    #[command(subcommand)]
    Export(export::Export),
    /// Run one or more nodes on this machine, for development and benchmarks.
    Dev(dev::Args),
    #[command(flatten)]
    Keys(keys::Command),
    /// Show all members and their problems, as one of them sees the cluster; exit status 3 if there
    /// are warnings.
    Status(status::Args),
    /// Show which disk, node or queue delayed slow writes.
    Trace(trace::Args),
    /// Show the cluster's status, throughput and latency live. Switches to another member if its
    /// node fails.
    Top(top::Args),
    /// Check that this host can run a node, and suggest remedies. The exit status is the same as
    /// for `status`.
    Doctor(Box<doctor::Args>),
    /// List, add, promote and remove members.
    Member(member::Args),
    /// Transfer leadership to another node.
    Transfer(transfer::Args),
    /// Save, check and restore the whole state; make regular backups.
    #[command(subcommand)]
    Snapshot(snapshot::Action),
    /// List the keys of which no member has an intact copy, or drop them; exit status 3 if keys are
    /// lost.
    Lost(lost::Args),
    /// Write a backup of all that is readable in a damaged data directory, and list the rest; exit
    /// status 3 if data is missing.
    Salvage(snapshot::salvage::Args),
    /// Examine a node's log.
    #[command(subcommand)]
    Log(Log),
    /// Print a shell completion script.
    #[command(after_help = manual::COMPLETIONS)]
    Completions(manual::Completions),
    /// Generate a man page for each command.
    Man(manual::Man),
}

#[derive(Subcommand)]
enum Log {
    /// Print segments, batches, superblock and any damage. Changes nothing.
    Inspect(inspect::Args),
}

impl Cli {
    /// Parses the command line. A binary named `etcd` or `consul` runs the subcommand of that name.
    pub fn from_args(args: impl Iterator<Item = OsString>) -> Cli {
        let mut args: Vec<OsString> = args.collect();
        let program = args.first().and_then(|program| Path::new(program).file_name());
        let alias = ["etcd", "consul"].into_iter().find(|name| program == Some(OsStr::new(name)));
        if let Some(name) = alias {
            args.insert(1, name.into());
        }

        let matches = reject_urls(Cli::command()).get_matches_from(args);
        Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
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

/// Restores the default SIGPIPE action for commands that only print, so that they exit silently
/// when piped into a program such as `head`. Servers and commands that write to child processes
/// need `EPIPE` instead.
fn restore_sigpipe(command: &Command) {
    use Command::{Completions, Keys, Log, Member, Status, Top, Trace};
    let is_print_only = matches!(
        command,
        Completions(_) | Keys(_) | Log(_) | Member(_) | Status(_) | Top(_) | Trace(_)
    );
    if is_print_only {
        // SAFETY: no other thread runs yet, and the default action needs no handler.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    }
}

/// Runs what this process's command line asks for, and returns its exit status.
pub fn main() -> Result<ExitCode> {
    match keys::lock::supervisor::is_requested() {
        true => keys::lock::supervisor::run(),
        false => run(Cli::from_args(std::env::args_os())),
    }
}

/// Runs a command, and returns its exit status.
pub fn run(cli: Cli) -> Result<ExitCode> {
    restore_sigpipe(&cli.command);
    let result = match cli.command {
        Command::Keys(command) => return keys::run(command),
        Command::Status(args) => return status::run(args),
        Command::Lost(args) => return lost::run(&args),
        Command::Salvage(args) => return snapshot::salvage::run(&args),
        Command::Doctor(args) => return doctor::run(*args),
        Command::Serve(args) => return Ok(serve::report_exit(serve::run(args))),
        Command::Etcd { flags } => return Ok(serve::report_exit(etcd::run(&flags))),
        Command::Consul { flags } => return Ok(serve::report_exit(consul::run(&flags))),
        Command::Format(args) => format::run(args),
        Command::Import(import) => import::run(import),
        Command::Move(args) => live_move::run(args),
        Command::Export(export) => export::run(export),
        Command::Dev(args) => dev::run(args),
        Command::Trace(args) => trace::run(&args),
        Command::Top(args) => top::run(args),
        Command::Member(args) => member::run(&args),
        Command::Transfer(args) => transfer::run(&args),
        Command::Snapshot(action) => snapshot::run(action),
        Command::Log(Log::Inspect(args)) => inspect::run(args),
        Command::Completions(args) => args.run(),
        Command::Man(args) => args.run(),
    };
    result.map(|()| ExitCode::SUCCESS)
}

/// Prints the error of a failed command, and returns the exit status for it.
pub fn report_failure(error: anyhow::Error) -> ExitCode {
    let status = if keys::is_outcome_unknown(&error) {
        keys::EXIT_UNKNOWN.into()
    } else {
        ExitCode::FAILURE
    };
    eprintln!("quorate: {}", error::message(error));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        reject_urls(Cli::command()).debug_assert();
    }
}
