//! quorate's own protocol: framed archives, pipelined. Replies come in any order, and have the number of their request.
//!
//! Keys and values have fixed lengths within a run. So each request is copied from a template, and its key and value are
//! overwritten in place.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_protocol::ops::{
    Compare, Found, Must, Node, Op as KvOp, Put, Query, Range, Record, Step, Target, Txn, Write, reply_flag,
};
use quorate_protocol::reply::{Reply, Status};
use quorate_protocol::wire::{self, Ask, BODY_MAX, Fault, Front, HEAD, Hello, Say, Welcome};

use super::{Done, Driver, Kind, Malformed, Op, Rmw, STAMPED, Shape, Verdict, stamp_of};
use crate::words::ReadMode;

/// A whole frame; only the request's number, keys, stamps and a revision change.
struct Template {
    frame: Vec<u8>,
    keys: Vec<usize>,
    values: Vec<usize>,
    revision: Option<usize>,
}

/// The handshake and the frames of one connection, for the driver and the crowd.
#[derive(Default)]
pub struct Connection {
    /// The server has answered the handshake, and speaks this protocol.
    pub ready: bool,
}

impl Connection {
    pub fn hello(&mut self, out: &mut Vec<u8>) {
        self.ready = false;
        wire::put_frame(out, Ask::Hello as u8, 0, &Hello::default().encode());
    }

    /// The next frame, except answers to pings.
    pub fn take<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<(wire::Head, &'a [u8])>, Malformed> {
        loop {
            match wire::take_frame(input, BODY_MAX) {
                Ok(Front::Need(_)) => return Ok(None),
                Ok(Front::Frame(head, _)) if head.kind == Say::Pong as u8 => {}
                Ok(Front::Frame(head, body)) if self.ready => return Ok(Some((head, body))),
                Ok(Front::Frame(head, body)) => {
                    if head.kind != Say::Welcome as u8 || Welcome::decode(body).is_none() {
                        return Err(Malformed("the server does not answer as quorate does".into()));
                    }
                    self.ready = true;
                }
                Err(malformed) => return Err(Malformed(malformed.to_string())),
            }
        }
    }
}

pub struct Native {
    shape: Arc<Shape>,
    write: Template,
    read: Template,
    audit: Template,
    guard: Template,
    kinds: Vec<Kind>,
    rmws: Vec<Rmw>,
    connection: Connection,
    key: Vec<u8>,
}

impl Driver for Native {
    fn new(shape: &Arc<Shape>, depth: usize) -> Native {
        let (keys, values) = (vec![0; shape.key_len()], shape.value.clone());
        let flipped = vec![0xff; shape.key_len()];
        let write = |key: &[u8], value: &[u8]| {
            let put = Put { key: key.into(), value: value.into(), ..Put::default() };
            Write { ops: vec![KvOp::Put(put); shape.batch] }.encode()
        };
        let read = |key: &[u8]| Query::Range(Range { key: key.into(), ..Range::default() }).encode();
        let bent: Vec<u8> = values.iter().map(|byte| !byte).collect();
        let find_keys = differing(&read(&keys), &read(&flipped), keys.len());
        let template = |ask: Ask, body: Vec<u8>, keys: &[usize], values: &[usize]| {
            let mut frame = Vec::new();
            wire::put_frame(&mut frame, ask as u8, 0, &body);
            let behind = |at: &[usize]| at.iter().map(|at| at + HEAD).collect();
            Template { frame, keys: behind(keys), values: behind(values), revision: None }
        };
        let guard = |key: &[u8], value: &[u8], revision| guarded(key.into(), value.into(), revision, true);
        let plain = guard(&keys, &values, 0);
        let revision = differing(&plain, &guard(&keys, &values, u64::MAX), 8);
        let guard = Template {
            revision: revision.first().map(|at| at + HEAD),
            ..template(
                Ask::Write,
                plain.clone(),
                &differing(&plain, &guard(&flipped, &values, 0), keys.len()),
                &differing(&plain, &guard(&keys, &bent, 0), values.len()),
            )
        };
        let reads = match shape.read_mode {
            ReadMode::Local => Ask::ReadLocal,
            ReadMode::Linearizable | ReadMode::Leased => Ask::Read,
        };
        Native {
            write: template(
                Ask::Write,
                write(&keys, &values),
                &differing(&write(&keys, &values), &write(&flipped, &values), keys.len()),
                &differing(&write(&keys, &values), &write(&keys, &bent), values.len()),
            ),
            read: template(reads, read(&keys), &find_keys, &[]),
            audit: template(Ask::Read, read(&keys), &find_keys, &[]),
            guard,
            kinds: vec![Kind::Read; depth],
            rmws: vec![Rmw::default(); depth],
            connection: Connection::default(),
            key: Vec::with_capacity(shape.key_len()),
            shape: shape.clone(),
        }
    }

