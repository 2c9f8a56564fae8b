//! The flags of `quorate dev`, and the settings that plug-ins add.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use quorate_server::config::Size;

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub(super) action: Option<Action>,
    /// Number of nodes [default: as many as DIR has, 1 for a new cluster]
    #[arg(long)]
    pub(super) nodes: Option<u8>,
    /// Directory of the cluster; an existing cluster is resumed.
    #[arg(long, default_value = "./quorate-data", global = true)]
    pub(super) data: PathBuf,
    /// Number to add to every port.
    #[arg(long)]
    pub(super) port_offset: Option<u16>,
    /// Maximum client connections per node [default: as in its configuration]
    #[arg(long)]
    pub(super) max_connections: Option<usize>,
    /// Number of cores among which each node divides its work [default: its share of the machine's]
    #[arg(long)]
    pub(super) cores: Option<usize>,
    /// Disk space for all nodes together, such as 20G [default: the space of the file system]
    #[arg(long)]
    pub(super) disk: Option<Size>,
    /// Memory for each node, such as 2G [default: an equal share of four fifths of the machine's]
    #[arg(long)]
    pub(super) memory: Option<Size>,
    /// More flags of `quorate serve` for each node.
    #[arg(last = true)]
    pub(super) serve_flags: Vec<String>,
}

#[derive(clap::Subcommand)]
pub(super) enum Action {
    /// Restart a dead node of a running `quorate dev`.
    Restart {
        /// The node's id.
        id: u8,
        /// The binary to start, for example to try another release on one node [default: the one
        /// that runs the others]
        #[arg(long)]
        program: Option<PathBuf>,
    },
}

#[derive(Default)]
pub struct PluginSettings {
    /// Lines for the configuration of each new node.
    pub config: String,
    /// Flags for each node.
    pub flags: Vec<&'static str>,
}

/// Returns the error for a file in the cluster's directory.
pub(super) fn path_error(path: &Path, error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("{}: {error}; check --data", path.display())
}
