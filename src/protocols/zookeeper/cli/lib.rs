//! The plug-in for ZooKeeper's protocol. It reads `zoo.cfg`, and imports and exports ZooKeeper's
//! data files. Start with [`plugin`].

mod export;
mod import;
mod live_keys;
mod zoo_cfg;

use quorate_cli::{CommandKind, Commands, Plugin};
use quorate_zookeeper::ZooKeeper;

#[derive(clap::Subcommand)]
enum Import {
    /// A ZooKeeper server's snapshot and transaction log. The server must be stopped, or the files
    /// a copy.
    Zookeeper(import::Args),
}

#[derive(clap::Subcommand)]
enum Export {
    /// Create a ZooKeeper data directory from a quorate snapshot.
    Zookeeper(export::Args),
}

pub fn plugin() -> Plugin {
    Plugin {
        add_protocols: |protocols| protocols.with::<ZooKeeper>(),
        commands: vec![
            Commands::new(CommandKind::Import, |registry, Import::Zookeeper(args)| {
                import::run(registry, &args)
            }),
            Commands::new(CommandKind::Export, |registry, Export::Zookeeper(args)| {
                export::run(registry, &args)
            }),
        ],
        keys: Some(live_keys::PROTOCOL),
        config_format: Some(zoo_cfg::format()),
        blocker_file: Some("version-2"),
        // In a development cluster, allow all four-letter commands. Disable the limit of
        // connections per address, because all clients have the same address.
        dev_config: "zk-four-letter-words = [\"*\"]\nzk-max-conns-per-address = 0\n",
        ..Plugin::default()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_line_is_consistent() {
        quorate_cli::App::new("quorate").with(super::plugin()).command().debug_assert();
    }
}
