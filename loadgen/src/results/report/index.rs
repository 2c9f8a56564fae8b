//! Makes `results/README.md` for all folders, and the figures and charts in the README.md above it, from raw files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use super::Made;
use super::axis::escape;
use super::folder::Folder;
use super::{site, tables};

pub fn make(dir: &Path) -> Result<Made, String> {
    let mut folders: Vec<Folder> = Vec::new();
    let list = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let mut paths: Vec<_> = list.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    let (series, rest): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| path.join("series.json").exists());
    for path in series {
        folders.push(Folder::read(&path)?);
    }
    let mut files = vec![(dir.join("README.md"), overview(&folders) + &others(&rest))];
    let above = fs::canonicalize(dir)
        .ok()
        .and_then(|dir| Some(dir.parent()?.join("README.md")))
        .filter(|readme| readme.exists());
    if let Some(readme) = above {
        let text = fs::read_to_string(&readme).map_err(|error| format!("{}: {error}", readme.display()))?;
        let mut made = replaced(&text, "figures", &figures(&folders));
        let mut images = String::new();
        let charts = site::for_readme(&folders);
        for (file, title, _) in &charts {
            let _ = writeln!(images, "<img src=\"results/{file}\" alt=\"{}\" align=\"top\">", escape(title));
        }
        if let Some(text) = replaced(made.as_ref().unwrap_or(&text), "charts", &images) {
            files.extend(charts.into_iter().map(|(file, _, svg)| (dir.join(file), svg)));
            made = Some(text);
        }
        files.extend(made.map(|text| (readme, text)));
    }
    for folder in &folders {
        files.push((folder.path.join("README.md"), tables::readme(folder)));
    }
    let broken = folders.into_iter().flat_map(|folder| folder.broken).collect();
    Ok(Made::of(files, broken))
}

fn name(folder: &Folder) -> String {
    folder.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Names the commit and the machine of a folder's tables.
fn origin(folder: &Folder) -> String {
    let commit = folder.versions["commit"].as_str().unwrap_or("not recorded");
    format!("Commit {commit}, on {}.", tables::hardware(&folder.env))
}

fn overview(folders: &[Folder]) -> String {
    let mut text = "# Results\n\nEach folder holds the raw files of one measurement: `env.json`, `versions.json`, \
        `commands.sh`, and in `runs.tar.gz` each run's `result.json`, histogram logs (`*.hlog`), percentile spectra \
        (`*.hgrm`) and series. Tables are made from them by `loadgen report --claims results`; a test fails if they \
        differ.\n"
        .to_string();
    if folders.is_empty() {
        text.push_str("\nNothing is published yet.\n");
    }
    for folder in folders {
        let name = name(folder);
        let _ = writeln!(text, "\n## [{}]({name}/README.md)\n", folder.series.title);
        let runs: usize = folder.cells.iter().map(|cell| cell.runs.len()).sum();
        let (command, date) = (&folder.series.command, &folder.series.date);
        let _ = writeln!(text, "`{command}`, {date}, {runs} runs.\n\n{}", origin(folder));
        if !folder.series.claims.is_empty() {
            let _ = writeln!(text, "\n{}", tables::claims(folder).trim_end());
        }
    }
    text
}

/// Lists the folders whose scripts make their own pages. Each appears with the title of its page.
fn others(paths: &[PathBuf]) -> String {
    let line = |path: &PathBuf| {
        let page = fs::read_to_string(path.join("README.md")).ok()?;
        let title = page.lines().next()?.strip_prefix("# ")?;
        let name = path.file_name()?.to_string_lossy();
        Some(format!("- [{name}]({name}/README.md): {title}\n"))
    };
    let lines: String = paths.iter().filter_map(line).collect();
    if lines.is_empty() { lines } else { format!("\n## Other measurements\n\n{lines}") }
}

/// A summary table of the headline figures of all folders. If a figure was measured more than once, the newest counts.
fn figures(folders: &[Folder]) -> String {
    let mut text = "| what | measured | wanted | raw files |\n|---|---|---|---|\n".to_string();
    let mut origins: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (nth, folder) in folders.iter().enumerate() {
        for claim in folder.series.claims.iter().filter(|claim| claim.headline) {
            let outcome = tables::judge(folder, claim);
            let Some(ratio) = outcome.ratio else { continue };
            if folders[nth + 1..].iter().any(|later| has(later, &claim.what)) {
                continue;
            }
            let missed = if outcome.reached == Some(false) { ", **missed**" } else { "" };
            let flag = if outcome.marks.is_empty() { String::new() } else { format!(" `{}`", outcome.marks) };
            let _ = writeln!(
                text,
                "| {} | {} ({} to {}){flag} | {}{missed} | [{n}](results/{n}/README.md) |",
                claim.what,
                tables::number(ratio.median),
                tables::number(ratio.min),
                tables::number(ratio.max),
                tables::wanted(claim),
                n = name(folder)
            );
            origins.entry(origin(folder)).or_default().insert(name(folder));
        }
    }
    for (origin, names) in &origins {
        let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
        let _ = if origins.len() == 1 {
            writeln!(text, "\n{origin}")
        } else {
            writeln!(text, "\n{names}: {origin}")
        };
    }
    if origins.is_empty() { "No figures are published yet.\n".into() } else { text }
}

/// Whether the folder has measured this headline.
fn has(folder: &Folder, what: &str) -> bool {
    let mut claims = folder.series.claims.iter().filter(|claim| claim.headline && claim.what == what);
    claims.any(|claim| tables::judge(folder, claim).ratio.is_some())
}

/// The comments that enclose a generated part of the README.md.
fn markers(part: &str) -> (String, String) {
    (format!("<!-- {part}: made by `loadgen report --claims results` -->"), format!("<!-- end of {part} -->"))
}

fn replaced(text: &str, part: &str, new: &str) -> Option<String> {
    let (begin, end) = markers(part);
    let from = text.find(&begin)? + begin.len();
    let to = from + text[from..].find(&end)?;
    Some(format!("{}\n{new}{}", &text[..from], &text[to..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_markers_is_generated() {
        let (begin, end) = markers("figures");
        let text = format!("a\n{begin}\nold\n{end}\nb\n");
        let new = replaced(&text, "figures", "new\n").expect("marked");
        assert_eq!(new, format!("a\n{begin}\nnew\n{end}\nb\n"));
        assert_eq!(replaced(&new, "figures", "new\n"), Some(new.clone()));
        assert_eq!(replaced(&text, "charts", "new"), None);
    }
}
