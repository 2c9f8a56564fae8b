//! Generates the static site, which consists of pages with inline SVG charts and copies of their
//! raw files. It uses no scripts or external resources. The module `runs` builds the charts,
//! `figure` adds titles and notes, and `html` arranges the charts in pages.

mod figure;
mod html;
mod runs;

use std::collections::BTreeSet;
use std::fs;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, Result, bail};
use figure::{Figure, Topic};

use super::ReportFiles;
use super::folder::{self, ResultsFolder};

/// The files that describe a whole results folder. Those that exist are copied to the site.
const METADATA_FILES: [&str; 6] =
    ["README.md", "env.json", "versions.json", "series.json", "commands.sh", "runs.tar.gz"];

/// One results folder and its charts.
struct Section {
    /// The folder's name. It begins with the date, so names sort by age.
    name: String,
    path: PathBuf,
    title: String,
    description: String,
    figures: Vec<Figure>,
}

impl Section {
    fn from_folder(folder: &ResultsFolder) -> Section {
        let name = folder_name(&folder.path);
        let title = folder.series.title.clone();
        let description = folder.series.description.clone();
        Section {
            figures: runs::figures(folder, &name),
            name,
            path: folder.path.clone(),
            title,
            description,
        }
    }

    fn figures(&self, topic: Topic) -> impl Iterator<Item = &Figure> {
        self.figures.iter().filter(move |figure| figure.topic == topic)
    }

    fn metadata_files(&self) -> impl Iterator<Item = &'static str> {
        METADATA_FILES.into_iter().filter(|file| self.path.join(file).exists())
    }
}

pub fn folder_name(path: &Path) -> String {
    let path = path::absolute(path).unwrap_or_else(|_| path.into());
    path.file_name().map_or("results".into(), |name| name.to_string_lossy().into_owned())
}

/// Selects the chart that the overview shows for a topic. This is the newest chart with
/// `is_representative`, or the newest chart if there is none. The measured values do not affect the
/// choice.
fn featured_figure(sections: &[Section], topic: Topic) -> Option<(&Section, &Figure)> {
    let candidates = || {
        sections
            .iter()
            .rev()
            .flat_map(|section| section.figures(topic).map(move |figure| (section, figure)))
    };
    candidates().find(|(_, figure)| figure.is_representative).or_else(|| candidates().next())
}

/// Returns the file name, title and SVG of each chart in `results/README.md`.
pub fn readme_charts(folders: &[ResultsFolder]) -> Vec<(String, String, String)> {
    let sections: Vec<Section> = folders.iter().map(Section::from_folder).collect();
    let chart = |topic: Topic| {
        let (_, figure) = featured_figure(&sections, topic)?;
        Some((format!("{}.svg", topic.slug()), figure.title.clone(), figure.standalone_svg()))
    };
    [Topic::Load, Topic::Latency, Topic::Failover].into_iter().filter_map(chart).collect()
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
    let mut output = ReportFiles { files: Vec::new(), read_errors: Vec::new() };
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
    output.files.extend(
        html::pages(&sections).into_iter().map(|(name, page)| (out.join(name), page.into())),
    );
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
        output.files.push((out.join(html::raw_path(section, file)), bytes));
    }
    Ok(())
}

/// Returns the title and the SVG text of each chart of latency over throughput.
pub fn ladder_charts(folder: &ResultsFolder) -> Vec<(String, String)> {
    let figures =
        runs::figures(folder, &folder.path.file_name().unwrap_or_default().to_string_lossy())
            .into_iter();
    figures
        .filter(|figure| figure.topic == Topic::Load)
        .map(|figure| (figure.title.clone(), figure.standalone_svg()))
        .collect()
}
