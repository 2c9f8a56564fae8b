//! Sends recorded requests to Consul, one at a time.

use quorate_codecs::DecodeError;
use quorate_codecs::http1::{put_body, put_header};

use super::replies::ReplyReader;
use super::wire::{self, HttpRequest};
use crate::bindings::Bindings;
use crate::client::{Client, Login, Received};
use crate::record::{Class, Request};

/// A scan reads all keys or nodes in one response.
const KEPT_BYTES_MAX: usize = 1 << 30;

pub struct ConsulClient {
    token: Option<String>,
    replies: ReplyReader,
    /// The tag of the request in flight, and whether it is a long poll.
    pending: Option<(u64, bool)>,
}

impl ConsulClient {
    pub fn new(login: &Login) -> ConsulClient {
        let replies = ReplyReader::new(KEPT_BYTES_MAX);
        ConsulClient { token: login.token.clone(), replies, pending: None }
    }
}

impl Client for ConsulClient {
    fn connect(&mut self, _out: &mut Vec<u8>) {
        self.replies = ReplyReader::new(KEPT_BYTES_MAX);
        self.pending = None;
    }

    fn prepare(&mut self, _request: &Request, _out: &mut Vec<u8>) -> bool {
        self.pending.is_none()
    }

    fn send(&mut self, tag: u64, request: &Request, bindings: &Bindings, out: &mut Vec<u8>) {
        self.pending = Some((tag, request.class() == Class::LongPoll));
        let Request::Consul(request) = request else { return };

        let HttpRequest { method, target, body } = wire::encode(&request.call, bindings);
        out.extend(format!("{method} /v1/{target} HTTP/1.1\r\nHost: loadgen\r\n").bytes());
        if let Some(token) = &self.token {
            put_header(out, "X-Consul-Token", token.as_bytes());
        }
        if request.accepts_gzip {
            put_header(out, "Accept-Encoding", b"gzip");
        }
        put_body(out, &body);
    }

    fn receive(
        &mut self,
        input: &mut &[u8],
        _out: &mut Vec<u8>,
        received: &mut Vec<Received>,
    ) -> Result<(), DecodeError> {
        while let Some(reply) = self.replies.take(input)? {
            let unexpected = || DecodeError("the server sent a response without a request".into());
            let (tag, is_poll) = self.pending.take().ok_or_else(unexpected)?;

            received.push(Received::Reply(tag, reply));
            if is_poll {
                received.push(Received::Events(1));
            }
        }
        Ok(())
    }
}
