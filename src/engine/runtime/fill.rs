//! Gives a new file its disk space.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use quorate_base::{BlockMut, Nanos};
use quorate_observe::{IoPacer, Task};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::clock;

/// The size of each write that fills a new file with zeros. It is small, so that concurrent log
/// writes are barely delayed.
const FILL_CHUNK_BYTES: usize = 256 << 10;
/// Replaces `FILL_CHUNK_BYTES` when no other writes compete for the disk.
const FAST_FILL_CHUNK_BYTES: usize = 4 << 20;
/// A segment is filled only if the log has used the previous one for this many times the duration
/// of those writes.
const INTERVAL_TO_FILL_RATIO: u32 = 16;
/// Beside an active log, a fill writes one chunk in this time, which is 64 MB/s. A disk with a quota
/// shows no higher latency until the quota is used up, and then it stops the log too.
const CHUNK_INTERVAL: Nanos = Nanos(4_000_000);
/// A fill exceeds that rate unless it is this many times as fast as the log.
const LEAD_FACTOR: u64 = 3;
/// The log may be waiting for the same thread to create a segment.
const PAUSE_MAX: Nanos = Nanos(50_000_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    /// Writes zeros at full speed.
    Fast,
    /// Writes zeros, with pauses. Stops early if the log will soon need the file.
    Throttled,
    /// Only allocates the blocks. They read as zeros, but the first write to each also updates the
    /// file system's journal.
    Allocate,
}

/// Runs a blocking operation of a background task, and then pauses for at least as long as it took.
/// Returns its duration.
pub fn paced(
    pacer: &IoPacer,
    task: Task,
    operation: impl FnOnce() -> io::Result<()>,
) -> io::Result<Duration> {
    let started_at = clock::now();
    pacer.mark(task, Nanos::MAX);
    let result = operation();
    let now = clock::now();
    pacer.mark(task, now);

    let work = now.since(started_at);
    let pause = work.plus(pacer.pause_after(now, work)).min(PAUSE_MAX);
    std::thread::sleep(Duration::from_nanos(pause.0));
    result.map(|()| Duration::from_nanos(work.0))
}

impl Fill {
    /// Fills the first `len` bytes of a file that has no data. Returns the time that throttled
    /// writes need for all of them.
    pub fn apply(self, file: &File, len: u64, pacer: &IoPacer) -> io::Result<Duration> {
        let chunk_bytes = if self == Fill::Fast { FAST_FILL_CHUNK_BYTES } else { FILL_CHUNK_BYTES };
        let zeros = BlockMut::zeroed(chunk_bytes.min(len as usize)).freeze();
        let log_bytes_before = pacer.log_bytes.read();

        let mut write_time = Duration::ZERO;
        for offset in (0..len).step_by(chunk_bytes) {
            let log_growth = pacer.log_bytes.read().saturating_sub(log_bytes_before);
            let is_urgent = self == Fill::Allocate || log_growth > len / 2;
            if is_urgent && try_allocate(file, offset, len - offset)? {
                // Extrapolate from the part that has been written.
                return Ok(write_time.mul_f64(len as f64 / offset.max(1) as f64));
            }

            let chunk = &zeros.padded()[..chunk_bytes.min((len - offset) as usize)];
            if is_urgent || self == Fill::Fast {
                file.write_all_at(chunk, offset)?;
                continue;
            }

            let next_chunk_at = clock::now().plus(CHUNK_INTERVAL);
            write_time += paced(pacer, Task::Fill, || file.write_all_at(chunk, offset))?;

            let now = clock::now();
            if pacer.is_log_active(now) && offset >= LEAD_FACTOR * log_growth {
                std::thread::sleep(Duration::from_nanos(next_chunk_at.since(now).0));
            }
        }
        Ok(write_time)
    }
}

/// Allocates blocks without writing them. Returns false if the file system cannot do that.
fn try_allocate(file: &File, offset: u64, len: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::empty(), offset, len) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Chooses how to fill each segment. Zeros shorten the log's writes, but double the bytes that a
/// growing log writes. They are therefore left out while the log grows so fast that they would
/// compete with it for the disk.
#[derive(Default)]
pub struct SegmentFiller {
    last_request_at: Option<Instant>,
    /// How long the writes of the last fill with zeros took.
    fill_time: Duration,
}

impl SegmentFiller {
    pub fn fill<E>(&mut self, create: impl FnOnce(Fill) -> Result<Duration, E>) -> Result<(), E> {
        let started_at = Instant::now();
        let interval = self.last_request_at.replace(started_at).map(|time| started_at - time);
        if interval.is_some_and(|interval| interval < INTERVAL_TO_FILL_RATIO * self.fill_time) {
            return create(Fill::Allocate).map(drop);
        }

        self.fill_time = create(Fill::Throttled)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fill_leaves_bandwidth_for_an_active_log() {
        let pacer = IoPacer::default();
        pacer.on_log_write(clock::now().plus(Nanos::from_millis(600_000)), Nanos(1), 0);
        let file = rustix::fs::memfd_create("fill", rustix::fs::MemfdFlags::empty()).unwrap();

        let started_at = Instant::now();
        Fill::Throttled.apply(&File::from(file), 8 << 20, &pacer).unwrap();
        assert!(started_at.elapsed() > Duration::from_millis(120), "more than 70 MB/s");
    }

    #[test]
    fn only_a_slowly_growing_log_gets_zeros() {
        for (fill_time, expected_fill) in
            [(Duration::from_secs(60), Fill::Allocate), (Duration::ZERO, Fill::Throttled)]
        {
            let mut filler = SegmentFiller { last_request_at: Some(Instant::now()), fill_time };
            assert_eq!(filler.fill(Err), Err(expected_fill));
        }
    }
}
