//! Pending requests: reads that wait for the leader, and peers that wait for a batch from this disk.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos, NodeId};

/// The maximum number of requests for batches that are remembered.
const BATCH_REQUESTS_MAX: usize = 64;

/// The reads that this follower has forwarded to its leader, oldest first. Each is confirmed or failed exactly once.
#[derive(Clone, Debug, Default)]
pub struct ForwardedReads(VecDeque<(u64, Nanos)>);

impl ForwardedReads {
    pub fn push(&mut self, now: Nanos, id: u64) {
        self.0.push_back((id, now));
    }

    pub fn has_timed_out(&self, now: Nanos, timeout: Nanos) -> bool {
        self.0.front().is_some_and(|(_, sent_at)| now.since(*sent_at) > timeout)
    }

    /// Removes the read `id`, or returns `None` if it is not pending. Responses arrive in order, so those for earlier
    /// reads were lost with a connection. These reads are removed as well, and returned.
    pub fn confirm(&mut self, id: u64) -> Option<impl Iterator<Item = u64>> {
        let position = self.0.iter().position(|(pending, _)| *pending == id)?;
        Some(self.0.drain(..=position).take(position).map(|(id, _)| id))
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = u64> {
        std::mem::take(&mut self.0).into_iter().map(|(id, _)| id)
    }
}

/// The batches that peers have requested and that are being read from the disk. The list is bounded and has no
/// duplicates.
#[derive(Clone, Debug, Default)]
pub struct BatchRequests(Vec<(NodeId, Index)>);

impl BatchRequests {
    pub fn push(&mut self, from: NodeId, index: Index) {
        self.0.retain(|request| *request != (from, index));
        if self.0.len() == BATCH_REQUESTS_MAX {
            self.0.remove(0); // Drop the oldest request. Its sender will retry.
        }
        self.0.push((from, index));
    }

    /// Removes the requests for this batch, and returns their senders.
    pub fn take(&mut self, index: Index) -> Vec<NodeId> {
        self.0.extract_if(.., |(_, requested)| *requested == index).map(|(from, _)| from).collect()
    }
}
