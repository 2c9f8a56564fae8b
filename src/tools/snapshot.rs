//! `quorate snapshot` saves the state of a running cluster to a file, verifies such a file, rolls it forward with the log, or
//! restores a cluster from it.

mod backup;
mod replay;
mod save;
mod standalone;

use std::path::{Path, PathBuf};

use anyhow::Result;
use quorate_base::ClusterId;
use quorate_runtime as runtime;
use quorate_runtime::config;
pub use replay::replay_all;
pub use save::publish;
pub use standalone::load;

use crate::tools::nodes::AdminTargets;

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Take a snapshot of the cluster, and write it to FILE; or keep backups in a folder, with --to.
    Save {
        /// The output file, which must not exist.
        #[arg(required_unless_present_any = ["to", "to_command"])]
        file: Option<PathBuf>,
        /// Save one node's current state, which may be stale, without contacting the leader.
        #[arg(long = "stale")]
        existing: bool,
        #[command(flatten)]
        backup: backup::BackupArgs,
        #[command(flatten)]
        nodes: AdminTargets,
    },
    /// Verify a snapshot file offline, with the checks that a node runs when loading it.
    Verify { file: PathBuf },
    /// Roll a snapshot forward by replaying the log. The result can be passed to `restore`.
    Replay(replay::Args),
    /// Create a data directory for a new cluster from FILE. Run this for each founding member, with the same file, cluster and
    /// members.
    Restore {
        file: PathBuf,
        /// The node's configuration file.
        #[arg(long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        keys: Box<config::Args>,
    },
}

pub fn run(args: Args) -> Result<()> {
    match args.action {
        Action::Save { file: Some(file), existing, nodes, .. } => save::save_to_file(&file, existing, &nodes),
        Action::Save { file: None, existing, backup, nodes } => backup.run(existing, nodes),
        Action::Verify { file } => {
            let (standalone, verified, _, (records, bytes)) = standalone::read(&file, runtime::budget::default() / 2)?;
            println!(
                "{}: cluster {}, batch {}, {records} records, {bytes} bytes of state: intact",
                standalone.path.display(),
                verified.trailer.cluster,
                verified.trailer.index
            );
            Ok(())
        }
        Action::Replay(args) => replay::run(&args),
        Action::Restore { file, config, keys } => {
            let config = super::config_file::load_config(config.as_deref(), *keys, config::Args::default())?;
            let cluster = restore(&file, &config)?;
            println!("node {} of cluster {cluster} can start in {}", config.node, config.data_dir.display());
            Ok(())
        }
    }
}

/// Creates the data directory of a founding member from a snapshot.
pub fn restore(file: &Path, config: &config::Config) -> Result<ClusterId> {
    let memory_limit = config.memory_limit.unwrap_or_else(runtime::budget::default) / 2;
    let (mut standalone, verified, machine, _) = standalone::read(file, memory_limit)?;
    let max_boot = machine.core().max_boot_count();
    drop(machine);
    Ok(runtime::format_from_snapshot(config, &verified, max_boot, &mut standalone)?)
}
