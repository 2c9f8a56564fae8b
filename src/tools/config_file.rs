//! Reads a node's configuration from its file and flags.

use std::path::Path;

use anyhow::{Context as _, Result};
use quorate_runtime::config::{self, Config};

use crate::tools::error::Hint;

/// Reads `quorate serve` settings from a TOML file. `flag` is the option that supplied the path, for error messages.
pub fn read_args_file(file: &Path, flag: &str) -> Result<config::Args> {
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("cannot read {}", file.display()))
        .hint(format!("check {flag}"))?;
    config::Args::from_toml(&text).with_context(|| file.display().to_string())
}

/// Merges the flags, the file, and the settings of ZooKeeper's file, in this order of precedence, and checks them.
pub fn load_config(file: Option<&Path>, flags: config::Args, zoo_args: config::Args) -> Result<Config> {
    let merged = match file {
        None => flags.or(zoo_args),
        Some(file) => flags.or(read_args_file(file, "--config")?).or(zoo_args),
    };
    let online_cores = std::thread::available_parallelism().map_or(1, usize::from);
    let config = merged.check(online_cores);
    match file {
        Some(file) => config.with_context(|| file.display().to_string()),
        None => Ok(config?),
    }
}
