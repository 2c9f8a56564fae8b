//! Generates the static site, which consists of pages with inline SVG charts and copies of their
//! raw files. It uses no scripts or external resources. The module `runs` builds the charts,
//! `figure` adds titles and notes, and `html` arranges the charts in pages.

pub mod figure;
pub mod html;
pub mod runs;
mod section;

use std::collections::BTreeSet;
use std::fs;
use std::path::{self, Path};

use anyhow::{Context, Result, bail};
use figure::{Figure, Topic};
use section::Section;

use super::files::ReportFiles;
use super::folder::{self, ResultsFolder};

/// A chart that a README.md embeds.
pub struct ChartFile {
    pub name: String,
    pub title: String,
    pub svg: String,
}

impl ChartFile {
    fn new(name: String, figure: &Figure) -> ChartFile {
        ChartFile { name, title: figure.title.clone(), svg: figure.standalone_svg() }
    }
}

/// Generates the site for `dir`, which is either one results folder or the parent of several.
pub fn generate(dir: &Path, out: &Path) -> Result<ReportFiles> {
    let absolute = |path: &Path| path::absolute(path).with_context(|| path.display().to_string());
    if absolute(out)?.starts_with(absolute(dir)?) {
        let out = out.display();
        let dir = dir.display();
        bail!(
            "--site {out} would write into the results in {dir}; name another folder for the site"
        );
    }

    let mut paths = vec![dir.to_path_buf()];
    paths.extend(folder::list_dir(dir).iter().map(|name| dir.join(name)));
    let mut sections = Vec::new();
    let mut output = ReportFiles::default();
    for path in paths {
        if path.join("series.json").exists() {
            let mut folder = ResultsFolder::read(&path)?;
            output.read_errors.append(&mut folder.read_errors);
            let section = Section::from_folder(&folder);
            copy_raw_files(&section, &folder, out, &mut output)?;
            sections.push(section);
        }
    }

    if sections.iter().all(|section| section.figures.is_empty()) {
        bail!(
            "{} has no results to draw; name the folder of `loadgen compare --results`, or one \
             that contains such folders",
            dir.display()
        );
    }

    for (name, page) in html::pages(&sections) {
        output.add(out.join(name), page);
    }
    Ok(output)
}

/// Adds copies of the raw files that a section links to.
fn copy_raw_files(
    section: &Section,
    folder: &ResultsFolder,
    out: &Path,
    output: &mut ReportFiles,
) -> Result<()> {
    if section.figures.is_empty() {
        return Ok(());
    }

    let rows = section.figures.iter().flat_map(|figure| &figure.rows);
    let chart_files: BTreeSet<&str> =
        rows.flat_map(|row| &row.files).map(|(_, file)| file.as_str()).collect();
    let metadata = section.metadata_files().map(|file| (file, section.path.join(file)));

    for (file, source) in
        chart_files.into_iter().map(|file| (file, folder.file_path(file))).chain(metadata)
    {
        let bytes =
            fs::read(&source).with_context(|| format!("cannot read {}", source.display()))?;
        output.add(out.join(html::raw_path(section, file)), bytes);
    }
    Ok(())
}

/// Returns a folder's charts of latency over throughput.
pub fn ladder_charts(folder: &ResultsFolder) -> Vec<ChartFile> {
    let name = folder.path.file_name().unwrap_or_default().to_string_lossy();
    let figures = runs::figures(folder, &name);

    let ladders = (1..).zip(figures.iter().filter(|figure| figure.topic == Topic::Load));
    ladders.map(|(number, figure)| ChartFile::new(format!("ladder-{number}.svg"), figure)).collect()
}
