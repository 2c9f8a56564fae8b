//! The Watch service. One stream carries many watches, each with an id that is unique on that
//! stream.

use quorate_api::Rate;
use quorate_api::door::{Consistency, Cx, UNSENT_BYTES_MAX};
use quorate_base::Nanos;
use quorate_base::work::COMMAND_COST;
use quorate_codecs::etcd::{self, WatchCancelRequest, WatchCreateRequest, WatchResponse};
use quorate_codecs::protobuf::{
    Value, fields, number_in, put_bytes, put_message, put_number, put_prefix, take_varint,
};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::ops::{self, KEY_MAX, Record};
use quorate_kv::watch::{EventKinds, Events, HistoryPage, WatchRequest, WatchSet, Watcher};

use crate::door::codec::grpc::{self, RpcResult, code, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::records::{Header, put_event};
use crate::door::realm::read;
use crate::door::services::election;
use crate::door::state::call::Phase;
use crate::door::state::edge::Etcd;
use crate::door::state::recipe::ContenderStep;
use crate::door::state::session::{Connection, Session};
use crate::door::state::watches::{DeferredResponse, WatchState};

/// The size in bytes at which a watch response is split into fragments, if the client allows that.
const FRAGMENT_SIZE_MAX: usize = 2 << 20;

/// Marks the token of a query for the compaction revision, which a watch that was cancelled by a
/// compaction must report. The low bits hold the watch's number (see `WatchTable`).
const TOKEN_COMPACTED: u64 = 1 << 62;
/// Marks the token of a query for the revision that the periodic progress notifications report.
const TOKEN_TICK: u64 = 1 << 61;
/// Marks the token of a query for the revision that the next `DeferredResponse` reports.
const TOKEN_DEFERRED: u64 = 1 << 60;
pub(crate) const TOKEN_WATCH_MASK: u64 = TOKEN_COMPACTED | TOKEN_TICK | TOKEN_DEFERRED;

/// The work of adding a watch to all its tables, or of removing it.
const WATCH_COST: usize = 2 * COMMAND_COST;

impl Session {
    /// Passes the encoded events of an internal watch to its lock or election call.
    fn on_internal_events<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        mut events: impl Iterator<Item = &'a [u8]>,
    ) {
        if self.method(stream) == Some(Method::Observe) {
            events.for_each(|event| self.on_candidate_event(cx, stream, event));
        } else if events.any(election::is_deletion) {
            self.wake_contender(cx, stream);
        }
    }

    /// Whether a lock or election call waits for its watch. Once it reads its keys again, it
    /// ignores all events, and then replaces the watch.
    fn awaits_events(&mut self, stream: u32) -> bool {
        match self.call(stream).map(|call| &call.phase) {
            Some(Phase::Observing(observer)) => observer.search.is_none(),
            Some(Phase::Contending(contender)) => contender.step == ContenderStep::Waiting,
            _ => false,
        }
    }

    /// Makes a lock or election call read its keys again after its watch has ended, for example
    /// because of a compaction.
    fn on_internal_watch_ended(&mut self, cx: &mut Cx<'_>, stream: u32) {
        match self.method(stream) {
            Some(Method::Observe) => self.wake_observer(cx, stream),
            _ => self.wake_contender(cx, stream),
        }
    }

    pub(crate) fn on_watch_message(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        message: &[u8],
    ) {
        // If several variants of a `oneof` are present, protobuf uses the last one.
        let variant = fields(message)
            .filter(|(number, _)| {
                (etcd::WatchRequest::CREATE..=etcd::WatchRequest::PROGRESS).contains(number)
            })
            .last();

        match variant {
            Some((etcd::WatchRequest::CREATE, create)) => {
                self.create_watch(door, cx, stream, parse_create(create.bytes()))
            }
            Some((etcd::WatchRequest::CANCEL, cancel)) => {
                let id = number_in(cancel.bytes(), WatchCancelRequest::WATCH_ID) as i64;
                self.on_cancel_request(door, cx, stream, id);
            }
            Some(_) if self.conn().watches.any_watch(stream).is_some() => {
                let last_number = self.conn().watches.last_number;
                let ended_count = self.ended_watch_count(stream);
                let response = DeferredResponse::Progress { stream, last_number, ended_count };
                self.defer_response(cx, response);
            }
            _ => {}
        }
    }

    fn on_cancel_request(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, id: i64) {
        let watches = &self.conn().watches;
        let Some(&watch_number) = watches.numbers_by_id.get(&(stream, id)) else { return };

        // Clients match `created` responses to their requests by order, so none may be missing.
        if !watches.by_number[&watch_number].is_created {
            self.defer_response(cx, DeferredResponse::Created { stream, id });
        }

        self.cancel_watch(door, cx, watch_number);
        let response = DeferredResponse::Canceled { stream, id, created: false, reason: "".into() };
        self.defer_response(cx, response);
    }

    fn ended_watch_count(&mut self, stream: u32) -> u32 {
        self.call(stream).map_or(0, |call| call.ended_watch_count)
    }

    fn create_watch(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        create: CreateRequest<'_>,
    ) {
        let CreateRequest { key, end, start_revision, prev_kv, mut watch } = create;
        let key = if key.is_empty() { &[0] } else { key };
        let watches = &mut self.conn().watches;

        let error = if start_revision < 0 {
            "etcdserver: mvcc: required revision has been compacted"
        } else if !end.is_empty() && end != [0] && key >= end {
            "mvcc: watcher range is empty"
        } else if watch.id != 0 && watches.numbers_by_id.contains_key(&(stream, watch.id)) {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else if key.len() > KEY_MAX {
            "etcdserver: request is too large"
        } else {
            ""
        };
        if !error.is_empty() {
            return self.defer_response(
                cx,
                DeferredResponse::Canceled { stream, id: -1, created: true, reason: error.into() },
            );
        }

        if watch.id == 0 {
            let Connection { server, watches, .. } = self.conn();
            let Some(call) = server.call_mut(stream) else { return };
            while watches.numbers_by_id.contains_key(&(stream, call.next_watch_id)) {
                cx.meter().charge_each(Rate::RECORD, 1);
                call.next_watch_id += 1;
            }
            watch.id = call.next_watch_id;
            call.next_watch_id += 1;
        }

        let watches = &mut self.conn().watches;
        if watch.progress_notify && watches.next_progress_at == Nanos(0) {
            watches.next_progress_at = cx.now.plus(door.config.progress_interval);
            self.set_alarm(cx);
        }

        let revision = start_revision as u64;
        let request = WatchRequest {
            key,
            end,
            revision,
            sub_revision: 0,
            with_previous: prev_kv,
            user: cx.user,
        };
        if self.open_watch(door, cx, WatchState { stream, is_idle: true, ..watch }, &request) == 0 {
            let reason = "too many watches: see the server's limits".into();
            self.defer_response(
                cx,
                DeferredResponse::Canceled { stream, id: -1, created: true, reason },
            );
        }
    }

    /// Opens the watch on which a lock or election call waits for changes after `revision`.
    pub(crate) fn open_internal_watch(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        (key, end): (&[u8], &[u8]),
        revision: u64,
    ) -> RpcResult {
        let id = self.conn().watches.last_number as i64 + 1;
        // A contender waits only for a deletion.
        let no_puts = self.method(stream) != Some(Method::Observe);
        let request = WatchRequest {
            key,
            end,
            revision: revision + 1,
            sub_revision: 0,
            with_previous: false,
            user: cx.user,
        };
        match self.open_watch(
            door,
            cx,
            WatchState { stream, id, no_puts, is_internal: true, ..WatchState::default() },
            &request,
        ) {
            0 => Err(rpc_error(
                code::RESOURCE_EXHAUSTED,
                "too many watches: see the server's limits",
            )),
            _ => Ok(()),
        }
    }

    /// Opens a watch. Returns its number (see `WatchTable`), or 0 if there are too many watches.
    fn open_watch(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        watch: WatchState,
        request: &WatchRequest<'_>,
    ) -> u64 {
        cx.meter().charge(WATCH_COST);
        let watches = &mut self.conn().watches;
        watches.last_number += 1;
        let watch_number = watches.last_number;
        watches.numbers_by_id.insert((watch.stream, watch.id), watch_number);
        watches.by_number.insert(watch_number, watch);
        if !door.watches.open(self, cx, watch_number, request, Consistency::Local) {
            self.conn().watches.remove(watch_number);
            door.metrics.limits.watches_rejected.add(1);
            return 0;
        }
        watch_number
    }

    fn cancel_watch(&mut self, door: &mut Etcd, cx: &Cx<'_>, watch_number: u64) {
        cx.meter().charge(WATCH_COST);
        self.conn().watches.remove(watch_number);
        door.watches.cancel(self, watch_number);
    }

    /// Queues a response, which is sent once the current revision has been read.
    fn defer_response(&mut self, cx: &mut Cx<'_>, response: DeferredResponse) {
        self.conn().watches.deferred_responses.push_back(response);
        read_revision(cx, TOKEN_DEFERRED);
    }

    /// Cancels all watches of a stream. If it has several, some may remain until a later turn.
    pub(crate) fn cancel_watches(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        while let Some(watch_number) = self.conn().watches.any_watch(stream) {
            self.cancel_watch(door, cx, watch_number);

            let watches = &mut self.conn().watches;
            if cx.meter().should_yield() && watches.any_watch(stream).is_some() {
                watches.abandoned_streams.push(stream);
                return cx.alarm_when_admitted();
            }
        }
    }

    /// Continues the work that `cancel_watches` has left.
    pub(crate) fn cancel_abandoned_watches(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        while let Some(stream) = self.conn().watches.abandoned_streams.pop() {
            self.cancel_watches(door, cx, stream);
            if cx.meter().should_yield() {
                return cx.alarm_when_admitted();
            }
        }
    }

    /// Starts the periodic progress notifications if they are due.
    pub(crate) fn on_progress_tick(&mut self, door: &Etcd, cx: &mut Cx<'_>) {
        let watches = &mut self.conn().watches;
        if watches.deadline() > cx.now {
            return;
        }

        cx.meter().charge_each(Rate::ITEM, watches.by_number.len());
        let wants_progress = watches.by_number.values().any(|watch| watch.progress_notify);
        watches.next_progress_at =
            if wants_progress { cx.now.plus(door.config.progress_interval) } else { Nanos(0) };
        if wants_progress && watches.next_notified_number == 0 {
            read_revision(cx, TOKEN_TICK);
        }
    }

    /// Sends the watch responses that waited for the current revision or the compaction revision.
    pub(crate) fn on_watch_totals(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        token: u64,
        mut bytes: &[u8],
    ) {
        let Some(Reply { status: Status::Ok, revision, body, .. }) = Reply::decode(&mut bytes)
        else {
            self.conn().watches.next_notified_number = 0;
            return;
        };

        if token & TOKEN_COMPACTED != 0 {
            let Some(watch) = self.conn().watches.remove(token & !TOKEN_COMPACTED) else { return };
            let compact_revision =
                body.first_chunk::<8>().map_or(0, |word| u64::from_le_bytes(*word));
            return self.send_watch_response(cx, watch.stream, 0, watch.id, |out| {
                put_number(out, WatchResponse::CANCELED, 1);
                put_number(out, WatchResponse::COMPACT_REVISION, compact_revision);
            });
        }

        if token & TOKEN_DEFERRED != 0 {
            return self.send_deferred_response(door, cx, revision);
        }

        self.notify_idle_watches(door, cx, revision);
    }

    fn send_deferred_response(&mut self, door: &Etcd, cx: &mut Cx<'_>, revision: u64) {
        match self.conn().watches.deferred_responses.pop_front() {
            Some(DeferredResponse::Created { stream, id }) => {
                self.send_watch_response(cx, stream, revision, id, |out| {
                    put_number(out, WatchResponse::CREATED, 1);
                });
            }
            Some(DeferredResponse::Canceled { stream, id, created, reason }) => {
                self.send_watch_response(cx, stream, revision, id, |out| {
                    put_number(out, WatchResponse::CREATED, u64::from(created));
                    put_number(out, WatchResponse::CANCELED, 1);
                    put_bytes(out, WatchResponse::CANCEL_REASON, reason.as_bytes());
                });
            }
            Some(DeferredResponse::Progress { stream, last_number, ended_count }) => {
                // The client learns only after this response that a watch has ended meanwhile.
                let is_outdated = self.ended_watch_count(stream) != ended_count;

                // The client takes the revision as the progress of every watch whose creation
                // has been confirmed, even after its progress request. So send the response
                // only if all those watches have caught up.
                let watches = &self.conn().watches;
                let last_number = last_number.max(watches.last_created_number);
                if !is_outdated
                    && watches.can_report(stream, revision)
                    && door.watches.is_group_live(&self.watch_set, stream, last_number)
                {
                    self.send_watch_response(cx, stream, revision, -1, |_| {});
                }
            }
            None => {}
        }
    }

    /// Reports progress to each watch that asks for it and has had no events since the last report.
    /// If the slice ends first, the round continues after another read of the revision.
    fn notify_idle_watches(&mut self, door: &Etcd, cx: &mut Cx<'_>, revision: u64) {
        let mut next_number = std::mem::take(&mut self.conn().watches.next_notified_number);
        while let Some((&watch_number, watch)) =
            self.conn().watches.by_number.range_mut(next_number..).next()
        {
            next_number = watch_number + 1;
            let WatchState { stream, id, .. } = *watch;
            if watch.progress_notify
                && std::mem::replace(&mut watch.is_idle, true)
                && door.watches.is_live(&self.watch_set, watch_number, revision)
            {
                self.send_watch_response(cx, stream, revision, id, |_| {});
                cx.meter().charge(COMMAND_COST);
            }

            if !cx.meter().take_step() {
                self.conn().watches.next_notified_number = next_number;
                return read_revision(cx, TOKEN_TICK);
            }
        }
    }

    /// Sends a `WatchResponse`: the header, the watch id, and the fields that `write` appends.
    fn send_watch_response(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        revision: u64,
        id: i64,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let watches = &mut self.conn().watches;
        watches.reported_revision = watches.reported_revision.max(revision);

        let header = Header::new(cx.cluster_view());
        self.send_message(cx, stream, |out| {
            header.put(out, revision);
            put_number(out, WatchResponse::WATCH_ID, id as u64);
            write(out);
        });
    }

    /// Sends encoded events as one response, or in fragments if the client allows them.
    fn send_events<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        watch_number: u64,
        revision: u64,
        events: impl Iterator<Item = &'a [u8]> + Clone,
    ) {
        let Some(watch) = self.conn().watches.by_number.get_mut(&watch_number) else { return };
        watch.is_idle = false;
        let stream = watch.stream;
        let id = watch.id;
        let fragment = watch.fragment;

        if watch.is_internal {
            return self.on_internal_events(cx, stream, events);
        }

        let mut event_count = 0;
        let mut rest = events.inspect(|_| event_count += 1).peekable();
        while rest.peek().is_some() {
            self.send_watch_response(cx, stream, revision, id, |out| {
                let start = out.len();
                while let Some(event) = rest.next_if(|event| {
                    !fragment
                        || out.len() == start
                        || out.len() - start + event.len() < FRAGMENT_SIZE_MAX
                }) {
                    put_prefix(out, WatchResponse::EVENTS, event.len());
                    out.extend_from_slice(event);
                }
                let has_more = rest.peek().is_some();
                put_number(out, WatchResponse::FRAGMENT, u64::from(has_more));
            });
        }

        self.conn().metrics.events.add(event_count);
    }
}

