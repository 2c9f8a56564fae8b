//! The data directory: its lock, and the names, creation and removal of its files. All calls wait for the disk.
//!
//! A file gets its final name only once it is complete: a new one is filled and flushed under another name first. So a crash in
//! between leaves nothing that recovery could take for a log.

mod key;

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_base::ports::{self, DiskFault};
use quorate_base::{BlockMut, Index, PAGE};
use rustix::fs::{FallocateFlags, fallocate};

use crate::late_writes;

const LOCK: &str = "lock";
const UNFINISHED: &str = ".new";

/// The file of the last removed snapshot, which the next snapshot overwrites. Freeing and allocating a gigabyte for every
/// snapshot delayed log writes by up to 25 ms on file systems with trim. No other file may use this space: if other programs fill
/// the file system, the snapshot that frees the log is written here.
const SPARE: &str = "spare";

/// Bytes of zeros per write when a file is created: small enough to delay the log's writes only a little.
const FILL: usize = 256 << 10;

/// The same when no other writes are under way.
const FILL_ALONE: usize = 4 << 20;

/// A removed file is truncated in steps of this size, with a pause after each. Freed at once, a snapshot of a gigabyte delayed
/// every log write on its disk by 20 to 60 ms where the file system trims freed blocks (ext4 with `discard`).
const CUT: u64 = 16 << 20;
const CUT_PAUSE: Duration = Duration::from_millis(50);

/// Why a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    #[error("{dir} is in use by process {pid}; stop it or pass another --data", dir = .dir.display())]
    InUse { dir: PathBuf, pid: String },
    #[error(
        "the file `key` of {dir} has {length} bytes, and must have 32; put it back from a copy of this directory, or format a new one \
         and replace the member", dir = .dir.display()
    )]
    Key { dir: PathBuf, length: usize },
    #[error("cannot open data directory {dir}: {why}; check --data and its owner", dir = .dir.display())]
    Open { dir: PathBuf, why: io::Error },
    #[error(
        "the file system of {dir} does not support O_DIRECT writes ({why}); pass a --data on ext4, xfs or btrfs, not on a \
         network or overlay file system",
        dir = .dir.display()
    )]
    NoDirect { dir: PathBuf, why: io::Error },
}

/// An open data directory. The lock is held until this is dropped or the process ends.
pub struct Dir {
    path: PathBuf,
    entry: File,
    read_only: bool,
    _lock: Option<File>,
}

