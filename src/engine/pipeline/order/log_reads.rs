//! Serves applied batches to the admin port, from which an archiver follows the log.
//!
//! A reader never delays the log's compaction. While one is attached, the newest batches stay in
//! memory, so a reader that keeps up causes no disk reads, and misses no batch that the log has
//! just recycled.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos};
use quorate_replica::Replica;
use quorate_wal::Batch;
use quorate_wal::message::WalIn;

use super::channels::Channels;
use super::digests::Digests;
use crate::message::{AdminResponse, LogRead};

/// The request id of disk reads for this module. It is above all node ids.
pub const LOG_READ_REQUEST_ID: u64 = 256;

/// A response, and a read from the disk, end at this size.
const READ_BYTES: usize = 1 << 20;

/// A reader counts as attached for this long after a request.
const ATTACHED_TIME: Nanos = Nanos(5_000_000_000);

#[derive(Debug, Default)]
pub struct LogReads {
    /// Consecutive committed batches.
    recent: VecDeque<Batch>,
    recent_bytes: usize,
    attached_until: Nanos,
    /// The id and the first index of each request that needs the disk. Only the first one has a
    /// read in flight.
    waiting: VecDeque<(u64, Index)>,
}

/// What a response needs from the rest of the stage.
pub struct LogSource<'a> {
    pub replica: &'a Replica,
    pub digests: &'a Digests,
    pub applied: Index,
    /// Whether this node follows a leader with a quorum, and does not lag.
    pub is_healthy: bool,
}

fn memory_bytes(batch: &Batch) -> usize {
    batch.block().padded().len()
}

impl LogReads {
    /// Keeps a committed batch if a reader is attached, and up to `bytes_max` of earlier ones.
    #[inline]
    pub fn on_committed(&mut self, now: Nanos, batch: &Batch, bytes_max: usize) {
        if now >= self.attached_until {
            return;
        }

        if self.recent.back().is_some_and(|last| last.index().next() != batch.index()) {
            self.clear();
        }
        self.recent_bytes += memory_bytes(batch);
        self.recent.push_back(batch.clone());

        while self.recent_bytes > bytes_max
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= memory_bytes(&oldest);
        }
    }

    /// Frees the recent batches after the last reader has left.
    #[inline]
    pub fn expire(&mut self, now: Nanos) {
        if !self.recent.is_empty() && now >= self.attached_until {
            self.clear();
        }
    }

    fn clear(&mut self) {
        self.recent = VecDeque::new();
        self.recent_bytes = 0;
    }

    /// Returns the response, or `None` if it follows after a read from the disk.
    pub fn on_request(
        &mut self,
        now: Nanos,
        id: u64,
        from: Option<Index>,
        source: &LogSource<'_>,
        channels: &mut Channels,
    ) -> Option<AdminResponse> {
        self.attached_until = now.plus(ATTACHED_TIME);

        let from = from.unwrap_or(source.applied.next());
        let response = self.read_from_memory(from, source);
        if response.is_none() {
            self.waiting.push_back((id, from));
            if self.waiting.len() == 1 {
                fetch(from, channels);
            }
        }
        response
    }

    /// Call this after the replica has cached the fetched batches.
    pub fn on_fetched(&mut self, source: &LogSource<'_>, channels: &mut Channels) {
        let (id, from) = self.waiting.pop_front().expect("a request has started the read");
        // If the channel is full, the request times out.
        if channels.can_respond_to_admin() {
            let response = self.read_from_memory(from, source);
            channels.respond_to_admin(id, response.unwrap_or_else(|| unreadable(from)));
        }

        if let Some(&(_, from)) = self.waiting.front() {
            fetch(from, channels);
        }
    }

    /// Returns `None` if the first batch is only on the disk.
    fn read_from_memory(&self, from: Index, source: &LogSource<'_>) -> Option<AdminResponse> {
        let LogSource { replica, digests, applied, is_healthy } = *source;
        let log = replica.log();

        let mut batches = Vec::new();
        let mut bytes = 0;
        for index in (from.0..=applied.0).map(Index) {
            let batch = self.recent_batch(index).or_else(|| log.batch(index));
            let Some(batch) = batch.filter(|_| bytes < READ_BYTES) else { break };

            bytes += batch.block().len();
            batches.push((batch.clone(), digests.get(replica.node_id(), index)));
        }

        if batches.is_empty() && from <= applied {
            if from <= log.base().index {
                return Some(AdminResponse::LogCompacted);
            }
            return log.is_unknown(from).then(|| unreadable(from));
        }

        let cluster = replica.cluster();
        let is_current = applied >= replica.leader_commit();
        Some(AdminResponse::Log(LogRead {
            cluster,
            from,
            batches,
            applied,
            is_healthy,
            is_current,
        }))
    }

    fn recent_batch(&self, index: Index) -> Option<&Batch> {
        let position = index.0.checked_sub(self.recent.front()?.index().0)?;
        self.recent.get(position as usize)
    }
}

fn fetch(from: Index, channels: &mut Channels) {
    channels.send_to_wal(WalIn::Fetch { request_id: LOG_READ_REQUEST_ID, from, bytes: READ_BYTES });
}

fn unreadable(index: Index) -> AdminResponse {
    AdminResponse::Rejected(format!("this member cannot read batch {index}; ask another member"))
}
