//! A non-blocking socket with input and output buffers. It does not allocate once the buffers have
//! grown to their working size.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustls::Connection;

use crate::drivers::dns::RESPONSE_BYTES_MAX;
use crate::drivers::poll::Poll;
use crate::drivers::security::TlsConfig;

pub const DEFAULT_BUFFER_BYTES: usize = 32 << 10;
const FREE_SPACE_MIN: usize = 1 << 10;
/// The size of the length prefix of a buffered datagram.
const PREFIX_LEN: usize = 2;

#[derive(Debug)]
pub struct BufferedSocket {
    /// If `is_datagram` is set, this `TcpStream` wraps a connected UDP socket, which supports the
    /// same read and write calls.
    stream: TcpStream,
    /// Whether each message is one datagram. In both buffers, each datagram is preceded by its
    /// length.
    is_datagram: bool,
    tls: Option<Box<Connection>>,
    input: Vec<u8>,
    read_pos: usize,
    write_pos: usize,
    /// The bytes to send. Drivers append their requests to this buffer.
    pub out: Vec<u8>,
    sent_bytes: usize,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub enum FillResult {
    Data,
    WouldBlock,
    Closed,
}

impl BufferedSocket {
    /// Wraps `stream`. Each buffer starts with a size of `capacity` bytes and grows on demand.
    pub fn new(stream: TcpStream, capacity: usize) -> io::Result<BufferedSocket> {
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        Ok(BufferedSocket::from_stream(stream, capacity))
    }

    fn from_stream(stream: TcpStream, capacity: usize) -> BufferedSocket {
        BufferedSocket {
            stream,
            is_datagram: false,
            tls: None,
            input: vec![0; capacity],
            read_pos: 0,
            write_pos: 0,
            out: Vec::with_capacity(capacity),
            sent_bytes: 0,
            bytes_in: 0,
            bytes_out: 0,
        }
    }

    pub fn connect_udp(address: SocketAddr) -> io::Result<BufferedSocket> {
        let fd = open_socket(address, SocketType::DGRAM)?;
        rustix::net::connect(&fd, &address)?;
        Ok(BufferedSocket {
            is_datagram: true,
            ..BufferedSocket::from_stream(fd.into(), DEFAULT_BUFFER_BYTES)
        })
    }

    /// Starts to connect and returns at once. When the socket is writable, `check_connected`
    /// returns the outcome.
    pub fn connect(
        address: SocketAddr,
        tls: Option<&TlsConfig>,
        capacity: usize,
    ) -> io::Result<BufferedSocket> {
        BufferedSocket::connect_from(None, address, tls, capacity)
    }

    /// Like `connect`, with this local address unless it is `None`.
    pub fn connect_from(
        source: Option<IpAddr>,
        address: SocketAddr,
        tls: Option<&TlsConfig>,
        capacity: usize,
    ) -> io::Result<BufferedSocket> {
        let fd = open_socket(address, SocketType::STREAM)?;
        if let Some(source) = source {
            rustix::net::bind(&fd, &SocketAddr::new(source, 0))?;
        }

        let mut socket = match rustix::net::connect(&fd, &address) {
            Ok(()) | Err(rustix::io::Errno::INPROGRESS) => {
                BufferedSocket::new(fd.into(), capacity)?
            }
            Err(other) => return Err(other.into()),
        };
        if let Some(tls) = tls {
            socket.start_tls(tls.new_session(address)?.into());
        }
        Ok(socket)
    }

    /// Call this before any bytes are sent or received.
    pub fn start_tls(&mut self, session: Connection) {
        self.tls = Some(Box::new(session));
    }

    pub fn tls(&self) -> Option<&Connection> {
        self.tls.as_deref()
    }

    /// Tells a TLS peer that nothing more will be sent. `flush` sends this notice.
    pub fn end_tls(&mut self) {
        self.tls.iter_mut().for_each(|tls| tls.send_close_notify());
    }

    /// Registers a connecting socket with `poll`, which reports it as writable once the connection
    /// attempt has succeeded or failed.
    pub fn register(self, poll: &Poll, token: usize) -> io::Result<BufferedSocket> {
        poll.add(&self.stream, token, true).map(|()| self)
    }

    pub fn check_connected(&self) -> io::Result<()> {
        sockopt::socket_error(&self.stream)?.map_err(io::Error::from)
    }

    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Reads from the socket once. If more input remains, level-triggered epoll reports the socket
    /// again.
    pub fn fill(&mut self) -> io::Result<FillResult> {
        self.make_room();
        if self.tls.is_some() {
            return self.fill_tls();
        }

        let prefix_len = if self.is_datagram { PREFIX_LEN } else { 0 };
        match self.stream.read(&mut self.input[self.write_pos + prefix_len..]) {
            Ok(0) if !self.is_datagram => Ok(FillResult::Closed),
            Ok(count) => {
                if self.is_datagram {
                    self.input[self.write_pos..][..PREFIX_LEN]
                        .copy_from_slice(&(count as u16).to_be_bytes());
                }
                self.write_pos += prefix_len + count;
                self.bytes_in += count as u64;
                Ok(FillResult::Data)
            }
            Err(error) if is_retryable(&error) => Ok(FillResult::WouldBlock),
            Err(error) => Err(error),
        }
    }

