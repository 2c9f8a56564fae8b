//! Watches on the keys of the `kv` realm, shared by all doors that offer them. A door only encodes
//! the messages.
//!
//! A watch first catches up by reading pages of history until it reaches the current revision. It
//! is then *live* and follows the stream of changes. Read results and changes arrive on the same
//! channel in apply order, so the switch neither loses nor repeats an event. If a revision has too
//! many events for the stream, every live watch reads that revision from history.
//!
//! The realm keeps compacted history for a few seconds for watches that have been live (see
//! `ops::WAS_LIVE`).
//!
//! A live watch is suspended while its client does not read. It later resumes from history, or ends
//! if that history has been compacted. The same happens if the edge has too many events to send
//! (see `pacer`).
//!
//! Events do not visit a watch that is suspended or starts in the future. Such a watch waits in
//! `IDLE_LAYER`.

mod delivery;
mod events;
mod interval_tree;
mod pacer;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use delivery::{Delivery, Resync};
pub use events::{Events, HistoryPage};
pub use interval_tree::{Handle, IntervalTree};
use pacer::Pacer;
use quorate_api::door::{Consistency, Cx, SessionAccess, UNSENT_BYTES_MAX};
use quorate_api::{Meter, Rate};
use quorate_base::{ConnId, Nanos};
use quorate_frames::reply::{Reply, Status};

use crate::realm::ops::{self, Record};
use crate::realm::{Kv, shorten_bound};

/// The maximum number of watches per edge. The search for the watches of one event cannot be
/// interrupted, and may visit all of them.
const WATCHES_MAX: usize = 200_000;

/// The estimated memory use of a watch, excluding its keys.
const WATCH_BYTES: usize = 224;

/// The maximum number of pending history reads per connection. Each can produce a response of the
/// maximum size.
const HISTORY_READS_MAX: u16 = 8;

/// Set in the token of every read that a watch issues. Pass the results of such reads to
/// `Watches::on_read_result`.
pub const TOKEN_BIT: u64 = 1 << 63;
/// Set, in addition to `TOKEN_BIT`, in the token of the read that fetches the current revision.
const REVISION_READ_BIT: u64 = 1 << 62;

/// The events that a watch wants. Each variant has its own layer of the `IntervalTree`, so that an
/// event costs nothing for the watches that ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKinds {
    All,
    Puts,
    Deletions,
    Neither,
}

/// The layer of the `IntervalTree` that no event searches.
const IDLE_LAYER: u8 = EventKinds::Neither as u8;

/// A session that supports watches. The session chooses the watch ids, which must be below 2^62.
pub trait Watcher: Sized {
    /// If true, every watch first reads the current revision, even one that starts in the past.
    const NEEDS_CURRENT_REVISION: bool;

    fn watch_set(&mut self) -> &mut WatchSet;

    /// The group of a new watch. A client can ask for the progress of one group.
    fn group_of(&mut self, _watch_id: u64) -> u32 {
        0
    }

    /// The events that a new watch gets while it is live. A page of history has all kinds.
    fn kinds_of(&mut self, _watch_id: u64) -> EventKinds {
        EventKinds::All
    }

    /// Whether the session may respond to an event of a new watch by reading a range.
    fn causes_reads(&mut self, _watch_id: u64) -> bool {
        false
    }

