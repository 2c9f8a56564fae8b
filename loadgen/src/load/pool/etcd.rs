//! The pool's etcd client. Each connection carries unary calls, one watch stream and one lease
//! keep-alive stream.

mod messages;

use std::collections::{HashMap, VecDeque};

use messages::WatchSummary;
use quorate_codecs::etcd::{
    LeaseGrantResponse, LeaseKeepAliveResponse, RangeResponse, RangeStreamResponse, WatchResponse,
    header_revision,
};

use super::protocol::{
    ClientProtocol, ClientSettings, EtcdRequest, Event, LOCK_HELD, NO_TAG, NOT_FOUND,
    REVISION_MISMATCH, Request, prefix_range,
};
use crate::drivers::etcd::connection::{GrpcConnection, StreamEvent};
use crate::drivers::etcd::txn::{self, ExpectedRevision};
use crate::drivers::headers::HeaderField;
use crate::drivers::protobuf::{bytes_field, number_in, repeated_field};
use crate::drivers::{DecodeError, DecodeResult};

/// Selects how the response to a call is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseKind {
    Plain,
    Grant,
    Lock,
    CompareAndSwap,
    /// The response to a lease grant. `Event::Done` reports the granted TTL as `value`.
    GrantedTtl,
    /// A range response, whose records are counted as they arrive.
    Records {
        is_streamed: bool,
    },
}

struct Call {
    tag: u32,
    kind: ResponseKind,
    /// The response bytes received so far. For `ResponseKind::Records`, complete messages are
    /// removed once they are counted.
    response: Vec<u8>,
    record_count: u64,
}

/// Determines which events of a watch are reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WatchMode {
    #[default]
    Continuous,
    /// The client reports the first event and then cancels the watch.
    Once,
    /// The client reports every event with its key and revision.
    Detailed,
}

impl WatchMode {
    fn of(request: Request<'_>) -> WatchMode {
        if request.is_one_shot_watch() { WatchMode::Once } else { WatchMode::Continuous }
    }
}

/// A long-lived bidirectional gRPC stream.
#[derive(Default)]
struct BidiStream {
    /// The HTTP/2 stream id, or 0 until the stream is opened.
    stream_id: u32,
    /// The received bytes of an incomplete message.
    partial_message: Vec<u8>,
    /// The tag and watch mode of each request that awaits a response, oldest first.
    pending_requests: VecDeque<(u32, WatchMode)>,
}

pub struct EtcdClient {
    settings: ClientSettings,
    connection: GrpcConnection,
    pending_calls: HashMap<u32, Call>,
    watch_stream: BidiStream,
    /// The active watches, by server-assigned watch id.
    watches: HashMap<u64, WatchMode>,
    keep_alive_stream: BidiStream,
    lease: u64,
    /// The revision that the previous page of a paginated listing reported. The next page is read
    /// at this revision.
    page_revision: u64,
}

impl ClientProtocol for EtcdClient {
    const HAS_ONE_SHOT_WATCHES: bool = false;
    const REPORTS_EVERY_CHANGE: bool = true;

    fn new(settings: &ClientSettings) -> EtcdClient {
        EtcdClient {
            settings: settings.clone(),
            connection: GrpcConnection::new(&settings.security, 0),
            pending_calls: HashMap::new(),
            watch_stream: BidiStream::default(),
            watches: HashMap::new(),
            keep_alive_stream: BidiStream::default(),
            lease: 0,
            page_revision: 0,
        }
    }

