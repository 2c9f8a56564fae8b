//! Reads a node's configuration from its file and flags.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use quorate_base::ClusterId;
use quorate_runtime::config::{self, Config};

use crate::tools::error::Hint;

/// The flags that configure a node.
#[derive(Default, clap::Args)]
pub struct ConfigArgs {
    /// The node's configuration file, in TOML with the flags below as keys. Flags override the
    /// file.
    #[arg(long)]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub flags: config::Args,
}

impl ConfigArgs {
    pub fn load(&self) -> Result<Config> {
        self.load_with_defaults(config::Args::default())
    }

    /// Merges the flags, the file and `defaults`, in this order of precedence, and validates the
    /// result.
    pub fn load_with_defaults(&self, defaults: config::Args) -> Result<Config> {
        let file_args = read_args_file(self.config.as_deref(), "--config")?;
        let config =
            self.flags.clone().or(file_args).or(defaults).check(quorate_runtime::detect_topology());
        match &self.config {
            Some(file) => config.with_context(|| file.display().to_string()),
            None => Ok(config?),
        }
    }
}

/// Reads `quorate serve` settings from an optional TOML file. `flag` is the option that supplied
/// the path, for error messages.
pub fn read_args_file(file: Option<&Path>, flag: &str) -> Result<config::Args> {
    let Some(file) = file else { return Ok(config::Args::default()) };
    config::Args::from_toml(&read_text(file, flag)?).with_context(|| file.display().to_string())
}

/// Reads the file that the option `flag` names.
pub fn read_text(file: &Path, flag: &str) -> Result<String> {
    let text =
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()));
    text.hint(format!("check {flag}"))
}

/// Returns the line that a command prints after it has created a data directory.
pub fn ready_message(config: &Config, cluster: ClusterId) -> String {
    format!("node {} of cluster {cluster} can start in {}", config.node, config.data_dir.display())
}