    /// Frees enough of the input buffer for a datagram, or for a read of a useful size.
    fn make_room(&mut self) {
        let min_space = if self.is_datagram {
            PREFIX_LEN + usize::from(RESPONSE_BYTES_MAX)
        } else {
            FREE_SPACE_MIN
        };

        if self.read_pos == self.write_pos {
            self.read_pos = 0;
            self.write_pos = 0;
        } else if self.input.len() - self.write_pos < min_space {
            self.input.copy_within(self.read_pos..self.write_pos, 0);
            self.write_pos -= self.read_pos;
            self.read_pos = 0;
            if self.input.len() - self.write_pos < min_space {
                self.input.resize(self.input.len() * 2, 0);
            }
        }
    }

    /// Reads from the socket and drains all decrypted data, because epoll cannot report data that
    /// the TLS session has buffered.
    fn fill_tls(&mut self) -> io::Result<FillResult> {
        let tls = self.tls.as_mut().expect("checked by the caller");
        let mut is_closed = false;
        match tls.read_tls(&mut self.stream) {
            Ok(0) => is_closed = true,
            Ok(count) => self.bytes_in += count as u64,
            Err(error) if is_retryable(&error) => return Ok(FillResult::WouldBlock),
            Err(error) => return Err(error),
        }

        let tls_result = tls.process_new_packets();
        // Send any pending messages of the TLS handshake. Bytes that the socket does not accept now
        // go out with the next request.
        while tls.wants_write() {
            match tls.write_tls(&mut self.stream) {
                Ok(count) => self.bytes_out += count as u64,
                Err(error) if is_retryable(&error) => break,
                Err(_) if tls_result.is_err() => break,
                Err(error) => return Err(error),
            }
        }
        tls_result.map_err(|error| {
            io::Error::other(format!("TLS: {}", quorate_tls::describe_error(&error)))
        })?;

        let was_cut_in_handshake = is_closed && tls.is_handshaking();
        let plaintext_len = self.take_plaintext()?;
        if was_cut_in_handshake {
            return Err(io::Error::other(
                "the server closed the connection during the TLS handshake",
            ));
        }

        match plaintext_len {
            1.. => Ok(FillResult::Data),
            0 if is_closed => Ok(FillResult::Closed),
            0 => Ok(FillResult::WouldBlock),
        }
    }

    /// Moves all decrypted data into the input buffer, and returns its length.
    fn take_plaintext(&mut self) -> io::Result<usize> {
        let tls = self.tls.as_mut().expect("checked by the caller");
        let start = self.write_pos;
        loop {
            if self.input.len() - self.write_pos < FREE_SPACE_MIN {
                self.input.resize(self.input.len() * 2, 0);
            }

            match tls.reader().read(&mut self.input[self.write_pos..]) {
                Ok(0) => break,
                Ok(count) => self.write_pos += count,
                Err(error) if is_retryable(&error) => break,
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
        }
        Ok(self.write_pos - start)
    }

    /// Returns the unconsumed input and the output buffer.
    pub fn buffers(&mut self) -> (&[u8], &mut Vec<u8>) {
        (&self.input[self.read_pos..self.write_pos], &mut self.out)
    }

    pub fn consume(&mut self, count: usize) {
        self.read_pos += count;
        assert!(self.read_pos <= self.write_pos, "a decoder consumed bytes that had not arrived");
    }

    /// Lets `take` remove bytes from the front of the input, and append to the output.
    pub fn decode<T>(&mut self, take: impl FnOnce(&mut &[u8], &mut Vec<u8>) -> T) -> T {
        let mut input = &self.input[self.read_pos..self.write_pos];
        let result = take(&mut input, &mut self.out);
        self.read_pos = self.write_pos - input.len();
        result
    }

    pub fn has_output(&self) -> bool {
        self.sent_bytes < self.out.len() || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Sends as much output as possible. Returns false if the socket is full, so that the caller
    /// must wait until it is writable.
    pub fn flush(&mut self) -> io::Result<bool> {
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&self.out)?;
            self.out.clear();
            while tls.wants_write() {
                match tls.write_tls(&mut self.stream) {
                    Ok(count) => self.bytes_out += count as u64,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            return Ok(true);
        }

        while self.sent_bytes < self.out.len() {
            let (prefix_len, rest) = match &self.out[self.sent_bytes..] {
                [high, low, rest @ ..] if self.is_datagram => {
                    (PREFIX_LEN, &rest[..u16::from_be_bytes([*high, *low]).into()])
                }
                rest => (0, rest),
            };
            match self.stream.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => {
                    self.sent_bytes += prefix_len + count;
                    self.bytes_out += count as u64;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        self.out.clear();
        self.sent_bytes = 0;
        Ok(true)
    }
}

fn open_socket(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    Ok(rustix::net::socket_with(family, kind, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?)
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
