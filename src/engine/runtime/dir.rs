//! The data directory: its lock, its key, and the naming, creation and removal of its files. All
//! calls block on disk I/O.
//!
//! A new file is zero-filled and synced under a temporary name, and then renamed. A crash therefore
//! never leaves a partial file that recovery could mistake for a log.

pub mod usage;

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_base::ports::{self, DiskFault};
use quorate_base::{BlockMut, Index, PAGE};
use quorate_observe::{IoPacer, Task};
use quorate_pipeline::peer::DirKey;
use rustix::fs::{FallocateFlags, fallocate};

use crate::entropy::random_bytes;
use crate::fill::{Fill, paced};
use crate::late_writes;

const LOCK_FILE: &str = "lock";
/// Holds the 32-byte random seed of the private key with which a node authenticates itself to its
/// peers. Anyone who can read this file can impersonate the node.
const KEY_FILE: &str = "key";
const TEMP_SUFFIX: &str = ".new";
const PROBE_FILE: &str = "probe";
/// If this environment variable is set, a node acts as if the file system lacked `O_DIRECT`.
const BUFFERED_IO_ENV: &str = "QUORATE_BUFFERED_IO";

/// The name of the *spare*: a removed checkpoint root file that is kept, so that the next root file
/// can overwrite it. It reserves disk space for that root, in case other programs fill the file
/// system.
const SPARE_FILE: &str = "spare";
/// An empty file with reserved space, which becomes the next page file.
const SPARE_PAGES_FILE: &str = "spare-pages";

/// A removed file is truncated in steps of this size, with a pause after each. On a file system
/// that trims freed blocks (ext4 with `discard`), each MiB can stall the disk for a millisecond.
const SHRINK_STEP_BYTES: u64 = 1 << 20;
/// Beside page files, `SPARE_FILE` has at most this size.
const SPARE_BYTES_MAX: u64 = 16 << 20;

/// An error in opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    #[error("{} is in use by process {pid}; stop it or pass another --data", .dir.display())]
    InUse { dir: PathBuf, pid: String },
    #[error(
        "the file `key` of {dir} has {length} bytes, and must have 32; put it back from a copy of \
         this directory, or format a new one and replace the member", dir = .dir.display()
    )]
    InvalidKey { dir: PathBuf, length: usize },
    #[error("cannot open data directory {}: {error}; check --data and its owner", .dir.display())]
    Open { dir: PathBuf, error: io::Error },
}

/// An open and locked data directory. The lock is held until this value is dropped or the process
/// ends.
pub struct DataDir {
    path: PathBuf,
    handle: File,
    is_read_only: bool,
    /// `O_DIRECT`, or 0 if the files are accessed through the page cache.
    direct_flag: i32,
    /// Set when the node's stages exist.
    pub pacer: OnceLock<Arc<IoPacer>>,
    /// The value of `--disk`, if any. No segment is created beyond it.
    pub disk_limit: OnceLock<u64>,
    _lock: Option<File>,
}

impl DataDir {
    fn new(path: &Path, handle: File, is_read_only: bool, _lock: Option<File>) -> DataDir {
        DataDir {
            path: path.into(),
            handle,
            is_read_only,
            direct_flag: libc::O_DIRECT,
            pacer: OnceLock::new(),
            disk_limit: OnceLock::new(),
            _lock,
        }
    }

    /// Opens the directory for the server. Creates it if necessary, restricts it to its owner,
    /// locks it and removes temporary files. Call `wait_for_prior_writes` before reading, because a
    /// dead process may still have writes in flight.
    pub fn open(path: &Path) -> Result<DataDir, DirError> {
        let open_error = |error| DirError::Open { dir: path.to_owned(), error };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(open_error)?;
        fs::set_permissions(path, Permissions::from_mode(0o700)).map_err(open_error)?;

        let lock_path = path.join(LOCK_FILE);
        let mut lock = private_options().read(true).open(lock_path).map_err(open_error)?;
        take_lock(&mut lock, true, path)?;
        write_pid(&mut lock).map_err(open_error)?;

        let handle = File::open(path).map_err(open_error)?;
        let mut dir = DataDir::new(path, handle, false, Some(lock));
        dir.remove_temp_files().map_err(open_error)?;

        let probe_path = path.join(format!("{PROBE_FILE}{TEMP_SUFFIX}"));
        dir.direct_flag = probe_direct_flag(&probe_path).map_err(open_error)?;
        Ok(dir)
    }