    /// Whether the client has so much unread output that this watch must be suspended. The answer
    /// must be the same for all watches of a group.
    fn is_full(&mut self, cx: &mut Cx<'_>, watch_id: u64) -> bool;

    /// Appends an event in wire format. The result is shared by all watchers. The previous value
    /// must come last, because only some watchers request it. Returns the event's length without
    /// the previous value.
    fn encode(event: &Record<'_>, previous: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize;

    /// Confirms a new watch that starts at revision `next_revision`. `current_revision` is `None`
    /// if the store's revision was not read.
    fn send_created(
        &mut self,
        cx: &mut Cx<'_>,
        watch_id: u64,
        next_revision: u64,
        current_revision: Option<u64>,
    );

    /// Sends the events of one revision. Returns false if the watch needs no further events,
    /// because the session is about to cancel it.
    fn send_events(
        &mut self,
        cx: &mut Cx<'_>,
        watch_id: u64,
        revision: u64,
        events: Events<'_>,
    ) -> bool;

    /// Sends a page of history to a watch that is catching up.
    fn send_history(&mut self, cx: &mut Cx<'_>, watch_id: u64, page: &HistoryPage<'_>);

    /// Reports the end of a watch. `reason` is the realm's error, or `None` if no quorum confirmed
    /// the current revision. All events below revision `next_revision` have been sent.
    fn send_canceled(
        &mut self,
        cx: &mut Cx<'_>,
        watch_id: u64,
        reason: Option<Status>,
        next_revision: u64,
    );
}

/// The watches of one connection.
#[derive(Debug, Default)]
pub struct WatchSet {
    /// The handle of each watch, by its id.
    entries: BTreeMap<u64, Handle>,
    /// The group and the id of each watch that is not in `WatchState::Live`.
    lagging: BTreeSet<(u32, u64)>,
    /// The estimated memory use of these watches, in bytes.
    size_bytes: usize,
    /// The number of pending history reads.
    pending_history_reads: u16,
    /// The group and the id of each suspended watch. They resume in turn, when the client has read
    /// its output, or when other history reads have completed.
    suspended: BTreeSet<(u32, u64)>,
    /// The position in `suspended` after which the next watch resumes.
    resumed_group: u32,
    resumed_id: u64,
}

/// The parameters of a new watch.
#[derive(Clone, Copy, Debug)]
pub struct WatchRequest<'a> {
    pub key: &'a [u8],
    /// The end of the range, encoded as in `ops::Delete`.
    pub end: &'a [u8],
    /// The first revision to report, or 0 to start after the current revision.
    pub revision: u64,
    /// The number of events to skip at the start of `revision`.
    pub sub_revision: u32,
    /// Whether each event includes the key's previous value.
    pub with_previous: bool,
    /// The user whose permissions apply, or 0 for an anonymous client.
    pub user: u32,
}

#[derive(Debug)]
struct Watch {
    conn: ConnId,
    watch_id: u64,
    group: u32,
    kinds: EventKinds,
    causes_reads: bool,
    /// Events below this revision have been sent, or are not wanted.
    next_revision: u64,
    /// The number of events of `next_revision` that have been sent.
    sub_revision: u32,
    with_previous: bool,
    user: u32,
    /// Whether the client has been told that the watch was created.
    is_confirmed: bool,
    /// Whether the watch has fallen back from the stream of changes to the history.
    was_live: bool,
    state: WatchState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchState {
    CatchingUp,
    /// Waiting until the connection can accept more output.
    Suspended,
    Live,
}

/// All watches of one door on one edge.
#[derive(Debug, Default)]
pub struct Watches {
    ranges: IntervalTree<Watch>,
    /// The start revision and the handle of each live watch that waits for that revision.
    future_starts: BTreeSet<(u64, Handle)>,
    delivery: Delivery,
    pacer: Pacer,
    /// Set while the live watches are being sent back to the history.
    resync: Option<Resync>,
    /// Watches of closed connections. They are removed gradually, because one connection may have
    /// thousands.
    closed_sets: Vec<WatchSet>,
}

impl WatchSet {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes + self.suspended.len() * 2 * size_of::<(u32, u64)>()
    }

    fn handle(&self, watch_id: u64) -> Option<Handle> {
        self.entries.get(&watch_id).copied()
    }

    pub fn contains(&self, watch_id: u64) -> bool {
        self.entries.contains_key(&watch_id)
    }

    /// Queues a watch in `WatchState::Suspended` to be resumed later.
    fn suspend(&mut self, cx: &mut Cx<'_>, group: u32, watch_id: u64) {
        self.suspended.insert((group, watch_id));
        cx.alarm_when_drained();
    }

