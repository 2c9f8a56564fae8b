//! Implements `BlockingDisk` on real files. It is used by the tools, and by recovery before the
//! event loops start.

use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::ports::{BlockingDisk, CommandPosition, DiskFault, File, PageReader, TempFile};
use quorate_base::{Block, BlockMut, Index, PAGE};
use rustix::fs::{FallocateFlags, Mode, OFlags};

use crate::dir::usage::TEMP_FILE_BYTES;
use crate::dir::{DataDir, disk_fault};
use crate::exit::ExitStatus;

/// The size of the aligned buffer through which `FileDisk` reads into an unaligned one.
const COPY_BYTES_MAX: usize = 1 << 20;

/// The files of one open data directory. All writes fail in a directory that is opened read-only.
pub struct FileDisk {
    dir: Arc<DataDir>,
    /// The most recently used file. One entry suffices because recovery reads each file
    /// sequentially.
    cached_file: Option<(File, std::fs::File)>,
}

impl FileDisk {
    pub fn new(dir: Arc<DataDir>) -> FileDisk {
        FileDisk { dir, cached_file: None }
    }

    fn handle(&mut self, file: File) -> std::io::Result<&std::fs::File> {
        if self.cached_file.as_ref().is_none_or(|(name, _)| *name != file) {
            self.cached_file = Some((file, self.dir.open_file(file)?));
        }

        let (_, handle) = self.cached_file.as_ref().expect("set above");
        Ok(handle)
    }

    /// Reads whole pages into a page-aligned buffer, as direct I/O requires.
    fn read_aligned(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        let result = self.handle(file).and_then(|handle| handle.read_exact_at(buf, offset));
        result.map_err(|e| disk_fault("read", file, offset, e))
    }
}

impl BlockingDisk for FileDisk {
    fn wait_for_prior_writes(&mut self) -> Result<(), DiskFault> {
        self.dir.wait_for_prior_writes()
    }

    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        self.dir.list().map_err(|e| disk_fault("listing of the directory", File::Superblock, 0, e))
    }

    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        if buf.as_ptr().addr().is_multiple_of(PAGE) && buf.len().is_multiple_of(PAGE) {
            return self.read_aligned(file, offset, buf);
        }

        let mut pages = BlockMut::zeroed(buf.len().next_multiple_of(PAGE).min(COPY_BYTES_MAX));
        let mut position = offset;
        for chunk in buf.chunks_mut(COPY_BYTES_MAX) {
            let buffer = &mut pages.bytes_mut()[..chunk.len().next_multiple_of(PAGE)];
            self.read_aligned(file, position, buffer)?;
            chunk.copy_from_slice(&buffer[..chunk.len()]);
            position += chunk.len() as u64;
        }
        Ok(())
    }

    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        let handle = self.handle(file).map_err(|e| disk_fault("open", file, offset, e))?;
        handle
            .write_all_at(block.padded(), offset)
            .map_err(|e| disk_fault("write", file, offset, e))
    }

    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        self.dir.create_unthrottled(file, len)
    }

    fn remove(&mut self, file: File) -> Result<(), DiskFault> {
        self.cached_file = self.cached_file.take().filter(|(name, _)| *name != file);
        self.dir.remove(file)
    }

    fn page_reader(&mut self) -> Option<Arc<dyn PageReader>> {
        Some(self.dir.clone())
    }
}

/// If this environment variable is set, a node reads and verifies its whole checkpoint before it
/// serves clients.
const LOAD_ALL_ENV: &str = "QUORATE_LOAD_ALL";

impl PageReader for DataDir {
    fn read(&self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        let result = self.open_file(file).and_then(|handle| handle.read_exact_at(buf, offset));
        result.map_err(|e| disk_fault("read", file, offset, e))
    }

    fn needs_full_check(&self) -> bool {
        std::env::var_os(LOAD_ALL_ENV).is_some()
    }

    /// Re-executes the binary. The process keeps its pid, so a supervisor does not notice. For
    /// peers and for recovery, the restart is equivalent to a crash. If the restart fails, the
    /// process exits with the status for damaged data.
    fn restart(&self, reason: &str, command: Option<CommandPosition>) {
        tracing::error!(
            "{reason}; starting again, to load an older checkpoint or to fetch the state from a \
             peer"
        );

        crate::threads::unpin();
        let value =
            command.map_or("1".into(), |command| format!("{}:{}", command.index, command.offset));
        let failure = crate::memory::reexec_command().env(LOAD_ALL_ENV, value).exec();

        tracing::error!(
            "cannot execute the binary again: {failure}; start this node with {LOAD_ALL_ENV}=1 in \
             its environment"
        );
        std::process::exit(ExitStatus::DamagedData as i32);
    }

    fn interrupted_command(&self) -> Option<CommandPosition> {
        let value = std::env::var(LOAD_ALL_ENV).ok()?;
        let (index, offset) = value.split_once(':')?;
        Some(CommandPosition { index: Index(index.parse().ok()?), offset: offset.parse().ok()? })
    }

