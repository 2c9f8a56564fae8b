//! Memory for direct I/O without copying: whole pages, aligned, reference-counted.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The unit of direct I/O: offsets, lengths and addresses are multiples of it.
pub const PAGE: usize = 4096;

#[repr(C, align(4096))]
#[derive(Clone)]
struct Page([u8; PAGE]);

/// The sizes, in pages, of which freed blocks are kept for reuse, and how many of each. These are the sizes of strips, and of the
/// reads of single leaves.
///
/// glibc serves an aligned request only from a hole that is larger than the block. So the hole that a strip leaves between two
/// long-lived allocations never fits the next strip. Under load, such holes took 2.5 GB beside a state of 4.5 GB.
const POOLED: [usize; 6] = [1, 2, 3, 16, 32, 64];
const SPARES_MAX: usize = 64;

/// Shared by all threads, because one stage fills a strip and another one drops it.
static SPARES: [Mutex<Vec<Vec<Page>>>; POOLED.len()] = [const { Mutex::new(Vec::new()) }; POOLED.len()];

fn spares(pages: usize) -> Option<MutexGuard<'static, Vec<Vec<Page>>>> {
    let pool = &SPARES[POOLED.iter().position(|size| *size == pages)?];
    Some(pool.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Pages that are still being filled by one owner. `len` bytes are in use; all bytes after them are zero.
pub struct BlockMut {
    pages: Vec<Page>,
    len: usize,
}

/// Immutable pages. A clone is another reference to the same memory.
#[derive(Clone)]
pub struct Block(Arc<BlockMut>);

impl BlockMut {
    /// Has room for at least `capacity` bytes without reallocation; no bytes are in use yet.
    pub fn with_capacity(capacity: usize) -> BlockMut {
        let count = capacity.div_ceil(PAGE);
        let spare = spares(count).and_then(|mut spares| spares.pop());
        BlockMut { pages: spare.unwrap_or_else(|| Vec::with_capacity(count)), len: 0 }
    }

    /// `len` zero bytes in use.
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

    /// Appends a copy. Every byte of the log passes through here, so only the unused rest of new pages is cleared.
    pub fn extend(&mut self, bytes: &[u8]) {
        let (start, end) = (self.len, self.len + bytes.len());
        let (held, wanted) = (self.pages.len(), end.div_ceil(PAGE));
        self.pages.reserve(wanted - held);
        // SAFETY: there is room for `wanted` pages, which contain `start..end`, and `bytes` cannot overlap them. All
        // bytes of the new pages are written, since `start` is not after their beginning.
        unsafe {
            let memory = self.pages.as_mut_ptr().cast::<u8>();
            memory.add(start).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            if wanted > held {
                memory.add(end).write_bytes(0, wanted * PAGE - end);
            }
            self.pages.set_len(wanted);
        }
        self.len = end;
    }

    /// Appends `count` zero bytes and returns where they start.
    pub fn grow(&mut self, count: usize) -> usize {
        let start = self.len;
        self.len += count;
        let (held, wanted) = (self.pages.len(), self.len.div_ceil(PAGE));
        self.pages.reserve(wanted - held);
        // SAFETY: the room was just reserved, and a page of zeros is valid. `resize` would build each page elsewhere
        // first.
        unsafe {
            self.pages.as_mut_ptr().add(held).write_bytes(0, wanted - held);
            self.pages.set_len(wanted);
        }
        start
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &whole(&self.pages)[..self.len]
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let len = self.len;
        // SAFETY: `Page` is repr(C), exactly PAGE bytes of u8 without padding, so the vector's elements are
        // one initialised run of bytes; the borrow of `pages` is exclusive for the slice's life.
        let all = unsafe {
            std::slice::from_raw_parts_mut(self.pages.as_mut_ptr().cast::<u8>(), self.pages.len() * PAGE)
        };
        &mut all[..len]
    }

    /// Makes the pages immutable.
    pub fn freeze(self) -> Block {
        Block(Arc::new(self))
    }
}

impl Drop for BlockMut {
    fn drop(&mut self) {
        if let Some(mut spares) = spares(self.pages.capacity()).filter(|spares| spares.len() < SPARES_MAX) {
            self.pages.clear();
            spares.push(std::mem::take(&mut self.pages));
        }
    }
}

impl Block {
    pub fn copy_of(bytes: &[u8]) -> Block {
        let mut block = BlockMut::with_capacity(bytes.len());
        block.extend(bytes);
        block.freeze()
    }

    /// The bytes in use, with zeros up to the end of the last page, for direct writes.
    pub fn padded(&self) -> &[u8] {
        whole(&self.0.pages)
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
fn whole(pages: &[Page]) -> &[u8] {
    // SAFETY: as in `bytes_mut`; shared here.
    unsafe { std::slice::from_raw_parts(pages.as_ptr().cast::<u8>(), size_of_val(pages)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_a_strip_is_reused_without_its_bytes() {
        let first = Block::copy_of(&[7; 16 * PAGE]);
        let at = first.as_ptr();
        drop(first);
        let _splits_the_hole = vec![0u8; 8 * PAGE];
        let mut second = BlockMut::with_capacity(16 * PAGE);
        second.extend(b"a");
        let second = second.freeze();
        assert_eq!(second.as_ptr(), at);
        assert!(second.padded().len() == PAGE && second.padded()[1..].iter().all(|&byte| byte == 0));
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
        // Cross page borders in all ways, in memory that held other data.
        for first in [0, 1, 4095, 4096, 4097] {
            for second in [0, 1, 4095, 4096, 8192, 8193] {
                drop(Block::copy_of(&[0xff; 16_384]));
                let mut block = BlockMut::with_capacity(0);
                block.extend(&vec![1; first]);
                block.extend(&vec![2; second]);
                let block = block.freeze();
                let rest = (first + second).next_multiple_of(PAGE) - first - second;
                assert_eq!(block.padded(), [vec![1; first], vec![2; second], vec![0; rest]].concat());
            }
        }
    }
}
