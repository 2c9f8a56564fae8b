//! Protects recovery against writes that are still in flight after their process has died.
//!
//! A direct write that has reached the device completes even if the process is killed meanwhile.
//! The directory lock does not protect against such a write, because that lock is released when the
//! process exits. A writer therefore holds a shared lock on each file, through the same open file
//! description that it writes to. The kernel keeps that file open and locked until its last request
//! has completed. Once the next process obtains an exclusive lock, no earlier write can reach the
//! disk any more.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long to wait for the writes of an earlier process. A device completes a request within 30 s,
/// or its driver aborts the request.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const WARN_AFTER: Duration = Duration::from_secs(1);

/// Takes the shared lock that makes `wait_for_writers` wait for this open file.
pub fn lock_for_writing(file: &File) -> io::Result<()> {
    file.try_lock_shared().map_err(io::Error::from)
}

/// Waits until no writer holds a lock on the file, then syncs it. Later reads return only data that
/// would survive a power loss.
pub fn wait_for_writers(path: &Path, timeout: Duration) -> io::Result<()> {
    let file = File::open(path)?;
    lock_exclusively(&file, path, timeout)?;

    file.sync_all()?;
    drop_cache(&file);

    // Closing the file would not release the lock while a newly forked child still has the
    // descriptor.
    file.unlock()
}

fn lock_exclusively(file: &File, path: &Path, timeout: Duration) -> io::Result<()> {
    let started_at = Instant::now();
    let mut has_warned = false;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) => {}
        }

        let elapsed = started_at.elapsed();
        if elapsed >= timeout {
            return Err(io::Error::other(format!(
                "{} still writes to {} after {} s, so it cannot be read yet. If that process has \
                 ended, its device does not respond: see `dmesg`; if it runs, stop it",
                lock_holder(file),
                path.display(),
                elapsed.as_secs()
            )));
        }
        if elapsed >= WARN_AFTER && !has_warned {
            has_warned = true;
            tracing::warn!("waiting for writes of {} to {}", lock_holder(file), path.display());
        }

        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Removes a synced file from the page cache. After a failed buffered write, the cache can hold
