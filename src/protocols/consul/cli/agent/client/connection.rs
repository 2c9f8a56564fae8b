//! One HTTP connection to a server.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use quorate_codecs::http1::{put_body, put_status};
use quorate_codecs::response::{HEAD_MAX, HEADERS_MAX, take_head};
use quorate_tls::Socket;
use rustix::net::RecvFlags;
use rustls::ClientConfig;

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a blocked read calls its `AbortCheck` to find out whether it should give up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A body is buffered up to this size, even if a `MemoryCheck` allows more.
const BODY_BYTES_MAX: usize = 256 << 20;

/// A callback that returns true if waiting for the server should be aborted.
pub type AbortCheck<'a> = &'a dyn Fn() -> bool;

/// A callback that returns true if a body may take this many bytes of memory.
pub type MemoryCheck<'a> = &'a dyn Fn(usize) -> bool;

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
    /// The bytes that remain of the current chunk, or of a body with a `Content-Length`.
    unread_bytes: usize,
    /// Whether the header of another chunk follows those bytes.
    has_more_chunks: bool,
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
        Ok(Connection { socket, input: Vec::new(), unread_bytes: 0, has_more_chunks: false })
    }

    pub fn stream(&self) -> &TcpStream {
        self.socket.stream()
    }

    /// Sends a request. Returns the response and whether `next_part` must read more of its body.
    /// If `is_streaming` is set, no chunks are buffered.
    pub fn exchange(
        &mut self,
        request: &[u8],
        is_streaming: bool,
        should_abort: AbortCheck<'_>,
        may_buffer: MemoryCheck<'_>,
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

        self.unread_bytes = length.unwrap_or(0);
        self.has_more_chunks = length.is_none();
        let bytes_max = if is_streaming && self.has_more_chunks { 0 } else { BODY_BYTES_MAX };

        while response.body.len() < bytes_max && may_buffer(response.body.len()) {
            let Some(part) = self.next_part(should_abort)? else { return Ok((response, false)) };
            response.body.extend(part);
        }
        Ok((response, true))
    }

    /// Returns the next few kilobytes of the body, or `None` at its end.
    pub fn next_part(&mut self, should_abort: AbortCheck<'_>) -> io::Result<Option<Vec<u8>>> {
        if self.unread_bytes == 0 && self.has_more_chunks {
            self.begin_chunk(should_abort)?;
        }
        if self.unread_bytes == 0 {
            return Ok(None);
        }
        if self.input.is_empty() {
            self.fill(should_abort, false)?;
        }

        let length = self.unread_bytes.min(self.input.len());
        self.unread_bytes -= length;
        Ok(Some(self.input.drain(..length).collect()))
    }

    /// Reads the header of a chunk. After the last chunk, it also skips the trailers.
    fn begin_chunk(&mut self, should_abort: AbortCheck<'_>) -> io::Result<()> {
        let mut line = self.read_line(should_abort)?;
        if line.is_empty() {
            // That was the line break after the previous chunk.
            line = self.read_line(should_abort)?;
        }

        let digits = line.split(';').next().unwrap_or_default();
        self.unread_bytes = usize::from_str_radix(digits, 16).map_err(io::Error::other)?;
        self.has_more_chunks = self.unread_bytes > 0;

        if !self.has_more_chunks {
            while !self.read_line(should_abort)?.is_empty() {}
        }
        Ok(())
    }

    /// Reads a line, and returns it without its line break.
    fn read_line(&mut self, should_abort: AbortCheck<'_>) -> io::Result<String> {
        loop {
            if let Some(end) = self.input.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.input.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned());
            }

            if self.input.len() > HEAD_MAX {
                return Err(io::Error::other("the header of a chunk is too large"));
            }
            self.fill(should_abort, false)?;
        }
    }

    /// Reads more bytes into `input`. If `poll_once` is set, returns after `POLL_INTERVAL` even if
    /// nothing has arrived.
    fn fill(&mut self, should_abort: AbortCheck<'_>, poll_once: bool) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("the server closed the connection")),
                Ok(_) if self.input.len() > BODY_BYTES_MAX => {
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

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use quorate_codecs::chunks::{LAST_CHUNK, put_chunk};

    use super::*;

    #[test]
    fn a_body_is_streamed_if_there_is_no_memory_for_it() {
        let body = vec![b'x'; 1 << 20];
        let mut sized = b"HTTP/1.1 200 OK\r\n".to_vec();
        put_body(&mut sized, &body);

        let mut chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
        body.chunks(400_000).for_each(|chunk| put_chunk(&mut chunked, chunk));
        chunked.extend_from_slice(LAST_CHUNK);

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut conn = Connection::dial("127.0.0.1", port, None).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        std::thread::spawn(move || server.write_all(&[chunked, sized].concat()));

        for _ in 0..2 {
            let (mut response, has_more) =
                conn.exchange(b"", false, &|| false, &|bytes| bytes < 1000).unwrap();
            assert!(has_more && response.body.len() < 64 << 10);

            while let Some(part) = conn.next_part(&|| false).unwrap() {
                response.body.extend(part);
            }
            assert!(response.body == body);
        }
    }
}