    /// The group and the id of the suspended watch whose turn is next.
    fn next_suspended(&self) -> Option<(u32, u64)> {
        let position = (self.resumed_group, self.resumed_id);
        let mut later = self.suspended.range((Bound::Excluded(position), Bound::Unbounded));
        later.next().or(self.suspended.first()).copied()
    }
}

impl Watches {
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Adds a watch. `consistency` applies to the read of the current revision. Returns false if
    /// the edge has too many watches, or the id is in use.
    pub fn open<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        watch_id: u64,
        request: &WatchRequest<'_>,
        consistency: Consistency,
    ) -> bool {
        let group = session.group_of(watch_id);
        let kinds = session.kinds_of(watch_id);
        let causes_reads = session.causes_reads(watch_id);
        let layer = kinds as u8;
        let watch_set = session.watch_set();
        let Entry::Vacant(entry) = watch_set.entries.entry(watch_id) else { return false };
        if self.ranges.len() >= WATCHES_MAX {
            return false;
        }

        let watch = Watch {
            conn: cx.conn,
            watch_id,
            group,
            kinds,
            causes_reads,
            next_revision: request.revision,
            sub_revision: request.sub_revision,
            with_previous: request.with_previous,
            user: request.user,
            is_confirmed: false,
            was_live: false,
            state: WatchState::CatchingUp,
        };
        let handle = match request.end {
            [] => self.ranges.insert_in(
                layer,
                request.key,
                Some(&[request.key, &[0]].concat()),
                watch,
            ),
            [0] => self.ranges.insert_in(layer, request.key, None, watch),
            end => self.ranges.insert_in(layer, request.key, Some(shorten_bound(end)), watch),
        };
        entry.insert(handle);
        watch_set.lagging.insert((group, watch_id));

        let added_bytes = self.watch_bytes(handle);
        let mut freed_bytes = 0;
        watch_set.size_bytes += added_bytes;
        cx.meter().charge_each(Rate::PARSE, added_bytes);

        // Free at least as many bytes as the new watch takes. Otherwise clients could add watches
        // faster than the cleanup removes the watches of closed connections.
        while freed_bytes < added_bytes && !self.closed_sets.is_empty() {
            freed_bytes += self.cleanup_step();
        }
        if request.revision > 0 && !S::NEEDS_CURRENT_REVISION {
            self.catch_up(session, cx, watch_id, handle);
            return true;
        }
        // Read the current revision with a history query, because such a query also makes this node
        // start publishing changes.
        let flags = if request.with_previous { ops::flag::PREV_KV } else { 0 };
        let history = ops::HistoryQuery {
            key: request.key.into(),
            end: request.end.into(),
            flags,
            ..Default::default()
        };
        let query = ops::Query::HistoryQuery(history).encode();
        let token = TOKEN_BIT | REVISION_READ_BIT | watch_id;
        cx.user = request.user;
        cx.read(Kv::ID, consistency, token, |out| out.extend_from_slice(&query));
        true
    }

    /// Cancels a watch. If it existed, returns the revision below which all its events have been
    /// sent.
    pub fn cancel<S: Watcher>(&mut self, session: &mut S, watch_id: u64) -> Option<u64> {
        let watch_set = session.watch_set();
        let handle = watch_set.entries.remove(&watch_id)?;
        watch_set.size_bytes -= self.watch_bytes(handle);

        let watch = self.remove(handle)?;
        watch_set.lagging.remove(&(watch.group, watch_id));
        watch_set.suspended.remove(&(watch.group, watch_id));
        Some(watch.next_revision)
    }

    fn remove(&mut self, handle: Handle) -> Option<Watch> {
        let watch = self.ranges.remove(handle)?;
        self.future_starts.remove(&(watch.next_revision, handle));
        Some(watch)
    }

    fn watch_bytes(&self, handle: Handle) -> usize {
        self.ranges
            .range(handle)
            .map_or(0, |(key, end)| WATCH_BYTES + key.len() + end.map_or(0, <[u8]>::len))
    }

    /// Queues the watches of a closed connection for removal by `run_background_work`.
    pub fn on_closed(&mut self, watch_set: &mut WatchSet) {
        if !watch_set.is_empty() {
            self.closed_sets.push(std::mem::take(watch_set));
        }
    }

    /// The time at which the door must call `run_background_work`.
    pub fn deadline(&self) -> Nanos {
        let has_work = !self.closed_sets.is_empty() || self.resync.is_some();
        if has_work { Nanos(0) } else { Nanos::MAX }
    }

    /// Continues `resync_all`, and removes the watches of closed connections, until the meter says
    /// to yield. Call this method from `Door::on_deadline`.
    pub fn run_background_work<S: Watcher>(&mut self, sessions: &mut impl SessionAccess<S>) {
        self.continue_resync(sessions);

        let meter = sessions.meter();
        while !self.closed_sets.is_empty() && meter.take_step() {
            meter.charge_each(Rate::PARSE, self.cleanup_step());
        }
    }

    /// Removes one watch of a closed connection, and returns the number of bytes freed.
    fn cleanup_step(&mut self) -> usize {
        let Some((_, handle)) = self.closed_sets.last_mut().and_then(|set| set.entries.pop_last())
        else {
            self.closed_sets.pop();
            return 0;
        };
        let bytes = self.watch_bytes(handle);
        self.remove(handle);
        bytes
    }

    /// Whether this watch has caught up, so that it receives the changes after `revision` as they
    /// happen.
    pub fn is_live(&self, watch_set: &WatchSet, watch_id: u64, revision: u64) -> bool {
        let watch = watch_set.handle(watch_id).and_then(|handle| self.ranges.get(handle));
        self.resync.is_none()
            && watch.is_some_and(|watch| {
                watch.state == WatchState::Live && watch.next_revision <= revision + 1
            })
    }

