//! Files that keep other servers out of a node's data directory. Such a server keeps its data in a
//! subdirectory with a fixed name. If started on this directory by mistake, it would create that
//! subdirectory and bootstrap an empty cluster. A regular file of the same name makes its startup
//! fail.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

const FILE_CONTENT: &[u8] =
    b"This is the data directory of a quorate node. This file keeps other servers from starting \
      here with an empty cluster. To start one, name another directory.\n";

/// Creates the missing blocker files. The node works without them, so a failure is only logged.
pub fn create(dir: &Path, names: &[&str]) {
    for name in names {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o400).open(dir.join(name));
        match file.and_then(|mut file| file.write_all(FILE_CONTENT)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                tracing::warn!(
                    "cannot write {name} in {}, which keeps other servers out: {error}",
                    dir.display()
                );
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_are_created_and_existing_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["first", "taken", "third"];
        std::fs::create_dir(dir.path().join("taken")).unwrap();

        create(dir.path(), &names);
        create(dir.path(), &names);
        assert_eq!(names.map(|name| dir.path().join(name).is_file()), [true, false, true]);

        create(&dir.path().join("gone"), &names); // A failure is only logged.
    }
}
