//! The Watch service. One stream carries many watches, each with an id that is unique on that stream.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::watch::{Events, Slice, UNREAD_MAX, Want, Watcher, Watching};
use quorate_door::{Cx, Level};
use quorate_realms::kv::ops::{self, KEY_MAX, Record};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::{
    Value, fields, number_in, put_bytes, put_message, put_number, put_varint, take_varint,
};

use crate::codec::grpc;
use crate::codec::records::{Header, put_event};
use crate::realm::read_totals;
use crate::state::call::Phase;
use crate::state::lane::Etcd;
use crate::state::recipe::{Stage, read_contenders};
use crate::state::session::Session;
use crate::state::watches::{Deferred, WatchState};

/// The maximum size of a fragment of a watch response.
const PART: usize = 2 << 20;

/// Token bits that give the purpose of a totals query. With `COMPACTED`, the low bits hold a watch number.
const COMPACTED: u64 = 1 << 62;
const TICK: u64 = 1 << 61;
const DEFERRED: u64 = 1 << 60;
pub(crate) const OF_WATCHES: u64 = COMPACTED | TICK | DEFERRED;

impl Session {
    /// Handles the end of the internal watch, for example after a compaction. The call rescans and opens a new watch.
    pub(crate) fn on_recipe_unwatched(&mut self, cx: &mut Cx<'_>, stream: u32) {
        if let Some(call) = self.conn().server.call(stream)
            && let Phase::Recipe(recipe) = &mut call.phase
        {
            recipe.watch = 0;
        }
        self.wake_recipe(cx, stream);
    }

    /// Rescans the keys after a watched key has changed.
    pub(crate) fn wake_recipe(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.conn().server.call(stream) else { return };
        cx.user = call.user;
        let Phase::Recipe(recipe) = &mut call.phase else { return };
        if let Some(scan) = &mut recipe.leader_scan {
            scan.is_stale = true;
        } else if recipe.stage == Stage::Waiting {
            recipe.stage = Stage::Reading;
            read_contenders(cx, stream, recipe, Level::Local, None);
        }
    }

    pub(crate) fn on_watch_message(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, message: &[u8]) {
        // The last field of a oneof wins.
        let arm = fields(message).filter(|(number, _)| (1..=3).contains(number)).last();
        match arm {
            Some((1, create)) => self.create_watch(door, cx, stream, parse(create.bytes())),
            Some((2, cancel)) => {
                let id = number_in(cancel.bytes(), 1) as i64;
                let watches = &mut self.conn().watches;
                if let Some(number) = watches.ids.remove(&(stream, id)) {
                    self.drop_watch(number);
                    door.watches.cancel(self, number);
                    self.defer(cx, Deferred::Canceled { stream, id, created: false, reason: "".into() });
                }
            }
            Some(_) => {
                let upto = self.conn().watches.next;
                self.defer(cx, Deferred::Progress { stream, upto });
            }
            None => {}
        }
    }

