//! One HTTP connection to a server.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use quorate_codecs::chunks::{Chunk, take_chunk};
use quorate_codecs::http1::{put_body, put_status};
use quorate_codecs::response::{HEAD_MAX, HEADERS_MAX, take_head};
use quorate_tls::Socket;
use rustix::net::RecvFlags;
use rustls::ClientConfig;

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a blocked read calls its `AbortCheck` to find out whether it should give up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The body of a chunked response is buffered up to this size. The rest is streamed to the client.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
const CHUNK_BYTES_MAX: usize = 256 << 20;

/// A callback that returns true if waiting for the server should be aborted.
pub type AbortCheck<'a> = &'a dyn Fn() -> bool;

#[derive(Clone)]
pub struct BufferedResponse {
    pub status: u16,
    /// The header lines, except those that describe the connection or the body's length.
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
}

impl BufferedResponse {
    pub fn text(status: u16, text: &str) -> BufferedResponse {
        BufferedResponse {
            status,
            headers: b"Content-Type: text/plain; charset=utf-8\r\n".to_vec(),
            body: text.into(),
        }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_status(out, self.status);
        out.extend_from_slice(&self.headers);
        put_body(out, &self.body);
    }

    pub fn is_error(&self, text: &str) -> bool {
        self.status == 500 && self.body == text.as_bytes()
    }
}

/// Whether the remote end has closed the connection. If `expect_idle` is set, a connection with
/// unread data counts as closed too.
pub fn is_closed(stream: &TcpStream, expect_idle: bool) -> bool {
    match rustix::net::recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
        Ok((length, _)) => length == 0 || expect_idle,
        Err(error) => error != rustix::io::Errno::AGAIN,
    }
}

pub struct Connection {
    socket: Socket,
    input: Vec<u8>,
}

impl Connection {
    /// Connects to a server. `tls` holds the client configuration and the name that the server's
    /// certificate must contain.
    pub fn dial(
        host: &str,
        port: u16,
        tls: Option<&(Arc<ClientConfig>, String)>,
    ) -> io::Result<Connection> {
        let stream = quorate_runtime::connect_any((host, port), DIAL_TIMEOUT)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        stream.set_write_timeout(Some(8 * POLL_INTERVAL))?;
        let socket =
            Socket::new(stream, tls.map_or(host, |(_, name)| name), tls.map(|(config, _)| config))?;
        Ok(Connection { socket, input: Vec::new() })
    }

    pub fn stream(&self) -> &TcpStream {
        self.socket.stream()
    }

    /// Sends a request. Returns the response and whether its body has more chunks. If
    /// `is_streaming` is set, no chunks are buffered.
    pub fn exchange(
        &mut self,
        request: &[u8],
        is_streaming: bool,
        should_abort: AbortCheck<'_>,
    ) -> io::Result<(BufferedResponse, bool)> {
        // A TLS session buffers only a limited amount of data before its handshake is done. If the
        // session accepts no bytes, read from the socket to advance the handshake.
        let mut rest = request;
        while !rest.is_empty() {
            match self.socket.write(rest)? {
                0 => self.fill(should_abort, true)?,
                written_bytes => rest = &rest[written_bytes..],
            }
        }
        self.socket.flush()?;

        let (mut response, length) = loop {
            let mut rest = &self.input[..];
            if let Some(head) = take_head::<HEADERS_MAX>(&mut rest).map_err(io::Error::other)? {
                let mut response =
                    BufferedResponse { status: head.status, headers: Vec::new(), body: Vec::new() };
                head.headers().put_end_to_end(&mut response.headers, &[]);
                let length = (!head.is_chunked())
                    .then(|| head.numeric_header("content-length").unwrap_or(0) as usize);
                self.input.drain(..self.input.len() - rest.len());
                break (response, length);
            }

            if self.input.len() > HEAD_MAX {
                return Err(io::Error::other("the response's headers are too large"));
            }
            self.fill(should_abort, false)?;
        };

        if let Some(length) = length {
            while self.input.len() < length {
                self.fill(should_abort, false)?;
            }
            response.body = std::mem::take(&mut self.input);
            return Ok((response, false));
        }

        while !is_streaming && response.body.len() < BUFFERED_BYTES_MAX {
            let Some(chunk) = self.next_chunk(should_abort)? else { return Ok((response, false)) };
            response.body.extend(chunk);
        }
        Ok((response, true))
    }

    /// Returns the next chunk of the body, or `None` at its end.
    pub fn next_chunk(&mut self, should_abort: AbortCheck<'_>) -> io::Result<Option<Vec<u8>>> {
        loop {
            let mut rest = &self.input[..];
            let chunk = match take_chunk(&mut rest, CHUNK_BYTES_MAX).map_err(io::Error::other)? {
                Chunk::Incomplete(_) => {
                    self.fill(should_abort, false)?;
                    continue;
                }
                Chunk::Bytes(bytes) => Some(bytes.to_vec()),
                Chunk::Last => None,
            };
            self.input.drain(..self.input.len() - rest.len());
            return Ok(chunk);
        }
    }

    /// Reads more bytes into `input`. If `poll_once` is set, returns after `POLL_INTERVAL` even if
    /// nothing has arrived.
    fn fill(&mut self, should_abort: AbortCheck<'_>, poll_once: bool) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("the server closed the connection")),
                Ok(_) if self.input.len() > CHUNK_BYTES_MAX => {
                    return Err(io::Error::other("the response is too large"));
                }
                Ok(length) => return self.input.write_all(&buffer[..length]),
                Err(error)
                    if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
                {
                    return Err(error);
                }
                Err(_) if should_abort() => {
                    return Err(io::Error::new(
                        ErrorKind::TimedOut,
                        "the server did not respond in time",
                    ));
                }
                Err(_) if poll_once => return Ok(()),
                Err(_) => {}
            }
        }
    }
}
