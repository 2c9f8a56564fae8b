//! Reads a results folder. `series.json` lists the planned measurements and the performance targets
//! (claims), and `runs/WORKLOAD/SYSTEM/ROUND/result.json` holds the results. The `runs` directory
//! may be archived as `runs.tar.gz`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::conclusions::Conclusions;

/// The contents of `series.json`, which the benchmark script writes before the first run.
#[derive(Clone, Debug, Deserialize)]
pub struct Series {
    pub title: String,
    #[serde(default, rename = "about")]
    pub description: String,
    #[serde(default)]
    pub date: String,
    pub command: String,
    /// The measured systems, in the order in which tables show them.
    pub systems: Vec<String>,
    pub workloads: Vec<Workload>,
    #[serde(default)]
    pub claims: Vec<Claim>,
    #[serde(default)]
    pub rounds: Rounds,
    pub conclusions: Option<Conclusions>,
}

/// How often a suite measures each system in a row.
#[derive(Clone, Copy, Debug, Default, Deserialize, serde::Serialize)]
pub struct Rounds {
    pub valid: usize,
    /// The limit on all runs, including the spoiled ones.
    pub attempts: usize,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Workload {
    pub name: String,
    #[serde(rename = "what")]
    pub description: String,
    /// The name of the underlying workload in `loadgen list`, used to look up published results.
    #[serde(default, rename = "of")]
    pub base: String,
}

/// A performance target for one metric, or for its ratio between two systems.
#[derive(Clone, Debug, Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields)]
pub struct Claim {
    #[serde(rename = "what")]
    pub description: String,
    pub workload: String,
    /// The metric's field in `result.json`. A `/` separates the keys of nested objects.
    #[serde(rename = "figure")]
    pub metric: String,
    pub system: String,
    /// The system with which `system` is compared. Without one, the target applies to the metric's
    /// value instead of a ratio.
    #[serde(rename = "over")]
    pub baseline_system: Option<String>,
    #[serde(rename = "over_workload")]
    pub baseline_workload: Option<String>,
    #[serde(rename = "over_figure")]
    pub baseline_metric: Option<String>,
    #[serde(rename = "least")]
    pub min_median: Option<f64>,
    #[serde(rename = "most")]
    pub max_median: Option<f64>,
    #[serde(rename = "worst")]
    pub max_per_round: Option<f64>,
    #[serde(rename = "aim")]
    pub stretch_goal: Option<f64>,
}

#[derive(Clone, Debug)]
pub struct Run {
    /// The path of the run's `result.json`, relative to the results folder.
    pub path: String,
    /// The name of the round. A round is one repetition of the measurement, in which all systems
    /// run back to back.
    pub round: String,
    pub result: Value,
}

/// All runs of one workload on one system, which make up one cell of the overview table.
#[derive(Clone, Debug)]
pub struct Cell {
    pub workload: String,
    pub system: String,
    pub runs: Vec<Run>,
    /// The name of each round that produced no result, with the last line of its `failed.txt`.
    pub failed_rounds: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct ResultsFolder {
    pub path: PathBuf,
    pub series: Series,
    pub env: Value,
    pub versions: Value,
    pub cells: Vec<Cell>,
    /// The result of `loadgen compare`.
    pub verdicts: Option<Value>,
    /// Error messages for the result files that could not be read.
    pub read_errors: Vec<String>,
    unpacked_archive: Option<Rc<UnpackedArchive>>,
}

impl ResultsFolder {
    pub fn read(path: &Path) -> Result<ResultsFolder> {
        if path.join("result.json").exists() && !path.join("series.json").exists() {
            bail!(
                "{} contains a single run; a report needs a folder with series.json, from `loadgen \
                 compare --results` or `loadgen suite`",
                path.display()
            );
        }

        let series = read_json(&path.join("series.json"))?;
        let series: Series = serde_json::from_value(series)
            .with_context(|| path.join("series.json").display().to_string())?;

        let verdicts_path = path.join(VERDICTS_FILE);
        let mut folder = ResultsFolder {
            path: path.to_path_buf(),
            env: read_json(&path.join("env.json"))?,
            versions: read_json(&path.join("versions.json"))?,
            cells: Vec::new(),
            verdicts: verdicts_path.exists().then(|| read_json(&verdicts_path)).transpose()?,
            read_errors: Vec::new(),
            unpacked_archive: UnpackedArchive::open(path)?.map(Rc::new),
            series,
        };

        let root = folder.file_path("");
        for workload in &folder.series.workloads {
            for system in &folder.series.systems {
                folder.cells.push(Cell::read(
                    &root,
                    &workload.name,
                    system,
                    &mut folder.read_errors,
                ));
            }
        }
        Ok(folder)
    }

    /// The last component of the folder's path. It begins with the date, so names sort by age.
    pub fn name(&self) -> String {
        let path = std::path::absolute(&self.path).unwrap_or_else(|_| self.path.clone());
        path.file_name().map_or("results".into(), |name| name.to_string_lossy().into_owned())
    }

    /// Resolves a path that is relative to the results folder. If `runs` is archived, the result
    /// points into the unpacked copy.
    pub fn file_path(&self, relative_path: &str) -> PathBuf {
        let root = self.unpacked_archive.as_ref().map_or(&self.path, |archive| &archive.dir);
        root.join(relative_path)
    }

