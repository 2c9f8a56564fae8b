//! The charts of one results folder, and the choice of those for the overview.

use std::path::PathBuf;

use super::figure::{Figure, Topic};
use super::runs;
use crate::results::report::folder::ResultsFolder;

/// The files that describe a whole results folder. Those that exist are copied to the site.
const METADATA_FILES: [&str; 6] =
    ["README.md", "env.json", "versions.json", "series.json", "commands.sh", "runs.tar.gz"];

/// One results folder and its charts.
pub struct Section {
    pub name: String,
    pub path: PathBuf,
    pub title: String,
    pub description: String,
    pub figures: Vec<Figure>,
}

impl Section {
    pub fn from_folder(folder: &ResultsFolder) -> Section {
        let name = folder.name();
        Section {
            figures: runs::figures(folder, &name),
            name,
            path: folder.path.clone(),
            title: folder.series.title.clone(),
            description: folder.series.description.clone(),
        }
    }

    pub fn figures(&self, topic: Topic) -> impl Iterator<Item = &Figure> {
        self.figures.iter().filter(move |figure| figure.topic == topic)
    }

    pub fn metadata_files(&self) -> impl Iterator<Item = &'static str> {
        METADATA_FILES.into_iter().filter(|file| self.path.join(file).exists())
    }
}

/// Selects the chart that the overview shows for a topic. This is the newest chart with
/// `is_representative`, or the newest chart if there is none. The measured values do not affect the
/// choice.
pub fn featured_figure(sections: &[Section], topic: Topic) -> Option<(&Section, &Figure)> {
    let candidates = || {
        sections
            .iter()
            .rev()
            .flat_map(|section| section.figures(topic).map(move |figure| (section, figure)))
    };
    candidates().find(|(_, figure)| figure.is_representative).or_else(|| candidates().next())
}
