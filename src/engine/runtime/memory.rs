//! Lets the process use huge pages where the kernel has them.
//!
//! The replicated state occupies gigabytes in small allocations that are accessed at random. With 4
//! KiB pages, nearly every access causes a TLB miss. The kernel also takes so long to free the
//! small pages of a killed process that peers detect the failure late. Huge pages are enabled
//! through glibc's tunables. glibc reads them only at startup, so the process re-executes itself to
//! set them.
//!
//! A huge page is zeroed on first access. That takes 0.1 ms on bare metal, and 1 ms or more if a
//! hypervisor must allocate the memory first. The heap therefore grows by several pages at a time,
//! and a background thread prefaults them before the event loops need them.
//!
//! The allocation that grows the heap touches the first new page before that thread can. So the
//! process takes new huge pages only from the moment when the heap has grown until shortly after
//! the prefaulting, and this first page is a small one.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

const TUNABLES_ENV: &str = "GLIBC_TUNABLES";

/// The settings for glibc's malloc:
/// - `hugetlb=1` puts the heap in transparent huge pages.
/// - `arena_max=1` uses only the main arena. Other arenas grow in steps too small for huge pages.
/// - The two thresholds let malloc reuse a batch's memory instead of mapping, zeroing and unmapping
///   it each time.
/// - `top_pad` is the minimum step by which the heap grows.
const MALLOC_TUNABLES: &str = "\
    glibc.malloc.hugetlb=1:\
    glibc.malloc.arena_max=1:\
    glibc.malloc.top_pad=16777216:\
    glibc.malloc.mmap_threshold=33554432:\
    glibc.malloc.trim_threshold=134217728";

/// The maximum number of bytes of new heap memory that are prefaulted at once. If the heap grows by
/// more, the cause is a single large allocation, which is already in use.
const PREFAULT_BYTES_MAX: usize = 64 << 20;
const PAGE: usize = 4096;
/// The number of bytes prefaulted per system call. An event loop that maps memory during the call
/// blocks until the call returns.
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Huge pages stay enabled for this long after the heap has grown. A heap that grows more often
/// belongs to a full load or to a start, where throughput matters more than the length of a round.
const FAST_GROWTH_INTERVAL: Duration = Duration::from_secs(1);

/// The address at which the heap ended when an event loop last checked.
static HEAP_END: AtomicUsize = AtomicUsize::new(0);
static PREFAULT_THREAD: OnceLock<Thread> = OnceLock::new();

/// Returns the name and value of the environment variable that enables huge pages in a new process.
pub fn tunables_env() -> (&'static str, OsString) {
    let mut tunables = std::env::var_os(TUNABLES_ENV).unwrap_or_default();
    if !has_hugetlb_setting(&tunables) {
        if !tunables.is_empty() {
            tunables.push(":");
        }
        tunables.push(MALLOC_TUNABLES);
    }
    (TUNABLES_ENV, tunables)
}

fn has_hugetlb_setting(value: &OsString) -> bool {
    value.to_string_lossy().contains("glibc.malloc.hugetlb")
}

/// Re-executes this program with the malloc tunables, unless they are already set. Must be called
/// before any thread is spawned.
pub fn use_huge_pages() {
    if std::env::var_os(TUNABLES_ENV).is_some_and(|value| has_hugetlb_setting(&value)) {
        return;
    }

    let (name, value) = tunables_env();
    let error = reexec_command().env(name, value).exec();
    eprintln!("quorate: continuing without huge pages: cannot re-execute the binary: {error}");
}

/// Returns a command that runs this binary again with the same arguments.
pub fn reexec_command() -> Command {
    // The new program inherits this setting.
    set_huge_pages(true);

    let mut args = std::env::args_os();
    let mut command = Command::new("/proc/self/exe");
    if let Some(program) = args.next() {
        command.arg0(program);
    }
    command.args(args);
    command
}

/// Starts the thread that prefaults new heap memory. `check_heap_growth` wakes it.
pub fn start_prefault_thread() -> std::io::Result<()> {
    HEAP_END.store(heap_end(), Ordering::Release);
    let thread = crate::threads::spawn("prefault", prefault_loop)?;
    let _ = PREFAULT_THREAD.set(thread.thread().clone());
    Ok(())
}

