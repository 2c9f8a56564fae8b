//! The plug-in for the native protocol. It adds `quorate get`, `put` and related commands, which
//! access the key-value store behind the native and etcd doors. Start with [`plugin`].

mod keys;
mod lease;
mod live_keys;
mod lock;
mod read;
mod txn;
mod write;

use quorate_cli::{CommandKind, Commands, HelperProgram, Plugin};
use quorate_native::Native;

use crate::keys::Args;
use crate::lock::supervisor;
use std::process::ExitCode;

use anyhow::Result;
use quorate_cli::error::with_status;

pub fn plugin() -> Plugin {
    Plugin {
        add_protocols: |protocols| protocols.with::<Native>(),
        commands: vec![Commands::new(CommandKind::Client, |_, command| {
            run(command).map_err(add_exit_status)
        })],
        keys: Some(live_keys::PROTOCOL),
        exit_status_help: "Commands on keys: 3 there is no such key, or a condition does not hold; \
            4 the outcome is unknown.\n",
        helper_program: Some(HelperProgram { name: supervisor::NAME, run: supervisor::run }),
        ..Plugin::default()
    }
}

fn add_exit_status(error: anyhow::Error) -> anyhow::Error {
    match keys::is_outcome_unknown(&error) {
        true => with_status(error, keys::EXIT_UNKNOWN),
        false => error,
    }
}

#[derive(clap::Subcommand)]
enum Command {
    /// Print a key's value; exit status 3 if there is no such key.
    Get(Args<read::Get>),
    /// Print the keys that begin with a prefix, in order.
    Ls(Args<read::Ls>),
    /// Print the changes of a key, or of all keys with a prefix, as they happen.
    Watch(Args<read::Watch>),
    /// Write a key.
    Put(Args<write::Put>),
    /// Delete a key, or all with a prefix; exit status 3 if there was none.
    Del(Args<write::Del>),
    /// Run several operations atomically if conditions hold. Reads the transaction as JSON from
    /// standard input.
    #[command(after_help = txn::INPUT_HELP)]
    Txn(Args<txn::Args>),
    /// Manage leases. Keys attached to a lease are deleted when it expires.
    Lease(Args<lease::Args>),
    /// Run a command while holding a lock, which also excludes users of `etcdctl lock`. The exit
    /// status is the command's.
    #[command(after_help = lock::HELP)]
    Lock(Args<lock::Lock>),
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Get(args) => args.command.run(&mut args.servers.connect()?, args.format),
        Command::Ls(args) => args.command.run(&mut args.servers.connect()?, args.format),
        Command::Watch(args) => args.command.run(&mut args.servers.connect()?, args.format),
        Command::Put(args) => args.command.run(&mut args.servers.connect()?, args.format),
        Command::Del(args) => args.command.run(&mut args.servers.connect()?, args.format),
        Command::Txn(args) => txn::run(&mut args.servers.connect()?),
        Command::Lease(args) => args.command.action.run(&mut args.servers.connect()?, args.format),
        Command::Lock(args) => args.command.run(&args.servers),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_line_is_consistent() {
        quorate_cli::App::new("quorate").with(super::plugin()).command().debug_assert();
    }
}