    fn roots(_shape: &Shape) -> u64 {
        0
    }

    fn hello(&mut self, out: &mut Vec<u8>) {
        self.connection.hello(out);
    }

    fn ready(&self) -> bool {
        self.connection.ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        self.kinds[tag as usize] = op.kind;
        if op.kind == Kind::Scan {
            self.key.clear();
            self.shape.push_key(op.key, &mut self.key);
            let limit = op.stamp as u32;
            let range = Range { key: self.key.clone(), end: vec![0], limit, ..Range::default() };
            let ask = if self.shape.read_mode == ReadMode::Local { Ask::ReadLocal } else { Ask::Read };
            return wire::put_frame(out, ask as u8, u64::from(tag), &Query::Range(range).encode());
        }
        let template = match op.kind {
            Kind::Root | Kind::Create | Kind::Write => &self.write,
            Kind::Read => &self.read,
            Kind::Audit => &self.audit,
            Kind::Scan => unreachable!("sent above"),
            Kind::Guard => &self.guard,
            Kind::Rmw => &self.read,
        };
        self.rmws[tag as usize] = Rmw { key: op.key, stamp: op.stamp, ..Rmw::default() };
        let from = out.len();
        out.extend_from_slice(&template.frame);
        let frame = &mut out[from..];
        frame[8..16].copy_from_slice(&u64::from(tag).to_le_bytes());
        for (nth, &at) in template.keys.iter().enumerate() {
            self.key.clear();
            // A batch at the last key continues with the first ones. An inserted key lies behind all of them.
            let is_own = nth == 0 || op.kind == Kind::Guard;
            let key = if is_own { op.key } else { (op.key + nth as u64) % self.shape.keys };
            self.shape.push_key(key, &mut self.key);
            frame[at..at + self.key.len()].copy_from_slice(&self.key);
        }
        if let Some(at) = template.revision {
            let seen = self.shape.seen[op.key as usize].load(Ordering::Relaxed);
            frame[at..at + 8].copy_from_slice(&seen.to_le_bytes());
        }
        if self.shape.value.len() >= STAMPED {
            for &at in &template.values {
                frame[at..at + STAMPED].copy_from_slice(&op.stamp.to_le_bytes());
            }
        }
    }

