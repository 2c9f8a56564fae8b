//! The static site: pages with inline SVG charts, and copies of the raw files behind them. It has no script and loads
//! nothing. `runs` and `state` make the charts, `figure` frames them, and `html` arranges them in pages.

mod figure;
mod html;
mod runs;
mod state;

use std::collections::BTreeSet;
use std::fs;
use std::path::{self, Path, PathBuf};

use figure::{Figure, Topic};

use super::Made;
use super::folder::{self, Folder};

/// The files that describe a whole measurement. The site has a copy of those that exist.
const DESCRIPTIONS: [&str; 6] =
    ["README.md", "env.json", "versions.json", "series.json", "commands.sh", "runs.tar.gz"];

/// One results folder and its charts.
struct Section {
    /// The folder's name. It begins with the date, so names sort by age.
    name: String,
    path: PathBuf,
    title: String,
    about: String,
    figures: Vec<Figure>,
}

impl Section {
    fn of(folder: &Folder) -> Section {
        let name = name_of(&folder.path);
        let (title, about) = (folder.series.title.clone(), folder.series.about.clone());
        Section { figures: runs::figures(folder, &name), name, path: folder.path.clone(), title, about }
    }

    fn figures(&self, topic: Topic) -> impl Iterator<Item = &Figure> {
        self.figures.iter().filter(move |figure| figure.topic == topic)
    }

    fn descriptions(&self) -> impl Iterator<Item = &'static str> {
        DESCRIPTIONS.into_iter().filter(|file| self.path.join(file).exists())
    }
}

fn name_of(path: &Path) -> String {
    let path = path::absolute(path).unwrap_or_else(|_| path.into());
    path.file_name().map_or("results".into(), |name| name.to_string_lossy().into_owned())
}

/// The chart that represents a topic: the newest typical one, or else the newest. The figures have no influence.
fn lead(sections: &[Section], topic: Topic) -> Option<(&Section, &Figure)> {
    let all =
        || sections.iter().rev().flat_map(|section| section.figures(topic).map(move |one| (section, one)));
    all().find(|(_, figure)| figure.typical).or_else(|| all().next())
}

/// The charts of the project's README.md: file name, title and SVG.
pub fn for_readme(folders: &[Folder]) -> Vec<(String, String, String)> {
    let sections: Vec<Section> = folders.iter().map(Section::of).collect();
    let chart = |topic: Topic| {
        let (_, figure) = lead(&sections, topic)?;
        Some((format!("{}.svg", topic.slug()), figure.title.clone(), figure.alone()))
    };
    [Topic::Latency, Topic::Failover].into_iter().filter_map(chart).collect()
}

/// `dir` is one results folder, or the folder of all.
pub fn make(dir: &Path, out: &Path) -> Result<Made, String> {
    let absolute = |path: &Path| path::absolute(path).map_err(|error| format!("{}: {error}", path.display()));
    if absolute(out)?.starts_with(absolute(dir)?) {
        return Err(format!(
            "--site {} would write into the results in {}; name another folder for the site",
            out.display(),
            dir.display()
        ));
    }
    let mut paths = vec![dir.to_path_buf()];
    paths.extend(folder::names(dir).iter().map(|name| dir.join(name)));
    let (mut sections, mut made) = (Vec::new(), Made { files: Vec::new(), broken: Vec::new() });
    for path in paths {
        if path.join("series.json").exists() {
            let mut folder = Folder::read(&path)?;
            made.broken.append(&mut folder.broken);
            let section = Section::of(&folder);
            copy_raw(&section, |file| folder.file(file), out, &mut made)?;
            sections.push(section);
        } else if let Some(section) = state::section(&path, &mut made.broken) {
            copy_raw(&section, |file| path.join(file), out, &mut made)?;
            sections.push(section);
        }
    }
    if sections.iter().all(|section| section.figures.is_empty()) {
        return Err(format!(
            "{} has no results to draw; name the folder of `loadgen compare --results`, or one that contains such folders",
            dir.display()
        ));
    }
    made.files.extend(html::pages(&sections).into_iter().map(|(name, page)| (out.join(name), page.into())));
    Ok(made)
}

/// Adds the files that a section links to. `find` returns the location of a chart's file.
fn copy_raw(
    section: &Section,
    find: impl Fn(&str) -> PathBuf,
    out: &Path,
    made: &mut Made,
) -> Result<(), String> {
    if section.figures.is_empty() {
        return Ok(());
    }
    let rows = section.figures.iter().flat_map(|figure| &figure.rows);
    let drawn: BTreeSet<&str> = rows.flat_map(|row| &row.files).map(|(_, file)| file.as_str()).collect();
    let described = section.descriptions().map(|file| (file, section.path.join(file)));
    for (file, from) in drawn.into_iter().map(|file| (file, find(file))).chain(described) {
        let bytes = fs::read(&from).map_err(|error| format!("{}: {error}", from.display()))?;
        made.files.push((out.join(html::raw(section, file)), bytes));
    }
    Ok(())
}
