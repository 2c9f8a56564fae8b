//! Generates tables and pages from raw result files. The module `folder` reads a results folder,
//! and `tables` writes that folder's README.md. `index` writes the overview of all folders, and
//! `site` writes the static site with the charts from `plot`.

mod axis;
mod folder;
mod headlines;
mod index;
mod plot;
mod site;
mod tables;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use clap::builder::ArgPredicate;
pub use folder::{Claim, Summary, VERDICTS_FILE, read_json};
pub use tables::verdicts_table;

use crate::types::{Exit, Failure, OrExit};

#[derive(Args, Debug)]
pub struct ReportArgs {
    /// A results folder. With --claims, the parent of all results folders. With --site, either kind
    #[arg(
        required_unless_present = "site",
        default_value_if("site", ArgPredicate::IsPresent, "results")
    )]
    pub dir: Option<PathBuf>,
    /// Write a static site with charts and their raw files into this folder; it shows `results`
    /// unless DIR is given
    #[arg(long, value_name = "OUT", conflicts_with = "claims")]
    pub site: Option<PathBuf>,
    /// Generate DIR/README.md from all folders in DIR, and update the table and charts in the
    /// parent directory's README.md
    #[arg(long)]
    pub claims: bool,
    /// Write nothing, but fail if the generated files are out of date
    #[arg(long)]
    pub check: bool,
}

pub fn run_command(args: &ReportArgs) -> Result<Exit, Failure> {
    let dir = args.dir.as_deref().expect("clap requires it, or gives the default");
    let output = match &args.site {
        Some(out) => site::generate(dir, out),
        None if args.claims => index::generate(dir),
        None => generate(dir),
    };
    let ReportFiles { files, read_errors } = output.or_exit(Exit::Usage)?;
    let mut stale_files = Vec::new();
    for (path, contents) in files {
        if args.check {
            if fs::read(&path).ok().as_ref() != Some(&contents) {
                stale_files.push(path.display().to_string());
            }
        } else {
            let result = path
                .parent()
                .map_or(Ok(()), fs::create_dir_all)
                .and_then(|()| fs::write(&path, contents));
            result
                .with_context(|| format!("cannot write {}", path.display()))
                .or_exit(Exit::Partial)?;
            let is_page = |out: &PathBuf| path == out.join("index.html");
            if args.site.as_ref().map_or(path.extension().is_none_or(|kind| kind != "svg"), is_page)
            {
                println!("{}", path.display());
            }
        }
    }
    read_errors.iter().for_each(|error| eprintln!("loadgen: {error}"));
    if stale_files.is_empty() {
        return Ok(if read_errors.is_empty() { Exit::Success } else { Exit::Partial });
    }
    let names = stale_files.join(", ");
    eprintln!(
        "loadgen: these files do not match the raw results: {names}; run `loadgen report` again"
    );
    Ok(Exit::CheckFailed)
}

/// The generated files with their contents, and the errors from reading raw files.
struct ReportFiles {
    files: Vec<(PathBuf, Vec<u8>)>,
    read_errors: Vec<String>,
}

impl ReportFiles {
    fn from_texts(texts: Vec<(PathBuf, String)>, read_errors: Vec<String>) -> ReportFiles {
        ReportFiles {
            files: texts.into_iter().map(|(path, text)| (path, text.into_bytes())).collect(),
            read_errors,
        }
    }
}

fn generate(dir: &Path) -> Result<ReportFiles> {
    let folder = folder::ResultsFolder::read(dir)?;
    Ok(ReportFiles::from_texts(folder_files(&folder), folder.read_errors))
}

/// The README of a folder, and the charts of its ladders.
fn folder_files(folder: &folder::ResultsFolder) -> Vec<(PathBuf, String)> {
    let mut readme = tables::readme(folder);
    let mut files = Vec::new();
    for (number, (title, svg)) in (1..).zip(site::ladder_charts(folder)) {
        readme += &format!("\n![{title}](ladder-{number}.svg)\n");
        files.push((folder.path.join(format!("ladder-{number}.svg")), svg));
    }
    files.push((folder.path.join("README.md"), readme));
    files
}

/// Writes the report of a folder. Returns the table of its targets, and the exit code that its runs
/// and targets deserve.
pub fn write_folder(dir: &Path) -> Result<(String, Exit)> {
    let folder = folder::ResultsFolder::read(dir)?;
    for (path, text) in folder_files(&folder) {
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let has_run_with = |exit: &Exit| {
        folder.cells.iter().flat_map(|cell| &cell.runs).any(|run| run.result["exit"] == *exit as u8)
    };
    let exit = [Exit::CheckFailed, Exit::Partial, Exit::Invalid].into_iter().find(has_run_with);
    let targets = if folder.series.claims.is_empty() {
        String::new()
    } else {
        tables::claims_table(&folder) + "\n"
    };
    Ok((
        targets,
        exit.unwrap_or(if tables::misses_target(&folder) {
            Exit::Regression
        } else {
            Exit::Success
        }),
    ))
}