/// Wakes the prefault thread if the end of the heap has moved. Every event loop calls this function
/// in every iteration, which costs only two memory reads.
pub fn check_heap_growth() {
    let Some(thread) = PREFAULT_THREAD.get() else { return };
    let end = heap_end();
    if HEAP_END.load(Ordering::Relaxed) != end {
        HEAP_END.store(end, Ordering::Release);
        thread.unpark();
    }
}

fn prefault_loop() {
    let mut prefaulted_end = HEAP_END.load(Ordering::Acquire);
    let mut grown_at = Instant::now();

    loop {
        let end = HEAP_END.load(Ordering::Acquire);
        if end > prefaulted_end {
            let start = prefaulted_end.max(end - end.min(PREFAULT_BYTES_MAX));
            set_huge_pages(true);
            prefault(start.next_multiple_of(PAGE), end);
            grown_at = Instant::now();
        }
        prefaulted_end = end;

        // If the heap has grown meanwhile, these calls return at once.
        match FAST_GROWTH_INTERVAL.checked_sub(grown_at.elapsed()) {
            Some(time) => std::thread::park_timeout(time),
            None => {
                set_huge_pages(false);
                std::thread::park();
            }
        }
    }
}

/// Decides whether this process's page faults may allocate huge pages. Existing ones remain. Does
/// nothing if the process was started with huge pages disabled.
fn set_huge_pages(is_enabled: bool) {
    static WAS_ENABLED: LazyLock<bool> =
        LazyLock::new(|| transparent_huge_pages_are_disabled() == Ok(false));

    if *WAS_ENABLED {
        let _ = disable_transparent_huge_pages(!is_enabled);
    }
}

/// Faults in the pages of `start..end`. Errors are ignored, because the heap may have shrunk
/// meanwhile, and because Linux before 5.14 lacks `MADV_POPULATE_WRITE`. On such kernels, each page
/// is faulted in when it is first used.
fn prefault(start: usize, end: usize) {
    for address in (start..end).step_by(HUGE_PAGE_BYTES) {
        let length = HUGE_PAGE_BYTES.min(end - address);
        let address = address as *mut libc::c_void;
        // SAFETY: `MADV_POPULATE_WRITE` neither modifies nor unmaps memory.
        unsafe { libc::madvise(address, length, libc::MADV_POPULATE_WRITE) };
    }
}

fn heap_end() -> usize {
    // SAFETY: an increment of zero changes nothing. The C library returns its cached program break.
    unsafe { libc::sbrk(0) as usize }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_are_enabled_only_after_the_heap_has_grown() {
        let is_disabled = || transparent_huge_pages_are_disabled() == Ok(true);
        let wait_for = |wanted: bool| {
            let deadline = Instant::now() + Duration::from_secs(20);
            while is_disabled() != wanted {
                assert!(Instant::now() < deadline, "disabled: {}", is_disabled());
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        if is_disabled() {
            return println!("skipped: this process may not use huge pages");
        }

        start_prefault_thread().unwrap();
        wait_for(true);

        // This thread's arena does not move the program break, so the test only reports a growth.
        // It repeats the report, because the event loop of another test may reset `HEAP_END`.
        for _ in (0..2000).take_while(|_| is_disabled()) {
            HEAP_END.fetch_add(PAGE, Ordering::Release);
            PREFAULT_THREAD.get().unwrap().unpark();
            std::thread::sleep(Duration::from_millis(10));
        }
        wait_for(false);
        wait_for(true);
    }

    #[test]
    fn prefaulted_pages_are_resident_and_unmapped_pages_are_harmless() {
        const LENGTH: usize = 2 * HUGE_PAGE_BYTES + PAGE;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: only this test uses the new memory, and no pointer into it is left when it is
        // unmapped.
        unsafe {
            let memory = libc::mmap(std::ptr::null_mut(), LENGTH, protection, flags, -1, 0);
            assert_ne!(memory, libc::MAP_FAILED);
            let mut residency = vec![0u8; LENGTH / PAGE];
            let mut count_resident_pages = || {
                assert_eq!(libc::mincore(memory, LENGTH, residency.as_mut_ptr()), 0);
                residency.iter().filter(|&&page| page & 1 == 1).count()
            };
            assert_eq!(count_resident_pages(), 0);
            prefault(memory as usize, memory as usize + LENGTH);
            assert_eq!(count_resident_pages(), LENGTH / PAGE);
            libc::munmap(memory, LENGTH);
            prefault(memory as usize, memory as usize + LENGTH);
        }
    }
}
