//! `quorate snapshot` saves the state of a running cluster to a file, verifies such a file, rolls
//! it forward with the log, or restores a cluster from it.

mod backup;
mod replay;
pub(crate) mod salvage;
mod save;
mod standalone;

use std::path::{Path, PathBuf};

use anyhow::Result;
use quorate_api::Realms;
use quorate_base::ClusterId;
use quorate_runtime::{self as runtime};
use quorate_server::Registry;
use quorate_server::config::Config;

pub use replay::replay_all;
pub(crate) use replay::write_snapshot;
pub use save::{publish, temp_path_for};
pub use standalone::load;

use self::standalone::Loaded;
use crate::config_file::{self, ConfigArgs};
use crate::nodes::AdminTargets;

#[derive(clap::Subcommand)]
pub(crate) enum Action {
    /// Take a snapshot of the cluster, and write it to FILE; or keep backups in a folder, with
    /// --to.
    Save {
        /// The output file, which must not exist.
        #[arg(required_unless_present_any = ["to", "to_command"])]
        file: Option<PathBuf>,
        /// Save one node's current state, which may be stale, without contacting the leader.
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        backup: backup::BackupArgs,
        #[command(flatten)]
        nodes: AdminTargets,
    },
    /// Verify a snapshot file offline, with the checks that a node runs when loading it.
    Verify { file: PathBuf },
    /// Roll a snapshot forward by replaying the log. The result can be passed to `restore`.
    Replay(replay::Args),
    /// Create a data directory for a new cluster from FILE. Run this for each founding member, with
    /// the same file, cluster and members.
    Restore {
        file: PathBuf,
        #[command(flatten)]
        node: Box<ConfigArgs>,
    },
}

pub(crate) fn run(registry: &Registry, action: Action) -> Result<()> {
    let realms = registry.protocols.realms();
    match action {
        Action::Save { file: Some(file), stale, nodes, .. } => {
            save::save_to_file(&file, stale, &nodes)
        }
        Action::Save { file: None, stale, backup, nodes } => backup.run(stale, nodes),
        Action::Verify { file } => verify(&realms, &file),
        Action::Replay(args) => replay::run(&realms, &args),
        Action::Restore { file, node } => {
            let config = node.load(registry)?;
            println!("{}", config_file::ready_message(&config, restore(&file, &config)?));
            Ok(())
        }
    }
}

fn verify(realms: &Realms, file: &Path) -> Result<()> {
    let Loaded { snapshot, record_count, size_bytes, .. } =
        standalone::read(realms, file, runtime::budget::default() / 2)?;
    println!(
        "{}: cluster {}, batch {}, {record_count} records, {size_bytes} bytes of state: intact",
        file.display(),
        snapshot.trailer.cluster,
        snapshot.trailer.index
    );
    Ok(())
}

/// Creates the data directory of a founding member from a snapshot.
pub fn restore(file: &Path, config: &Config) -> Result<ClusterId> {
    let memory_limit = config.memory_limit.unwrap_or_else(runtime::budget::default) / 2;
    let realms = config.registry.protocols.realms();
    let Loaded { file: mut snapshot_file, snapshot, machine, .. } =
        standalone::read(&realms, file, memory_limit)?;

    let max_boot = machine.core().max_boot_count();
    drop(machine);
    Ok(quorate_server::format_from_snapshot(config, &snapshot, max_boot, &mut snapshot_file)?)
}
