//! The leader's record of how far it has replicated its log to one follower.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos};
use quorate_wal::Batch;

/// How batches are sent to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationMode {
    /// The leader searches for the last matching index, with one empty append at a time.
    Probing,
    /// The logs match, so the leader sends batches without waiting for each response, up to
    /// `Options::window_bytes` and `Options::window_count`.
    Streaming,
    /// The follower lacks batches that are no longer in the log, and fetches the snapshot at this
    /// index.
    Snapshot(Index),
}

/// The progress of one incarnation of a follower in one epoch.
///
/// The match index never decreases. The batches after `received` and before `next_index` are in
/// flight, and the prefetched batches begin at `next_index`.
#[derive(Clone, Debug)]
pub struct Progress {
    mode: ReplicationMode,
    match_index: Index,
    received: Index,
    next_index: Index,
    commit_sent: Index,
    /// When a newer commit index is due, unless a batch carries it first.
    commit_notice_at: Option<Nanos>,
    /// See `Msg::AppendResponse`.
    has_clients: bool,
    /// When the next append is due, as the last one has announced.
    heartbeat_at: Nanos,
    /// When the follower last made progress, or last had nothing to acknowledge.
    progress_at: Nanos,
    /// Whether batches for this follower are being read from disk.
    is_prefetching: bool,
    /// Batches read from disk for this follower. They are kept here because the log's cache evicts
    /// the oldest batches first.
    prefetched: VecDeque<Batch>,
}

impl Progress {
    /// Starts probing at `next_index`.
    pub fn new(next_index: Index, now: Nanos) -> Progress {
        Progress {
            mode: ReplicationMode::Probing,
            match_index: Index(0),
            received: next_index.prev(),
            next_index,
            commit_sent: Index(0),
            commit_notice_at: None,
            has_clients: true,
            heartbeat_at: Nanos(0),
            progress_at: now,
            is_prefetching: false,
            prefetched: VecDeque::new(),
        }
    }

    /// Forgets all progress, for a new epoch or incarnation.
    pub fn reset(&mut self, next_index: Index, now: Nanos) {
        *self = Progress::new(next_index, now);
    }

    pub fn mode(&self) -> ReplicationMode {
        self.mode
    }

    /// The follower has the log on disk up to this index.
    pub fn match_index(&self) -> Index {
        self.match_index
    }

    /// The follower has received the log up to this index.
    pub fn received(&self) -> Index {
        self.received
    }

    /// The index of the next batch to send.
    pub fn next_index(&self) -> Index {
        self.next_index
    }

    // Sending.

    /// The last commit index sent to the follower.
    pub fn commit_sent(&self) -> Index {
        self.commit_sent
    }

    pub fn has_clients(&self) -> bool {
        self.has_clients
    }

    pub fn set_has_clients(&mut self, has_clients: bool) {
        self.has_clients = has_clients;
    }

    /// Lets a newer commit index wait until `deadline`, unless it has an earlier deadline. Returns
    /// the deadline that applies.
    pub fn defer_commit_notice(&mut self, deadline: Nanos) -> Nanos {
        *self.commit_notice_at.get_or_insert(deadline)
    }

    /// The deadline of a deferred commit index. It applies only while batches are streaming.
    pub fn commit_notice_at(&self) -> Option<Nanos> {
        self.commit_notice_at.filter(|_| self.mode == ReplicationMode::Streaming)
    }

    pub fn heartbeat_at(&self) -> Nanos {
        self.heartbeat_at
    }

    pub fn on_append_sent(&mut self, commit: Index, heartbeat_at: Nanos) {
        self.heartbeat_at = heartbeat_at;
        self.commit_sent = commit;
        self.commit_notice_at = None;
    }

    /// Records that the batches before `next_index` have been sent.
    pub fn on_batches_sent(&mut self, now: Nanos, next_index: Index) {
        if self.received.next() >= self.next_index {
            self.progress_at = now; // The follower was idle, so its progress timeout starts now.
        }
        self.continue_from(next_index);
    }

    // Responses.

    /// Records that the follower has received the log up to `received`, and has it on disk up to
    /// `durable`.
    pub fn on_ack(&mut self, now: Nanos, received: Index, durable: Index) {
        let has_received_more = self.mode == ReplicationMode::Streaming && received > self.received;
        if durable > self.match_index || has_received_more {
            self.progress_at = now;
        }
        self.match_index = self.match_index.max(durable);
    }

