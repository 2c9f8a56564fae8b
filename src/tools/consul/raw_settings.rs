//! Reads the settings: flags in Go's syntax, and agent files. Flags take precedence over files, and later files over earlier
//! ones; lists are merged.

use std::path::{Path, PathBuf};

use quorate_wire::hcl;
use serde_json::{Map, Value};

use super::keys::{self, Effect, Key};
use super::settings::Settings;

/// Why the server does not start.
#[derive(Debug, PartialEq, Eq)]
pub enum Stop {
    Help,
    Refused(String),
}

/// Each key with its value; later ones take precedence.
#[derive(Default)]
pub struct RawSettings {
    values: Vec<(&'static Key, Value)>,
    unknown: Vec<String>,
}

pub fn read(args: &[String]) -> Result<RawSettings, Stop> {
    let (mut raw, mut flags, mut args) = (RawSettings::default(), Vec::new(), args.iter());
    let refused = |why: String| Stop::Refused(why);
    while let Some(arg) = args.next() {
        let Some(name) = arg.strip_prefix("--").or(arg.strip_prefix('-')) else {
            return Err(refused(format!("{arg:?} is not a flag; `quorate consul agent -help` lists them")));
        };
        let (name, value) =
            name.split_once('=').map_or((name, None), |(name, value)| (name, Some(value.to_owned())));
        if matches!(name, "help" | "h") {
            return Err(Stop::Help);
        }
        let key = keys::of_flag(name);
        let is_of_files = matches!(name, "config-file" | "config-dir" | "config-format");
        if key.is_none() && !is_of_files {
            return Err(refused(format!(
                "-{name} is not known; `quorate consul agent -help` lists the flags"
            )));
        }
        let value = match value {
            Some(value) => value,
            None if key.is_some_and(|key| key.is_switch) => "true".into(),
            None => args.next().cloned().ok_or_else(|| refused(format!("-{name} needs a value")))?,
        };
        match key {
            Some(key) => flags.push((key, Value::from(value))),
            None if name == "config-format" => {}
            None => files(Path::new(&value)).and_then(|all| raw.read_files(&all)).map_err(refused)?,
        }
    }
    raw.values.extend(flags);
    Ok(raw)
}

/// Returns the file, or the files of a directory in the order of their names.
fn files(path: &Path) -> Result<Vec<PathBuf>, String> {
    if !path.is_dir() {
        return Ok(vec![path.into()]);
    }
    let entries = std::fs::read_dir(path).map_err(|why| format!("{}: {why}", path.display()))?;
    let is_ours = |path: &PathBuf| path.extension().is_some_and(|end| end == "hcl" || end == "json");
    let mut all: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_ours).collect();
    all.sort();
    Ok(all)
}

impl RawSettings {
    fn read_files(&mut self, files: &[PathBuf]) -> Result<(), String> {
        for file in files {
            let wrong = |why: String| format!("{}: {why}", file.display());
            let text = std::fs::read_to_string(file).map_err(|why| wrong(why.to_string()))?;
            self.add(&hcl::parse(&text).map_err(|why| wrong(why.to_string()))?, "");
        }
        Ok(())
    }

    /// Adds the keys of a file, or of an object within it.
    pub fn add(&mut self, object: &Map<String, Value>, within: &str) {
        for (name, value) in object {
            let path = if within.is_empty() { name.clone() } else { format!("{within}.{name}") };
            match (keys::at(&path), value) {
                (_, Value::Object(inner)) if keys::has_within(&path) => self.add(inner, &path),
                // A block that occurs several times.
                (_, Value::Array(all)) if keys::has_within(&path) && all.iter().all(Value::is_object) => {
                    all.iter().filter_map(Value::as_object).for_each(|inner| self.add(inner, &path));
                }
                (Some(key), value) => self.values.push((key, value.clone())),
                // An unknown key in an object that is known as a whole.
                (None, value) => match keys::at(within).filter(|_| !within.is_empty()) {
                    Some(key) => self.values.push((key, value.clone())),
                    None => self.unknown.push(path),
                },
            }
        }
    }

    /// Applies the values to the settings. Returns warnings for those without an effect.
    pub fn apply(self, settings: &mut Settings) -> Result<Vec<String>, String> {
        let mut warnings = Vec::new();
        for (key, value) in self.values {
            let name = if key.path.is_empty() { key.flag } else { key.path };
            let shown = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let is_usual = shown == key.usual || shown == "-1";
            match key.effect {
                Effect::Sets(set) => set(settings, &value).map_err(|why| format!("{name}: {why}"))?,
                Effect::Lacks(instead) if !is_usual => {
                    warnings.push(format!("{name} has no effect: {instead}"));
                }
                Effect::Refused(instead) if !is_usual => return Err(format!("{name} is refused: {instead}")),
                _ => {}
            }
        }
        if !self.unknown.is_empty() {
            warnings.push(format!("ignoring unknown settings: {}", self.unknown.join(", ")));
        }
        Ok(warnings)
    }
}
