//! Lets the process use huge pages where the kernel has them.
//!
//! The state takes gigabytes in small allocations, which are read at random. With 4 KiB pages every access waits for the page
//! tables first, and the kernel frees the memory of a killed process so slowly that its peers notice its end late. glibc reads
//! its settings only when a process starts, so the process executes itself again with them.
//!
//! A huge page is cleared when it is first touched, which takes 0.1 ms on bare metal, and a millisecond or more where a
//! hypervisor must find the memory first. So the heap grows by several pages at a time, and a separate thread touches them before
//! the loops, which apply commands meanwhile, use them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::Thread;

const VARIABLE: &str = "GLIBC_TUNABLES";

/// - `hugetlb=1`: heap in (transparent) huge pages;
/// - `arena_max=1`: one heap, which grows by whole huge pages; others grow too finely to get any;
/// - the thresholds: a batch's memory is reused instead of being mapped, zeroed and unmapped each time;
/// - `top_pad`: the least that the heap grows by.
const WANTED: &str = "glibc.malloc.hugetlb=1:glibc.malloc.arena_max=1:glibc.malloc.top_pad=16777216:\
    glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=134217728";

/// At most this much of the heap's new memory is touched. If it grew by more, that was one large allocation, which is in use by
/// now.
const AHEAD: usize = 64 << 20;
const PAGE: usize = 4096;
/// Touched per system call: a loop that maps memory meanwhile waits for the call.
const HUGE: usize = 2 << 20;

/// The end of the heap when a loop last checked, and the thread that touches new memory.
static END: AtomicUsize = AtomicUsize::new(0);
static TOUCHER: OnceLock<Thread> = OnceLock::new();

/// The environment variable for a process that is about to start.
pub fn tuning() -> (&'static str, OsString) {
    let mut all = std::env::var_os(VARIABLE).unwrap_or_default();
    if !is_told(&all) {
        if !all.is_empty() {
            all.push(":");
        }
        all.push(WANTED);
    }
    (VARIABLE, all)
}

fn is_told(value: &OsString) -> bool {
    value.to_string_lossy().contains("glibc.malloc.hugetlb")
}

/// Executes this program again with the settings, unless it has them. Call before there are threads.
pub fn use_huge_pages() {
    if std::env::var_os(VARIABLE).is_some_and(|value| is_told(&value)) {
        return;
    }
    let (name, value) = tuning();
    let why = this_program().env(name, value).exec();
    eprintln!("quorate: continuing without huge pages: cannot re-execute the binary: {why}");
}

/// The command that has started this process.
pub fn this_program() -> Command {
    let mut args = std::env::args_os();
    let mut again = Command::new("/proc/self/exe");
    if let Some(own) = args.next() {
        again.arg0(own);
    }
    again.args(args);
    again
}

/// Starts the thread that touches the heap's new memory. `heed` wakes it.
pub fn touch_ahead() -> std::io::Result<()> {
    END.store(heap_end(), Ordering::Release);
    let thread = std::thread::Builder::new().name("memory".into()).spawn(touch_what_comes)?;
    let _ = TOUCHER.set(thread.thread().clone());
    Ok(())
}

/// Called by every loop in every round. Costs two loads.
pub fn heed() {
    let Some(toucher) = TOUCHER.get() else { return };
    let end = heap_end();
    if END.load(Ordering::Relaxed) != end {
        END.store(end, Ordering::Release);
        toucher.unpark();
    }
}

fn touch_what_comes() {
    let mut touched = END.load(Ordering::Acquire);
    loop {
        let end = END.load(Ordering::Acquire);
        if end > touched {
            let from = touched.max(end - end.min(AHEAD)).next_multiple_of(PAGE);
            touch(from, end);
        }
        touched = end;
        if END.load(Ordering::Acquire) == end {
            std::thread::park();
        }
    }
}

/// Has no effect on unmapped memory: the heap may have shrunk meanwhile. On kernels without this advice (before 5.14) a page is
/// cleared at its first use.
fn touch(from: usize, end: usize) {
    for at in (from..end).step_by(HUGE) {
        let (at, length) = (at as *mut libc::c_void, HUGE.min(end - at));
        // SAFETY: this advice changes no content and takes no memory away.
        unsafe { libc::madvise(at, length, libc::MADV_POPULATE_WRITE) };
    }
}

fn heap_end() -> usize {
    // SAFETY: an increment of zero changes nothing; the C library answers from its own record.
    unsafe { libc::sbrk(0) as usize }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn touched_pages_are_resident_and_unmapped_pages_are_harmless() {
        const LENGTH: usize = 2 * HUGE + PAGE;
        let (protection, kind) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: only this test uses the new memory, and no pointer into it is left when it is unmapped.
        unsafe {
            let memory = libc::mmap(std::ptr::null_mut(), LENGTH, protection, kind, -1, 0);
            assert_ne!(memory, libc::MAP_FAILED);
            let mut there = vec![0u8; LENGTH / PAGE];
            let mut count = || {
                assert_eq!(libc::mincore(memory, LENGTH, there.as_mut_ptr()), 0);
                there.iter().filter(|&&page| page & 1 == 1).count()
            };
            assert_eq!(count(), 0);
            touch(memory as usize, memory as usize + LENGTH);
            assert_eq!(count(), LENGTH / PAGE);
            libc::munmap(memory, LENGTH);
            touch(memory as usize, memory as usize + LENGTH);
        }
    }
}
