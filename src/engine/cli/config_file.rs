//! Reads a node's configuration from its file and flags.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::builder::Resettable;
use clap::{ArgMatches, Args as _};
use quorate_base::ClusterId;
use quorate_server::config::{self, Config, RawConfig};
use quorate_server::{Registry, detect_topology};

use crate::error::Hint;

/// The flags that configure a node.
#[derive(clap::Args)]
pub struct ConfigArgs {
    /// The node's configuration file, in TOML with the flags below as keys. Flags override the
    /// file.
    #[arg(long)]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    engine_flags: config::Args,
    #[command(flatten)]
    other_flags: OtherFlags,
}

/// The values of the flags that are known only at run time: those of the protocols, and those of
/// other configuration formats.
struct OtherFlags(ArgMatches);

impl clap::FromArgMatches for OtherFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<OtherFlags, clap::Error> {
        Ok(OtherFlags(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = OtherFlags(matches.clone());
        Ok(())
    }
}

impl clap::Args for OtherFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// Adds the protocols' flags to each command at or below `command` that has `ConfigArgs`.
pub(crate) fn add_protocol_flags(command: clap::Command, registry: &Registry) -> clap::Command {
    let command = command.mut_subcommands(|command| add_protocol_flags(command, registry));
    if !command.get_groups().any(|group| Some(group.get_id()) == ConfigArgs::group_id().as_ref()) {
        return command;
    }

    // The doc comment of a protocol's keys would replace the description of the command.
    let about = Resettable::from(command.get_about().cloned());
    let long_about = Resettable::from(command.get_long_about().cloned());
    registry.protocols.augment_args(command).about(about).long_about(long_about)
}

/// The configuration file of another server, which `serve` and `format` also accept.
#[derive(Clone)]
pub struct ConfigFormat {
    /// The flag that names the file. Its value is a `PathBuf`.
    pub flag: clap::Arg,
    /// Loads the configuration, with the file's settings as defaults. The last argument is set if a
    /// founding member's data directory is about to be created.
    pub load: fn(&Registry, &ConfigArgs, &Path, bool) -> Result<LoadedConfig>,
}

pub struct LoadedConfig {
    pub config: Config,
    /// Messages about settings that have no effect, or that are dangerous.
    pub warnings: Vec<String>,
}

impl ConfigArgs {
    /// Returns the keys that the command line sets.
    pub fn flags(&self, registry: &Registry) -> Result<RawConfig> {
        let OtherFlags(matches) = &self.other_flags;
        let mut flags = RawConfig::new(registry);
        flags.engine = self.engine_flags.clone();
        flags.protocols = registry.protocols.args_from_matches(matches)?;
        Ok(flags)
    }

    pub fn load(&self, registry: &Registry) -> Result<Config> {
        self.load_with_defaults(registry, RawConfig::new(registry))
    }

    /// Merges the flags, the file and `defaults`, in this order of precedence, and validates the
    /// result.
    pub fn load_with_defaults(&self, registry: &Registry, defaults: RawConfig) -> Result<Config> {
        let file_keys = read_args_file(registry, self.config.as_deref(), "--config")?;
        self.check(self.flags(registry)?.or(file_keys).or(defaults))
    }

    /// Validates `keys`. An error names the configuration file, if there is one.
    pub fn check(&self, keys: RawConfig) -> Result<Config> {
        let config = keys.check(detect_topology());
        match &self.config {
            Some(file) => config.with_context(|| file.display().to_string()),
            None => Ok(config?),
        }
    }

    /// Like `load`, but also reads a file in one of `formats` if the command line names one.
    pub(crate) fn load_any_format(
        &self,
        registry: &Registry,
        formats: &[ConfigFormat],
        is_bootstrap: bool,
    ) -> Result<LoadedConfig> {
        let OtherFlags(matches) = &self.other_flags;
        for format in formats {
            if let Some(file) = matches.get_one::<PathBuf>(format.flag.get_id().as_str()) {
                return (format.load)(registry, self, file, is_bootstrap);
            }
        }
        Ok(LoadedConfig { config: self.load(registry)?, warnings: Vec::new() })
    }
}

/// Reads `quorate serve` settings from an optional TOML file. `flag` is the option that supplied
/// the path, for error messages.
pub fn read_args_file(registry: &Registry, file: Option<&Path>, flag: &str) -> Result<RawConfig> {
    let Some(file) = file else { return Ok(RawConfig::new(registry)) };
    let text = read_text(file, flag)?;
    RawConfig::from_toml(registry, &text).with_context(|| file.display().to_string())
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