#[derive(Debug, Default)]
struct CreateRequest<'a> {
    key: &'a [u8],
    end: &'a [u8],
    start_revision: i64,
    prev_kv: bool,
    watch: WatchState,
}

fn parse_create(message: &[u8]) -> CreateRequest<'_> {
    let mut create = CreateRequest::default();
    for (number, value) in fields(message) {
        let is_set = value.number() != 0;
        match (number, value) {
            (WatchCreateRequest::KEY, _) => create.key = value.bytes(),
            (WatchCreateRequest::RANGE_END, _) => create.end = value.bytes(),
            (WatchCreateRequest::START_REVISION, _) => {
                create.start_revision = value.number() as i64
            }
            (WatchCreateRequest::PROGRESS_NOTIFY, _) => create.watch.progress_notify = is_set,
            (WatchCreateRequest::FILTERS, Value::Bytes(mut packed)) => {
                while let Some(filter) = take_varint(&mut packed) {
                    create.watch.add_filter(filter);
                }
            }
            (WatchCreateRequest::FILTERS, _) => create.watch.add_filter(value.number()),
            (WatchCreateRequest::PREV_KV, _) => create.prev_kv = is_set,
            (WatchCreateRequest::WATCH_ID, _) => create.watch.id = value.number() as i64,
            (WatchCreateRequest::FRAGMENT, _) => create.watch.fragment = is_set,
            _ => {}
        }
    }
    create
}

