//! Feeds committed batches to the apply stage: from memory or, after a restart or a long lag, from the disk.

use quorate_base::planted::{self, Bug};
use quorate_base::{Index, Nanos, PAGE};
use quorate_journal::parcel::StoreIn;
use quorate_journal::{Batch, flag};
use quorate_replica::log::Log;

use super::{FOR_APPLY, Order};
use crate::lane::Tx;
use crate::parcel::ApplyIn;

/// The maximum number of log reads in flight for apply. Together they cover half of the read-ahead limit.
const FETCHES: usize = 8;
/// Apply holds at most this many times the read-ahead limit, and as much again waits in memory.
const QUEUED: usize = 2;

/// The position of the apply stage in the log. Apply receives batches in order and without gaps, and none while it loads a
/// snapshot. The read-ahead is bounded.
#[derive(Debug)]
pub struct Feed {
    /// The last batch that apply has reported as applied.
    applied: Index,
    /// The last batch that was sent to apply.
    fed: Index,
    /// The last batch that was requested from the store.
    requested: Index,
    /// The last batch that was dropped from memory because apply is far behind.
    forgotten: Index,
    /// The number of log reads in flight.
    fetches: usize,
    at_limit: bool,
    loading: bool,
}

impl Feed {
    /// Starts above the log's base, whose snapshot must be loaded first.
    pub fn new(base: Index) -> Feed {
        Feed {
            applied: base,
            fed: base,
            requested: base,
            forgotten: base,
            fetches: 0,
            at_limit: false,
            loading: base.0 > 0,
        }
    }

    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Whether the read-ahead is at its limit, so that the next read waits for progress of apply.
    pub fn waits_for_apply(&self) -> bool {
        self.at_limit
    }

    pub fn on_applied(&mut self, index: Index) {
        self.applied = self.applied.max(index);
    }

    pub fn on_fetched(&mut self) {
        self.fetches -= 1;
    }

    /// Pauses the feed while apply loads a snapshot or waits for one.
    pub fn set_loading(&mut self, loading: bool) {
        self.loading = loading;
    }

    /// Apply has loaded a snapshot. If it has kept its own state instead, it also still has the batches that were sent to it.
    pub fn on_loaded(&mut self, applied: Index, is_replaced: bool) {
        (self.loading, self.applied) = (false, applied);
        if is_replaced {
            self.fed = applied;
        }
    }

    /// Takes the next cached batches up to `commit`, at most `most`.
    fn take(&mut self, log: &Log, commit: Index, most: usize) -> Vec<Batch> {
        let indexes = self.fed.next().0..=commit.0.min(self.fed.0 + most as u64);
        let batches: Vec<Batch> = indexes.map_while(|index| log.batch(Index(index)).cloned()).collect();
        self.fed = Index(self.fed.0 + batches.len() as u64);
        batches
    }

    /// Reads up to `limit` bytes ahead of apply, with several reads in flight so that the disk stays busy. Batches that did not
    /// arrive because of damage or a cut are requested again once no read is in flight.
    fn read_ahead(&mut self, log: &Log, commit: Index, limit: usize, store: &mut Tx<StoreIn>) {
        self.requested = if self.fetches == 0 { self.fed } else { self.requested.max(self.fed) };
        let length =
            |index| log.head(index).map_or(PAGE, |head| (head.length as usize).next_multiple_of(PAGE));
        let missing = |index| {
            index > log.base().index
                && log.batch(index).is_none()
                && !log.is_unknown(index)
                && index <= commit
        };
        let piece = limit / (2 * FETCHES);
        let mut ahead = log.bytes(self.applied, self.requested);
        while self.fetches < FETCHES && ahead < limit && missing(self.requested.next()) {
            let (from, mut bytes) = (self.requested.next(), 0);
            while missing(self.requested.next())
                && (bytes == 0 || bytes + length(self.requested.next()) <= piece)
            {
                self.requested = self.requested.next();
                bytes += length(self.requested);
            }
            ahead += bytes;
            self.fetches += 1;
            store.post(StoreIn::Fetch { ticket: FOR_APPLY, from, bytes });
        }
        self.at_limit = ahead >= limit;
    }
}

impl Order {
    pub(super) fn feed_apply(&mut self, now: Nanos) {
        let (feed, log) = (&mut self.feed, self.replica.log());
        let commit = if planted::is(Bug::ApplyUncommitted) { log.last() } else { self.replica.commit() };
        feed.at_limit = false;
        while feed.fed < commit && !feed.loading && self.lanes.apply.0.room() > 8 {
            if log.bytes(feed.applied, feed.fed) >= QUEUED * self.limits.feed_bytes {
                feed.at_limit = true;
                break;
            }
            let batches = feed.take(log, commit, self.limits.feed);
            if batches.is_empty() {
                feed.read_ahead(log, commit, self.limits.feed_bytes, &mut self.lanes.store.0);
                break;
            }
            for batch in &batches {
                self.timings.on_fed(now, batch.index());
                if batch.has(flag::SNAPSHOT) {
                    self.snapshots.on_due(batch.index(), log.bytes_above(batch.index()));
                }
            }
            self.lanes.apply.0.post(ApplyIn::Committed(batches));
        }
        self.replica.evict(feed.fed);
        // An apply stage that waits for its disk may fall far behind. Its batches then wait on the disk, too.
        feed.forgotten = feed.forgotten.max(feed.fed);
        while feed.forgotten < commit.min(self.replica.durable()) {
            feed.forgotten = feed.forgotten.next();
            let waiting = self.replica.log().bytes(feed.fed, feed.forgotten);
            if waiting > QUEUED * self.limits.feed_bytes && feed.forgotten > feed.requested {
                self.replica.forget(feed.forgotten);
            }
        }
    }
}

#[cfg(test)]
mod tests;
