//! Writes that outlive their process.
//!
//! A direct write that was handed to a device completes even if the process is killed meanwhile. The lock of the directory does
//! not cover this: it is released when the process ends. So a process that writes to a file holds a shared lock on it, through
//! the same open file that it writes with. The kernel keeps that file open and locked until its last request has ended. A
//! successor that gets an exclusive lock knows that no more writes will land.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Devices answer within half a minute, or their driver gives up the request.
pub const BOUND: Duration = Duration::from_secs(60);
const TOLD_AFTER: Duration = Duration::from_secs(1);

/// Marks an open file as one that is used for writing.
pub fn announce(file: &File) -> io::Result<()> {
    file.try_lock_shared().map_err(io::Error::from)
}

/// Waits until no process has the file open for writing, and flushes it: the next read then returns what would survive a power
/// cut.
pub fn outlast(path: &Path, bound: Duration) -> io::Result<()> {
    let (file, begun, mut told) = (File::open(path)?, Instant::now(), false);
    loop {
        match file.try_lock() {
            Ok(()) => return file.sync_all(), // Closing the file releases the lock.
            Err(TryLockError::Error(why)) => return Err(why),
            Err(TryLockError::WouldBlock) => {}
        }
        let waited = begun.elapsed();
        if waited >= bound {
            return Err(io::Error::other(format!(
                "{} still writes to {} after {} s, so it cannot be read yet. If that process has ended, its device does \
                 not answer: see `dmesg`; if it runs, stop it",
                holder(&file),
                path.display(),
                waited.as_secs()
            )));
        }
        if waited >= TOLD_AFTER && !std::mem::replace(&mut told, true) {
            tracing::warn!("waiting for writes of {} to {}", holder(&file), path.display());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The process that holds the lock, if the kernel tells.
fn holder(file: &File) -> String {
    let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    let inode = file.metadata().map_or(0, |data| data.ino());
    // `12: FLOCK  ADVISORY  READ 4711 fe:00:131 0 EOF`
    let owner = locks.lines().find_map(|line| {
        let mut words = line.split_whitespace().skip(4);
        let (pid, place) = (words.next()?, words.next()?);
        (place.rsplit(':').next()?.parse() == Ok(inode)).then_some(pid)
    });
    owner.map_or("an earlier process".to_owned(), |pid| format!("process {pid}"))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;
    use std::os::unix::process::ExitStatusExt;
    use std::sync::Arc;

    use quorate_base::ports::{File as Name, Media};
    use quorate_base::{Block, BlockMut, PAGE};

    use super::*;
    use crate::{Dir, Files};

    fn scratch() -> tempfile::TempDir {
        tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR").to_owned() + "/../../target").unwrap()
    }

    /// Regression: a new process read the log before the last write of its killed predecessor had landed.
    #[test]
    fn opening_a_directory_waits_for_the_writes_of_a_dead_process() {
        let at = scratch();
        let dir = Arc::new(Dir::open(at.path()).unwrap());
        let mut media = Files::new(dir.clone());
        media.create(Name::Segment(0), 8192).unwrap();
        // For a killed process with a pending request, the kernel keeps only the open file.
        let under_way = dir.open_file(Name::Segment(0)).unwrap();
        drop((media, dir));
        let landing = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            under_way.write_all_at(Block::copy_of(&[7; PAGE]).padded(), 0).unwrap();
        });
        let mut successor = Files::new(Arc::new(Dir::open(at.path()).unwrap()));
        successor.settle().unwrap();
        let mut page = BlockMut::zeroed(PAGE);
        successor.read(Name::Segment(0), 0, page.bytes_mut()).unwrap();
        assert_eq!(page.bytes_mut()[..], [7; PAGE], "read before the last write had landed");
        landing.join().unwrap();
    }

    #[test]
    fn a_write_that_never_completes_is_reported() {
        let at = scratch();
        let path = at.path().join("segment-00000");
        std::fs::write(&path, [0; PAGE]).unwrap();
        let holder = File::options().write(true).open(&path).unwrap();
        announce(&holder).unwrap();
        let why = outlast(&path, Duration::from_millis(20)).unwrap_err().to_string();
        let me = format!("process {} still writes to {}", std::process::id(), path.display());
        assert!(why.contains(&me), "{why}");
        drop(holder);
        outlast(&path, Duration::from_millis(20)).unwrap();
    }

    const CHILD: &str = "QUORATE_TEST_DIES_WRITING";
    const PIECE: usize = 1 << 20;
    const PIECES: u64 = 64;

    /// On the running kernel: requests of a ring outlive their process, and keep their file locked until they end.
    #[test]
    fn requests_of_a_killed_process_keep_its_files_locked() {
        if let Some(path) = std::env::var_os(CHILD) {
            die_writing(Path::new(&path));
        }
        let at = scratch();
        let dir = Dir::open(at.path()).unwrap();
        dir.create(Name::Segment(0), PIECES * PIECE as u64).unwrap();
        drop(dir);
        let path = at.path().join("segment-00000");
        let name = "late_writes::tests::requests_of_a_killed_process_keep_its_files_locked";
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = child.args(["--exact", name]).env(CHILD, &path).output().unwrap().status;
        assert_eq!(ended.signal(), Some(libc::SIGKILL));
        let file = File::open(&path).unwrap();
        let was_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        drop(file);
        let begun = Instant::now();
        outlast(&path, BOUND).unwrap();
        let waited = begun.elapsed();
        let before = std::fs::read(&path).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        assert!(before == std::fs::read(&path).unwrap(), "a write has landed after the last one had ended");
        let landed = before.chunks(PIECE).filter(|piece| piece[0] == 9).count();
        println!(
            "locked at the process' end: {was_locked}, for {waited:?}; {landed} of {PIECES} writes have landed"
        );
    }

    fn die_writing(path: &Path) -> ! {
        use std::os::unix::fs::OpenOptionsExt;
        let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path).unwrap();
        announce(&file).unwrap();
        let mut ring = io_uring::IoUring::new(PIECES as u32).unwrap();
        let block = Block::copy_of(&vec![9; PIECE]);
        for nth in 0..PIECES {
            let fd = io_uring::types::Fd(file.as_raw_fd());
            let write = io_uring::opcode::Write::new(fd, block.padded().as_ptr(), PIECE as u32)
                .offset(nth * PIECE as u64)
                .rw_flags(libc::RWF_DSYNC);
            // SAFETY: block and file live until the process ends, and the kernel keeps the pages for pending requests.
            unsafe { ring.submission().push(&write.build()).unwrap() };
        }
        ring.submit().unwrap();
        // SAFETY: no pointers; the process ends here.
        unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
        unreachable!("killed");
    }
}
