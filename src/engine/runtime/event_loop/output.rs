//! The buffer that a connection is sending.

use quorate_base::SendBuffer;

use crate::kernel::{Request, iovec_for};

/// Owns the memory that a send request points to. From `begin` until `end`, the buffer is neither
/// changed nor dropped. All that memory is on the heap, so an `Output` may move meanwhile.
#[derive(Default)]
pub struct Output {
    is_sending: bool,
    /// The buffer being sent. Its first `sent_bytes` bytes have been written.
    buffer: SendBuffer,
    sent_bytes: usize,
    /// The arguments of the last vectored send. They are on the heap, because sockets move when
    /// their table grows.
    message: Option<Box<Message>>,
}

impl Output {
    pub fn is_sending(&self) -> bool {
        self.is_sending
    }

    /// The number of bytes that have been written from the current or the last buffer.
    pub fn sent_bytes(&self) -> usize {
        self.sent_bytes
    }

    pub fn has_unsent_bytes(&self) -> bool {
        self.sent_bytes < self.buffer.len()
    }

    pub fn begin(&mut self, buffer: SendBuffer) {
        assert!(!self.is_sending, "the kernel still reads the previous buffer");
        self.buffer = buffer;
        self.sent_bytes = 0;
        self.is_sending = true;
    }

    /// Returns a request for the unsent bytes. It is valid until the next call, or until `end`.
    pub fn request(&mut self, is_small: bool) -> Request {
        if self.buffer.is_contiguous() {
            let unsent_bytes = &self.buffer.owned[self.sent_bytes..];
            return Request::Send { buf: unsent_bytes.as_ptr(), len: unsent_bytes.len(), is_small };
        }

        let unsent_slices = self.buffer.slices_after(self.sent_bytes);
        let message = self.message.get_or_insert_default();
        Request::SendVectored { message: message.fill(unsent_slices) }
    }

    pub fn advance(&mut self, sent_bytes: usize) {
        self.sent_bytes += sent_bytes;
    }

    /// Ends the send. Its last request must have completed.
    pub fn end(&mut self) {
        self.is_sending = false;
    }

    /// Returns the emptied buffer of the last send, for reuse.
    pub fn take_buffer(&mut self) -> Vec<u8> {
        assert!(!self.is_sending, "the kernel still reads the buffer");
        let mut buffer = std::mem::take(&mut self.buffer).owned;
        buffer.clear();
        buffer
    }
}

/// The arguments of `sendmsg`.
struct Message {
    header: libc::msghdr,
    /// Further slices must wait for the next call.
    slices: [libc::iovec; 16],
}

impl Default for Message {
    fn default() -> Message {
        // SAFETY: all fields are integers or raw pointers, for which zero is valid.
        unsafe { std::mem::zeroed() }
    }
}

impl Message {
    /// Returns a header that refers to `slices`. It is valid until this message or the slices move
    /// or change.
    fn fill<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>) -> *const libc::msghdr {
        self.header.msg_iovlen = 0;
        for (entry, slice) in self.slices.iter_mut().zip(slices) {
            *entry = iovec_for(slice);
            self.header.msg_iovlen += 1;
        }
        self.header.msg_iov = self.slices.as_mut_ptr();
        &raw const self.header
    }
}
