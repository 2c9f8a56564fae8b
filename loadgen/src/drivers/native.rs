//! The driver for quorate's native protocol, which pipelines framed rkyv archives. Replies arrive
//! in any order and carry the request id.
//!
//! Keys and values have fixed lengths within a run. So each request is copied from a template, and
//! its key and value are overwritten in place.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_frames::found::Found;
use quorate_frames::ops::{
    Compare, CompareOp, Node, Op as KvOp, Put, Query, Range, RangeResult, Record, Step, Target,
    Txn, Write, reply_flag,
};
use quorate_frames::reply::{self, Reply, Status};
use quorate_frames::wire::{
    self, ErrorCode, Hello, ParseResult, RequestKind, ResponseKind, Welcome,
};

use super::{
    Completion, DecodeError, DecodeResult, Driver, Op, OpKind, RequestSpec, RmwState, STAMP_LEN,
    Verdict, stamp_of,
};
use crate::types::ReadMode;

/// The longest response that loadgen accepts. `wire::BODY_MAX` limits only requests.
const RESPONSE_MAX: u32 = 64 << 20;

/// A pre-encoded request frame, with the offsets of the keys, values and revision that are filled
/// in for each request.
struct Template {
    frame: Vec<u8>,
    key_offsets: Vec<usize>,
    value_offsets: Vec<usize>,
    revision_offset: Option<usize>,
}

impl Template {
    /// Builds the template for the request that `encode` produces from a key, a value and a
    /// revision. Each field is located by encoding the request again with all bits of that field
    /// flipped.
    fn new(
        kind: RequestKind,
        spec: &RequestSpec,
        encode: impl Fn(&[u8], &[u8], u64) -> Vec<u8>,
    ) -> Template {
        let frame_of = |key: &[u8], value: &[u8], revision| {
            let mut frame = Vec::new();
            wire::put_frame(&mut frame, kind as u8, 0, &encode(key, value, revision));
            frame
        };
        let flip = |bytes: &[u8]| bytes.iter().map(|byte| !byte).collect::<Vec<u8>>();

        let key = vec![0; spec.key_len()];
        let value = &spec.value;
        let frame = frame_of(&key, value, 0);
        Template {
            key_offsets: diff_offsets(&frame, &frame_of(&flip(&key), value, 0), key.len()),
            value_offsets: diff_offsets(&frame, &frame_of(&key, &flip(value), 0), value.len()),
            revision_offset: diff_offsets(&frame, &frame_of(&key, value, u64::MAX), 8)
                .first()
                .copied(),
            frame,
        }
    }
}

/// The handshake and framing of one connection. Both the driver and the client pool use it.
#[derive(Default)]
pub struct Connection {
    /// Whether the server has completed the handshake.
    pub is_ready: bool,
}

impl Connection {
    pub fn handshake(&mut self, out: &mut Vec<u8>) {
        self.is_ready = false;
        wire::put_frame(out, RequestKind::Hello as u8, 0, &Hello::default().encode());
    }

    /// Takes the next frame from `input`, skipping the handshake response and pongs.
    pub fn next_frame<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<(wire::Header, &'a [u8])>, DecodeError> {
        loop {
            match wire::take_frame(input, RESPONSE_MAX) {
                Ok(ParseResult::Incomplete(_)) => return Ok(None),
                Ok(ParseResult::Frame(header, _)) if header.kind == ResponseKind::Pong as u8 => {}
                Ok(ParseResult::Frame(header, body)) if self.is_ready => {
                    return Ok(Some((header, body)));
                }
                Ok(ParseResult::Frame(header, body)) => {
                    let is_welcome = header.kind == ResponseKind::Welcome as u8;
                    if !is_welcome || Welcome::decode(body).is_none() {
                        let reason = "the response is not in quorate's native protocol";
                        return Err(DecodeError(reason.into()));
                    }
                    self.is_ready = true;
                }
                Err(error) => return Err(DecodeError(error.to_string())),
            }
        }
    }
}

pub struct NativeDriver {
    spec: Arc<RequestSpec>,
    write_template: Template,
    read_template: Template,
    verify_read_template: Template,
    cas_template: Template,
    op_kinds: Vec<OpKind>,
    rmw_states: Vec<RmwState>,
    connection: Connection,
    key_buffer: Vec<u8>,
}

