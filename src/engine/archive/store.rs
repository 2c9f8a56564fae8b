//! The places in which an archive can live.

mod folder;
mod s3;

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use anyhow::{Error, Result, bail, ensure};

/// A set of immutable objects. A name has at most one slash.
pub trait Store: Send + Sync {
    /// Returns `None` if the object does not exist.
    fn get(&self, name: &str) -> Result<Option<Vec<u8>>>;

    /// Stores an object atomically and durably. Returns false, and changes nothing, if it exists.
    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool>;

    /// Returns the sorted names in a folder that are greater than `after`, without the folder.
    fn list(&self, folder: &str, after: &str) -> Result<Vec<String>>;

    /// Succeeds also if the object does not exist.
    fn delete(&self, name: &str) -> Result<()>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Folder(PathBuf),
    /// `prefix` is empty, or ends with a slash.
    Bucket {
        name: String,
        prefix: String,
    },
}

impl Location {
    pub(crate) fn open(&self) -> Result<Arc<dyn Store>> {
        Ok(match self {
            Location::Folder(path) => Arc::new(folder::Folder::new(path)),
            Location::Bucket { name, prefix } => Arc::new(s3::S3::from_environment(name, prefix)?),
        })
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Location> {
        let path = match text.split_once("://") {
            Some(("s3", path)) => path.trim_end_matches('/'),
            None if !text.is_empty() => return Ok(Location::Folder(text.into())),
            _ => bail!("an archive is a folder or s3://BUCKET/PREFIX"),
        };

        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        ensure!(!name.is_empty() && name.chars().all(is_name_char), "{name:?} is no bucket's name");

        // A URL would lose such segments.
        let is_special = |segment| matches!(segment, "" | "." | "..");
        ensure!(
            prefix.is_empty() || !prefix.split('/').any(is_special),
            "a prefix cannot contain //, . or .."
        );

        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Location::Bucket { name: name.into(), prefix })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Folder(path) => path.display().fmt(f),
            Location::Bucket { name, prefix } => {
                f.write_str(format!("s3://{name}/{prefix}").trim_end_matches('/'))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed() {
        for text in ["backups", "/var/a b", "s3://b", "s3://b/x/y"] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), text);
        }
        assert_eq!("s3://b/x/".parse::<Location>().unwrap().to_string(), "s3://b/x");

        for text in ["", "gs://b", "s3://", "s3:///x", "s3://b/../c", "s3://b//x", "s3://a@b"] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
