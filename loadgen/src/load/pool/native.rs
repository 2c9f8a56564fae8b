//! The pool's client for quorate's native protocol. Watches persist until they are cancelled. A
//! lock is a leased key that is created only if it is absent.

use std::collections::HashMap;

use quorate_frames::ops::{
    Compare, CompareOp, Delete, Grant, HistoryQuery, Node, Op, Put, Query, Range, Step, Target,
    Txn, reply_flag as flags,
};
use quorate_frames::reply::{Reply, Status};
use quorate_frames::wire::{self, RequestKind as Kind, ResponseKind};

use super::protocol::{
    ClientProtocol, ClientSettings, Event, LOCK_HELD, MultiOp, NO_TAG, REVISION_MISMATCH, Request,
    prefix_range,
};
use crate::drivers::DecodeError;
use crate::drivers::native::{Connection, conflicting_revision, read_kind};

/// The lowest request id that a watch can have. Other requests use their 32-bit tag as the id.
const FIRST_WATCH_ID: u64 = 1 << 32;

#[derive(Clone, Copy)]
struct Watch {
    tag: u32,
    is_one_shot: bool,
}

pub struct NativeClient {
    settings: ClientSettings,
    connection: Connection,
    next_watch_id: u64,
    /// The active watches by request id.
    watches: HashMap<u64, Watch>,
    lease: u64,
    /// The tags of pending lease grants, lock attempts and compare-and-swaps, whose replies need
    /// further parsing.
    grant_tags: Vec<u32>,
    lock_tags: Vec<u32>,
    cas_tags: Vec<u32>,
}

impl ClientProtocol for NativeClient {
    const HAS_ONE_SHOT_WATCHES: bool = false;
    const REPORTS_EVERY_CHANGE: bool = true;

    fn new(settings: &ClientSettings) -> NativeClient {
        NativeClient {
            settings: settings.clone(),
            connection: Connection::default(),
            next_watch_id: FIRST_WATCH_ID,
            watches: HashMap::new(),
            lease: 0,
            grant_tags: Vec::new(),
            lock_tags: Vec::new(),
            cas_tags: Vec::new(),
        }
    }