impl Driver for NativeDriver {
    fn new(spec: &Arc<RequestSpec>, depth: usize) -> NativeDriver {
        let encode_write = |key: &[u8], value: &[u8], _| {
            let put = Put { key: key.into(), value: value.into(), ..Put::default() };
            Write { ops: vec![KvOp::Put(put); spec.batch_size] }.encode()
        };
        let encode_read = |key: &[u8], _: &[u8], _| {
            Query::Range(Range { key: key.into(), ..Range::default() }).encode()
        };
        let encode_cas_request = |key: &[u8], value: &[u8], revision| {
            encode_cas(key.into(), value.into(), revision, true)
        };

        NativeDriver {
            write_template: Template::new(RequestKind::Write, spec, encode_write),
            read_template: Template::new(
                read_kind(spec.read_mode == ReadMode::Local),
                spec,
                encode_read,
            ),
            verify_read_template: Template::new(RequestKind::Read, spec, encode_read),
            cas_template: Template::new(RequestKind::Write, spec, encode_cas_request),
            op_kinds: vec![OpKind::Read; depth],
            rmw_states: vec![RmwState::default(); depth],
            connection: Connection::default(),
            key_buffer: Vec::with_capacity(spec.key_len()),
            spec: spec.clone(),
        }
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.connection.handshake(out);
    }

    fn is_ready(&self) -> bool {
        self.connection.is_ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        self.op_kinds[tag as usize] = op.kind;
        let template = match op.kind {
            OpKind::CreateRoot | OpKind::Create | OpKind::Write => &self.write_template,
            OpKind::Read | OpKind::Rmw => &self.read_template,
            OpKind::VerifyRead => &self.verify_read_template,
            OpKind::CompareAndSwap => &self.cas_template,
            OpKind::Scan => return self.encode_scan(op, tag, out),
        };
        self.rmw_states[tag as usize] = RmwState::new(op);
        if !template.value_offsets.is_empty() && self.spec.value_sizes.as_fixed().is_none() {
            return self.encode_without_template(op, tag, out);
        }

        let start = out.len();
        out.extend_from_slice(&template.frame);
        let frame = &mut out[start..];
        if matches!(op.kind, OpKind::Read | OpKind::VerifyRead) {
            frame[6..8].copy_from_slice(&wire::ARCHIVED.to_le_bytes());
        }
        frame[8..16].copy_from_slice(&u64::from(tag).to_le_bytes());

        for (index, &offset) in template.key_offsets.iter().enumerate() {
            self.key_buffer.clear();
            self.spec.push_key(self.batch_key(op, index), &mut self.key_buffer);
            frame[offset..offset + self.key_buffer.len()].copy_from_slice(&self.key_buffer);
        }

        if let Some(offset) = template.revision_offset {
            let seen_revision = self.spec.seen_revisions[op.key as usize].load(Ordering::Relaxed);
            frame[offset..offset + 8].copy_from_slice(&seen_revision.to_le_bytes());
        }
        if self.spec.value.len() >= STAMP_LEN {
            for &offset in &template.value_offsets {
                frame[offset..offset + STAMP_LEN].copy_from_slice(&op.stamp.to_le_bytes());
            }
        }
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        while let Some((header, body)) = self.connection.next_frame(&mut rest)? {
            completions.extend(self.on_frame(&header, body, out)?);
        }
        Ok(input.len() - rest.len())
    }

    fn heartbeat(&mut self, out: &mut Vec<u8>) {
        wire::put_frame(out, RequestKind::Ping as u8, self.op_kinds.len() as u64, &[]);
    }
}