    fn create_temp_file(&self) -> Option<Arc<dyn TempFile>> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(self.path(), flags, Mode::RUSR | Mode::WUSR).ok()?;
        Some(Arc::new(UnnamedFile { file: Some(file.into()), bytes: AtomicU64::new(0) }))
    }
}

/// A temporary file, whose space counts towards `TEMP_FILE_BYTES`.
struct UnnamedFile {
    /// `None` only during the drop.
    file: Option<std::fs::File>,
    /// This file's part of `TEMP_FILE_BYTES`.
    bytes: AtomicU64,
}

impl TempFile for UnnamedFile {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        let file = self.file.as_ref()?;
        let offset = file.metadata().ok()?.len().next_multiple_of(PAGE as u64);
        if file.write_all_at(bytes, offset).is_err() {
            _ = file.set_len(offset);
            return None;
        }

        let len = bytes.len().next_multiple_of(PAGE) as u64;
        self.bytes.fetch_add(len, Ordering::Relaxed);
        TEMP_FILE_BYTES.fetch_add(len, Ordering::Relaxed);
        Some(offset)
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.file.as_ref()?.read_exact_at(&mut bytes, offset).ok()?;
        Some(bytes)
    }

    fn discard(&self, offset: u64, len: usize) -> bool {
        let Some(file) = &self.file else { return false };
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let len = len.next_multiple_of(PAGE) as u64;
        if rustix::fs::fallocate(file, flags, offset, len).is_err() {
            return false;
        }

        self.bytes.fetch_sub(len, Ordering::Relaxed);
        TEMP_FILE_BYTES.fetch_sub(len, Ordering::Relaxed);
        true
    }
}

impl Drop for UnnamedFile {
    /// Freeing a large file takes too long for an event loop.
    fn drop(&mut self) {
        TEMP_FILE_BYTES.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
        let file = self.file.take();
        _ = crate::threads::spawn("close", move || drop(file));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::dir::DirError;

    #[test]
    fn written_data_survives_reopening_the_directory() {
        let temp_dir = testkit::temp_dir();
        let path = temp_dir.path().join("data");
        let block = Block::from_slice(&[9; 5000]);
        {
            let mut disk = FileDisk::new(Arc::new(DataDir::open(&path).unwrap()));
            assert_eq!(disk.files().unwrap(), []);
            disk.create(File::Superblock, 8192).unwrap();
            disk.create(File::Segment(3), 3 << 20).unwrap();
            disk.create(File::Snapshot(Index(5)), 4096).unwrap();
            disk.write(File::Segment(3), (1 << 20) - 4096, &block).unwrap();
            disk.remove(File::Snapshot(Index(5))).unwrap();
        }
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        std::fs::write(path.join("segment-00004.new"), b"half").unwrap();
        let mut disk = FileDisk::new(Arc::new(DataDir::open(&path).unwrap()));
        assert_eq!(disk.files().unwrap(), [(File::Superblock, 8192), (File::Segment(3), 3 << 20)]);
        let mut contents = vec![1; 3 << 20];
        disk.read(File::Segment(3), 0, &mut contents).unwrap();
        let (prefix, rest) = contents.split_at((1 << 20) - 4096);
        assert!(
            prefix.iter().all(|&b| b == 0)
                && rest[..5000] == [9; 5000]
                && rest[5000..].iter().all(|&b| b == 0)
        );
        assert!(!path.join("segment-00004.new").exists());
    }

    #[test]
    fn file_system_errors_are_reported() {
        let temp_dir = testkit::temp_dir();
        let dir = Arc::new(DataDir::open(temp_dir.path()).unwrap());
        let mut disk = FileDisk::new(dir.clone());
        disk.create(File::Segment(0), 8192).unwrap();
        assert!(disk.create(File::Segment(0), 8192).unwrap_err().reason.contains("exists"));
        assert_eq!(
            disk.read(File::Segment(0), 4096, &mut [0; 8192]).unwrap_err().operation,
            "read"
        );
        assert_eq!(
            disk.read(File::Superblock, 0, &mut [0; 4096]).unwrap_err().file,
            File::Superblock
        );

        let Err(DirError::InUse { pid, .. }) = DataDir::open(temp_dir.path()) else {
            panic!("opened twice")
        };
        assert_eq!(pid, std::process::id().to_string());
        assert!(matches!(DataDir::open_read_only(temp_dir.path()), Err(DirError::InUse { .. })));
        drop((disk, dir));
        let mut read_only_disk =
            FileDisk::new(Arc::new(DataDir::open_read_only(temp_dir.path()).unwrap()));
        assert_eq!(read_only_disk.files().unwrap(), [(File::Segment(0), 8192)]);
        assert!(read_only_disk.write(File::Segment(0), 0, &Block::from_slice(&[1])).is_err());
        assert!(
            read_only_disk.remove(File::Segment(0)).is_err()
                && read_only_disk.create(File::Superblock, 4096).is_err()
        );
    }
}
