//! The table of headline results in the project's README.md. `headlines.json`, in the parent of all
//! results folders, selects its rows.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::folder::{ResultsFolder, Summary};
use super::tables::{describe_hardware, format_number};

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Headlines {
    /// The sentences that follow the charts at the top of `results/README.md`.
    pub notes: Vec<String>,
    rows: Vec<Row>,
}

/// One metric of one workload, for quorate and for the first other system that has run it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    #[serde(rename = "what")]
    description: String,
    folder: String,
    workload: String,
    /// The metric's field in `result.json`.
    metric: String,
    unit: String,
    /// Dividing the metric by this number converts it to `unit`.
    divisor: Option<f64>,
    rival: String,
}

impl Headlines {
    /// Reads `headlines.json` in `dir`. Returns empty headlines if the file does not exist.
    pub fn read(dir: &Path) -> Result<Headlines> {
        let path = dir.join("headlines.json");
        if !path.exists() {
            return Ok(Headlines::default());
        }
        let text =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("cannot parse {}", path.display()))
    }

    /// Formats the medians as a table, followed by the machines on which they were measured.
    pub fn table(&self, folders: &[ResultsFolder]) -> Result<String> {
        let mut text = "| measurement | quorate | rival | |\n|---|--:|--:|---|\n".to_string();
        let mut machines = BTreeSet::new();
        for row in &self.rows {
            let folder = folders.iter().find(|folder| folder.path.ends_with(&row.folder));
            let folder = folder.with_context(|| {
                format!("headlines.json names {}, which does not exist", row.folder)
            })?;

            let quorate_median = row.median(folder, true)?;
            let rival_median = row.median(folder, false)?;
            let link = format!("results/{}/README.md#{}", row.folder, row.workload);
            writeln!(
                text,
                "| [{}]({link}) | {quorate_median} | {rival_median} | {} |",
                row.description, row.rival
            )?;
            machines.insert(describe_hardware(&folder.env));
        }

        for machine in machines {
            writeln!(text, "\nMachine: {machine}.")?;
        }
        Ok(text)
    }
}

impl Row {
    /// Formats the median over all rounds, of quorate or of its rival.
    fn median(&self, folder: &ResultsFolder, is_quorate: bool) -> Result<String> {
        let mut systems = folder
            .series
            .systems
            .iter()
            .filter(|system| system.starts_with("quorate") == is_quorate);
        let summary = systems.find_map(|system| {
            Summary::from_values(&folder.cell(&self.workload, system)?.metric_values(&self.metric))
        });

        let summary = summary.with_context(|| {
            let Row { folder, metric, workload, .. } = self;
            format!(
                "{folder} has no `{metric}` of `{workload}` for two systems; correct headlines.json"
            )
        })?;
        Ok(format!("{} {}", format_number(summary.median / self.divisor.unwrap_or(1.0)), self.unit))
    }
}
