//! Identifies the programs of a suite by their SHA-256 hashes, so that one report never mixes the
//! results of two builds.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use ring::digest;
use serde_json::{Value, json};

use crate::cluster::system::System;

/// The hashes of the programs at the start of this command.
pub struct Programs {
    loadgen: String,
    /// The hash of each installed system's program, by the system's name.
    servers: BTreeMap<String, String>,
}

impl Programs {
    pub fn read(systems: &[System]) -> Result<Programs> {
        let mut servers = BTreeMap::new();
        for system in systems.iter().filter(|system| system.program.exists()) {
            servers.insert(system.name.clone(), hash(&system.program)?);
        }
        Ok(Programs { loadgen: hash(Path::new("/proc/self/exe"))?, servers })
    }

    /// The value of `sha256` in a result of `system`.
    pub fn to_json(&self, system: &System) -> Value {
        json!({ "loadgen": self.loadgen, "server": self.servers.get(&system.name) })
    }

    /// Fails unless the same programs have produced `result`. A system that is not installed any
    /// more is not compared.
    pub fn check_result(&self, system: &System, result: &Value) -> Result<()> {
        let recorded = &result["sha256"];
        ensure!(
            recorded["loadgen"] == self.loadgen,
            "it was measured with another build of loadgen"
        );

        let is_same_server =
            self.servers.get(&system.name).is_none_or(|hash| recorded["server"] == *hash);
        ensure!(
            is_same_server,
            "it was measured with another program than {}",
            system.program.display()
        );
        Ok(())
    }

    pub fn check_unchanged(&self, system: &System) -> Result<()> {
        let is_unchanged = self.servers.get(&system.name) == Some(&hash(&system.program)?);
        ensure!(
            is_unchanged,
            "{} has changed during the suite; restore it to continue",
            system.program.display()
        );
        Ok(())
    }
}

/// Hashes a file as `sha256sum` does, or the names and contents of all files in a folder.
fn hash(path: &Path) -> Result<String> {
    let mut context = digest::Context::new(&digest::SHA256);
    add_path(&mut context, path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(hex::encode(context.finish()))
}

fn add_path(context: &mut digest::Context, path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        return add_file(context, path);
    }

    let entries = fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.file_name()));
    let mut names = entries.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    for name in names {
        context.update(name.as_encoded_bytes());
        add_path(context, &path.join(name))?;
    }
    Ok(())
}

fn add_file(context: &mut digest::Context, path: &Path) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(256 << 10, File::open(path)?);
    while let bytes @ [_, ..] = reader.fill_buf()? {
        let length = bytes.len();
        context.update(bytes);
        reader.consume(length);
    }
    Ok(())
}
