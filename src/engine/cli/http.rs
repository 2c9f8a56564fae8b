//! An HTTP client for the admin port.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_server::admin::token;
use quorate_tls::Socket;
use serde_json::Value;

use crate::http_client::{self, HttpRequest, Limits, Response};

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
const BODY_BYTES_MAX: u64 = 64 << 20;

/// Sends a request and returns the status code and the body.
pub fn request(
    endpoint: &AdminEndpoint,
    method: &str,
    target: &str,
    timeout: Duration,
) -> io::Result<(u16, String)> {
    let (code, body) = open(endpoint, method, target, timeout)?;
    Ok((code, io::read_to_string(body.take(BODY_BYTES_MAX))?))
}

/// Sends a request, and returns the status code and a reader for the body. If the node demands its
/// admin token, repeats the request with a proof that this client knows the token. `timeout`
/// applies to each read and write.
pub fn open(
    endpoint: &AdminEndpoint,
    method: &str,
    target: &str,
    timeout: Duration,
) -> io::Result<(u16, Box<dyn Read>)> {
    let mut request = HttpRequest::new(method, &endpoint.address.to_string(), target);
    let mut response = send(endpoint, &request, timeout)?;

    if response.status() == 403 {
        let text = io::read_to_string(response.body_mut().as_reader().take(BODY_BYTES_MAX))?;
        let challenge: Value = serde_json::from_str(&text).unwrap_or_default();
        let Some(proof) = prove_token(endpoint, &challenge, &format!("{method} {target}")) else {
            return Ok((403, Box::new(io::Cursor::new(text))));
        };

        request.headers.push(("Authorization".into(), format!("Bearer {proof}")));
        response = send(endpoint, &request, timeout)?;
    }

    Ok((response.status().as_u16(), Box::new(response.into_body().into_reader())))
}

/// Returns the proof that answers a node's challenge for its admin token. Returns `None` if
/// `challenge` is not such a challenge, or if this client does not know the token.
fn prove_token(endpoint: &AdminEndpoint, challenge: &Value, request_line: &str) -> Option<String> {
    let file = challenge["token_file"].as_str()?;
    let nonce = challenge["nonce"].as_str()?.parse().ok()?;
    let token = token::read(file.as_ref(), endpoint.address).or_else(token::from_environment)?;
    Some(token::prove(&token, endpoint.address, nonce, request_line))
}

fn send(
    endpoint: &AdminEndpoint,
    request: &HttpRequest,
    timeout: Duration,
) -> io::Result<Response> {
    let stream = TcpStream::connect_timeout(&endpoint.address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;

    http_client::send(
        Socket::new(stream, &endpoint.host, endpoint.tls.as_ref())?,
        request,
        Limits::default(),
    )
}
