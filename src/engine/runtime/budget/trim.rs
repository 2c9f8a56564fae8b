//! Returns the free pages of the heap to the kernel when the process exceeds its memory budget.
//!
//! If large values replace small ones, they do not fit into the holes that eviction leaves in the
//! heap. They get mappings of their own, and the holes would stay resident beside them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::Thread;
use std::time::Duration;

use super::heap;

/// The thread sleeps for as long as the process needs to reach its limit at this rate of growth,
/// within the bounds of `POLL_MILLIS`.
const GROWTH_BYTES_PER_MILLI: u64 = 1 << 20;
const POLL_MILLIS: std::ops::RangeInclusive<u64> = 20..=1000;
/// A trim blocks all allocations. So the next one waits until the resident memory has grown by the
/// budget divided by this constant.
const REGROWTH_DIVISOR: u64 = 16;

static BUDGET_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);
static THREAD: OnceLock<Thread> = OnceLock::new();

pub(super) fn configure(budget_bytes: u64) {
    BUDGET_BYTES.store(budget_bytes, Ordering::Relaxed);
}

/// Starts the thread that trims the heap. It sleeps until the heap enters compact mode. Does nothing
/// without `/proc`.
pub fn start_trim_thread() -> io::Result<()> {
    // The file stays open, because clients may use up the file descriptors later.
    let Ok(status) = File::open("/proc/self/status") else { return Ok(()) };

    let thread = crate::threads::spawn("trim", move || trim_loop(&status))?;
    THREAD.get_or_init(|| thread.thread().clone());
    wake(); // The heap may have entered compact mode meanwhile.
    Ok(())
}

pub(super) fn wake() {
    THREAD.get().inspect(|thread| thread.unpark());
}

/// Runs until the status of the process cannot be read.
fn trim_loop(status: &File) -> Option<()> {
    while !heap::is_compact() {
        std::thread::park();
    }

    // The least resident memory since the last trim.
    let mut least_bytes = 0;
    loop {
        let bytes = resident_bytes(status)?;
        least_bytes = bytes.min(least_bytes);

        let budget_bytes = BUDGET_BYTES.load(Ordering::Relaxed);
        let limit = budget_bytes.max(least_bytes + budget_bytes / REGROWTH_DIVISOR);
        if bytes > limit {
            // SAFETY: glibc holds the lock of the heap, and releases only the pages of free blocks.
            unsafe { libc::malloc_trim(0) };
            least_bytes = resident_bytes(status)?;
        }

        let millis = limit.saturating_sub(bytes) / GROWTH_BYTES_PER_MILLI;
        let millis = millis.clamp(*POLL_MILLIS.start(), *POLL_MILLIS.end());
        std::thread::sleep(Duration::from_millis(millis));
    }
}

fn resident_bytes(status: &File) -> Option<u64> {
    let mut buffer = [0; 8192];
    let len = status.read_at(&mut buffer, 0).ok()?;

    let text = String::from_utf8_lossy(&buffer[..len]);
    let (_, rest) = text.split_once("VmRSS:")?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}