    fn value_mut(&mut self) -> &mut Vec<u8> {
        &mut self.settings.value
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        let lease = self.lease;
        *self = EtcdClient { lease, ..EtcdClient::new(&self.settings) };
        self.connection.handshake(out);
    }

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>) {
        let value = &self.settings.value;
        let (method, kind, message) = match request {
            Request::OpenSession => {
                let ttl_s = u64::from(self.settings.session_ms).div_ceil(1000);
                (HeaderField::Grant, ResponseKind::Grant, messages::grant(ttl_s, None))
            }
            Request::KeepAlive => return self.renew(self.lease, tag, out),
            Request::Create { key, is_ephemeral: true } => {
                (HeaderField::Put, ResponseKind::Plain, messages::put(key, value, self.lease))
            }
            Request::Create { key, is_ephemeral: false } | Request::Put(key) => {
                (HeaderField::Put, ResponseKind::Plain, messages::put(key, value, 0))
            }
            Request::Acquire(key) => {
                let message =
                    messages::put_if(key, value, self.lease, ExpectedRevision::Created(0));
                (HeaderField::Txn, ResponseKind::Lock, message)
            }
            Request::Delete(key) => {
                (HeaderField::Delete, ResponseKind::Plain, messages::delete(key))
            }
            Request::Watch(key) | Request::WatchOnce(key) => {
                return self.watch(tag, WatchMode::of(request), &messages::watch_key(key), out);
            }
            Request::WatchPrefix { key, .. } => {
                let message = messages::watch_prefix(key, None);
                return self.watch(tag, WatchMode::of(request), &message, out);
            }
            Request::Get { key, revision, is_stale } => {
                let message = messages::range(key.as_bytes(), &[], 0, revision, is_stale);
                (HeaderField::Range, ResponseKind::Plain, message)
            }
            Request::List { prefix, limit, is_stale } => {
                (HeaderField::Range, ResponseKind::Plain, messages::list(prefix, limit, is_stale))
            }
            Request::Multi(ops) => {
                (HeaderField::Txn, ResponseKind::Plain, messages::multi(ops, value))
            }
            Request::CompareAndSwap { key, revision, is_put } => {
                let message = messages::compare_and_swap(key, is_put.then_some(value), revision);
                (HeaderField::Txn, ResponseKind::CompareAndSwap, message)
            }
            Request::CheckAllAndPut { prefix, key } => (
                HeaderField::Txn,
                ResponseKind::Plain,
                messages::check_all_and_put(prefix, key, value),
            ),
            Request::Etcd(request) => return self.encode_etcd_request(request, tag, out),
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::Consul(_) | Request::Count(_) | Request::CloseSession => return,
        };
        self.call(method, kind, tag, &message, out);
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<usize, DecodeError> {
        let mut rest = input;
        let was_ready = self.connection.is_ready;
        while let Some(event) = self.connection.next_event(&mut rest, out)? {
            match event {
                StreamEvent::Data(stream, bytes) => self.on_data(stream, bytes, out, events)?,
                StreamEvent::Ended(stream, code) => self.on_stream_end(stream, code, events)?,
                StreamEvent::Reset(..) => {
                    return Err(DecodeError("the server ended a stream".into()));
                }
            }
        }

        if !was_ready && self.connection.is_ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }

    fn heartbeat(&mut self, out: &mut Vec<u8>) {
        if self.lease > 0 {
            return self.encode(Request::KeepAlive, NO_TAG, out);
        }

        // gRPC servers close a connection whose client sends pings while no stream is open.
        if !self.pending_calls.is_empty()
            || self.watch_stream.stream_id > 0
            || self.keep_alive_stream.stream_id > 0
        {
            self.connection.ping(out);
        }
    }
}

impl EtcdClient {
    /// Sends a message on the watch or keep-alive stream, and opens the stream if necessary.
    fn send_on_stream(&mut self, method: HeaderField, message: &[u8], out: &mut Vec<u8>) {
        let stream = if matches!(method, HeaderField::Watch) {
            &mut self.watch_stream
        } else {
            &mut self.keep_alive_stream
        };
        if stream.stream_id > 0 {
            return self.connection.send_message(stream.stream_id, message, out);
        }
        stream.stream_id = self.connection.call(method, message, false, out);
    }

    fn encode_etcd_request(&mut self, request: EtcdRequest<'_>, tag: u32, out: &mut Vec<u8>) {
        let value = &self.settings.value;
        let (method, kind, message) = match request {
            EtcdRequest::Grant { lease, ttl_s } => {
                (HeaderField::Grant, ResponseKind::GrantedTtl, messages::grant(ttl_s, Some(lease)))
            }
            EtcdRequest::Renew(lease) => return self.renew(lease, tag, out),
            EtcdRequest::Revoke(lease) => {
                (HeaderField::Revoke, ResponseKind::Plain, messages::lease_id(lease))
            }
            EtcdRequest::AttachKeys { prefix, first_key_number, count, lease } => {
                let numbers = first_key_number..first_key_number + count;
                let message = messages::put_numbered(prefix, numbers, value, lease);
                (HeaderField::Txn, ResponseKind::Plain, message)
            }
            EtcdRequest::Create { key, lease } => {
                let message = messages::put_if(key, value, lease, ExpectedRevision::Modified(0));
                (HeaderField::Txn, ResponseKind::Lock, message)
            }
            EtcdRequest::WatchFrom { prefix, revision } => {
                let message = messages::watch_prefix(prefix, Some(revision));
                return self.watch(tag, WatchMode::Detailed, &message, out);
            }
            EtcdRequest::ListStream(prefix) => {
                let kind = ResponseKind::Records { is_streamed: true };
                (HeaderField::RangeStream, kind, messages::list(prefix, 0, false))
            }
            EtcdRequest::ListPage { prefix, start, limit, is_first } => {
                let revision = if is_first { 0 } else { self.page_revision };
                let end = prefix_range(prefix).end;
                let message = messages::range(start.as_bytes(), &end, limit, revision, false);
                (HeaderField::Range, ResponseKind::Records { is_streamed: false }, message)
            }
        };
        self.call(method, kind, tag, &message, out);
    }

    /// Starts a unary call.
    fn call(
        &mut self,
        method: HeaderField,
        kind: ResponseKind,
        tag: u32,
        message: &[u8],
        out: &mut Vec<u8>,
    ) {
        let stream = self.connection.call(method, message, true, out);
        let call = Call { tag, kind, response: Vec::new(), record_count: 0 };
        self.pending_calls.insert(stream, call);
    }

    fn watch(&mut self, tag: u32, mode: WatchMode, message: &[u8], out: &mut Vec<u8>) {
        self.watch_stream.pending_requests.push_back((tag, mode));
        self.send_on_stream(HeaderField::Watch, message, out);
    }

