//! The promised epoch and the vote, which Raft calls `currentTerm` and `votedFor`.

use quorate_base::{Epoch, MemberId, Nanos, NodeId};
use quorate_wal::message::HardState;

use crate::msg::Msg;

/// The highest epoch that this node has promised, and its vote in that epoch.
///
/// The epoch only increases, and a vote never changes within an epoch. Both change in memory first.
/// Messages that depend on them are deferred until the superblock has the same values.
#[derive(Clone, Debug)]
pub struct Promise {
    epoch: Epoch,
    vote: Option<MemberId>,
    /// The epoch and the vote in the superblock.
    durable_epoch: Epoch,
    durable_vote: Option<MemberId>,
    /// The time since which a new promise or vote has been waiting for the disk.
    pending_since: Option<Nanos>,
    deferred_messages: Vec<(NodeId, Msg)>,
}

impl Promise {
    /// Restores the promise from the superblock's values. `last_epoch` is the epoch of the last
    /// batch in the log. A batch can reach the disk before the promise of its epoch does, so
    /// `last_epoch` counts as promised too.
    pub fn recover(promised: Epoch, vote: Option<MemberId>, last_epoch: Epoch) -> Promise {
        Promise {
            epoch: promised.max(last_epoch),
            vote: vote.filter(|_| last_epoch <= promised),
            durable_epoch: promised,
            durable_vote: vote,
            pending_since: None,
            deferred_messages: Vec::new(),
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn vote(&self) -> Option<MemberId> {
        self.vote
    }

    pub fn durable_epoch(&self) -> Epoch {
        self.durable_epoch
    }

    /// Whether the superblock has the current epoch and vote.
    pub fn is_durable(&self) -> bool {
        self.durable_epoch == self.epoch && self.durable_vote == self.vote
    }

    /// Whether the superblock has a vote for `candidate` in the current epoch.
    pub fn has_durable_vote_for(&self, candidate: MemberId) -> bool {
        self.durable_epoch == self.epoch && self.durable_vote == Some(candidate)
    }

    /// Whether a promise or vote that was made since startup is still waiting to be written to
    /// disk.
    pub fn is_pending(&self) -> bool {
        self.pending_since.is_some()
    }

    /// Promises a higher epoch. Deferred messages belong to the previous epoch and are dropped.
    pub fn advance_epoch(&mut self, now: Nanos, epoch: Epoch) {
        assert!(epoch > self.epoch, "the promised epoch must increase");
        self.epoch = epoch;
        self.vote = None;
        self.pending_since = Some(now);
        self.deferred_messages.clear();
    }

    /// Votes for `candidate`. Returns false and changes nothing if this node has already voted in
    /// the epoch.
    pub fn vote_for(&mut self, now: Nanos, candidate: MemberId) -> bool {
        let is_first = self.vote.is_none();
        if is_first {
            self.vote = Some(candidate);
            self.pending_since.get_or_insert(now);
        }
        is_first
    }

    pub fn defer_message(&mut self, to: NodeId, msg: Msg) {
        assert!(!self.is_durable(), "a message waits for a promise that is already durable");
        self.deferred_messages.push((to, msg));
    }

    pub fn deferred_count(&self) -> usize {
        self.deferred_messages.len()
    }

    /// Records that the WAL stage has written `hard_state` to the superblock.
    pub fn on_hard_state_saved(&mut self, hard_state: &HardState) {
        let saved_epoch = hard_state.promised;
        let previous_epoch = self.durable_epoch;
        assert!(
            saved_epoch >= previous_epoch,
            "the durable epoch fell from {previous_epoch} to {saved_epoch}"
        );
        assert!(
            saved_epoch <= self.epoch,
            "epoch {saved_epoch} was saved, but only {} was promised",
            self.epoch
        );
        if saved_epoch == previous_epoch && self.durable_vote.is_some() {
            assert_eq!(
                hard_state.vote, self.durable_vote,
                "the durable vote of epoch {saved_epoch} changed"
            );
        }

        self.durable_epoch = saved_epoch;
        self.durable_vote = hard_state.vote;
    }

    /// Returns the deferred messages and the time at which the wait began. The promise must be
    /// durable.
    pub fn take_deferred(&mut self) -> (Vec<(NodeId, Msg)>, Option<Nanos>) {
        assert!(self.is_durable(), "messages leave before the promise is durable");
        (std::mem::take(&mut self.deferred_messages), self.pending_since.take())
    }
}
