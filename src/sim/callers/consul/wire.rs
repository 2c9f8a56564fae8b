//! HTTP/1.1 for the simulated Consul clients, without pipelining.

use httparse::Status;
use quorate_wire::chunks::{Chunk, take_chunk};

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
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut headers);
    let Status::Complete(length) = head.parse(input).map_err(|why| why.to_string())? else { return Ok(None) };
    let status = head.code.unwrap_or_default();
    let header = |name: &str| head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    let number = |name: &str| std::str::from_utf8(header(name)?.value).ok()?.parse::<u64>().ok();
    let index = number("X-Consul-Index").unwrap_or(0);
    let mut rest = &input[length..];
    let mut body = Vec::new();
    if header("Content-Length").is_some() {
        let length = number("Content-Length").ok_or("a length that is no number")?;
        let Some((whole, after)) = rest.split_at_checked(length as usize) else { return Ok(None) };
        body.extend_from_slice(whole);
        rest = after;
    } else {
        loop {
            match take_chunk(&mut rest, 1 << 20).map_err(|why| why.to_string())? {
                Chunk::Need(_) => return Ok(None),
                Chunk::Bytes(bytes) => body.extend_from_slice(bytes),
                Chunk::Last => break,
            }
        }
    }
    let rest = rest.to_vec();
    *input = rest;
    Ok(Some(Response { status, index, body }))
}
