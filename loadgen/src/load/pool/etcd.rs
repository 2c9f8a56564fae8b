//! The pool's etcd client. Each connection carries unary calls, one watch stream and one lease
//! keep-alive stream.

pub mod requests;

use std::collections::{HashMap, VecDeque};

use quorate_codecs::etcd::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseId, LeaseKeepAliveResponse,
    PutRequest, RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, TxnRequest,
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, header_revision,
};

use super::{
    ClientProtocol, ClientSettings, Event, LOCK_HELD, MultiOp, NO_TAG, REVISION_MISMATCH, Request,
    prefix_range,
};
use crate::drivers::etcd::connection::{GrpcConnection, StreamEvent};
use crate::drivers::etcd::txn::{self, ExpectedRevision};
use crate::drivers::headers::HeaderField;
use crate::drivers::protobuf::{
    Value, bytes_field, fields, number_in, put_bytes, put_field, put_message, put_number,
    put_number_always, repeated_field,
};
use crate::drivers::{DecodeError, DecodeResult};

/// The gRPC status code NOT_FOUND. It is also reported for the renewal of an expired lease.
pub const NOT_FOUND: i32 = 5;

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

    fn handshake(&mut self, out: &mut Vec<u8>) {
        let lease = self.lease;
        *self = EtcdClient { lease, ..EtcdClient::new(&self.settings) };
        self.connection.handshake(out);
    }

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>) {
        let mut message = Vec::new();
        let (method, kind) = match request {
            Request::OpenSession => {
                put_number(
                    &mut message,
                    LeaseGrantRequest::TTL,
                    u64::from(self.settings.session_ms).div_ceil(1000),
                );
                (HeaderField::Grant, ResponseKind::Grant)
            }
            Request::KeepAlive => return self.renew(self.lease, tag, out),
            Request::Create { key, is_ephemeral: true } => {
                self.encode_put(&mut message, key, self.lease);
                (HeaderField::Put, ResponseKind::Plain)
            }
            Request::Create { key, is_ephemeral: false } | Request::Put(key) => {
                self.encode_put(&mut message, key, 0);
                (HeaderField::Put, ResponseKind::Plain)
            }
            Request::Acquire(key) => {
                let on_success = self.encode_put_op(key, self.lease);
                txn::encode_cas(
                    &mut message,
                    key.as_bytes(),
                    ExpectedRevision::Created(0),
                    &on_success,
                    &[],
                );
                (HeaderField::Txn, ResponseKind::Lock)
            }
            Request::Delete(key) => {
                put_field(&mut message, DeleteRangeRequest::KEY, key.as_bytes());
                (HeaderField::Delete, ResponseKind::Plain)
            }
            Request::Watch(key) | Request::WatchOnce(key) | Request::WatchPrefix { key, .. } => {
                let mut create_request = Vec::new();
                if matches!(request, Request::WatchPrefix { .. }) {
                    let (start, end) = prefix_range(key);
                    put_field(&mut create_request, WatchCreateRequest::KEY, &start);
                    put_field(&mut create_request, WatchCreateRequest::RANGE_END, &end);
                } else {
                    put_field(&mut create_request, WatchCreateRequest::KEY, key.as_bytes());
                }
                put_field(&mut message, WatchRequest::CREATE, &create_request);
                let is_one_shot = matches!(
                    request,
                    Request::WatchOnce(_) | Request::WatchPrefix { is_one_shot: true, .. }
                );
                self.watch_stream.pending_requests.push_back((
                    tag,
                    if is_one_shot { WatchMode::Once } else { WatchMode::Continuous },
                ));
                return self.send_on_stream(HeaderField::Watch, &message, out);
            }
            Request::Get { key, revision, is_stale } => {
                put_range(&mut message, key.as_bytes(), &[], 0, revision, is_stale);
                (HeaderField::Range, ResponseKind::Plain)
            }
            Request::List { prefix: key, limit, is_stale } => {
                let (start, end) = prefix_range(key);
                put_range(&mut message, &start, &end, limit, 0, is_stale);
                (HeaderField::Range, ResponseKind::Plain)
            }
            Request::Multi(ops) => {
                ops.iter().for_each(|op| {
                    put_field(&mut message, TxnRequest::SUCCESS, &self.encode_txn_op(op))
                });
                (HeaderField::Txn, ResponseKind::Plain)
            }
            Request::CompareAndSwap { key, revision, is_put } => {
                let mut delete_request = Vec::new();
                put_field(&mut delete_request, DeleteRangeRequest::KEY, key.as_bytes());
                let on_success = if is_put {
                    self.encode_put_op(key, 0)
                } else {
                    txn::encode_op(RequestOp::DELETE_RANGE, &delete_request)
                };
                let get_op = self.encode_txn_op(&MultiOp::Get(key));
                txn::encode_cas(
                    &mut message,
                    key.as_bytes(),
                    ExpectedRevision::Modified(revision),
                    &on_success,
                    &get_op,
                );
                (HeaderField::Txn, ResponseKind::CompareAndSwap)
            }
            Request::Etcd(request) => {
                match self.encode_etcd_request(request, tag, &mut message, out) {
                    Some(call) => call,
                    None => return,
                }
            }
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::Consul(_) | Request::Count(_) | Request::CloseSession => return,
        };
        let stream = self.connection.call(method, &message, true, out);
        self.pending_calls
            .insert(stream, Call { tag, kind, response: Vec::new(), record_count: 0 });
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

    fn renew(&mut self, lease: u64, tag: u32, out: &mut Vec<u8>) {
        let mut message = Vec::new();
        put_number_always(&mut message, LeaseId::ID, lease);
        self.keep_alive_stream.pending_requests.push_back((tag, WatchMode::Continuous));
        self.send_on_stream(HeaderField::KeepAlive, &message, out);
    }

    /// Encodes `op` as a RequestOp of a transaction.
    fn encode_txn_op(&self, op: &MultiOp<'_>) -> Vec<u8> {
        let mut range = Vec::new();
        match *op {
            MultiOp::Get(key) => put_range(&mut range, key.as_bytes(), &[], 0, 0, false),
            MultiOp::Page(key, limit) => {
                put_range(&mut range, key.as_bytes(), &[0], limit, 0, false)
            }
            MultiOp::Create(key) | MultiOp::Put(key) => return self.encode_put_op(key, 0),
        }
        txn::encode_op(RequestOp::RANGE, &range)
    }

    /// Encodes a put as a RequestOp of a transaction.
    fn encode_put_op(&self, key: &str, lease: u64) -> Vec<u8> {
        let mut put = Vec::new();
        self.encode_put(&mut put, key, lease);
        txn::encode_op(RequestOp::PUT, &put)
    }

    fn encode_put(&self, message: &mut Vec<u8>, key: &str, lease: u64) {
        put_field(message, PutRequest::KEY, key.as_bytes());
        put_field(message, PutRequest::VALUE, &self.settings.value);
        put_number(message, PutRequest::LEASE, lease);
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
                let lease = number_in(&message, LeaseKeepAliveResponse::ID) as i64;
                let ttl = number_in(&message, LeaseKeepAliveResponse::TTL);
                if let Some((tag, _)) = self.keep_alive_stream.pending_requests.pop_front() {
                    events.push(Event::Done {
                        tag,
                        code: if ttl > 0 { 0 } else { NOT_FOUND },
                        value: lease,
                    });
                }
            }
        } else if let Some(call) = self.pending_calls.get_mut(&stream)
            && call.kind != ResponseKind::Plain
        {
            call.response.extend_from_slice(content);
            if let ResponseKind::Records { is_streamed } = call.kind {
                while let Some(message) = take_message(&mut call.response) {
                    let range = if is_streamed {
                        bytes_field(&message, RangeStreamResponse::RANGE_RESPONSE)
                    } else {
                        &message
                    };
                    if !is_streamed {
                        self.page_revision = header_revision(range);
                    }
                    call.record_count += repeated_field(range, RangeResponse::KVS).count() as u64;
                }
            }
        }
        Ok(())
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
        let mut watch_id = 0;
        let mut is_created = false;
        let mut is_cancelled = false;
        let mut event_count = 0;
        for (field, value) in fields(message) {
            match (field, value) {
                (WatchResponse::WATCH_ID, value) => watch_id = value.number(),
                (WatchResponse::CREATED, Value::Varint(1)) => is_created = true,
                (WatchResponse::CANCELED, Value::Varint(1)) => is_cancelled = true,
                (WatchResponse::EVENTS, Value::Bytes(_)) => event_count += 1,
                _ => {}
            }
        }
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
                let mut message = Vec::new();
                put_message(&mut message, WatchRequest::CANCEL, |out| {
                    put_number_always(out, WatchCancelRequest::WATCH_ID, watch_id)
                });
                self.connection.send_message(self.watch_stream.stream_id, &message, out);
                events.push(Event::WatchFired);
            }
            Some(WatchMode::Continuous) => {
                events.extend((0..event_count).map(|_| Event::WatchFired))
            }
            Some(WatchMode::Detailed) => events
                .extend(repeated_field(message, WatchResponse::EVENTS).map(requests::parse_event)),
            None => {} // The server sent these events before it saw the cancellation.
        }
        Ok(())
    }
}

/// Encodes a range request. Apart from the key, fields that are zero or empty are omitted.
fn put_range(out: &mut Vec<u8>, key: &[u8], end: &[u8], limit: u32, revision: u64, is_stale: bool) {
    put_field(out, RangeRequest::KEY, key);
    put_bytes(out, RangeRequest::RANGE_END, end);
    put_number(out, RangeRequest::LIMIT, limit.into());
    put_number(out, RangeRequest::REVISION, revision);
    put_number(out, RangeRequest::SERIALIZABLE, is_stale.into());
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
