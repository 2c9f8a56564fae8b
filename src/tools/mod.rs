//! The commands of the binary: one file each, with its arguments and output. Errors are one line that says what failed, where,
//! and what to do next.

mod consul;
mod dev;
mod discovery;
mod doctor;
mod etcd;
mod etcd_client;
mod export;
mod format;
mod http;
mod import;
mod inspect;
mod keys;
mod manual;
mod member;
mod moving;
mod nodes;
mod private_file;
mod serve;
mod snapshot;
mod status;
mod table;
mod top;
mod trace;
mod transfer;
mod zoo_cfg;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "quorate", version, about = "A replicated coordination server for Linux", after_help = keys::STATUS)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node.
    Serve(serve::Args),
    /// Run one node in etcd's place, with etcd's own flags, variables and configuration file. A binary with the name `etcd` does
    /// the same.
    #[command(disable_help_flag = true)]
    Etcd {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// `quorate consul agent`: run a server or a client agent in Consul's place, with Consul's own flags and agent files. A binary with the name
    /// `consul` does the same.
    #[command(disable_help_flag = true)]
    Consul {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Make the data directory of a new node.
    Format(format::Args),
    /// Import data of another system.
    #[command(subcommand)]
    Import(import::Import),
    /// Move a live etcd cluster to this one without a stop, and back.
    Move(moving::Args),
    /// Export data for another system.
    #[command(subcommand)]
    Export(export::Export),
    /// Run one or more nodes on this machine, for development and benchmarks.
    Dev(dev::Args),
    #[command(flatten)]
    Keys(keys::Command),
    /// Show all members and their problems, as one of them sees the cluster; exit status 3 if there are warnings.
    Status(status::Args),
    /// Show which disk, node or queue delayed slow writes.
    Trace(trace::Args),
    /// Show the cluster's status, throughput and latency live. Switches to another member if its node fails.
    Top(top::Args),
    /// Check that this host can run a node, and suggest remedies. The exit status is the same as for `status`.
    Doctor(Box<doctor::Args>),
    /// List, add, promote and remove members.
    Member(member::Args),
    /// Transfer leadership to another node.
    Transfer(transfer::Args),
    /// Save, check and restore the whole state; make regular backups.
    Snapshot(snapshot::Args),
    /// Examine a node's log.
    #[command(subcommand)]
    Log(Log),
    /// Print a shell completion script.
    #[command(after_help = manual::COMPLETIONS)]
    Completions(manual::Completions),
    /// Write the manual's pages, one for each command.
    Man(manual::Man),
}

#[derive(Subcommand)]
enum Log {
    /// Print segments, batches, superblock and any damage. Changes nothing.
    Inspect(inspect::Args),
}

impl Cli {
    /// Parses the command line. A binary with the name `etcd` runs `quorate etcd`, and the same applies to `consul`.
    pub fn of(args: impl Iterator<Item = OsString>) -> Cli {
        let mut args: Vec<OsString> = args.collect();
        let own = args.first().and_then(|own| Path::new(own).file_name());
        let place = ["etcd", "consul"].into_iter().find(|name| own == Some(OsStr::new(name)));
        if let Some(name) = place {
            args.insert(1, name.into());
        }
        Cli::parse_from(args)
    }
}

/// Lets commands that print end silently when the reader of their output has gone, as `head` does after some lines. Servers, and
/// commands that write to programs of their own, need the error instead.
fn end_with_the_reader(command: &Command) {
    use Command::{Completions, Keys, Log, Member, Status, Top, Trace};
    let prints =
        matches!(command, Completions(_) | Keys(_) | Log(_) | Member(_) | Status(_) | Top(_) | Trace(_));
    if prints {
        // SAFETY: no other thread runs yet, and the default action needs no handler.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    }
}

/// Runs a command. Returns the exit status, and for a failure also the message.
pub fn run(cli: Cli) -> Result<ExitCode, (ExitCode, String)> {
    end_with_the_reader(&cli.command);
    let done = match cli.command {
        Command::Keys(command) => {
            return keys::run(command).map_err(|keys::Failure(status, why)| (status, why));
        }
        Command::Status(args) => return status::run(args).map_err(failed),
        Command::Doctor(args) => return doctor::run(*args).map_err(failed),
        Command::Serve(args) => serve::run(args),
        Command::Etcd { flags } => etcd::run(&flags),
        Command::Consul { flags } => consul::run(&flags),
        Command::Format(args) => format::run(args),
        Command::Import(import) => import::run(import),
        Command::Move(args) => moving::run(args),
        Command::Export(export) => export::run(export),
        Command::Dev(args) => dev::run(args),
        Command::Trace(args) => trace::run(&args),
        Command::Top(args) => top::run(args),
        Command::Member(args) => member::run(&args),
        Command::Transfer(args) => transfer::run(&args),
        Command::Snapshot(args) => snapshot::run(args),
        Command::Log(Log::Inspect(args)) => inspect::run(args),
        Command::Completions(args) => args.run(),
        Command::Man(args) => args.run(),
    };
    done.map(|()| ExitCode::SUCCESS).map_err(failed)
}

fn failed(why: String) -> (ExitCode, String) {
    (ExitCode::FAILURE, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }
}