    /// Reads the latency percentiles (the spectrum) of a run's `op_name` operations. A point (x, y)
    /// means that one in x operations took at least y milliseconds.
    pub fn spectrum(&self, run: &Run, op_name: &str) -> Vec<(f64, f64)> {
        let text =
            fs::read_to_string(self.file_path(&run.spectrum_path(op_name))).unwrap_or_default();
        text.lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| {
                let fields: Vec<f64> =
                    line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
                let [value, _, _, inverse_tail_fraction] = fields[..] else { return None };
                inverse_tail_fraction.is_finite().then_some((inverse_tail_fraction.max(1.0), value))
            })
            .collect()
    }

    /// The messages of `read_errors`, without the folder's own path.
    pub fn relative_read_errors(&self) -> impl Iterator<Item = String> {
        let prefix = self.file_path("").display().to_string();
        self.read_errors.iter().map(move |error| error.replace(&prefix, ""))
    }

    pub fn cell(&self, workload: &str, system: &str) -> Option<&Cell> {
        self.cells.iter().find(|cell| cell.workload == workload && cell.system == system)
    }
}

/// The name of the file in which `loadgen compare` stores its result.
pub const VERDICTS_FILE: &str = "compare.json";
/// The names of the rounds that measure the same system twice to estimate noise. They are excluded
/// from medians. If only the first noise round exists, it is paired with round 1.
pub const NOISE_ROUNDS: [&str; 2] = ["noise-1", "noise-2"];

impl Cell {
    /// Reads all rounds below `root`. A corrupt result is skipped and described in `errors`.
    fn read(root: &Path, workload: &str, system: &str, errors: &mut Vec<String>) -> Cell {
        let dir = format!("runs/{workload}/{system}");
        let mut runs = Vec::new();
        let mut failed_rounds = Vec::new();
        for round in list_dir(&root.join(&dir)) {
            let path = format!("{dir}/{round}/result.json");
            let file = root.join(&path);
            match read_json(&file) {
                Ok(result) => runs.push(Run { path, round, result }),
                Err(error) if file.exists() => errors.push(format!("{error:#}")),
                // The run started but never finished. It counts as failed only if it left a
                // `failed.txt`.
                Err(_) => {
                    let log =
                        fs::read_to_string(file.with_file_name("failed.txt")).unwrap_or_default();
                    failed_rounds
                        .extend(log.trim().lines().last().map(|line| (round, line.into())));
                }
            }
        }

        Cell { workload: workload.into(), system: system.into(), runs, failed_rounds }
    }

    pub fn rounds(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| !NOISE_ROUNDS.contains(&run.round.as_str()))
    }

    pub fn metric_values(&self, name: &str) -> Vec<f64> {
        self.rounds().filter_map(|run| run.metric(name)).collect()
    }
}

impl Run {
    /// The path of the percentile file for `op_name`, relative to the results folder.
    pub fn spectrum_path(&self, op_name: &str) -> String {
        format!("{}lat-{op_name}.hgrm", self.path.trim_end_matches("result.json"))
    }

    pub fn metric(&self, name: &str) -> Option<f64> {
        self.result.pointer(&format!("/{name}"))?.as_f64()
    }
}

/// A temporary directory with the contents of `runs.tar.gz`. It is removed on drop.
#[derive(Debug)]
struct UnpackedArchive {
    dir: PathBuf,
}

impl UnpackedArchive {
    fn open(path: &Path) -> Result<Option<UnpackedArchive>> {
        let archive = path.join("runs.tar.gz");
        if path.join("runs").exists() || !archive.exists() {
            return Ok(None);
        }

        static COUNT: AtomicU32 = AtomicU32::new(0);
        let index = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir =
            std::env::temp_dir().join(format!("loadgen-report-{}-{index}", std::process::id()));
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let unpacked_archive = UnpackedArchive { dir };

        let mut tar = Command::new("tar");
        let tar_result =
            tar.arg("-xzf").arg(&archive).arg("-C").arg(&unpacked_archive.dir).status();
        let status = tar_result
            .with_context(|| format!("cannot run `tar` to unpack {}", archive.display()))?;
        ensure!(status.success(), "tar cannot unpack {} ({status})", archive.display());
        Ok(Some(unpacked_archive))
    }
}

impl Drop for UnpackedArchive {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Returns the sorted names of the entries in a directory.
pub fn list_dir(dir: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let mut names: Vec<String> =
        entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

pub fn read_json(path: &Path) -> Result<Value> {
    let file_name = path.display();
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {file_name}"))?;
    serde_json::from_str(&text).map_err(|error| {
        anyhow!("{file_name} is corrupt: {error}; move it away and measure that row again")
    })
}

/// The median, minimum and maximum of a set of values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Summary {
    pub fn from_values(values: &[f64]) -> Option<Summary> {
        let mut values = values.to_vec();
        values.sort_by(f64::total_cmp);

        let middle = values.len() / 2;
        let median = match values.len() {
            0 => return None,
            len if len % 2 == 1 => values[middle],
            _ => (values[middle - 1] + values[middle]) / 2.0,
        };
        Some(Summary { median, min: values[0], max: values[values.len() - 1] })
    }
}
