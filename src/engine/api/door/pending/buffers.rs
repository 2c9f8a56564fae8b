//! Keeps the buffers of an edge's connections for reuse.

use crate::door::link::CHUNK_BYTES;

/// The maximum number of small buffers kept for reuse. An event may go to thousands of watchers,
/// and each needs a buffer.
const SMALL_BUFFERS_MAX: usize = 4096;
const SMALL_BUFFER_BYTES: usize = 1 << 10;
/// The capacity of the largest buffer that is kept for reuse. It is enough for one turn's responses
/// to a busy connection.
const POOLED_BYTES_MAX: usize = 2 * CHUNK_BYTES;

/// Empty buffers of bounded number and size.
#[derive(Debug)]
pub struct BufferPool {
    buffers: Vec<Vec<u8>>,
    /// A large buffer is kept only while the pool has fewer buffers than this.
    large_buffers_max: usize,
}

impl BufferPool {
    /// `max_bytes` limits the total size of the large buffers.
    pub(super) fn new(max_bytes: usize) -> BufferPool {
        BufferPool { buffers: Vec::new(), large_buffers_max: max_bytes / POOLED_BYTES_MAX }
    }

    /// An empty buffer, from the pool if possible.
    #[inline]
    pub fn take(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_default()
    }

    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        let is_small = buffer.capacity() <= SMALL_BUFFER_BYTES;
        let count_max = if is_small { SMALL_BUFFERS_MAX } else { self.large_buffers_max };

        if (1..=POOLED_BYTES_MAX).contains(&buffer.capacity()) && self.buffers.len() < count_max {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }
}
