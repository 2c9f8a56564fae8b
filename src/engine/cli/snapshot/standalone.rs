//! Reads and writes a snapshot file that lies outside any data directory.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_api::level::ADVERTISED_LEVEL;
use quorate_api::{Machine, Realms};
use quorate_base::ports::{self, BlockingDisk, DiskFault};
use quorate_base::{Block, Index, PAGE};
use quorate_tables::snapshot::{Loader, SnapshotError};
use quorate_wal::pages::{self, Root};
use quorate_wal::snapshot::{SnapshotFileError, Trailer, VerifiedSnapshot, read_verified};

use crate::private_file;

pub struct StandaloneFile {
    path: PathBuf,
    file: File,
    index: Index,
}

impl BlockingDisk for StandaloneFile {
    fn files(&mut self) -> Result<Vec<(ports::File, u64)>, DiskFault> {
        let length = self.file.metadata().map_err(|e| self.fault("stat", 0, &e))?.len();
        Ok(vec![(ports::File::Snapshot(self.index), length)])
    }

    fn read(&mut self, _: ports::File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        self.file.read_exact_at(buf, offset).map_err(|e| self.fault("read", offset, &e))
    }

    fn write(&mut self, _: ports::File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        self.file.write_all_at(block.padded(), offset).map_err(|e| self.fault("write", offset, &e))
    }

    /// Only sets the length, because `create_empty` has already created the file.
    fn create(&mut self, _: ports::File, length: u64) -> Result<(), DiskFault> {
        self.file.set_len(length).map_err(|e| self.fault("creation", 0, &e))
    }

    fn remove(&mut self, _: ports::File) -> Result<(), DiskFault> {
        std::fs::remove_file(&self.path).map_err(|e| self.fault("removal", 0, &e))
    }
}

impl StandaloneFile {
    fn fault(
        &self,
        operation: &'static str,
        offset: u64,
        error: &dyn std::fmt::Display,
    ) -> DiskFault {
        DiskFault {
            operation,
            file: ports::File::Snapshot(self.index),
            offset,
            reason: error.to_string(),
        }
    }

    /// Creates an empty file for the snapshot at this index.
    pub fn create_empty(path: &Path, index: Index) -> std::io::Result<StandaloneFile> {
        let file = private_file::create(path)?;
        Ok(StandaloneFile { path: path.to_owned(), file, index })
    }

    pub fn sync(&self) -> std::io::Result<()> {
        self.file.sync_all()
    }

    /// Verifies all checksums, and passes the encoded state to `on_bytes` piece by piece.
    fn check(
        &mut self,
        trailer: &Trailer,
        on_bytes: impl FnMut(&[u8]),
    ) -> Result<VerifiedSnapshot> {
        read_verified(self, trailer.cluster, trailer.index, on_bytes).map_err(|error| match error {
            SnapshotFileError::Damaged { reason, .. } => {
                anyhow!("{} is damaged: {reason}; use another copy", self.path.display())
            }
            error => anyhow!("{}: {error}", self.path.display()),
        })
    }
}

/// Opens a snapshot and reads only its last page, the trailer.
fn open(path: &Path) -> Result<(StandaloneFile, Trailer)> {
    let error_context = || path.display().to_string();
    let file = File::open(path).with_context(error_context)?;
    let length = file.metadata().with_context(error_context)?.len();

    let mut last_page = vec![0; PAGE];
    let result =
        length.checked_sub(PAGE as u64).map(|start| file.read_exact_at(&mut last_page, start));
    result.transpose().with_context(error_context)?;

    match Trailer::decode(&last_page) {
        Ok(Some(trailer)) => {
            Ok((StandaloneFile { path: path.to_owned(), file, index: trailer.index }, trailer))
        }
        Ok(None) => bail!(
            "{}: not a complete snapshot: it has no trailer; it was truncated, or is another kind \
             of file",
            path.display()
        ),
        Err((version, writer)) => {
            bail!(
                "{}: this build does not read its format, {version}; use `snapshot` of {writer}",
                path.display()
            )
        }
    }
}

const NOT_A_SNAPSHOT: &str = "it belongs to a checkpoint, and is not a snapshot; `snapshot replay \
    --log DIR --to FILE` makes one from the whole data directory";

/// Verifies the checksums of a snapshot file without loading it. Rejects the root file of a
/// checkpoint, which lacks the data.
pub fn verify(path: &Path) -> Result<Trailer> {
    let (mut standalone, trailer) = open(path)?;
    let mut is_root = None;
    let verified_snapshot = standalone
        .check(&trailer, |bytes| _ = is_root.get_or_insert(Root::peek_len(bytes).is_some()))?;

    if is_root == Some(true) {
        bail!("{}: {NOT_A_SNAPSHOT}", path.display())
    } else {
        Ok(verified_snapshot.trailer)
    }
}

/// A verified snapshot file, and its content.
pub struct Loaded {
    pub file: StandaloneFile,
    pub snapshot: VerifiedSnapshot,
    pub machine: Machine,
    pub record_count: u64,
    /// The total size of the records.
    pub size_bytes: u64,
}

/// Checks a snapshot, and loads it as a node would.
pub fn load(realms: &Realms, path: &Path) -> Result<Machine> {
    Ok(read(realms, path, u64::MAX)?.machine)
}

/// Like `load`, but also describes the file. If the snapshot is larger than `max_bytes`, its tables
/// and histories are verified against their digests but not kept. The `Machine` then holds only the
/// `core` realm.
pub fn read(realms: &Realms, path: &Path, max_bytes: u64) -> Result<Loaded> {
    let (mut standalone, trailer) = open(path)?;
    let is_large = trailer.length > max_bytes;

    let mut loader = Loader::new(trailer.index);
    let mut load_error = None;
    let verified_snapshot = standalone.check(&trailer, |bytes| {
        if load_error.is_none() {
            load_error = loader.feed(bytes).err();
        }
        if is_large {
            loader.drop_data();
        }
    })?;

    let error_context = || path.display().to_string();
    match load_error {
        Some(SnapshotError::UnsupportedVersion { version: pages::VERSION }) => {
            bail!("{}: {NOT_A_SNAPSHOT}", path.display());
        }
        Some(error) => return Err(error).with_context(error_context),
        None => {}
    }

    let mut machine = Machine::new(realms);
    let mut parts = loader.finish().with_context(error_context)?;
    let mut record_count = 0;
    let mut size_bytes = 0;
    for (.., part) in &parts {
        let (count, _) = part.count_and_digest();
        record_count += count;
        size_bytes += part.size_bytes();
    }

    parts.retain(|(realm, ..)| *realm == 0 || !is_large);
    machine.install(parts).with_context(error_context)?;
    check_level(&machine).with_context(error_context)?;
    Ok(Loaded { file: standalone, snapshot: verified_snapshot, machine, record_count, size_bytes })
}

/// Fails if the state comes from a later release. A node of this build would not start with it.
pub fn check_level(machine: &Machine) -> Result<()> {
    let level = machine.core().level();
    ensure!(
        level <= ADVERTISED_LEVEL,
        "its data has feature level {level}, and this build knows levels up to {ADVERTISED_LEVEL}; \
         use the newer release"
    );
    Ok(())
}