impl Dir {
    /// Opens the directory for the server: creates it if it is missing, restricts it to its owner, locks it and removes
    /// unfinished files. Call `settle` before reading: it waits for pending writes of a dead process.
    pub fn open(path: &Path) -> Result<Dir, DirError> {
        let fault = |why| DirError::Open { dir: path.to_owned(), why };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(fault)?;
        fs::set_permissions(path, Permissions::from_mode(0o700)).map_err(fault)?;
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join(LOCK))
            .map_err(fault)?;
        take_lock(&mut lock, true, path)?;
        lock.set_len(0).map_err(fault)?;
        // The process id is for the error message of the next process that finds the directory locked. A full file system may
        // have no room even for that, and the directory opens all the same.
        write!(lock, "{}", std::process::id()).or_else(unless_full).map_err(fault)?;
        let dir = Dir {
            path: path.to_owned(),
            entry: File::open(path).map_err(fault)?,
            read_only: false,
            _lock: Some(lock),
        };
        for item in fs::read_dir(path).map_err(fault)? {
            let path = item.map_err(fault)?.path();
            if path.extension().is_some_and(|e| e == &UNFINISHED[1..]) {
                fs::remove_file(&path).map_err(fault)?;
            }
        }
        dir.sync().map_err(fault)?;
        dir.probe_direct()?;
        Ok(dir)
    }

    /// Opens the directory for tools, which change nothing. A server cannot open it meanwhile.
    pub fn open_read_only(path: &Path) -> Result<Dir, DirError> {
        let fault = |why| DirError::Open { dir: path.to_owned(), why };
        let lock = match File::open(path.join(LOCK)) {
            Ok(mut lock) => {
                take_lock(&mut lock, false, path)?;
                Some(lock)
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(fault(e)),
        };
        let entry = File::open(path).map_err(fault)?;
        Ok(Dir { path: path.to_owned(), entry, read_only: true, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn list(&self) -> io::Result<Vec<(ports::File, u64)>> {
        let mut found = Vec::new();
        for item in fs::read_dir(&self.path)? {
            let item = item?;
            if let Some(file) = item.file_name().to_str().and_then(parse) {
                found.push((file, item.metadata()?.len()));
            }
        }
        found.sort();
        Ok(found)
    }

    /// Waits until all writes of earlier processes have ended, and flushes them. Recovery then reads what would survive a power
    /// cut.
    pub fn settle(&self) -> Result<(), DiskFault> {
        let files =
            self.list().map_err(|why| fault("listing of the directory", ports::File::Super, 0, why))?;
        files.into_iter().try_for_each(|(file, _)| {
            late_writes::outlast(&self.path_of(file), late_writes::BOUND)
                .map_err(|why| fault("wait for earlier writes", file, 0, why))
        })
    }

    /// Opens a file for direct reads and writes. A completed write is on stable media, with all metadata needed to read it. The
    /// next process that opens the directory waits until this open file is closed, also by pending requests in the kernel.
    pub fn open_file(&self, file: ports::File) -> io::Result<File> {
        let open = OpenOptions::new()
            .read(true)
            .write(!self.read_only)
            .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
            .open(self.path_of(file))?;
        if !self.read_only {
            late_writes::announce(&open)?;
        }
        Ok(open)
    }

    /// Creates a file of `len` zeros, which are written. A snapshot reuses the spare, if there is one. Fails if the file exists,
    /// so that no log is overwritten.
    pub fn create(&self, file: ports::File, len: u64) -> Result<(), DiskFault> {
        self.make(file, len, true)
    }

    /// The same before any loop runs, at full speed: no other writes wait for the disk.
    pub fn create_alone(&self, file: ports::File, len: u64) -> Result<(), DiskFault> {
        self.make(file, len, false)
    }

    fn make(&self, file: ports::File, len: u64, shares: bool) -> Result<(), DiskFault> {
        let attempt = || {
            self.check_writable()?;
            if self.path_of(file).try_exists()? {
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists already"));
            }
            if file.snapshot().is_some() && self.take_spare(file)? {
                return Ok(());
            }
            // From now on, snapshot files are mostly small roots. The page files need the space of the spare.
            if matches!(file, ports::File::Pages(_))
                && self.spare().metadata().is_ok_and(|spare| spare.len() > CUT)
            {
                fs::remove_file(self.spare())?;
            }
            // A half-written file would take space that a snapshot may need.
            self.fill(file, len, shares).inspect_err(|_| drop(fs::remove_file(self.unfinished(file))))
        };
        attempt().map_err(|e| fault("creation", file, 0, e))
    }

    pub fn remove(&self, file: ports::File) -> Result<(), DiskFault> {
        let Some(mut leaving) = self.leave(file)? else { return Ok(()) };
        while leaving.cut()? {}
        Ok(())
    }

    /// Removes the file's name. Each `cut` of the result frees some of its bytes. A snapshot becomes the spare instead, if there
    /// is none. Beside page files, only a small one does.
    pub fn leave(&self, file: ports::File) -> Result<Option<Leaving>, DiskFault> {
        let path = self.path.join(format!("{file}.left{UNFINISHED}"));
        let attempt = || {
            self.check_writable()?;
            let is_too_large = || {
                io::Result::Ok(
                    self.path_of(ports::File::Pages(0)).try_exists()?
                        && self.path_of(file).metadata()?.len() > CUT,
                )
            };
            if file.snapshot().is_some() && !self.spare().try_exists()? && !is_too_large()? {
                fs::rename(self.path_of(file), self.spare())?;
                self.sync()?;
                return Ok(None);
            }
            fs::rename(self.path_of(file), &path)?;
            self.sync()?;
            let open = OpenOptions::new().write(true).open(&path)?;
            let left = open.metadata()?.len();
            Ok(Some(Leaving { file, path: path.clone(), open, left, until: None }))
        };
        attempt().map_err(|e| fault("removal", file, 0, e))
    }

    /// Ends a file at `len`. Each `cut` of the result frees some of the bytes behind it. `None`: there are none.
    pub fn end(&self, file: ports::File, len: u64) -> Result<Option<Leaving>, DiskFault> {
        let attempt = || {
            let path = self.path_of(file);
            let open = OpenOptions::new().write(true).open(&path)?;
            let left = open.metadata()?.len();
            if left <= len {
                hold(&open, len);
                return Ok(None);
            }
            Ok(Some(Leaving { file, path, open, left, until: Some(len) }))
        };
        attempt().map_err(|e| fault("ending", file, len, e))
    }

    /// Punches holes into a file.
    pub fn release(&self, file: ports::File, ranges: &[Range<u64>]) -> Result<(), DiskFault> {
        let attempt = || {
            self.check_writable()?;
            let open = OpenOptions::new().write(true).open(self.path_of(file))?;
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            ranges
                .iter()
                .try_for_each(|range| fallocate(&open, mode, range.start, range.end - range.start))?;
            open.sync_all()
        };
        attempt().map_err(|e| fault("release of space", file, 0, e))
    }

    /// Returns false if there is no spare. Removes its last page, which was the old snapshot's trailer, so that it is not taken
    /// for that snapshot.
    fn take_spare(&self, file: ports::File) -> io::Result<bool> {
        let spare = match OpenOptions::new().write(true).open(self.spare()) {
            Ok(spare) => spare,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(e),
        };
        let length = spare.metadata()?.len().saturating_sub(PAGE as u64);
        spare.set_len(length)?;
        hold(&spare, length);
        spare.sync_all()?;
        fs::rename(self.spare(), self.path_of(file))?;
        self.sync()?;
        Ok(true)
    }

    /// Reserves space for the first snapshot, in case other programs fill the file system.
    pub fn make_spare(&self) -> io::Result<()> {
        let spare =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(self.spare())?;
        hold(&spare, 0);
        self.sync()
    }

    fn unfinished(&self, file: ports::File) -> PathBuf {
        self.path.join(format!("{file}{UNFINISHED}"))
    }

    fn spare(&self) -> PathBuf {
        self.path.join(SPARE)
    }

    fn fill(&self, file: ports::File, len: u64, shares: bool) -> io::Result<()> {
        let (whole, part) = (self.path_of(file), self.unfinished(file));
        let out = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .custom_flags(libc::O_DIRECT)
            .open(&part)?;
        late_writes::announce(&out)?;
        let piece = if shares { FILL } else { FILL_ALONE };
        let zeros = BlockMut::zeroed(piece.min(len as usize)).freeze();
        let mut at = 0;
        while at < len {
            let (step, begun) = ((len - at).min(piece as u64), Instant::now());
            out.write_all_at(&zeros.padded()[..step as usize], at)?;
            at += step;
            if shares {
                // Leaves half of the disk's time to requests that clients wait for.
                std::thread::sleep(begun.elapsed());
            }
        }
        out.sync_all()?;
        fs::rename(&part, &whole)?;
        self.sync()
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.read_only {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "opened read-only"));
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.entry.sync_all()
    }

    fn path_of(&self, file: ports::File) -> PathBuf {
        self.path.join(file.to_string())
    }

    fn probe_direct(&self) -> Result<(), DirError> {
        let path = self.path.join(format!("probe{UNFINISHED}"));
        let probe = || {
            let out = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .custom_flags(libc::O_DIRECT)
                .open(&path)?;
            out.write_all_at(BlockMut::zeroed(PAGE).freeze().padded(), 0).or_else(unless_full)
        };
        let result = probe();
        let _ = fs::remove_file(&path);
        match result {
            Err(why) if why.raw_os_error() == Some(libc::EINVAL) => {
                Err(DirError::NoDirect { dir: self.path.clone(), why })
            }
            Err(why) => Err(DirError::Open { dir: self.path.clone(), why }),
            Ok(()) => Ok(()),
        }
    }
}

/// A file whose space is being freed in steps, after its removal or truncation.
pub struct Leaving {
    file: ports::File,
    path: PathBuf,
    open: File,
    left: u64,
    /// The final length of a truncated file.
    until: Option<u64>,
}

impl Leaving {
    /// Whether the file is truncated rather than removed.
    pub fn ends(&self) -> bool {
        self.until.is_some()
    }

    /// Returns some bytes to the file system. Returns false once all are gone.
    pub fn cut(&mut self) -> Result<bool, DiskFault> {
        let mut attempt = || {
            match self.until {
                None if self.left <= CUT => return fs::remove_file(&self.path).map(|()| false),
                Some(until) if self.left <= until => {
                    hold(&self.open, until);
                    return Ok(false);
                }
                _ => self.left = self.left.saturating_sub(CUT).max(self.until.unwrap_or(0)),
            }
            self.open.set_len(self.left)?;
            self.open.sync_all()?;
            std::thread::sleep(CUT_PAUSE);
            Ok(true)
        };
        attempt().map_err(|e| fault("removal", self.file, self.left, e))
    }
}

pub fn fault(operation: &'static str, file: ports::File, offset: u64, why: io::Error) -> DiskFault {
    DiskFault { operation, file, offset, reason: why.to_string() }
}

/// Reserves space behind the end of a snapshot's file. The next snapshot, which is a little larger, is written over it, even if
/// other programs have filled the file system by then. Errors are ignored: not every file system supports this.
fn hold(file: &File, length: u64) {
    let more = length / 8 + (1 << 20);
    _ = fallocate(file, FallocateFlags::KEEP_SIZE, length, more);
}

fn unless_full(why: io::Error) -> io::Result<()> {
    let full = matches!(why.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    if full { Ok(()) } else { Err(why) }
}

fn take_lock(lock: &mut File, alone: bool, dir: &Path) -> Result<(), DirError> {
    let attempt = || if alone { lock.try_lock() } else { lock.try_lock_shared() };
    match after_the_dead(attempt, |taken| matches!(taken, Err(TryLockError::WouldBlock))) {
        Ok(()) => return Ok(()),
        Err(TryLockError::WouldBlock) => {}
        Err(TryLockError::Error(why)) => return Err(DirError::Open { dir: dir.to_owned(), why }),
    }
    let mut pid = String::new();
    let _ = lock.read_to_string(&mut pid);
    Err(DirError::InUse { dir: dir.to_owned(), pid })
}

/// The reverse of `File`'s display.
fn parse(name: &str) -> Option<ports::File> {
    let file = match name.split_once('-') {
        None if name == "super" => ports::File::Super,
        None => return None,
        Some(("segment", n)) => ports::File::Segment(n.parse().ok()?),
        Some(("pages", n)) => ports::File::Pages(n.parse().ok()?),
        Some(("snapshot", n)) => ports::File::Snapshot(Index(n.parse().ok()?)),
        Some(("twin", n)) => ports::File::Twin(Index(n.parse().ok()?)),
        Some(_) => return None,
    };
    (file.to_string() == name).then_some(file)
}

/// Repeats a call for up to a second: the ring of a killed process releases its files and ports a little after its end.
pub fn after_the_dead<T>(mut act: impl FnMut() -> T, held: impl Fn(&T) -> bool) -> T {
    for _ in 0..20 {
        let done = act();
        if !held(&done) {
            return done;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    act()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_file_loses_its_name_first_and_then_shrinks_in_steps() {
        let place = tempfile::tempdir().unwrap();
        let dir = Dir::open(place.path()).unwrap();
        let file = ports::File::Segment(7);
        dir.create(file, 2 * CUT + 4096).unwrap();
        let mut leaving = dir.leave(file).unwrap().unwrap();
        assert_eq!(dir.list().unwrap(), []);
        // The name is free while the old bytes are being removed.
        dir.create(file, 4096).unwrap();
        let bytes = |of: &Leaving| fs::metadata(&of.path).unwrap().len();
        let mut seen = vec![bytes(&leaving)];
        while leaving.cut().unwrap() {
            seen.push(bytes(&leaving));
        }
        assert_eq!(seen, [2 * CUT + 4096, CUT + 4096, 4096]);
        assert!(!leaving.path.exists());
        assert_eq!(dir.list().unwrap(), [(file, 4096)]);

        // After a crash in between, the next open removes the rest.
        let half = dir.leave(file).unwrap().unwrap();
        drop((half.open, dir));
        Dir::open(place.path()).unwrap();
        assert!(!half.path.exists());
    }

    #[test]
    fn a_new_snapshot_reuses_the_file_of_a_removed_one() {
        let place = tempfile::tempdir().unwrap();
        let dir = Dir::open(place.path()).unwrap();
        let [first, second, third] = [7, 8, 9].map(|index| ports::File::Snapshot(Index(index)));
        let length = |file: ports::File| fs::metadata(dir.path_of(file)).unwrap().len();
        dir.create(first, 2 * CUT + 4096).unwrap();
        dir.create(second, 4096).unwrap();
        assert!(dir.leave(first).unwrap().is_none());
        assert!(dir.leave(second).unwrap().is_some(), "one is enough");
        dir.create(third, 0).unwrap();
        assert_eq!(length(third), 2 * CUT, "without what may have been a trailer");
        assert!(!dir.spare().exists());
        let mut surplus = dir.end(third, 8192).unwrap().unwrap();
        assert!(surplus.ends());
        while surplus.cut().unwrap() {}
        assert_eq!(length(third), 8192);
        assert!(dir.end(third, 8192).unwrap().is_none());

        // The spare serves only snapshots, and outlives the process.
        assert!(dir.leave(third).unwrap().is_none());
        dir.create(ports::File::Segment(1), 4096).unwrap();
        drop(dir);
        let dir = Dir::open(place.path()).unwrap();
        assert_eq!(dir.list().unwrap(), [(ports::File::Segment(1), 4096)]);
        assert!(dir.spare().exists());
    }

    #[test]
    fn file_names_round_trip() {
        let index = Index(1 << 40);
        for file in [
            ports::File::Super,
            ports::File::Segment(7),
            ports::File::Pages(7),
            ports::File::Snapshot(index),
            ports::File::Twin(index),
        ] {
            assert_eq!(parse(&file.to_string()), Some(file));
        }
        for other in ["lock", "segment-7", "segment-00007.new", "snapshot-x", "superb", "-"] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
