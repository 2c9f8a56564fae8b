//! The driver for etcd's key-value API. It keeps up to `depth` unary gRPC calls in flight.

pub mod connection;
pub mod txn;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use connection::{GrpcConnection, StreamEvent};
use quorate_codecs::etcd::{
    EmptyResponse, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
};
use txn::ExpectedRevision;

use super::grpc::NO_STATUS;
use super::headers::HeaderField;
use super::protobuf::{
    Value, fields, number_in, put_field, put_number, put_number_always, put_prefix,
};
use super::{
    Completion, DecodeResult, Driver, Op, OpKind, RequestSpec, RmwState, Verdict, stamp_of,
};
use crate::types::ReadMode;

// The gRPC status codes that leave the outcome of a write unknown.
const CANCELLED: i32 = 1;
const UNKNOWN: i32 = 2;
const DEADLINE_EXCEEDED: i32 = 4;
const INTERNAL: i32 = 13;
const UNAVAILABLE: i32 = 14;

/// The state of one outstanding gRPC call.
#[derive(Clone, Default)]
struct Call {
    kind: Option<OpKind>,
    /// The response bytes received so far. They are kept only if the history or a follow-up request
    /// needs them.
    message: Vec<u8>,
    rmw: RmwState,
}

/// An entry of `EtcdDriver::streams`. A free entry has the stream id 0.
#[derive(Clone, Copy, Default)]
struct OpenStream {
    id: u32,
    tag: u32,
}

pub struct EtcdDriver {
    spec: Arc<RequestSpec>,
    /// Whether response bodies are parsed rather than only counted.
    parses_responses: bool,
    calls: Vec<Call>,
    /// A hash table with the stream of each outstanding call, indexed by `stream_slot`.
    streams: Vec<OpenStream>,
    connection: GrpcConnection,
    message: Vec<u8>,
}

impl Driver for EtcdDriver {
    fn new(spec: &Arc<RequestSpec>, depth: usize) -> EtcdDriver {
        EtcdDriver {
            spec: spec.clone(),
            parses_responses: spec.records_history || !spec.seen_revisions.is_empty(),
            calls: vec![Call::default(); depth],
            streams: vec![OpenStream::default(); (depth * 4).next_power_of_two()],
            connection: GrpcConnection::new(&spec.security, spec.value.len() + spec.key_len() + 32),
            message: Vec::with_capacity(spec.value.len() + spec.key_len() + 32),
        }
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.calls.iter_mut().for_each(|call| call.kind = None);
        self.streams.fill(OpenStream::default());
        self.connection.handshake(out);
    }

    fn is_ready(&self) -> bool {
        self.connection.is_ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let call = &mut self.calls[tag as usize];
        call.kind = Some(op.kind);
        call.rmw = RmwState::new(op);

        if op.kind == OpKind::CompareAndSwap {
            let revision = self.spec.seen_revisions[op.key as usize].load(Ordering::Relaxed);
            self.encode_cas(op.key, op.stamp, revision, true);
            return self.send(HeaderField::Txn, tag, out);
        }

        self.encode_message(op);
        let is_read = op.kind.is_read() || op.kind == OpKind::Rmw;
        self.send(if is_read { HeaderField::Range } else { HeaderField::Put }, tag, out);
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        while let Some(event) = self.connection.next_event(&mut rest, out)? {
            match event {
                StreamEvent::Data(stream, bytes) => self.on_data(stream, bytes),
                StreamEvent::Ended(stream, code) => {
                    self.finish_call(stream, verdict_of(code), out, completions)
                }
                StreamEvent::Reset(stream, code) => {
                    self.finish_call(stream, Verdict::Unknown(code), out, completions)
                }
            }
        }
        Ok(input.len() - rest.len())
    }

    fn heartbeat(&mut self, out: &mut Vec<u8>) {
        self.connection.ping(out);
    }
}

impl EtcdDriver {
    /// Sends `self.message` on a new stream. Skips stream ids whose entry in `streams` is in use.
    /// That is rare, because the table has at least four entries per outstanding call.
    fn send(&mut self, method: HeaderField, tag: u32, out: &mut Vec<u8>) {
        while self.streams[self.stream_slot(self.connection.next_stream_id)].id != 0 {
            self.connection.next_stream_id += 2;
        }

        self.calls[tag as usize].message.clear();
        let stream = self.connection.call(method, &self.message, true, out);
        let slot = self.stream_slot(stream);
        self.streams[slot] = OpenStream { id: stream, tag };
    }

    fn stream_slot(&self, stream: u32) -> usize {
        (stream >> 1) as usize & (self.streams.len() - 1)
    }

    fn find_call(&self, stream: u32) -> Option<(usize, u32)> {
        let slot = self.stream_slot(stream);
        let OpenStream { id, tag } = self.streams[slot];
        (stream != 0 && id == stream).then_some((slot, tag))
    }

    fn on_data(&mut self, stream: u32, bytes: &[u8]) {
        let Some((_, tag)) = self.find_call(stream) else { return };
        let call = &mut self.calls[tag as usize];
        if self.parses_responses || call.kind == Some(OpKind::Rmw) {
            call.message.extend_from_slice(bytes);
        }
    }

