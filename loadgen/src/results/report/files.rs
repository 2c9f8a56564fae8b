//! The output of a report.

use std::path::PathBuf;

/// The generated files with their contents, and the errors from reading raw files.
#[derive(Default)]
pub struct ReportFiles {
    pub files: Vec<(PathBuf, Vec<u8>)>,
    pub read_errors: Vec<String>,
}

impl ReportFiles {
    pub fn add(&mut self, path: PathBuf, contents: impl Into<Vec<u8>>) {
        self.files.push((path, contents.into()));
    }
}
