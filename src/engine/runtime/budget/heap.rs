//! The server's allocator, which wraps glibc's allocator and counts the bytes in use.
//!
//! When memory is short, the heap enters *compact mode*, in which glibc maps each large allocation
//! separately. Every page of a new mapping costs a page fault, so a few freed blocks are cached for
//! reuse.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::padded::{self, is_padded};
use super::trim;

/// An event loop adds its thread-local count of allocated bytes to `SMALL_BYTES` once that count
/// has changed by this much.
const FLUSH_BYTES: i64 = 32 << 10;
/// The minimum size of a *large* allocation. Typical large allocations are log batches and
/// checkpoint extents.
const LARGE_ALLOC_BYTES: usize = 32 << 10;
/// The size in bytes of the largest block that `BlockCache` accepts.
const CACHED_SIZE_MAX: usize = 1 << 20;
/// The capacity of `BlockCache`, in blocks.
const CACHED_BLOCKS_MAX: usize = 128;

/// The bytes in use in small allocations.
static SMALL_BYTES: AtomicI64 = AtomicI64::new(0);
/// The bytes in use in large allocations, including cached blocks.
static LARGE_BYTES: AtomicI64 = AtomicI64::new(0);
/// The recent peak of the bytes in large allocations.
static LARGE_PEAK: AtomicI64 = AtomicI64::new(0);
/// That peak raises the result of `allocated` to at most this many bytes.
static ESTIMATE_MAX: AtomicI64 = AtomicI64::new(i64::MAX);
/// The number of allocated bytes above which the heap enters compact mode.
static COMPACT_THRESHOLD: AtomicI64 = AtomicI64::new(i64::MAX);
static IS_COMPACT: AtomicBool = AtomicBool::new(false);
static BLOCK_CACHE: Mutex<BlockCache> = Mutex::new(BlockCache::new(0));

thread_local! {
    /// This thread's change in allocated bytes that is not in `SMALL_BYTES` yet. It is added once
    /// it reaches `FLUSH_THRESHOLD`.
    static UNFLUSHED_BYTES: Cell<i64> = const { Cell::new(0) };
    static FLUSH_THRESHOLD: Cell<i64> = const { Cell::new(0) };
}

/// Lets this thread update the process-wide count of allocated bytes in batches, instead of on
/// every allocation. The last batch is lost when the thread exits, so only threads that live as
/// long as the process may call this function.
pub fn count_in_batches() {
    FLUSH_THRESHOLD.set(FLUSH_BYTES);
}

/// A cache of freed blocks as (address, usable size) pairs, oldest first.
struct BlockCache {
    blocks: [(usize, usize); CACHED_BLOCKS_MAX],
    count: usize,
    bytes: usize,
    bytes_max: usize,
}

impl BlockCache {
    const fn new(bytes_max: usize) -> BlockCache {
        BlockCache { blocks: [(0, 0); CACHED_BLOCKS_MAX], count: 0, bytes: 0, bytes_max }
    }

    fn remove(&mut self, index: usize) -> usize {
        let (address, size) = self.blocks[index];
        self.blocks.copy_within(index + 1..self.count, index);
        self.count -= 1;
        self.bytes -= size;
        address
    }

    /// Removes the most recently freed block that fits `layout` and is less than 1.5 times as
    /// large. Returns the block's address.
    fn take(&mut self, layout: Layout) -> Option<usize> {
        let fits = |(address, size): &(usize, usize)| {
            (layout.size()..layout.size() / 2 * 3).contains(size)
                && address.is_multiple_of(layout.align())
        };
        self.blocks[..self.count].iter().rposition(fits).map(|index| self.remove(index))
    }

    /// Caches a block. While the cache exceeds its limits, evicts the oldest block and passes its
    /// address to `free`.
    fn put(&mut self, address: usize, size: usize, mut free: impl FnMut(usize)) {
        self.blocks[self.count] = (address, size);
        self.count += 1;
        self.bytes += size;

        while self.count == CACHED_BLOCKS_MAX || self.bytes > self.bytes_max {
            free(self.remove(0));
        }
    }
}

fn block_cache() -> MutexGuard<'static, BlockCache> {
    BLOCK_CACHE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[inline]
pub(super) fn is_compact() -> bool {
    IS_COMPACT.load(Ordering::Relaxed)
}

#[inline]
fn is_cacheable(size: usize) -> bool {
    (LARGE_ALLOC_BYTES..=CACHED_SIZE_MAX).contains(&size) && is_compact()
}