impl NativeDriver {
    /// Encodes a write whose values vary in size. A template fits only one size.
    fn encode_without_template(&self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let spec = &self.spec;
        let put = |key| {
            let mut put = Put::default();
            spec.push_key(key, &mut put.key);
            spec.push_value(key, op.stamp, &mut put.value);
            put
        };

        let body = if op.kind == OpKind::CompareAndSwap {
            let Put { key, value, .. } = put(op.key);
            let seen_revision = spec.seen_revisions[op.key as usize].load(Ordering::Relaxed);
            encode_cas(key, value, seen_revision, true)
        } else {
            let keys = (0..spec.batch_size).map(|index| self.batch_key(op, index));
            Write { ops: keys.map(|key| KvOp::Put(put(key))).collect() }.encode()
        };
        wire::put_frame(out, RequestKind::Write as u8, u64::from(tag), &body);
    }

    /// In a batch of writes, the key numbers after the first wrap around at `spec.key_count`. The
    /// first must not wrap, because inserts use higher numbers. A compare-and-swap has the same key
    /// at every index.
    fn batch_key(&self, op: &Op, index: usize) -> u64 {
        let uses_op_key = index == 0 || op.kind == OpKind::CompareAndSwap;
        if uses_op_key { op.key } else { (op.key + index as u64) % self.spec.key_count }
    }

    /// A scan has no template, because its limit varies.
    fn encode_scan(&self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let mut range = Range { end: vec![0], limit: op.stamp as u32, ..Range::default() };
        self.spec.push_key(op.key, &mut range.key);

        let kind = read_kind(self.spec.read_mode == ReadMode::Local);
        wire::put_frame(out, kind as u8, u64::from(tag), &Query::Range(range).encode());
    }

    /// Handles a response. Returns `None` if the operation continues with another request.
    fn on_frame(
        &mut self,
        header: &wire::Header,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> DecodeResult<Option<Completion>> {
        let unexpected_reply = || {
            DecodeError(format!("a reply to request {}, which was never sent", header.request_id))
        };
        let tag = header.request_id as u32;
        let kind = *self.op_kinds.get(header.request_id as usize).ok_or_else(unexpected_reply)?;

        match ResponseKind::from_byte(header.kind) {
            Some(ResponseKind::Reply) => {
                let reply = Reply::decode(&mut { body });
                let reply = reply.ok_or_else(|| DecodeError("malformed reply".into()))?;
                Ok(self.on_reply(tag, kind, &reply, out))
            }
            Some(ResponseKind::Found) => self.on_found(tag, body).map(Some),
            Some(ResponseKind::Error) => Ok(Some(Completion::new(tag, error_verdict(body)))),
            _ => Err(DecodeError(format!("an unexpected frame of kind {}", header.kind))),
        }
    }

    fn on_reply(
        &mut self,
        tag: u32,
        kind: OpKind,
        reply: &Reply<'_>,
        out: &mut Vec<u8>,
    ) -> Option<Completion> {
        let mut completion = Completion::new(tag, Verdict::Ok);
        completion.revision = reply.revision;

        match kind {
            _ if reply.status != Status::Ok => {
                completion.verdict = Verdict::Failed(reply.status as i32)
            }
            OpKind::Rmw | OpKind::CompareAndSwap => {
                let is_written = match kind {
                    OpKind::Rmw => self.on_rmw(tag, reply, out),
                    _ => self.on_cas(tag, reply, out),
                };
                if !is_written {
                    return None;
                }
                completion.stamp = self.rmw_states[tag as usize].retries;
            }
            OpKind::Create => {
                self.spec.note_revision(self.rmw_states[tag as usize].key, reply.revision)
            }
            _ if kind.is_read() && self.spec.records_history => {
                // The history needs the key's revision, not the store's revision from the reply
                // header.
                let record = first_record(reply.body);
                completion.revision = record.map_or(0, |record| record.mod_revision);
                completion.stamp = record.map_or(0, |record| stamp_of(record.value));
            }
            _ => {}
        }
        Some(completion)
    }

    fn on_found(&self, tag: u32, body: &[u8]) -> DecodeResult<Completion> {
        let found = Found::open(body).ok_or_else(|| DecodeError("malformed archive".into()))?;

        let mut completion = Completion::new(tag, Verdict::Ok);
        completion.revision = found.revision.to_native();
        if self.spec.records_history {
            completion.revision = found.kvs.first().map_or(0, |kv| kv.modified.to_native());
            completion.stamp = found.kvs.first().map_or(0, |kv| stamp_of(&kv.value));
        }
        Ok(completion)
    }

    /// Handles a reply within a read-modify-write. Returns true if the key is now written, and
    /// otherwise sends the next request.
    fn on_rmw(&mut self, tag: u32, reply: &Reply<'_>, out: &mut Vec<u8>) -> bool {
        let rmw = self.rmw_states[tag as usize];
        if rmw.is_writing {
            return self.retry_on_conflict(OpKind::Rmw, tag, reply, out);
        }

        let mut key = Vec::new();
        let mut value = Vec::new();
        self.spec.push_key(rmw.key, &mut key);
        self.spec.push_value(rmw.key, rmw.stamp, &mut value);

        let revision = first_record(reply.body).map_or(0, |record| record.mod_revision);
        let body = encode_cas(key, value, revision, false);
        wire::put_frame(out, RequestKind::Write as u8, u64::from(tag), &body);
        self.rmw_states[tag as usize].is_writing = true;
        false
    }

    /// Handles the reply to a compare-and-swap, and saves the key's current revision. Returns true
    /// if the write succeeded. Otherwise sends it again and returns false.
    fn on_cas(&mut self, tag: u32, reply: &Reply<'_>, out: &mut Vec<u8>) -> bool {
        let revision = if reply.flags & reply_flag::SUCCEEDED != 0 {
            reply.revision
        } else {
            conflicting_revision(reply)
        };
        self.spec.note_revision(self.rmw_states[tag as usize].key, revision);
        self.retry_on_conflict(OpKind::CompareAndSwap, tag, reply, out)
    }

    /// Returns true if a conditional write has succeeded. Otherwise starts the operation again and
    /// returns false.
    fn retry_on_conflict(
        &mut self,
        kind: OpKind,
        tag: u32,
        reply: &Reply<'_>,
        out: &mut Vec<u8>,
    ) -> bool {
        if reply.flags & reply_flag::SUCCEEDED != 0 {
            return true;
        }
        let rmw = self.rmw_states[tag as usize];
        self.encode(&rmw.op(kind), tag, out);
        self.rmw_states[tag as usize].retries = rmw.retries + 1;
        false
    }
}

fn error_verdict(body: &[u8]) -> Verdict {
    let code = body.first_chunk().map_or(0, |code| u16::from_le_bytes(*code));
    if code == ErrorCode::UnknownOutcome as u16 {
        Verdict::Unknown(code.into())
    } else {
        Verdict::Failed(code.into())
    }
}

pub fn read_kind(is_local: bool) -> RequestKind {
    if is_local { RequestKind::ReadLocal } else { RequestKind::Read }
}

fn first_record(range_body: &[u8]) -> Option<Record<'_>> {
    Record::decode(&mut RangeResult::parse(range_body)?.bytes)
}

