//! Files that keep other servers out of a node's data directory. etcd, ZooKeeper and Consul each keep their data in a folder of
//! a fixed name. Started on this directory by mistake, they would make that folder and begin an empty cluster. A file of the
//! same name makes them refuse to start.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Folders of etcd, ZooKeeper and Consul.
const FOLDERS: [&str; 3] = ["member", "version-2", "raft"];

const TEXT: &[u8] =
    b"This is the data directory of a quorate node. This file keeps other servers from starting here \
with an empty cluster. To start one, name another directory.\n";

/// Makes the files that are missing. The node works without them, so a failure is only logged.
pub fn make(dir: &Path) {
    for folder in FOLDERS {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o400).open(dir.join(folder));
        match file.and_then(|mut file| file.write_all(TEXT)) {
            Err(why) if why.kind() != ErrorKind::AlreadyExists => {
                tracing::warn!(
                    "cannot write {folder} in {}, which keeps other servers out: {why}",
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
        std::fs::create_dir(dir.path().join("version-2")).unwrap();
        make(dir.path());
        make(dir.path());
        let is_file = FOLDERS.map(|folder| dir.path().join(folder).is_file());
        assert_eq!(is_file, [true, false, true]);
        make(&dir.path().join("gone")); // A failure is only logged.
    }
}
