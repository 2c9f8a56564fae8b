//! Which snapshots this node has, when the next one is due, and how much log is kept below them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_journal::pages::Root;
use quorate_journal::parcel::Base;

use super::OrderLimits;
use crate::snapshot_files::Found;

/// Bytes of log for each byte of the last snapshot, before the next one is due.
const LOG_PER_SNAPSHOT: u64 = 6;

#[derive(Debug)]
pub struct Snapshots {
    /// The sealed snapshot files, each with its length. For a root, that is the size of its checkpoint.
    files: BTreeMap<Index, (u64, Option<Arc<Root>>)>,
    /// Snapshots that the state can be loaded from at the start; the next one to try is the last.
    to_load: Vec<Found>,
    /// Bytes that the log has taken, as the store counts them, and the same when each of the last snapshots was due.
    log_bytes: u64,
    due: VecDeque<(Index, u64)>,
    /// Leader: a snapshot was proposed, and is neither done nor failed.
    requested: bool,
    /// The apply stage was asked for a checkpoint, and has not begun it yet.
    is_asked: bool,
    /// After a failure: the next one is not proposed before this time.
    not_before: Nanos,
    /// Snapshots to remove, and log to recycle, once the superblock holds the new base. The oldest first.
    rebased: VecDeque<(Base, Vec<Index>)>,
}

impl Snapshots {
    /// `files`: those that the state can be loaded from, the newest last. `log_bytes`: bytes of log above the last one.
    pub fn new(files: Vec<Found>, log_bytes: u64) -> Snapshots {
        Snapshots {
            files: files.iter().map(|(base, length, root)| (base.index, (*length, root.clone()))).collect(),
            to_load: files,
            log_bytes,
            due: VecDeque::new(),
            requested: false,
            is_asked: false,
            not_before: Nanos(0),
            rebased: VecDeque::new(),
        }
    }

    pub fn add(&mut self, index: Index, length: u64, root: Option<Arc<Root>>) {
        self.files.insert(index, (length, root));
    }

    pub fn remove(&mut self, index: Index) {
        self.files.remove(&index);
    }

    pub fn file(&self, index: Index) -> Option<(u64, Option<Arc<Root>>)> {
        self.files.get(&index).cloned()
    }

    /// 0: there is none.
    pub fn newest(&self) -> Index {
        self.files.last_key_value().map_or(Index(0), |(index, _)| *index)
    }

    pub fn is_requested(&self) -> bool {
        self.requested
    }

    /// Only one snapshot is proposed at a time, and none during a pause.
    pub fn may_request(&self, now: Nanos) -> bool {
        !self.requested && now >= self.not_before
    }

    pub fn begin_request(&mut self) {
        self.requested = true;
    }

    pub fn end_request(&mut self) {
        self.requested = false;
    }

    pub fn pause_until(&mut self, until: Nanos) {
        self.not_before = until;
    }

    pub fn next_to_load(&mut self) -> Option<Found> {
        self.to_load.pop()
    }

    /// The state is loaded: no other snapshot is needed for that.
    pub fn end_loading(&mut self) {
        self.to_load.clear();
    }

    /// Updates the bytes that the log has taken. A cut gives some of them back, which is ignored.
    pub fn on_log(&mut self, taken: u64) {
        self.log_bytes = self.log_bytes.max(taken);
    }

    /// A snapshot or checkpoint is made at `index`. After a start, `above` bytes of log may already follow it.
    pub fn on_due(&mut self, index: Index, above: u64) {
        self.is_asked = false;
        if self.due.back().is_none_or(|(last, _)| *last < index) {
            self.due.push_back((index, self.log_bytes.saturating_sub(above)));
        }
    }

    /// The index above which the apply stage should make a checkpoint; `None` if it was asked already.
    pub fn ask_once(&mut self) -> Option<Index> {
        let last = self.due.back().map_or(Index(0), |(index, _)| *index);
        (!std::mem::replace(&mut self.is_asked, true)).then_some(last.max(self.newest()))
    }

    /// Whether the log has grown enough since the last snapshot, so that another one adds only a fifth to what the disk writes.
    pub fn is_due(&self, limits: &OrderLimits) -> bool {
        let last = self.files.last_key_value().map_or(0, |(_, (length, _))| *length);
        let due = limits.snapshot_bytes.max(LOG_PER_SNAPSHOT * last).min(limits.snapshot_most);
        self.log_bytes - self.due.back().map_or(0, |&(_, bytes)| bytes) > due
    }

    /// Up to which snapshots the log may be removed: while members lag, and while a member fetches a snapshot.
    pub fn floors(&mut self, limits: &OrderLimits) -> (Index, Index) {
        while self.due.len() > 1 && self.log_bytes - self.due[0].1 > limits.hold_bytes {
            self.due.pop_front();
        }
        let within = |bytes: u64| {
            let fits = |&&(_, at): &&(Index, u64)| self.log_bytes - at <= bytes;
            let oldest = self.due.iter().find(fits).or(self.due.back());
            oldest.map_or(Index(0), |&(index, _)| index)
        };
        (within(limits.keep_bytes), within(limits.hold_bytes))
    }

    /// `base` will be the log's base; the `old` snapshots are removed after that.
    pub fn on_rebased(&mut self, base: Base, old: Vec<Index>) {
        self.rebased.push_back((base, old));
    }

    pub fn is_rebasing(&self) -> bool {
        !self.rebased.is_empty()
    }

    /// The superblock holds `base`. Returns the next change of base that this completes, and the snapshots to remove.
    pub fn recycle(&mut self, base: Index) -> Option<(Base, Vec<Index>)> {
        self.rebased.front().filter(|(new, _)| new.index <= base)?;
        let (new, old) = self.rebased.pop_front()?;
        old.iter().for_each(|index| self.remove(*index));
        Some((new, old))
    }
}

#[cfg(test)]
mod tests {
    use quorate_journal::Room;

    use super::*;

    /// Under the heaviest load, a log on 512 MB was full at times if less than half of it was free when a snapshot began.
    #[test]
    fn a_small_log_is_half_free_when_a_snapshot_begins() {
        for (bound, share) in [(512 << 20, 0.5), (2 << 30, 0.5), (1 << 40, 0.625)] {
            let log = Room::of_new(bound).unwrap().params();
            let most = OrderLimits::of(&log).snapshot_most as f64 / log.usable_bytes() as f64;
            assert!((most - share).abs() < 0.01, "{bound}: {most}");
        }
    }
}
