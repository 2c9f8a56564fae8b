//! Page-aligned, reference-counted buffers for zero-copy direct I/O.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The unit of direct I/O: offsets, lengths and addresses are multiples of it.
pub const PAGE: usize = 4096;

#[repr(C, align(4096))]
#[derive(Clone)]
struct Page([u8; PAGE]);

/// The block sizes, in pages, that are pooled for reuse. Checkpoints use these sizes for their
/// extents and for reads of a single table page.
///
/// The pool avoids fragmentation. glibc serves an aligned allocation only from a hole that is
/// larger than the block, so the hole that an extent leaves between two long-lived allocations
/// never fits the next extent. Under load, such holes wasted 2.5 GB with a state of 4.5 GB.
const POOLED_SIZES: [usize; 6] = [1, 2, 3, 16, 32, 64];
/// The maximum number of free blocks that are kept for each pooled size.
const POOL_BLOCKS_MAX: usize = 64;

/// The free blocks of each pooled size. The pools are global, because one thread may fill an extent
/// and another may drop it.
static POOLS: [Mutex<Vec<Vec<Page>>>; POOLED_SIZES.len()] =
    [const { Mutex::new(Vec::new()) }; POOLED_SIZES.len()];

fn lock_pool(page_count: usize) -> Option<MutexGuard<'static, Vec<Vec<Page>>>> {
    let pool = &POOLS[POOLED_SIZES.iter().position(|size| *size == page_count)?];
    Some(pool.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Pages that one owner is still filling. The first `len` bytes are in use, and all later bytes are
/// zero.
pub struct BlockMut {
    pages: Vec<Page>,
    len: usize,
}

/// Immutable pages. A clone is another reference to the same memory.
#[derive(Clone)]
pub struct Block(Arc<BlockMut>);

impl BlockMut {
    /// Creates an empty block that can hold at least `capacity` bytes without reallocating.
    pub fn with_capacity(capacity: usize) -> BlockMut {
        let page_count = capacity.div_ceil(PAGE);
        let pooled_pages = lock_pool(page_count).and_then(|mut pool| pool.pop());
        BlockMut { pages: pooled_pages.unwrap_or_else(|| Vec::with_capacity(page_count)), len: 0 }
    }

    /// Creates a block of `len` zero bytes.
    pub fn zeroed(len: usize) -> BlockMut {
        let mut block = BlockMut::with_capacity(len);
        block.grow(len);
        block
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The bytes that the block has allocated.
    pub fn capacity(&self) -> usize {
        self.pages.capacity() * PAGE
    }

    /// Appends `bytes`. This is a hot path for the log, so it zeroes only the unused tail of the
    /// new pages.
    pub fn extend(&mut self, bytes: &[u8]) {
        let start = self.len;
        let end = self.len + bytes.len();
        let old_page_count = self.pages.len();
        let new_page_count = end.div_ceil(PAGE);
        self.pages.reserve(new_page_count - old_page_count);

        // SAFETY: the vector has capacity for `new_page_count` pages, which contain `start..end`.
        // `bytes` cannot overlap those pages. Every byte of the new pages is initialised, because
        // `start` is at or before their beginning.
        unsafe {
            let memory = self.pages.as_mut_ptr().cast::<u8>();
            memory.add(start).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            if new_page_count > old_page_count {
                memory.add(end).write_bytes(0, new_page_count * PAGE - end);
            }
            self.pages.set_len(new_page_count);
        }
        self.len = end;
    }

    /// Appends `count` zero bytes and returns where they start.
    pub fn grow(&mut self, count: usize) -> usize {
        let start = self.len;
        self.len += count;
        let old_page_count = self.pages.len();
        let new_page_count = self.len.div_ceil(PAGE);
        self.pages.reserve(new_page_count - old_page_count);

        // SAFETY: the capacity was just reserved, and an all-zero page is valid. The safe `resize`
        // would build a temporary page and copy it.
        unsafe {
            self.pages
                .as_mut_ptr()
                .add(old_page_count)
                .write_bytes(0, new_page_count - old_page_count);
            self.pages.set_len(new_page_count);
        }
        start
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &as_bytes(&self.pages)[..self.len]
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: `Page` is repr(C), exactly PAGE bytes of u8 without padding, so the vector's
        // elements are one initialised run of bytes. The slice borrows `pages` exclusively.
        let bytes = unsafe {
            std::slice::from_raw_parts_mut(
                self.pages.as_mut_ptr().cast::<u8>(),
                self.pages.len() * PAGE,
            )
        };
        &mut bytes[..self.len]
    }

    /// Turns the block into an immutable one that can be shared, without copying it.
    pub fn freeze(self) -> Block {
        Block(Arc::new(self))
    }
}

impl Drop for BlockMut {
    fn drop(&mut self) {
        if let Some(mut pool) =
            lock_pool(self.pages.capacity()).filter(|pool| pool.len() < POOL_BLOCKS_MAX)
        {
            self.pages.clear();
            pool.push(std::mem::take(&mut self.pages));
        }
    }
}

impl Block {
    pub fn from_slice(bytes: &[u8]) -> Block {
        let mut block = BlockMut::with_capacity(bytes.len());
        block.extend(bytes);
        block.freeze()
    }

    /// The bytes in use, followed by zeros up to the end of the last page. Direct I/O writes only
    /// whole pages.
    pub fn padded(&self) -> &[u8] {
        as_bytes(&self.0.pages)
    }
}

impl Deref for Block {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.0.bytes()
    }
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Block({} bytes)", self.len())
    }
}

