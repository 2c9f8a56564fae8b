//! Passes the changes of commands to the live watches. Each walk over events or watches yields by
//! its meter, and continues in the edge's next turn.

use quorate_api::door::SessionAccess;
use quorate_api::{Meter, Rate};

use super::events::Hit;
use super::pacer::Pacer;
use super::{
    EventKinds, Events, Handle, IDLE_LAYER, IntervalTree, WATCHES_MAX, Watch, WatchState, Watcher,
    Watches,
};
use crate::realm::ops::{self, EventGroup, Record};

/// The maximum number of pairs of an event and a matching watch in one command. It bounds the size
/// of `Delivery::hits`, and the time that later responses wait. If a command has more, each watch
/// reads the remaining revisions from the history.
const MATCHES_MAX: usize = WATCHES_MAX;

/// How far the delivery of one command's changes has progressed.
#[derive(Debug, Default)]
pub(super) struct Delivery {
    /// The offset of the current event group in the changes.
    group_offset: usize,
    /// The offset in that group of the first event that has not been matched.
    event_offset: usize,
    /// The number of the command's matches, including those with watches that do not need them.
    match_count: usize,
    /// The group's needed matches. Once complete, they are sorted by connection, watch and event.
    hits: Vec<Hit>,
    /// The encoded events to which `hits` refer.
    events: Vec<u8>,
    sent_hit_count: usize,
    /// Whether the watches read the rest of the changes from the history.
    is_abandoned: bool,
}

/// A walk that sends all live watches back to the history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resync {
    next_handle: Handle,
    /// The watches have received all events below this revision.
    revision: u64,
}

impl Delivery {
    fn begin_group(&mut self, offset: usize) {
        self.group_offset = offset;
        self.event_offset = 0;
        self.hits.clear();
        self.events.clear();
        self.sent_hit_count = 0;
        self.is_abandoned = false;
    }

    /// Matches the group's remaining events against the watches, unless there are more than
    /// `MATCHES_MAX` matches. Returns false if it must continue in the next turn.
    fn find_hits<S: Watcher>(
        &mut self,
        ranges: &IntervalTree<Watch>,
        group: &EventGroup<'_>,
        meter: &Meter,
    ) -> bool {
        let mut rest = &group.bytes[self.event_offset..];
        while self.match_count <= MATCHES_MAX
            && let Some((event, previous)) = Record::decode_event(&mut rest)
        {
            let first_hit = self.hits.len();
            self.add_hits(ranges, &event, group.revision, meter);
            self.encode::<S>(&event, previous.as_ref(), first_hit, meter);
            self.event_offset = group.bytes.len() - rest.len();

            if rest.is_empty() {
                meter.charge_each(Rate::ITEM, self.hits.len());
                self.hits.sort_unstable();
            } else if meter.should_yield() {
                return false;
            }
        }
        true
    }

    /// Adds a hit for each watch that needs this event.
    fn add_hits(
        &mut self,
        ranges: &IntervalTree<Watch>,
        event: &Record<'_>,
        revision: u64,
        meter: &Meter,
    ) {
        let own_kind = if event.is_deletion() { EventKinds::Deletions } else { EventKinds::Puts };
        for kinds in [EventKinds::All, own_kind] {
            ranges.find_in(kinds as u8, event.key, meter, |handle, watch| {
                self.match_count += 1;
                if watch.accepts(revision) {
                    let conn = watch.conn;
                    self.hits.push(Hit { conn, handle, offsets: [0; 3], is_deletion: false });
                }
            });
        }
    }

    /// Encodes an event for its hits, which begin at `first_hit`.
    fn encode<S: Watcher>(
        &mut self,
        event: &Record<'_>,
        previous: Option<&Record<'_>>,
        first_hit: usize,
        meter: &Meter,
    ) {
        if first_hit == self.hits.len() {
            return;
        }

        let start = self.events.len();
        let end = start + S::encode(event, previous, &mut self.events);
        meter.charge_each(Rate::TRANSFER, self.events.len() - start);

        let offsets = [start, end, self.events.len()].map(|offset| offset as u32);
        for hit in &mut self.hits[first_hit..] {
            hit.offsets = offsets;
            hit.is_deletion = event.is_deletion();
        }
    }

    /// Sends the remaining hits. Returns false if it must continue in the next turn.
    fn send_hits<S: Watcher>(
        &mut self,
        ranges: &mut IntervalTree<Watch>,
        pacer: &mut Pacer,
        revision: u64,
        sessions: &mut impl SessionAccess<S>,
    ) -> bool {
        for hits in self.hits[self.sent_hit_count..].chunk_by(|a, b| a.handle == b.handle) {
            if !sessions.meter().take_step() {
                return false;
            }

            // Since the last turn, the watch may have been closed and its handle reused.
            let watch = ranges.get_mut(hits[0].handle).filter(|watch| watch.accepts(revision));
            if let Some(watch) = watch {
                let events = Events::new(hits, &self.events, watch.with_previous);
                if !watch.deliver(revision, events, pacer, sessions) {
                    ranges.move_to(IDLE_LAYER, hits[0].handle, &sessions.meter());
                }
            }
            self.sent_hit_count += hits.len();
        }
        true
    }
}