    /// Whether all these watches follow the stream of changes. They have then been sent all events
    /// up to the revision of the read result that the door is handling. Takes constant time.
    pub fn are_all_live(&self, watch_set: &WatchSet) -> bool {
        watch_set.lagging.is_empty() && (self.resync.is_none() || watch_set.is_empty())
    }

    /// Like `are_all_live`, for the watches of one group whose ids are at most `last_id`.
    pub fn is_group_live(&self, watch_set: &WatchSet, group: u32, last_id: u64) -> bool {
        let mut lagging = watch_set.lagging.range((group, 0)..=(group, last_id));
        self.resync.is_none() && lagging.next().is_none()
    }

    /// Reads the next page of a watch's history. Suspends the watch instead if the connection has
    /// too much unsent output or too many pending reads, or must wait for its turn.
    fn catch_up<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        watch_id: u64,
        handle: Handle,
    ) {
        if session.watch_set().pending_history_reads >= HISTORY_READS_MAX
            || session.is_full(cx, watch_id)
            || !cx.admit_history_read()
        {
            self.ranges.move_to(IDLE_LAYER, handle, cx.meter());

            let watch = self.watch_mut(handle);
            watch.set_state(WatchState::Suspended, session.watch_set());
            return session.watch_set().suspend(cx, watch.group, watch_id);
        }
        session.watch_set().pending_history_reads += 1;
        let query = self.history_query(handle);
        cx.meter().charge_each(Rate::PARSE, query.len());
        cx.user = self.watch_mut(handle).user;
        cx.read(Kv::ID, Consistency::Local, TOKEN_BIT | watch_id, |out| {
            out.extend_from_slice(&query)
        });
    }

    /// The query for a watch's next page of history.
    fn history_query(&self, handle: Handle) -> Vec<u8> {
        let (key, end) = self.ranges.range(handle).expect("a session's watch is open");
        let watch = self.ranges.get(handle).expect("a session's watch is open");
        let history = ops::HistoryQuery {
            key: key.to_vec(),
            end: end.map_or(vec![0], <[u8]>::to_vec),
            revision: watch.next_revision,
            sub_revision: watch.sub_revision,
            flags: (u16::from(watch.with_previous) * ops::flag::PREV_KV)
                | (u16::from(watch.was_live) * ops::WAS_LIVE),
        };
        ops::Query::HistoryQuery(history).encode()
    }

    fn watch_mut(&mut self, handle: Handle) -> &mut Watch {
        self.ranges.get_mut(handle).expect("a session's watch is open")
    }

    /// Resumes suspended watches in turn, while the connection can accept output. A group that is
    /// full costs one step, however many watches it has. Call this method whenever the client may
    /// have read some output, and from `Door::on_admitted`.
    #[inline]
    pub fn resume<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>) {
        if !session.watch_set().suspended.is_empty() {
            self.resume_suspended(session, cx);
        }
    }

    fn resume_suspended<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>) {
        let mut first_full_group = None;
        while session.watch_set().pending_history_reads < HISTORY_READS_MAX
            && cx.out_len() <= UNSENT_BYTES_MAX
            && let Some((group, watch_id)) = session.watch_set().next_suspended()
            && first_full_group != Some(group)
        {
            cx.meter().charge_each(Rate::RECORD, 1);

            if session.is_full(cx, watch_id) {
                session.watch_set().resumed_group = group;
                session.watch_set().resumed_id = u64::MAX;
                first_full_group = first_full_group.or(Some(group));
            } else if cx.admit_history_read() {
                session.watch_set().resumed_group = group;
                session.watch_set().resumed_id = watch_id;
                self.resume_watch(session, cx, group, watch_id);
            } else {
                return;
            }
        }

        if !session.watch_set().suspended.is_empty() {
            cx.alarm_when_drained();
        }
    }

    fn resume_watch<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        group: u32,
        watch_id: u64,
    ) {
        let watch_set = session.watch_set();
        watch_set.suspended.remove(&(group, watch_id));
        let Some(handle) = watch_set.handle(watch_id) else { return };

        let watch = self.watch_mut(handle);
        if watch.state == WatchState::Suspended {
            watch.set_state(WatchState::CatchingUp, watch_set);
            self.catch_up(session, cx, watch_id, handle);
        }
    }

    /// Handles the result of a read whose token has `TOKEN_BIT` set. `response` is `None` if the
    /// read has failed, for example because no quorum confirmed it.
    pub fn on_read_result<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        token: u64,
        response: Option<&[u8]>,
    ) {
        let watch_id = token & (REVISION_READ_BIT - 1);
        let is_revision_read = token & REVISION_READ_BIT != 0;
        let watch_set = session.watch_set();
        watch_set.pending_history_reads -= u16::from(!is_revision_read);
        if let Some(handle) = watch_set.handle(watch_id) {
            // A client may reuse the id of a cancelled watch, so even a live watch gets results.
            let start_revision = self.watch_mut(handle).next_revision;
            self.future_starts.remove(&(start_revision, handle));

            let result = match response {
                Some(reply) if is_revision_read => {
                    self.on_current_revision(session, cx, handle, reply).map_err(Some)
                }
                Some(reply) => self.on_history(session, cx, handle, reply).map_err(Some),
                None => Err(None),
            };
            if let Err(reason) = result {
                let next_revision = self.cancel(session, watch_id).unwrap_or_default();
                session.send_canceled(cx, watch_id, reason, next_revision);
            }
        }
        self.resume(session, cx);
    }

    /// Handles the response that carries the current revision. A watch without a start revision
    /// starts at the next revision.
    fn on_current_revision<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        handle: Handle,
        response: &[u8],
    ) -> Result<(), Status> {
        let current_revision = events::parse_reply(response)?.revision;
        let watch = self.watch_mut(handle);
        if watch.next_revision == 0 {
            watch.next_revision = current_revision + 1;
        }
        watch.send_created(session, cx, Some(current_revision));
        self.advance(session, cx, handle, current_revision);
        Ok(())
    }

    /// Makes the watch live if it has caught up with `revision`, which is the store's revision in
    /// the last response. Otherwise reads the next page of history.
    fn advance<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        handle: Handle,
        revision: u64,
    ) {
        let watch = self.watch_mut(handle);
        if watch.next_revision > revision {
            watch.set_state(WatchState::Live, session.watch_set());
            if watch.next_revision > revision + 1 {
                self.wait_for_start(handle, cx.meter());
            } else {
                self.activate(handle, cx.meter());
            }
        } else {
            let watch_id = watch.watch_id;
            self.catch_up(session, cx, watch_id, handle);
        }
    }

    /// Lets events find a watch.
    fn activate(&mut self, handle: Handle, meter: &Meter) {
        let layer = self.watch_mut(handle).kinds as u8;
        self.ranges.move_to(layer, handle, meter);
    }

    /// Hides a live watch from the events before its start revision.
    fn wait_for_start(&mut self, handle: Handle, meter: &Meter) {
        let start_revision = self.watch_mut(handle).next_revision;
        self.future_starts.insert((start_revision, handle));
        self.ranges.move_to(IDLE_LAYER, handle, meter);
    }

    fn on_history<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        handle: Handle,
        response: &[u8],
    ) -> Result<(), Status> {
        let watch = self.watch_mut(handle);
        let result = events::parse_reply(response);
        if result == Err(Status::FutureRevision) {
            watch.send_created(session, cx, None);
            // The watch starts in the future.
            watch.set_state(WatchState::Live, session.watch_set());
            self.wait_for_start(handle, cx.meter());
            return Ok(());
        }
        let Reply { revision, body, .. } = result?;
        let page = HistoryPage::parse(body, revision).ok_or(Status::Malformed)?;
        watch.send_created(session, cx, None);
        session.send_history(cx, watch.watch_id, &page);
        // The watch may start at a future revision, so never lower `next_revision`.
        watch.next_revision = watch.next_revision.max(page.next_revision);
        watch.sub_revision = page.sub_revision;
        self.advance(session, cx, handle, revision);
        Ok(())
    }
}

impl Watch {
    /// Whether the watch is live and still needs this revision.
    fn accepts(&self, revision: u64) -> bool {
        self.state == WatchState::Live && revision >= self.next_revision
    }

    /// `watch_set` belongs to the watch's connection.
    fn set_state(&mut self, state: WatchState, watch_set: &mut WatchSet) {
        match (self.state == WatchState::Live, state == WatchState::Live) {
            (true, false) => _ = watch_set.lagging.insert((self.group, self.watch_id)),
            (false, true) => _ = watch_set.lagging.remove(&(self.group, self.watch_id)),
            _ => {}
        }
        self.state = state;
    }

    /// Stops following the stream of changes. The watch will read history from the start of
    /// `revision`.
    fn restart_at(&mut self, revision: u64, state: WatchState, watch_set: &mut WatchSet) {
        self.set_state(state, watch_set);
        self.was_live = true;
        self.next_revision = revision;
        self.sub_revision = 0;
    }

    /// Confirms the watch to the client, unless it has been confirmed already.
    fn send_created<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        current_revision: Option<u64>,
    ) {
        if !std::mem::replace(&mut self.is_confirmed, true) {
            session.send_created(cx, self.watch_id, self.next_revision, current_revision);
        }
    }
}
