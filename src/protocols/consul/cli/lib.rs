//! The plug-in for Consul's HTTP and DNS protocols. It runs a server or a client agent with
//! Consul's flags, imports Consul's snapshots, and performs the I/O of health checks. Start with
//! [`plugin`].

mod agent;
mod import;
mod live_keys;
mod probes;

use quorate_cli::{CommandKind, Commands, Plugin};
use quorate_consul::{Consul, Dns};
use quorate_server::{NodeSetup, StartError};

#[derive(clap::Subcommand)]
enum Server {
    /// `quorate consul agent`: run a server or a client agent as a drop-in replacement for Consul,
    /// with Consul's flags and configuration files. A binary named `consul` runs this command.
    #[command(disable_help_flag = true)]
    Consul {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
}

#[derive(clap::Subcommand)]
enum Import {
    /// A snapshot of Consul.
    Consul(import::Args),
}

pub fn plugin() -> Plugin {
    Plugin {
        add_protocols: |protocols| protocols.with::<Consul>().with::<Dns>(),
        commands: vec![
            Commands::new(CommandKind::Server, |registry, Server::Consul { flags }| {
                agent::run(registry, &flags)
            }),
            Commands::new(CommandKind::Import, |registry, Import::Consul(args)| {
                import::run(registry, &args)
            }),
        ],
        set_up_node: Some(set_up_node),
        keys: Some(live_keys::PROTOCOL),
        blocker_file: Some("raft"),
        dev_flags: &["--consul-loopback-checks=true"],
        ..Plugin::default()
    }
}

fn set_up_node(node: &mut NodeSetup<'_>) -> Result<(), StartError> {
    node.host.services.insert(probes::service());
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_line_is_consistent() {
        quorate_cli::App::new("quorate").with(super::plugin()).command().debug_assert();
    }
}
