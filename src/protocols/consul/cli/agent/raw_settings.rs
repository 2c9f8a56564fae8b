//! Reads the settings from the flags, which use Go's syntax, and from the agent's configuration
//! files. Flags take precedence over files, and a later file takes precedence over an earlier one.
//! Values that are lists are concatenated.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use quorate_base::meter::Meter;
use quorate_consul::codecs::hcl;
use serde_json::{Map, Value};

use super::keys::{self, Effect, Key};
use super::settings::Settings;

/// The flags include `-help`, so the agent does not start.
#[derive(Debug, thiserror::Error)]
#[error("the flags include -help")]
pub struct HelpRequested;

/// The keys and values that were read, in order. Later entries take precedence.
#[derive(Default)]
pub struct RawSettings {
    values: Vec<(&'static Key, Value)>,
    unknown_keys: Vec<String>,
}

pub fn read(args: &[String]) -> Result<RawSettings> {
    let mut settings = RawSettings::default();
    let mut flags = Vec::new();
    let mut args = args.iter();

    while let Some(arg) = args.next() {
        let Some(name) = arg.strip_prefix("--").or(arg.strip_prefix('-')) else {
            bail!("{arg:?} is not a flag; `quorate consul agent -help` lists them");
        };
        let (name, value) = name
            .split_once('=')
            .map_or((name, None), |(name, value)| (name, Some(value.to_owned())));
        if matches!(name, "help" | "h") {
            bail!(HelpRequested);
        }

        let key = keys::find_by_flag(name);
        let is_config_flag = matches!(name, "config-file" | "config-dir" | "config-format");
        if key.is_none() && !is_config_flag {
            bail!("-{name} is not known; `quorate consul agent -help` lists the flags");
        }

        let value = match value {
            Some(value) => value,
            None if key.is_some_and(|key| key.is_switch) => "true".into(),
            None => args.next().cloned().with_context(|| format!("-{name} needs a value"))?,
        };
        match key {
            Some(key) => flags.push((key, Value::from(value))),
            None if name == "config-format" => {}
            None => config_files(Path::new(&value))?
                .iter()
                .try_for_each(|file| settings.read_file(file))?,
        }
    }

    settings.values.extend(flags);
    Ok(settings)
}

/// Returns `path` itself if it is a file. For a directory, returns its `.hcl` and `.json` files,
/// sorted by name.
fn config_files(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.into()]);
    }
    let entries = std::fs::read_dir(path).with_context(|| path.display().to_string())?;
    let is_config_file = |path: &PathBuf| {
        path.extension().is_some_and(|extension| extension == "hcl" || extension == "json")
    };
    let mut paths: Vec<PathBuf> =
        entries.flatten().map(|entry| entry.path()).filter(is_config_file).collect();
    paths.sort_unstable();
    Ok(paths)
}

impl RawSettings {
    fn read_file(&mut self, file: &Path) -> Result<()> {
        let error_context = || format!("cannot read {}", file.display());
        let text = std::fs::read_to_string(file).with_context(error_context)?;
        self.add(&hcl::parse(&text, &Meter::unlimited())?.with_context(error_context)?, "");
        Ok(())
    }

    /// Adds the keys of `object`, which is a whole file or a part of it. `prefix` is the dotted
    /// path of `object`, and empty for a file.
    pub fn add(&mut self, object: &Map<String, Value>, prefix: &str) {
        for (name, value) in object {
            let path = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
            match (keys::find_by_path(&path), value) {
                (_, Value::Object(inner)) if keys::has_nested_keys(&path) => self.add(inner, &path),
                // An array of objects stands for a block that occurs several times.
                (_, Value::Array(blocks))
                    if keys::has_nested_keys(&path) && blocks.iter().all(Value::is_object) =>
                {
                    blocks
                        .iter()
                        .filter_map(Value::as_object)
                        .for_each(|inner| self.add(inner, &path));
                }
                (Some(key), value) => self.values.push((key, value.clone())),
                // An unknown key inherits the effect of its parent object, if the table lists that
                // object.
                (None, value) => match keys::find_by_path(prefix).filter(|_| !prefix.is_empty()) {
                    Some(key) => self.values.push((key, value.clone())),
                    None => self.unknown_keys.push(path),
                },
            }
        }
    }

    /// Applies the values to `settings`. Returns warnings for unsupported and unknown keys.
    pub fn apply(self, settings: &mut Settings) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for (key, value) in self.values {
            let name = if key.path.is_empty() { key.flag } else { key.path };
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let is_default = text == key.default || text == "-1";
            match key.effect {
                Effect::Set(setter) => {
                    setter(settings, &value).with_context(|| name.to_string())?
                }
                Effect::Unsupported(hint) if !is_default => {
                    warnings.push(format!("{name} has no effect: {hint}"))
                }
                Effect::Rejected(hint) if !is_default => bail!("{name} is not supported: {hint}"),
                _ => {}
            }
        }
        if !self.unknown_keys.is_empty() {
            warnings.push(format!("ignoring unknown settings: {}", self.unknown_keys.join(", ")));
        }
        Ok(warnings)
    }
}
