//! Files that keep other servers out of a node's data directory. etcd, ZooKeeper and Consul each
//! keep their data in a subdirectory with a fixed name. If started on this directory by mistake,
//! they would create that subdirectory and bootstrap an empty cluster. A regular file of the same
//! name makes their startup fail.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The names of the data subdirectories of etcd, ZooKeeper and Consul.
const FILE_NAMES: [&str; 3] = ["member", "version-2", "raft"];

const FILE_CONTENT: &[u8] =
    b"This is the data directory of a quorate node. This file keeps other servers from starting \
      here with an empty cluster. To start one, name another directory.\n";

/// Creates the missing blocker files. The node works without them, so a failure is only logged.
pub fn create(dir: &Path) {
    for name in FILE_NAMES {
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
        std::fs::create_dir(dir.path().join("version-2")).unwrap();
        create(dir.path());
        create(dir.path());
        let is_file = FILE_NAMES.map(|name| dir.path().join(name).is_file());
        assert_eq!(is_file, [true, false, true]);
        create(&dir.path().join("gone")); // A failure is only logged.
    }
}
