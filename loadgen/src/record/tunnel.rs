//! A client's connection to the proxy, and the proxy's connection to a server.

use std::io;
use std::net::Shutdown;

use loadgen_trace::{Direction, Recording, Tap};

use crate::drivers::poll::{Interest, Poll};
use crate::drivers::socket::{BufferedSocket, FillResult};

pub const CLIENT: usize = 0;
pub const SERVER: usize = 1;
/// The direction of the bytes that come from each side.
const DIRECTIONS: [Direction; 2] = [Direction::ToServer, Direction::ToClient];

struct End {
    socket: BufferedSocket,
    interest: Interest,
    /// Whether the peer has sent all that it will.
    has_ended: bool,
    /// Whether the peer has been told that the other side has ended.
    is_shut_down: bool,
}

impl End {
    fn new(socket: BufferedSocket) -> End {
        End { socket, interest: Interest::default(), has_ended: false, is_shut_down: false }
    }

    /// Sends the output. Once that is done, `is_last` ends this direction.
    fn flush(&mut self, is_last: bool) -> io::Result<()> {
        if self.is_shut_down || !self.socket.flush()? || !is_last {
            return Ok(());
        }

        self.socket.end_tls();
        if self.socket.flush()? {
            self.socket.stream().shutdown(Shutdown::Write)?;
            self.is_shut_down = true;
        }
        Ok(())
    }
}

/// It passes on every byte unchanged, and only then shows it to the tap. It reads from one side only
/// while the other takes the bytes, so a slow peer cannot fill its memory.
pub struct Tunnel {
    /// The index of the server to use, and the number of servers that have failed.
    pub server: usize,
    pub failure_count: usize,
    client: End,
    /// `None` during the client's TLS handshake, which decides the protocol to offer.
    upstream: Option<End>,
    /// `None` until the server has accepted the connection.
    tap: Option<Tap>,
}

impl Tunnel {
    pub fn new(client: BufferedSocket, server: usize) -> Tunnel {
        Tunnel { server, failure_count: 0, client: End::new(client), upstream: None, tap: None }
    }

    pub fn needs_upstream(&self) -> bool {
        self.upstream.is_none() && !self.client.socket.tls().is_some_and(|tls| tls.is_handshaking())
    }

    /// The protocol that the client has chosen in its TLS handshake. The outer `None` means no TLS.
    pub fn alpn_protocol(&self) -> Option<Option<&[u8]>> {
        self.client.socket.tls().map(|tls| tls.alpn_protocol())
    }

    pub fn set_upstream(&mut self, socket: Option<BufferedSocket>) {
        self.upstream = socket.map(End::new);
    }

    /// The socket to the server, while it connects.
    pub fn connecting_socket(&self) -> Option<&BufferedSocket> {
        self.upstream.as_ref().filter(|_| self.tap.is_none()).map(|end| &end.socket)
    }

    pub fn is_established(&self) -> bool {
        self.tap.is_some()
    }

    pub fn on_connected(&mut self, tap: Tap) {
        self.tap = Some(tap);
    }

    pub fn read(&mut self, side: usize) -> io::Result<()> {
        let end = if side == CLIENT { Some(&mut self.client) } else { self.upstream.as_mut() };
        if let Some(end) = end.filter(|end| end.interest.read) {
            end.has_ended = end.socket.fill()? == FillResult::Closed;
        }
        Ok(())
    }

    /// Passes on what has been read. Returns false once both directions have ended.
    pub fn forward(&mut self, recording: &mut Recording) -> io::Result<bool> {
        let (Some(upstream), Some(tap)) = (&mut self.upstream, &mut self.tap) else {
            self.client.flush(false)?;
            return Ok(!self.client.has_ended);
        };

        for direction in DIRECTIONS {
            let (from, to) = match direction {
                Direction::ToServer => (&mut self.client, &mut *upstream),
                Direction::ToClient => (&mut *upstream, &mut self.client),
            };

            let bytes = from.socket.buffers().0;
            to.socket.out.extend_from_slice(bytes);
            let result = to.flush(from.has_ended);

            if let len @ 1.. = bytes.len() {
                tap.feed(direction, bytes, recording);
                from.socket.consume(len);
            }
            result?;
        }
        Ok(!(self.client.is_shut_down && upstream.is_shut_down))
    }

    /// Registers for the events that let the tunnel go on. The server's token follows the client's.
    pub fn register(&mut self, poll: &Poll, token: usize) -> io::Result<()> {
        let is_connecting = self.connecting_socket().is_some();
        let has_output = |end: &End| !end.is_shut_down && end.socket.has_output();
        let is_blocked = [
            has_output(&self.client),
            is_connecting || self.upstream.as_ref().is_some_and(has_output),
        ];

        let ends = std::iter::once(&mut self.client).chain(&mut self.upstream);
        for (side, end) in ends.enumerate() {
            let read = !end.has_ended && !is_blocked[1 - side] && !is_connecting;
            let interest = Interest { read, write: is_blocked[side] };
            poll.change(end.socket.stream(), token + side, end.interest, interest)?;
            end.interest = interest;
        }
        Ok(())
    }

    pub fn close(self, recording: &mut Recording) {
        if let Some(tap) = self.tap {
            tap.close(recording);
        }
    }
}