/// Returns the key's current revision from the reply to a failed compare-and-swap, or 0 if the key
/// does not exist.
pub fn conflicting_revision(reply: &Reply<'_>) -> u64 {
    let range = Reply::decode(&mut { reply.body });
    range.and_then(|range| first_record(range.body)).map_or(0, |record| record.mod_revision)
}

/// Writes a successful reply, as a server would.
pub fn put_reply(out: &mut Vec<u8>, flags: u16, revision: u64, body: &[u8]) {
    let start = reply::begin(out);
    out.extend_from_slice(body);
    reply::finish(out, start, Status::Ok, flags, revision);
}

/// Builds the body of a range response with one record, whose key is "k".
pub fn range_body(mod_revision: u64, value: &[u8]) -> Vec<u8> {
    // The number of matching keys is followed by the number of records in the response.
    let mut body = [1u64.to_le_bytes(), 1u64.to_le_bytes()].concat();
    Record { key: b"k", value, mod_revision, create_revision: 1, version: 1, lease: 0, flags: 0 }
        .write(true, &mut body);
    body
}

/// Encodes a transaction that writes the key if its mod revision equals `revision`. With
/// `get_on_failure`, the failure branch reads the key.
fn encode_cas(key: Vec<u8>, value: Vec<u8>, revision: u64, get_on_failure: bool) -> Vec<u8> {
    let target = Target::Mod(revision);
    let comparison = Compare { key: key.clone(), end: Vec::new(), op: CompareOp::Equal, target };
    let get = get_on_failure.then(|| Step::Range(Range { key: key.clone(), ..Range::default() }));
    let then = vec![Step::Put(Put { key, value, ..Put::default() })];
    let node = Node { compares: vec![comparison], then, otherwise: get.into_iter().collect() };
    KvOp::Txn(Txn { nodes: vec![node] }).encode()
}

