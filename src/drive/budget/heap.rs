//! The allocator of the server: glibc's, with a count of the bytes in use.
//!
//! When memory is short, glibc maps each large allocation separately, and each of its pages then costs a fault. So a few freed
//! ones are kept for reuse.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// An event loop adds its count to the total when it has changed by this much.
const BATCH: i64 = 32 << 10;
/// Allocations from this size on are *large*: batches, strips, blocks of the history.
const LARGE: usize = 32 << 10;
/// The limits on the size of a spare, and on their number.
const SPARE_MAX: usize = 1 << 20;
const SPARES_MAX: usize = 128;

/// The bytes of small allocations, and of large ones with the spares.
static ALLOCATED: [AtomicI64; 2] = [const { AtomicI64::new(0) }; 2];
/// The most that large allocations have taken lately.
static LARGE_PEAK: AtomicI64 = AtomicI64::new(0);
/// When the allocations first exceed this, the heap is told to stay compact.
static COMPACT_FROM: AtomicI64 = AtomicI64::new(i64::MAX);
static IS_COMPACT: AtomicBool = AtomicBool::new(false);
static SPARES: Mutex<Spares> = Mutex::new(Spares::new(0));

thread_local! {
    static UNCOUNTED: Cell<i64> = const { Cell::new(0) };
    static UNCOUNTED_MAX: Cell<i64> = const { Cell::new(0) };
}

/// Lets this thread update the shared count in batches. A thread's last batch is lost when it exits, so only threads that run as
/// long as the process may call this.
pub fn count_in_batches() {
    UNCOUNTED_MAX.set(BATCH);
}

/// Freed blocks, the oldest first, each as its address and its usable size.
struct Spares {
    blocks: [(usize, usize); SPARES_MAX],
    count: usize,
    bytes: usize,
    bytes_max: usize,
}

impl Spares {
    const fn new(bytes_max: usize) -> Spares {
        Spares { blocks: [(0, 0); SPARES_MAX], count: 0, bytes: 0, bytes_max }
    }

    fn remove(&mut self, nth: usize) -> usize {
        let (address, size) = self.blocks[nth];
        self.blocks.copy_within(nth + 1..self.count, nth);
        (self.count, self.bytes) = (self.count - 1, self.bytes - size);
        address
    }

    /// The newest block that suits the layout, and wastes less than half of its size.
    fn take(&mut self, layout: Layout) -> Option<usize> {
        let suits = |(address, size): &(usize, usize)| {
            (layout.size()..layout.size() / 2 * 3).contains(size) && address.is_multiple_of(layout.align())
        };
        self.blocks[..self.count].iter().rposition(suits).map(|nth| self.remove(nth))
    }

    /// Keeps a block, and passes those that exceed the limits to `free`.
    fn put(&mut self, address: usize, size: usize, mut free: impl FnMut(usize)) {
        self.blocks[self.count] = (address, size);
        (self.count, self.bytes) = (self.count + 1, self.bytes + size);
        while self.count == SPARES_MAX || self.bytes > self.bytes_max {
            free(self.remove(0));
        }
    }
}

fn spares() -> MutexGuard<'static, Spares> {
    SPARES.lock().unwrap_or_else(PoisonError::into_inner)
}

#[inline]
fn is_reused(size: usize) -> bool {
    (LARGE..=SPARE_MAX).contains(&size) && IS_COMPACT.load(Ordering::Relaxed)
}

/// Counts the chunk that glibc uses for an allocation of this size. `sign` is 1 or -1.
///
/// # Safety
/// `at` is null, or a live allocation of glibc.
#[inline]
unsafe fn count(sign: i64, at: *mut u8, size: usize) {
    if size >= LARGE {
        // SAFETY: see above.
        let bytes = unsafe { libc::malloc_usable_size(at.cast()) };
        ALLOCATED[1].fetch_add(sign * bytes as i64, Ordering::Relaxed);
        return;
    }
    let mut sum = UNCOUNTED.get() + sign * (size + 8).next_multiple_of(16).max(32) as i64;
    if sum.abs() >= UNCOUNTED_MAX.get() {
        ALLOCATED[0].fetch_add(std::mem::take(&mut sum), Ordering::Relaxed);
    }
    UNCOUNTED.set(sum);
}

/// The system's allocator, with a count of the bytes in use.
pub struct Counting;

