//! The client-side state of watches: the changes that have been received, and the position at which
//! to resume after a reconnect.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_frames::ops::{self, EventGroup, HistoryQuery, Record};
use quorate_frames::reply::Reply;

use super::error::Error;
use super::responses::Kv;

/// Identifies a watch until it is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub(super) u64);

/// The changes of one revision in the watched range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    pub revision: u64,
    pub changes: Vec<Change>,
}

/// The change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key-value pair after a put. For a deletion, only the key and the revision are set.
    pub current: Kv,
    pub deleted: bool,
    /// The key's previous version, if the watch requested it and the key existed.
    pub previous: Option<Kv>,
}

#[derive(Default)]
pub(super) struct Watches {
    by_id: BTreeMap<u64, Watch>,
    /// The watches that have received changes or have ended since the last call of `take_updated`.
    updated_ids: BTreeSet<u64>,
}

#[derive(Default)]
struct Watch {
    /// The watched range, and the earliest position of which changes may be missing.
    query: HistoryQuery,
    /// Whether the connected server has confirmed the watch.
    is_open: bool,
    /// The most recent revision for which changes have been received.
    last_revision: u64,
    /// The number of changes received for `last_revision`.
    last_change_count: usize,
    /// The number of changes of `last_revision` that were received before a reconnect, and must be
    /// skipped when the server resends them.
    duplicates_to_skip: usize,
    received_changes: VecDeque<Changes>,
    error: Option<Error>,
}

impl Watches {
    pub(super) fn open(&mut self, id: u64, query: HistoryQuery) {
        self.by_id.insert(id, Watch { query, ..Watch::default() });
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.by_id.remove(&id);
        self.updated_ids.remove(&id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn take_updated(&mut self) -> impl Iterator<Item = WatchId> + use<> {
        std::mem::take(&mut self.updated_ids).into_iter().map(WatchId)
    }

    pub(super) fn is_live(&self, id: u64) -> bool {
        self.by_id.get(&id).is_some_and(|watch| watch.error.is_none())
    }

    /// Returns the oldest buffered changes. If the buffer is empty, returns the error that ended
    /// the watch, if any.
    pub(super) fn take(&mut self, id: u64) -> Option<Result<Changes, Error>> {
        let Some(watch) = self.by_id.get_mut(&id) else {
            return Some(Err(Error::Protocol("the watch has already been cancelled")));
        };
        watch.received_changes.pop_front().map(Ok).or_else(|| watch.error.clone().map(Err))
    }

    /// Handles the reply that confirms a watch, or returns false if `id` is not a watch. If the
    /// watch asked for revision 0, records the start revision that the server chose, so that no
    /// changes are missed after a reconnect.
    pub(super) fn on_opened(&mut self, id: u64, mut reply: &[u8]) -> bool {
        let Some(watch) = self.by_id.get_mut(&id) else { return false };
        watch.is_open = true;
        if let Some(reply) = Reply::decode(&mut reply)
            && watch.query.revision == 0
        {
            watch.query.revision = reply.revision;
        }
        true
    }

    /// Records that the open watches have received all their changes up to `revision`. A watch
    /// without recent changes could otherwise not resume after a compaction.
    pub(super) fn on_progress(&mut self, revision: u64) {
        for watch in self.by_id.values_mut() {
            if watch.is_open && watch.error.is_none() && watch.query.revision <= revision {
                watch.query.revision = revision + 1;
                watch.query.sub_revision = 0;
            }
        }
    }

    /// Buffers the changes in the body of an `Event` frame. Returns the most recent revision that
    /// the watch has received.
    pub(super) fn on_event(&mut self, id: u64, groups: &[u8]) -> u64 {
        let Some(watch) = self.by_id.get_mut(&id) else { return 0 };
        for group in EventGroup::decode_all(groups) {
            watch.on_group(&group);
        }
        self.updated_ids.insert(id);
        watch.last_revision
    }

    /// Marks a watch as ended. The watch keeps its position, so that it can be reopened.
    pub(super) fn on_ended(&mut self, id: u64, error: Error) {
        if let Some(watch) = self.by_id.get_mut(&id) {
            watch.error = Some(error);
            self.updated_ids.insert(id);
        }
    }

    /// Returns the queries that resume all live watches on a new connection.
    pub(super) fn resume(&mut self) -> Vec<(u64, HistoryQuery)> {
        let live_watches = self.by_id.iter_mut().filter(|(_, watch)| watch.error.is_none());
        live_watches.map(|(id, watch)| (*id, watch.resume())).collect()
    }

    /// Clears the error of an ended watch and returns the query that resumes it.
    pub(super) fn reopen(&mut self, id: u64) -> Option<HistoryQuery> {
        let watch = self.by_id.get_mut(&id)?;
        watch.error = None;
        Some(watch.resume())
    }
}

impl Watch {
    /// Returns the query that resumes the watch.
    fn resume(&mut self) -> HistoryQuery {
        self.is_open = false;
        if self.last_revision > self.query.revision {
            self.query.revision = self.last_revision;
            self.query.sub_revision = 0;
        }
        // Only some changes of the last revision may have arrived. If the query requests it again,
        // they must be skipped.
        self.duplicates_to_skip = self.last_change_count;
        self.query.clone()
    }

    fn on_group(&mut self, group: &EventGroup<'_>) {
        let mut changes = parse_changes(group.bytes);
        if group.revision != self.last_revision {
            self.last_revision = group.revision;
            self.last_change_count = 0;
            self.duplicates_to_skip = 0;
        }
        let duplicate_count = self.duplicates_to_skip.min(changes.len());
        self.duplicates_to_skip -= duplicate_count;
        changes.drain(..duplicate_count);
        self.last_change_count += changes.len();
        if changes.is_empty() {
            return;
        }
        match self.received_changes.back_mut() {
            // The server has split this revision into several groups, so append to the earlier
            // part.
            Some(last) if last.revision == group.revision => last.changes.extend(changes),
            _ => self.received_changes.push_back(Changes { revision: group.revision, changes }),
        }
    }
}

fn parse_changes(bytes: &[u8]) -> Vec<Change> {
    let mut changes: Vec<Change> = Vec::new();
    for record in Record::decode_all(bytes) {
        let kv = Kv::from(record);
        match changes.last_mut() {
            Some(change) if record.flags & ops::PREV_KV != 0 => change.previous = Some(kv),
            _ => {
                changes.push(Change { current: kv, deleted: record.is_deletion(), previous: None })
            }
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_revision_applies_only_to_the_first_revision() {
        let query = HistoryQuery { revision: 5, sub_revision: 3, ..HistoryQuery::default() };
        let mut watch = Watch { query: query.clone(), last_revision: 5, ..Watch::default() };
        assert_eq!(watch.resume(), query);

        watch.last_revision = 6;
        assert_eq!(watch.resume(), HistoryQuery { revision: 6, ..HistoryQuery::default() });
    }
}
