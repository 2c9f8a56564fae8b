//! The parts that all fuzz targets share.

pub use quorate_harness::fuzz::{Target, cross_over};
use quorate_harness::heap::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The limit on the CPU time of one execution. libFuzzer's own timeout measures real time, which
/// depends on the machine's load.
const CPU_SECONDS_MAX: libc::time_t = 20;

pub fn initialize() {
    extern "C" fn on_timeout(_: libc::c_int) {
        const TEXT: &str = "SUMMARY: an execution exceeds its CPU time\n";
        // SAFETY: the pointer and the length describe the same static string.
        unsafe { libc::write(2, TEXT.as_ptr().cast(), TEXT.len()) };
        std::process::abort();
    }
    // SAFETY: the handler calls only functions that are safe in a signal handler.
    unsafe {
        libc::signal(libc::SIGPROF, on_timeout as *const () as libc::sighandler_t);
        // Each execution creates a node. These settings make malloc keep freed memory instead of
        // returning it to the kernel.
        libc::mallopt(libc::M_MMAP_THRESHOLD, 32 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 512 << 20);
    }
}

pub fn run(target: Target, input: &[u8]) {
    let [it_interval, it_value] =
        [0, CPU_SECONDS_MAX].map(|tv_sec| libc::timeval { tv_sec, tv_usec: 0 });
    // SAFETY: the first pointer refers to a live value, and the second may be null.
    unsafe {
        libc::setitimer(
            libc::ITIMER_PROF,
            &libc::itimerval { it_interval, it_value },
            std::ptr::null_mut(),
        )
    };
    target.run(input, clear_counters);
}

/// Clears the coverage counters, so that libFuzzer ignores the code that starts the nodes. This
/// saves time, because libFuzzer processes every nonzero counter after each execution.
fn clear_counters() {
    unsafe extern "C" {
        static mut __start___sancov_cntrs: [u8; 0];
        static mut __stop___sancov_cntrs: [u8; 0];
    }
    let start = &raw mut __start___sancov_cntrs;
    let stop = &raw mut __stop___sancov_cntrs;
    // SAFETY: the linker puts these symbols around the counters, and no other thread uses the
    // counters.
    unsafe { start.cast::<u8>().write_bytes(0, stop.addr() - start.addr()) };
}

pub fn mutate_bytes(bytes: &mut Vec<u8>) {
    let size = bytes.len();
    let size_max = bytes.len() + 128;
    bytes.resize(size_max, 0);
    let size = libfuzzer_sys::fuzzer_mutate(bytes, size, size_max);
    bytes.truncate(size);
}

/// Copies as many bytes as fit into `to`, and returns how many it copied.
pub fn copy(from: &[u8], to: &mut [u8]) -> usize {
    let size = from.len().min(to.len());
    to[..size].copy_from_slice(&from[..size]);
    size
}

#[macro_export]
macro_rules! target {
    ($target:ident) => {
        use $crate::*;

        libfuzzer_sys::fuzz_target!(init: initialize(), |input: &[u8]| run(Target::$target, input));
        libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
            let mutated = Target::$target.mutate(&data[..size], seed.into(), mutate_bytes);
            copy(&mutated, &mut data[..size_max])
        });
        libfuzzer_sys::fuzz_crossover!(|input: &[u8], other: &[u8], out: &mut [u8], seed: u32| {
            // libFuzzer would use a crossover for half of all mutations, which is too often.
            // Returning 0 makes it choose another mutation.
            if seed % 8 == 0 { copy(&cross_over(input, other, seed.into()), out) } else { 0 }
        });
    };
}
