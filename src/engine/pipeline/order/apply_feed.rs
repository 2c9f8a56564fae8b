//! Feeds committed batches to the apply stage, from memory or, after a restart or a long lag, from
//! disk.

use quorate_api::loss::DropCommand;
use quorate_base::{Index, PAGE};
use quorate_replica::Replica;
use quorate_replica::log::Log;
use quorate_tables::Command;
use quorate_wal::message::WalIn;
use quorate_wal::{Batch, flag};

use super::channels::Channels;
use super::limits::OrderLimits;
use crate::message::ApplyIn;

/// The request id of log reads for the local apply stage. Reads for a peer use the peer's node id.
pub const APPLY_REQUEST_ID: u64 = 0;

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
    applied: Index,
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
    is_at_limit: bool,
    /// Whether the feed is paused, because the apply stage is loading a snapshot or waiting for
    /// one.
    is_loading: bool,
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

    pub fn applied(&self) -> Index {
        self.applied
    }

    pub fn is_at_limit(&self) -> bool {
        self.is_at_limit
    }

    /// Whether the apply stage has no state yet, or is far behind.
    pub fn is_catching_up(&self) -> bool {
        self.is_loading || self.is_at_limit
    }

    pub fn set_loading(&mut self, is_loading: bool) {
        self.is_loading = is_loading;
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

    /// Sends the committed batches to the apply stage, as far as that stage has room for them.
    /// Calls `on_sent` for each batch.
    pub fn send_committed(
        &mut self,
        replica: &mut Replica,
        limits: &OrderLimits,
        channels: &mut Channels,
        mut on_sent: impl FnMut(&Batch, &Log),
    ) {
        let log = replica.log();
        let applicable = replica.applicable_index();
        let queue_bytes_max = QUEUE_LIMIT_FACTOR * limits.read_ahead_bytes;
        self.is_at_limit = false;

        let last_index = self.send_drop_commands(log, applicable, channels);
        while self.last_sent < last_index
            && !self.is_loading
            && channels.free_apply_slots() > RESERVED_SLOTS
        {
            if log.bytes_between(self.applied, self.last_sent) >= queue_bytes_max {
                self.is_at_limit = true;
                break;
            }

            let batches = self.take_batches(log, last_index, limits.apply_batches_max);
            if batches.is_empty() {
                self.read_ahead(log, applicable, limits.read_ahead_bytes, channels);
                break;
            }

            batches.iter().for_each(|batch| on_sent(batch, log));
            channels.send_to_apply(ApplyIn::Committed(batches));
        }

        self.evict(replica, applicable, queue_bytes_max);
    }

    /// Sends the committed commands that drop lost keys ahead of their batches. Returns the index
    /// up to which batches may follow.
    fn send_drop_commands(&mut self, log: &Log, commit: Index, channels: &mut Channels) -> Index {
        self.last_searched = self.last_searched.max(self.last_sent);
        while self.last_searched < commit && !self.is_loading {
            let index = self.last_searched.next();
            let Some(header) = log.header(index) else { break };

            if header.flags & flag::DROP != 0 {
                let Some(batch) = log.batch(index) else {
                    if self.fetches_in_flight == 0 && !log.is_unknown(index) {
                        self.fetch(index, padded_len(log, index), channels);
                    }
                    return self.last_sent;
                };

                let drops = Command::decode_all(batch.body())
                    .filter_map(|command| DropCommand::decode(&command));
                drops.for_each(|command| channels.send_to_apply(ApplyIn::Drop(command)));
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
    fn read_ahead(&mut self, log: &Log, commit: Index, limit: usize, channels: &mut Channels) {
        if self.fetches_in_flight == 0 || self.last_requested < self.last_sent {
            self.last_requested = self.last_sent;
        }

        let mut read_ahead_bytes = log.bytes_between(self.applied, self.last_requested);
        while self.fetches_in_flight < FETCHES_MAX
            && read_ahead_bytes < limit
            && needs_fetch(log, self.last_requested.next(), commit)
        {
            read_ahead_bytes += self.fetch_next(log, commit, limit / (2 * FETCHES_MAX), channels);
        }
        self.is_at_limit = read_ahead_bytes >= limit;
    }

    /// Requests as many of the next batches as fit into `max_bytes`, but at least one. Returns
    /// their size.
    fn fetch_next(
        &mut self,
        log: &Log,
        commit: Index,
        max_bytes: usize,
        channels: &mut Channels,
    ) -> usize {
        let from = self.last_requested.next();
        let mut bytes = 0;
        while needs_fetch(log, self.last_requested.next(), commit) {
            let batch_bytes = padded_len(log, self.last_requested.next());
            if bytes > 0 && bytes + batch_bytes > max_bytes {
                break;
            }
            self.last_requested = self.last_requested.next();
            bytes += batch_bytes;
        }

        self.fetch(from, bytes, channels);
        bytes
    }

    fn fetch(&mut self, from: Index, bytes: usize, channels: &mut Channels) {
        self.fetches_in_flight += 1;
        channels.send_to_wal(WalIn::Fetch { request_id: APPLY_REQUEST_ID, from, bytes });
    }

    /// Releases the cached batches that the apply stage has received.
    ///
    /// That stage may fall far behind while it waits for the disk. To bound memory, this also drops
    /// the durable batches beyond `waiting_bytes_max`. They are read from disk later.
    fn evict(&mut self, replica: &mut Replica, commit: Index, waiting_bytes_max: usize) {
        replica.evict(self.last_sent);

        self.last_evicted = self.last_evicted.max(self.last_sent);
        while self.last_evicted < commit.min(replica.durable()) {
            self.last_evicted = self.last_evicted.next();
            let waiting_bytes = replica.log().bytes_between(self.last_sent, self.last_evicted);
            if waiting_bytes > waiting_bytes_max && self.last_evicted > self.last_requested {
                replica.evict_batch(self.last_evicted);
            }
        }
    }
}

/// Whether the batch at `index` is committed, and is on this disk but not in memory.
fn needs_fetch(log: &Log, index: Index, commit: Index) -> bool {
    index > log.base().index
        && log.batch(index).is_none()
        && !log.is_unknown(index)
        && index <= commit
}

/// The size on disk of the batch at `index`.
fn padded_len(log: &Log, index: Index) -> usize {
    log.header(index).map_or(PAGE, |header| (header.length as usize).next_multiple_of(PAGE))
}

#[cfg(test)]
mod tests;
