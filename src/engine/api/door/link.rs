//! The per-connection part of a `Cx`, owned by the edge: buffered output, the close request and the
//! alarm.
//!
//! Output is buffered in chunks. A client that does not read its responses may accumulate thousands
//! of chunks, but no operation copies or sends more than one chunk at a time.

use std::collections::VecDeque;

use quorate_base::{Nanos, SendBuffer};

use super::admission::{Activity, Share};
use super::window::ReadWindow;
use crate::accounts::ConnectionAccounts;

/// Once a chunk has reached this size, the next response starts a new chunk.
pub const CHUNK_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct Link {
    /// The last chunk, to which responses are appended. It owns memory only while it holds output.
    out: SendBuffer,
    /// The chunks that precede `out`. Most connections never need more than one chunk.
    queue: Option<Box<ChunkQueue>>,
    /// If set, the connection is closed for this reason after its output is sent.
    pub close_reason: Option<&'static str>,
    /// When `on_alarm` is due.
    pub alarm: Nanos,
    /// Whether the alarm also fires as soon as some output has been sent.
    pub awaits_drain: bool,
    /// Whether the alarm also fires as soon as the edge admits requests again.
    pub awaits_permit: bool,
    /// Whether the client has presented valid credentials.
    pub is_authenticated: bool,
    pub read_window: ReadWindow,
    pub accounts: ConnectionAccounts,
    /// Set from the connection's first write or scan on.
    pub share: Option<Box<Share>>,
    pub activity: Activity,
    /// The sequence number of the connection's last write, or 0.
    pub(crate) last_write_sequence: u64,
}

#[derive(Debug, Default)]
struct ChunkQueue {
    chunks: VecDeque<SendBuffer>,
    size_bytes: usize,
    capacity_bytes: usize,
}

impl Default for Link {
    fn default() -> Link {
        Link {
            out: SendBuffer::default(),
            queue: None,
            close_reason: None,
            alarm: Nanos::MAX,
            awaits_drain: false,
            awaits_permit: false,
            is_authenticated: false,
            read_window: ReadWindow::default(),
            accounts: ConnectionAccounts::default(),
            share: None,
            activity: Activity::default(),
            last_write_sequence: 0,
        }
    }
}

impl Link {
    /// Whether the connection waits for its turn to write or to scan.
    #[inline]
    pub fn is_delayed(&self) -> bool {
        self.share.as_ref().is_some_and(|share| share.is_waiting())
    }

    /// The number of output bytes that are still buffered.
    #[inline]
    pub fn unsent_bytes(&self) -> usize {
        self.out.len() + self.queue.as_ref().map_or(0, |queue| queue.size_bytes)
    }

    /// The memory allocated for buffered output, in bytes.
    pub fn capacity(&self) -> usize {
        self.out.capacity() + self.queue.as_ref().map_or(0, |queue| queue.capacity_bytes)
    }

    /// The buffer for the next response. `new_buffer` supplies an empty buffer if one is needed.
    pub fn out(&mut self, new_buffer: impl FnOnce() -> Vec<u8>) -> &mut SendBuffer {
        if self.out.len() >= CHUNK_BYTES {
            let queue = self.queue.get_or_insert_default();
            queue.size_bytes += self.out.len();
            queue.capacity_bytes += self.out.capacity();
            queue.chunks.push_back(std::mem::take(&mut self.out));
        }

        if self.out.capacity() == 0 {
            self.out.owned = new_buffer();
        }
        &mut self.out
    }

    /// Takes the oldest chunk for sending.
    pub fn next_chunk(&mut self) -> Option<SendBuffer> {
        let Some(queue) = &mut self.queue else {
            return (!self.out.is_empty()).then(|| std::mem::take(&mut self.out));
        };

        let chunk = queue.chunks.pop_front().expect("the queue is dropped when it becomes empty");
        queue.size_bytes -= chunk.len();
        queue.capacity_bytes -= chunk.capacity();
        if queue.chunks.is_empty() {
            self.queue = None;
        }
        Some(chunk)
    }

    /// Discards the unsent output and returns a buffer for reuse.
    pub fn discard_output(&mut self) -> Vec<u8> {
        self.queue = None;
        std::mem::take(&mut self.out).owned
    }

    pub fn owns_buffer(&self) -> bool {
        self.out.capacity() > 0 || self.queue.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_output_is_sent_in_order_and_in_bounded_chunks() {
        let mut link = Link::default();
        let mut expected = Vec::new();
        for n in 0..1000 {
            let reply = vec![n as u8; n];
            link.out(Vec::new).append(&reply, None);
            expected.extend(reply);
            assert_eq!(link.unsent_bytes(), expected.len());
        }
        let mut sent_bytes = Vec::new();
        while let Some(chunk) = link.next_chunk() {
            let size_max = CHUNK_BYTES + 1000;
            assert!((1..size_max).contains(&chunk.len()) && chunk.capacity() <= 2 * size_max);
            sent_bytes.extend(chunk.owned);
        }
        assert!(sent_bytes == expected && link.unsent_bytes() == 0 && !link.owns_buffer());
    }
}
