//! Gives a new file its disk space.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use quorate_base::BlockMut;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// The size of each write that fills a new file with zeros. It is small, so that concurrent log writes are barely delayed.
const FILL_CHUNK_BYTES: usize = 256 << 10;
/// Replaces `FILL_CHUNK_BYTES` when no other writes compete for the disk.
const FAST_FILL_CHUNK_BYTES: usize = 4 << 20;
/// A segment is filled only if the log has used the previous one for this many times the duration of a fill.
const INTERVAL_TO_FILL_RATIO: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    /// Writes zeros at full speed.
    Fast,
    /// Writes zeros, and leaves half of the disk's time to client requests.
    Throttled,
    /// Only allocates the blocks. They read as zeros, but the first write to each also updates the file system's journal.
    Allocate,
}

impl Fill {
    /// Fills the first `len` bytes of a file that has no data.
    pub fn apply(self, file: &File, len: u64) -> io::Result<()> {
        let chunk_bytes = match self {
            Fill::Fast => FAST_FILL_CHUNK_BYTES,
            Fill::Throttled => FILL_CHUNK_BYTES,
            Fill::Allocate => match fallocate(file, FallocateFlags::empty(), 0, len) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => return Fill::Throttled.apply(file, len),
                result => return Ok(result?),
            },
        };
        let zeros = BlockMut::zeroed(chunk_bytes.min(len as usize)).freeze();
        for offset in (0..len).step_by(chunk_bytes) {
            let started_at = Instant::now();
            file.write_all_at(&zeros.padded()[..chunk_bytes.min((len - offset) as usize)], offset)?;
            if self == Fill::Throttled {
                std::thread::sleep(started_at.elapsed());
            }
        }
        Ok(())
    }
}

/// Chooses how to fill each segment. Zeros shorten the log's writes, but double the bytes that a growing log writes. They are
/// therefore left out while the log grows so fast that they would compete with it for the disk.
#[derive(Default)]
pub struct SegmentFiller {
    last_request_at: Option<Instant>,
    /// How long the last fill with zeros took.
    fill_time: Duration,
}

impl SegmentFiller {
    pub fn fill<T>(&mut self, create: impl FnOnce(Fill) -> T) -> T {
        let started_at = Instant::now();
        let interval = self.last_request_at.replace(started_at).map(|time| started_at - time);
        if interval.is_some_and(|interval| interval < INTERVAL_TO_FILL_RATIO * self.fill_time) {
            return create(Fill::Allocate);
        }
        let result = create(Fill::Throttled);
        self.fill_time = started_at.elapsed();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slowly_growing_log_gets_zeros() {
        for (fill_time, expected_fill) in [(Duration::from_secs(60), Fill::Allocate), (Duration::ZERO, Fill::Throttled)]
        {
            let mut filler = SegmentFiller { last_request_at: Some(Instant::now()), fill_time };
            assert_eq!(filler.fill(|fill| fill), expected_fill);
        }
    }
}
