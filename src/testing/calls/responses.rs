//! HTTP/1.1 helpers for the clients of Consul, the etcd gateway and the admin port.

use quorate_codecs::response::take_response;

use crate::{ReceiveError, ResponseCounts};

const BODY_MAX: usize = 256 << 20;

/// Formats an HTTP/1.1 request. Each line of `headers` must end with CR LF.
pub fn format_request(method: &str, target: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{method} {target} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n\
         {body}"
    )
}

/// Percent-encodes a part of a URL.
pub fn percent_encode(text: &[u8]) -> String {
    percent_encode_except(text, b"/-_.")
}

/// Percent-encodes all bytes except letters, digits and those in `unreserved`.
pub(crate) fn percent_encode_except(text: &[u8], unreserved: &[u8]) -> String {
    let hex_digit = |value: u8| char::from(b"0123456789ABCDEF"[usize::from(value)]);
    let mut out = String::with_capacity(text.len());
    for &byte in text {
        match byte.is_ascii_alphanumeric() || unreserved.contains(&byte) {
            true => out.push(byte.into()),
            false => out.extend(['%', hex_digit(byte >> 4), hex_digit(byte & 15)]),
        }
    }
    out
}

/// Reads and counts the responses on one connection.
#[derive(Default)]
pub struct ResponseReader {
    input: Vec<u8>,
    pub counts: ResponseCounts,
}

impl ResponseReader {
    /// Consumes `bytes` from the server, and appends the bodies of all responses that are now
    /// complete to `bodies`.
    pub fn read(&mut self, bytes: &[u8], bodies: &mut Vec<u8>) -> Result<(), ReceiveError> {
        self.input.extend_from_slice(bytes);
        let mut rest = &self.input[..];
        while let Some(response) = take_response(&mut rest, BODY_MAX)? {
            self.counts.record(response.status < 400);
            bodies.extend_from_slice(&response.body);
        }
        self.input.drain(..self.input.len() - rest.len());
        Ok(())
    }
}
