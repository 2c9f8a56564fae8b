//! Reads and writes of etcd's keys: unary calls, as many at a time as the depth allows.

pub mod calls;
pub mod txn;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use calls::{Calls, Told};
use txn::Seen;

use super::grpc::NO_STATUS;
use super::head::Field;
use super::protobuf::{Value, fields, number_in, put_field, put_varint};
use super::{Done, Driver, Kind, Malformed, Op, Rmw, Shape, Verdict, stamp_of};
use crate::words::ReadMode;

/// gRPC codes after which a write may still have happened.
const CANCELLED: i32 = 1;
const UNKNOWN: i32 = 2;
const DEADLINE_EXCEEDED: i32 = 4;
const INTERNAL: i32 = 13;
const UNAVAILABLE: i32 = 14;

/// One outstanding call.
#[derive(Clone, Default)]
struct Call {
    kind: Option<Kind>,
    /// The answer so far; kept only for a history, or if the next request depends on it.
    message: Vec<u8>,
    rmw: Rmw,
}

pub struct Etcd {
    shape: Arc<Shape>,
    /// Whether answers are parsed, and not only counted.
    keeps: bool,
    asked: Vec<Call>,
    /// The stream id and tag of each call, at index `stream / 2 % len`.
    streams: Vec<(u32, u32)>,
    calls: Calls,
    message: Vec<u8>,
}

impl Driver for Etcd {
    fn new(shape: &Arc<Shape>, depth: usize) -> Etcd {
        Etcd {
            shape: shape.clone(),
            keeps: shape.checked || !shape.seen.is_empty(),
            asked: vec![Call::default(); depth],
            streams: vec![(0, 0); (depth * 4).next_power_of_two()],
            calls: Calls::new(&shape.access, shape.value.len() + shape.key_len() + 32),
            message: Vec::with_capacity(shape.value.len() + shape.key_len() + 32),
        }
    }

    fn roots(_shape: &Shape) -> u64 {
        0
    }

    fn hello(&mut self, out: &mut Vec<u8>) {
        self.asked.iter_mut().for_each(|call| call.kind = None);
        self.streams.fill((0, 0));
        self.calls.hello(out);
    }

    fn ready(&self) -> bool {
        self.calls.ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let call = &mut self.asked[tag as usize];
        call.kind = Some(op.kind);
        call.rmw = Rmw { key: op.key, stamp: op.stamp, ..Rmw::default() };
        if op.kind == Kind::Guard {
            let seen = self.shape.seen[op.key as usize].load(Ordering::Relaxed);
            self.put_if(op.key, op.stamp, seen, true);
            return self.send(Field::Txn, tag, out);
        }
        self.write_message(op);
        let reads = op.kind.is_read() || op.kind == Kind::Rmw;
        self.send(if reads { Field::Range } else { Field::Put }, tag, out);
    }

    fn decode(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<Done>) -> Result<usize, Malformed> {
        let mut rest = input;
        while let Some(told) = self.calls.take(&mut rest, out)? {
            match told {
                Told::Part(stream, bytes) => {
                    if let Some((_, tag)) = self.call_of(stream)
                        && (self.keeps || self.asked[tag as usize].kind == Some(Kind::Rmw))
                    {
                        self.asked[tag as usize].message.extend_from_slice(bytes);
                    }
                }
                Told::Ended(stream, code) => self.end(stream, verdict_of(code), out, done),
                Told::Reset(stream, code) => self.end(stream, Verdict::Unknown(code), out, done),
            }
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, out: &mut Vec<u8>) {
        self.calls.ping(out);
    }
}

impl Etcd {
    /// Sends `message`. Skips stream ids whose entry in `streams` is in use. That is rare with four entries per call.
    fn send(&mut self, path: Field, tag: u32, out: &mut Vec<u8>) {
        while self.streams[self.place(self.calls.next_stream)].0 != 0 {
            self.calls.next_stream += 2;
        }
        self.asked[tag as usize].message.clear();
        let stream = self.calls.call(path, &self.message, true, out);
        let at = self.place(stream);
        self.streams[at] = (stream, tag);
    }

    fn place(&self, stream: u32) -> usize {
        (stream >> 1) as usize & (self.streams.len() - 1)
    }

    fn call_of(&self, stream: u32) -> Option<(usize, u32)> {
        let at = self.place(stream);
        (stream != 0 && self.streams[at].0 == stream).then_some((at, self.streams[at].1))
    }