/// Adds the memory that glibc uses for a block of `size` bytes to the counts (`sign` is 1), or
/// subtracts it (`sign` is -1).
///
/// # Safety
/// `ptr` must be null or a live glibc allocation.
#[inline]
unsafe fn record_allocation(sign: i64, ptr: *mut u8, size: usize) {
    if size >= LARGE_ALLOC_BYTES {
        // SAFETY: the caller guarantees that `ptr` is null or a live glibc allocation.
        let bytes = unsafe { libc::malloc_usable_size(ptr.cast()) };
        LARGE_BYTES.fetch_add(sign * bytes as i64, Ordering::Relaxed);
        return;
    }

    // A glibc chunk has an 8-byte header, is a multiple of 16 bytes, and has at least 32 bytes.
    let chunk_bytes = (size + 8).next_multiple_of(16).max(32) as i64;
    let mut unflushed_bytes = UNFLUSHED_BYTES.get() + sign * chunk_bytes;
    if unflushed_bytes.abs() >= FLUSH_THRESHOLD.get() {
        SMALL_BYTES.fetch_add(std::mem::take(&mut unflushed_bytes), Ordering::Relaxed);
    }
    UNFLUSHED_BYTES.set(unflushed_bytes);
}

/// The system's allocator, with a count of the bytes in use.
pub struct CountingAllocator;

