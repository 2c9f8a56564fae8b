//! The private key of a data directory, with which a node authenticates itself to its peers. The
//! file `key` holds the key's 32-byte random seed. Anyone who can read that file can impersonate
//! the node.

use std::fs;
use std::io::{self, Write};

use quorate_pipeline::peer::DirKey;

use super::{DataDir, DirError, TEMP_SUFFIX, ignore_disk_full, private_options};
use crate::entropy::random_bytes;

pub(super) const KEY_FILE: &str = "key";

impl DataDir {
    /// Reads the key, or generates one if the directory was created by a release without keys.
    /// Returns `None` if the file system has no space for a new key. The next start then tries
    /// again.
    pub fn key(&self) -> Result<Option<DirKey>, DirError> {
        let contents = match fs::read(self.path.join(KEY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.generate_key(),
            contents => contents.map_err(|error| self.open_error(error))?,
        };
        let seed = contents.as_slice().try_into();
        let seed = seed
            .map_err(|_| DirError::InvalidKey { dir: self.path.clone(), length: contents.len() })?;
        Ok(Some(DirKey::from_seed(seed)))
    }

    /// Generates and stores a new key. Returns `None` if the file system is full.
    pub fn generate_key(&self) -> Result<Option<DirKey>, DirError> {
        let seed = random_bytes();
        let temp_path = self.path.join(format!("{KEY_FILE}{TEMP_SUFFIX}"));
        let write_key_file = || {
            let mut file = private_options().truncate(true).open(&temp_path)?;
            file.write_all(&seed)?;
            file.sync_all()?;
            fs::rename(&temp_path, self.path.join(KEY_FILE))?;
            self.sync()
        };
        if let Err(error) = write_key_file() {
            ignore_disk_full(error).map_err(|error| self.open_error(error))?;
            tracing::warn!(
                "{} has no space for a key, so other members will reject admin commands from this \
                 node",
                self.path.display()
            );
            return Ok(None);
        }
        Ok(Some(DirKey::from_seed(&seed)))
    }

    fn open_error(&self, error: io::Error) -> DirError {
        DirError::Open { dir: self.path.clone(), error }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_keeps_its_key() {
        let temp_dir = tempfile::tempdir().unwrap();
        let fingerprint = |dir: &DataDir| dir.key().unwrap().unwrap().fingerprint();
        let first_fingerprint = fingerprint(&DataDir::open(temp_dir.path()).unwrap());
        let dir = DataDir::open(temp_dir.path()).unwrap();
        assert_eq!(fingerprint(&dir), first_fingerprint);
        let file = temp_dir.path().join(KEY_FILE);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_ne!(dir.generate_key().unwrap().unwrap().fingerprint(), first_fingerprint);
        fs::write(&file, "short").unwrap();
        assert!(dir.key().unwrap_err().to_string().contains("5 bytes"));
    }
}