    fn decode(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<Done>) -> Result<usize, Malformed> {
        let mut rest = input;
        while let Some((head, body)) = self.connection.take(&mut rest)? {
            self.on_frame(&head, body, out, done)?;
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, out: &mut Vec<u8>) {
        wire::put_frame(out, Ask::Ping as u8, self.kinds.len() as u64, &[]);
    }
}

impl Native {
    fn on_frame(
        &mut self,
        head: &wire::Head,
        body: &[u8],
        out: &mut Vec<u8>,
        done: &mut Vec<Done>,
    ) -> Result<(), Malformed> {
        let stray = || Malformed(format!("a reply to request {}, which was never sent", head.request));
        let tag = head.request as u32;
        let kind = *self.kinds.get(head.request as usize).ok_or_else(stray)?;
        let mut end = Done { tag, verdict: Verdict::Ok, revision: 0, stamp: 0 };
        if head.kind == Say::Reply as u8 {
            let mut rest = body;
            let reply =
                Reply::take(&mut rest).ok_or_else(|| Malformed("a reply that does not parse".into()))?;
            end.revision = reply.revision;
            if reply.status != Status::Ok {
                end.verdict = Verdict::Failed(reply.status as i32);
            } else if kind == Kind::Rmw {
                match self.on_rmw(tag, &reply, out) {
                    Some(again) => end.stamp = again,
                    None => return Ok(()),
                }
            } else if kind == Kind::Guard {
                match self.on_guard(tag, &reply, out) {
                    Some(again) => end.stamp = again,
                    None => return Ok(()),
                }
            } else if let (Kind::Create, Some(seen)) =
                (kind, self.shape.seen.get(self.rmws[tag as usize].key as usize))
            {
                seen.fetch_max(reply.revision, Ordering::Relaxed);
            } else if kind.is_read() && self.shape.checked {
                // A history needs the revision of the key, not that of the realm.
                let record = Found::open(reply.body).and_then(|found| Record::take(&mut { found.bytes }));
                end.revision = record.map_or(0, |record| record.modified);
                end.stamp = record.map_or(0, |record| stamp_of(record.value));
            }
        } else if head.kind == Say::Error as u8 {
            let code = body.first_chunk().map_or(0, |code| u16::from_le_bytes(*code));
            end.verdict = if code == Fault::Unknown as u16 {
                Verdict::Unknown(i32::from(code))
            } else {
                Verdict::Failed(i32::from(code))
            };
        } else {
            return Err(Malformed(format!("an unexpected frame of kind {}", head.kind)));
        }
        done.push(end);
        Ok(())
    }
}

impl Native {
    /// Returns the number of repetitions once the key is written; `None`: another request was sent.
    fn on_rmw(&mut self, tag: u32, reply: &Reply<'_>, out: &mut Vec<u8>) -> Option<u64> {
        let mut rmw = self.rmws[tag as usize];
        if !rmw.writing {
            let record = Found::open(reply.body).and_then(|found| Record::take(&mut { found.bytes }));
            let (mut key, mut value) = (Vec::new(), Vec::new());
            self.shape.push_key(rmw.key, &mut key);
            self.shape.push_value(rmw.stamp, &mut value);
            let body = guarded(key, value, record.map_or(0, |record| record.modified), false);
            wire::put_frame(out, Ask::Write as u8, u64::from(tag), &body);
            rmw.writing = true;
        } else if reply.flags & reply_flag::SUCCEEDED == 0 {
            let again = rmw.again + 1;
            self.encode(&Op { kind: Kind::Rmw, key: rmw.key, stamp: rmw.stamp }, tag, out);
            rmw = Rmw { again, ..self.rmws[tag as usize] };
        } else {
            return Some(rmw.again);
        }
        self.rmws[tag as usize] = rmw;
        None
    }

