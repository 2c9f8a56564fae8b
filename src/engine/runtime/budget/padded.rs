//! Aligns a large block inside an ordinary allocation, instead of asking glibc for the alignment.
//!
//! glibc takes an aligned block from a hole that is larger by the alignment, and returns both ends
//! to the heap. Small, long-lived allocations such as table leaves then fill those ends. When the
//! block is freed, its hole is too small for the next block of that size, so the heap grows with
//! each batch of the log. A padded block keeps its ends, and the next block fits its hole.

use std::alloc::{GlobalAlloc, Layout};

/// The alignment of each block that `malloc` returns.
const MALLOC_ALIGN: usize = 16;
/// A block is padded if that adds at most its size divided by this number.
const PADDING_DIVISOR: usize = 4;

#[inline]
pub fn is_padded(layout: Layout) -> bool {
    layout.align() > MALLOC_ALIGN && layout.size() / PADDING_DIVISOR >= layout.align()
}

fn outer_layout(layout: Layout) -> Option<Layout> {
    Layout::from_size_align(layout.size() + layout.align(), MALLOC_ALIGN).ok()
}

/// Allocates a block for which `is_padded` is true. The word before the block holds its offset in
/// the allocation.
pub fn alloc(allocator: &impl GlobalAlloc, layout: Layout) -> *mut u8 {
    let Some(outer_layout) = outer_layout(layout) else { return std::ptr::null_mut() };
    // SAFETY: the size is not zero.
    let start = unsafe { allocator.alloc(outer_layout) };
    if start.is_null() {
        return start;
    }

    let offset = layout.align() - start.addr() % layout.align();
    // SAFETY: `offset` is a multiple of `MALLOC_ALIGN`, and is at least that and at most the
    // padding. So the block and the word before it are aligned, and lie within the allocation.
    unsafe {
        let block = start.add(offset);
        block.cast::<usize>().sub(1).write(offset);
        block
    }
}

/// # Safety
/// `block` must come from `alloc` with the same allocator and layout, and must not be used
/// afterwards.
pub unsafe fn dealloc(allocator: &impl GlobalAlloc, block: *mut u8, layout: Layout) {
    // SAFETY: `alloc` has computed the same outer layout, and has written the offset.
    unsafe {
        let offset = block.cast::<usize>().sub(1).read();
        allocator.dealloc(block.sub(offset), outer_layout(layout).unwrap_unchecked());
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;

    use super::*;

    /// This file uses only the standard library, so it also compiles alone for Miri and for
    /// sanitizers.
    #[test]
    fn a_padded_block_is_aligned_and_can_be_filled() {
        for align in [32, 512, 4096] {
            let layout = Layout::from_size_align(PADDING_DIVISOR * align + 3, align).unwrap();
            assert!(is_padded(layout));

            // Blocks that live at the same time get different offsets.
            let blocks: Vec<_> = (0..40).map(|_| alloc(&System, layout)).collect();
            for block in blocks {
                assert_eq!(block.addr() % align, 0);
                // SAFETY: the block comes from `alloc` with this layout.
                unsafe {
                    block.write_bytes(0xff, layout.size());
                    dealloc(&System, block, layout);
                }
            }
        }
    }
}
