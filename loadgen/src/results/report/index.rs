//! Generates the README.md of each results folder. From all folders, it also generates
//! `results/README.md`, `results/targets.md` and the table in the project's README.md.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::conclusions;
use super::files::ReportFiles;
use super::folder::ResultsFolder;
use super::headlines::Headlines;
use super::page::{PAGE_FILE, Page};
use super::site::{self, ChartFile};
use super::tables;

const TARGETS_FILE: &str = "targets.md";
const FIGURES_BEGIN: &str = "<!-- figures: made by `loadgen report --claims results` -->";
const FIGURES_END: &str = "<!-- end of figures -->";

pub fn generate(dir: &Path) -> Result<ReportFiles> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    let (series_paths, other_paths): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| path.join("series.json").exists());
    let folders =
        series_paths.iter().map(|path| ResultsFolder::read(path)).collect::<Result<Vec<_>>>()?;
    let headlines = Headlines::read(dir)?;

    let mut output = ReportFiles::default();
    let targets = targets_page(&headlines.notes, &folders) + &list_other_folders(&other_paths);
    output.add(dir.join(TARGETS_FILE), targets);
    output.add(dir.join("README.md"), first_page(&headlines.comparison(&folders)?));

    let parent_readme =
        fs::canonicalize(dir).ok().and_then(|dir| Some(dir.parent()?.join("README.md")));
    if let Some(readme) = parent_readme.filter(|readme| readme.exists()) {
        let text = fs::read_to_string(&readme)
            .with_context(|| format!("cannot read {}", readme.display()))?;
        if let Some(text) = replace_figures(&text, &headlines.table(&folders)?) {
            output.add(readme, text);
        }
    }

    folders.iter().for_each(|folder| add_folder(folder, false, &mut output));
    Ok(output)
}

/// Adds the README of a folder, the charts of its ladders, its page, and its errors. A folder that
/// was published without a page gets one only with `creates_page`.
pub fn add_folder(folder: &ResultsFolder, creates_page: bool, output: &mut ReportFiles) {
    let mut readme = tables::readme(folder);
    for ChartFile { name, title, svg } in site::ladder_charts(folder) {
        readme += &format!("\n![{title}]({name})\n");
        output.add(folder.path.join(name), svg);
    }

    for ChartFile { name, svg, .. } in conclusions::charts(folder) {
        output.add(folder.path.join(name), svg);
    }

    output.add(folder.path.join("README.md"), readme);
    let page_path = folder.path.join(PAGE_FILE);
    if creates_page || page_path.exists() {
        output.add(page_path, Page::new(folder).html());
    }
    output.read_errors.extend_from_slice(&folder.read_errors);
}

/// Describes the commit and the machine on which a folder was measured.
fn provenance(folder: &ResultsFolder) -> String {
    let commit = folder.versions["commit"].as_str().unwrap_or("not recorded");
    format!("Commit {commit}, on {}.", tables::describe_hardware(&folder.env))
}

/// The conclusions of the standard comparison, which these folders hold.
fn first_page(folders: &[&ResultsFolder]) -> String {
    let mut text = String::from("# Results\n\n");
    if let Some(folder) = folders.first() {
        let _ = writeln!(text, "{}\n", folder.series.description);
        text += &conclusions::markdown_for_parent(folders);
    } else {
        text += "The standard comparison is not published yet.\n\n";
    }

    text += "## Sources\n\n";
    for folder in folders {
        let _ = writeln!(
            text,
            "- [{0}]({0}/README.md) has all runs. {1}",
            folder.name(),
            provenance(folder)
        );
    }
    text + &format!("- [Our own targets, and all other measurements]({TARGETS_FILE}).\n")
}

fn targets_page(notes: &[String], folders: &[ResultsFolder]) -> String {
    let notes: String = notes.iter().map(|note| format!("{note}\n")).collect();
    let mut text = format!(
        "# Our own targets, and all measurements\n\n\
         We set these targets ourselves. **Missed** does not mean that a rival was better: a target \
         may ask for ten times its rate.\n{notes}\nEach folder holds the raw files of one measurement: `env.json`, \
         `versions.json`, `suite.toml`, and in `runs.tar.gz` each run's `result.json`, percentile \
         spectra (`*.hgrm`) and time series. `loadgen report --claims results` generates the \
         tables from them, and a test fails if a table is stale.\n"
    );
    if folders.is_empty() {
        text.push_str("\nNothing is published yet.\n");
    }

    for folder in folders {
        let name = folder.name();
        let _ = writeln!(text, "\n## [{}]({name}/README.md)\n", folder.series.title);

        let run_count: usize = folder.cells.iter().map(|cell| cell.runs.len()).sum();
        let command = &folder.series.command;
        let date = &folder.series.date;
        let separator = if date.is_empty() { "" } else { ", " };
        let _ = writeln!(
            text,
            "`{command}`, {date}{separator}{run_count} runs.\n\n{}",
            provenance(folder)
        );
        if !folder.series.claims.is_empty() {
            let _ = writeln!(text, "\n{}", tables::claims_table(folder).trim_end());
        }
    }
    text
}

/// Returns a Markdown list of the folders that have a README.md of their own, with the title of
/// that file.
fn list_other_folders(paths: &[PathBuf]) -> String {
    let list_item = |path: &PathBuf| {
        let page = fs::read_to_string(path.join("README.md")).ok()?;
        let title = page.lines().next()?.strip_prefix("# ")?;
        let name = path.file_name()?.to_string_lossy();
        Some(format!("- [{name}]({name}/README.md): {title}\n"))
    };
    let lines: String = paths.iter().filter_map(list_item).collect();
    if lines.is_empty() { lines } else { format!("\n## Other measurements\n\n{lines}") }
}

/// Replaces the generated part of the project's README.md. Returns `None` if the file has no such
/// part.
fn replace_figures(text: &str, table: &str) -> Option<String> {
    let from = text.find(FIGURES_BEGIN)? + FIGURES_BEGIN.len();
    let to = from + text[from..].find(FIGURES_END)?;
    Some(format!("{}\n{table}{}", &text[..from], &text[to..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_markers_is_generated() {
        let text = |table| format!("a\n{FIGURES_BEGIN}\n{table}\n{FIGURES_END}\nb\n");
        assert_eq!(replace_figures(&text("old"), "new\n"), Some(text("new")));
        assert_eq!(replace_figures("no markers", "new\n"), None);
    }
}
