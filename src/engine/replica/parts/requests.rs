//! Pending requests: reads that wait for the leader, and peers that wait for a batch from this
//! disk.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos, NodeId};

/// The maximum number of pending batch requests.
const BATCH_REQUESTS_MAX: usize = 64;

/// The id and send time of each read that this follower has forwarded to its leader, oldest first.
/// Each read is confirmed or failed exactly once.
#[derive(Clone, Debug, Default)]
pub struct ForwardedReads(VecDeque<(u64, Nanos)>);

impl ForwardedReads {
    pub fn push(&mut self, now: Nanos, id: u64) {
        self.0.push_back((id, now));
    }

    pub fn has_timed_out(&self, now: Nanos, timeout: Nanos) -> bool {
        self.0.front().is_some_and(|(_, sent_at)| now.since(*sent_at) > timeout)
    }

    /// Removes the read `id` and all earlier reads, and returns the ids of the earlier ones.
    /// Responses arrive in order, so their responses were lost with a connection. Returns `None` if
    /// `id` is not pending.
    pub fn confirm(&mut self, id: u64) -> Option<impl Iterator<Item = u64>> {
        let position = self.0.iter().position(|(pending_id, _)| *pending_id == id)?;
        Some(self.0.drain(..=position).take(position).map(|(id, _)| id))
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = u64> {
        std::mem::take(&mut self.0).into_iter().map(|(id, _)| id)
    }
}

/// The batches that peers have requested and that are being read from the disk. The list is bounded
/// and has no duplicates.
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
        self.0
            .extract_if(.., |(_, requested_index)| *requested_index == index)
            .map(|(from, _)| from)
            .collect()
    }
}
