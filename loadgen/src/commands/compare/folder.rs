//! Writes the results directory of a comparison for `loadgen report`. The metadata is written before the first run, and the
//! verdicts after the last run.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::{Map, Value, json};

use super::Side;
use crate::cluster::env;
use crate::commands::args::CompareArgs;
use crate::plan::workload;
use crate::plan::workload::Scale;
use crate::results;
use crate::results::redact::PathRedactor;
use crate::results::report::VERDICTS_FILE;

pub struct ResultsDir {
    dir: PathBuf,
    workload: String,
    side_labels: [String; 2],
}

/// Creates the results directory and writes its metadata. Fails if the directory already holds results or is not writable.
pub fn open(dir: &Path, args: &CompareArgs, a: &Side, b: &Side) -> Result<ResultsDir> {
    if dir.join("series.json").exists() {
        bail!("{} already contains results; pass another --results", dir.display());
    }
    results::prepare_dir(dir)?;
    let workload = args.load.workload.clone().unwrap_or_else(|| "load".into());
    let side_labels = match a.name() == b.name() {
        true => [format!("{}-a", a.name()), format!("{}-b", b.name())],
        false => [a.name().into(), b.name().into()],
    };
    let folder = ResultsDir { dir: dir.to_path_buf(), workload, side_labels };
    folder.write_metadata(args, [a, b])?;
    Ok(folder)
}

impl ResultsDir {
    fn write_metadata(&self, args: &CompareArgs, sides: [&Side; 2]) -> Result<()> {
        let workload = args.load.workload.as_deref().and_then(|name| workload::find(name).ok());
        let scale = if args.load.scale == Scale::Small { "small" } else { "full" };
        let description =
            workload.map_or("custom workload".into(), |workload| format!("{}, {scale} scale", workload.description));
        let command: Vec<String> = std::env::args().skip(1).collect();
        let series = json!({
            "title": format!("{} against {}: {}", self.side_labels[0], self.side_labels[1], self.workload),
            "about": format!("A is {}, B is {}; runs in the order A B B A.", self.side_labels[0], self.side_labels[1]),
            "command": format!("loadgen {}", command.join(" ")), "systems": self.side_labels,
            "workloads": [{ "name": self.workload, "of": self.workload, "what": description }],
        });
        let mut versions = Map::new();
        versions.insert("loadgen".into(), env!("CARGO_PKG_VERSION").into());
        for (side, label) in sides.into_iter().zip(&self.side_labels) {
            if let Side::Managed(system, paths) = side
                && let Some((name, version)) = system.version(paths)
            {
                // Use the side's label, so that two versions of one system get different keys.
                let name = if paths.program.is_some() { label.as_str() } else { name };
                versions.insert(name.into(), version);
            }
        }
        self.write("series.json", &series)?;
        self.write("env.json", &env::describe(Path::new(".")))?;
        self.write("versions.json", &versions.into())
    }

    /// Returns the directory for one run. `side` is 0 for system A and 1 for system B, and `round` names the pair of runs.
    pub fn run_dir(&self, side: usize, round: &str) -> PathBuf {
        self.dir.join("runs").join(&self.workload).join(&self.side_labels[side]).join(round)
    }

    /// Writes the result of the comparison without the individual runs, which have their own files.
    pub fn write_verdicts(&self, outcome: &Value) -> Result<()> {
        let mut verdicts = outcome.clone();
        verdicts.as_object_mut().expect("the outcome is an object").remove("pairs");
        self.write(VERDICTS_FILE, &verdicts)
    }

    fn write(&self, name: &str, value: &Value) -> Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, format!("{:#}\n", PathRedactor::from_env().redact_json(value)))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}