    fn remove_temp_files(&self) -> io::Result<()> {
        for dir_entry in fs::read_dir(&self.path)? {
            let dir_entry = dir_entry?;
            if dir_entry.file_name().to_str().is_some_and(is_temporary) {
                fs::remove_file(dir_entry.path())?;
            }
        }
        self.sync()
    }

    /// Whether `path` is missing, or is a directory without any of a node's data. Changes nothing.
    pub fn is_unformatted(path: &Path) -> bool {
        match fs::read_dir(path) {
            Ok(entries) => entries.flatten().all(|entry| parse_entry(&entry).is_none()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Opens the directory read-only, for the tools. A shared lock prevents a server from opening
    /// it at the same time.
    pub fn open_read_only(path: &Path) -> Result<DataDir, DirError> {
        let open_error = |error| DirError::Open { dir: path.to_owned(), error };
        let lock = match File::open(path.join(LOCK_FILE)) {
            Ok(mut lock) => {
                take_lock(&mut lock, false, path)?;
                Some(lock)
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(open_error(e)),
        };

        let handle = File::open(path).map_err(open_error)?;
        let mut dir = DataDir::new(path, handle, true, lock);

        let read_result = dir
            .open_file(ports::File::Superblock)
            .and_then(|file| file.read_at(BlockMut::zeroed(PAGE).bytes_mut(), 0));
        if read_result.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL)) {
            dir.direct_flag = 0;
        }
        Ok(dir)
    }

    pub fn uses_direct_io(&self) -> bool {
        self.direct_flag != 0
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the key, or generates one if the directory was created by a release without keys.
    /// Returns `None` if the file system has no space for a new key. The next start then tries
    /// again.
    pub fn key(&self) -> Result<Option<DirKey>, DirError> {
        let contents = match fs::read(self.path.join(KEY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.generate_key(),
            contents => contents.map_err(|error| self.open_error(error))?,
        };

        match contents.as_slice().try_into() {
            Ok(seed) => Ok(Some(DirKey::from_seed(seed))),
            Err(_) => Err(DirError::InvalidKey { dir: self.path.clone(), length: contents.len() }),
        }
    }

    /// Generates and stores a new key. Returns `None` if the file system is full.
    pub fn generate_key(&self) -> Result<Option<DirKey>, DirError> {
        let seed = random_bytes();
        let Err(error) = self.write_key(&seed) else { return Ok(Some(DirKey::from_seed(&seed))) };

        ignore_disk_full(error).map_err(|error| self.open_error(error))?;
        tracing::warn!(
            "{} has no space for a key, so other members will reject admin commands from this node",
            self.path.display()
        );
        Ok(None)
    }

    fn write_key(&self, seed: &[u8; 32]) -> io::Result<()> {
        let temp_path = self.path.join(format!("{KEY_FILE}{TEMP_SUFFIX}"));
        let mut file = private_options().truncate(true).open(&temp_path)?;
        file.write_all(seed)?;
        file.sync_all()?;

        fs::rename(&temp_path, self.path.join(KEY_FILE))?;
        self.sync()
    }

    fn open_error(&self, error: io::Error) -> DirError {
        DirError::Open { dir: self.path.clone(), error }
    }

    pub fn list(&self) -> io::Result<Vec<(ports::File, u64)>> {
        let mut files = Vec::new();
        for dir_entry in fs::read_dir(&self.path)? {
            let dir_entry = dir_entry?;
            if let Some(file) = parse_entry(&dir_entry) {
                files.push((file, dir_entry.metadata()?.len()));
            }
        }

        files.sort_unstable();
        Ok(files)
    }

    /// Waits until all writes of earlier processes have completed, and syncs them. Recovery then
    /// reads only data that would survive a power failure.
    pub fn wait_for_prior_writes(&self) -> Result<(), DiskFault> {
        let files = self.list().map_err(|error| {
            disk_fault("listing of the directory", ports::File::Superblock, 0, error)
        })?;

        files.into_iter().try_for_each(|(file, _)| {
            late_writes::wait_for_writers(&self.path_of(file), late_writes::WAIT_TIMEOUT)
                .map_err(|error| disk_fault("wait for earlier writes", file, 0, error))
        })
    }

    /// Opens a file. A completed write is durable, together with all metadata needed to read it.
    /// The next process that opens the directory waits until this handle is closed and the kernel
    /// has completed all I/O on it.
    pub fn open_file(&self, file: ports::File) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(!self.is_read_only).custom_flags(self.direct_flag | libc::O_DSYNC);
        let handle = open_with_retry(&options, &self.path_of(file))?;

        if !self.is_read_only {
            late_writes::lock_for_writing(&handle)?;
        }
        Ok(handle)
    }

    /// Creates a file and fills it with `len` zero bytes. A snapshot reuses `SPARE_FILE` instead,
    /// if that exists. Fails if `file` exists, so that no log is overwritten.
    pub fn create(&self, file: ports::File, len: u64) -> Result<(), DiskFault> {
        self.create_file(file, len, Fill::Throttled).map(drop)
    }

    /// Like `create`, but without pauses between the writes. Use it before the event loops start,
    /// when no other writes compete for the disk. It never reuses `SPARE_FILE`, because a
    /// `BlockingDisk` cannot truncate that file to the right length.
    pub fn create_unthrottled(&self, file: ports::File, len: u64) -> Result<(), DiskFault> {
        self.create_file(file, len, Fill::Fast).map(drop)
    }

    fn pacer(&self) -> Arc<IoPacer> {
        self.pacer.get().cloned().unwrap_or_default()
    }

    /// Returns the result of `Fill::apply`.
    pub(crate) fn create_file(
        &self,
        file: ports::File,
        len: u64,
        fill: Fill,
    ) -> Result<Duration, DiskFault> {
        let attempt = || {
            self.check_can_create(file, len)?;

            let is_reused = match file {
                ports::File::Pages(_) => {
                    self.remove_large_spare()?;
                    len == 0 && self.take_spare_pages(file)?
                }
                _ => {
                    fill != Fill::Fast
                        && file.snapshot_index().is_some()
                        && self.take_spare(file)?
                }
            };
            if is_reused {
                return Ok(Duration::ZERO);
            }

            // Remove the partial file on failure, because a snapshot may need its space.
            self.write_zeroed(file, len, fill)
                .inspect_err(|_| drop(fs::remove_file(self.temp_path(file))))
        };
        attempt().map_err(|e| disk_fault("creation", file, 0, e))
    }

    fn check_can_create(&self, file: ports::File, len: u64) -> io::Result<()> {
        self.check_writable()?;
        if self.path_of(file).try_exists()? {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists already"));
        }

        if let (ports::File::Segment(_), Some(&limit)) = (file, self.disk_limit.get())
            && usage::allocated_bytes(&self.path) + len > limit
        {
            let message = "the data directory has reached its limit (--disk)";
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    /// Deletes `SPARE_FILE` if it is large. Once page files exist, most snapshot files are small
    /// checkpoint roots, and the page files need the space.
    fn remove_large_spare(&self) -> io::Result<()> {
        if self.spare_path().metadata().is_ok_and(|spare| spare.len() > SPARE_BYTES_MAX) {
            fs::remove_file(self.spare_path())?;
        }
        Ok(())
    }

    /// Renames `SPARE_PAGES_FILE` to `file`, or returns false if that is not possible.
    fn take_spare_pages(&self, file: ports::File) -> io::Result<bool> {
        if fs::rename(self.path.join(SPARE_PAGES_FILE), self.path_of(file)).is_err() {
            return Ok(false);
        }
        self.sync()?;
        Ok(true)
    }

    pub fn remove(&self, file: ports::File) -> Result<(), DiskFault> {
        let Some(mut shrinking_file) = self.begin_remove(file)? else { return Ok(()) };
        while shrinking_file.shrink_step()? {}
        Ok(())
    }

    /// Begins to remove a file by renaming it. Each `shrink_step` on the result frees part of the
    /// file's space.
    ///
    /// Returns `None` if the file becomes `SPARE_FILE` instead. This happens to a snapshot file if
    /// there is no spare yet, unless the snapshot file is large and page files exist.
    pub fn begin_remove(&self, file: ports::File) -> Result<Option<ShrinkingFile>, DiskFault> {
        let attempt = || {
            self.check_writable()?;
            if self.should_become_spare(file)? {
                fs::rename(self.path_of(file), self.spare_path())?;
                self.sync()?;
                return Ok(None);
            }

            let path = self.path.join(format!("{file}.left{TEMP_SUFFIX}"));
            fs::rename(self.path_of(file), &path)?;
            self.sync()?;
            ShrinkingFile::open(file, path, None, self.pacer()).map(Some)
        };
        attempt().map_err(|e| disk_fault("removal", file, 0, e))
    }

    fn should_become_spare(&self, file: ports::File) -> io::Result<bool> {
        if file.snapshot_index().is_none() || self.spare_path().try_exists()? {
            return Ok(false);
        }

        let has_page_files = self.path_of(ports::File::Pages(0)).try_exists()?;
        Ok(!has_page_files || self.path_of(file).metadata()?.len() <= SPARE_BYTES_MAX)
    }

    /// Begins to truncate a file to `len`. Each `shrink_step` on the result frees part of the
    /// excess. Returns `None` if the file is no longer than `len`.
    pub fn begin_truncate(
        &self,
        file: ports::File,
        len: u64,
    ) -> Result<Option<ShrinkingFile>, DiskFault> {
        let shrinking_file = ShrinkingFile::open(file, self.path_of(file), Some(len), self.pacer())
            .map_err(|e| disk_fault("truncation", file, len, e))?;

        if shrinking_file.current_len <= len {
            reserve_space(&shrinking_file.handle, len);
            return Ok(None);
        }
        Ok(Some(shrinking_file))
    }

    /// Punches a hole, and then pauses.
    pub fn discard(&self, file: ports::File, offset: u64, len: u64) -> Result<(), DiskFault> {
        let attempt = || {
            let handle = open_with_retry(OpenOptions::new().write(true), &self.path_of(file))?;
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&handle, flags, offset, len)?;
            handle.sync_all()
        };

        let result = paced(&self.pacer(), Task::Reclaim, attempt);
        result.map(drop).map_err(|e| disk_fault("discarding", file, offset, e))
    }

    /// Renames `SPARE_FILE` to `file`, or returns false if there is no spare. First cuts off the
    /// last page, which holds the old snapshot's trailer, so that recovery cannot mistake the file
    /// for that snapshot.
    fn take_spare(&self, file: ports::File) -> io::Result<bool> {
        let spare = match open_with_retry(OpenOptions::new().write(true), &self.spare_path()) {
            Ok(spare) => spare,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(e),
        };

        let length = spare.metadata()?.len().saturating_sub(PAGE as u64);
        spare.set_len(length)?;
        reserve_space(&spare, length);
        spare.sync_all()?;

        fs::rename(self.spare_path(), self.path_of(file))?;
        self.sync()?;
        Ok(true)
    }

    /// Creates `SPARE_FILE`, which reserves space for the first snapshot in case other programs
    /// fill the file system.
    pub fn create_spare(&self) -> io::Result<()> {
        let spare = open_with_retry(&private_options(), &self.spare_path())?;
        reserve_space(&spare, 0);
        self.sync()
    }

    /// Reserves space after the end of the page files, so that a checkpoint of that size succeeds
    /// on a full file system. A page file never grows beyond `file_bytes`, so the rest of the space
    /// goes to the next one.
    pub fn reserve_pages(&self, bytes: u64, file_bytes: u64) -> io::Result<()> {
        let page_files = (0..)
            .map(|number| self.path_of(ports::File::Pages(number)))
            .take_while(|path| path.exists());

        let mut rest = bytes;
        for path in page_files.last().into_iter().chain([self.path.join(SPARE_PAGES_FILE)]) {
            let file = private_options().open(path)?;
            let len = file.metadata()?.len();
            if let part @ 1.. = rest.min(file_bytes.saturating_sub(len)) {
                fallocate(&file, FallocateFlags::KEEP_SIZE, len, part)?;
                rest -= part;
            }
            if rest == 0 {
                break;
            }
        }
        Ok(())
    }

    pub fn has_temp_file(&self) -> bool {
        let mut files = fs::read_dir(&self.path).into_iter().flatten().flatten();
        files.any(|file| file.file_name().to_string_lossy().ends_with(TEMP_SUFFIX))
    }

    fn temp_path(&self, file: ports::File) -> PathBuf {
        self.path.join(format!("{file}{TEMP_SUFFIX}"))
    }

    fn spare_path(&self) -> PathBuf {
        self.path.join(SPARE_FILE)
    }

    fn write_zeroed(&self, file: ports::File, len: u64, fill: Fill) -> io::Result<Duration> {
        let final_path = self.path_of(file);
        let temp_path = self.temp_path(file);
        let temp_file = open_with_retry(
            private_options().truncate(true).custom_flags(self.direct_flag),
            &temp_path,
        )?;
        late_writes::lock_for_writing(&temp_file)?;

        self.pacer().created_bytes.fetch_add(len, Ordering::Relaxed);
        let write_time = fill.apply(&temp_file, len, &self.pacer())?;
        temp_file.sync_all()?;
        // The zeros may be cached in large folios, and each small write would then write a whole
        // folio.
        late_writes::drop_cache(&temp_file);

        fs::rename(&temp_path, &final_path)?;
        self.sync().map(|()| write_time)
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.is_read_only {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "opened read-only"));
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn path_of(&self, file: ports::File) -> PathBuf {
        self.path.join(file.to_string())
    }
}

/// Returns `O_DIRECT` if a new file at `path` can be written with that flag, and otherwise 0.
/// Writes are synced either way.
pub fn probe_direct_flag(path: &Path) -> io::Result<i32> {
    let file = private_options().truncate(true).custom_flags(libc::O_DIRECT).open(path);
    let result = file.and_then(|file| {
        file.write_all_at(BlockMut::zeroed(PAGE).freeze().padded(), 0).or_else(ignore_disk_full)
    });
    let _ = fs::remove_file(path);

    match result {
        Ok(()) if std::env::var_os(BUFFERED_IO_ENV).is_some() => Ok(0),
        Ok(()) => Ok(libc::O_DIRECT),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(0),
        Err(error) => Err(error),
    }
}

/// A file whose space is being freed in steps, after its removal or truncation.
pub struct ShrinkingFile {
    file: ports::File,
    path: PathBuf,
    handle: File,
    current_len: u64,
    /// The final length of a truncated file, or `None` if the file is being removed.
    target_len: Option<u64>,
    pacer: Arc<IoPacer>,
}

impl ShrinkingFile {
    fn open(
        file: ports::File,
        path: PathBuf,
        target_len: Option<u64>,
        pacer: Arc<IoPacer>,
    ) -> io::Result<ShrinkingFile> {
        let handle = open_with_retry(OpenOptions::new().write(true), &path)?;
        let current_len = handle.metadata()?.len();
        Ok(ShrinkingFile { file, path, handle, current_len, target_len, pacer })
    }

    /// Whether the file is truncated rather than removed.
    pub fn is_truncation(&self) -> bool {
        self.target_len.is_some()
    }

    /// Frees up to `SHRINK_STEP_BYTES` of the file. Returns false when no work remains.
    pub fn shrink_step(&mut self) -> Result<bool, DiskFault> {
        let result = match self.target_len {
            None if self.current_len <= SHRINK_STEP_BYTES => {
                fs::remove_file(&self.path).map(|()| false)
            }
            Some(target_len) if self.current_len <= target_len => {
                reserve_space(&self.handle, target_len);
                Ok(false)
            }
            _ => self.cut_and_pause().map(|()| true),
        };
        result.map_err(|e| disk_fault("removal", self.file, self.current_len, e))
    }

    fn cut_and_pause(&mut self) -> io::Result<()> {
        let min_len = self.target_len.unwrap_or(0);
        self.current_len = self.current_len.saturating_sub(SHRINK_STEP_BYTES).max(min_len);

        let cut = || self.handle.set_len(self.current_len).and_then(|()| self.handle.sync_all());
        paced(&self.pacer, Task::Reclaim, cut).map(drop)
    }
}

/// Returns options that open a file for writing. A missing file is created, and only its owner may
/// access it.
pub fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}

pub fn disk_fault(
    operation: &'static str,
    file: ports::File,
    offset: u64,
    error: io::Error,
) -> DiskFault {
    DiskFault { operation, file, offset, reason: error.to_string() }
}

pub fn short_transfer_error(transferred_bytes: usize, expected_bytes: usize) -> io::Error {
    io::Error::other(format!("only {transferred_bytes} of {expected_bytes} bytes were transferred"))
}

/// Preallocates space past the end of a snapshot file. A slightly larger snapshot can then reuse
/// the file, even if other programs have filled the file system. Ignores errors, because not every
/// file system supports this.
fn reserve_space(file: &File, length: u64) {
    let extra_bytes = length / 8 + (1 << 20);
    _ = fallocate(file, FallocateFlags::KEEP_SIZE, length, extra_bytes);
}

fn ignore_disk_full(error: io::Error) -> io::Result<()> {
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    if is_full { Ok(()) } else { Err(error) }
}

fn take_lock(lock: &mut File, is_exclusive: bool, dir: &Path) -> Result<(), DirError> {
    let attempt = || if is_exclusive { lock.try_lock() } else { lock.try_lock_shared() };
    match retry_while_busy(attempt, |result| matches!(result, Err(TryLockError::WouldBlock))) {
        Ok(()) => return Ok(()),
        Err(TryLockError::WouldBlock) => {}
        Err(TryLockError::Error(error)) => {
            return Err(DirError::Open { dir: dir.to_owned(), error });
        }
    }

    let mut pid = String::new();
    let _ = lock.read_to_string(&mut pid);
    Err(DirError::InUse { dir: dir.to_owned(), pid })
}

/// Records this process's id, which serves only the error message of another process that finds the
/// directory locked. Ignores a full file system, because it must not prevent the start.
fn write_pid(lock: &mut File) -> io::Result<()> {
    lock.set_len(0)?;
    write!(lock, "{}", std::process::id()).or_else(ignore_disk_full)
}

fn parse_entry(dir_entry: &fs::DirEntry) -> Option<ports::File> {
    parse_file_name(dir_entry.file_name().to_str()?)
}

/// Parses a file name. This is the inverse of the `Display` implementation of `ports::File`.
fn parse_file_name(name: &str) -> Option<ports::File> {
    let file = match name.split_once('-') {
        None if name == "super" => ports::File::Superblock,
        None => return None,
        Some(("segment", n)) => ports::File::Segment(n.parse().ok()?),
        Some(("pages", n)) => ports::File::Pages(n.parse().ok()?),
        Some(("snapshot", n)) => ports::File::Snapshot(Index(n.parse().ok()?)),
        Some(("twin", n)) => ports::File::AltSnapshot(Index(n.parse().ok()?)),
        Some(_) => return None,
    };
    (file.to_string() == name).then_some(file)
}

/// Repeats `attempt` for up to a second while `is_busy` holds for its result. Retries are needed
/// because the io_uring of a killed process releases its files and ports only shortly after the
/// process has exited.
pub fn retry_while_busy<T>(mut attempt: impl FnMut() -> T, is_busy: impl Fn(&T) -> bool) -> T {
    for _ in 0..20 {
        let result = attempt();
        if !is_busy(&result) {
            return result;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    attempt()
}

/// Opens a file. A burst of connections can take all descriptors for a moment, until the loop that
/// accepted them has closed them.
fn open_with_retry(options: &OpenOptions, path: &Path) -> io::Result<File> {
    retry_while_busy(
        || options.open(path),
        |result| matches!(result, Err(error) if error.raw_os_error() == Some(libc::EMFILE)),
    )
}

/// Whether this is the name of a temporary file of a node, or of `quorate doctor`.
fn is_temporary(name: &str) -> bool {
    let stem = name.strip_suffix(TEMP_SUFFIX).map(|stem| stem.trim_end_matches(".left"));
    stem.is_some_and(|stem| {
        [PROBE_FILE, KEY_FILE].contains(&stem)
            || stem.starts_with("doctor-")
            || parse_file_name(stem).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_space_is_reserved_beyond_the_end_of_a_page_file() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp_dir.path()).unwrap();
        let files = [0, 1].map(ports::File::Pages);
        dir.create(files[0], 3 << 20).unwrap();
        dir.reserve_pages(3 << 20, 4 << 20).unwrap();
        dir.create(files[1], 0).unwrap();
        let mib = |file| {
            std::os::unix::fs::MetadataExt::blocks(&dir.path_of(file).metadata().unwrap()) >> 11
        };
        assert_eq!(files.map(mib), [4, 2]);
    }

    #[test]
    fn a_removed_file_loses_its_name_first_and_then_shrinks_in_steps() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp_dir.path()).unwrap();
        let file = ports::File::Segment(7);
        dir.create(file, 2 * SHRINK_STEP_BYTES + 4096).unwrap();
        let mut shrinking_file = dir.begin_remove(file).unwrap().unwrap();
        assert_eq!(dir.list().unwrap(), []);
        // The name can be reused while the old file is still shrinking.
        dir.create(file, 4096).unwrap();
        let file_len = |target: &ShrinkingFile| fs::metadata(&target.path).unwrap().len();
        let mut lengths = vec![file_len(&shrinking_file)];
        while shrinking_file.shrink_step().unwrap() {
            lengths.push(file_len(&shrinking_file));
        }
        assert_eq!(lengths, [2 * SHRINK_STEP_BYTES + 4096, SHRINK_STEP_BYTES + 4096, 4096]);
        assert!(!shrinking_file.path.exists());
        assert_eq!(dir.list().unwrap(), [(file, 4096)]);

        // If a crash interrupts the removal, the next open completes it.
        let removal = dir.begin_remove(file).unwrap().unwrap();
        drop((removal.handle, dir));
        DataDir::open(temp_dir.path()).unwrap();
        assert!(!removal.path.exists());
    }

    #[test]
    fn a_new_snapshot_reuses_the_file_of_a_removed_one() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp_dir.path()).unwrap();
        let [first, second, third] = [7, 8, 9].map(|index| ports::File::Snapshot(Index(index)));
        let length = |file: ports::File| fs::metadata(dir.path_of(file)).unwrap().len();
        dir.create(first, 2 * SHRINK_STEP_BYTES + 4096).unwrap();
        dir.create(second, 4096).unwrap();
        assert!(dir.begin_remove(first).unwrap().is_none());
        assert!(dir.begin_remove(second).unwrap().is_some(), "a spare already exists");
        dir.create(third, 0).unwrap();
        assert_eq!(length(third), 2 * SHRINK_STEP_BYTES, "the last page is removed");
        assert!(!dir.spare_path().exists());
        let mut truncation = dir.begin_truncate(third, 8192).unwrap().unwrap();
        assert!(truncation.is_truncation());
        while truncation.shrink_step().unwrap() {}
        assert_eq!(length(third), 8192);
        assert!(dir.begin_truncate(third, 8192).unwrap().is_none());

        // Only snapshots reuse the spare, and the spare survives a restart.
        assert!(dir.begin_remove(third).unwrap().is_none());
        dir.create(ports::File::Segment(1), 4096).unwrap();
        drop(dir);
        let dir = DataDir::open(temp_dir.path()).unwrap();
        assert_eq!(dir.list().unwrap(), [(ports::File::Segment(1), 4096)]);
        assert!(dir.spare_path().exists());
    }

    #[test]
    fn file_names_round_trip() {
        use ports::File::{AltSnapshot, Pages, Segment, Snapshot, Superblock};
        for file in [
            Superblock,
            Segment(7),
            Pages(7),
            Snapshot(Index(1 << 40)),
            AltSnapshot(Index(1 << 40)),
        ] {
            assert_eq!(parse_file_name(&file.to_string()), Some(file));
        }
        for name in ["lock", "segment-7", "segment-00007.new", "snapshot-x", "superb", "-"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }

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
