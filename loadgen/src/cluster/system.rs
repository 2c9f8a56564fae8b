//! How to start a system under test. `loadgen/systems.toml` has the built-in systems, and a suite
//! can add its own.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use toml::Table;

use crate::types::Protocol;

const BUILT_IN_SYSTEMS: &str = include_str!("../../systems.toml");
/// The number of ports that each node may use.
pub const PORTS_PER_NODE: u16 = 10;
pub const NODES_MAX: u16 = 50;

/// `loadgen/suites/README.md` describes the fields.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct System {
    pub name: String,
    pub protocol: Protocol,
    pub program: PathBuf,
    pub install: Option<String>,
    pub start: String,
    #[serde(default)]
    pub functions: String,
    pub version: Option<String>,
    pub is_leader: Option<String>,
    #[serde(default)]
    pub ports: BTreeMap<String, u16>,
    #[serde(default = "default_node_count")]
    pub nodes: u16,
    #[serde(default)]
    pub tls: bool,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    #[serde(default)]
    pub flags: String,
    #[serde(default)]
    pub warmup_secs: u64,
}

fn default_node_count() -> u16 {
    3
}

/// Replaces `{bin}` by the directory of loadgen, and `{cache}` by that of the installed systems.
pub fn expand_dirs(text: &str) -> String {
    let var = |name| std::env::var(name).ok();
    let user_cache =
        var("XDG_CACHE_HOME").unwrap_or_else(|| var("HOME").unwrap_or_default() + "/.cache");
    let program = std::env::current_exe().unwrap_or_default();

    text.replace("{cache}", &var("QUORATE_PEERS").unwrap_or(user_cache + "/quorate-peers"))
        .replace("{bin}", &program.parent().unwrap_or(Path::new(".")).to_string_lossy())
}

/// The systems that another system may name as its `base`.
pub struct Catalogue(Vec<Table>);

impl Catalogue {
    pub fn built_in() -> Catalogue {
        let file: BTreeMap<String, Vec<Table>> =
            toml::from_str(BUILT_IN_SYSTEMS).expect("the file is valid");
        let mut catalogue = Catalogue(Vec::new());
        for table in file.into_values().flatten() {
            catalogue.add(table).expect("the system is valid");
        }
        catalogue
    }

    /// Adds a system. It inherits the fields of its `base`, or of the known system with its name.
    pub fn add(&mut self, mut table: Table) -> Result<System> {
        let name = table.get("name").cloned().context("a system has no name")?;
        let base_name = table.remove("base").unwrap_or(name.clone());
        let mut fields = match self.0.iter().rfind(|other| other["name"] == base_name) {
            Some(base) => base.clone(),
            None if base_name == name && table.contains_key("start") => Table::new(),
            None => {
                let names =
                    Vec::from_iter(self.0.iter().filter_map(|other| other["name"].as_str()));
                bail!("there is no system {base_name}; choose one of {}", names.join(", "));
            }
        };
        fields.extend(table);

        let mut system: System =
            fields.clone().try_into().with_context(|| format!("system {name}"))?;
        system.program = expand_dirs(&system.program.to_string_lossy()).into();
        system.ports.entry(system.protocol.cluster_file_key().into()).or_insert(0);

        ensure!(
            system.ports.values().all(|port| *port < PORTS_PER_NODE),
            "system {name}: ports are offsets from 0 to 9"
        );
        ensure!(
            (1..=NODES_MAX).contains(&system.nodes),
            "system {name}: nodes must be from 1 to {NODES_MAX}"
        );

        self.0.push(fields);
        Ok(system)
    }
}

impl System {
    /// Parses `NAME` or `NAME@PROGRAM`.
    pub fn parse(text: &str) -> Result<System> {
        let fields = ["name", "program"].into_iter().zip(text.splitn(2, '@'));
        let table = fields.map(|(key, value)| (key.into(), value.into())).collect();
        let system = Catalogue::built_in().add(table)?;
        system.check_installed().map(|()| system)
    }

    pub fn check_installed(&self) -> Result<()> {
        let advice =
            self.install.as_ref().map_or(String::new(), |command| format!(", or run `{command}`"));
        ensure!(
            self.program.exists(),
            "{:?} does not exist; name the program of {}{advice}",
            self.program,
            self.name
        );
        Ok(())
    }
}
