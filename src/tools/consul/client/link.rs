//! One HTTP connection to a server.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use quorate_tls::Socket;
use quorate_wire::chunks::{Chunk, take_chunk};
use quorate_wire::http1::{put_body, put_status};
use quorate_wire::response::{HEAD_MAX, HEADERS_MAX, take_head};
use rustix::net::RecvFlags;
use rustls::ClientConfig;

const DIAL_PATIENCE: Duration = Duration::from_secs(1);
/// The interval at which a wait for the server checks whether it should go on.
const SLICE: Duration = Duration::from_millis(250);
/// A chunked response is collected up to this size. The rest is passed on as it arrives.
const COLLECTED_MAX: usize = 4 << 20;
const PART_MAX: usize = 256 << 20;

/// Tells whether a wait should be given up.
pub type GivesUp<'a> = &'a dyn Fn() -> bool;

#[derive(Clone)]
pub struct Whole {
    pub status: u16,
    /// The header lines, except those that describe the connection or the body's length.
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
}

impl Whole {
    pub fn text(status: u16, text: &str) -> Whole {
        Whole { status, headers: b"Content-Type: text/plain; charset=utf-8\r\n".to_vec(), body: text.into() }
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        put_status(out, self.status);
        out.extend_from_slice(&self.headers);
        put_body(out, &self.body);
    }

    pub fn says(&self, text: &str) -> bool {
        self.status == 500 && self.body == text.as_bytes()
    }
}

/// Whether the other side has closed the connection. With `unasked`, also whether it has sent something.
pub fn is_over(stream: &TcpStream, unasked: bool) -> bool {
    match rustix::net::recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
        Ok((length, _)) => length == 0 || unasked,
        Err(why) => why != rustix::io::Errno::AGAIN,
    }
}

pub struct Link {
    socket: Socket,
    inbox: Vec<u8>,
}

impl Link {
    /// `tls` has the name that the server's certificate must show.
    pub fn dial(host: &str, port: u16, tls: Option<&(Arc<ClientConfig>, String)>) -> io::Result<Link> {
        let mut found = Err(io::Error::other("the name has no address"));
        for at in (host, port).to_socket_addrs()? {
            found = found.or_else(|_| TcpStream::connect_timeout(&at, DIAL_PATIENCE));
        }
        let stream = found?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(SLICE))?;
        stream.set_write_timeout(Some(8 * SLICE))?;
        let socket = Socket::new(stream, tls.map_or(host, |(_, name)| name), tls.map(|(config, _)| config))?;
        Ok(Link { socket, inbox: Vec::new() })
    }

    pub fn stream(&self) -> &TcpStream {
        self.socket.stream()
    }

    /// Returns the response, and whether its body has further chunks. Those of an `is_endless` response are never collected.
    pub fn exchange(
        &mut self,
        request: &[u8],
        is_endless: bool,
        gives_up: GivesUp<'_>,
    ) -> io::Result<(Whole, bool)> {
        // TLS buffers only a limited amount before its handshake is done.
        let mut rest = request;
        while !rest.is_empty() {
            match self.socket.write(rest)? {
                0 => self.fill(gives_up, true)?,
                taken => rest = &rest[taken..],
            }
        }
        self.socket.flush()?;
        let (mut whole, length) = loop {
            let mut rest = &self.inbox[..];
            if let Some(head) = take_head::<HEADERS_MAX>(&mut rest).map_err(io::Error::other)? {
                let mut whole = Whole { status: head.status, headers: Vec::new(), body: Vec::new() };
                head.headers().put_end_to_end(&mut whole.headers, &[]);
                let length =
                    (!head.is_chunked()).then(|| head.number("content-length").unwrap_or(0) as usize);
                self.inbox.drain(..self.inbox.len() - rest.len());
                break (whole, length);
            }
            if self.inbox.len() > HEAD_MAX {
                return Err(io::Error::other("the response's headers are too large"));
            }
            self.fill(gives_up, false)?;
        };
        if let Some(length) = length {
            while self.inbox.len() < length {
                self.fill(gives_up, false)?;
            }
            whole.body = std::mem::take(&mut self.inbox);
            return Ok((whole, false));
        }
        while !is_endless && whole.body.len() < COLLECTED_MAX {
            let Some(chunk) = self.chunk(gives_up)? else { return Ok((whole, false)) };
            whole.body.extend(chunk);
        }
        Ok((whole, true))
    }

    /// Returns the next chunk of the body, or `None` at its end.
    pub fn chunk(&mut self, gives_up: GivesUp<'_>) -> io::Result<Option<Vec<u8>>> {
        loop {
            let mut rest = &self.inbox[..];
            let chunk = match take_chunk(&mut rest, PART_MAX).map_err(io::Error::other)? {
                Chunk::Need(_) => {
                    self.fill(gives_up, false)?;
                    continue;
                }
                Chunk::Bytes(bytes) => Some(bytes.to_vec()),
                Chunk::Last => None,
            };
            self.inbox.drain(..self.inbox.len() - rest.len());
            return Ok(chunk);
        }
    }

    /// Waits for more bytes. With `once`, it also returns after one slice of time.
    fn fill(&mut self, gives_up: GivesUp<'_>, once: bool) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("the server closed the connection")),
                Ok(_) if self.inbox.len() > PART_MAX => {
                    return Err(io::Error::other("the response is too large"));
                }
                Ok(length) => return self.inbox.write_all(&buffer[..length]),
                Err(why) if !matches!(why.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(why);
                }
                Err(_) if gives_up() => {
                    return Err(io::Error::new(ErrorKind::TimedOut, "the server did not answer in time"));
                }
                Err(_) if once => return Ok(()),
                Err(_) => {}
            }
        }
    }
}