    fn create_watch(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, create: Create<'_>) {
        let Create { key, end, start, before, mut watch } = create;
        let key = if key.is_empty() { &[0] } else { key };
        let watches = &mut self.conn().watches;
        let refused = if start < 0 {
            "etcdserver: mvcc: required revision has been compacted"
        } else if !end.is_empty() && end != [0] && key >= end {
            "mvcc: watcher range is empty"
        } else if watch.id != 0 && watches.ids.contains_key(&(stream, watch.id)) {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else if key.len() > KEY_MAX {
            "etcdserver: request is too large"
        } else {
            ""
        };
        if !refused.is_empty() {
            return self
                .defer(cx, Deferred::Canceled { stream, id: -1, created: true, reason: refused.into() });
        }
        if watch.id == 0 {
            let Some(call) = self.conn().server.call(stream) else { return };
            let mut next = call.next_id;
            while self.conn().watches.ids.contains_key(&(stream, next)) {
                next += 1;
            }
            watch.id = next;
            if let Some(call) = self.conn().server.call(stream) {
                call.next_id = next + 1;
            }
        }
        (watch.stream, watch.is_quiet) = (stream, true);
        let watches = &mut self.conn().watches;
        watches.next += 1;
        let (number, id, progress) = (watches.next, watch.id, watch.progress);
        watches.ids.insert((stream, id), number);
        watches.all.insert(number, watch);
        if progress && watches.tick == Nanos(0) {
            watches.tick = cx.now.plus(door.config.progress);
            self.set_alarm(cx);
        }
        let want = Want { key, end, revision: start as u64, sub: 0, before, user: cx.user };
        if !door.watches.open(self, cx, number, &want, Level::Local) {
            self.drop_watch(number);
            door.counts.limits.watches_refused.add(1);
            let reason = "too many watches: see the server's limits".into();
            self.defer(cx, Deferred::Canceled { stream, id: -1, created: true, reason });
        }
    }

    /// Opens an internal watch for changes after `revision`. Returns its number, or 0 if there are too many watches.
    pub(crate) fn watch_for(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        (key, end): (&[u8], &[u8]),
        revision: u64,
    ) -> u64 {
        let watches = &mut self.conn().watches;
        watches.next += 1;
        let number = watches.next;
        let watch = WatchState { stream, id: number as i64, is_internal: true, ..WatchState::default() };
        watches.ids.insert((stream, watch.id), number);
        watches.all.insert(number, watch);
        let want = Want { key, end, revision: revision + 1, sub: 0, before: false, user: cx.user };
        if !door.watches.open(self, cx, number, &want, Level::Local) {
            self.drop_watch(number);
            door.counts.limits.watches_refused.add(1);
            return 0;
        }
        number
    }

    fn drop_watch(&mut self, number: u64) -> Option<WatchState> {
        let watches = &mut self.conn().watches;
        let watch = watches.all.remove(&number)?;
        watches.held_bytes -= watch.held.capacity();
        watches.ids.remove(&(watch.stream, watch.id));
        Some(watch)
    }

    fn defer(&mut self, cx: &mut Cx<'_>, response: Deferred) {
        self.conn().watches.deferred.push_back(response);
        read_revision(cx, DEFERRED);
    }

    /// Cancels all watches of a stream.
    pub(crate) fn end_watches(&mut self, door: &mut Etcd, stream: u32) {
        let of_stream = (stream, i64::MIN)..=(stream, i64::MAX);
        let numbers: Vec<u64> = self.conn().watches.ids.range(of_stream).map(|(_, number)| *number).collect();
        for number in numbers {
            self.drop_watch(number);
            door.watches.cancel(self, number);
        }
    }

    /// Starts the periodic progress notifications if they are due.
    pub(crate) fn on_tick(&mut self, door: &Etcd, cx: &mut Cx<'_>) {
        let watches = &mut self.conn().watches;
        if watches.due() > cx.now {
            return;
        }
        let is_wanted = watches.all.values().any(|watch| watch.progress);
        watches.tick = if is_wanted { cx.now.plus(door.config.progress) } else { Nanos(0) };
        if is_wanted {
            read_revision(cx, TICK);
        }
    }

    /// Sends the watch responses that waited for the current revision or the compaction revision.
    pub(crate) fn on_totals_of_watches(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        token: u64,
        mut bytes: &[u8],
    ) {
        let Some(Reply { status: Status::Ok, revision, body, .. }) = Reply::take(&mut bytes) else { return };
        let header = Header::of(cx.standing());
        if token & COMPACTED != 0 {
            let Some(watch) = self.drop_watch(token & !COMPACTED) else { return };
            let compacted = body.first_chunk::<8>().map_or(0, |word| u64::from_le_bytes(*word));
            return self.send_message(cx, watch.stream, |out| {
                put_response(out, &header, 0, watch.id, |out| {
                    put_number(out, field::CANCELED, 1);
                    put_number(out, field::COMPACTED, compacted);
                });
            });
        }
        if token & DEFERRED != 0 {
            match self.conn().watches.deferred.pop_front() {
                Some(Deferred::Canceled { stream, id, created, reason }) => {
                    self.send_message(cx, stream, |out| {
                        put_response(out, &header, revision, id, |out| {
                            put_number(out, field::CREATED, u64::from(created));
                            put_number(out, field::CANCELED, 1);
                            put_bytes(out, field::REASON, reason.as_bytes());
                        });
                    })
                }
                Some(Deferred::Progress { stream, upto }) => {
                    // The client applies the revision to all confirmed watches, including those confirmed after its request.
                    let watches = &self.conn().watches;
                    let is_meant = |number: &u64| *number <= upto || watches.all[number].opened;
                    let ids = watches.ids.range((stream, i64::MIN)..=(stream, i64::MAX));
                    let numbers: Vec<u64> = ids.map(|(_, number)| *number).filter(is_meant).collect();
                    let is_live = |number: &u64| door.watches.is_live(&self.watching, *number, revision);
                    let all_are = numbers.iter().all(is_live) || planted::is(Bug::ProgressAhead);
                    if !numbers.is_empty() && all_are {
                        self.send_message(cx, stream, |out| put_response(out, &header, revision, -1, |_| {}));
                    }
                }
                None => {}
            }
            return;
        }
        let mut quiet = Vec::new();
        for (number, watch) in &mut self.conn().watches.all {
            if watch.progress && std::mem::replace(&mut watch.is_quiet, true) {
                quiet.push((*number, watch.stream, watch.id));
            }
        }
        for (number, stream, id) in quiet {
            if door.watches.is_live(&self.watching, number, revision) {
                self.send_message(cx, stream, |out| put_response(out, &header, revision, id, |_| {}));
            }
        }
    }

    /// Sends encoded events as one response, or in fragments if the client allows them.
    fn send_events<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        number: u64,
        revision: u64,
        events: impl Iterator<Item = &'a [u8]> + Clone,
    ) {
        let header = Header::of(cx.standing());
        let Some(watch) = self.conn().watches.all.get_mut(&number) else { return };
        watch.is_quiet = false;
        let (stream, id, in_parts) = (watch.stream, watch.id, watch.in_parts);
        if watch.is_internal {
            return self.wake_recipe(cx, stream);
        }
        let mut count = 0;
        let mut rest = events.inspect(|_| count += 1).peekable();
        while rest.peek().is_some() {
            self.send_message(cx, stream, |out| {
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
        self.conn().counts.events.add(count);
    }
}

#[derive(Debug, Default)]
struct Create<'a> {
    key: &'a [u8],
    end: &'a [u8],
    start: i64,
    before: bool,
    watch: WatchState,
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
            (4, _) => create.watch.progress = is_set,
            (5, Value::Bytes(mut packed)) => {
                while let Some(filter) = take_varint(&mut packed) {
                    create.watch.filter(filter);
                }
            }
            (5, _) => create.watch.filter(value.number()),
            (6, _) => create.before = is_set,
            (7, _) => create.watch.id = value.number() as i64,
            (8, _) => create.watch.in_parts = is_set,
            _ => {}
        }
    }
    create
}

