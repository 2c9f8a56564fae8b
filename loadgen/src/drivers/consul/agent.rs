//! A pipelined HTTP/1.1 connection to a Consul agent. Responses arrive in request order.

use std::collections::VecDeque;
use std::io::Write;

use quorate_codecs::response::{Response, take_response};

use crate::drivers::DecodeError;
use crate::drivers::security::SecurityConfig;

const BODY_MAX: usize = 16 << 20;

/// A pipelined connection to a Consul agent. `T` is the caller's per-request context, which is
/// returned with the response.
pub struct AgentConnection<T> {
    /// The HTTP version and the headers that all requests share. They follow the request's method
    /// and path.
    common_headers: Vec<u8>,
    pending_requests: VecDeque<T>,
    /// Whether the handshake has confirmed that the server is a Consul agent.
    pub is_ready: bool,
}

pub fn token_header(security: &SecurityConfig) -> String {
    security.token.as_ref().map(|token| format!("X-Consul-Token: {token}\r\n")).unwrap_or_default()
}

impl<T> AgentConnection<T> {
    pub fn new(security: &SecurityConfig) -> AgentConnection<T> {
        let common_headers =
            format!(" HTTP/1.1\r\nHost: loadgen\r\n{}", token_header(security)).into_bytes();
        AgentConnection { common_headers, pending_requests: VecDeque::new(), is_ready: false }
    }

    /// Sends a Consul-specific request to identify the server, because HTTP has no handshake.
    pub fn handshake(&mut self, out: &mut Vec<u8>) {
        self.pending_requests.clear();
        self.is_ready = false;
        out.extend_from_slice(b"GET /v1/status/leader");
        out.extend_from_slice(&self.common_headers);
        out.extend_from_slice(b"\r\n");
    }

    /// Completes a request's head, whose method and path the caller has written. If `body_len` is
    /// given, the caller must then append a body of that many bytes.
    pub fn finish_request(&mut self, context: T, body_len: Option<usize>, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.common_headers);
        if let Some(body_len) = body_len {
            let _ = write!(out, "Content-Length: {body_len}\r\n");
        }
        out.extend_from_slice(b"\r\n");
        self.pending_requests.push_back(context);
    }

    /// Takes the next complete response from `input` and returns it with its request's context.
    pub fn next_response<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<(T, Response<'a>)>, DecodeError> {
        while let Some(response) = take_response(input, BODY_MAX)? {
            if self.is_ready {
                let context = self.pending_requests.pop_front();
                let context =
                    context.ok_or_else(|| DecodeError("an unexpected response".into()))?;
                return Ok(Some((context, response)));
            }

            if response.status != 200 {
                let status = response.status;
                return Err(DecodeError(format!(
                    "/v1/status/leader returned status {status}: this is not a Consul agent"
                )));
            }
            self.is_ready = true;
        }
        Ok(None)
    }
}