    /// Chooses the mode after an acknowledgement of `received`. Returns true if batches must be
    /// sent again.
    ///
    /// If the follower responds but makes no progress for `timeout`, a message was lost, so the
    /// leader probes again. A follower that fetches a snapshot sends only heartbeat responses.
    /// Received batches are not resent, even if they are not durable yet.
    pub fn update_mode(
        &mut self,
        now: Nanos,
        received: Index,
        last_index: Index,
        timeout: Nanos,
    ) -> bool {
        let is_behind = match self.mode {
            ReplicationMode::Streaming => received.next() < self.next_index,
            _ => self.match_index < last_index,
        };

        match self.mode {
            ReplicationMode::Probing => self.stream_after(received),
            ReplicationMode::Snapshot(index) if received >= index => self.stream_after(received),
            _ if is_behind && now.since(self.progress_at) > timeout => {
                self.retry_from(now, received.next());
                return true;
            }
            ReplicationMode::Streaming => {
                self.received = received.min(self.next_index.prev()).max(self.received);
            }
            ReplicationMode::Snapshot(_) => {}
        }
        false
    }

    /// Probes at `next_index` after a rejected or lost append, and restarts the progress timeout.
    pub fn retry_from(&mut self, now: Nanos, next_index: Index) {
        self.progress_at = now;
        self.probe_from(next_index);
    }

    /// Returns to probing at `next_index`, to find where the logs match.
    pub fn probe_from(&mut self, next_index: Index) {
        self.mode = ReplicationMode::Probing;
        self.continue_from(next_index);
        self.received = next_index.prev();
        self.commit_sent = Index(0);
        self.heartbeat_at = Nanos(0);
    }

    /// Switches to streaming, because the follower's log matches up to `received`.
    fn stream_after(&mut self, received: Index) {
        self.mode = ReplicationMode::Streaming;
        self.received = received;
        self.continue_from(received.next());
    }

    /// Sets `next_index` and drops the prefetched batches that no longer line up with it.
    fn continue_from(&mut self, next_index: Index) {
        self.next_index = next_index;
        while self.prefetched.front().is_some_and(|batch| batch.index() < next_index) {
            self.prefetched.pop_front();
        }
        if self.prefetched.front().is_some_and(|batch| batch.index() > next_index) {
            self.prefetched.clear();
        }
    }

    // Connections.

    /// Probes again, because the messages on the previous connection may have been lost.
    pub fn on_link_up(&mut self) {
        let has_match = self.match_index > Index(0);
        self.probe_from(if has_match { self.match_index.next() } else { self.next_index });
    }

    pub fn on_link_down(&mut self) {
        self.is_prefetching = false;
        if self.is_fetching_snapshot() {
            self.mode = ReplicationMode::Probing;
        }
    }

    // Snapshots.

    /// Records the offer of a snapshot. The follower has one election timeout to begin the fetch.
    pub fn begin_snapshot(&mut self, index: Index, now: Nanos) {
        self.mode = ReplicationMode::Snapshot(index);
        self.progress_at = now;
    }

    pub fn is_fetching_snapshot(&self) -> bool {
        matches!(self.mode, ReplicationMode::Snapshot(_))
    }

    /// Records that the follower is still fetching or loading the snapshot at `index`.
    pub fn on_fetch_progress(&mut self, now: Nanos, index: Index) {
        if self.mode == ReplicationMode::Snapshot(index) {
            self.progress_at = now;
        }
    }

    /// The snapshot that the follower fetches, if it has made progress within `timeout`.
    pub fn active_fetch(&self, now: Nanos, timeout: Nanos) -> Option<Index> {
        let ReplicationMode::Snapshot(index) = self.mode else { return None };
        (now.since(self.progress_at) < timeout).then_some(index)
    }

    // Batches from the leader's disk.

    /// Records that batches are being read from disk. Returns false if a read was in progress.
    pub fn begin_prefetch(&mut self) -> bool {
        !std::mem::replace(&mut self.is_prefetching, true)
    }

    /// Keeps the batches that were read from disk, if they start at `next_index`.
    pub fn end_prefetch(&mut self, batches: &[Batch]) {
        self.is_prefetching = false;
        if batches.first().is_some_and(|batch| batch.index() == self.next_index) {
            self.prefetched = batches.iter().cloned().collect();
        }
    }

    pub fn prefetched_batch(&self, index: Index) -> Option<&Batch> {
        let first_index = self.prefetched.front()?.index();
        self.prefetched.get(index.0.checked_sub(first_index.0)? as usize)
    }
}