/// Queries the totals. The reply arrives after the events of all revisions that it covers.
fn read_revision(cx: &mut Cx<'_>, token: u64) {
    cx.user = ops::ITSELF;
    read_totals(cx, Level::Local, token);
}

impl Watcher for Session {
    const ASKS_NOW: bool = true;

    fn watching(&mut self) -> &mut Watching {
        &mut self.watching
    }

    /// A slow reader of one stream blocks only that stream.
    fn is_full(&mut self, cx: &mut Cx<'_>, number: u64) -> bool {
        let conn = self.conn();
        let stream = || conn.watches.all.get(&number).map_or(0, |watch| watch.stream);
        cx.out_len() > UNREAD_MAX
            || conn.server.unsent() > UNREAD_MAX && conn.server.unsent_of(stream()) > UNREAD_MAX
    }

    fn encode(event: &Record<'_>, before: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize {
        put_event(out, event, before.filter(|_| !planted::is(Bug::UntoldBefore)))
    }

    fn say_opened(&mut self, cx: &mut Cx<'_>, number: u64, _next: u64, now: Option<u64>) {
        let header = Header::of(cx.standing());
        let Some(watch) = self.conn().watches.all.get_mut(&number) else { return };
        watch.opened = true;
        if watch.is_internal {
            return;
        }
        let (stream, id) = (watch.stream, watch.id);
        self.send_message(cx, stream, |out| {
            put_response(out, &header, now.unwrap_or(0), id, |out| put_number(out, field::CREATED, 1));
        });
    }

    fn say_events(&mut self, cx: &mut Cx<'_>, number: u64, revision: u64, events: Events<'_>) {
        let Some(watch) = self.conn().watches.all.get(&number) else { return };
        let filters = (watch.no_puts, watch.no_deletions);
        let wanted = move |(deletion, bytes)| {
            let barred = if deletion { filters.1 } else { filters.0 };
            (!barred).then_some(bytes)
        };
        self.send_events(cx, number, revision, events.all().filter_map(wanted));
    }

    fn say_history(&mut self, cx: &mut Cx<'_>, number: u64, slice: &Slice<'_>) {
        let watches = &mut self.conn().watches;
        let Some(watch) = watches.all.get_mut(&number) else { return };
        let mut held = std::mem::take(&mut watch.held);
        watches.held_bytes -= held.capacity();
        for group in slice.all() {
            let mut rest = group.bytes;
            while let Some((event, before)) = Record::take_event(&mut rest) {
                if watch.wants(event.is_deletion()) || planted::is(Bug::UnfilteredHistory) {
                    put_message(&mut held, 1, |out| {
                        put_event(out, &event, before.as_ref());
                    });
                }
            }
        }
        if slice.sub > 0 && !planted::is(Bug::SplitRevision) {
            watches.held_bytes += held.capacity();
            watch.held = held; // Wait for the remaining events: a revision is never split.
            return;
        }
        self.send_events(cx, number, slice.revision, fields(&held).map(|(_, event)| event.bytes()));
    }

    fn say_ended(&mut self, cx: &mut Cx<'_>, number: u64, why: Option<Status>, _next: u64) {
        let is_internal = self.conn().watches.all.get(&number).is_some_and(|watch| watch.is_internal);
        if why == Some(Status::Compacted) && !is_internal {
            return read_revision(cx, COMPACTED | number);
        }
        let Some(WatchState { stream, id, opened, .. }) = self.drop_watch(number) else { return };
        if is_internal {
            return self.on_recipe_unwatched(cx, stream);
        }
        let reason = why.map_or(grpc::TIMED_OUT, grpc::Refusal::from).in_full().into();
        let id = if opened { id } else { -1 };
        self.defer(cx, Deferred::Canceled { stream, id, created: !opened, reason });
    }
}
