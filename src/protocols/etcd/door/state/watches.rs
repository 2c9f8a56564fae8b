//! The client-visible state of one connection's watches.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_base::Nanos;
use quorate_codecs::etcd::FilterType;
use quorate_kv::watch::EventKinds;

/// The watches of one connection. Each watch has an id, which the client sees and which is unique
/// on its stream, and a watch number, which only the server uses and which is unique on the
/// connection.
#[derive(Debug, Default)]
pub(crate) struct WatchTable {
    /// The watches, by watch number.
    pub by_number: BTreeMap<u64, WatchState>,
    /// Watch numbers, by stream and watch id.
    pub numbers_by_id: BTreeMap<(u32, i64), u64>,
    /// The watch number of the newest watch.
    pub last_number: u64,
    /// The highest number of a watch whose creation has been confirmed.
    pub last_created_number: u64,
    /// The stream, the start revision and the number of each watch that was created before the
    /// store had reached its start.
    pub future_starts: BTreeSet<(u32, u64, u64)>,
    /// The highest revision in any response. A progress notification must not report a lower one.
    pub reported_revision: u64,
    /// Streams that have ended with more watches than one turn can cancel.
    pub abandoned_streams: Vec<u32>,
    /// The total capacity of `WatchState::buffered_events` over all watches.
    pub buffered_bytes: usize,
    /// The time of the next progress notification, or 0 if no watch has asked for notifications.
    pub next_progress_at: Nanos,
    /// The watch number at which the current round of progress notifications continues, or 0.
    pub next_notified_number: u64,
    /// Responses that wait for a read of the current revision. The queue keeps them in order with
    /// each other and with events.
    pub deferred_responses: VecDeque<DeferredResponse>,
}

#[derive(Debug)]
pub enum DeferredResponse {
    /// Confirms a watch that its client has cancelled before the usual confirmation.
    Created { stream: u32, id: i64 },
    /// A watch was cancelled or rejected.
    Canceled { stream: u32, id: i64, created: bool, reason: Cow<'static, str> },
    /// The response to a progress request. `last_number` is the number of the newest watch at the
    /// time of the request. The response is sent only if the stream's watches have caught up. A
    /// newer watch counts only once its creation has been confirmed. `ended_count` is the
    /// stream's `Call::ended_watch_count` at the time of the request.
    Progress { stream: u32, last_number: u64, ended_count: u32 },
}

#[derive(Debug, Default)]
pub struct WatchState {
    pub stream: u32,
    pub id: i64,
    pub start_revision: u64,
    pub no_puts: bool,
    pub no_deletions: bool,
    /// Whether the client allows a large response to be split into fragments.
    pub fragment: bool,
    pub progress_notify: bool,
    /// Whether the `created` response has been sent.
    pub is_created: bool,
    /// Whether the watch is internal: its events wake a lock or election call instead of going to
    /// the client.
    pub is_internal: bool,
    /// Whether no event has been sent since the last round of periodic progress notifications.
    pub is_idle: bool,
    /// The encoded events that are held back because only a part of their revision has been read
    /// from the history.
    pub buffered_events: Vec<u8>,
}

impl WatchTable {
    pub fn deadline(&self) -> Nanos {
        if self.next_progress_at == Nanos(0) { Nanos::MAX } else { self.next_progress_at }
    }

    /// Returns 0 if the watch does not exist.
    pub fn stream_of(&self, watch_number: u64) -> u32 {
        self.by_number.get(&watch_number).map_or(0, |watch| watch.stream)
    }

    /// Returns the number of any watch on a stream.
    pub fn any_watch(&self, stream: u32) -> Option<u64> {
        let mut watches = self.numbers_by_id.range((stream, i64::MIN)..=(stream, i64::MAX));
        watches.next().map(|(_, number)| *number)
    }

    /// Whether `revision` is a position from which all watches of a stream could resume.
    pub fn can_report(&self, stream: u32, revision: u64) -> bool {
        let later_starts = (stream, revision + 2, 0)..=(stream, u64::MAX, u64::MAX);
        revision >= self.reported_revision
            && self.any_watch(stream).is_some()
            && self.future_starts.range(later_starts).next().is_none()
    }

    pub fn remove(&mut self, watch_number: u64) -> Option<WatchState> {
        let watch = self.by_number.remove(&watch_number)?;
        self.buffered_bytes -= watch.buffered_events.capacity();
        self.numbers_by_id.remove(&(watch.stream, watch.id));
        self.future_starts.remove(&(watch.stream, watch.start_revision, watch_number));

        if self.by_number.is_empty() {
            self.reported_revision = 0; // A live move may load an older state.
        }
        Some(watch)
    }
}

impl WatchState {
    pub fn add_filter(&mut self, filter: u64) {
        match FilterType::try_from(filter as i32) {
            Ok(FilterType::NoPut) => self.no_puts = true,
            Ok(FilterType::NoDelete) => self.no_deletions = true,
            Err(_) => {}
        }
    }

    pub fn kinds(&self) -> EventKinds {
        match (self.no_puts, self.no_deletions) {
            (false, false) => EventKinds::All,
            (false, true) => EventKinds::Puts,
            (true, false) => EventKinds::Deletions,
            (true, true) => EventKinds::Neither,
        }
    }

    pub fn accepts(&self, is_deletion: bool) -> bool {
        !(if is_deletion { self.no_deletions } else { self.no_puts })
    }
}
