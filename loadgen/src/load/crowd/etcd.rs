//! etcd: unary calls, and on each connection one stream for watches and one for a lease.

pub mod own;

use std::collections::{HashMap, VecDeque};

use super::{Ask, CHANGED, Event, HELD, NO_TAG, Part, Settings, Talk, below};
use crate::wire::Malformed;
use crate::wire::etcd::calls::{Calls, Told};
use crate::wire::etcd::txn::{self, Seen};
use crate::wire::head::Field;
use crate::wire::protobuf::{Value, fields, number_in, put_field, put_varint, within};

/// gRPC's code. Renewals of an expired lease end with it, too.
pub const NOT_FOUND: i32 = 5;

/// How the answer to a call is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    Grant,
    Lock,
    Guard,
    /// The value is the TTL that a lease was granted.
    Seconds,
    /// Records, which are counted as they arrive.
    Records {
        in_stream: bool,
    },
}

struct Call {
    tag: u32,
    kind: Kind,
    /// The response received so far. For `Records`, only the last incomplete message.
    answer: Vec<u8>,
    records: u64,
}

/// Which events of a watch are reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Fires {
    #[default]
    Each,
    /// Only the first event. The watch is then cancelled.
    Once,
    /// Every event, with its key and revision.
    Telling,
}

/// A stream that stays open: its number, the bytes of an incomplete message, and the requests that have no answer yet,
/// oldest first.
#[derive(Default)]
struct Flow {
    stream: u32,
    partial: Vec<u8>,
    asked: VecDeque<(u32, Fires)>,
}

pub struct Etcd {
    settings: Settings,
    calls: Calls,
    asked: HashMap<u32, Call>,
    watch: Flow,
    /// Watches by the server's number.
    watches: HashMap<u64, Fires>,
    keeper: Flow,
    lease: u64,
    /// The revision of the last page.
    page_revision: u64,
}

impl Talk for Etcd {
    const ONE_SHOT: bool = false;
    const TELLS_ALL: bool = true;

    fn new(settings: &Settings) -> Etcd {
        Etcd {
            settings: settings.clone(),
            calls: Calls::new(&settings.access, 0),
            asked: HashMap::new(),
            watch: Flow::default(),
            watches: HashMap::new(),
            keeper: Flow::default(),
            lease: 0,
            page_revision: 0,
        }
    }

    fn hello(&mut self, out: &mut Vec<u8>) {
        let lease = self.lease;
        *self = Etcd { lease, ..Etcd::new(&self.settings) };
        self.calls.hello(out);
    }

    fn ask(&mut self, ask: Ask<'_>, tag: u32, out: &mut Vec<u8>) {
        let mut message = Vec::new();
        let (path, kind) = match ask {
            Ask::Open => {
                message.push(0x08); // TTL
                put_varint(&mut message, u64::from(self.settings.session_ms).div_ceil(1000));
                (Field::Grant, Kind::Grant)
            }
            Ask::KeepAlive => return self.renew(self.lease, tag, out),
            Ask::Make { key, ephemeral: true } => {
                self.put_put(&mut message, key, self.lease);
                (Field::Put, Kind::Plain)
            }
            Ask::Make { key, ephemeral: false } | Ask::Put(key) => {
                self.put_put(&mut message, key, 0);
                (Field::Put, Kind::Plain)
            }
            Ask::Acquire(key) => {
                let mut put = Vec::new();
                self.put_put(&mut put, key, self.lease);
                let then = txn::step(txn::PUT, &put);
                txn::guard(&mut message, key.as_bytes(), Seen::Created(0), &then, &[]);
                (Field::Txn, Kind::Lock)
            }
            Ask::Drop(key) => {
                put_field(&mut message, 1, key.as_bytes());
                (Field::Delete, Kind::Plain)
            }
            Ask::Watch(key) | Ask::WatchOnce(key) | Ask::WatchBelow { key, .. } => {
                let mut create = Vec::new();
                if matches!(ask, Ask::WatchBelow { .. }) {
                    let (from, end) = below(key);
                    put_field(&mut create, 1, &from);
                    put_field(&mut create, 2, &end);
                } else {
                    put_field(&mut create, 1, key.as_bytes());
                }
                put_field(&mut message, 1, &create);
                let once = matches!(ask, Ask::WatchOnce(_) | Ask::WatchBelow { once: true, .. });
                self.watch.asked.push_back((tag, if once { Fires::Once } else { Fires::Each }));
                return self.flow(Field::Watch, &message, out);
            }
            Ask::Get { key, revision, stale } => {
                put_range(&mut message, key.as_bytes(), &[], 0, revision, stale);
                (Field::Range, Kind::Plain)
            }
            Ask::List { below: key, limit, stale } => {
                let (from, end) = below(key);
                put_range(&mut message, &from, &end, limit, 0, stale);
                (Field::Range, Kind::Plain)
            }
            Ask::All(parts) => {
                parts.iter().for_each(|part| put_field(&mut message, 2, &self.step(part)));
                (Field::Txn, Kind::Plain)
            }
            Ask::Guard { key, revision, put } => {
                let mut delete = Vec::new();
                put_field(&mut delete, 1, key.as_bytes());
                let then = if put { self.step(&Part::Put(key)) } else { txn::step(txn::DELETE, &delete) };
                let get = self.step(&Part::Get(key));
                txn::guard(&mut message, key.as_bytes(), Seen::Changed(revision), &then, &get);
                (Field::Txn, Kind::Guard)
            }
            Ask::Etcd(own) => match self.ask_own(own, tag, &mut message, out) {
                Some(call) => call,
                None => return,
            },
            // Jobs that need these requests are refused for this protocol.
            Ask::Consul(_) | Ask::Count(_) | Ask::Bye => return,
        };
        let stream = self.calls.call(path, &message, true, out);
        self.asked.insert(stream, Call { tag, kind, answer: Vec::new(), records: 0 });
    }

