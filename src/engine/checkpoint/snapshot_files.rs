//! Scans the root files of a data directory at startup, and finds the checkpoints that the state
//! can be loaded from.
//!
//! The scan reads only the roots. Loading verifies the rest of a checkpoint, and falls back to an
//! older checkpoint on failure. No root is removed before a state is loaded.

use std::sync::Arc;

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{BlockMut, Build, ClusterId, Index, PAGE};
use quorate_tables::snapshot as state;
use quorate_wal::message::Base;
use quorate_wal::pages::{self, Root};
use quorate_wal::snapshot::{self, SealedSnapshot, SnapshotFileError};
use quorate_wal::{Log, OpenError};

/// The checkpoints to load from, and the files to keep until a state is loaded.
#[derive(Debug, Default)]
pub struct SnapshotFiles {
    /// The sealed checkpoints after which the log holds all batches, the oldest first.
    pub usable: Vec<(Base, Arc<Root>)>,
    /// The indexes of the files from which the state cannot be loaded.
    pub unusable: Vec<Index>,
    pub pages: PageFiles,
}

/// The files that checkpoints consist of.
#[derive(Debug, Default)]
pub struct PageFiles {
    /// The number and the length of each page file.
    pub files: Vec<(u32, u64)>,
    /// All root files and snapshot files. If two have the same index, the preferred file comes
    /// last.
    pub root_files: Vec<File>,
    /// The readable root files, each with its decoded root.
    pub roots: Vec<(File, Arc<Root>)>,
    /// The files that are named like root files, but were not read or could not be read. Each of
    /// them may be a root.
    pub unread: Vec<File>,
}

impl SnapshotFiles {
    /// Records the readable `file`, which holds `root`, or a snapshot if that is `None`.
    fn add(&mut self, log: &Log, index: Index, file: File, base: Base, root: Option<Arc<Root>>) {
        if let Some(root) = &root {
            self.pages.roots.push((file, root.clone()));
        }

        match root {
            Some(root) if log_continues_from(log, &base) => self.usable.push((base, root)),
            _ => self.unusable.push(index),
        }
    }
}

/// Inspects every root file. If the only candidates have a format that this build does not support,
/// returns a version error that identifies the build that wrote them.
pub fn scan(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    log: &Log,
) -> Result<SnapshotFiles, OpenError> {
    let mut found = SnapshotFiles::default();
    let mut root_files = Vec::new();
    for (file, len) in disk.files()? {
        match file {
            File::Pages(number) => found.pages.files.push((number, len)),
            File::Snapshot(_) | File::AltSnapshot(_) => root_files.push(file),
            File::Superblock | File::Segment(_) => {}
        }
    }
    root_files.sort_by_key(|file| (file.snapshot_index(), matches!(file, File::AltSnapshot(_))));

    let log_base = log.superblock().hard_state.base.index;
    let mut version_error = None;
    for files in root_files.chunk_by(|left, right| left.snapshot_index() == right.snapshot_index())
    {
        let file = choose_file(disk, cluster, files, &mut found.pages);
        let index = file.snapshot_index().expect("only files with an index remain");

        match read_info(disk, cluster, file) {
            Ok((base, root)) => found.add(log, index, file, base, root),
            Err(error) => {
                tracing::warn!("{error}");
                found.pages.unread.push(file);
                found.unusable.push(index);

                let is_unsupported = matches!(error, SnapshotFileError::UnsupportedVersion { .. });
                if is_unsupported && index >= log_base {
                    version_error = Some(error);
                }
            }
        }
    }

    match version_error {
        Some(error) if found.usable.is_empty() && log_base > Index(0) => Err(error.into()),
        _ => Ok(found),
    }
}

/// Returns the one to read among `files`, which have the same index. Lists all of them in `pages`.
fn choose_file(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    files: &[File],
    pages: &mut PageFiles,
) -> File {
    let mut candidates = files.to_vec();
    if let [first, second] = candidates[..]
        && should_prefer_first(disk, cluster, first, second)
    {
        candidates.reverse();
    }

    let best_file = *candidates.last().expect("there is at least one entry");
    pages.unread.extend(candidates.iter().filter(|file| **file != best_file));
    pages.root_files.extend(candidates);
    best_file
}

