//! An archive in a folder. The file system must support hard links.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};

use super::Store;
use crate::envelope::OBJECT_BYTES_MAX;

pub struct Folder {
    root: PathBuf,
}

impl Folder {
    pub fn new(root: &Path) -> Folder {
        Folder { root: root.to_owned() }
    }
}

impl Store for Folder {
    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.root.join(name);
        let read = || {
            let Some(metadata) = if_exists(fs::metadata(&path))? else { return Ok(None) };
            ensure!(metadata.len() <= OBJECT_BYTES_MAX as u64, "it is too large for an archive");
            Ok(if_exists(fs::read(&path))?)
        };
        read().with_context(|| format!("cannot read {}", path.display()))
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool> {
        let path = self.root.join(name);
        create_file(&path, bytes).map_err(|error| {
            let path = path.display();
            anyhow!("cannot write {path}: {error}; check the folder's free space and permissions")
        })
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<String>> {
        let path = self.root.join(folder);
        let list = || {
            let mut names = Vec::new();
            for entry in if_exists(fs::read_dir(&path))?.into_iter().flatten() {
                let name = entry?.file_name().into_string().ok();
                names.extend(name.filter(|name| name.as_str() > after));
            }
            names.sort_unstable();
            io::Result::Ok(names)
        };
        list().with_context(|| format!("cannot list {}", path.display()))
    }

    fn delete(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        let result = if_exists(fs::remove_file(&path));
        result.map(drop).with_context(|| format!("cannot remove {}", path.display()))
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Writes a temporary file, and links it to `path`. Unlike a rename, a link never replaces a file.
fn create_file(path: &Path, bytes: &[u8]) -> io::Result<bool> {
    let dir = path.parent().expect("an object is in a folder");
    create_dir(dir)?;

    let temp_path = path.with_added_extension(format!("{:016x}.part", quorate_runtime::random()));
    let result = write_synced(&temp_path, bytes).and_then(|()| fs::hard_link(&temp_path, path));
    let _ = fs::remove_file(&temp_path);

    let is_new = match result {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        result => result.map(|()| true)?,
    };
    File::open(dir)?.sync_all()?;
    Ok(is_new)
}

fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }

    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    File::open(dir.join(".."))?.sync_all()
}
