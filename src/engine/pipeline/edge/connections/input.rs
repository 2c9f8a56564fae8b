//! Buffers the input that a session cannot accept yet.

use std::mem::{replace, take};

use quorate_api::door::{BufferPool, StopReason};

/// The reason why buffered input is not processed, although it may contain complete frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputBlock {
    /// The input is not blocked. At most an incomplete frame is buffered.
    Unblocked,
    /// Too many requests are in flight.
    Permits,
    /// The session is busy.
    Session,
    /// The unsent output exceeds `ConnectionLimits::output_high_water_bytes`.
    Output,
}

/// The input that a session has not consumed. It starts at a frame boundary.
pub struct Backlog {
    pub bytes: Vec<u8>,
    /// The length that `bytes` must reach before the session is called again.
    pub needed_bytes: usize,
    pub block: InputBlock,
}

impl Backlog {
    pub fn empty() -> Backlog {
        Backlog { bytes: Vec::new(), needed_bytes: 1, block: InputBlock::Unblocked }
    }

    /// Appends to the buffer, which is allocated on first use.
    pub fn append(&mut self, bytes: &[u8], pool: &mut BufferPool) {
        append(&mut self.bytes, bytes, pool);
    }
}

/// The input of one connection. It owns a buffer only while it has a backlog.
pub struct Input {
    bytes: Vec<u8>,
    needed_bytes: u32,
    block: InputBlock,
    /// Whether the network has been told to stop reading.
    is_paused: bool,
}

impl Input {
    pub fn new() -> Input {
        Input { bytes: Vec::new(), needed_bytes: 1, block: InputBlock::Unblocked, is_paused: false }
    }

    #[inline]
    pub fn block(&self) -> InputBlock {
        self.block
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub fn append(&mut self, bytes: &[u8], pool: &mut BufferPool) {
        append(&mut self.bytes, bytes, pool);
    }

    /// Unblocks the input, and takes its backlog.
    #[inline]
    pub fn take_backlog(&mut self) -> Backlog {
        self.block = InputBlock::Unblocked;
        let needed_bytes = self.needed_bytes as usize;
        Backlog { bytes: take(&mut self.bytes), needed_bytes, block: self.block }
    }

    #[inline]
    pub fn store(&mut self, backlog: Backlog) {
        self.bytes = backlog.bytes;
        // The session reports only a lower bound, so a smaller number is just as valid.
        self.needed_bytes = u32::try_from(backlog.needed_bytes).unwrap_or(u32::MAX);
        self.block = backlog.block;
    }

    pub fn discard(&mut self, pool: &mut BufferPool) {
        pool.recycle(take(&mut self.bytes));
    }

    /// Returns true if the state has changed, so that the network must be told.
    pub fn set_paused(&mut self, is_paused: bool) -> bool {
        replace(&mut self.is_paused, is_paused) != is_paused
    }
}

fn append(buffer: &mut Vec<u8>, bytes: &[u8], pool: &mut BufferPool) {
    if bytes.is_empty() {
        return;
    }
    if buffer.capacity() == 0 {
        *buffer = pool.take();
    }
    buffer.extend_from_slice(bytes);
}

/// Returns the bytes that the first frame needs. The result must exceed `available_bytes`, because
/// the edge would otherwise call the session forever.
pub fn needed_frame_len(stop: StopReason, available_bytes: usize) -> usize {
    let StopReason::NeedBytes(needed_bytes) = stop else {
        unreachable!("the caller handles blocked input")
    };
    assert!(
        needed_bytes > available_bytes,
        "a session waits for {needed_bytes} bytes and has {available_bytes}"
    );
    needed_bytes
}
