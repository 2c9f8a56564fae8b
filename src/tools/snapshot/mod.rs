//! `quorate snapshot`: saves the whole state of a running cluster in one file, checks it, brings it up to a later moment, and
//! restores a cluster from it.

mod backup;
mod replay;
mod save;
mod standalone;

use std::path::{Path, PathBuf};

use quorate_base::ClusterId;
use quorate_drive as drive;
use quorate_drive::config;
pub use replay::replay_all;
pub use save::publish;
pub use standalone::load;

use crate::tools::nodes::Nodes;

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Take a snapshot of the cluster, and write it to FILE; or keep backups in a folder, with --to.
    Save {
        /// Must not exist.
        #[arg(required_unless_present_any = ["to", "to_command"])]
        file: Option<PathBuf>,
        /// Save the state that one node has now, without asking a leader how far the cluster is.
        #[arg(long)]
        existing: bool,
        #[command(flatten)]
        kept: backup::BackupArgs,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Check a file as a node would before it serves from it. Needs no node.
    Verify { file: PathBuf },
    /// Bring a snapshot up to a later moment with the log that followed it. `restore` takes the result.
    Replay(replay::Args),
    /// Make the data directory of a new cluster from FILE: once for each of its founding members, each time with the same file,
    /// cluster and members.
    Restore {
        file: PathBuf,
        /// The node's configuration file.
        #[arg(long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        keys: Box<config::Args>,
    },
}

pub fn run(args: Args) -> Result<(), String> {
    match args.action {
        Action::Save { file: Some(file), existing, nodes, .. } => save::once(&file, existing, &nodes),
        Action::Save { file: None, existing, kept, nodes } => kept.run(existing, nodes),
        Action::Verify { file } => {
            let (standalone, checked, _, (records, bytes)) =
                standalone::read(&file, drive::budget::default() / 2)?;
            println!(
                "{}: cluster {}, batch {}, {records} records, {bytes} bytes of state: intact",
                standalone.path.display(),
                checked.trailer.cluster,
                checked.trailer.index
            );
            Ok(())
        }
        Action::Replay(args) => replay::run(&args),
        Action::Restore { file, config, keys } => {
            let config = super::serve::checked(config.as_deref(), *keys, config::Args::default())?;
            let cluster = restore(&file, &config)?;
            println!("node {} of cluster {cluster} can start in {}", config.node, config.data.display());
            Ok(())
        }
    }
}

/// Makes the data directory of a founding member from a snapshot.
pub fn restore(file: &Path, config: &config::Config) -> Result<ClusterId, String> {
    let most = config.memory.unwrap_or_else(drive::budget::default) / 2;
    let (mut standalone, checked, machine, _) = standalone::read(file, most)?;
    let newest = machine.core().newest_life();
    drop(machine);
    drive::format_over(config, &checked, newest, &mut standalone).map_err(|e| e.to_string())
}