// SAFETY: every block comes from `System`, which is glibc's allocator and frees a block without
// knowing its layout. A cached block has been freed by its owner. The cache returns it once, and
// only for a layout whose size and alignment it satisfies. A padded block lies within such a block.
// These methods do not panic, and recurse only for the allocation around a padded block.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, mut layout: Layout) -> *mut u8 {
        if is_padded(layout) {
            return padded::alloc(self, layout);
        }

        if is_cacheable(layout.size()) {
            if let Some(address) = block_cache().take(layout) {
                return std::ptr::with_exposed_provenance_mut(address);
            }
            // Round up to a size class, so that more requests hit the cache.
            let size = layout.size().next_multiple_of(layout.size().next_power_of_two() / 8);
            layout = Layout::from_size_align(size, layout.align()).unwrap_or(layout);
        }

        // SAFETY: the size is not zero, and the block is new.
        unsafe {
            let ptr = System.alloc(layout);
            record_allocation(1, ptr, layout.size());
            ptr
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`. The block has `layout.size()` bytes.
        unsafe {
            if is_padded(layout) {
                let ptr = padded::alloc(self, layout);
                if !ptr.is_null() {
                    ptr.write_bytes(0, layout.size());
                }
                return ptr;
            }

            let ptr = System.alloc_zeroed(layout);
            record_allocation(1, ptr, layout.size());
            ptr
        }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: the caller owns `ptr`, and the cache owns each of its blocks until it evicts that
        // block.
        unsafe {
            if is_padded(layout) {
                return padded::dealloc(self, ptr, layout);
            }

            let free = |ptr: *mut u8| {
                record_allocation(-1, ptr, layout.size());
                libc::free(ptr.cast());
            };
            if is_cacheable(layout.size()) {
                let size = libc::malloc_usable_size(ptr.cast());
                block_cache().put(ptr.expose_provenance(), size, |evicted| {
                    free(std::ptr::with_exposed_provenance_mut(evicted))
                });
            } else {
                free(ptr);
            }
        }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller owns `ptr`, and guarantees that the new size is valid for its
        // alignment.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(size, layout.align());
            if is_cacheable(size) || is_padded(layout) || is_padded(new_layout) {
                let new_ptr = self.alloc(new_layout);
                if !new_ptr.is_null() {
                    new_ptr.copy_from_nonoverlapping(ptr, size.min(layout.size()));
                    self.dealloc(ptr, layout);
                }
                return new_ptr;
            }

            record_allocation(-1, ptr, layout.size());
            let new_ptr = System.realloc(ptr, layout, size);
            if new_ptr.is_null() {
                record_allocation(1, ptr, layout.size())
            } else {
                record_allocation(1, new_ptr, size)
            }
            new_ptr
        }
    }
}

/// Sets the budget of the heap, at half of which compact mode starts, and the capacity of the block
/// cache.
pub fn configure(heap_bytes: u64, cache_bytes: u64) {
    let heap_bytes = i64::try_from(heap_bytes).unwrap_or(i64::MAX);
    // This excess makes the node evict data. A larger one would make it reject writes long after a
    // peak.
    ESTIMATE_MAX.store(heap_bytes.saturating_add(heap_bytes / 20), Ordering::Relaxed);

    block_cache().bytes_max = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
    COMPACT_THRESHOLD.store(heap_bytes / 2, Ordering::Relaxed);
}

/// Returns the bytes that this process has allocated, or 0 if `CountingAllocator` is not the global
/// allocator. Enters compact mode if the heap has exceeded the threshold.
///
/// Large allocations are counted at their recent peak. Otherwise, cached table leaves would fill
/// the memory budget between two peaks, and the next peak would exceed the budget, because evicting
/// leaves does not shrink the heap.
pub fn allocated() -> u64 {
    let small_bytes = SMALL_BYTES.load(Ordering::Relaxed);
    let large_bytes = LARGE_BYTES.load(Ordering::Relaxed);
    let used_bytes = small_bytes + large_bytes;

    let peak = LARGE_PEAK.load(Ordering::Relaxed);
    if large_bytes > peak {
        LARGE_PEAK.store(large_bytes, Ordering::Relaxed);
    }

    if used_bytes > COMPACT_THRESHOLD.load(Ordering::Relaxed) {
        COMPACT_THRESHOLD.store(i64::MAX, Ordering::Relaxed);
        enable_compact_mode();
        trim::wake();
    }

    let estimate = (small_bytes + peak).min(ESTIMATE_MAX.load(Ordering::Relaxed));
    estimate.max(used_bytes).max(0) as u64
}

/// Lowers the recorded peak of large allocations by 1/64. Call this function every few seconds.
pub fn decay_peak() {
    LARGE_PEAK.fetch_sub(LARGE_PEAK.load(Ordering::Relaxed) / 64, Ordering::Relaxed);
}

/// Makes glibc map large allocations separately. Evicting table leaves frees only small holes in
/// the heap, and a large allocation that fits in no hole would grow the heap permanently. Separate
/// mappings cost page faults, so this mode starts only when memory is short.
fn enable_compact_mode() {
    IS_COMPACT.store(true, Ordering::Relaxed);
    for (option, value) in
        [(libc::M_MMAP_THRESHOLD, LARGE_ALLOC_BYTES as i32), (libc::M_TOP_PAD, 2 << 20)]
    {
        // SAFETY: glibc sets the option while it holds the lock of the heap, and both values are
        // valid at any time.
        unsafe { libc::mallopt(option, value) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_matches_size_and_alignment_and_evicts_the_oldest_block() {
        let mut cache = BlockCache::new(300);
        let mut freed_addresses = Vec::new();
        for (address, size) in [(0x1000, 100), (0x2000, 100), (0x3010, 100), (0x4000, 50)] {
            cache.put(address, size, |evicted| freed_addresses.push(evicted));
        }
        assert_eq!(freed_addresses, [0x1000]);
        let mut take = |size, align| cache.take(Layout::from_size_align(size, align).unwrap());
        assert_eq!([take(101, 8), take(60, 8)], [None, None]);
        assert_eq!(
            [take(90, 4096), take(90, 4096), take(90, 8)],
            [Some(0x2000), None, Some(0x3010)]
        );
        assert_eq!(cache.bytes, 50);
    }

    /// Reused blocks keep their contents and are counted correctly. The counters are static, but no
    /// other test changes them, because the test binary does not install `CountingAllocator`.
    #[test]
    fn blocks_keep_their_bytes_and_their_count_through_reuse() {
        configure(0, 4 << 20);
        IS_COMPACT.store(true, Ordering::Relaxed);
        let mut rng = quorate_base::Rng::new(1);
        let mut live_blocks = Vec::<(*mut u8, Layout, u8)>::new();
        for round in 0..3000 {
            let size = 1 + rng.below([1000, 100_000, 1_500_000][round % 3]) as usize;
            // SAFETY: each block is used within its layout, and freed once.
            unsafe {
                if live_blocks.len() < 20 {
                    let layout = Layout::from_size_align(size, [8, 4096][round % 2]).unwrap();
                    let ptr = CountingAllocator.alloc(layout);
                    assert!(ptr.addr().is_multiple_of(layout.align()));
                    ptr.write_bytes(round as u8, size);
                    live_blocks.push((ptr, layout, round as u8));
                    continue;
                }
                let (ptr, layout, byte) = live_blocks.swap_remove(rng.below(20) as usize);
                let ptr = CountingAllocator.realloc(ptr, layout, size);
                let preserved_bytes = std::slice::from_raw_parts(ptr, size.min(layout.size()));
                assert!(preserved_bytes.iter().rev().step_by(61).all(|actual| *actual == byte));
                CountingAllocator
                    .dealloc(ptr, Layout::from_size_align(size, layout.align()).unwrap());
            }
        }
        LARGE_PEAK.store(1 << 40, Ordering::Relaxed);
        assert!(allocated() < 1 << 30, "an old peak must not exceed the budget");
        // SAFETY: each remaining block is freed once, with its own layout.
        live_blocks
            .into_iter()
            .for_each(|(ptr, layout, _)| unsafe { CountingAllocator.dealloc(ptr, layout) });
        assert_eq!(LARGE_BYTES.load(Ordering::Relaxed), block_cache().bytes as i64);

        // A short-lived thread frees what this thread has allocated.
        let layout = Layout::new::<[u8; 30_000]>();
        for _ in 0..10 {
            // SAFETY: the size is not zero.
            let address = unsafe { CountingAllocator.alloc(layout) }.expose_provenance();
            // SAFETY: the block has this layout, and is freed once.
            let free = move || unsafe {
                CountingAllocator.dealloc(std::ptr::with_exposed_provenance_mut(address), layout)
            };
            std::thread::spawn(free).join().unwrap();
        }
        assert!(SMALL_BYTES.load(Ordering::Relaxed).abs() < FLUSH_BYTES, "the count drifts");
    }
}
