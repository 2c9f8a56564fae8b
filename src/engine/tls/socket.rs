//! A blocking socket with or without TLS, for the client and the tools.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

/// A TCP stream with optional TLS. The stream's timeouts apply to reads and writes, and a call that
/// timed out can be retried without losing data.
pub enum Socket {
    Plain(TcpStream),
    Tls(Box<(ClientConnection, TcpStream)>),
}

impl Socket {
    /// Wraps a connected stream. With `tls`, the server's certificate must be valid for `host`.
    pub fn new(
        stream: TcpStream,
        host: &str,
        tls: Option<&Arc<ClientConfig>>,
    ) -> io::Result<Socket> {
        let Some(config) = tls else { return Ok(Socket::Plain(stream)) };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
        Ok(Socket::Tls(Box::new((session, stream))))
    }

    pub fn stream(&self) -> &TcpStream {
        match self {
            Socket::Plain(stream) => stream,
            Socket::Tls(tls) => {
                let (_, stream) = &**tls;
                stream
            }
        }
    }

    fn session(&self) -> Option<&ClientConnection> {
        let Socket::Tls(tls) = self else { return None };
        let (session, _) = &**tls;
        Some(session)
    }

    /// Whether the TLS session has buffered output.
    pub fn has_pending_output(&self) -> bool {
        self.session().is_some_and(|session| session.wants_write())
    }

    pub fn is_handshaking(&self) -> bool {
        self.session().is_some_and(|session| session.is_handshaking())
    }

    /// Sends the TLS session's buffered output.
    pub fn flush_tls(&mut self) -> io::Result<()> {
        let Socket::Tls(tls) = self else { return Ok(()) };
        let (session, stream) = &mut **tls;
        while session.wants_write() {
            if session.write_tls(stream)? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

impl Read for Socket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let (session, stream) = match self {
            Socket::Plain(stream) => return stream.read(buf),
            Socket::Tls(tls) => &mut **tls,
        };

        loop {
            match session.reader().read(buf) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                // Treat a missing `close_notify` alert as a normal end of the stream, because a
                // crashed server sends none. The protocols' messages carry their length, so the
                // caller still detects truncation.
                Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                result => return result,
            }

            // Keep reading even if the output is blocked, because the server may be waiting for
            // this side to read.
            while session.wants_write() {
                match session.write_tls(stream) {
                    Ok(_) => {}
                    Err(e) if is_retryable(&e) => break,
                    Err(e) => return Err(e),
                }
            }

            if session.read_tls(stream)? == 0 && session.is_handshaking() {
                let message = "it closed the connection during the TLS handshake";
                return Err(io::Error::new(ErrorKind::UnexpectedEof, message));
            }
            if let Err(error) = session.process_new_packets() {
                let _ = session.write_tls(stream); // Sends the alert.
                return Err(io::Error::new(ErrorKind::InvalidData, super::describe_error(&error)));
            }
        }
    }
}

impl Write for Socket {
    /// Sends all buffered TLS output first, and accepts new bytes only if that succeeds.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush_tls()?;
        let (session, _) = match self {
            Socket::Plain(stream) => return stream.write(bytes),
            Socket::Tls(tls) => &mut **tls,
        };

        let written_bytes = session.writer().write(bytes)?;
        match self.flush_tls() {
            Err(e) if !is_retryable(&e) => Err(e),
            _ => Ok(written_bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush_tls()
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