    fn renew(&mut self, lease: u64, tag: u32, out: &mut Vec<u8>) {
        self.keep_alive_stream.pending_requests.push_back((tag, WatchMode::Continuous));
        self.send_on_stream(HeaderField::KeepAlive, &messages::lease_id(lease), out);
    }

    fn on_data(
        &mut self,
        stream: u32,
        content: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> DecodeResult<()> {
        if stream == self.watch_stream.stream_id {
            self.watch_stream.partial_message.extend_from_slice(content);
            while let Some(message) = take_message(&mut self.watch_stream.partial_message) {
                self.on_watch_response(&message, out, events)?;
            }
        } else if stream == self.keep_alive_stream.stream_id {
            self.keep_alive_stream.partial_message.extend_from_slice(content);
            while let Some(message) = take_message(&mut self.keep_alive_stream.partial_message) {
                events.extend(self.on_renewal(&message));
            }
        } else {
            self.on_call_data(stream, content);
        }
        Ok(())
    }

    fn on_renewal(&mut self, message: &[u8]) -> Option<Event> {
        let (tag, _) = self.keep_alive_stream.pending_requests.pop_front()?;
        let lease = number_in(message, LeaseKeepAliveResponse::ID) as i64;
        let ttl = number_in(message, LeaseKeepAliveResponse::TTL);
        Some(Event::Done { tag, code: if ttl > 0 { 0 } else { NOT_FOUND }, value: lease })
    }

    fn on_call_data(&mut self, stream: u32, content: &[u8]) {
        let Some(call) = self.pending_calls.get_mut(&stream) else { return };
        if call.kind != ResponseKind::Plain {
            call.response.extend_from_slice(content);
        }

        let ResponseKind::Records { is_streamed } = call.kind else { return };
        while let Some(message) = take_message(&mut call.response) {
            let range = if is_streamed {
                bytes_field(&message, RangeStreamResponse::RANGE_RESPONSE)
            } else {
                self.page_revision = header_revision(&message);
                &message
            };
            call.record_count += repeated_field(range, RangeResponse::KVS).count() as u64;
        }
    }

    /// Completes the call on `stream` with the gRPC status `code`.
    fn on_stream_end(
        &mut self,
        stream: u32,
        mut code: i32,
        events: &mut Vec<Event>,
    ) -> Result<(), DecodeError> {
        if stream == self.watch_stream.stream_id || stream == self.keep_alive_stream.stream_id {
            return Err(DecodeError("the server ended a stream of watches or leases".into()));
        }
        let Some(call) = self.pending_calls.remove(&stream) else { return Ok(()) };

        let message = call.response.get(5..).unwrap_or_default();
        let number = |field| number_in(message, field);
        let mut value = 0;
        match call.kind {
            ResponseKind::CompareAndSwap if code == 0 => {
                value = txn::revision(message) as i64;
                code = if txn::succeeded(message) { 0 } else { REVISION_MISMATCH };
            }
            ResponseKind::Grant => self.lease = number(LeaseGrantResponse::ID),
            ResponseKind::GrantedTtl => value = number(LeaseGrantResponse::TTL) as i64,
            ResponseKind::Records { .. } => value = call.record_count as i64,
            ResponseKind::Lock if code == 0 && !txn::succeeded(message) => code = LOCK_HELD,
            _ => {}
        }

        events.push(Event::Done { tag: call.tag, code, value });
        Ok(())
    }

    fn on_watch_response(
        &mut self,
        message: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> DecodeResult<()> {
        let WatchSummary { watch_id, is_created, is_cancelled, event_count } =
            WatchSummary::parse(message);
        if is_created && let Some((tag, mode)) = self.watch_stream.pending_requests.pop_front() {
            self.watches.insert(watch_id, mode);
            let value = header_revision(message) as i64;
            events.push(Event::Done { tag, code: 0, value });
        }
        if is_cancelled && self.watches.contains_key(&watch_id) {
            return Err(DecodeError("the server ended a watch".into()));
        }
        if event_count == 0 {
            return Ok(());
        }

        match self.watches.get(&watch_id) {
            Some(WatchMode::Once) => {
                self.watches.remove(&watch_id);
                self.send_on_stream(HeaderField::Watch, &messages::cancel_watch(watch_id), out);
                events.push(Event::WatchFired);
            }
            Some(WatchMode::Continuous) => {
                events.extend((0..event_count).map(|_| Event::WatchFired))
            }
            Some(WatchMode::Detailed) => events
                .extend(repeated_field(message, WatchResponse::EVENTS).map(messages::parse_event)),
            None => {} // The server sent these events before it saw the cancellation.
        }
        Ok(())
    }
}

/// Removes the first complete gRPC message from a stream's buffer and returns it.
fn take_message(partial_message: &mut Vec<u8>) -> Option<Vec<u8>> {
    let (header, rest) = partial_message.split_first_chunk::<5>()?;
    let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
    let message = rest.get(..length)?.to_vec();
    partial_message.drain(..5 + length);
    Some(message)
}

#[cfg(test)]
mod tests;