    /// Sends the next request of a read-modify-write. Returns true once the key is written.
    fn on_rmw(&mut self, tag: u32, out: &mut Vec<u8>) -> bool {
        let call = &mut self.asked[tag as usize];
        let mut rmw = call.rmw;
        let answer = std::mem::take(&mut call.message);
        let answer = answer.get(5..).unwrap_or_default();
        if rmw.writing {
            if txn::held(answer) {
                return true;
            }
            let again = rmw.again + 1;
            self.encode(&Op { kind: Kind::Rmw, key: rmw.key, stamp: rmw.stamp }, tag, out);
            self.asked[tag as usize].rmw.again = again;
            return false;
        }
        rmw.writing = true;
        call.kind = Some(Kind::Rmw);
        call.rmw = rmw;
        let (revision, _) = read_answer(Kind::Read, answer);
        self.put_if(rmw.key, rmw.stamp, revision, false);
        self.send(Field::Txn, tag, out);
        false
    }

    /// Reads the answer to a conditional write, which has the key's current revision. If another client has changed the
    /// key, the write is tried again; `true`: the key is written.
    fn on_guard(&mut self, tag: u32, out: &mut Vec<u8>) -> bool {
        let call = &self.asked[tag as usize];
        let (rmw, answer) = (call.rmw, call.message.get(5..).unwrap_or_default());
        self.shape.seen[rmw.key as usize].fetch_max(txn::revision(answer), Ordering::Relaxed);
        if txn::held(answer) {
            return true;
        }
        self.encode(&Op { kind: Kind::Guard, key: rmw.key, stamp: rmw.stamp }, tag, out);
        self.asked[tag as usize].rmw.again = rmw.again + 1;
        false
    }

    /// Makes the message that writes a key if its last change has this revision. Otherwise the key is read, if `or_get`
    /// is set.
    fn put_if(&mut self, key: u64, stamp: u64, revision: u64, or_get: bool) {
        let (mut name, mut value) = (Vec::new(), Vec::new());
        self.shape.push_key(key, &mut name);
        self.shape.push_value(stamp, &mut value);
        let (mut get, mut put) = (Vec::new(), Vec::new());
        put_field(&mut get, 1, &name);
        put_field(&mut put, 1, &name);
        put_field(&mut put, 2, &value);
        let get = if or_get { txn::step(txn::RANGE, &get) } else { Vec::new() };
        self.message.clear();
        txn::guard(&mut self.message, &name, Seen::Changed(revision), &txn::step(txn::PUT, &put), &get);
    }

    fn write_message(&mut self, op: &Op) {
        let message = &mut self.message;
        message.clear();
        message.push(0x0a); // key
        put_varint(message, self.shape.key_len() as u64);
        self.shape.push_key(op.key, message);
        if !op.kind.is_read() && op.kind != Kind::Rmw {
            message.push(0x12); // value
            put_varint(message, self.shape.value.len() as u64);
            self.shape.push_value(op.stamp, message);
        } else {
            if op.kind == Kind::Scan {
                message.extend_from_slice(&[0x12, 1, 0, 0x18]); // no end, and a limit
                put_varint(message, op.stamp);
            }
            if op.kind != Kind::Audit && self.shape.read_mode == ReadMode::Local {
                message.extend_from_slice(&[0x38, 1]); // serializable
            }
        }
    }

    fn end(&mut self, stream: u32, verdict: Verdict, out: &mut Vec<u8>, done: &mut Vec<Done>) {
        let Some((at, tag)) = self.call_of(stream) else { return };
        self.streams[at] = (0, 0);
        let call = &mut self.asked[tag as usize];
        let Some(kind) = call.kind.take() else { return };
        let mut end = Done { tag, verdict, revision: 0, stamp: call.rmw.again };
        if verdict == Verdict::Ok && kind == Kind::Rmw {
            if !self.on_rmw(tag, out) {
                return;
            }
        } else if verdict == Verdict::Ok && kind == Kind::Guard {
            if !self.on_guard(tag, out) {
                return;
            }
        } else if verdict == Verdict::Ok && self.keeps {
            (end.revision, end.stamp) = read_answer(kind, call.message.get(5..).unwrap_or_default());
            if let (Kind::Create, Some(seen)) = (kind, self.shape.seen.get(call.rmw.key as usize)) {
                seen.fetch_max(end.revision, Ordering::Relaxed);
            }
        }
        done.push(end);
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

/// The revision that was written or read, and the stamp that was read.
fn read_answer(kind: Kind, message: &[u8]) -> (u64, u64) {
    let (mut revision, mut stamp) = (0, 0);
    for (field, value) in fields(message) {
        match (field, value) {
            (1, Value::Bytes(header)) if !kind.is_read() => revision = number_in(header, 3),
            (2, Value::Bytes(record)) if kind.is_read() => {
                for (field, value) in fields(record) {
                    match (field, value) {
                        (3, value) => revision = value.number(),
                        (5, Value::Bytes(bytes)) => stamp = stamp_of(bytes),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    (revision, stamp)
}

#[cfg(test)]
mod tests;
