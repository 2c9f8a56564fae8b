//! Creates output files that contain secrets.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Creates an empty file at `path` that only this user can read. An existing regular file is
/// removed first.
///
/// Another user may have prepared a file or a symbolic link at `path`, so this function never opens
/// an existing file.
pub fn create(path: &Path) -> io::Result<File> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file()) {
        fs::remove_file(path)?;
    }
    File::options().read(true).write(true).create_new(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn existing_files_and_links_are_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        let [target, soft_link, hard_link] =
            ["target", "soft", "hard"].map(|name| dir.path().join(name));
        fs::write(&target, "unchanged").unwrap();
        symlink(&target, &soft_link).unwrap();
        fs::hard_link(&target, &hard_link).unwrap();
        assert!(create(&soft_link).is_err());
        assert_eq!(create(&hard_link).unwrap().metadata().unwrap().mode() & 0o077, 0);
        assert_eq!(fs::read(&target).unwrap(), b"unchanged");
    }
}
