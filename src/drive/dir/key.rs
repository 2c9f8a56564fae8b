//! The key of a data directory: the file `key` holds its 32 random bytes. A reader of that file can impersonate this node.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;

use quorate_pipeline::peer::DirKey;

use super::{Dir, DirError, UNFINISHED, unless_full};
use crate::serve::random_bytes;

const KEY: &str = "key";

impl Dir {
    /// Reads the key. A directory of an earlier release has none, and gets one now. `None`: the file system has no room for it,
    /// and the next start tries again.
    pub fn key(&self) -> Result<Option<DirKey>, DirError> {
        let read = match fs::read(self.path.join(KEY)) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => return self.make_key(),
            read => read.map_err(|why| self.fault(why))?,
        };
        let seed = read.as_slice().try_into();
        let seed = seed.map_err(|_| DirError::Key { dir: self.path.clone(), length: read.len() })?;
        Ok(Some(DirKey::from_seed(seed)))
    }

    /// Draws a new key, for a directory that was just formatted.
    pub fn make_key(&self) -> Result<Option<DirKey>, DirError> {
        let (seed, part) = (random_bytes(), self.path.join(format!("{KEY}{UNFINISHED}")));
        let write = || {
            let mut file =
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&part)?;
            file.write_all(&seed)?;
            file.sync_all()?;
            fs::rename(&part, self.path.join(KEY))?;
            self.sync()
        };
        if let Err(why) = write() {
            unless_full(why).map_err(|why| self.fault(why))?;
            tracing::warn!(
                "{} has no space for a key, so other members will reject orders from this node",
                self.path.display()
            );
            return Ok(None);
        }
        Ok(Some(DirKey::from_seed(&seed)))
    }

    fn fault(&self, why: io::Error) -> DirError {
        DirError::Open { dir: self.path.clone(), why }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_keeps_its_key() {
        let place = tempfile::tempdir().unwrap();
        let fingerprint = |dir: &Dir| dir.key().unwrap().unwrap().fingerprint();
        let first = fingerprint(&Dir::open(place.path()).unwrap());
        let dir = Dir::open(place.path()).unwrap();
        assert_eq!(fingerprint(&dir), first);
        let file = place.path().join(KEY);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_ne!(dir.make_key().unwrap().unwrap().fingerprint(), first);
        fs::write(&file, "short").unwrap();
        assert!(dir.key().unwrap_err().to_string().contains("5 bytes"));
    }
}
