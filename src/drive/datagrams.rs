//! The datagrams of one loop. One system call receives or sends up to 32 of them.

use std::io;
use std::mem::zeroed;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::null_mut;

use quorate_base::ports::{Datagrams, Ends, Listener};

use crate::socket::{LocalAddr, RawAddr};

/// The maximum number of datagrams that one call moves.
const AT_ONCE: usize = 32;
/// Longer datagrams are dropped: no protocol here has them.
const LENGTH_MAX: usize = 4 << 10;

/// The loop's sockets, by their numbers.
pub struct DatagramSockets {
    all: Vec<(Listener, UdpSocket)>,
    /// Receive buffers in one block. Empty in most loops, which receive no datagrams.
    room: Vec<u8>,
}

impl DatagramSockets {
    pub fn new(all: Vec<(Listener, UdpSocket)>) -> DatagramSockets {
        all.iter().for_each(|(_, socket)| LocalAddr::ask_for(socket));
        DatagramSockets { all, room: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn fd(&self, number: usize) -> RawFd {
        self.all[number].1.as_raw_fd()
    }

    pub fn name(&self, number: usize) -> Listener {
        self.all[number].0
    }

    /// Appends datagrams that have arrived at this socket, as many as one call takes.
    pub fn receive(&mut self, number: usize, into: &mut Datagrams) {
        self.room.resize(AT_ONCE * LENGTH_MAX, 0);
        let mut batch = Batch::new();
        for place in self.room.chunks_exact_mut(LENGTH_MAX) {
            batch.add(RawAddr::EMPTY, LocalAddr::unknown(), place.as_mut_ptr(), LENGTH_MAX);
        }
        let (fd, heads) = (self.fd(number), batch.heads());
        let length = heads.len() as u32;
        // SAFETY: each head names an address and a slice of `room`, which all outlive the call.
        let count = unsafe { libc::recvmmsg(fd, heads.as_mut_ptr(), length, libc::MSG_DONTWAIT, null_mut()) };
        // After a failure there is no datagram. For example, another loop may have taken it.
        for (at, place) in self.room.chunks_exact(LENGTH_MAX).take(count.max(0) as usize).enumerate() {
            let head = &batch.heads[at];
            let is_whole = head.msg_hdr.msg_flags & libc::MSG_TRUNC == 0;
            if let Some(remote) = batch.remote[at].read().filter(|_| is_whole) {
                let ends = Ends { remote, local: batch.local[at].read(&head.msg_hdr) };
                into.push(ends, |out| out.extend_from_slice(&place[..head.msg_len as usize]));
            }
        }
    }

    /// Sends all datagrams, except those for which the network has no room or no route. Returns the number of a socket if it made
    /// one for them.
    pub fn send(&mut self, by: Listener, all: &Datagrams) -> io::Result<Option<usize>> {
        let Some((first, _)) = all.iter().next() else { return Ok(None) };
        let known = self.all.iter().position(|(name, _)| *name == by);
        let number = match known {
            Some(number) => number,
            None => {
                let any = match first.remote.is_ipv4() {
                    true => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
                    false => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
                };
                self.all.push((by, UdpSocket::bind((any, 0))?));
                self.all.len() - 1
            }
        };
        let mut rest = all.iter().peekable();
        while rest.peek().is_some() {
            let mut batch = Batch::new();
            for (Ends { remote, local }, bytes) in rest.by_ref().take(AT_ONCE) {
                let local = local.map_or(LocalAddr::ANY, LocalAddr::of);
                batch.add(RawAddr::of(remote), local, bytes.as_ptr().cast_mut(), bytes.len());
            }
            let mut left = batch.heads();
            while !left.is_empty() {
                let (heads, length) = (left.as_mut_ptr(), left.len() as u32);
                let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
                // SAFETY: each head names an address and bytes that outlive the call, which only reads them.
                let sent = unsafe { libc::sendmmsg(self.fd(number), heads, length, flags) };
                left = &mut left[sent.max(1) as usize..]; // Skips the datagram that failed.
            }
        }
        Ok(known.is_none().then_some(number))
    }
}

/// The arguments of one call, in the kernel's form.
struct Batch {
    remote: [RawAddr; AT_ONCE],
    local: [LocalAddr; AT_ONCE],
    bytes: [libc::iovec; AT_ONCE],
    heads: [libc::mmsghdr; AT_ONCE],
    count: usize,
}

impl Batch {
    fn new() -> Batch {
        let (remote, local) = ([const { RawAddr::EMPTY }; AT_ONCE], [LocalAddr::ANY; AT_ONCE]);
        // SAFETY: both kinds of struct are numbers and pointers, for which zero is valid.
        let (bytes, heads) = unsafe { (zeroed(), zeroed()) };
        Batch { remote, local, bytes, heads, count: 0 }
    }

    fn add(&mut self, remote: RawAddr, local: LocalAddr, bytes: *mut u8, length: usize) {
        (self.remote[self.count], self.local[self.count]) = (remote, local);
        self.bytes[self.count] = libc::iovec { iov_base: bytes.cast(), iov_len: length };
        self.count += 1;
    }

    /// The heads point into the batch, which must not move while they are used.
    fn heads(&mut self) -> &mut [libc::mmsghdr] {
        for at in 0..self.count {
            let head = &mut self.heads[at].msg_hdr;
            self.remote[at].put_into(head);
            self.local[at].put_into(head);
            (head.msg_iov, head.msg_iovlen) = (&mut self.bytes[at], 1);
        }
        &mut self.heads[..self.count]
    }
}
