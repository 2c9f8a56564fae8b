//! The Watch service. One stream carries many watches, each with an id that is unique on that stream.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::watch::{Events, Slice, UNREAD_MAX, Want, Watcher, Watching};
use quorate_door::{Cx, Level};
use quorate_realms::kv::ops::{self, KEY_MAX, Record};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::{
    Value, fields, number_in, put_bytes, put_message, put_number, put_varint, take_varint,
};

use super::records::{Header, put_event};
use super::session::Session;
use super::{Etcd, ask, grpc};

/// The maximum size of a fragment of a watch response.
const PART: usize = 2 << 20;

/// Token bits that give the purpose of a totals query. With `COMPACTED`, the low bits hold a watch number.
const COMPACTED: u64 = 1 << 62;
const TICK: u64 = 1 << 61;
const SAY: u64 = 1 << 60;
pub(super) const OF_WATCHES: u64 = COMPACTED | TICK | SAY;

/// The watches of one connection.
#[derive(Debug, Default)]
pub(super) struct Told {
    /// The watches, by their number within the connection.
    all: BTreeMap<u64, One>,
    /// Watch numbers, by stream and watch id.
    ids: BTreeMap<(u32, i64), u64>,
    next: u64,
    /// The time of the next progress notification, or 0 if no watch wants one.
    tick: Nanos,
    /// Responses that wait for a read of the current revision. The queue keeps them in order with each other and with events.
    words: VecDeque<Word>,
}

#[derive(Debug)]
enum Word {
    /// A watch was cancelled or refused.
    Last { stream: u32, id: i64, created: bool, reason: Cow<'static, str> },
    /// A progress response. It is sent only if the stream's watches are up to date: those numbered up to `upto`, and those
    /// confirmed since.
    Progress { stream: u32, upto: u64 },
}

#[derive(Debug, Default)]
struct One {
    stream: u32,
    id: i64,
    no_puts: bool,
    no_deletions: bool,
    in_parts: bool,
    progress: bool,
    /// Whether the `created` response has been sent.
    opened: bool,
    /// Whether the watch is internal: its events wake a lock or election call instead of going to the client.
    wakes: bool,
    /// Whether no event has been sent since the last progress tick.
    is_quiet: bool,
    /// The buffered events of an incomplete revision.
    held: Vec<u8>,
}

#[derive(Debug, Default)]
struct Create<'a> {
    key: &'a [u8],
    end: &'a [u8],
    start: i64,
    before: bool,
    one: One,
}

impl Told {
    pub fn due(&self) -> Nanos {
        if self.tick == Nanos(0) { Nanos::MAX } else { self.tick }
    }
}

/// Appends a `WatchResponse`: the header, the id, and the fields that `write` appends.
fn put_response(
    out: &mut Vec<u8>,
    header: &Header,
    revision: u64,
    id: i64,
    write: impl FnOnce(&mut Vec<u8>),
) {
    header.put(out, revision);
    put_number(out, 2, id as u64);
    write(out);
}

mod field {
    pub const CREATED: u8 = 3;
    pub const CANCELED: u8 = 4;
    pub const COMPACTED: u8 = 5;
    pub const REASON: u8 = 6;
    pub const FRAGMENT: u8 = 7;
    pub const EVENTS: u8 = 11;
}

fn parse(message: &[u8]) -> Create<'_> {
    let mut create = Create::default();
    for (number, value) in fields(message) {
        let is_set = value.number() != 0;
        match (number, value) {
            (1, _) => create.key = value.bytes(),
            (2, _) => create.end = value.bytes(),
            (3, _) => create.start = value.number() as i64,
            (4, _) => create.one.progress = is_set,
            (5, Value::Bytes(mut packed)) => {
                while let Some(filter) = take_varint(&mut packed) {
                    create.one.filter(filter);
                }
            }
            (5, _) => create.one.filter(value.number()),
            (6, _) => create.before = is_set,
            (7, _) => create.one.id = value.number() as i64,
            (8, _) => create.one.in_parts = is_set,
            _ => {}
        }
    }
    create
}