    fn value_mut(&mut self) -> &mut Vec<u8> {
        &mut self.settings.value
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.watches.clear();
        self.grant_tags.clear();
        self.lock_tags.clear();
        self.cas_tags.clear();
        self.connection.handshake(out);
    }

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>) {
        let (kind, body) = match request {
            Request::OpenSession => {
                self.grant_tags.push(tag);
                let ttl_s = u64::from(self.settings.session_ms).div_ceil(1000);
                (Kind::Write, Op::Grant(Grant { lease: 0, ttl_s }).encode())
            }
            Request::KeepAlive => (Kind::KeepAlive, self.lease.to_le_bytes().to_vec()),
            Request::Create { key, is_ephemeral: true } => {
                (Kind::Write, Op::Put(self.put(key, self.lease)).encode())
            }
            Request::Create { key, is_ephemeral: false } | Request::Put(key) => {
                (Kind::Write, Op::Put(self.put(key, 0)).encode())
            }
            Request::Acquire(key) => {
                self.lock_tags.push(tag);
                (Kind::Write, self.encode_acquire(key))
            }
            Request::Delete(key) => (Kind::Write, Op::Delete(delete(key)).encode()),
            Request::Watch(key) | Request::WatchOnce(key) => {
                return self.watch(tag, request.is_one_shot_watch(), key.into(), Vec::new(), out);
            }
            Request::WatchPrefix { key, is_one_shot } => {
                let keys = prefix_range(key);
                return self.watch(tag, is_one_shot, keys.start, keys.end, out);
            }
            Request::Get { key, revision, is_stale } => {
                (read_kind(is_stale), Query::Range(Range { revision, ..get(key) }).encode())
            }
            Request::List { prefix, limit, is_stale } => {
                let keys = prefix_range(prefix);
                let range = Range { key: keys.start, end: keys.end, limit, ..Range::default() };
                (read_kind(is_stale), Query::Range(range).encode())
            }
            Request::Multi(ops) => (Kind::Write, self.encode_multi(ops)),
            Request::CheckAllAndPut { prefix, key } => {
                let std::ops::Range { start, end } = prefix_range(prefix);
                let target = Target::Version(0);
                let compare = Compare { key: start, end, op: CompareOp::Greater, target };
                (
                    Kind::Write,
                    encode_txn(vec![compare], vec![Step::Put(self.put(key, 0))], Vec::new()),
                )
            }
            Request::CompareAndSwap { key, revision, is_put } => {
                self.cas_tags.push(tag);
                (Kind::Write, self.encode_cas(key, revision, is_put))
            }
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::Consul(_) | Request::Etcd(_) => return,
            Request::Count(_) | Request::CloseSession => (Kind::Ping, Vec::new()),
        };
        wire::put_frame(out, kind as u8, tag.into(), &body);
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<usize, DecodeError> {
        let mut rest = input;
        let was_ready = self.connection.is_ready;
        while let Some((header, body)) = self.connection.next_frame(&mut rest)? {
            events.extend(self.on_frame(&header, body, out)?);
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
        wire::put_frame(out, Kind::Ping as u8, 0, &[]);
    }
}

impl NativeClient {
    fn put(&self, key: &str, lease: u64) -> Put {
        Put { key: key.into(), value: self.settings.value.clone(), lease, flags: 0 }
    }

    fn encode_acquire(&self, key: &str) -> Vec<u8> {
        let compares = vec![compare_equal(key, Target::Create(0))];
        encode_txn(compares, vec![Step::Put(self.put(key, self.lease))], Vec::new())
    }

    fn encode_multi(&self, ops: &[MultiOp<'_>]) -> Vec<u8> {
        let to_step = |op: &MultiOp<'_>| match *op {
            MultiOp::Get(key) => Step::Range(get(key)),
            MultiOp::Page(key, limit) => Step::Range(Range { end: vec![0], limit, ..get(key) }),
            MultiOp::Create(key) | MultiOp::Put(key) => Step::Put(self.put(key, 0)),
        };
        encode_txn(Vec::new(), ops.iter().map(to_step).collect(), Vec::new())
    }

    fn encode_cas(&self, key: &str, revision: u64, is_put: bool) -> Vec<u8> {
        let compares = vec![compare_equal(key, Target::Mod(revision))];
        let write = if is_put { Step::Put(self.put(key, 0)) } else { Step::Delete(delete(key)) };
        encode_txn(compares, vec![write], vec![Step::Range(get(key))])
    }

    fn watch(
        &mut self,
        tag: u32,
        is_one_shot: bool,
        key: Vec<u8>,
        end: Vec<u8>,
        out: &mut Vec<u8>,
    ) {
        let request_id = self.next_watch_id;
        self.next_watch_id += 1;
        self.watches.insert(request_id, Watch { tag, is_one_shot });

        let query = HistoryQuery { key, end, ..HistoryQuery::default() };
        wire::put_frame(out, Kind::Watch as u8, request_id, &query.encode());
    }

    fn on_frame(
        &mut self,
        header: &wire::Header,
        mut body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Event>, DecodeError> {
        let watch = self.watches.get(&header.request_id).copied();
        let tag = watch.map_or(header.request_id as u32, |watch| watch.tag);

        match ResponseKind::from_byte(header.kind) {
            Some(ResponseKind::Reply) => {
                let reply = Reply::decode(&mut body);
                let reply = reply.ok_or_else(|| DecodeError("malformed reply".into()))?;
                let (code, value) = self.on_reply(tag, &reply);
                Ok(Some(Event::Done { tag, code, value }))
            }
            Some(ResponseKind::Error) => {
                let code = body.first_chunk().map_or(-1, |code| u16::from_le_bytes(*code).into());
                Ok(Some(Event::Done { tag, code, value: 0 }))
            }
            Some(ResponseKind::Event) => {
                // The server may have sent this event before it saw the cancellation.
                let Some(watch) = watch else { return Ok(None) };
                if watch.is_one_shot {
                    self.watches.remove(&header.request_id);
                    let watch_id = header.request_id.to_le_bytes();
                    wire::put_frame(out, Kind::CancelWatch as u8, 0, &watch_id);
                }
                Ok(Some(Event::WatchFired))
            }
            Some(ResponseKind::WatchEnded) if watch.is_some() => {
                Err(DecodeError("the server ended a watch".into()))
            }
            Some(ResponseKind::WatchEnded | ResponseKind::LeaseExpired) => Ok(None),
            _ => Err(DecodeError("the response is not in quorate's native protocol".into())),
        }
    }

    /// Returns the result code and the revision of a reply. For a failed compare-and-swap, it
    /// returns the key's current revision.
    fn on_reply(&mut self, tag: u32, reply: &Reply<'_>) -> (i32, i64) {
        let is_grant = remove_tag(&mut self.grant_tags, tag);
        let is_lock = remove_tag(&mut self.lock_tags, tag);
        let is_cas = remove_tag(&mut self.cas_tags, tag);
        if reply.status != Status::Ok {
            return (reply.status as i32, 0);
        }

        let has_failed = reply.flags & flags::SUCCEEDED == 0;
        if is_cas && has_failed {
            return (REVISION_MISMATCH, conflicting_revision(reply) as i64);
        }
        if is_grant {
            self.lease = reply.body.first_chunk().map_or(0, |lease| u64::from_le_bytes(*lease));
        }
        (if is_lock && has_failed { LOCK_HELD } else { 0 }, reply.revision as i64)
    }
}

fn get(key: &str) -> Range {
    Range { key: key.into(), ..Range::default() }
}

fn delete(key: &str) -> Delete {
    Delete { key: key.into(), ..Delete::default() }
}

fn compare_equal(key: &str, target: Target) -> Compare {
    Compare { key: key.into(), end: Vec::new(), op: CompareOp::Equal, target }
}

fn encode_txn(compares: Vec<Compare>, then: Vec<Step>, otherwise: Vec<Step>) -> Vec<u8> {
    Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise }] }).encode()
}

