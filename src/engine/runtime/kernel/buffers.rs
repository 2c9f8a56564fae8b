//! Receive buffers that all connections of an event loop share. A buffer is taken only when bytes
//! arrive, so idle connections hold none. With io_uring, the kernel takes buffers from the queue of
//! free buffers. The epoll backend calls `take` instead.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::IoUring;
use io_uring::types::BufRingEntry;
use quorate_base::PAGE;

/// The io_uring buffer group id of the receive buffers. Each ring has only this one group.
pub const GROUP_ID: u16 = 0;

/// The size of one buffer. A typical connection sends half as much per turn (32 writes of 128
/// bytes). A larger size would allow fewer buffers, and small requests would leave them mostly
/// empty.
pub const BUFFER_BYTES: usize = 8 << 10;

/// Page-aligned memory that does not move until it is dropped.
struct AlignedPages {
    start: *mut u8,
    layout: Layout,
}

impl AlignedPages {
    fn zeroed(len: usize) -> AlignedPages {
        let layout = Layout::from_size_align(len.next_multiple_of(PAGE), PAGE)
            .expect("the size fits into `isize`");
        assert!(layout.size() > 0);

        // SAFETY: the layout's size is not zero.
        let start = unsafe { alloc_zeroed(layout) };
        if start.is_null() {
            handle_alloc_error(layout);
        }
        AlignedPages { start, layout }
    }
}

impl Drop for AlignedPages {
    fn drop(&mut self) {
        // SAFETY: allocated in `zeroed` with this layout, and freed only here.
        unsafe { dealloc(self.start, self.layout) }
    }
}

pub struct BufferPool {
    /// The queue of free buffers, laid out as an io_uring buffer ring.
    queue: AlignedPages,
    memory: AlignedPages,
    count: u16,
    head: u16,
    tail: u16,
}

impl BufferPool {
    /// Returns the bytes of memory that `count` buffers and their queue take.
    pub const fn footprint(count: u16) -> usize {
        count as usize * (BUFFER_BYTES + size_of::<BufRingEntry>())
    }

    /// Allocates `count` buffers. `count` must be a power of two.
    pub fn new(count: u16) -> BufferPool {
        assert!(count.is_power_of_two());
        let queue = AlignedPages::zeroed(count as usize * size_of::<BufRingEntry>());
        let memory = AlignedPages::zeroed(count as usize * BUFFER_BYTES);

        let mut buffers = BufferPool { queue, memory, count, head: 0, tail: 0 };
        (0..count).for_each(|id| buffers.release(id));
        buffers
    }

    /// Registers the buffers with `ring`, so that the kernel selects them for receives. The ring
    /// must be dropped before the pool.
    pub fn register(&self, ring: &IoUring) -> io::Result<()> {
        let queue = self.queue.start as u64;
        // SAFETY: the queue stays where it is until `BufferPool` is dropped, which is after the
        // ring.
        unsafe { ring.submitter().register_buf_ring_with_flags(queue, self.count, GROUP_ID, 0) }
    }

    /// Takes a free buffer. Must not be called on a pool that is registered with a ring.
    pub fn take(&mut self) -> Option<u16> {
        if self.head == self.tail {
            return None;
        }

        let entries = self.queue.start.cast::<BufRingEntry>();
        let index = (self.head & (self.count - 1)) as usize;
        // SAFETY: the index is within the queue's `count` entries, and `release` has filled this
        // entry.
        let id = unsafe { (*entries.add(index)).bid() };
        self.head = self.head.wrapping_add(1);
        Some(id)
    }

    /// Returns the memory of a buffer obtained from `take`.
    pub fn buffer_mut(&mut self, id: u16) -> &mut [u8] {
        assert!(id < self.count);
        // SAFETY: the assertion checks the bounds, `zeroed` initialised the memory, and `take` gave
        // the caller exclusive use of the buffer.
        unsafe {
            std::slice::from_raw_parts_mut(
                self.memory.start.add(id as usize * BUFFER_BYTES),
                BUFFER_BYTES,
            )
        }
    }

    /// Returns the first `len` bytes of buffer `id`, which a receive has filled.
    pub fn bytes(&self, id: u16, len: usize) -> &[u8] {
        assert!(id < self.count && len <= BUFFER_BYTES);
        // SAFETY: the assertion checks the bounds, and `zeroed` initialised the memory. The kernel
        // does not touch the buffer between the completion that returned it and `release`, which
        // cannot be called during this borrow.
        unsafe {
            std::slice::from_raw_parts(self.memory.start.add(id as usize * BUFFER_BYTES), len)
        }
    }

    /// Returns a buffer to the free queue.
    pub fn release(&mut self, id: u16) {
        assert!(id < self.count);
        let entries = self.queue.start.cast::<BufRingEntry>();
        let index = (self.tail & (self.count - 1)) as usize;

        // SAFETY: the index is within the queue's `count` entries; the kernel reads an entry only
        // after the tail has passed it, and the tail is stored last. The tail shares memory with
        // the first entry's last two bytes, which the setters below do not write.
        unsafe {
            let entry = &mut *entries.add(index);
            entry.set_addr(self.memory.start.add(id as usize * BUFFER_BYTES) as u64);
            entry.set_len(BUFFER_BYTES as u32);
            entry.set_bid(id);

            self.tail = self.tail.wrapping_add(1);
            let tail = BufRingEntry::tail(entries).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }
}
