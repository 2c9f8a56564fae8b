//! A connection to one server: sends bytes and receives frames, with deadlines.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::wire::{self, Ask, Fault, Front, Head, Hello, Say, Welcome};
use quorate_tls::Socket;
use rustls::ClientConfig;

pub(super) struct Link {
    socket: Socket,
    out: Vec<u8>,
    inbox: Vec<u8>,
    /// The number of bytes in `inbox` that have been taken.
    taken: usize,
    /// When the server last sent anything.
    pub(super) heard: Instant,
    /// The longest request body that the server takes.
    pub(super) body_max: usize,
}

/// Buffered output of this size is sent without a `flush`.
const FLUSH: usize = 64 << 10;

/// How long an attempt to write may block before input is read. A server whose replies are not read stops reading, and both sides
/// would wait for ever.
const WRITE_SLICE: Duration = Duration::from_millis(1);

impl Link {
    /// `hello` names the exactly-once session to continue, if any, and the newest revision that the client has seen.
    pub(super) fn connect(
        server: &str,
        tls: Option<&Arc<ClientConfig>>,
        hello: Hello,
        timeout: Duration,
    ) -> io::Result<Link> {
        let deadline = Instant::now() + timeout;
        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let mut last = io::Error::new(ErrorKind::NotFound, format!("{server} names no address"));
        for address in server.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, timeout) {
                Ok(stream) => {
                    return Link::greet(Socket::new(stream, host, tls)?, hello, deadline);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn greet(socket: Socket, hello: Hello, deadline: Instant) -> io::Result<Link> {
        socket.stream().set_nodelay(true)?;
        socket.stream().set_write_timeout(Some(WRITE_SLICE))?;
        let heard = Instant::now();
        let mut link = Link { socket, out: Vec::new(), inbox: Vec::new(), taken: 0, heard, body_max: 0 };
        wire::put_frame(&mut link.out, Ask::Hello as u8, 0, &hello.encode());
        link.flush()?;
        loop {
            let mut welcome = None;
            if let Some((head, body)) = link.next_frame()? {
                if head.kind == Say::Welcome as u8 {
                    welcome = Welcome::decode(body);
                }
                if head.kind == Say::Error as u8
                    && let Some(fault) =
                        body.first_chunk().and_then(|code| Fault::from_code(u16::from_le_bytes(*code)))
                {
                    return Err(io::Error::new(ErrorKind::ConnectionRefused, fault));
                }
                let welcome = welcome.ok_or_else(|| strange("no welcome: is this a native door?"))?;
                link.body_max = welcome.body_max as usize;
                return Ok(link);
            }
            if !link.receive(deadline)? {
                return Err(io::Error::new(ErrorKind::TimedOut, "no welcome in time"));
            }
        }
    }

    pub(super) fn stream(&self) -> &TcpStream {
        self.socket.stream()
    }

    pub(super) fn has_output(&self) -> bool {
        !self.out.is_empty()
    }

    /// Buffers a frame. The buffer is sent by `flush`, or when it is large.
    pub(super) fn put(&mut self, frame: &[u8]) -> io::Result<()> {
        self.out.extend_from_slice(frame);
        if self.out.len() >= FLUSH { self.flush() } else { Ok(()) }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        let mut sent = 0;
        let result = loop {
            if sent == self.out.len() && !self.socket.holds_back() {
                break Ok(());
            }
            let wrote = match sent == self.out.len() {
                true => self.socket.push().map(|()| 0),
                false => self.socket.write(&self.out[sent..]),
            };
            match wrote {
                Ok(0) if sent < self.out.len() => break Err(ErrorKind::WriteZero.into()),
                Ok(count) => sent += count,
                Err(error) if is_wait(&error) => {
                    if let Err(error) = self.receive(Instant::now() + WRITE_SLICE) {
                        break Err(error);
                    }
                }
                Err(error) => break Err(error),
            }
        };
        self.out.drain(..sent);
        result
    }

    /// Waits for input. Returns false if none came before the deadline.
    pub(super) fn receive(&mut self, deadline: Instant) -> io::Result<bool> {
        if self.taken > 0 {
            self.inbox.drain(..self.taken);
            self.taken = 0;
        }
        loop {
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(50));
            self.socket.stream().set_read_timeout(Some(left))?;
            let start = self.inbox.len();
            self.inbox.resize(start + FLUSH, 0);
            let result = self.socket.read(&mut self.inbox[start..]);
            self.inbox.truncate(start + *result.as_ref().unwrap_or(&0));
            match result {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => {
                    self.heard = Instant::now();
                    return Ok(true);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if is_wait(&error) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the next complete frame.
    pub(super) fn next_frame(&mut self) -> io::Result<Option<(Head, &[u8])>> {
        let all = self.inbox.len();
        let mut rest = &self.inbox[self.taken..];
        match wire::take_frame(&mut rest, u32::MAX) {
            Ok(Front::Need(_)) => Ok(None),
            Ok(Front::Frame(head, body)) => {
                self.taken = all - rest.len();
                Ok(Some((head, body)))
            }
            Err(_) => Err(strange("a frame of another version")),
        }
    }
}

fn is_wait(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

fn strange(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}