fn remove_tag(tags: &mut Vec<u32>, tag: u32) -> bool {
    let index = tags.iter().position(|pending| *pending == tag);
    index.map(|index| tags.swap_remove(index)).is_some()
}

#[cfg(test)]
mod tests {
    use quorate_frames::ops::{ArchivedOp, Write};

    use super::*;
    use crate::drivers::native::tests::{conflict_body, reply_frame};

    fn connected_client() -> NativeClient {
        NativeClient {
            connection: Connection { is_ready: true },
            ..NativeClient::new(&ClientSettings::for_test())
        }
    }

    fn reply(request_id: u64, flags: u16, body: &[u8]) -> Vec<u8> {
        reply_frame(ResponseKind::Reply, request_id, flags, 5, body)
    }

    #[test]
    fn a_lock_is_attached_to_the_lease_and_a_fired_watch_is_cancelled() {
        let mut native = connected_client();
        let mut out = Vec::new();
        let mut events = Vec::new();
        native.encode(Request::OpenSession, 1, &mut out);
        let grant_reply = reply(1, 0, &[7u64.to_le_bytes(), 5u64.to_le_bytes()].concat());
        native.decode(&grant_reply, &mut out, &mut events).expect("valid");
        out.clear();
        native.encode(Request::Acquire("lock"), 2, &mut out);
        let write = Write::open(&out[wire::HEADER_BYTES..]).expect("an archive");
        let ArchivedOp::Txn(txn) = &write.ops[0] else { panic!("no transaction") };
        let quorate_frames::ops::ArchivedStep::Put(put) = &txn.nodes[0].then[0] else {
            panic!("no put")
        };
        assert_eq!((put.lease.to_native(), txn.nodes[0].compares.len()), (7, 1));
        native.encode(Request::Acquire("lock"), 3, &mut out);
        let responses = [reply(2, flags::SUCCEEDED, &[]), reply(3, 0, &[])];
        native.decode(&responses.concat(), &mut out, &mut events).expect("valid");
        native.encode(Request::WatchOnce("lock"), 4, &mut out);
        native.decode(&reply(FIRST_WATCH_ID, 0, &[]), &mut out, &mut events).expect("valid");
        out.clear();
        let event = reply_frame(ResponseKind::Event, FIRST_WATCH_ID, 0, 5, &[]);
        native.decode(&[event.clone(), event].concat(), &mut out, &mut events).expect("valid");
        assert_eq!(out[5], Kind::CancelWatch as u8);
        assert_eq!(out.len(), wire::HEADER_BYTES + 8, "the watch is cancelled only once");
        let watch_ended = reply_frame(ResponseKind::WatchEnded, FIRST_WATCH_ID, 0, 5, &[]);
        native.decode(&watch_ended, &mut out, &mut events).expect("valid");
        let done = |tag, code| Event::Done { tag, code, value: 5 };
        assert_eq!(
            events,
            [done(1, 0), done(2, 0), done(3, LOCK_HELD), done(4, 0), Event::WatchFired]
        );
    }

    #[test]
    fn failed_cas_returns_the_current_revision() {
        let mut native = connected_client();
        let mut out = Vec::new();
        let mut events = Vec::new();
        native.encode(Request::CompareAndSwap { key: "k", revision: 3, is_put: true }, 1, &mut out);
        native.encode(
            Request::CompareAndSwap { key: "k", revision: 0, is_put: false },
            2,
            &mut out,
        );
        let responses = [reply(1, 0, &conflict_body(9)), reply(2, flags::SUCCEEDED, &[])];
        native.decode(&responses.concat(), &mut out, &mut events).expect("valid");
        let expected = [
            Event::Done { tag: 1, code: REVISION_MISMATCH, value: 9 },
            Event::Done { tag: 2, code: 0, value: 5 },
        ];
        assert_eq!(events, expected);
    }
}