/// Queries the current revision and the compaction revision. The reply arrives only after all watch
/// events up to that current revision.
fn read_revision(cx: &mut Cx<'_>, token: u64) {
    cx.user = ops::INTERNAL_USER;
    read(cx, Consistency::Local, token, ops::Query::Totals);
}

impl Watcher for Session {
    const NEEDS_CURRENT_REVISION: bool = true;

    fn watch_set(&mut self) -> &mut WatchSet {
        &mut self.watch_set
    }

    fn group_of(&mut self, watch_number: u64) -> u32 {
        self.conn().watches.stream_of(watch_number)
    }

    fn kinds_of(&mut self, watch_number: u64) -> EventKinds {
        self.conn().watches.by_number.get(&watch_number).map_or(EventKinds::All, WatchState::kinds)
    }

    fn causes_reads(&mut self, watch_number: u64) -> bool {
        self.conn().watches.by_number.get(&watch_number).is_some_and(|watch| watch.is_internal)
    }

    /// Whether the connection, or the stream of the given watch, has too much unsent output. A
    /// client that reads one stream slowly blocks only that stream.
    fn is_full(&mut self, cx: &mut Cx<'_>, watch_number: u64) -> bool {
        let conn = self.conn();
        if cx.out_len() > UNSENT_BYTES_MAX {
            return true;
        }
        if conn.server.unsent_bytes() <= UNSENT_BYTES_MAX && conn.http_streams.is_empty() {
            return false;
        }

        let stream = conn.watches.stream_of(watch_number);
        conn.server.stream_unsent_bytes(stream) > UNSENT_BYTES_MAX || conn.is_converting(stream)
    }

