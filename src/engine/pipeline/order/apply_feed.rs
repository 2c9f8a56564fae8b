//! Feeds committed batches to the apply stage, from memory or, after a restart or a long lag, from
//! disk.

use quorate_base::channel::Tx;
use quorate_base::{Index, Nanos, PAGE};
use quorate_realms::loss::DropCommand;
use quorate_replica::log::Log;
use quorate_tables::Command;
use quorate_wal::message::WalIn;
use quorate_wal::{Batch, flag};

use super::{APPLY_REQUEST_ID, Order};
use crate::message::ApplyIn;

/// The maximum number of log reads in flight for the apply stage. Together they cover half of
/// `OrderLimits::read_ahead_bytes`.
const FETCHES_MAX: usize = 8;
/// The apply stage's queue holds at most this multiple of `OrderLimits::read_ahead_bytes`. The same
/// bound applies to the committed batches that wait in the log cache.
const QUEUE_LIMIT_FACTOR: usize = 2;
/// Batches are sent only while the channel to the apply stage has more than this many free slots.
/// The remaining slots are for reads and other messages.
const RESERVED_SLOTS: usize = 8;

/// The position of the apply stage in the log. That stage receives batches in order and without
/// gaps. It receives no batches while it loads a snapshot.
#[derive(Debug, Default)]
pub struct ApplyFeed {
    /// The last batch that the apply stage has reported as applied.
    pub applied: Index,
    /// The last batch that was sent to the apply stage.
    last_sent: Index,
    /// The last batch that was requested from the WAL stage.
    last_requested: Index,
    /// The last batch that was dropped from memory because the apply stage is far behind.
    last_evicted: Index,
    /// The last batch that was searched for a drop of lost keys. No later batch is sent.
    last_searched: Index,
    /// The number of log reads in flight.
    fetches_in_flight: usize,
    /// Whether so many batches are queued or read ahead that the feed must wait until the apply
    /// stage makes progress.
    pub is_at_limit: bool,
    /// Whether the feed is paused, because the apply stage is loading a snapshot or waiting for
    /// one.
    pub is_loading: bool,
}

impl ApplyFeed {
    /// Creates a feed that starts with the batch after `base`. Unless `base` is 0, the feed is
    /// paused until that checkpoint is loaded.
    pub fn new(base: Index) -> ApplyFeed {
        ApplyFeed {
            applied: base,
            last_sent: base,
            last_requested: base,
            last_evicted: base,
            is_loading: base.0 > 0,
            ..ApplyFeed::default()
        }
    }

    pub fn on_applied(&mut self, index: Index) {
        assert!(
            index <= self.last_sent,
            "batch {index} was applied, but never sent to the apply stage"
        );
        self.applied = self.applied.max(index);
    }

    pub fn on_fetched(&mut self) {
        assert!(self.fetches_in_flight > 0, "the store completed a read that was not requested");
        self.fetches_in_flight -= 1;
    }

    /// Resumes the feed after the apply stage has loaded a snapshot. Replacing the state drops the
    /// queued batches, so the feed sends them again. If the state was kept, the batches are still
    /// queued.
    pub fn on_loaded(&mut self, applied: Index, is_replaced: bool) {
        self.is_loading = false;
        self.applied = applied;
        if is_replaced {
            self.last_sent = applied;
            self.last_searched = applied;
        }
    }

    /// Sends the committed drops ahead of their batches. Returns the index up to which batches may
    /// follow.
    fn send_drops(
        &mut self,
        log: &Log,
        commit: Index,
        apply: &mut Tx<ApplyIn>,
        wal: &mut Tx<WalIn>,
    ) -> Index {
        self.last_searched = self.last_searched.max(self.last_sent);
        while self.last_searched < commit && !self.is_loading {
            let index = self.last_searched.next();
            let Some(header) = log.header(index) else { break };
            if header.flags & flag::DROP != 0 {
                let Some(batch) = log.batch(index) else {
                    if self.fetches_in_flight == 0 && !log.is_unknown(index) {
                        self.fetches_in_flight += 1;
                        let bytes = (header.length as usize).next_multiple_of(PAGE);
                        wal.send_or_queue(WalIn::Fetch {
                            request_id: APPLY_REQUEST_ID,
                            from: index,
                            bytes,
                        });
                    }
                    return self.last_sent;
                };
                let drops = Command::decode_all(batch.body())
                    .filter_map(|command| DropCommand::decode(&command));
                drops.for_each(|command| apply.send_or_queue(ApplyIn::Drop(command)));
            }
            self.last_searched = index;
        }
        self.last_searched.min(commit)
    }

