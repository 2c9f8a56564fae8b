//! An allocator that counts the bytes allocated by a closure.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// An allocation fails if it would raise the growth within one call of [`measure`] above this many
/// bytes. This keeps a defect from exhausting the machine's memory.
const GROWTH_MAX: isize = 1 << 30;

/// The change in allocated bytes during a measurement: `net_bytes` at its end, and `peak_bytes` at
/// its highest point. `total_bytes` is the sum of all allocations, even if they were freed again.
#[derive(Clone, Copy, Default)]
pub struct Growth {
    pub net_bytes: isize,
    pub peak_bytes: isize,
    pub total_bytes: usize,
}

thread_local! {
    static GROWTH: Cell<Option<Growth>> = const { Cell::new(None) };
    static BASE_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// Sets the bytes that the node holds at the start of the next measurement.
pub(crate) fn set_base(bytes: isize) {
    BASE_BYTES.set(bytes);
}

/// The bytes that the node holds now. A node with a memory budget calls this during its turns.
pub(crate) fn in_use() -> u64 {
    let net_bytes = GROWTH.get().map_or(0, |growth| growth.net_bytes);
    (BASE_BYTES.get() + net_bytes).max(0) as u64
}

/// Runs `f` and measures its heap growth. The growth is zero unless [`CountingAllocator`] is the
/// global allocator.
pub fn measure<T>(f: impl FnOnce() -> T) -> (T, Growth) {
    GROWTH.set(Some(Growth::default()));
    (f(), GROWTH.take().unwrap_or_default())
}

/// Runs `f` without adding its allocations to the current measurement.
pub fn exclude<T>(f: impl FnOnce() -> T) -> T {
    let growth = GROWTH.take();
    let result = f();
    GROWTH.set(growth);
    result
}

/// Adds `bytes` to the current measurement, if one is running. Returns false, and adds nothing, if
/// the growth would exceed `GROWTH_MAX`. The allocation must then fail.
fn try_add(bytes: isize) -> bool {
    let Some(Growth { net_bytes, peak_bytes, total_bytes }) = GROWTH.get() else { return true };
    let net_bytes = net_bytes.saturating_add(bytes);
    if net_bytes <= GROWTH_MAX {
        let peak_bytes = peak_bytes.max(net_bytes);
        let total_bytes = total_bytes + bytes.max(0) as usize;
        GROWTH.set(Some(Growth { net_bytes, peak_bytes, total_bytes }));
    }
    net_bytes <= GROWTH_MAX
}

pub struct CountingAllocator;

// SAFETY: each method either passes its arguments to the system's allocator or reports a failure.
// Counting does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        if try_add(layout.size() as isize) {
            unsafe { System.alloc(layout) }
        } else {
            std::ptr::null_mut()
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        try_add(-(layout.size() as isize));
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let fits = try_add(size as isize - layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        if fits { unsafe { System.realloc(block, layout, size) } } else { std::ptr::null_mut() }
    }
}
