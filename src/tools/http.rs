//! Requests to an admin door.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_drive::admin::token;
use quorate_tls::Socket;
use quorate_wire::response::{HEAD_MAX, HEADERS_MAX, take_head};
use serde_json::Value;

/// An admin door: its address and host name, and the configuration for TLS.
#[derive(Clone)]
pub struct Door {
    pub at: SocketAddr,
    pub host: String,
    pub tls: Option<Arc<rustls::ClientConfig>>,
}

impl Door {
    pub fn plain(at: SocketAddr) -> Door {
        Door { at, host: at.ip().to_string(), tls: None }
    }
}

/// The longest answer that is accepted.
const BODY_MAX: u64 = 64 << 20;

/// Returns status code and body.
pub fn ask(door: &Door, method: &str, target: &str, patience: Duration) -> io::Result<(u16, String)> {
    let (code, _, body) = open(door, method, target, patience)?;
    let mut text = String::new();
    body.take(BODY_MAX).read_to_string(&mut text)?;
    Ok((code, text))
}

/// Returns the status code, the announced length, and the body, which is still to be read. If the node asks for its
/// admin token, the request is repeated with a proof of it.
pub fn open(
    door: &Door,
    method: &str,
    target: &str,
    patience: Duration,
) -> io::Result<(u16, Option<u64>, impl Read)> {
    let (mut code, mut length, mut stream) = send(door, method, target, None, patience)?;
    let mut refusal = Vec::new();
    if code == 403 {
        (&mut stream).take(length.unwrap_or(0).min(BODY_MAX)).read_to_end(&mut refusal)?;
        let challenge: Value = serde_json::from_slice(&refusal).unwrap_or_default();
        if let Some(file) = challenge["token_file"].as_str()
            && let Some(nonce) = challenge["nonce"].as_str().and_then(|nonce| nonce.parse().ok())
            && let Some(token) = token::read(file.as_ref(), door.at).or_else(token::from_environment)
        {
            let proof = token::prove(&token, door.at, nonce, &format!("{method} {target}"));
            (code, length, stream) = send(door, method, target, Some(&proof), patience)?;
            refusal.clear();
        }
    }
    Ok((code, length, io::Cursor::new(refusal).chain(stream)))
}

fn send(
    door: &Door,
    method: &str,
    target: &str,
    token: Option<&str>,
    patience: Duration,
) -> io::Result<(u16, Option<u64>, BufReader<Socket>)> {
    let at = door.at;
    let token = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    let stream = TcpStream::connect_timeout(&at, patience)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(patience))?;
    let mut stream = Socket::new(stream, &door.host, door.tls.as_ref())?;
    // Sent in one piece: otherwise the answer of a server that responds to the first bytes and disconnects could be lost.
    let request = format!("{method} {target} HTTP/1.1\r\nHost: {at}\r\n{token}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut stream = BufReader::new(stream);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_MAX {
        if (&mut stream).take(8 << 10).read_until(b'\n', &mut head)? == 0 {
            break;
        }
    }
    let response = take_head::<HEADERS_MAX>(&mut &head[..]).ok().flatten();
    let response = response.ok_or_else(|| io::Error::other("the response is not HTTP"))?;
    Ok((response.status, response.number("content-length"), stream))
}
