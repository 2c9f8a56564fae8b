//! Tables and pages from raw files: nothing here measures, and no figure is typed in. `folder` reads, `tables` writes
//! a folder's README.md, `page` its report.html with the plots of `plot`, `index` the README.md over all folders,
//! and `site` the static site.

mod axis;
mod folder;
mod index;
mod page;
mod plot;
mod site;
mod tables;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::ArgPredicate;
pub use folder::{NOISE, VERDICTS};

use crate::words::{Exit, Failure};

#[derive(Args, Debug)]
pub struct Report {
    /// A results folder; with --claims the folder of all results folders; with --site either of them
    #[arg(required_unless_present = "site", default_value_if("site", ArgPredicate::IsPresent, "results"))]
    pub dir: Option<PathBuf>,
    /// Write a static site with charts and their raw files into this folder; it shows `results` unless DIR is given
    #[arg(long, value_name = "OUT", conflicts_with = "claims")]
    pub site: Option<PathBuf>,
    /// Make DIR/README.md from all folders in it, and the figures and charts of the README.md above it
    #[arg(long)]
    pub claims: bool,
    /// Write nothing; fail if the existing files differ from what the raw files say
    #[arg(long)]
    pub check: bool,
}

pub fn command(args: &Report) -> Result<Exit, Failure> {
    let dir = args.dir.as_deref().expect("clap requires it, or gives the default");
    let made = match &args.site {
        Some(out) => site::make(dir, out),
        None if args.claims => index::make(dir),
        None => make(dir),
    };
    let Made { files, broken } = made.map_err(|why| Failure::new(Exit::Usage, why))?;
    let mut differ = Vec::new();
    for (path, text) in files {
        if args.check {
            if fs::read(&path).ok().as_ref() != Some(&text) {
                differ.push(path.display().to_string());
            }
        } else {
            let written =
                path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, text));
            written.map_err(|error| Failure::new(Exit::Partial, format!("{}: {error}", path.display())))?;
            let is_page = |out: &PathBuf| path == out.join("index.html");
            if args.site.as_ref().map_or(path.extension().is_none_or(|kind| kind != "svg"), is_page) {
                println!("{}", path.display());
            }
        }
    }
    broken.iter().for_each(|why| eprintln!("loadgen: {why}"));
    if differ.is_empty() {
        return Ok(if broken.is_empty() { Exit::Done } else { Exit::Partial });
    }
    eprintln!("loadgen: not what the raw files say: {}; run `loadgen report` again", differ.join(", "));
    Ok(Exit::CheckFailed)
}

/// Files with their contents, and the raw files that could not be read.
struct Made {
    files: Vec<(PathBuf, Vec<u8>)>,
    broken: Vec<String>,
}

impl Made {
    fn of(texts: Vec<(PathBuf, String)>, broken: Vec<String>) -> Made {
        Made { files: texts.into_iter().map(|(path, text)| (path, text.into_bytes())).collect(), broken }
    }
}

fn make(dir: &Path) -> Result<Made, String> {
    let folder = folder::Folder::read(dir)?;
    let mut files = vec![
        (dir.join("README.md"), tables::readme(&folder)),
        (dir.join("report.html"), page::html(&folder)),
    ];
    files.extend(page::plots(&folder).into_iter().map(|(name, svg)| (dir.join("plots").join(name), svg)));
    Ok(Made::of(files, folder.broken))
}