    /// Returns the next batches up to index `commit` that are in memory, at most `max_batches`, and
    /// records them as sent.
    fn take_batches(&mut self, log: &Log, commit: Index, max_batches: usize) -> Vec<Batch> {
        let indexes = self.last_sent.next().0..=commit.0.min(self.last_sent.0 + max_batches as u64);
        let batches: Vec<Batch> =
            indexes.map_while(|index| log.batch(Index(index)).cloned()).collect();
        self.last_sent = Index(self.last_sent.0 + batches.len() as u64);
        batches
    }

    /// Reads up to `limit` bytes ahead of the apply stage, with several reads in flight to keep the
    /// disk busy. Batches that did not arrive because of damage or a truncation are requested again
    /// once no read is in flight.
    fn read_ahead(&mut self, log: &Log, commit: Index, limit: usize, wal: &mut Tx<WalIn>) {
        self.last_requested = if self.fetches_in_flight == 0 {
            self.last_sent
        } else {
            self.last_requested.max(self.last_sent)
        };
        let padded_len = |index| {
            log.header(index).map_or(PAGE, |header| (header.length as usize).next_multiple_of(PAGE))
        };
        let is_missing = |index| {
            index > log.base().index
                && log.batch(index).is_none()
                && !log.is_unknown(index)
                && index <= commit
        };
        let fetch_bytes = limit / (2 * FETCHES_MAX);
        let mut read_ahead_bytes = log.bytes_between(self.applied, self.last_requested);
        while self.fetches_in_flight < FETCHES_MAX
            && read_ahead_bytes < limit
            && is_missing(self.last_requested.next())
        {
            let from = self.last_requested.next();
            let mut bytes = 0;
            while is_missing(self.last_requested.next())
                && (bytes == 0 || bytes + padded_len(self.last_requested.next()) <= fetch_bytes)
            {
                self.last_requested = self.last_requested.next();
                bytes += padded_len(self.last_requested);
            }
            read_ahead_bytes += bytes;
            self.fetches_in_flight += 1;
            wal.send_or_queue(WalIn::Fetch { request_id: APPLY_REQUEST_ID, from, bytes });
        }
        self.is_at_limit = read_ahead_bytes >= limit;
    }
}

impl Order {
    pub(super) fn send_committed_batches(&mut self, now: Nanos) {
        let feed = &mut self.apply_feed;
        let log = self.replica.log();
        let commit = self.replica.applicable_index();
        feed.is_at_limit = false;
        let last_index =
            feed.send_drops(log, commit, &mut self.channels.apply.0, &mut self.channels.wal.0);
        while feed.last_sent < last_index
            && !feed.is_loading
            && self.channels.apply.0.free_slots() > RESERVED_SLOTS
        {
            if log.bytes_between(feed.applied, feed.last_sent)
                >= QUEUE_LIMIT_FACTOR * self.limits.read_ahead_bytes
            {
                feed.is_at_limit = true;
                break;
            }
            let batches = feed.take_batches(log, last_index, self.limits.apply_batches_max);
            if batches.is_empty() {
                feed.read_ahead(
                    log,
                    commit,
                    self.limits.read_ahead_bytes,
                    &mut self.channels.wal.0,
                );
                break;
            }
            for batch in &batches {
                self.timings.on_sent_to_apply(now, batch.index());
                if batch.has_flag(flag::SNAPSHOT) {
                    self.snapshots.on_started(batch.index(), log.bytes_above(batch.index()));
                }
            }
            self.channels.apply.0.send_or_queue(ApplyIn::Committed(batches));
        }
        self.replica.evict(feed.last_sent);
        // The apply stage may fall far behind while it waits for the disk. To bound memory, drop
        // the durable batches beyond the limit of `QUEUE_LIMIT_FACTOR` from the cache, and read
        // them from disk later.
        feed.last_evicted = feed.last_evicted.max(feed.last_sent);
        while feed.last_evicted < commit.min(self.replica.durable()) {
            feed.last_evicted = feed.last_evicted.next();
            let waiting_bytes = self.replica.log().bytes_between(feed.last_sent, feed.last_evicted);
            if waiting_bytes > QUEUE_LIMIT_FACTOR * self.limits.read_ahead_bytes
                && feed.last_evicted > feed.last_requested
            {
                self.replica.evict_batch(feed.last_evicted);
            }
        }
    }
}

#[cfg(test)]
mod tests;
