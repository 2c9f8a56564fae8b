//! The leader's queue of linearizable reads.

use std::collections::VecDeque;

use quorate_base::{Index, MemberId, Nanos};

/// Identifies a read in the cluster.
#[derive(Clone, Copy, Debug)]
pub struct ReadId {
    pub requester: MemberId,
    /// The number that the requester has given the read.
    pub number: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct PendingRead {
    pub id: ReadId,
    pub read_round: u64,
    /// The read index, which is the commit index at the read's arrival.
    pub index: Index,
    pub received_at: Nanos,
}

/// The reads that wait for proof that this node still leads, oldest first.
///
/// A *read round* is a counter that appends carry and followers echo. Each read belongs to a round
/// that was first sent after the read arrived. So if a quorum acknowledges that round, this node
/// was still the leader when the read arrived.
#[derive(Clone, Debug)]
pub struct ReadQueue {
    round: u64,
    /// Whether an `Append` has carried `round`, so that a later read needs a new round.
    is_round_sent: bool,
    pending: VecDeque<PendingRead>,
    /// The reads that arrived before the epoch's first batch was committed. They have no read index
    /// yet.
    deferred: Vec<ReadId>,
}

impl Default for ReadQueue {
    fn default() -> ReadQueue {
        ReadQueue { round: 1, is_round_sent: false, pending: VecDeque::new(), deferred: Vec::new() }
    }
}

impl ReadQueue {
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Starts a new round, if the current round has already been sent.
    pub fn next_round(&mut self) {
        if self.is_round_sent {
            self.round += 1;
            self.is_round_sent = false;
        }
    }

    pub fn on_round_sent(&mut self) {
        self.is_round_sent = true;
    }

    pub fn pending(&self) -> &VecDeque<PendingRead> {
        &self.pending
    }

    /// Adds a read with the read index `index`. One round serves all reads that arrive before it is
    /// sent.
    pub fn push(&mut self, now: Nanos, id: ReadId, index: Index) {
        self.next_round();
        self.pending.push_back(PendingRead { id, read_round: self.round, index, received_at: now });
    }

    pub fn defer(&mut self, id: ReadId) {
        self.deferred.push(id);
    }

    pub fn take_deferred(&mut self) -> Vec<ReadId> {
        std::mem::take(&mut self.deferred)
    }

    /// Removes and returns the reads that satisfy `is_confirmed`.
    pub fn take_confirmed(
        &mut self,
        mut is_confirmed: impl FnMut(&PendingRead) -> bool,
    ) -> Vec<PendingRead> {
        let mut confirmed_reads = Vec::new();
        self.pending.retain(|read| {
            let is_confirmed = is_confirmed(read);
            if is_confirmed {
                confirmed_reads.push(*read);
            }
            !is_confirmed
        });
        confirmed_reads
    }

    /// All reads, whether pending or deferred.
    pub fn ids(&self) -> impl Iterator<Item = ReadId> {
        self.pending.iter().map(|read| read.id).chain(self.deferred.iter().copied())
    }
}
