//! Requests of a loop to the kernel, and their completions. There are two implementations: `ring`, and `poll` for where io_uring
//! is forbidden. They differ only in their cost.

mod buffers;
mod poll;
mod ring;
mod workers;

use std::io;
use std::os::fd::RawFd;

pub use buffers::Buffers;
pub use poll::Poll;
use quorate_base::Nanos;

pub use self::ring::{Ring, extras, footprint, probe};
use crate::setup::Setup;
use crate::socket::RawAddr;

/// The kind of request that a completion belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// The loop ignores the completion.
    Ignored,
    Bell,
    Accept,
    Receive,
    Send,
    Connect,
    Disk,
    Datagrams,
}

const KINDS: [Kind; 8] = [
    Kind::Ignored,
    Kind::Bell,
    Kind::Accept,
    Kind::Receive,
    Kind::Send,
    Kind::Connect,
    Kind::Disk,
    Kind::Datagrams,
];

/// Identifies a request in the kernel's queues.
fn tag(kind: Kind, slot: u32) -> u64 {
    (kind as u64) << 32 | u64::from(slot)
}

fn untag(data: u64) -> (Kind, u32) {
    (KINDS[(data >> 32) as usize], data as u32)
}

#[derive(Clone, Copy)]
pub enum Request {
    /// Accepts connections until it fails, with a completion for each.
    Accept,
    /// Receives until it fails, into the loop's buffers.
    Receive,
    /// Reports that datagrams have arrived at a socket, which other loops may share.
    Datagrams,
    /// `is_short`: the socket's buffer most probably has room, so the completion need not wake the loop.
    Send {
        from: *const u8,
        len: usize,
        is_short: bool,
    },
    Connect {
        to: *const RawAddr,
    },
    Read {
        into: *mut u8,
        len: usize,
        at: u64,
    },
    /// The file was opened with `O_DSYNC`, so a completed write is on stable media.
    Write {
        from: *const u8,
        len: usize,
        at: u64,
    },
    /// The same for bytes from several places.
    WriteAll {
        from: *const libc::iovec,
        count: usize,
        at: u64,
    },
}

/// A completion.
#[derive(Clone, Copy, Debug)]
pub struct Done {
    pub kind: Kind,
    pub slot: u32,
    /// The number of bytes, a descriptor, or a negative error code.
    pub result: i32,
    /// The request continues.
    pub more: bool,
    /// The buffer that holds received bytes.
    pub buffer: Option<u16>,
}

pub trait Kernel {
    /// Queues a request. It starts with the next call of any other method except `cancel`.
    ///
    /// # Safety
    /// The descriptor must stay open, and the memory that the request points to in place, until its last completion has been
    /// reaped.
    unsafe fn ask(&mut self, fd: RawFd, slot: u32, request: Request);
    /// Makes a request end soon. Its last completion still comes.
    fn cancel(&mut self, kind: Kind, slot: u32);
    /// Submits the queued requests, if there are any.
    fn start(&mut self);
    /// The same, and lets the kernel finish what it can without waiting.
    fn submit(&mut self);
    /// The same, and sleeps until a completion, the doorbell, or the end of `wait`.
    fn park(&mut self, wait: Nanos);
    /// The same, but completions of short sends alone do not end the sleep.
    fn park_past_prompt(&mut self, wait: Nanos);
    /// The same, but sleeps until there are `count` completions or `wait` is over.
    fn gather(&mut self, count: usize, wait: Nanos);
    /// Moves all completions into `into`.
    fn reap(&mut self, buffers: &mut Buffers, into: &mut Vec<Done>);
    /// Cancels all requests and waits for their end: afterwards the kernel does not use the loop's memory.
    fn drain(&mut self);
}

/// Opens a `Kernel` and the buffers that it fills. Call it on the thread that uses them. The kernel must be dropped first.
pub type Open = fn(&Setup) -> io::Result<(Buffers, Box<dyn Kernel>)>;