/// Whether `first` should be used instead of `second`, a file with the same log index. That is so
/// if `first` is intact, or if `second` is not even sealed. Such pairs are rare, so reading `first`
/// in full is acceptable. Each check is tried twice, because the other file will be overwritten.
fn should_prefer_first(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    first: File,
    second: File,
) -> bool {
    (0..2).any(|_| snapshot::verify_file(disk, cluster, first, |_| {}).is_ok())
        || (0..2).all(|_| snapshot::inspect(disk, cluster, second).is_err())
}

/// Returns the log position of a sealed file and its root, or no root if the file holds a snapshot.
/// Retries once, because a read error may be transient.
pub fn read_info(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
) -> Result<(Base, Option<Arc<Root>>), SnapshotFileError> {
    let result =
        read_info_once(disk, cluster, file).or_else(|_| read_info_once(disk, cluster, file));
    let Err(error) = result else { return result };

    let is_damaged = !matches!(error, SnapshotFileError::UnsupportedVersion { .. });
    let intact_half = if is_damaged { read_intact_half(disk, cluster, file) } else { None };
    let (base, root) = intact_half.ok_or(error)?;

    tracing::warn!("{file} is damaged, but one of its two copies is intact; check the disk");
    Ok((base, Some(Arc::new(root))))
}

fn read_intact_half(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
) -> Option<(Base, Root)> {
    let files = disk.files().ok()?;
    let (_, len) =
        files.iter().find(|(name, len)| *name == file && len.is_multiple_of(2 * PAGE as u64))?;
    let half_len = len / 2;

    [0, half_len].into_iter().find_map(|offset| {
        let mut read = |len| {
            let mut bytes = BlockMut::zeroed(len);
            disk.read(file, offset, bytes.bytes_mut()).ok().map(|()| bytes)
        };
        Root::peek_len(read(PAGE)?.bytes())?; // The file may be a large snapshot.
        Root::decode_half(cluster, read(half_len as usize)?.bytes())
            .filter(|(base, _)| Some(base.index) == file.snapshot_index())
    })
}

fn read_info_once(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
) -> Result<(Base, Option<Arc<Root>>), SnapshotFileError> {
    let SealedSnapshot { trailer, base } = snapshot::inspect(disk, cluster, file)?;
    let mut first_page = BlockMut::zeroed(PAGE);
    disk.read(file, 0, first_page.bytes_mut())?;

    let version = state::format_version(first_page.bytes());
    let supported = pages::VERSION;
    if let Some(found) = version.filter(|found| ![state::VERSION, supported].contains(found)) {
        let written_by = trailer.build;
        let current_build = Build::current();
        return Err(SnapshotFileError::UnsupportedVersion {
            file,
            found,
            supported,
            written_by,
            current_build,
        });
    }

    let damage_error = |reason| SnapshotFileError::Damaged { file, reason };
    let base = base.ok_or(damage_error("its trailer does not record where the log continues"))?;
    if version == Some(state::VERSION) {
        return Ok((base, None));
    }

    let length = Root::peek_len(first_page.bytes()).ok_or(damage_error("its header is invalid"))?;
    let mut bytes = BlockMut::zeroed(length.next_multiple_of(PAGE));
    disk.read(file, 0, bytes.bytes_mut())?;
    let root = Root::decode(bytes.bytes()).filter(|root| root.index == base.index);
    let root =
        root.ok_or(damage_error("it is the root of a checkpoint, and fails its checksum"))?;
    Ok((base, Some(Arc::new(root))))
}

/// Whether the log can be replayed on top of the snapshot at `base`. The log must have the same
/// chain hash as the snapshot at that index.
fn log_continues_from(log: &Log, base: &Base) -> bool {
    let log_base = log.superblock().hard_state.base;
    let header = |index: Index| log.slot(index).and_then(|slot| slot.header);
    match base.index.cmp(&log_base.index) {
        std::cmp::Ordering::Less => false,
        std::cmp::Ordering::Equal => base.chain == log_base.chain,
        std::cmp::Ordering::Greater => match header(base.index) {
            Some(header) => header.chain == base.chain,
            None => header(base.index.next()).is_some_and(|next| next.prev == base.chain),
        },
    }
}
