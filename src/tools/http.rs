//! An HTTP client for the admin port.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::admin::token;
use quorate_tls::Socket;
use quorate_wire::response::{HEAD_MAX, HEADERS_MAX, take_head};
use serde_json::Value;

/// The address, host name and TLS configuration of a node's admin port.
#[derive(Clone)]
pub struct AdminEndpoint {
    pub address: SocketAddr,
    pub host: String,
    pub tls: Option<Arc<rustls::ClientConfig>>,
}

impl AdminEndpoint {
    pub fn plain(address: SocketAddr) -> AdminEndpoint {
        AdminEndpoint { address, host: address.ip().to_string(), tls: None }
    }
}

/// The maximum size of a response body, in bytes.
const BODY_MAX: u64 = 64 << 20;

/// Sends a request and returns the status code and the body.
pub fn request(endpoint: &AdminEndpoint, method: &str, target: &str, timeout: Duration) -> io::Result<(u16, String)> {
    let (code, _, body) = open(endpoint, method, target, timeout)?;
    let mut text = String::new();
    body.take(BODY_MAX).read_to_string(&mut text)?;
    Ok((code, text))
}

/// Sends a request, and returns the status code, the `Content-Length` if there is one, and a reader for the body. If the node
/// demands its admin token, repeats the request with a proof that this client knows the token.
pub fn open(
    endpoint: &AdminEndpoint,
    method: &str,
    target: &str,
    timeout: Duration,
) -> io::Result<(u16, Option<u64>, impl Read)> {
    let (mut code, mut length, mut stream) = send(endpoint, method, target, None, timeout)?;
    let mut error_body = Vec::new();
    if code == 403 {
        (&mut stream).take(length.unwrap_or(0).min(BODY_MAX)).read_to_end(&mut error_body)?;
        let challenge: Value = serde_json::from_slice(&error_body).unwrap_or_default();
        if let Some(file) = challenge["token_file"].as_str()
            && let Some(nonce) = challenge["nonce"].as_str().and_then(|nonce| nonce.parse().ok())
            && let Some(token) = token::read(file.as_ref(), endpoint.address).or_else(token::from_environment)
        {
            let proof = token::prove(&token, endpoint.address, nonce, &format!("{method} {target}"));
            (code, length, stream) = send(endpoint, method, target, Some(&proof), timeout)?;
            error_body.clear();
        }
    }
    Ok((code, length, io::Cursor::new(error_body).chain(stream)))
}

fn send(
    endpoint: &AdminEndpoint,
    method: &str,
    target: &str,
    token: Option<&str>,
    timeout: Duration,
) -> io::Result<(u16, Option<u64>, BufReader<Socket>)> {
    let address = endpoint.address;
    let token = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let mut stream = Socket::new(stream, &endpoint.host, endpoint.tls.as_ref())?;
    // Send the request in a single write. Otherwise the response could be lost if the server replies to the first bytes and
    // disconnects.
    let request = format!("{method} {target} HTTP/1.1\r\nHost: {address}\r\n{token}Connection: close\r\n\r\n");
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
    Ok((response.status, response.numeric_header("content-length"), stream))
}