    fn hear(&mut self, input: &[u8], out: &mut Vec<u8>, events: &mut Vec<Event>) -> Result<usize, Malformed> {
        let (mut rest, greeted) = (input, self.calls.ready);
        while let Some(told) = self.calls.take(&mut rest, out)? {
            match told {
                Told::Part(stream, bytes) => self.hear_part(stream, bytes, out, events)?,
                Told::Ended(stream, code) => self.hear_end(stream, code, events)?,
                Told::Reset(..) => return Err(Malformed("the server ended a stream".into())),
            }
        }
        if !greeted && self.calls.ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, out: &mut Vec<u8>) {
        if self.lease > 0 {
            return self.ask(Ask::KeepAlive, NO_TAG, out);
        }
        // gRPC's servers end a connection that pings while no stream is open.
        if !self.asked.is_empty() || self.watch.stream > 0 || self.keeper.stream > 0 {
            self.calls.ping(out);
        }
    }
}

impl Etcd {
    /// Sends a message on the long-lived stream for such messages; the first one opens it.
    fn flow(&mut self, path: Field, message: &[u8], out: &mut Vec<u8>) {
        let flow = if matches!(path, Field::Watch) { &mut self.watch } else { &mut self.keeper };
        if flow.stream > 0 {
            return self.calls.more(flow.stream, message, out);
        }
        flow.stream = self.calls.call(path, message, false, out);
    }

    fn renew(&mut self, lease: u64, tag: u32, out: &mut Vec<u8>) {
        let mut message = vec![0x08]; // ID
        put_varint(&mut message, lease);
        self.keeper.asked.push_back((tag, Fires::Each));
        self.flow(Field::KeepAlive, &message, out);
    }

    /// A request within a transaction.
    fn step(&self, part: &Part<'_>) -> Vec<u8> {
        let mut inner = Vec::new();
        let field = match *part {
            Part::Get(key) => {
                put_range(&mut inner, key.as_bytes(), &[], 0, 0, false);
                txn::RANGE
            }
            Part::Page(key, limit) => {
                put_range(&mut inner, key.as_bytes(), &[0], limit, 0, false);
                txn::RANGE
            }
            Part::Make(key) | Part::Put(key) => {
                self.put_put(&mut inner, key, 0);
                txn::PUT
            }
        };
        txn::step(field, &inner)
    }

    fn put_put(&self, message: &mut Vec<u8>, key: &str, lease: u64) {
        put_field(message, 1, key.as_bytes());
        put_field(message, 2, &self.settings.value);
        if lease > 0 {
            message.push(0x18);
            put_varint(message, lease);
        }
    }

