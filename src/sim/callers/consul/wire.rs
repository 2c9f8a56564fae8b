//! HTTP/1.1 for the simulated Consul clients, without pipelining.

use quorate_wire::response::take_response;

const BODY_MAX: usize = 64 << 20;

pub struct Response {
    pub status: u16,
    /// The `X-Consul-Index` header, or 0.
    pub index: u64,
    pub body: Vec<u8>,
}

impl Response {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Whether this error guarantees that the request had no effect.
    pub fn is_undone(&self) -> bool {
        self.status >= 500 && self.body == b"No cluster leader"
    }
}

pub fn request(method: &str, path: &str, body: &str) -> Vec<u8> {
    format!("{method} /v1/{path} HTTP/1.1\r\nHost: consul\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .into_bytes()
}

/// Takes a whole response off the front.
pub fn take(input: &mut Vec<u8>) -> Result<Option<Response>, String> {
    let mut rest = &input[..];
    let Some(found) = take_response(&mut rest, BODY_MAX).map_err(|why| why.0)? else { return Ok(None) };
    let index = found.number("X-Consul-Index").unwrap_or(0);
    let response = Response { status: found.status, index, body: found.body.into_owned() };
    *input = rest.to_vec();
    Ok(Some(response))
}
