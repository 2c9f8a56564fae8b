//! The memory budget of a node: what the machine has, what the process has allocated, and how the budget is divided.
//!
//! The apply stage evicts leaves while the allocations exceed their share. Counting allocations covers every buffer of every
//! thread. The resident size would not do: it hardly falls when memory is freed.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_pipeline::node::Tuning;

/// The least budget with which a node can work.
pub const LEAST: u64 = 128 << 20;

/// Memory that is resident and not allocated: the program, stacks, the kernel's buffers, and the unused end of the heap.
const FIXED: u64 = 48 << 20;
/// A thread adds its count to the total when it has changed by this much.
const BATCH: i64 = 32 << 10;

/// Allocations from this size on are *large*: batches, strips, blocks of the history.
const LARGE: usize = 32 << 10;

/// The bytes of small allocations, and of large ones.
static ALLOCATED: [AtomicI64; 2] = [const { AtomicI64::new(0) }; 2];
/// The most that large allocations have taken lately.
static LARGE_PEAK: AtomicI64 = AtomicI64::new(0);
/// When the allocations first exceed this, the heap is told to stay compact.
static COMPACT_FROM: AtomicI64 = AtomicI64::new(i64::MAX);

thread_local! {
    static UNCOUNTED: Cell<i64> = const { Cell::new(0) };
}

/// The system's allocator, with a count of the bytes in use.
pub struct Counting;

/// Counts the chunk that glibc uses for an allocation of this size. `sign` is 1 or -1.
#[inline]
fn count(sign: i64, size: usize) {
    let bytes = sign * (size + 8).next_multiple_of(16).max(32) as i64;
    if size >= LARGE {
        ALLOCATED[1].fetch_add(bytes, Ordering::Relaxed);
        return;
    }
    let mut sum = UNCOUNTED.get() + bytes;
    if sum.abs() >= BATCH {
        ALLOCATED[0].fetch_add(std::mem::take(&mut sum), Ordering::Relaxed);
    }
    UNCOUNTED.set(sum);
}

// SAFETY: each call goes to the system's allocator with the caller's arguments. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for Counting {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(1, layout.size());
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(1, layout.size());
        // SAFETY: see above.
        unsafe { System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-1, layout.size());
        // SAFETY: see above.
        unsafe { System.dealloc(at, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(-1, layout.size());
        count(1, size);
        // SAFETY: see above.
        unsafe { System.realloc(at, layout, size) }
    }
}

/// The bytes that this process has allocated; 0 unless `Counting` is its allocator. Large allocations count with their recent
/// peak. Otherwise leaves would take their room in between, and the heap does not shrink when those are evicted again.
fn allocated() -> u64 {
    let [small, large] = ALLOCATED.each_ref().map(|bytes| bytes.load(Ordering::Relaxed));
    let peak = LARGE_PEAK.load(Ordering::Relaxed);
    if large > peak {
        LARGE_PEAK.store(large, Ordering::Relaxed);
    }
    if small + large > COMPACT_FROM.load(Ordering::Relaxed) {
        COMPACT_FROM.store(i64::MAX, Ordering::Relaxed);
        stay_compact();
    }
    (small + large.max(peak)).max(0) as u64
}

/// Lets the peak of the large allocations fade. Call this every few seconds.
pub fn age() {
    LARGE_PEAK.fetch_sub(LARGE_PEAK.load(Ordering::Relaxed) / 64, Ordering::Relaxed);
}

/// Evicted leaves leave small holes, and each large allocation that fits in none would make the heap grow for good. From now on
/// such allocations are mapped separately. That costs page faults, so a node with memory to spare does not do it.
fn stay_compact() {
    for (option, value) in [(libc::M_MMAP_THRESHOLD, LARGE as i32), (libc::M_TOP_PAD, 2 << 20)] {
        // SAFETY: glibc sets the option while it holds the lock of the heap, and both values are valid at any time.
        unsafe { libc::mallopt(option, value) };
    }
}

/// Four fifths of the machine's memory, or of the container's limit.
pub fn default() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    (available(read) / 5 * 4).max(LEAST)
}

fn available(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let kib = |text: String| text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok();
    let mut least = read(Path::new("/proc/meminfo")).and_then(kib).map_or(u64::MAX, |kib| kib << 10);
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        // The limit of any enclosing group counts, too. A group without a limit says "max".
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit =
                read(&Path::new(mount).join(group).join(file)).and_then(|text| text.trim().parse().ok());
            least = least.min(limit.unwrap_or(u64::MAX));
        }
    }
    least
}

/// Divides the budget.
pub fn apply(budget: u64, tuning: &mut Tuning) {
    // The rest is for the holes between allocations, and for what comes in while leaves are being evicted.
    let heap = (budget - FIXED) / 10 * 9;
    COMPACT_FROM.store(i64::try_from(heap / 2).unwrap_or(i64::MAX), Ordering::Relaxed);
    let limits = &mut tuning.checkpoints;
    (limits.memory, limits.used, limits.changed_max) = (heap, allocated, heap / 24);
    tuning.kv_compacts = tuning.kv_compacts.map(|most| most.min(budget / 8));
    let buffer = usize::try_from(budget / 64).unwrap_or(usize::MAX);
    tuning.cache_bytes = tuning.cache_bytes.min(buffer);
    tuning.order.feed_bytes = tuning.order.feed_bytes.min(buffer);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_enclosing_groups_counts() {
        let with = |files: &[(&str, &str)]| {
            let machine = [("/proc/meminfo", "MemTotal:  8000 kB\nMemFree: 1 kB\n")];
            let all = || files.iter().chain(&machine);
            available(|path| all().find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned()))
        };
        assert_eq!(with(&[]), 8000 << 10);
        let group = ("/proc/self/cgroup", "0::/a/b\n");
        assert_eq!(with(&[group, ("/sys/fs/cgroup/a/b/memory.max", "max\n")]), 8000 << 10);
        assert_eq!(
            with(&[
                group,
                ("/sys/fs/cgroup/a/b/memory.max", "900\n"),
                ("/sys/fs/cgroup/a/memory.max", "700\n")
            ]),
            700
        );
        // In a container without a namespace of groups, its own group is mounted as the root.
        let old = ("/proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/x\n");
        assert_eq!(with(&[old, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n")]), 500);
    }
}
