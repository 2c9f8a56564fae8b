//! The plug-in for etcd's protocol. It runs a node with etcd's flags, imports and exports etcd's
//! snapshots, and drives a live move. Start with [`plugin`].

mod admin;
mod client;
mod export;
mod import;
mod live_keys;
mod live_move;
mod mover;
mod serve;

pub use admin::ENDPOINTS;
use quorate_cli::{CommandKind, Commands, Plugin};
use quorate_etcd::Etcd;
use quorate_server::{NodeSetup, StartError};

#[derive(clap::Subcommand)]
enum Server {
    /// Run one node as a drop-in replacement for etcd, with etcd's flags, environment variables and
    /// configuration file. A binary named `etcd` runs this command.
    #[command(disable_help_flag = true)]
    Etcd {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
}

#[derive(clap::Subcommand)]
enum Import {
    /// A snapshot of etcd, a copy of its data file, or a running cluster.
    Etcd(import::Args),
}

#[derive(clap::Subcommand)]
enum Migration {
    /// Move a live etcd cluster to this cluster without downtime, or move it back.
    Move(live_move::Args),
}

#[derive(clap::Subcommand)]
enum Export {
    /// Save a snapshot of a running cluster for etcd.
    Etcd(export::Args),
}

/// The program also needs the native protocol, which provides the realm of the keys.
pub fn plugin() -> Plugin {
    Plugin {
        add_protocols: |protocols| protocols.with::<Etcd>(),
        commands: vec![
            Commands::new(CommandKind::Server, |registry, Server::Etcd { flags }| {
                serve::run(registry, &flags)
            }),
            Commands::new(CommandKind::Import, |registry, Import::Etcd(args)| {
                import::run(registry, &args)
            }),
            Commands::new(CommandKind::Migration, |_, Migration::Move(args)| live_move::run(args)),
            Commands::new(CommandKind::Export, |_, Export::Etcd(args)| export::run(&args)),
        ],
        set_up_node: Some(set_up_node),
        keys: Some(live_keys::PROTOCOL),
        blocker_file: Some("member"),
        ..Plugin::default()
    }
}

fn set_up_node(node: &mut NodeSetup<'_>) -> Result<(), StartError> {
    let mailbox = mover::set_up(node)?;
    admin::register(node.admin, mailbox);
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_line_is_consistent() {
        quorate_cli::App::new("quorate").with(super::plugin()).command().debug_assert();
    }
}
