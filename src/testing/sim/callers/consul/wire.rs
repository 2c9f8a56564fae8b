//! HTTP/1.1 for the simulated Consul clients, without pipelining.

use anyhow::{Result, anyhow};
use quorate_codecs::response::take_response;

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
    pub fn is_definite_failure(&self) -> bool {
        self.status >= 500 && self.body == b"No cluster leader"
    }
}

pub fn encode_request(method: &str, path: &str, body: &str) -> Vec<u8> {
    format!(
        "{method} /v1/{path} HTTP/1.1\r\nHost: consul\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

/// Removes the first response from `input` and returns it, or returns `None` if it is incomplete.
pub fn parse_response(input: &mut Vec<u8>) -> Result<Option<Response>> {
    let mut rest = &input[..];
    let Some(http_response) =
        take_response(&mut rest, BODY_MAX).map_err(|error| anyhow!(error.0))?
    else {
        return Ok(None);
    };
    let index = http_response.numeric_header("X-Consul-Index").unwrap_or(0);
    let response =
        Response { status: http_response.status, index, body: http_response.body.into_owned() };
    *input = rest.to_vec();
    Ok(Some(response))
}
