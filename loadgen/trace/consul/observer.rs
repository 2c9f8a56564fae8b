//! Follows an HTTP/1.1 connection to Consul.

use std::collections::VecDeque;

use quorate_codecs::DecodeError;
use quorate_codecs::http1::{EMPTY_HEADERS, ParseResult, RequestReader, accepts_gzip};

use super::replies::ReplyReader;
use super::{PARSED_BYTES_MAX, Request, wire};
use crate::client::Received;
use crate::record::{self, Class};
use crate::tap::{BUFFER_BYTES_MAX, Log, Observer};

const PIPELINE_MAX: usize = 1 << 16;

pub struct ConsulObserver {
    requests: RequestReader,
    replies: ReplyReader,
    /// The id of each request that waits for its response, and whether it is a long poll.
    pending: VecDeque<(u64, bool)>,
}

impl Default for ConsulObserver {
    fn default() -> ConsulObserver {
        let replies = ReplyReader::new(PARSED_BYTES_MAX);
        ConsulObserver { requests: RequestReader::default(), replies, pending: VecDeque::new() }
    }
}

impl Observer for ConsulObserver {
    fn on_requests(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError> {
        while !input.is_empty() {
            let mut headers = EMPTY_HEADERS;
            let request =
                match self.requests.take(input, &mut headers, BUFFER_BYTES_MAX, &mut Vec::new()) {
                    ParseResult::Incomplete(_) => break,
                    ParseResult::Complete(request) => request,
                    ParseResult::Invalid(_, reason) => return Err(DecodeError(reason.into())),
                };
            // The response to HEAD has a length but no body.
            if request.method == "HEAD" || self.pending.len() == PIPELINE_MAX {
                return Err(DecodeError("the responses cannot be matched".into()));
            }

            let accepts_gzip = accepts_gzip(request.headers);
            let request =
                match wire::parse(request.method, request.target, &request.body, log.masker()) {
                    Some(call) => record::Request::Consul(Request { call, accepts_gzip }),
                    None => record::Request::Other,
                };
            let is_poll = request.class() == Class::LongPoll;
            self.pending.push_back((log.request(request), is_poll));
        }
        Ok(())
    }

    fn on_replies(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError> {
        while let Some(reply) = self.replies.take(input)? {
            let Some((id, is_poll)) = self.pending.pop_front() else { continue };
            log.received(Received::Reply(id, reply));
            if is_poll {
                log.received(Received::Events(1));
            }
        }
        Ok(())
    }
}
