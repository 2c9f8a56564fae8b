//! A results folder on the disk: `series.json` has what was to be measured and what is claimed,
//! `runs/WORKLOAD/SYSTEM/ROUND/result.json` the results. All of `runs` may be in `runs.tar.gz`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::Deserialize;
use serde_json::Value;

/// `series.json`, written by the measuring script before it begins.
#[derive(Clone, Debug, Deserialize)]
pub struct Series {
    pub title: String,
    #[serde(default)]
    pub about: String,
    #[serde(default)]
    pub date: String,
    pub command: String,
    /// In the order of the tables.
    pub systems: Vec<String>,
    pub workloads: Vec<Workload>,
    #[serde(default)]
    pub claims: Vec<Claim>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Workload {
    pub name: String,
    pub what: String,
    /// Its name in `loadgen list`, if figures were published.
    #[serde(default)]
    pub of: String,
    /// Percentage of reads, for the curves.
    pub reads: Option<f64>,
    /// Clients, for the curves.
    pub clients: Option<f64>,
}

/// A target for one figure, or for its ratio to another system's.
#[derive(Clone, Debug, Deserialize)]
pub struct Claim {
    pub what: String,
    pub workload: String,
    /// A field of `result.json`; `/` leads into nested objects.
    pub figure: String,
    pub system: String,
    /// The system to compare with. Absent: the figure itself counts.
    pub over: Option<String>,
    /// The other system's workload, if it is a different one.
    pub over_workload: Option<String>,
    pub over_figure: Option<String>,
    pub least: Option<f64>,
    pub most: Option<f64>,
    /// No round may exceed this.
    pub worst: Option<f64>,
    /// A more ambitious target.
    pub aim: Option<f64>,
    /// Whether the project's README.md shows it.
    #[serde(default)]
    pub headline: bool,
}

#[derive(Clone, Debug)]
pub struct Run {
    /// Relative to the folder.
    pub path: String,
    /// Rounds with the same name were measured next to each other.
    pub round: String,
    pub result: Value,
}

#[derive(Clone, Debug)]
pub struct Cell {
    pub workload: String,
    pub system: String,
    pub runs: Vec<Run>,
    /// Rounds without figures, and the last line that each has left.
    pub failed: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct Folder {
    pub path: PathBuf,
    pub series: Series,
    pub env: Value,
    pub versions: Value,
    pub cells: Vec<Cell>,
    /// The result of `loadgen compare`.
    pub verdicts: Option<Value>,
    /// Result files that could not be read, with why.
    pub broken: Vec<String>,
    packed: Option<Rc<Packed>>,
}

impl Folder {
    pub fn read(path: &Path) -> Result<Folder, String> {
        if path.join("result.json").exists() && !path.join("series.json").exists() {
            return Err(format!(
                "{} is one run's; a report is of a folder with a series.json and runs/, as scripts/bench published and `loadgen compare` make them",
                path.display()
            ));
        }
        let series = json(&path.join("series.json"))?;
        let series: Series = serde_json::from_value(series)
            .map_err(|error| format!("{}: {error}", path.join("series.json").display()))?;
        let mut folder = Folder {
            path: path.to_path_buf(),
            env: json(&path.join("env.json"))?,
            versions: json(&path.join("versions.json"))?,
            cells: Vec::new(),
            verdicts: path.join(VERDICTS).exists().then(|| json(&path.join(VERDICTS))).transpose()?,
            broken: Vec::new(),
            packed: Packed::open(path)?.map(Rc::new),
            series,
        };
        let path = folder.file("");
        for workload in &folder.series.workloads {
            for system in &folder.series.systems {
                let below = format!("runs/{}/{system}", workload.name);
                let (workload, system) = (workload.name.clone(), system.clone());
                let mut cell = Cell { workload, system, runs: Vec::new(), failed: Vec::new() };
                for round in names(&path.join(&below)) {
                    let file = format!("{below}/{round}/result.json");
                    match json(&path.join(&file)) {
                        Ok(result) => cell.runs.push(Run { path: file, round, result }),
                        Err(why) if path.join(&file).exists() => folder.broken.push(why),
                        // The run has begun and never ended. It counts as failed only if it has left a reason.
                        Err(_) => {
                            let words = fs::read_to_string(path.join(&below).join(&round).join("failed.txt"));
                            let last =
                                words.ok().and_then(|words| Some(words.trim().lines().last()?.to_string()));
                            cell.failed.extend(last.map(|last| (round, last)));
                        }
                    }
                }
                folder.cells.push(cell);
            }
        }
        Ok(folder)
    }