    fn encode(event: &Record<'_>, prev_kv: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize {
        put_event(out, event, prev_kv)
    }

    fn send_created(
        &mut self,
        cx: &mut Cx<'_>,
        watch_number: u64,
        next_revision: u64,
        current_revision: Option<u64>,
    ) {
        let watches = &mut self.conn().watches;
        let Some(watch) = watches.by_number.get_mut(&watch_number) else { return };
        watch.is_created = true;
        watch.start_revision = next_revision;
        watches.last_created_number = watches.last_created_number.max(watch_number);
        if next_revision > current_revision.unwrap_or(0) + 1 {
            watches.future_starts.insert((watch.stream, next_revision, watch_number));
        }

        if watch.is_internal {
            return;
        }
        let stream = watch.stream;
        let id = watch.id;
        self.send_watch_response(cx, stream, current_revision.unwrap_or(0), id, |out| {
            put_number(out, WatchResponse::CREATED, 1)
        });
    }

    fn send_events(
        &mut self,
        cx: &mut Cx<'_>,
        watch_number: u64,
        revision: u64,
        events: Events<'_>,
    ) -> bool {
        let Some(watch) = self.conn().watches.by_number.get(&watch_number) else { return false };
        let WatchState { stream, no_puts, no_deletions, is_internal, .. } = *watch;
        let apply_filters = move |(is_deletion, bytes)| {
            let is_filtered = if is_deletion { no_deletions } else { no_puts };
            (!is_filtered).then_some(bytes)
        };
        self.send_events(cx, watch_number, revision, events.iter().filter_map(apply_filters));
        !is_internal || self.awaits_events(stream)
    }