    fn hear_part(
        &mut self,
        stream: u32,
        content: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<(), Malformed> {
        if stream == self.watch.stream {
            self.watch.partial.extend_from_slice(content);
            while let Some(message) = take_message(&mut self.watch.partial) {
                self.hear_watch(&message, out, events)?;
            }
        } else if stream == self.keeper.stream {
            self.keeper.partial.extend_from_slice(content);
            while let Some(message) = take_message(&mut self.keeper.partial) {
                let (lease, ttl) = (number_in(&message, 2) as i64, number_in(&message, 3));
                if let Some((tag, _)) = self.keeper.asked.pop_front() {
                    events.push(Event::Done { tag, code: if ttl > 0 { 0 } else { NOT_FOUND }, value: lease });
                }
            }
        } else if let Some(call) = self.asked.get_mut(&stream)
            && call.kind != Kind::Plain
        {
            call.answer.extend_from_slice(content);
            if let Kind::Records { in_stream } = call.kind {
                let mut partial = std::mem::take(&mut call.answer);
                let mut records = 0;
                while let Some(message) = take_message(&mut partial) {
                    records += self.hear_records(&message, in_stream);
                }
                let call = self.asked.get_mut(&stream).expect("found above");
                (call.answer, call.records) = (partial, call.records + records);
            }
        }
        Ok(())
    }

    /// Handles the end of a call.
    fn hear_end(&mut self, stream: u32, mut code: i32, events: &mut Vec<Event>) -> Result<(), Malformed> {
        if stream == self.watch.stream || stream == self.keeper.stream {
            return Err(Malformed("the server ended a stream of watches or leases".into()));
        }
        let Some(call) = self.asked.remove(&stream) else { return Ok(()) };
        let message = call.answer.get(5..).unwrap_or_default();
        let number = |wanted| number_in(message, wanted);
        let mut value = 0;
        match call.kind {
            Kind::Guard if code == 0 => {
                value = txn::revision(message) as i64;
                code = if txn::held(message) { 0 } else { CHANGED };
            }
            Kind::Grant => self.lease = number(2),
            Kind::Seconds => value = number(3) as i64,
            Kind::Records { .. } => value = call.records as i64,
            Kind::Lock if code == 0 && !txn::held(message) => code = HELD,
            _ => {}
        }
        events.push(Event::Done { tag: call.tag, code, value });
        Ok(())
    }

    /// `watch_id` is field 2, `created` 3, `canceled` 4, each event is a field 11.
    fn hear_watch(
        &mut self,
        message: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<(), Malformed> {
        let (mut id, mut created, mut cancelled, mut changes) = (0, false, false, 0);
        for (field, value) in fields(message) {
            match (field, value) {
                (2, value) => id = value.number(),
                (3, Value::Number(1)) => created = true,
                (4, Value::Number(1)) => cancelled = true,
                (11, Value::Bytes(_)) => changes += 1,
                _ => {}
            }
        }
        if created && let Some((tag, fires)) = self.watch.asked.pop_front() {
            self.watches.insert(id, fires);
            let value = number_in(within(message, 1), 3) as i64;
            events.push(Event::Done { tag, code: 0, value });
        }
        if cancelled && self.watches.contains_key(&id) {
            return Err(Malformed("the server ended a watch".into()));
        }
        if changes == 0 {
            return Ok(());
        }
        match self.watches.get(&id) {
            Some(Fires::Once) => {
                self.watches.remove(&id);
                let (mut cancel, mut message) = (vec![0x08], Vec::new());
                put_varint(&mut cancel, id);
                put_field(&mut message, 2, &cancel);
                self.calls.more(self.watch.stream, &message, out);
                events.push(Event::Fired);
            }
            Some(Fires::Each) => events.extend((0..changes).map(|_| Event::Fired)),
            Some(Fires::Telling) => {
                let changes = fields(message).filter(|(field, _)| *field == 11);
                events.extend(changes.map(|(_, event)| {
                    let (number, revision, gone) = own::told(event.bytes());
                    Event::Told { number, revision, gone }
                }));
            }
            None => {} // Sent before the server knew of the cancellation.
        }
        Ok(())
    }
}

/// Writes a range request; fields that are zero or empty are left out.
fn put_range(out: &mut Vec<u8>, key: &[u8], end: &[u8], limit: u32, revision: u64, stale: bool) {
    put_field(out, 1, key);
    if !end.is_empty() {
        put_field(out, 2, end);
    }
    for (head, number) in [(0x18, u64::from(limit)), (0x20, revision), (0x38, u64::from(stale))] {
        if number > 0 {
            out.push(head);
            put_varint(out, number);
        }
    }
}

/// Takes the first complete message of a stream.
fn take_message(partial: &mut Vec<u8>) -> Option<Vec<u8>> {
    let (head, rest) = partial.split_first_chunk::<5>()?;
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let message = rest.get(..length)?.to_vec();
    partial.drain(..5 + length);
    Some(message)
}

#[cfg(test)]
mod tests;
