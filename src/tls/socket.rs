//! A blocking socket with or without TLS, for the client and the tools.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

/// Reads and writes like the socket below it, including its timeouts. After a timeout the next call continues where the last
/// one stopped.
pub enum Socket {
    Plain(TcpStream),
    Tls(Box<(ClientConnection, TcpStream)>),
}

impl Socket {
    /// With `tls`, the server's certificate must be valid for `host`.
    pub fn new(stream: TcpStream, host: &str, tls: Option<&Arc<ClientConfig>>) -> io::Result<Socket> {
        let Some(config) = tls else { return Ok(Socket::Plain(stream)) };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
        Ok(Socket::Tls(Box::new((session, stream))))
    }

    pub fn stream(&self) -> &TcpStream {
        match self {
            Socket::Plain(stream) => stream,
            Socket::Tls(both) => &both.1,
        }
    }

    /// Whether accepted bytes have not been sent yet.
    pub fn holds_back(&self) -> bool {
        matches!(self, Socket::Tls(both) if both.0.wants_write())
    }

    pub fn is_handshaking(&self) -> bool {
        matches!(self, Socket::Tls(both) if both.0.is_handshaking())
    }

    /// Sends the bytes that are held back.
    pub fn push(&mut self) -> io::Result<()> {
        let Socket::Tls(both) = self else { return Ok(()) };
        let (session, stream) = &mut **both;
        while session.wants_write() {
            if session.write_tls(stream)? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (session, stream) = match self {
            Socket::Plain(stream) => return stream.read(into),
            Socket::Tls(both) => &mut **both,
        };
        loop {
            match session.reader().read(into) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                // A server that dies sends no close_notify. Frames have a length, so a cut one is noticed anyway.
                Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                read => return read,
            }
            // Reading goes on even if the output cannot be sent now: the server may wait for this side to read.
            while session.wants_write() {
                match session.write_tls(stream) {
                    Ok(_) => {}
                    Err(e) if is_wait(&e) => break,
                    Err(e) => return Err(e),
                }
            }
            if session.read_tls(stream)? == 0 && session.is_handshaking() {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    "it closed the connection during the TLS handshake",
                ));
            }
            if let Err(why) = session.process_new_packets() {
                let _ = session.write_tls(stream); // Sends the alert.
                return Err(io::Error::new(ErrorKind::InvalidData, super::words(&why)));
            }
        }
    }
}

impl Write for Socket {
    /// Accepts nothing until all held bytes are sent.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push()?;
        let taken = match self {
            Socket::Plain(stream) => return stream.write(bytes),
            Socket::Tls(both) => both.0.writer().write(bytes)?,
        };
        match self.push() {
            Err(e) if !is_wait(&e) => Err(e),
            _ => Ok(taken),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.push()
    }
}

fn is_wait(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
