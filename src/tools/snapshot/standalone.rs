//! The file of a snapshot outside of any data directory.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_base::ports::{self, DiskFault, Media};
use quorate_base::{Block, Index, PAGE};
use quorate_journal::pages::{self, Root};
use quorate_journal::snapshot::{BadSnapshot, Checked, Trailer, check};
use quorate_realms::Machine;
use quorate_state::snapshot::{Damaged, Loader};

use crate::tools::private_file;

pub struct StandaloneFile {
    pub path: PathBuf,
    file: File,
    index: Index,
}

impl Media for StandaloneFile {
    fn files(&mut self) -> Result<Vec<(ports::File, u64)>, DiskFault> {
        let length = self.file.metadata().map_err(|e| self.fault("look", 0, &e))?.len();
        Ok(vec![(ports::File::Snapshot(self.index), length)])
    }

    fn read(&mut self, _: ports::File, offset: u64, into: &mut [u8]) -> Result<(), DiskFault> {
        self.file.read_exact_at(into, offset).map_err(|e| self.fault("read", offset, &e))
    }

    fn write(&mut self, _: ports::File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        self.file.write_all_at(block.padded(), offset).map_err(|e| self.fault("write", offset, &e))
    }

    /// The file was created when it was opened.
    fn create(&mut self, _: ports::File, length: u64) -> Result<(), DiskFault> {
        self.file.set_len(length).map_err(|e| self.fault("creation", 0, &e))
    }

    fn remove(&mut self, _: ports::File) -> Result<(), DiskFault> {
        std::fs::remove_file(&self.path).map_err(|e| self.fault("removal", 0, &e))
    }
}

impl StandaloneFile {
    fn fault(&self, operation: &'static str, offset: u64, why: &dyn std::fmt::Display) -> DiskFault {
        DiskFault { operation, file: ports::File::Snapshot(self.index), offset, reason: why.to_string() }
    }

    /// Creates an empty file for the snapshot at this index.
    pub fn begin(path: &Path, index: Index) -> std::io::Result<StandaloneFile> {
        let file = private_file::create(path)?;
        Ok(StandaloneFile { path: path.to_owned(), file, index })
    }

    pub fn sync(&self) -> std::io::Result<()> {
        self.file.sync_all()
    }

    /// Verifies all checksums. `take` gets the bytes of the state.
    fn check(&mut self, trailer: &Trailer, take: impl FnMut(&[u8])) -> Result<Checked, String> {
        check(self, trailer.cluster, trailer.index, take).map_err(|why| match why {
            BadSnapshot::Damaged { what, .. } => {
                format!("{} is damaged: {what}; use another copy", self.path.display())
            }
            why => format!("{}: {why}", self.path.display()),
        })
    }
}

/// Opens a snapshot and reads only its last page, the trailer.
fn look(path: &Path) -> Result<(StandaloneFile, Trailer), String> {
    let at = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let file = File::open(path).map_err(|e| at(&e))?;
    let length = file.metadata().map_err(|e| at(&e))?.len();
    let mut last = vec![0; PAGE];
    let read = length.checked_sub(PAGE as u64).map(|start| file.read_exact_at(&mut last, start));
    read.transpose().map_err(|e| at(&e))?;
    match Trailer::decode(&last) {
        Ok(Some(trailer)) => {
            Ok((StandaloneFile { path: path.to_owned(), file, index: trailer.index }, trailer))
        }
        Ok(None) => Err(at(
            &"not a complete snapshot: it has no trailer; it was cut short, or is another kind of file",
        )),
        Err((found, wrote)) => {
            Err(at(&format!("this build does not read its format, {found}; use `snapshot` of {wrote}")))
        }
    }
}

const NO_SNAPSHOT: &str = "it belongs to a checkpoint, and is no snapshot; `snapshot replay --log DIR --to FILE` makes one from the whole data directory";

/// Checks a snapshot against its own seal.
pub fn verify(path: &Path) -> Result<Trailer, String> {
    let (mut standalone, trailer) = look(path)?;
    let mut is_root = None;
    let checked =
        standalone.check(&trailer, |bytes| _ = is_root.get_or_insert(Root::length_of(bytes).is_some()))?;
    if is_root == Some(true) {
        Err(format!("{}: {NO_SNAPSHOT}", path.display()))
    } else {
        Ok(checked.trailer)
    }
}

/// Checks a snapshot, and loads it as a node would.
pub fn load(path: &Path) -> Result<(StandaloneFile, Checked, Machine), String> {
    read(path, u64::MAX).map(|(standalone, checked, machine, _)| (standalone, checked, machine))
}

/// Like `load`, and also returns the number of records and their bytes. If the snapshot is larger than `most`, its tables are
/// only compared with their digests, and the machine has only the core realm.
pub fn read(path: &Path, most: u64) -> Result<(StandaloneFile, Checked, Machine, (u64, u64)), String> {
    let (mut standalone, trailer) = look(path)?;
    let is_large = trailer.length > most;
    let (mut loader, mut bad) = (Loader::new(trailer.index), None);
    let checked = standalone.check(&trailer, |bytes| {
        if bad.is_none() {
            bad = loader.feed(bytes).err();
        }
        if is_large {
            loader.drop_leaves();
        }
    })?;
    let at = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    match bad {
        Some(Damaged::Version { version: pages::VERSION }) => return Err(at(&NO_SNAPSHOT)),
        Some(why) => return Err(at(&why)),
        None => {}
    }
    let mut machine = Machine::new();
    let mut parts = loader.finish().map_err(|e| at(&e))?;
    let size = parts.iter().fold((0, 0), |sum, (.., part)| (sum.0 + part.sum().0, sum.1 + part.bytes()));
    parts.retain(|(realm, ..)| *realm == 0 || !is_large);
    machine.install(parts).map_err(|e| at(&e))?;
    Ok((standalone, checked, machine, size))
}