impl fmt::Debug for BlockMut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockMut({} bytes)", self.len())
    }
}

#[inline]
fn as_bytes(pages: &[Page]) -> &[u8] {
    // SAFETY: `Page` is exactly PAGE initialised bytes without padding, and the slice borrows
    // `pages`.
    unsafe { std::slice::from_raw_parts(pages.as_ptr().cast::<u8>(), size_of_val(pages)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pooled_block_is_reused_and_zeroed() {
        let first_block = Block::from_slice(&[7; 16 * PAGE]);
        let address = first_block.as_ptr();
        drop(first_block);
        let _other_allocation = vec![0u8; 8 * PAGE];
        let mut second_block = BlockMut::with_capacity(16 * PAGE);
        second_block.extend(b"a");
        let second_block = second_block.freeze();
        assert_eq!(second_block.as_ptr(), address);
        assert!(
            second_block.padded().len() == PAGE
                && second_block.padded()[1..].iter().all(|&byte| byte == 0)
        );
    }

    #[test]
    fn a_block_is_aligned_and_padded_with_zeros() {
        let mut block = BlockMut::with_capacity(10);
        block.extend(b"hello");
        block.extend(&[7; 5000]);
        let block = block.freeze();
        assert_eq!(block.len(), 5005);
        assert_eq!(block.padded().len(), 2 * PAGE);
        assert_eq!(block.padded().as_ptr() as usize % PAGE, 0);
        assert!(block.padded()[5005..].iter().all(|&b| b == 0));
        assert_eq!(&block[..6], b"hello\x07");
        // Try lengths on and around page boundaries, in memory that previously held other data.
        for first_len in [0, 1, 4095, 4096, 4097] {
            for second_len in [0, 1, 4095, 4096, 8192, 8193] {
                drop(Block::from_slice(&[0xff; 16_384]));
                let mut block = BlockMut::with_capacity(0);
                block.extend(&vec![1; first_len]);
                block.extend(&vec![2; second_len]);
                let block = block.freeze();
                let padding =
                    (first_len + second_len).next_multiple_of(PAGE) - first_len - second_len;
                assert_eq!(
                    block.padded(),
                    [vec![1; first_len], vec![2; second_len], vec![0; padding]].concat()
                );
            }
        }
    }
}
