//! The promised epoch and the vote, which Raft calls `currentTerm` and `votedFor`.

use quorate_base::{Epoch, MemberId, Nanos, NodeId};
use quorate_journal::parcel::Marks;

use crate::Msg;

/// The highest epoch that this node has promised, and its vote in that epoch.
///
/// The epoch only grows, and a vote never changes within an epoch. Both change in memory first. Messages that rely on them
/// are held until the superblock has the same values.
#[derive(Clone, Debug)]
pub struct Promise {
    epoch: Epoch,
    vote: Option<MemberId>,
    /// The epoch and the vote in the superblock.
    on_disk: (Epoch, Option<MemberId>),
    /// Since when a promise or vote of this boot has been waiting for the disk.
    pending_since: Option<Nanos>,
    held: Vec<(NodeId, Msg)>,
}

impl Promise {
    /// `history` is the epoch of the last batch in the log. A batch can reach the disk before the promise of its epoch does,
    /// so it counts as a promise.
    pub fn recover(promised: Epoch, vote: Option<MemberId>, history: Epoch) -> Promise {
        Promise {
            epoch: promised.max(history),
            vote: vote.filter(|_| history <= promised),
            on_disk: (promised, vote),
            pending_since: None,
            held: Vec::new(),
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn vote(&self) -> Option<MemberId> {
        self.vote
    }

    pub fn durable_epoch(&self) -> Epoch {
        self.on_disk.0
    }

    /// Whether the superblock has the current epoch and vote.
    pub fn is_durable(&self) -> bool {
        self.on_disk == (self.epoch, self.vote)
    }

    /// Whether the superblock has a vote for `candidate` in the current epoch.
    pub fn has_durable_vote_for(&self, candidate: MemberId) -> bool {
        self.on_disk == (self.epoch, Some(candidate))
    }

    /// Whether a promise or vote of this boot is waiting for the disk.
    pub fn is_pending(&self) -> bool {
        self.pending_since.is_some()
    }

    /// Promises a higher epoch. Held messages belong to the previous epoch and are dropped.
    pub fn raise(&mut self, now: Nanos, epoch: Epoch) {
        assert!(epoch > self.epoch, "the promised epoch must increase");
        (self.epoch, self.vote, self.pending_since) = (epoch, None, Some(now));
        self.held.clear();
    }

    /// Votes for `candidate`. Returns false and changes nothing if this node has already voted in the epoch.
    pub fn vote_for(&mut self, now: Nanos, candidate: MemberId) -> bool {
        let is_first = self.vote.is_none();
        if is_first {
            self.vote = Some(candidate);
            self.pending_since.get_or_insert(now);
        }
        is_first
    }

    pub fn hold_message(&mut self, to: NodeId, msg: Msg) {
        self.held.push((to, msg));
    }

    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    /// The superblock now contains `marks`.
    pub fn on_marked(&mut self, marks: &Marks) {
        self.on_disk = (marks.promised, marks.vote);
    }

    /// Ends the wait for the disk. Returns the held messages, and the time at which the wait began.
    pub fn release(&mut self) -> (Vec<(NodeId, Msg)>, Option<Nanos>) {
        debug_assert!(self.is_durable());
        (std::mem::take(&mut self.held), self.pending_since.take())
    }
}
