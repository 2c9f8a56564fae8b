//! Receive buffers that all connections of a loop share. A buffer is taken when bytes arrive, so idle connections have none. With
//! a ring the kernel takes them from the queue; for `poll`, `take` does that.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::IoUring;
use io_uring::types::BufRingEntry;
use quorate_base::PAGE;

/// The id of the buffer group. Each ring has only this one.
pub const GROUP: u16 = 0;

/// Bytes of one buffer: twice the frames that one connection sends in a turn (32 writes of 128 bytes are 4 KiB). Larger buffers
/// would be fewer, and mostly empty with small frames.
pub const BUFFER: usize = 8 << 10;

/// Page-aligned memory that does not move until it is dropped.
struct Pages {
    start: *mut u8,
    layout: Layout,
}

impl Pages {
    fn zeroed(len: usize) -> Pages {
        let layout = Layout::from_size_align(len.next_multiple_of(PAGE), PAGE).expect("a sane size");
        assert!(layout.size() > 0);
        // SAFETY: the layout's size is not zero.
        let start = unsafe { alloc_zeroed(layout) };
        if start.is_null() {
            handle_alloc_error(layout);
        }
        Pages { start, layout }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: allocated in `zeroed` with this layout, and freed only here.
        unsafe { dealloc(self.start, self.layout) }
    }
}

pub struct Buffers {
    /// The queue of free buffers, in the kernel's form.
    queue: Pages,
    memory: Pages,
    count: u16,
    head: u16,
    tail: u16,
}

impl Buffers {
    /// The memory that `count` buffers and their queue take.
    pub const fn footprint(count: u16) -> usize {
        count as usize * (BUFFER + size_of::<BufRingEntry>())
    }

    /// `count` must be a power of two.
    pub fn new(count: u16) -> Buffers {
        assert!(count.is_power_of_two());
        let queue = Pages::zeroed(count as usize * size_of::<BufRingEntry>());
        let memory = Pages::zeroed(count as usize * BUFFER);
        let mut buffers = Buffers { queue, memory, count, head: 0, tail: 0 };
        (0..count).for_each(|id| buffers.give_back(id));
        buffers
    }

    /// Registers the buffers: from now on the kernel takes them. The ring must be dropped before they are.
    pub fn register(&self, ring: &IoUring) -> io::Result<()> {
        let queue = self.queue.start as u64;
        // SAFETY: the queue stays where it is until `Buffers` is dropped, which is after the ring.
        unsafe { ring.submitter().register_buf_ring_with_flags(queue, self.count, GROUP, 0) }
    }

    /// Takes a free buffer, if the queue is not registered with a kernel.
    pub fn take(&mut self) -> Option<u16> {
        if self.head == self.tail {
            return None;
        }
        let entries = self.queue.start.cast::<BufRingEntry>();
        // SAFETY: the index is within the queue's `count` entries, and `give_back` has filled this one.
        let id = unsafe { (*entries.add((self.head & (self.count - 1)) as usize)).bid() };
        self.head = self.head.wrapping_add(1);
        Some(id)
    }

    /// The memory of a taken buffer.
    pub fn room(&mut self, id: u16) -> &mut [u8] {
        assert!(id < self.count);
        // SAFETY: in bounds by the assertion, initialised since `zeroed`, and without another user since `take`.
        unsafe { std::slice::from_raw_parts_mut(self.memory.start.add(id as usize * BUFFER), BUFFER) }
    }

    /// The received bytes in a buffer.
    pub fn bytes(&self, id: u16, len: usize) -> &[u8] {
        assert!(id < self.count && len <= BUFFER);
        // SAFETY: in bounds by the assertion, initialised since `zeroed`; the kernel does not touch the buffer
        // between the completion that named it and `give_back`, which needs this borrow to have ended.
        unsafe { std::slice::from_raw_parts(self.memory.start.add(id as usize * BUFFER), len) }
    }

    /// Makes a buffer free again.
    pub fn give_back(&mut self, id: u16) {
        assert!(id < self.count);
        let entries = self.queue.start.cast::<BufRingEntry>();
        // SAFETY: the index is within the queue's `count` entries; the kernel reads an entry only after the tail
        // has passed it, and the tail is stored last. The tail shares memory with the first entry's last two
        // bytes, which the setters below do not write.
        unsafe {
            let entry = &mut *entries.add((self.tail & (self.count - 1)) as usize);
            entry.set_addr(self.memory.start.add(id as usize * BUFFER) as u64);
            entry.set_len(BUFFER as u32);
            entry.set_bid(id);
            self.tail = self.tail.wrapping_add(1);
            let tail = BufRingEntry::tail(entries).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }
}
