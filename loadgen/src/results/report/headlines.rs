//! `headlines.json`, in the parent of all results folders, selects the results that readers see first.
//! It names the folders of the standard comparison, and the rows of the table in the project's
//! README.md.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::conclusions::{Figure, Score};
use super::folder::ResultsFolder;
use super::tables::describe_hardware;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Headlines {
    /// The folders that answer the questions of `results/README.md`.
    comparison: Vec<String>,
    /// Sentences for the top of `results/targets.md`.
    pub notes: Vec<String>,
    rows: Vec<Row>,
}

/// One figure of one workload, for quorate and for a rival.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    #[serde(rename = "what")]
    description: String,
    folder: String,
    workload: String,
    figure: Figure,
    systems: [String; 2],
    /// The rival's name for readers.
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

    pub fn comparison<'a>(&self, folders: &'a [ResultsFolder]) -> Result<Vec<&'a ResultsFolder>> {
        self.comparison.iter().map(|name| find_folder(folders, name)).collect()
    }

    /// Formats the medians as a table, followed by the machines on which they were measured.
    pub fn table(&self, folders: &[ResultsFolder]) -> Result<String> {
        let mut text = "| measurement | quorate | rival | |\n|---|--:|--:|---|\n".to_string();
        let mut machines = BTreeSet::new();
        for row in &self.rows {
            let folder = find_folder(folders, &row.folder)?;
            let [own, rival] = row.systems.each_ref().map(|system| row.median(folder, system));

            let link = format!("results/{}/README.md#{}", row.folder, row.workload);
            writeln!(
                text,
                "| [{}]({link}) | {} | {} | {} |",
                row.description, own?, rival?, row.rival
            )?;
            machines.insert(describe_hardware(&folder.env));
        }

        if text.contains('†') {
            text += "\n† Some operations failed in these runs.\n";
        }
        for machine in machines {
            writeln!(text, "\nMachine: {machine}.")?;
        }
        Ok(text)
    }
}

fn find_folder<'a>(folders: &'a [ResultsFolder], name: &str) -> Result<&'a ResultsFolder> {
    let folder = folders.iter().find(|folder| folder.path.ends_with(name));
    folder.with_context(|| format!("headlines.json names {name}, which does not exist"))
}

impl Row {
    /// Formats the median of the system's valid runs, or the reason why it has none.
    fn median(&self, folder: &ResultsFolder, system: &str) -> Result<String> {
        let cell = folder.cell(&self.workload, system);
        let score = cell.and_then(|cell| Score::new(cell, self.figure, folder.series.rounds));
        let score = score.with_context(|| {
            let Row { folder, workload, .. } = self;
            format!("{folder} has no run of `{workload}` for {system}; correct headlines.json")
        })?;

        Ok(match score {
            Score::Measured(_) => format!("{score} {}", self.figure.unit()),
            _ => score.to_string(),
        })
    }
}