impl One {
    fn filter(&mut self, filter: u64) {
        match filter {
            0 => self.no_puts = true,
            1 => self.no_deletions = true,
            _ => {}
        }
    }

    fn wants(&self, deletion: bool) -> bool {
        !(if deletion { self.no_deletions } else { self.no_puts })
    }
}

impl Session {
    pub(super) fn on_watch_message(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, message: &[u8]) {
        // The last field of a oneof wins.
        let arm = fields(message).filter(|(number, _)| (1..=3).contains(number)).last();
        match arm {
            Some((1, create)) => self.create_watch(door, cx, stream, parse(create.bytes())),
            Some((2, cancel)) => {
                let id = number_in(cancel.bytes(), 1) as i64;
                let told = &mut self.grpc().told;
                if let Some(number) = told.ids.remove(&(stream, id)) {
                    told.all.remove(&number);
                    door.watches.cancel(self, number);
                    self.say_then(cx, Word::Last { stream, id, created: false, reason: "".into() });
                }
            }
            Some(_) => {
                let upto = self.grpc().told.next;
                self.say_then(cx, Word::Progress { stream, upto });
            }
            None => {}
        }
    }

    fn create_watch(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, create: Create<'_>) {
        let Create { key, end, start, before, mut one } = create;
        let key = if key.is_empty() { &[0] } else { key };
        let told = &mut self.grpc().told;
        let refused = if start < 0 {
            "etcdserver: mvcc: required revision has been compacted"
        } else if !end.is_empty() && end != [0] && key >= end {
            "mvcc: watcher range is empty"
        } else if one.id != 0 && told.ids.contains_key(&(stream, one.id)) {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else if key.len() > KEY_MAX {
            "etcdserver: request is too large"
        } else {
            ""
        };
        if !refused.is_empty() {
            return self.say_then(cx, Word::Last { stream, id: -1, created: true, reason: refused.into() });
        }
        if one.id == 0 {
            let Some(call) = self.grpc().server.call(stream) else { return };
            let mut next = call.next_id;
            while self.grpc().told.ids.contains_key(&(stream, next)) {
                next += 1;
            }
            one.id = next;
            if let Some(call) = self.grpc().server.call(stream) {
                call.next_id = next + 1;
            }
        }
        (one.stream, one.is_quiet) = (stream, true);
        let told = &mut self.grpc().told;
        told.next += 1;
        let (number, id, progress) = (told.next, one.id, one.progress);
        told.ids.insert((stream, id), number);
        told.all.insert(number, one);
        if progress && told.tick == Nanos(0) {
            told.tick = cx.now.plus(door.config.progress);
            self.set_alarm(cx);
        }
        let want = Want { key, end, revision: start as u64, sub: 0, before, user: cx.user };
        if !door.watches.open(self, cx, number, &want, Level::Local) {
            self.drop_watch(number);
            door.counts.limits.watches_refused.add(1);
            let reason = "too many watches: see the server's limits".into();
            self.say_then(cx, Word::Last { stream, id: -1, created: true, reason });
        }
    }

    /// Opens an internal watch for changes after `revision`. Returns its number.
    pub(super) fn watch_for(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        (key, end): (&[u8], &[u8]),
        revision: u64,
    ) -> u64 {
        let told = &mut self.grpc().told;
        told.next += 1;
        let number = told.next;
        let one = One { stream, id: number as i64, wakes: true, ..One::default() };
        told.ids.insert((stream, one.id), number);
        told.all.insert(number, one);
        let want = Want { key, end, revision: revision + 1, sub: 0, before: false, user: cx.user };
        door.watches.open(self, cx, number, &want, Level::Local);
        number
    }

    fn drop_watch(&mut self, number: u64) -> Option<One> {
        let told = &mut self.grpc().told;
        let one = told.all.remove(&number)?;
        told.ids.remove(&(one.stream, one.id));
        Some(one)
    }

    fn say_then(&mut self, cx: &mut Cx<'_>, word: Word) {
        self.grpc().told.words.push_back(word);
        ask_totals(cx, SAY);
    }

    /// Cancels all watches of a stream.
    pub(super) fn end_watches(&mut self, door: &mut Etcd, stream: u32) {
        let of_stream = (stream, i64::MIN)..=(stream, i64::MAX);
        let numbers: Vec<u64> = self.grpc().told.ids.range(of_stream).map(|(_, number)| *number).collect();
        for number in numbers {
            self.drop_watch(number);
            door.watches.cancel(self, number);
        }
    }

    /// Starts the periodic progress notifications if they are due.
    pub(super) fn on_tick(&mut self, door: &Etcd, cx: &mut Cx<'_>) {
        let told = &mut self.grpc().told;
        if told.due() > cx.now {
            return;
        }
        let is_wanted = told.all.values().any(|one| one.progress);
        told.tick = if is_wanted { cx.now.plus(door.config.progress) } else { Nanos(0) };
        if is_wanted {
            ask_totals(cx, TICK);
        }
    }

    /// Sends the watch responses that waited for the current revision or the compaction revision.
    pub(super) fn on_totals_of_watches(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        token: u64,
        mut bytes: &[u8],
    ) {
        let Some(Reply { status: Status::Ok, revision, body, .. }) = Reply::take(&mut bytes) else { return };
        let header = Header::of(cx.standing());
        if token & COMPACTED != 0 {
            let Some(one) = self.drop_watch(token & !COMPACTED) else { return };
            let compacted = body.first_chunk::<8>().map_or(0, |word| u64::from_le_bytes(*word));
            return self.say(cx, one.stream, |out| {
                put_response(out, &header, 0, one.id, |out| {
                    put_number(out, field::CANCELED, 1);
                    put_number(out, field::COMPACTED, compacted);
                });
            });
        }
        if token & SAY != 0 {
            match self.grpc().told.words.pop_front() {
                Some(Word::Last { stream, id, created, reason }) => self.say(cx, stream, |out| {
                    put_response(out, &header, revision, id, |out| {
                        put_number(out, field::CREATED, u64::from(created));
                        put_number(out, field::CANCELED, 1);
                        put_bytes(out, field::REASON, reason.as_bytes());
                    });
                }),
                Some(Word::Progress { stream, upto }) => {
                    // The client applies the revision to all confirmed watches, including those confirmed after its request.
                    let told = &self.grpc().told;
                    let is_meant = |number: &u64| *number <= upto || told.all[number].opened;
                    let ids = told.ids.range((stream, i64::MIN)..=(stream, i64::MAX));
                    let numbers: Vec<u64> = ids.map(|(_, number)| *number).filter(is_meant).collect();
                    let is_live = |number: &u64| door.watches.is_live(&self.watching, *number, revision);
                    let all_are = numbers.iter().all(is_live) || planted::is(Bug::ProgressAhead);
                    if !numbers.is_empty() && all_are {
                        self.say(cx, stream, |out| put_response(out, &header, revision, -1, |_| {}));
                    }
                }
                None => {}
            }
            return;
        }
        let mut quiet = Vec::new();
        for (number, one) in &mut self.grpc().told.all {
            if one.progress && std::mem::replace(&mut one.is_quiet, true) {
                quiet.push((*number, one.stream, one.id));
            }
        }
        for (number, stream, id) in quiet {
            if door.watches.is_live(&self.watching, number, revision) {
                self.say(cx, stream, |out| put_response(out, &header, revision, id, |_| {}));
            }
        }
    }

    /// Sends encoded events as one response, or in fragments if the client allows them.
    fn say_changes<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        number: u64,
        revision: u64,
        events: impl Iterator<Item = &'a [u8]> + Clone,
    ) {
        let header = Header::of(cx.standing());
        let Some(one) = self.grpc().told.all.get_mut(&number) else { return };
        one.is_quiet = false;
        let (stream, id, in_parts) = (one.stream, one.id, one.in_parts);
        if one.wakes {
            return self.wake_recipe(cx, stream);
        }
        let mut rest = events.peekable();
        while rest.peek().is_some() {
            self.say(cx, stream, |out| {
                put_response(out, &header, revision, id, |out| {
                    let start = out.len();
                    while let Some(event) = rest.next_if(|event| {
                        !in_parts || out.len() == start || out.len() - start + event.len() < PART
                    }) {
                        out.push(field::EVENTS << 3 | 2);
                        put_varint(out, event.len() as u64);
                        out.extend_from_slice(event);
                    }
                    let goes_on = rest.peek().is_some() || (in_parts && planted::is(Bug::NoLastPart));
                    put_number(out, field::FRAGMENT, u64::from(goes_on));
                });
            });
        }
    }
}