/// data that the disk lacks.
pub fn drop_cache(file: &File) {
    _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

/// Describes the process that holds the lock, with its pid if `/proc/locks` lists it.
fn lock_holder(file: &File) -> String {
    let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    let inode = file.metadata().map_or(0, |metadata| metadata.ino());

    // Example line: `12: FLOCK  ADVISORY  READ 4711 fe:00:131 0 EOF`
    let owner = locks.lines().find_map(|line| {
        let mut words = line.split_whitespace().skip(4);
        let pid = words.next()?;
        let file_id = words.next()?;
        (file_id.rsplit(':').next()?.parse() == Ok(inode)).then_some(pid)
    });
    owner.map_or("an earlier process".to_owned(), |pid| format!("process {pid}"))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;
    use std::os::unix::process::ExitStatusExt;
    use std::sync::Arc;

    use quorate_base::ports::{BlockingDisk, File as Name};
    use quorate_base::{Block, BlockMut, PAGE};
    use testkit::temp_dir;

    use super::*;
    use crate::{DataDir, FileDisk};

    /// Regression test: a new process once read the log before the last write of its killed
    /// predecessor had reached the disk.
    #[test]
    fn opening_a_directory_waits_for_the_writes_of_a_dead_process() {
        let temp_dir = temp_dir();
        let dir = Arc::new(DataDir::open(temp_dir.path()).unwrap());
        let mut disk = FileDisk::new(dir.clone());
        disk.create(Name::Segment(0), 8192).unwrap();
        // Simulate a process that was killed with a request pending. Only its open file remains.
        let open_file = dir.open_file(Name::Segment(0)).unwrap();
        drop((disk, dir));
        let late_writer = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            open_file.write_all_at(Block::from_slice(&[7; PAGE]).padded(), 0).unwrap();
        });
        let mut successor = FileDisk::new(Arc::new(DataDir::open(temp_dir.path()).unwrap()));
        successor.wait_for_prior_writes().unwrap();
        let mut page = BlockMut::zeroed(PAGE);
        successor.read(Name::Segment(0), 0, page.bytes_mut()).unwrap();
        assert_eq!(page.bytes_mut()[..], [7; PAGE], "read before the last write had landed");
        late_writer.join().unwrap();
    }

    #[test]
    fn a_write_that_never_completes_is_reported() {
        let temp_dir = temp_dir();
        let path = temp_dir.path().join("segment-00000");
        std::fs::write(&path, [0; PAGE]).unwrap();
        let holder = File::options().write(true).open(&path).unwrap();
        lock_for_writing(&holder).unwrap();
        let error = wait_for_writers(&path, Duration::from_millis(20)).unwrap_err().to_string();
        let expected_message =
            format!("process {} still writes to {}", std::process::id(), path.display());
        assert!(error.contains(&expected_message), "{error}");
        drop(holder);
        wait_for_writers(&path, Duration::from_millis(20)).unwrap();
    }

    const CHILD_ENV: &str = "QUORATE_TEST_DIES_WRITING";
    const CHUNK_BYTES: usize = 1 << 20;
    const CHUNK_COUNT: u64 = 64;

    /// Checks on the real kernel that io_uring requests outlive their process and keep their file
    /// locked until they complete.
    #[test]
    fn requests_of_a_killed_process_keep_its_files_locked() {
        if let Some(path) = std::env::var_os(CHILD_ENV) {
            crash_while_writing(Path::new(&path));
        }
        let temp_dir = temp_dir();
        let dir = DataDir::open(temp_dir.path()).unwrap();
        dir.create(Name::Segment(0), CHUNK_COUNT * CHUNK_BYTES as u64).unwrap();
        drop(dir);
        let path = temp_dir.path().join("segment-00000");
        let name = "late_writes::tests::requests_of_a_killed_process_keep_its_files_locked";
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let status = child.args(["--exact", name]).env(CHILD_ENV, &path).output().unwrap().status;
        assert_eq!(status.signal(), Some(libc::SIGKILL));
        let file = File::open(&path).unwrap();
        let was_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        drop(file);
        let started_at = Instant::now();
        wait_for_writers(&path, WAIT_TIMEOUT).unwrap();
        let elapsed = started_at.elapsed();
        let contents = std::fs::read(&path).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        assert!(
            contents == std::fs::read(&path).unwrap(),
            "a write has landed after the last one had ended"
        );
        let completed_writes = contents.chunks(CHUNK_BYTES).filter(|chunk| chunk[0] == 9).count();
        println!(
            "locked at the process' end: {was_locked}, for {elapsed:?}; {completed_writes} of \
             {CHUNK_COUNT} writes have landed"
        );
    }

    fn crash_while_writing(path: &Path) -> ! {
        use std::os::unix::fs::OpenOptionsExt;
        let file =
            File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path).unwrap();
        lock_for_writing(&file).unwrap();
        let mut ring = io_uring::IoUring::new(CHUNK_COUNT as u32).unwrap();
        let block = Block::from_slice(&vec![9; CHUNK_BYTES]);
        for index in 0..CHUNK_COUNT {
            let fd = io_uring::types::Fd(file.as_raw_fd());
            let write =
                io_uring::opcode::Write::new(fd, block.padded().as_ptr(), CHUNK_BYTES as u32)
                    .offset(index * CHUNK_BYTES as u64)
                    .rw_flags(libc::RWF_DSYNC);
            // SAFETY: `block` and `file` live until the process ends, and the kernel keeps the
            // pages of pending requests.
            unsafe { ring.submission().push(&write.build()).unwrap() };
        }
        ring.submit().unwrap();
        // SAFETY: the call takes no pointers, and the process ends here.
        unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
        unreachable!("killed");
    }
}