// SAFETY: every block comes from `System`, which is glibc's allocator and frees a block without knowing its layout. A spare is
// a block that its owner has given up. It is handed out once, and only for a layout whose size and alignment it meets. Nothing
// here allocates or panics.
unsafe impl GlobalAlloc for Counting {
    #[inline]
    unsafe fn alloc(&self, mut layout: Layout) -> *mut u8 {
        if is_reused(layout.size()) {
            if let Some(address) = spares().take(layout) {
                return std::ptr::with_exposed_provenance_mut(address);
            }
            // With fewer distinct sizes, more requests find a spare.
            let size = layout.size().next_multiple_of(layout.size().next_power_of_two() / 8);
            layout = Layout::from_size_align(size, layout.align()).unwrap_or(layout);
        }
        // SAFETY: the size is not zero, and the block is new.
        unsafe {
            let at = System.alloc(layout);
            count(1, at, layout.size());
            at
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe {
            let at = System.alloc_zeroed(layout);
            count(1, at, layout.size());
            at
        }
    }

    #[inline]
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller owns `at`, and the list owns each spare until it removes it.
        unsafe {
            let free = |at: *mut u8| {
                count(-1, at, layout.size());
                libc::free(at.cast());
            };
            if is_reused(layout.size()) {
                let size = libc::malloc_usable_size(at.cast());
                spares().put(at.expose_provenance(), size, |old| {
                    free(std::ptr::with_exposed_provenance_mut(old))
                });
            } else {
                free(at);
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller owns `at`, and guarantees that the new size is valid for its alignment.
        unsafe {
            if is_reused(size) {
                let new = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !new.is_null() {
                    new.copy_from_nonoverlapping(at, size.min(layout.size()));
                    self.dealloc(at, layout);
                }
                return new;
            }
            count(-1, at, layout.size());
            let new = System.realloc(at, layout, size);
            if new.is_null() {
                count(1, at, layout.size())
            } else {
                count(1, new, size)
            }
            new
        }
    }
}

/// From `compact_from` allocated bytes on, the heap stays compact, and keeps up to `spare_bytes` for reuse.
pub fn plan(compact_from: u64, spare_bytes: u64) {
    spares().bytes_max = usize::try_from(spare_bytes).unwrap_or(usize::MAX);
    COMPACT_FROM.store(i64::try_from(compact_from).unwrap_or(i64::MAX), Ordering::Relaxed);
}

/// The bytes that this process has allocated; 0 unless `Counting` is its allocator. Large allocations count with their recent
/// peak. Otherwise leaves would take their room in between, and the heap does not shrink when those are evicted again.
pub fn allocated() -> u64 {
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
    IS_COMPACT.store(true, Ordering::Relaxed);
    for (option, value) in [(libc::M_MMAP_THRESHOLD, LARGE as i32), (libc::M_TOP_PAD, 2 << 20)] {
        // SAFETY: glibc sets the option while it holds the lock of the heap, and both values are valid at any time.
        unsafe { libc::mallopt(option, value) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spare_must_suit_the_size_and_the_alignment_and_the_oldest_go_first() {
        let (mut spares, mut freed) = (Spares::new(300), Vec::new());
        for (address, size) in [(0x1000, 100), (0x2000, 100), (0x3010, 100), (0x4000, 50)] {
            spares.put(address, size, |old| freed.push(old));
        }
        assert_eq!(freed, [0x1000]);
        let mut take = |size, align| spares.take(Layout::from_size_align(size, align).unwrap());
        assert_eq!([take(101, 8), take(60, 8)], [None, None]);
        assert_eq!([take(90, 4096), take(90, 4096), take(90, 8)], [Some(0x2000), None, Some(0x3010)]);
        assert_eq!(spares.bytes, 50);
    }

    /// The allocator of this test is not `Counting`, so nothing else touches the counts.
    #[test]
    fn blocks_keep_their_bytes_and_their_count_through_reuse() {
        plan(0, 4 << 20);
        IS_COMPACT.store(true, Ordering::Relaxed);
        let (mut rng, mut live) = (quorate_base::Rng::new(1), Vec::<(*mut u8, Layout, u8)>::new());
        for round in 0..3000 {
            let size = 1 + rng.below([1000, 100_000, 1_500_000][round % 3]) as usize;
            // SAFETY: each block is used within its layout, and freed once.
            unsafe {
                if live.len() < 20 {
                    let layout = Layout::from_size_align(size, [8, 4096][round % 2]).unwrap();
                    let at = Counting.alloc(layout);
                    assert!(at.addr().is_multiple_of(layout.align()));
                    at.write_bytes(round as u8, size);
                    live.push((at, layout, round as u8));
                    continue;
                }
                let (at, layout, byte) = live.swap_remove(rng.below(20) as usize);
                let at = Counting.realloc(at, layout, size);
                let kept = std::slice::from_raw_parts(at, size.min(layout.size()));
                assert!(kept.iter().rev().step_by(61).all(|found| *found == byte));
                Counting.dealloc(at, Layout::from_size_align(size, layout.align()).unwrap());
            }
        }
        // SAFETY: see above.
        live.into_iter().for_each(|(at, layout, _)| unsafe { Counting.dealloc(at, layout) });
        assert_eq!(ALLOCATED[1].load(Ordering::Relaxed), spares().bytes as i64);

        // A short-lived thread frees what this thread has allocated.
        let layout = Layout::new::<[u8; 30_000]>();
        for _ in 0..10 {
            // SAFETY: the size is not zero.
            let address = unsafe { Counting.alloc(layout) }.expose_provenance();
            // SAFETY: the block has this layout, and is freed once.
            let free =
                move || unsafe { Counting.dealloc(std::ptr::with_exposed_provenance_mut(address), layout) };
            std::thread::spawn(free).join().unwrap();
        }
        assert!(ALLOCATED[0].load(Ordering::Relaxed).abs() < BATCH, "the count drifts");
    }
}
