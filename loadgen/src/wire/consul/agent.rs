//! One connection to a Consul agent: requests go out one after the other, and are answered in that order.

use std::collections::VecDeque;
use std::io::Write;

use quorate_wire::response::{Response, take_response};

use crate::wire::Malformed;
use crate::wire::access::Access;

const BODY_MAX: usize = 16 << 20;

/// `T`: what the caller needs to know of a request when it is answered.
pub struct Agent<T> {
    /// Follows each request's method and target.
    head: Vec<u8>,
    asked: VecDeque<T>,
    /// The server has shown that it is a Consul agent.
    pub ready: bool,
}

pub fn token_header(access: &Access) -> String {
    access.token.as_ref().map(|token| format!("X-Consul-Token: {token}\r\n")).unwrap_or_default()
}

impl<T> Agent<T> {
    pub fn new(access: &Access) -> Agent<T> {
        let head = format!(" HTTP/1.1\r\nHost: loadgen\r\n{}", token_header(access)).into_bytes();
        Agent { head, asked: VecDeque::new(), ready: false }
    }

    /// HTTP has no handshake, so this sends a request that only a Consul agent answers.
    pub fn hello(&mut self, out: &mut Vec<u8>) {
        self.asked.clear();
        self.ready = false;
        out.extend_from_slice(b"GET /v1/status/leader");
        out.extend_from_slice(&self.head);
        out.extend_from_slice(b"\r\n");
    }

    /// Completes the head of a request, after its method and target. A body of `length` bytes follows.
    pub fn ask(&mut self, what: T, length: Option<usize>, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.head);
        if let Some(length) = length {
            let _ = write!(out, "Content-Length: {length}\r\n");
        }
        out.extend_from_slice(b"\r\n");
        self.asked.push_back(what);
    }

    /// The next answer, and what the caller has kept of its request.
    pub fn take<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<(T, Response<'a>)>, Malformed> {
        while let Some(response) = take_response(input, BODY_MAX)? {
            if self.ready {
                let stray = || Malformed("an unexpected response".into());
                return Ok(Some((self.asked.pop_front().ok_or_else(stray)?, response)));
            }
            if response.status != 200 {
                let status = response.status;
                return Err(Malformed(format!("status {status} to /v1/status/leader: no Consul agent")));
            }
            self.ready = true;
        }
        Ok(None)
    }
}