/// Queries the totals. The reply arrives after the events of all revisions that it covers.
fn ask_totals(cx: &mut Cx<'_>, token: u64) {
    cx.user = ops::ITSELF;
    ask::ask_totals(cx, Level::Local, token);
}

impl Watcher for Session {
    const ASKS_NOW: bool = true;

    fn watching(&mut self) -> &mut Watching {
        &mut self.watching
    }

    /// A slow reader of one stream blocks only that stream.
    fn is_full(&mut self, cx: &mut Cx<'_>, number: u64) -> bool {
        let grpc = self.grpc();
        let stream = || grpc.told.all.get(&number).map_or(0, |one| one.stream);
        cx.out_len() > UNREAD_MAX
            || grpc.server.unsent() > UNREAD_MAX && grpc.server.unsent_of(stream()) > UNREAD_MAX
    }

    fn encode(event: &Record<'_>, before: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize {
        put_event(out, event, before.filter(|_| !planted::is(Bug::UntoldBefore)))
    }

    fn say_opened(&mut self, cx: &mut Cx<'_>, number: u64, _next: u64, now: Option<u64>) {
        let header = Header::of(cx.standing());
        let Some(one) = self.grpc().told.all.get_mut(&number) else { return };
        one.opened = true;
        if one.wakes {
            return;
        }
        let (stream, id) = (one.stream, one.id);
        self.say(cx, stream, |out| {
            put_response(out, &header, now.unwrap_or(0), id, |out| put_number(out, field::CREATED, 1));
        });
    }

