//! The requests, the completions and the trait that both backends share.

use std::io;
use std::os::fd::RawFd;

use quorate_base::Nanos;

use super::buffers::BufferPool;
use crate::setup::LoopSetup;
use crate::socket::RawAddr;

/// The kind of request that a completion belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestKind {
    /// A request whose completion the loop ignores.
    Ignored,
    Wake,
    Accept,
    Receive,
    Send,
    Connect,
    Disk,
    Datagrams,
}

const KINDS: [RequestKind; 8] = [
    RequestKind::Ignored,
    RequestKind::Wake,
    RequestKind::Accept,
    RequestKind::Receive,
    RequestKind::Send,
    RequestKind::Connect,
    RequestKind::Disk,
    RequestKind::Datagrams,
];

/// Encodes the user data that identifies a request to the kernel. The upper 32 bits hold the kind
/// and the lower 32 bits the slot.
pub fn encode_tag(kind: RequestKind, slot: u32) -> u64 {
    (kind as u64) << 32 | u64::from(slot)
}

pub fn decode_tag(data: u64) -> (RequestKind, u32) {
    (KINDS[(data >> 32) as usize], data as u32)
}

#[derive(Clone, Copy)]
pub enum Request {
    /// Multishot accept. Produces one completion per connection until an error occurs.
    Accept,
    /// Multishot receive into the loop's buffer pool. Continues until an error occurs or the stream
    /// ends.
    Receive,
    /// Reports that datagrams have arrived at a socket, which other loops may share.
    Datagrams,
    /// Sends bytes on a socket. `is_small` means that the data very likely fits in the socket's
    /// send buffer, so the completion need not wake the loop.
    Send {
        buf: *const u8,
        len: usize,
        is_small: bool,
    },
    /// Like a `Send` that is not small, from several slices. It may send only a part of them.
    SendVectored {
        message: *const libc::msghdr,
    },
    Connect {
        address: *const RawAddr,
    },
    Read {
        buf: *mut u8,
        len: usize,
        offset: u64,
    },
    /// Writes to a file. The file was opened with `O_DSYNC`, so a completed write is on stable
    /// media.
    Write {
        buf: *const u8,
        len: usize,
        offset: u64,
    },
    /// Like `Write`, but gathers the data from several buffers.
    WriteVectored {
        iovecs: *const libc::iovec,
        count: usize,
        offset: u64,
    },
}

impl Request {
    pub fn kind(&self) -> RequestKind {
        match self {
            Request::Accept => RequestKind::Accept,
            Request::Receive => RequestKind::Receive,
            Request::Datagrams => RequestKind::Datagrams,
            Request::Send { .. } | Request::SendVectored { .. } => RequestKind::Send,
            Request::Connect { .. } => RequestKind::Connect,
            Request::Read { .. } | Request::Write { .. } | Request::WriteVectored { .. } => {
                RequestKind::Disk
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Completion {
    pub kind: RequestKind,
    pub slot: u32,
    /// The result of the system call: a number of bytes, a file descriptor, or a negated `errno`.
    pub result: i32,
    /// Whether the request is still active and will produce more completions.
    pub has_more: bool,
    /// The id of the `BufferPool` buffer that holds the received bytes, if this is the completion
    /// of a receive.
    pub buffer_id: Option<u16>,
}

impl Completion {
    /// The last completion of a request.
    pub fn last(kind: RequestKind, slot: u32, result: i32) -> Completion {
        Completion { kind, slot, result, has_more: false, buffer_id: None }
    }

    /// A completion of a request that stays active.
    pub fn more(kind: RequestKind, slot: u32, result: i32) -> Completion {
        Completion { kind, slot, result, has_more: true, buffer_id: None }
    }
}

/// Describes `bytes` for a vectored request, which only reads them.
pub fn iovec_for(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

pub trait Kernel {
    /// Queues a request. The request starts at the next call that submits the queued requests.
    ///
    /// # Safety
    /// The descriptor must stay open, and the memory that the request points to must stay valid,
    /// until the request's last completion has been reaped.
    unsafe fn enqueue(&mut self, fd: RawFd, slot: u32, request: Request);

    /// Cancels a request asynchronously. Its final completion is still delivered.
    fn cancel(&mut self, kind: RequestKind, slot: u32);

    /// Submits the queued requests, if there are any.
    fn submit_queued(&mut self);

    /// Submits the queued requests and polls for completions without blocking.
    fn submit(&mut self);

    /// Like `submit`, but may skip the system call if it would have no effect.
    fn poll(&mut self) {
        self.submit();
    }

    /// Submits the queued requests and sleeps until a completion arrives, the waker fires or
    /// `timeout` expires.
    fn park(&mut self, timeout: Nanos);

    /// Like `park`, but completions of small sends alone do not end the sleep.
    fn park_ignoring_small_sends(&mut self, timeout: Nanos);

    /// Like `park`, but sleeps until there are `count` completions or `timeout` expires.
    fn park_for_count(&mut self, count: usize, timeout: Nanos);

    /// Appends all available completions to `completions`.
    fn reap(&mut self, buffers: &mut BufferPool, completions: &mut Vec<Completion>);

    /// Cancels all requests and waits for them to finish. Afterwards the kernel no longer accesses
    /// the loop's memory.
    fn drain(&mut self);
}

/// Opens a `Kernel` and its receive buffers. Must be called on the thread that uses them. The
/// `Kernel` must be dropped before the buffers.
pub type OpenFn = fn(&LoopSetup) -> io::Result<(BufferPool, Box<dyn Kernel>)>;
