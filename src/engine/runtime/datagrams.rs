//! The UDP sockets of one event loop. One system call receives or sends up to 32 datagrams.

use std::io;
use std::mem::zeroed;
use std::net::UdpSocket;
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::null_mut;

use quorate_base::ports::{Datagrams, Endpoints, Listener};

use crate::socket::{LocalAddr, RawAddr, bind_udp_for};

/// The maximum number of datagrams per system call.
const BATCH_MAX: usize = 32;
/// The maximum size of a received datagram. Longer datagrams are dropped, because no supported
/// protocol uses them.
const DATAGRAM_BYTES_MAX: usize = 4 << 10;

/// The loop's UDP sockets, addressed by index.
pub struct DatagramSockets {
    sockets: Vec<(Listener, UdpSocket)>,
    /// The receive buffers of one batch. They are allocated on first use, because most loops
    /// receive no datagrams.
    receive_buffer: Vec<u8>,
    /// An empty list, whose memory the next `receive` reuses.
    spare_list: Datagrams,
}

impl DatagramSockets {
    pub fn new(sockets: Vec<(Listener, UdpSocket)>) -> DatagramSockets {
        sockets.iter().for_each(|(_, socket)| LocalAddr::enable_pktinfo(socket));
        DatagramSockets { sockets, receive_buffer: Vec::new(), spare_list: Datagrams::default() }
    }

    pub fn len(&self) -> usize {
        self.sockets.len()
    }

    pub fn fd(&self, index: usize) -> RawFd {
        let (_, socket) = &self.sockets[index];
        socket.as_raw_fd()
    }

    pub fn listener(&self, index: usize) -> Listener {
        let (listener, _) = self.sockets[index];
        listener
    }

    /// Receives up to `BATCH_MAX` datagrams from socket `index`. The caller passes the list to
    /// `recycle` afterwards.
    pub fn receive(&mut self, index: usize) -> Datagrams {
        self.receive_buffer.resize(BATCH_MAX * DATAGRAM_BYTES_MAX, 0);
        let mut batch = MessageBatch::new();
        for buf in self.receive_buffer.as_chunks_mut::<DATAGRAM_BYTES_MAX>().0 {
            batch.add(RawAddr::EMPTY, LocalAddr::for_receive(), buf.as_mut_ptr(), buf.len());
        }

        let fd = self.fd(index);
        let headers = batch.headers();
        let length = headers.len() as u32;
        // SAFETY: each header points to an address and to a slice of `receive_buffer`, which all
        // outlive the call.
        let result = unsafe {
            libc::recvmmsg(fd, headers.as_mut_ptr(), length, libc::MSG_DONTWAIT, null_mut())
        };
        // Treat an error as an empty batch. An error occurs, for example, if another loop has
        // received the datagram first.
        let count = result.max(0) as usize;

        let mut received = std::mem::take(&mut self.spare_list);
        let (buffers, _) = self.receive_buffer.as_chunks::<DATAGRAM_BYTES_MAX>();
        for (batch_index, buf) in buffers.iter().take(count).enumerate() {
            if let Some((endpoints, len)) = batch.received(batch_index) {
                received.push(endpoints, |out| out.extend_from_slice(&buf[..len]));
            }
        }
        received
    }

    /// Takes back the result of `receive`, to reuse its memory.
    pub fn recycle(&mut self, mut list: Datagrams) {
        list.clear();
        self.spare_list = list;
    }

    /// Sends the datagrams, and drops any that the kernel cannot buffer or route. Returns the
    /// socket's index if this call had to create the socket.
    pub fn send(&mut self, listener: Listener, datagrams: &Datagrams) -> io::Result<Option<usize>> {
        let Some((first_endpoints, _)) = datagrams.iter().next() else { return Ok(None) };

        let existing_index = self.sockets.iter().position(|(id, _)| *id == listener);
        let index = match existing_index {
            Some(index) => index,
            None => {
                self.sockets.push((listener, bind_udp_for(first_endpoints.remote)?));
                self.sockets.len() - 1
            }
        };

        self.send_on(index, datagrams);
        Ok(existing_index.is_none().then_some(index))
    }

    fn send_on(&self, index: usize, datagrams: &Datagrams) {
        let mut unsent_datagrams = datagrams.iter().peekable();
        while unsent_datagrams.peek().is_some() {
            let mut batch = MessageBatch::new();
            for (Endpoints { remote, local }, bytes) in unsent_datagrams.by_ref().take(BATCH_MAX) {
                let local = local.map_or(LocalAddr::ANY, LocalAddr::new);
                batch.add(RawAddr::new(remote), local, bytes.as_ptr().cast_mut(), bytes.len());
            }

            let mut unsent_headers = batch.headers();
            while !unsent_headers.is_empty() {
                let headers = unsent_headers.as_mut_ptr();
                let length = unsent_headers.len() as u32;
                let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
                // SAFETY: each header points to an address and to bytes that outlive the call,
                // which only reads them.
                let sent_count = unsafe { libc::sendmmsg(self.fd(index), headers, length, flags) };

                // On an error, skip the datagram that failed.
                unsent_headers = &mut unsent_headers[sent_count.max(1) as usize..];
            }
        }
    }
}

/// The arguments of one `recvmmsg` or `sendmmsg` call.
struct MessageBatch {
    remote: [RawAddr; BATCH_MAX],
    local: [LocalAddr; BATCH_MAX],
    iovecs: [libc::iovec; BATCH_MAX],
    headers: [libc::mmsghdr; BATCH_MAX],
    count: usize,
}

impl MessageBatch {
    fn new() -> MessageBatch {
        let remote = [const { RawAddr::EMPTY }; BATCH_MAX];
        let local = [LocalAddr::ANY; BATCH_MAX];
        // SAFETY: an `iovec` consists of an integer and a raw pointer, for which zero is valid.
        let iovecs = unsafe { zeroed() };
        // SAFETY: an `mmsghdr` consists of integers and raw pointers, for which zero is valid.
        let headers = unsafe { zeroed() };
        MessageBatch { remote, local, iovecs, headers, count: 0 }
    }

    fn add(&mut self, remote: RawAddr, local: LocalAddr, data: *mut u8, length: usize) {
        self.remote[self.count] = remote;
        self.local[self.count] = local;
        self.iovecs[self.count] = libc::iovec { iov_base: data.cast(), iov_len: length };
        self.count += 1;
    }

    /// Returns the message headers. They point into the batch, which must not move while they are
    /// in use.
    fn headers(&mut self) -> &mut [libc::mmsghdr] {
        for batch_index in 0..self.count {
            let header = &mut self.headers[batch_index].msg_hdr;
            self.remote[batch_index].attach_to(header);
            self.local[batch_index].attach_to(header);
            header.msg_iov = &mut self.iovecs[batch_index];
            header.msg_iovlen = 1;
        }
        &mut self.headers[..self.count]
    }

    /// Returns the endpoints and the length of a received datagram, or `None` if it was truncated
    /// or has no IP address.
    fn received(&self, batch_index: usize) -> Option<(Endpoints, usize)> {
        let header = &self.headers[batch_index];
        if header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0 {
            return None;
        }

        let remote = self.remote[batch_index].to_socket_addr()?;
        let local = self.local[batch_index].ip(&header.msg_hdr);
        Some((Endpoints { remote, local }, header.msg_len as usize))
    }
}
