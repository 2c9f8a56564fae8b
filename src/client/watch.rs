//! The client's side of watches: received changes, and where to continue after a reconnection.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::ops::{self, Group, History, Record};
use quorate_protocol::reply::Reply;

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
    /// The key after a put; after a deletion only its name and the revision.
    pub now: Kv,
    pub deleted: bool,
    /// The previous value, if that was requested and the key existed.
    pub before: Option<Kv>,
}

#[derive(Default)]
pub(super) struct Watches(BTreeMap<u64, Watch>);

struct Watch {
    history: History,
    /// The last revision received, and the number of its changes.
    last: u64,
    of_last: usize,
    /// Changes of `last` that arrive again after a reconnection, and are skipped.
    repeated: usize,
    came: VecDeque<Changes>,
    ended: Option<Error>,
}

impl Watches {
    pub(super) fn open(&mut self, number: u64, history: History) {
        let watch = Watch { history, last: 0, of_last: 0, repeated: 0, came: VecDeque::new(), ended: None };
        self.0.insert(number, watch);
    }

    pub(super) fn forget(&mut self, number: u64) {
        self.0.remove(&number);
    }

    pub(super) fn is_live(&self, number: u64) -> bool {
        self.0.get(&number).is_some_and(|watch| watch.ended.is_none())
    }

    /// `None`: there are no changes yet.
    pub(super) fn take(&mut self, number: u64) -> Option<Result<Changes, Error>> {
        let Some(watch) = self.0.get_mut(&number) else {
            return Some(Err(Error::Protocol("the watch was cancelled before")));
        };
        watch.came.pop_front().map(Ok).or_else(|| watch.ended.clone().map(Err))
    }

    /// The server reports the revision from which it watches.
    pub(super) fn on_opened(&mut self, number: u64, mut reply: &[u8]) {
        if let Some(watch) = self.0.get_mut(&number)
            && let Some(reply) = Reply::take(&mut reply)
            && watch.history.revision == 0
        {
            watch.history.revision = reply.revision;
        }
    }

    /// Returns the last revision of the event.
    pub(super) fn on_event(&mut self, number: u64, groups: &[u8]) -> u64 {
        let Some(watch) = self.0.get_mut(&number) else { return 0 };
        for group in Group::all(groups) {
            watch.on_group(&group);
        }
        watch.last
    }

    /// The watch can be opened again later: the received changes tell where to continue.
    pub(super) fn on_ended(&mut self, number: u64, error: Error) {
        if let Some(watch) = self.0.get_mut(&number) {
            watch.ended = Some(error);
        }
    }

    /// The watches to open again on a new connection, each from its last revision.
    pub(super) fn resume(&mut self) -> Vec<(u64, History)> {
        let live = self.0.iter_mut().filter(|(_, watch)| watch.ended.is_none());
        live.map(|(number, watch)| (*number, watch.resume())).collect()
    }

    /// The same for one watch that has ended.
    pub(super) fn reopen(&mut self, number: u64) -> Option<History> {
        let watch = self.0.get_mut(&number)?;
        watch.ended = None;
        Some(watch.resume())
    }
}

impl Watch {
    /// Continues at the last revision received.
    fn resume(&mut self) -> History {
        let mut history = self.history.clone();
        if self.last > 0 {
            // Some changes of this revision may be missing. It is requested again, and the known changes are skipped.
            history.revision = self.last;
            self.repeated = self.of_last;
        }
        history
    }

    fn on_group(&mut self, group: &Group<'_>) {
        let mut changes = changes(group.bytes);
        if group.revision != self.last {
            (self.last, self.of_last, self.repeated) = (group.revision, 0, 0);
        }
        let again = self.repeated.min(changes.len());
        self.repeated -= again;
        changes.drain(..again);
        self.of_last += changes.len();
        if changes.is_empty() {
            return;
        }
        match self.came.back_mut() {
            // More changes of the same revision.
            Some(last) if last.revision == group.revision => last.changes.extend(changes),
            _ => self.came.push_back(Changes { revision: group.revision, changes }),
        }
    }
}

fn changes(bytes: &[u8]) -> Vec<Change> {
    let mut changes: Vec<Change> = Vec::new();
    for record in Record::all(bytes) {
        let kv = Kv::from(record);
        match changes.last_mut() {
            Some(change) if record.flags & ops::BEFORE != 0 => change.before = Some(kv),
            _ => changes.push(Change { now: kv, deleted: record.is_deletion(), before: None }),
        }
    }
    changes
}