impl Watch {
    /// Returns whether the next events must visit this watch.
    fn deliver<S: Watcher>(
        &mut self,
        revision: u64,
        events: Events<'_>,
        pacer: &mut Pacer,
        sessions: &mut impl SessionAccess<S>,
    ) -> bool {
        let mut needs_events = false;
        sessions.with_session(self.conn, |session: &mut S, cx| {
            let is_full = session.is_full(cx, self.watch_id);
            let event_bytes = events.iter().map(|(_, bytes)| bytes.len()).sum();
            let must_wait = !is_full
                && (self.causes_reads && !pacer.try_cause_read(cx.now)
                    || !pacer.try_send(cx.now, event_bytes, cx.is_contended()));
            if must_wait {
                cx.request_step();
            }

            if is_full || must_wait {
                self.restart_at(revision, WatchState::Suspended, session.watch_set());
                return session.watch_set().suspend(cx, self.group, self.watch_id);
            }

            needs_events = session.send_events(cx, self.watch_id, revision, events);
            self.next_revision = revision + 1;
        });
        needs_events
    }
}

impl Watches {
    /// Delivers one command's changes. Each event group holds one revision, and a watch receives
    /// the whole group at once. Returns false if the caller must call this method again with the
    /// same changes.
    pub fn on_changes<S: Watcher>(
        &mut self,
        changes: &[u8],
        sessions: &mut impl SessionAccess<S>,
    ) -> bool {
        let is_done = self.continue_resync(sessions)
            && (self.ranges.is_empty()
                || self.delivery.is_abandoned
                || self.deliver_groups(changes, sessions));
        if is_done {
            self.delivery.begin_group(0);
            self.delivery.match_count = 0;
        }
        is_done
    }

    fn deliver_groups<S: Watcher>(
        &mut self,
        changes: &[u8],
        sessions: &mut impl SessionAccess<S>,
    ) -> bool {
        let meter = sessions.meter();
        let mut rest = &changes[self.delivery.group_offset..];
        while let Some(group) = EventGroup::decode(&mut rest) {
            self.pacer.set_revision(group.revision);
            if !self.start_watches(group.revision, &meter)
                || !self.delivery.find_hits::<S>(&self.ranges, &group, &meter)
            {
                return false;
            }

            if group.event_count == ops::EVENTS_OMITTED || self.delivery.match_count > MATCHES_MAX {
                // No watch is live after this walk, so the later groups have no receiver.
                self.delivery.is_abandoned = true;
                return self.begin_resync(group.revision, sessions);
            }

            if !self.delivery.send_hits(&mut self.ranges, &mut self.pacer, group.revision, sessions)
            {
                return false;
            }
            self.delivery.begin_group(changes.len() - rest.len());
            if !rest.is_empty() && meter.should_yield() {
                return false;
            }
        }
        true
    }

    /// Activates the watches that have waited for this revision. Returns false if it must continue
    /// in the next turn.
    fn start_watches(&mut self, revision: u64, meter: &Meter) -> bool {
        while let Some(&(start_revision, handle)) = self.future_starts.first()
            && start_revision <= revision
        {
            if !meter.take_step() {
                return false;
            }

            self.future_starts.pop_first();
            self.activate(handle, meter);
        }
        true
    }

    /// Makes all live watches read from history the changes that they missed because a snapshot
    /// replaced the state. This may leave work for `run_background_work`.
    pub fn resync_all<S: Watcher>(&mut self, sessions: &mut impl SessionAccess<S>) {
        self.begin_resync(0, sessions);
    }

    fn begin_resync<S: Watcher>(
        &mut self,
        revision: u64,
        sessions: &mut impl SessionAccess<S>,
    ) -> bool {
        self.resync = Some(Resync { next_handle: Handle::default(), revision });
        self.continue_resync(sessions)
    }

    /// Returns false if the walk must continue in the next turn.
    pub(super) fn continue_resync<S: Watcher>(
        &mut self,
        sessions: &mut impl SessionAccess<S>,
    ) -> bool {
        let Some(Resync { next_handle, revision }) = self.resync.take() else { return true };

        let meter = sessions.meter();
        for handle in self.ranges.handles_from(next_handle) {
            if meter.should_yield() {
                self.resync = Some(Resync { next_handle: handle, revision });
                return false;
            }

            meter.charge_each(Rate::ITEM, 1);
            self.resync_watch(handle, revision, sessions);
        }
        true
    }

    /// Switches a live watch back to reading history, starting at `revision`. A watch that starts
    /// later keeps its position. It reads the history all the same, because that read checks its
    /// user's permissions, which may have changed.
    fn resync_watch<S: Watcher>(
        &mut self,
        handle: Handle,
        revision: u64,
        sessions: &mut impl SessionAccess<S>,
    ) {
        let watch = self.ranges.get(handle).filter(|watch| watch.state == WatchState::Live);
        let Some(&Watch { conn, watch_id, next_revision, .. }) = watch else { return };

        sessions.with_session(conn, |session: &mut S, cx| {
            self.future_starts.remove(&(next_revision, handle));

            let watch = self.watch_mut(handle);
            let state = WatchState::CatchingUp;
            watch.restart_at(revision.max(watch.next_revision), state, session.watch_set());
            self.catch_up(session, cx, watch_id, handle);
        });
    }
}
