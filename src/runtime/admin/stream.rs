//! A connection to the admin port, with or without TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;

use quorate_base::Identity;
use quorate_tls as tls;
use rustls::{ServerConfig, ServerConnection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub enum Stream {
    Plain(TcpStream),
    Tls(Box<(ServerConnection, TcpStream)>),
}

impl Stream {
    /// Performs the TLS handshake if `config` is given.
    pub async fn accept(stream: TcpStream, config: Option<&Arc<ServerConfig>>) -> io::Result<Stream> {
        let Some(config) = config else { return Ok(Stream::Plain(stream)) };
        let session = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
        let mut conn = Box::new((session, stream));
        while conn.0.is_handshaking() {
            if !read_tls(&mut conn).await? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Stream::Tls(conn))
    }

    /// The identity in the client's certificate, if the client presented one.
    pub fn peer_identity(&self) -> Option<Arc<Identity>> {
        match self {
            Stream::Plain(_) => None,
            Stream::Tls(conn) => tls::identity(conn.0.peer_certificates()),
        }
    }

    /// Returns 0 when the client has ended the connection.
    pub async fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let conn = match self {
            Stream::Plain(stream) => return stream.read(buf).await,
            Stream::Tls(conn) => conn,
        };
        loop {
            match conn.0.reader().read(buf) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if !read_tls(conn).await? {
                return Ok(0);
            }
        }
    }

    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let conn = match self {
            Stream::Plain(stream) => return stream.write_all(bytes).await,
            Stream::Tls(conn) => conn,
        };
        let mut rest = bytes;
        while !rest.is_empty() {
            let written = conn.0.writer().write(rest)?;
            rest = &rest[written..];
            flush_tls(conn).await?;
        }
        Ok(())
    }

    /// Sends close_notify, so that the client can distinguish a clean shutdown from a truncated stream.
    pub async fn finish(&mut self) -> io::Result<()> {
        let Stream::Tls(conn) = self else { return Ok(()) };
        conn.0.send_close_notify();
        flush_tls(conn).await
    }
}

/// Passes the next bytes from the socket to the session, and sends the session's output. Returns false at the end of the stream.
async fn read_tls(conn: &mut (ServerConnection, TcpStream)) -> io::Result<bool> {
    let mut ciphertext = vec![0; 16 << 10];
    let count = conn.1.read(&mut ciphertext).await?;
    let mut rest = &ciphertext[..count];
    // Stop when `read_tls` returns 0. After close_notify the session consumes no input, so the loop would never end.
    while !rest.is_empty() && conn.0.read_tls(&mut rest)? > 0 {
        if let Err(error) = conn.0.process_new_packets() {
            flush_tls(conn).await?; // Sends the alert.
            return Err(io::Error::new(ErrorKind::InvalidData, tls::describe_error(&error)));
        }
    }
    flush_tls(conn).await?;
    Ok(count > 0)
}

async fn flush_tls(conn: &mut (ServerConnection, TcpStream)) -> io::Result<()> {
    let mut ciphertext = Vec::new();
    while conn.0.wants_write() {
        conn.0.write_tls(&mut ciphertext)?;
    }
    if ciphertext.is_empty() { Ok(()) } else { conn.1.write_all(&ciphertext).await }
}