/// Returns the offsets at which a field of `field_len` bytes occurs, given two encodings that
/// differ in every byte of that field and nowhere else. The caller can thus locate a field without
/// knowing the archive's layout.
fn diff_offsets(left: &[u8], right: &[u8], field_len: usize) -> Vec<usize> {
    assert_eq!(left.len(), right.len());
    let mut offsets = Vec::new();
    let mut offset = 0;
    while offset < left.len() {
        if field_len > 0 && left[offset] != right[offset] {
            offsets.push(offset);
            offset += field_len;
        } else {
            offset += 1;
        }
    }
    offsets
}

#[cfg(test)]
pub mod tests {
    use quorate_frames::ops::{ArchivedOp, ArchivedQuery, ArchivedStep, ArchivedTarget};

    use super::*;
    use crate::types::Protocol;

    pub fn reply_frame(
        kind: ResponseKind,
        request_id: u64,
        flags: u16,
        revision: u64,
        body: &[u8],
    ) -> Vec<u8> {
        let mut frame = Vec::new();
        wire::put_frame_with(&mut frame, kind as u8, request_id, |out| {
            put_reply(out, flags, revision, body)
        });
        frame
    }

    /// Builds the body of the reply to a compare-and-swap that found the key at another revision.
    pub fn conflict_body(mod_revision: u64) -> Vec<u8> {
        let mut body = Vec::new();
        put_reply(&mut body, 0, 5, &range_body(mod_revision, &[]));
        body
    }

    fn driver(batch_size: usize, value_size: usize) -> NativeDriver {
        let spec = RequestSpec {
            batch_size,
            ..RequestSpec::for_test(Protocol::Native, "loadgen/k", 4, value_size)
        };
        NativeDriver::new(&Arc::new(spec), 8)
    }