    fn say_events(&mut self, cx: &mut Cx<'_>, number: u64, revision: u64, events: Events<'_>) {
        let Some(one) = self.grpc().told.all.get(&number) else { return };
        let filters = (one.no_puts, one.no_deletions);
        let wanted = move |(deletion, bytes)| {
            let barred = if deletion { filters.1 } else { filters.0 };
            (!barred).then_some(bytes)
        };
        self.say_changes(cx, number, revision, events.all().filter_map(wanted));
    }

    fn say_history(&mut self, cx: &mut Cx<'_>, number: u64, slice: &Slice<'_>) {
        let Some(one) = self.grpc().told.all.get_mut(&number) else { return };
        let mut held = std::mem::take(&mut one.held);
        for group in slice.all() {
            let mut rest = group.bytes;
            while let Some((event, before)) = Record::take_event(&mut rest) {
                if one.wants(event.is_deletion()) || planted::is(Bug::UnfilteredHistory) {
                    put_message(&mut held, 1, |out| {
                        put_event(out, &event, before.as_ref());
                    });
                }
            }
        }
        if slice.sub > 0 && !planted::is(Bug::SplitRevision) {
            one.held = held; // Wait for the remaining events: a revision is never split.
            return;
        }
        self.say_changes(cx, number, slice.revision, fields(&held).map(|(_, event)| event.bytes()));
    }

    fn say_ended(&mut self, cx: &mut Cx<'_>, number: u64, why: Option<Status>, _next: u64) {
        let wakes = self.grpc().told.all.get(&number).is_some_and(|one| one.wakes);
        if why == Some(Status::Compacted) && !wakes {
            return ask_totals(cx, COMPACTED | number);
        }
        let Some(One { stream, id, opened, .. }) = self.drop_watch(number) else { return };
        if wakes {
            return self.on_recipe_unwatched(cx, stream);
        }
        let reason = why.map_or(grpc::TIMED_OUT, grpc::Refusal::from).in_full().into();
        let id = if opened { id } else { -1 };
        self.say_then(cx, Word::Last { stream, id, created: !opened, reason });
    }
}
