//! Writes the results folder of a comparison or a suite, in the form that `loadgen report` reads.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::deployment::Deployment;
use crate::cluster::system::expand_dirs;
use crate::hosts::inventory::Inventory;
use crate::hosts::quote;
use crate::results;
use crate::results::redact::PathRedactor;
use crate::results::report::{PAGE_FILE, read_json};

pub struct ResultsDir {
    pub dir: PathBuf,
    versions: Value,
    /// Removes a temporary folder.
    temp_dir: Option<TempDir>,
}

impl ResultsDir {
    /// Creates the folder, or continues it. `series` lists the planned measurements.
    pub fn open(dir: &Path, mut series: Value, inventory: &Inventory) -> Result<ResultsDir> {
        results::prepare_dir(dir)?;

        let mut versions = read_json(&dir.join("versions.json"))
            .unwrap_or(json!({ "loadgen": env!("CARGO_PKG_VERSION") }));
        // `scripts/build` leaves this file beside the programs.
        if let Ok(commit) = fs::read_to_string(expand_dirs("{bin}/commit")) {
            versions["commit"] = commit.trim().into();
        }

        let words = std::env::args()
            .skip(1)
            .map(|word| if word.contains(' ') { quote(&word) } else { word });
        series["command"] = format!("loadgen {}", Vec::from_iter(words).join(" ")).into();

        let folder = ResultsDir { dir: dir.into(), versions, temp_dir: None };
        folder.write("series.json", &series)?;
        folder.write("env.json", &inventory.describe()?)?;
        folder.write("versions.json", &folder.versions).map(|()| folder)
    }

    /// Creates a folder that lasts only as long as the returned value.
    pub fn temporary(series: Value, inventory: &Inventory) -> Result<ResultsDir> {
        let temp_dir = TempDir::with_prefix("loadgen-compare-")
            .context("cannot create a temporary folder; pass --results")?;
        let folder = ResultsDir::open(temp_dir.path(), series, inventory)?;
        Ok(ResultsDir { temp_dir: Some(temp_dir), ..folder })
    }

    /// Returns the path of the page. That of a temporary folder replaces the previous one in the
    /// user's cache.
    pub fn keep_page(&self) -> Result<PathBuf> {
        let page = self.dir.join(PAGE_FILE);
        if self.temp_dir.is_none() {
            return Ok(page);
        }

        let cache = env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
        let path = cache.context("there is no home directory")?.join("loadgen/comparison.html");
        write_text(&path, &fs::read_to_string(page)?).map(|()| path)
    }

    pub fn add_version(&mut self, label: &str, cluster: &Deployment) -> Result<()> {
        if self.versions.get(label).is_none() {
            self.versions[label] = cluster.version().into();
        }
        self.write("versions.json", &self.versions)
    }

    pub fn run_dir(&self, workload: &str, system: &str, round: usize) -> PathBuf {
        run_dir(&self.dir, workload, system, round)
    }

    pub fn write(&self, name: &str, value: &Value) -> Result<()> {
        let value = PathRedactor::from_env().redact_json(value);
        write_text(&self.dir.join(name), &format!("{value:#}\n"))
    }
}

pub fn announcement(page: &Path) -> String {
    format!("The page with the answer is {}", page.display())
}

/// The folder of one run in the results folder `dir`.
pub fn run_dir(dir: &Path, workload: &str, system: &str, round: usize) -> PathBuf {
    dir.join(format!("runs/{workload}/{system}/{round}"))
}

pub fn write_text(path: &Path, text: &str) -> Result<()> {
    let result = path.parent().map_or(Ok(()), fs::create_dir_all);
    let result = result.and_then(|()| fs::write(path, PathRedactor::from_env().redact_text(text)));
    result.with_context(|| format!("cannot write {}", path.display()))
}
