//! Generates tables and pages from raw result files. The module `folder` reads a results folder,
//! `tables` writes that folder's README.md, with the sections from `conclusions`, and `page` its
//! index.html. `index` writes the
//! overview of all folders, and `site` writes the static site with the charts from `plot`.

mod axis;
mod conclusions;
mod files;
mod folder;
mod headlines;
mod index;
mod page;
mod plot;
mod site;
mod tables;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use clap::builder::ArgPredicate;
use files::ReportFiles;
use folder::ResultsFolder;
use page::Page;

use crate::types::{Exit, Failure, OrExit};

pub use conclusions::Conclusions;
pub use folder::{Claim, Rounds, Summary, VERDICTS_FILE, read_json};
pub use page::PAGE_FILE;
pub use tables::verdicts_table;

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
    /// Generate DIR/README.md and DIR/targets.md from all folders in DIR, and update the table in
    /// the parent directory's README.md
    #[arg(long)]
    pub claims: bool,
    /// Write nothing, but fail if the generated files are out of date
    #[arg(long)]
    pub check: bool,
}

impl ReportArgs {
    /// Whether the command prints the name of a file that it has written.
    fn announces(&self, path: &Path) -> bool {
        match &self.site {
            Some(out) => path == out.join("index.html"),
            None => path.extension().is_none_or(|kind| kind != "svg"),
        }
    }
}

pub fn run_command(args: &ReportArgs) -> Result<Exit, Failure> {
    let dir = args.dir.as_deref().expect("clap requires it, or gives the default");
    let output = match &args.site {
        Some(out) => site::generate(dir, out),
        None if args.claims => index::generate(dir),
        None => generate(dir, !args.check),
    };
    let ReportFiles { files, read_errors } = output.or_exit(Exit::Usage)?;

    let mut stale_files = Vec::new();
    for (path, contents) in files {
        if !args.check {
            write_file(&path, &contents).or_exit(Exit::Partial)?;
            if args.announces(&path) {
                println!("{}", path.display());
            }
        } else if fs::read(&path).ok() != Some(contents) {
            stale_files.push(path.display().to_string());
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

fn write_file(path: &Path, contents: &[u8]) -> Result<()> {
    let result = path.parent().map_or(Ok(()), fs::create_dir_all);
    let result = result.and_then(|()| fs::write(path, contents));
    result.with_context(|| format!("cannot write {}", path.display()))
}

fn generate(dir: &Path, creates_page: bool) -> Result<ReportFiles> {
    let mut output = ReportFiles::default();
    index::add_folder(&ResultsFolder::read(dir)?, creates_page, &mut output);
    Ok(output)
}

/// What a command prints about the folder that it has written.
pub struct Conclusion {
    /// The sentences with which the page begins, as plain text.
    pub sentences: Vec<String>,
    /// The table of the targets, if there are any.
    pub targets: String,
    /// The exit code that the runs and the targets deserve.
    pub exit: Exit,
}

/// Writes the README and the page of a folder.
pub fn write_folder(dir: &Path) -> Result<Conclusion> {
    let folder = ResultsFolder::read(dir)?;
    let mut output = ReportFiles::default();
    index::add_folder(&folder, true, &mut output);
    for (path, contents) in output.files {
        write_file(&path, &contents)?;
    }

    let has_targets = !folder.series.claims.is_empty();
    let targets = if has_targets { tables::claims_table(&folder) + "\n" } else { String::new() };
    let to_plain_text = |sentence: &String| sentence.replace("**", "").replace('\u{a0}', " ");
    let sentences = Page::new(&folder).sentences().iter().map(to_plain_text).collect();
    Ok(Conclusion { sentences, targets, exit: deserved_exit(&folder) })
}

fn deserved_exit(folder: &ResultsFolder) -> Exit {
    let runs = || folder.cells.iter().flat_map(|cell| &cell.runs);
    let has_run_with = |exit: &Exit| runs().any(|run| run.result["exit"] == *exit as u8);

    match [Exit::CheckFailed, Exit::Partial, Exit::Invalid].into_iter().find(has_run_with) {
        Some(exit) => exit,
        None if tables::misses_target(folder) => Exit::Regression,
        None => Exit::Success,
    }
}
