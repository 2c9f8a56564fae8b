//! An HTTP/1.1 client that opens one connection for each request. The only headers that it adds are
//! `Connection` and `Content-Length`.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use quorate_codecs::response::read_to_close;
use serde_json::Value;

use crate::{TlsConfig, connect};

/// The timeout for each read.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for each read of a snapshot. A debug build on a busy machine is slow to prepare a
/// large one.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Response {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: Vec<u8>,
}

impl Response {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON, or null if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    pub fn ok(self) -> Option<Response> {
        (self.status == 200).then_some(self)
    }
}

/// Sends a request. `call` is the method and the path, such as `GET /status`. Each line of
/// `headers` must end with CRLF. Returns `None` if no response arrives.
pub fn request(
    address: SocketAddr,
    tls: Option<&TlsConfig>,
    call: &str,
    headers: &str,
    body: &[u8],
) -> Option<Response> {
    let timeout = if call == "GET /snapshot" { SNAPSHOT_TIMEOUT } else { TIMEOUT };
    request_on(connect(address, tls, timeout).ok()?, call, headers, body)
}

pub fn request_on(
    mut stream: impl Read + Write,
    call: &str,
    headers: &str,
    body: &[u8],
) -> Option<Response> {
    let head = format!(
        "{call} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat()).ok()?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).ok()?;
    let response = read_to_close(&bytes).ok()?;
    let head = &bytes[..bytes.windows(4).position(|part| part == b"\r\n\r\n")? + 2];
    Some(Response {
        status: response.status,
        head: String::from_utf8_lossy(head).into(),
        body: response.body.into(),
    })
}

/// Sends a request to an admin port without TLS, and repeats it with the admin token if the node
/// requires that.
pub fn admin(address: SocketAddr, call: &str) -> Option<Response> {
    let response = request(address, None, call, "", b"")?;
    let read_token = || std::fs::read_to_string(response.json()["token_file"].as_str()?).ok();
    match (response.status == 403).then(read_token).flatten() {
        Some(token) => {
            request(address, None, call, &format!("Authorization: Bearer {token}\r\n"), b"")
        }
        None => Some(response),
    }
}
