//! A connection of the admin door, with or without TLS.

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
    /// Does the TLS handshake, if there is a `config`.
    pub async fn accept(stream: TcpStream, config: Option<&Arc<ServerConfig>>) -> io::Result<Stream> {
        let Some(config) = config else { return Ok(Stream::Plain(stream)) };
        let session = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
        let mut both = Box::new((session, stream));
        while both.0.is_handshaking() {
            if !take_in(&mut both).await? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Stream::Tls(both))
    }

    /// The identity in the client's certificate, if it has shown one.
    pub fn by(&self) -> Option<Arc<Identity>> {
        match self {
            Stream::Plain(_) => None,
            Stream::Tls(both) => tls::identity(both.0.peer_certificates()),
        }
    }

    /// Returns 0 when the client has ended the connection.
    pub async fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let both = match self {
            Stream::Plain(stream) => return stream.read(into).await,
            Stream::Tls(both) => both,
        };
        loop {
            match both.0.reader().read(into) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                read => return read,
            }
            if !take_in(both).await? {
                return Ok(0);
            }
        }
    }

    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let both = match self {
            Stream::Plain(stream) => return stream.write_all(bytes).await,
            Stream::Tls(both) => both,
        };
        let mut rest = bytes;
        while !rest.is_empty() {
            let taken = both.0.writer().write(rest)?;
            rest = &rest[taken..];
            hand_out(both).await?;
        }
        Ok(())
    }

    /// Sends close_notify, so that the client can tell this end from a cut connection.
    pub async fn finish(&mut self) -> io::Result<()> {
        let Stream::Tls(both) = self else { return Ok(()) };
        both.0.send_close_notify();
        hand_out(both).await
    }
}

/// Passes the next bytes from the socket to the session, and sends the session's output. Returns false at the end of the stream.
async fn take_in(both: &mut (ServerConnection, TcpStream)) -> io::Result<bool> {
    let mut cipher = vec![0; 16 << 10];
    let count = both.1.read(&mut cipher).await?;
    let mut rest = &cipher[..count];
    // The session takes nothing after close_notify.
    while !rest.is_empty() && both.0.read_tls(&mut rest)? > 0 {
        if let Err(why) = both.0.process_new_packets() {
            hand_out(both).await?; // Sends the alert.
            return Err(io::Error::new(ErrorKind::InvalidData, tls::words(&why)));
        }
    }
    hand_out(both).await?;
    Ok(count > 0)
}

async fn hand_out(both: &mut (ServerConnection, TcpStream)) -> io::Result<()> {
    let mut cipher = Vec::new();
    while both.0.wants_write() {
        both.0.write_tls(&mut cipher)?;
    }
    if cipher.is_empty() { Ok(()) } else { both.1.write_all(&cipher).await }
}