    fn send_history(&mut self, cx: &mut Cx<'_>, watch_number: u64, page: &HistoryPage<'_>) {
        let watches = &mut self.conn().watches;
        let Some(watch) = watches.by_number.get_mut(&watch_number) else { return };
        let mut events_buffer = std::mem::take(&mut watch.buffered_events);
        watches.buffered_bytes -= events_buffer.capacity();

        cx.meter().charge_each(Rate::TRANSFER, page.groups.len());
        for group in page.iter() {
            let mut rest = group.bytes;
            while let Some((event, prev_kv)) = Record::decode_event(&mut rest) {
                if watch.accepts(event.is_deletion()) {
                    put_message(&mut events_buffer, WatchResponse::EVENTS, |out| {
                        put_event(out, &event, prev_kv.as_ref());
                    });
                }
            }
        }

        if page.sub_revision > 0 {
            watches.buffered_bytes += events_buffer.capacity();
            // Wait for the remaining events: a revision is never split.
            watch.buffered_events = events_buffer;
            return;
        }

        self.send_events(
            cx,
            watch_number,
            page.revision,
            fields(&events_buffer).map(|(_, event)| event.bytes()),
        );
    }

    fn send_canceled(
        &mut self,
        cx: &mut Cx<'_>,
        watch_number: u64,
        status: Option<Status>,
        _next: u64,
    ) {
        let Some(watch) = self.conn().watches.by_number.get(&watch_number) else { return };
        let WatchState { stream, id, is_created, is_internal, .. } = *watch;
        if let Some(call) = self.call(stream) {
            call.ended_watch_count = call.ended_watch_count.wrapping_add(1);
        }

        if status == Some(Status::Compacted) && !is_internal {
            return read_revision(cx, TOKEN_COMPACTED | watch_number);
        }

        self.conn().watches.remove(watch_number);
        if is_internal {
            return self.on_internal_watch_ended(cx, stream);
        }
        let reason =
            status.map_or(grpc::TIMED_OUT, grpc::Rejection::from).to_rpc_error_string().into();
        let id = if is_created { id } else { -1 };
        self.defer_response(
            cx,
            DeferredResponse::Canceled { stream, id, created: !is_created, reason },
        );
    }
}