    /// Reads the answer to a conditional write. If another client has changed the key, the write is tried again with the
    /// new revision. Returns what `on_rmw` does.
    fn on_guard(&mut self, tag: u32, reply: &Reply<'_>, out: &mut Vec<u8>) -> Option<u64> {
        let rmw = self.rmws[tag as usize];
        let held = reply.flags & reply_flag::SUCCEEDED != 0;
        let revision = if held {
            reply.revision
        } else {
            let range = Reply::take(&mut { reply.body });
            let record = range.and_then(|range| Record::take(&mut Found::open(range.body)?.bytes));
            record.map_or(0, |record| record.modified)
        };
        self.shape.seen[rmw.key as usize].fetch_max(revision, Ordering::Relaxed);
        if held {
            return Some(rmw.again);
        }
        self.encode(&Op { kind: Kind::Guard, key: rmw.key, stamp: rmw.stamp }, tag, out);
        self.rmws[tag as usize].again = rmw.again + 1;
        None
    }
}

/// Puts a key if its last change has this revision. Otherwise the key is read, if `or_get` is set.
fn guarded(key: Vec<u8>, value: Vec<u8>, revision: u64, or_get: bool) -> Vec<u8> {
    let target = Target::Mod(revision);
    let same = Compare { key: key.clone(), end: Vec::new(), must_be: Must::Equal, target };
    let look = or_get.then(|| Step::Range(Range { key: key.clone(), ..Range::default() }));
    let then = vec![Step::Put(Put { key, value, ..Put::default() })];
    let node = Node { compares: vec![same], then, otherwise: look.into_iter().collect() };
    KvOp::Txn(Txn { nodes: vec![node] }).encode()
}

/// Where two archives differ: the beginnings of runs of `length` bytes.
fn differing(one: &[u8], other: &[u8], length: usize) -> Vec<usize> {
    assert_eq!(one.len(), other.len());
    let mut found = Vec::new();
    let mut at = 0;
    while at < one.len() {
        if length > 0 && one[at] != other[at] {
            found.push(at);
            at += length;
        } else {
            at += 1;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ops::{ArchivedOp, ArchivedQuery, ArchivedStep, ArchivedTarget};
    use quorate_protocol::reply;

    use super::*;
    use crate::wire::access::Access;
    use crate::words::Protocol;

    fn driver(batch: usize, value: usize) -> Native {
        let shape = Shape {
            protocol: Protocol::Native,
            prefix: "loadgen/k".into(),
            digits: 4,
            keys: 1000,
            value: vec![b'v'; value],
            read_mode: ReadMode::Local,
            record: Default::default(),
            checked: true,
            seen: Default::default(),
            batch,
            access: Access::default(),
        };
        Native::new(&Arc::new(shape), 8)
    }

    fn body(frame: &[u8]) -> (wire::Head, &[u8]) {
        match wire::take_frame(&mut { frame }, BODY_MAX) {
            Ok(Front::Frame(head, body)) => (head, body),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn patched_templates_are_archives_with_the_right_keys() {
        for (batch, value) in [(1, 100), (3, 8), (2, 0), (1, 3)] {
            let mut native = driver(batch, value);
            let mut out = Vec::new();
            native.encode(&Op { kind: Kind::Write, key: 998, stamp: 0x55 }, 5, &mut out);
            let (head, body) = body(&out);
            assert_eq!((head.kind, head.request), (Ask::Write as u8, 5));
            let write = Write::open(body).expect("an archive");
            assert_eq!(write.ops.len(), batch);
            for (nth, op) in write.ops.iter().enumerate() {
                let ArchivedOp::Put(put) = op else { panic!("not a put") };
                assert_eq!(put.key.as_slice(), format!("loadgen/k{:04}", (998 + nth) % 1000).as_bytes());
                assert_eq!(put.value.len(), value);
                assert_eq!(stamp_of(&put.value), if value >= 8 { 0x55 } else { 0 });
            }
        }
        let mut out = Vec::new();
        driver(1, 100).encode(&Op { kind: Kind::Create, key: 1005, stamp: 1 }, 1, &mut out);
        let write = Write::open(body(&out).1).expect("an archive");
        let ArchivedOp::Put(put) = &write.ops[0] else { panic!("not a put") };
        assert_eq!(put.key.as_slice(), b"loadgen/k1005", "a new key is new, not one of the first again");
        let mut out = Vec::new();
        driver(1, 100).encode(&Op { kind: Kind::Audit, key: 7, stamp: 0 }, 1, &mut out);
        let (head, body) = body(&out);
        assert_eq!(head.kind, Ask::Read as u8);
        let ArchivedQuery::Range(range) = Query::open(body).expect("an archive") else {
            panic!("not a range")
        };
        assert_eq!(range.key.as_slice(), b"loadgen/k0007");
    }

    #[test]
    fn a_guard_asks_for_the_revision_seen_last_and_again_for_the_new_one() {
        let shape = Shape {
            seen: (0..1000).map(|_| std::sync::atomic::AtomicU64::default()).collect(),
            ..Shape::clone(&driver(1, 100).shape)
        };
        let mut native = Native::new(&Arc::new(shape), 8);
        native.connection.ready = true;
        native.shape.seen[7].store(0x0102_0304, Ordering::Relaxed);
        let (mut out, mut done) = (Vec::new(), Vec::new());
        native.encode(&Op { kind: Kind::Guard, key: 7, stamp: 0x55 }, 3, &mut out);
        let asked = |out: &[u8]| {
            let write = Write::open(body(out).1).expect("an archive");
            let ArchivedOp::Txn(txn) = &write.ops[0] else { panic!("no transaction") };
            let ArchivedTarget::Mod(revision) = &txn.nodes[0].compares[0].target else {
                panic!("no revision")
            };
            let (ArchivedStep::Put(put), ArchivedStep::Range(look)) =
                (&txn.nodes[0].then[0], &txn.nodes[0].otherwise[0])
            else {
                panic!("no put or get")
            };
            let keys = [&txn.nodes[0].compares[0].key, &put.key, &look.key];
            assert!(keys.iter().all(|key| key.as_slice() == b"loadgen/k0007"), "{keys:?}");
            (revision.to_native(), stamp_of(&put.value), put.value.len())
        };
        assert_eq!(asked(&out), (0x0102_0304, 0x55, 100));
        let answer = |flags, inner: &[u8]| {
            let mut frame = Vec::new();
            wire::put_frame_with(&mut frame, Say::Reply as u8, 3, |out| {
                let start = reply::begin(out);
                out.extend_from_slice(inner);
                reply::finish(out, start, Status::Ok, flags, 0x0102_0399);
            });
            frame
        };
        // Another client has changed it: the answer has the current record.
        let mut found = [1u64.to_le_bytes().to_vec(), vec![1, 0, 0, 0, 0, 0, 0, 0]].concat();
        [0x0102_0388u64, 2, 1, 0].iter().for_each(|word| found.extend_from_slice(&word.to_le_bytes()));
        found.extend_from_slice(&[1, 0, 0, 0, 0, 0, 0, 0, b'k', 0, 0, 0, 0, 0, 0, 0]);
        let mut range = Vec::new();
        let start = reply::begin(&mut range);
        range.extend_from_slice(&found);
        reply::finish(&mut range, start, Status::Ok, 0, 5);
        out.clear();
        native.decode(&answer(0, &range), &mut out, &mut done).expect("valid");
        assert_eq!((asked(&out).0, done.len()), (0x0102_0388, 0));
        native.decode(&answer(reply_flag::SUCCEEDED, &[]), &mut out, &mut done).expect("valid");
        assert_eq!((done[0].verdict, done[0].stamp), (Verdict::Ok, 1));
        assert_eq!(native.shape.seen[7].load(Ordering::Relaxed), 0x0102_0399);
    }

    #[test]
    fn replies_are_matched_by_number_and_faults_keep_their_meaning() {
        let mut native = driver(1, 16);
        let (mut out, mut done) = (Vec::new(), Vec::new());
        native.hello(&mut out);
        let mut input = Vec::new();
        wire::put_frame(&mut input, Say::Welcome as u8, 0, &Welcome { body_max: 9 }.encode());
        for tag in 0..3 {
            native.encode(&Op { kind: Kind::Write, key: 1, stamp: 1 }, tag, &mut out);
        }
        wire::put_frame_with(&mut input, Say::Reply as u8, 2, |body| reply::bare(body, Status::Ok, 77));
        wire::put_frame(&mut input, Say::Error as u8, 0, &(Fault::Unknown as u16).to_le_bytes());
        wire::put_frame(&mut input, Say::Error as u8, 1, &(Fault::Unconfirmed as u16).to_le_bytes());
        assert_eq!(native.decode(&input, &mut out, &mut done), Ok(input.len()));
        let ends: Vec<_> = done.iter().map(|end| (end.tag, end.verdict, end.revision)).collect();
        assert_eq!(
            ends,
            [
                (2, Verdict::Ok, 77),
                (0, Verdict::Unknown(Fault::Unknown as i32), 0),
                (1, Verdict::Failed(Fault::Unconfirmed as i32), 0)
            ]
        );
    }
}