    /// Handles a response within a read-modify-write. Returns true if the key is now written, and
    /// otherwise sends the next request.
    fn on_rmw(&mut self, tag: u32, out: &mut Vec<u8>) -> bool {
        let call = &mut self.calls[tag as usize];
        let rmw = call.rmw;
        let response = call.message.get(5..).unwrap_or_default();
        if rmw.is_writing {
            if txn::succeeded(response) {
                return true;
            }
            self.encode(&rmw.op(OpKind::Rmw), tag, out);
            self.calls[tag as usize].rmw.retries = rmw.retries + 1;
            return false;
        }

        call.kind = Some(OpKind::Rmw);
        call.rmw.is_writing = true;
        let revision = parse_response(OpKind::Read, response).revision;
        self.encode_cas(rmw.key, rmw.stamp, revision, false);
        self.send(HeaderField::Txn, tag, out);
        false
    }

    /// Handles the response to a compare-and-swap, and saves the key's current revision. Returns
    /// true if the write succeeded. Otherwise sends it again and returns false.
    fn on_cas(&mut self, tag: u32, out: &mut Vec<u8>) -> bool {
        let call = &self.calls[tag as usize];
        let rmw = call.rmw;
        let response = call.message.get(5..).unwrap_or_default();
        self.spec.note_revision(rmw.key, txn::revision(response));
        if txn::succeeded(response) {
            return true;
        }

        self.encode(&rmw.op(OpKind::CompareAndSwap), tag, out);
        self.calls[tag as usize].rmw.retries = rmw.retries + 1;
        false
    }

    /// Encodes a transaction that writes the key if its mod revision equals `revision`. With
    /// `get_on_failure`, the failure branch reads the key.
    fn encode_cas(&mut self, key: u64, stamp: u64, revision: u64, get_on_failure: bool) {
        let mut key_bytes = Vec::new();
        let mut value = Vec::new();
        self.spec.push_key(key, &mut key_bytes);
        self.spec.push_value(key, stamp, &mut value);

        let mut get_op = Vec::new();
        let mut put_op = Vec::new();
        put_field(&mut get_op, RangeRequest::KEY, &key_bytes);
        put_field(&mut put_op, PutRequest::KEY, &key_bytes);
        put_field(&mut put_op, PutRequest::VALUE, &value);
        let get_op =
            if get_on_failure { txn::encode_op(RequestOp::RANGE, &get_op) } else { Vec::new() };
        let put_op = txn::encode_op(RequestOp::PUT, &put_op);

        let expected = ExpectedRevision::Modified(revision);
        self.message.clear();
        txn::encode_cas(&mut self.message, &key_bytes, expected, &put_op, &get_op);
    }

    fn encode_message(&mut self, op: &Op) {
        let message = &mut self.message;
        message.clear();
        // A range request uses the same field number for its key.
        put_prefix(message, PutRequest::KEY, self.spec.key_len());
        self.spec.push_key(op.key, message);

        if !op.kind.is_read() && op.kind != OpKind::Rmw {
            put_prefix(message, PutRequest::VALUE, self.spec.value_len(op.key, op.stamp));
            self.spec.push_value(op.key, op.stamp, message);
        } else {
            if op.kind == OpKind::Scan {
                put_field(message, RangeRequest::RANGE_END, &[0]); // The range has no upper bound.
                put_number_always(message, RangeRequest::LIMIT, op.stamp);
            }
            if op.kind != OpKind::VerifyRead && self.spec.read_mode == ReadMode::Local {
                put_number(message, RangeRequest::SERIALIZABLE, 1);
            }
        }
    }

    fn finish_call(
        &mut self,
        stream: u32,
        verdict: Verdict,
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) {
        let Some((slot, tag)) = self.find_call(stream) else { return };
        self.streams[slot] = OpenStream::default();
        let call = &mut self.calls[tag as usize];
        let Some(kind) = call.kind.take() else { return };
        let mut completion = Completion { tag, verdict, revision: 0, stamp: call.rmw.retries };

        let is_finished = match kind {
            _ if verdict != Verdict::Ok => true,
            OpKind::Rmw => self.on_rmw(tag, out),
            OpKind::CompareAndSwap => self.on_cas(tag, out),
            _ if self.parses_responses => {
                let value = parse_response(kind, call.message.get(5..).unwrap_or_default());
                completion.revision = value.revision;
                completion.stamp = value.stamp;
                if kind == OpKind::Create {
                    self.spec.note_revision(call.rmw.key, value.revision);
                }
                true
            }
            _ => true,
        };
        if is_finished {
            completions.push(completion);
        }
    }
}

fn verdict_of(code: i32) -> Verdict {
    match code {
        0 => Verdict::Ok,
        CANCELLED | UNKNOWN | DEADLINE_EXCEEDED | INTERNAL | UNAVAILABLE | NO_STATUS => {
            Verdict::Unknown(code)
        }
        other => Verdict::Failed(other),
    }
}

/// The value that a call has written or read.
struct StoredValue {
    revision: u64,
    /// Only a read reports the stamp.
    stamp: u64,
}

fn parse_response(kind: OpKind, message: &[u8]) -> StoredValue {
    let mut revision = 0;
    let mut stamp = 0;
    for (field, value) in fields(message) {
        match (field, value) {
            (EmptyResponse::HEADER, Value::Bytes(header)) if !kind.is_read() => {
                revision = number_in(header, ResponseHeader::REVISION)
            }
            (RangeResponse::KVS, Value::Bytes(record)) if kind.is_read() => {
                for (field, value) in fields(record) {
                    match (field, value) {
                        (KeyValue::MOD_REVISION, value) => revision = value.number(),
                        (KeyValue::VALUE, Value::Bytes(bytes)) => stamp = stamp_of(bytes),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    StoredValue { revision, stamp }
}

#[cfg(test)]
pub mod tests;
