//! Output for a socket that refers to large values instead of copying them.

use std::ops::Range;

/// Reference-counted bytes, such as a page of a table. There are no weak references, so a writer
/// needs no atomic instruction to see that it is the only owner.
pub type SharedBytes = triomphe::Arc<[u8]>;

/// Smaller values are cheaper to copy than to send from their own memory.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// A sequence of owned bytes, with slices of immutable pages in between.
#[derive(Debug, Default)]
pub struct SendBuffer {
    /// Append to these bytes freely. Do not remove any that precede a shared slice.
    pub owned: Vec<u8>,
    shared: Vec<SharedSlice>,
}

#[derive(Debug)]
struct SharedSlice {
    /// The number of owned bytes that precede the slice.
    position: usize,
    page: SharedBytes,
    range: Range<usize>,
}

impl From<Vec<u8>> for SendBuffer {
    #[inline]
    fn from(owned: Vec<u8>) -> SendBuffer {
        SendBuffer { owned, shared: Vec::new() }
    }
}

impl SendBuffer {
    #[inline]
    pub fn len(&self) -> usize {
        self.owned.len() + self.shared.iter().map(|slice| slice.range.len()).sum::<usize>()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.owned.is_empty() && self.is_contiguous()
    }

    /// Whether all bytes are in `owned`.
    #[inline]
    pub fn is_contiguous(&self) -> bool {
        self.shared.is_empty()
    }

    /// The memory that the buffer keeps alive, including its pages.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.owned.capacity() + self.shared.iter().map(|slice| slice.page.len()).sum::<usize>()
    }

    /// Appends `bytes`. If they are large and lie within `page`, the buffer only refers to them.
    #[inline]
    pub fn append(&mut self, bytes: &[u8], page: Option<&SharedBytes>) {
        let holds_bytes = |page: &&SharedBytes| {
            bytes.len() >= SHARED_BYTES_MIN && page.as_ptr_range().contains(&bytes.as_ptr())
        };
        let Some(page) = page.filter(holds_bytes) else {
            return self.owned.extend_from_slice(bytes);
        };

        let start = bytes.as_ptr().addr() - page.as_ptr_range().start.addr();
        let range = start..start + bytes.len();
        self.shared.push(SharedSlice { position: self.owned.len(), page: page.clone(), range });
    }

    /// The non-empty slices that remain after the first `sent_bytes` bytes, in order.
    pub fn slices_after(&self, mut sent_bytes: usize) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        let pairs = self.shared.iter().flat_map(move |slice| {
            let owned_range = std::mem::replace(&mut start, slice.position)..slice.position;
            [&self.owned[owned_range], &slice.page[slice.range.clone()]]
        });
        let tail = &self.owned[self.shared.last().map_or(0, |slice| slice.position)..];

        pairs.chain([tail]).filter_map(move |slice| {
            let skipped_bytes = sent_bytes.min(slice.len());
            sent_bytes -= skipped_bytes;
            Some(&slice[skipped_bytes..]).filter(|rest| !rest.is_empty())
        })
    }

    /// Returns all bytes in one vector. This copies them, unless they are contiguous.
    pub fn into_vec(self) -> Vec<u8> {
        if self.is_contiguous() {
            self.owned
        } else {
            Vec::from_iter(self.slices_after(0)).concat()
        }
    }
}