    fn body(frame: &[u8]) -> (wire::Header, &[u8]) {
        match wire::take_frame(&mut { frame }, wire::BODY_MAX) {
            Ok(ParseResult::Frame(header, body)) => (header, body),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn patched_templates_are_archives_with_the_right_keys() {
        for (batch_size, value_size) in [(1, 100), (3, 8), (2, 0), (1, 3)] {
            let mut native = driver(batch_size, value_size);
            let mut out = Vec::new();
            native.encode(&Op { kind: OpKind::Write, key: 998, stamp: 0x55 }, 5, &mut out);
            let (header, body) = body(&out);
            assert_eq!((header.kind, header.request_id), (RequestKind::Write as u8, 5));
            let write = Write::open(body).expect("an archive");
            assert_eq!(write.ops.len(), batch_size);
            for (index, op) in write.ops.iter().enumerate() {
                let ArchivedOp::Put(put) = op else { panic!("not a put") };
                assert_eq!(
                    put.key.as_slice(),
                    format!("loadgen/k{:04}", (998 + index) % 1000).as_bytes()
                );
                assert_eq!(put.value.len(), value_size);
                assert_eq!(stamp_of(&put.value), if value_size >= 8 { 0x55 } else { 0 });
            }
        }
        let mut out = Vec::new();
        driver(1, 100).encode(&Op { kind: OpKind::Create, key: 1005, stamp: 1 }, 1, &mut out);
        let write = Write::open(body(&out).1).expect("an archive");
        let ArchivedOp::Put(put) = &write.ops[0] else { panic!("not a put") };
        assert_eq!(
            put.key.as_slice(),
            b"loadgen/k1005",
            "an insert does not wrap around to an existing key"
        );
        let mut out = Vec::new();
        driver(1, 100).encode(&Op { kind: OpKind::VerifyRead, key: 7, stamp: 0 }, 1, &mut out);
        let (header, body) = body(&out);
        assert_eq!(header.kind, RequestKind::Read as u8);
        let ArchivedQuery::Range(range) = Query::open(body).expect("an archive") else {
            panic!("not a range")
        };
        assert_eq!(range.key.as_slice(), b"loadgen/k0007");
    }

    #[test]
    fn cas_uses_the_last_seen_revision_and_retries_on_failure() {
        let spec = RequestSpec {
            seen_revisions: (0..1000).map(|_| std::sync::atomic::AtomicU64::default()).collect(),
            ..RequestSpec::clone(&driver(1, 100).spec)
        };
        let mut native = NativeDriver::new(&Arc::new(spec), 8);
        native.connection.is_ready = true;
        native.spec.seen_revisions[7].store(0x0102_0304, Ordering::Relaxed);
        let mut out = Vec::new();
        let mut completions = Vec::new();
        native.encode(&Op { kind: OpKind::CompareAndSwap, key: 7, stamp: 0x55 }, 3, &mut out);
        let parse_request = |out: &[u8]| {
            let write = Write::open(body(out).1).expect("an archive");
            let ArchivedOp::Txn(txn) = &write.ops[0] else { panic!("no transaction") };
            let ArchivedTarget::Mod(revision) = &txn.nodes[0].compares[0].target else {
                panic!("no revision")
            };
            let (ArchivedStep::Put(put), ArchivedStep::Range(get)) =
                (&txn.nodes[0].then[0], &txn.nodes[0].otherwise[0])
            else {
                panic!("no put or get")
            };
            let keys = [&txn.nodes[0].compares[0].key, &put.key, &get.key];
            assert!(keys.iter().all(|key| key.as_slice() == b"loadgen/k0007"), "{keys:?}");
            (revision.to_native(), stamp_of(&put.value), put.value.len())
        };
        assert_eq!(parse_request(&out), (0x0102_0304, 0x55, 100));
        let response =
            |flags, body: &[u8]| reply_frame(ResponseKind::Reply, 3, flags, 0x0102_0399, body);
        out.clear();
        // Another client has changed the key, so the reply contains the current record.
        native
            .decode(&response(0, &conflict_body(0x0102_0388)), &mut out, &mut completions)
            .expect("valid");
        assert_eq!((parse_request(&out).0, completions.len()), (0x0102_0388, 0));
        native
            .decode(&response(reply_flag::SUCCEEDED, &[]), &mut out, &mut completions)
            .expect("valid");
        assert_eq!((completions[0].verdict, completions[0].stamp), (Verdict::Ok, 1));
        assert_eq!(native.spec.seen_revisions[7].load(Ordering::Relaxed), 0x0102_0399);
    }

    #[test]
    fn replies_are_matched_by_id_and_errors_map_to_verdicts() {
        let mut native = driver(1, 16);
        let mut out = Vec::new();
        let mut completions = Vec::new();
        native.handshake(&mut out);
        let mut input = Vec::new();
        wire::put_frame(
            &mut input,
            ResponseKind::Welcome as u8,
            0,
            &Welcome { body_max: 9 }.encode(),
        );
        for tag in 0..3 {
            native.encode(&Op { kind: OpKind::Write, key: 1, stamp: 1 }, tag, &mut out);
        }
        input.extend(reply_frame(ResponseKind::Reply, 2, 0, 77, &[]));
        wire::put_frame(
            &mut input,
            ResponseKind::Error as u8,
            0,
            &(ErrorCode::UnknownOutcome as u16).to_le_bytes(),
        );
        wire::put_frame(
            &mut input,
            ResponseKind::Error as u8,
            1,
            &(ErrorCode::Unconfirmed as u16).to_le_bytes(),
        );
        assert_eq!(native.decode(&input, &mut out, &mut completions), Ok(input.len()));
        let expected = [
            (2, Verdict::Ok, 77, 0),
            (0, Verdict::Unknown(ErrorCode::UnknownOutcome as i32), 0, 0),
            (1, Verdict::Failed(ErrorCode::Unconfirmed as i32), 0, 0),
        ];
        assert_eq!(crate::drivers::tests::outcomes(&completions), expected);
    }
}
