//! Generates `results/README.md`, and the table and charts in the project's README.md, from the raw files of all folders.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::ReportFiles;
use super::axis::escape;
use super::folder::ResultsFolder;
use super::{site, tables};

pub fn generate(dir: &Path) -> Result<ReportFiles> {
    let mut folders: Vec<ResultsFolder> = Vec::new();
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    let (series, rest): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| path.join("series.json").exists());
    for path in series {
        folders.push(ResultsFolder::read(&path)?);
    }
    let mut files = vec![(dir.join("README.md"), overview(&folders) + &list_other_folders(&rest))];
    let parent_readme = fs::canonicalize(dir)
        .ok()
        .and_then(|dir| Some(dir.parent()?.join("README.md")))
        .filter(|readme| readme.exists());
    if let Some(readme) = parent_readme {
        let text = fs::read_to_string(&readme).with_context(|| format!("cannot read {}", readme.display()))?;
        let mut updated = replace_section(&text, "figures", &headline_table(&folders));
        let mut images = String::new();
        let charts = site::readme_charts(&folders);
        for (file, title, _) in &charts {
            let _ = writeln!(images, "<img src=\"results/{file}\" alt=\"{}\" align=\"top\">", escape(title));
        }
        if let Some(text) = replace_section(updated.as_ref().unwrap_or(&text), "charts", &images) {
            files.extend(charts.into_iter().map(|(file, _, svg)| (dir.join(file), svg)));
            updated = Some(text);
        }
        files.extend(updated.map(|text| (readme, text)));
    }
    for folder in &folders {
        files.push((folder.path.join("README.md"), tables::readme(folder)));
    }
    let read_errors = folders.into_iter().flat_map(|folder| folder.read_errors).collect();
    Ok(ReportFiles::from_texts(files, read_errors))
}

fn folder_name(folder: &ResultsFolder) -> String {
    folder.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Describes the commit and the machine on which a folder was measured.
fn provenance(folder: &ResultsFolder) -> String {
    let commit = folder.versions["commit"].as_str().unwrap_or("not recorded");
    format!("Commit {commit}, on {}.", tables::describe_hardware(&folder.env))
}

fn overview(folders: &[ResultsFolder]) -> String {
    let mut text = "# Results\n\nEach folder holds the raw files of one measurement: `env.json`, `versions.json`, \
        `commands.sh`, and in `runs.tar.gz` each run's `result.json`, percentile spectra \
        (`*.hgrm`) and series. Tables are made from them by `loadgen report --claims results`; a test fails if they \
        differ.\n"
        .to_string();
    if folders.is_empty() {
        text.push_str("\nNothing is published yet.\n");
    }
    for folder in folders {
        let name = folder_name(folder);
        let _ = writeln!(text, "\n## [{}]({name}/README.md)\n", folder.series.title);
        let runs: usize = folder.cells.iter().map(|cell| cell.runs.len()).sum();
        let (command, date) = (&folder.series.command, &folder.series.date);
        let _ = writeln!(text, "`{command}`, {date}, {runs} runs.\n\n{}", provenance(folder));
        if !folder.series.claims.is_empty() {
            let _ = writeln!(text, "\n{}", tables::claims_table(folder).trim_end());
        }
    }
    text
}

/// Lists the folders whose scripts generate their own README.md, each with that file's title.
fn list_other_folders(paths: &[PathBuf]) -> String {
    let line = |path: &PathBuf| {
        let page = fs::read_to_string(path.join("README.md")).ok()?;
        let title = page.lines().next()?.strip_prefix("# ")?;
        let name = path.file_name()?.to_string_lossy();
        Some(format!("- [{name}]({name}/README.md): {title}\n"))
    };
    let lines: String = paths.iter().filter_map(line).collect();
    if lines.is_empty() { lines } else { format!("\n## Other measurements\n\n{lines}") }
}

/// Returns a table of the headline claims of all folders. Only the newest measurement of each claim is shown.
fn headline_table(folders: &[ResultsFolder]) -> String {
    let mut text = "| what | measured | wanted | raw files |\n|---|---|---|---|\n".to_string();
    let mut sources: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (index, folder) in folders.iter().enumerate() {
        for claim in folder.series.claims.iter().filter(|claim| claim.headline) {
            let outcome = tables::evaluate_claim(folder, claim);
            let Some(ratio) = outcome.ratio else { continue };
            if folders[index + 1..].iter().any(|newer| has_headline(newer, &claim.what)) {
                continue;
            }
            let missed = if outcome.is_met == Some(false) { ", **missed**" } else { "" };
            let flag = if outcome.flags.is_empty() { String::new() } else { format!(" `{}`", outcome.flags) };
            let _ = writeln!(
                text,
                "| {} | {} ({} to {}){flag} | {}{missed} | [{n}](results/{n}/README.md) |",
                claim.what,
                tables::format_number(ratio.median),
                tables::format_number(ratio.min),
                tables::format_number(ratio.max),
                tables::format_target(claim),
                n = folder_name(folder)
            );
            sources.entry(provenance(folder)).or_default().insert(folder_name(folder));
        }
    }
    for (source, names) in &sources {
        let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
        let _ = if sources.len() == 1 { writeln!(text, "\n{source}") } else { writeln!(text, "\n{names}: {source}") };
    }
    if sources.is_empty() { "No figures are published yet.\n".into() } else { text }
}

/// Whether the folder has a result for the headline claim with this title.
fn has_headline(folder: &ResultsFolder, title: &str) -> bool {
    let mut claims = folder.series.claims.iter().filter(|claim| claim.headline && claim.what == title);
    claims.any(|claim| tables::evaluate_claim(folder, claim).ratio.is_some())
}

/// The comments that enclose a generated part of the README.md.
fn markers(section: &str) -> (String, String) {
    (format!("<!-- {section}: made by `loadgen report --claims results` -->"), format!("<!-- end of {section} -->"))
}

fn replace_section(text: &str, section: &str, new_text: &str) -> Option<String> {
    let (begin, end) = markers(section);
    let from = text.find(&begin)? + begin.len();
    let to = from + text[from..].find(&end)?;
    Some(format!("{}\n{new_text}{}", &text[..from], &text[to..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_markers_is_generated() {
        let (begin, end) = markers("figures");
        let text = format!("a\n{begin}\nold\n{end}\nb\n");
        let new_text = replace_section(&text, "figures", "new\n").expect("marked");
        assert_eq!(new_text, format!("a\n{begin}\nnew\n{end}\nb\n"));
        assert_eq!(replace_section(&new_text, "figures", "new\n"), Some(new_text.clone()));
        assert_eq!(replace_section(&text, "charts", "new"), None);
    }
}