    /// Where a file below `runs` can be read, even if the folder has only the archive.
    pub fn file(&self, below: &str) -> PathBuf {
        self.packed.as_ref().map_or(&self.path, |packed| &packed.0).join(below)
    }

    /// Reads a percentile file. Each point says that one in x samples took y milliseconds or more.
    pub fn spectrum(&self, run: &Run, lane: &str) -> Vec<(f64, f64)> {
        let text = fs::read_to_string(self.file(&run.spectrum(lane))).unwrap_or_default();
        text.lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| {
                let fields: Vec<f64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
                let [value, _, _, one_in] = fields[..] else { return None };
                one_in.is_finite().then_some((one_in.max(1.0), value))
            })
            .collect()
    }

    pub fn cell(&self, workload: &str, system: &str) -> Option<&Cell> {
        self.cells.iter().find(|cell| cell.workload == workload && cell.system == system)
    }
}

/// The file with the verdicts of a comparison.
pub const VERDICTS: &str = "compare.json";
/// Noise runs (A/A) are stored beside the rounds, and count towards no median. Two of them are a pair; a single one
/// belongs to round 1.
pub const NOISE: [&str; 2] = ["noise-1", "noise-2"];

impl Cell {
    pub fn rounds(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| !NOISE.contains(&run.round.as_str()))
    }

    pub fn figures(&self, name: &str) -> Vec<f64> {
        self.rounds().filter_map(|run| run.figure(name)).collect()
    }
}

impl Run {
    /// The percentile file of a lane, relative to the folder.
    pub fn spectrum(&self, lane: &str) -> String {
        format!("{}lat-{lane}.hgrm", self.path.trim_end_matches("result.json"))
    }

    pub fn figure(&self, name: &str) -> Option<f64> {
        name.split('/').try_fold(&self.result, |value, part| value.get(part))?.as_f64()
    }
}

/// Raw files from an archive, unpacked for as long as their folder is in use.
#[derive(Debug)]
struct Packed(PathBuf);

impl Packed {
    fn open(path: &Path) -> Result<Option<Packed>, String> {
        let archive = path.join("runs.tar.gz");
        if path.join("runs").exists() || !archive.exists() {
            return Ok(None);
        }
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let nth = COUNT.fetch_add(1, Ordering::Relaxed);
        let packed =
            Packed(std::env::temp_dir().join(format!("loadgen-report-{}-{nth}", std::process::id())));
        let local = |why: String| format!("{}: {why}", archive.display());
        fs::create_dir_all(&packed.0).map_err(|error| local(error.to_string()))?;
        let tar = Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(&packed.0).status();
        match tar {
            Ok(status) if status.success() => Ok(Some(packed)),
            Ok(status) => Err(local(format!("tar cannot unpack it ({status})"))),
            Err(error) => Err(local(format!("it takes `tar` to read it: {error}"))),
        }
    }
}

impl Drop for Packed {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// The sorted names in a directory.
pub fn names(dir: &Path) -> Vec<String> {
    let Ok(list) = fs::read_dir(dir) else { return Vec::new() };
    let mut names: Vec<String> =
        list.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

pub fn json(path: &Path) -> Result<Value, String> {
    let name = path.display();
    let text = fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
    serde_json::from_str(&text)
        .map_err(|error| format!("{name} is corrupt: {error}; move it away and measure that row again"))
}

/// Median, least and greatest.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    pub fn of(values: &[f64]) -> Option<Spread> {
        let mut values = values.to_vec();
        values.sort_by(f64::total_cmp);
        let middle = values.len() / 2;
        let median = match values.len() {
            0 => return None,
            odd if odd % 2 == 1 => values[middle],
            _ => (values[middle - 1] + values[middle]) / 2.0,
        };
        Some(Spread { median, min: values[0], max: values[values.len() - 1] })
    }
}
