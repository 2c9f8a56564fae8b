//! Matches the messages of a connection's gRPC calls with the tags of their requests.

use std::collections::{BTreeMap, VecDeque};

use quorate_codecs::etcd::WatchResponse;
use quorate_codecs::protobuf::{number_in, repeated_field};

use super::Request;
use crate::client::{Received, Reply};

/// The code of a watch that the server has refused to create.
const FAILED_PRECONDITION: i32 = 9;

enum Call {
    /// The reply holds the last message so far.
    Unary(u64, Reply),
    Watches(VecDeque<u64>),
    KeepAlives(VecDeque<u64>),
}

/// The open calls by their stream ids.
#[derive(Default)]
pub struct Calls(BTreeMap<u32, Call>);

impl Calls {
    pub fn on_request(&mut self, stream: u32, tag: u64, request: &Request) {
        let call = self.0.entry(stream).or_insert_with(|| match request {
            Request::KeepAlive { .. } => Call::KeepAlives(VecDeque::new()),
            _ if request.stream().is_some() => Call::Watches(VecDeque::new()),
            _ => Call::Unary(tag, Reply::default()),
        });

        if let Call::Watches(tags) | Call::KeepAlives(tags) = call
            && matches!(request, Request::Watch { .. } | Request::KeepAlive { .. })
        {
            tags.push_back(tag);
        }
    }

    pub fn is_open(&self, stream: u32) -> bool {
        self.0.contains_key(&stream)
    }

    pub fn awaits_reply(&self, stream: u32) -> bool {
        match self.0.get(&stream) {
            Some(Call::Watches(tags) | Call::KeepAlives(tags)) => !tags.is_empty(),
            call => call.is_some(),
        }
    }

    /// `body` is empty if the message was too large to keep.
    pub fn on_message(
        &mut self,
        stream: u32,
        body: Vec<u8>,
        size_bytes: usize,
    ) -> Option<Received> {
        let mut code = 0;
        let tags = match self.0.get_mut(&stream)? {
            Call::Unary(_, reply) => {
                reply.body = body;
                reply.size_bytes += size_bytes;
                return None;
            }
            Call::KeepAlives(tags) => tags,
            Call::Watches(tags) if number_in(&body, WatchResponse::CREATED) != 0 => {
                if number_in(&body, WatchResponse::CANCELED) != 0 {
                    code = FAILED_PRECONDITION;
                }
                tags
            }
            Call::Watches(_) => {
                let count = repeated_field(&body, WatchResponse::EVENTS).count() as u32;
                return (count > 0).then_some(Received::Events(count));
            }
        };
        Some(Received::Reply(
            tags.pop_front()?,
            Reply { code, body, size_bytes, ..Reply::default() },
        ))
    }

    /// Returns the tags and replies of the requests that end with the call.
    pub fn on_end(&mut self, stream: u32, code: i32) -> Vec<(u64, Reply)> {
        match self.0.remove(&stream) {
            Some(Call::Unary(tag, reply)) => vec![(tag, Reply { code, ..reply })],
            Some(Call::Watches(tags) | Call::KeepAlives(tags)) => {
                tags.into_iter().map(|tag| (tag, Reply { code, ..Reply::default() })).collect()
            }
            None => Vec::new(),
        }
    }
}

impl Request {
    /// The recorded stream, if the request shares one with others.
    pub(super) fn stream(&self) -> Option<u32> {
        match *self {
            Request::KeepAlive { stream, .. }
            | Request::Watch { stream, .. }
            | Request::CancelWatch { stream, .. }
            | Request::Progress { stream }
            | Request::EndStream { stream } => Some(stream),
            _ => None,
        }
    }
}
