//! The follower: appends batches that continue its log, cuts those that contradict the leader's, and acknowledges what
//! is durable.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Nanos, NodeId};
use quorate_journal::{Batch, flag};

use crate::Msg;
use crate::core::{Effect, Replica, State};
use crate::msg::{Append, LogPoint};

impl Replica {
    /// Follows the leader of `epoch`, unless this node has promised a later one. Returns false if it must not follow.
    pub(super) fn accept_leader(&mut self, now: Nanos, from: NodeId, epoch: Epoch) -> bool {
        if epoch < self.promised() {
            // Answer a leader whose epoch is over: it steps down because of the higher epoch in the answer.
            let epoch = self.promised();
            let msg = Msg::Mismatch { epoch, probe: 0, hint: Index(0), hint_epoch: Epoch(0) };
            self.send(from, msg);
            return false;
        }
        if epoch > self.promised() {
            self.raise(now, epoch);
        } else if self.following.gone() == Some(from) {
            return false; // A late message from a leader whose process has ended.
        }
        if let Some(other) = self.following.leader_other_than(from) {
            self.halt_on_two_leaders(from, Some(other));
            return false;
        }
        self.following.set_leader(from);
        self.follow(now, Some(from));
        self.on_leader_contact(now);
        true
    }

    /// Two nodes lead the same epoch: a voter has forgotten its promise. Following one of them would cut what the other
    /// had committed.
    fn halt_on_two_leaders(&mut self, from: NodeId, other: Option<NodeId>) {
        let other = other.map_or("another node".to_owned(), |id| format!("node {id}"));
        self.out.push(Effect::Halt(format!(
            "{other} and node {from} both lead epoch {}: a data directory was restored from an old copy, and voted again. \
             Stop the members, find the one whose disk was restored (`quorate log inspect` shows the promises), and \
             replace it by a new directory; nothing was cut here",
            self.promised()
        )));
    }

    /// The leader's log differs from this one at `index`. Batches of this epoch can only come from its leader, and no
    /// leader loses its own batches.
    fn cut_for(&mut self, leader: NodeId, index: Index) {
        let last = self.log.epoch(self.log.last());
        if last == Some(self.promised()) {
            return self.halt_on_two_leaders(leader, self.following.leader_other_than(leader));
        }
        self.cut(index.prev());
    }

    pub(super) fn on_append(&mut self, now: Nanos, from: NodeId, append: Append) {
        let Append { epoch, probe, commit, prev, recycle, kept, answer, batches } = append;
        if !self.accept_leader(now, from, epoch) {
            return;
        }
        self.following.on_leader_commit(commit);
        // Also if an install has stalled: its snapshot may be gone by now.
        if self.is_stateless() && !self.installing(now) {
            // A snapshot below the log's base would leave a gap.
            self.send(from, Msg::Need { epoch, above: self.log.base().index.prev() });
        }
        if self.disk.is_cutting() || self.installing(now) {
            // When that is over, `report_log_end` tells the leader where to continue.
            self.keep_fetch_alive();
            let binds = self.binds();
            return self.send(from, Msg::Alive { epoch, probe, binds });
        }
        self.following.on_probe(probe);
        self.retention.on_leader_report(recycle, kept);
        if let Err(hint) = self.agrees(prev) {
            let hint_epoch = self.log.epoch(hint).unwrap_or_default();
            return self.send(from, Msg::Mismatch { epoch, probe, hint, hint_epoch });
        }
        // Batches under a snapshot are committed, so the leader has them too. (The message about an install may have been lost.)
        self.following.verify(prev.index.max(self.log.base().index));
        for batch in batches {
            let makes_room = batch.has(flag::OPEN) || batch.has(flag::SNAPSHOT);
            if self.space.is_full() && !makes_room && batch.index() > self.log.last() {
                let decided = batch.index() <= commit;
                if !self.waits_too_long(now, from, decided) {
                    break; // The leader will send it again. Until a snapshot has freed space, the rest of the log must suffice.
                }
            }
            if !self.take_batch(from, batch) {
                break;
            }
        }
        // Beyond `verified`, the leader's commit point says nothing about this log.
        let sure =
            if planted::is(Bug::CommitUnmatched) { self.log.last() } else { self.following.verified() };
        self.raise_commit(commit.min(sure));
        if answer {
            self.answer_append();
        }
    }

    /// The log is full, and the batch that would free space comes after this one, which does not fit. After a while an
    /// uncommitted batch is taken nevertheless (true): the leader may need this node's acknowledgement, and no snapshot
    /// comes before that.
    ///
    /// For a committed batch (the last snapshot here was lost to a full disk), a peer's snapshot is requested, which
    /// replaces the whole log. If no node has one, and none can be made without this node's acknowledgement, the batch
    /// is taken as well (seed 5706).
    fn waits_too_long(&mut self, now: Nanos, leader: NodeId, decided: bool) -> bool {
        let waited = self.space.refuse_batch(now);
        let patience = self.options.timing.patience.0;
        if decided && self.space.should_request_snapshot(now, Nanos(4 * patience)) {
            self.send(leader, Msg::Need { epoch: self.promised(), above: self.commit });
        }
        waited > Nanos(if decided { 12 } else { 2 } * patience)
    }

    /// Whether this log equals the leader's up to `prev`; if not, the index where the leader should look next.
    fn agrees(&self, prev: LogPoint) -> Result<(), Index> {
        let base = self.log.base();
        if prev.index < base.index {
            return Ok(()); // Everything below a snapshot is committed, so the leader has the same.
        }
        if let Some(unknown) = self.log.first_unknown().filter(|&unknown| unknown <= prev.index) {
            return Err(unknown.prev()); // Let the leader send the lost batch again.
        }
        if prev.index > self.log.last() {
            return Err(self.log.last());
        }
        if self.log.chain(prev.index) == Some(prev.chain) || planted::is(Bug::SkipPrevCheck) {
            return Ok(());
        }
        assert!(prev.index > self.commit, "the leader contradicts the committed batch {}", prev.index);
        let hint = self.log.last_at_most(prev.index.prev(), prev.epoch);
        Err(hint.max(self.commit))
    }

    /// Takes the next batch of the leader's log. False: stop here, the leader will send the rest again.
    fn take_batch(&mut self, leader: NodeId, batch: Batch) -> bool {
        let index = batch.index();
        if index <= self.log.base().index {
            self.following.verify(index);
            return true;
        }
        if index > self.log.last().next() || batch.head().cluster != self.options.cluster {
            return false;
        }
        if self.log.is_unknown(index) {
            if self.log.contradicts(&batch) {
                self.cut_for(leader, index);
                return false;
            }
            // The leader's batch replaces the lost one: they are the same, or the lost one was never committed. A cut
            // would deny a batch that this node may have acknowledged, until it is written again.
            self.repair(batch);
            self.following.verify(index);
            return true;
        }
        match self.log.chain(index) {
            Some(chain) if chain == batch.chain() => {
                self.following.verify(index);
                true
            }
            Some(_) => {
                self.cut_for(leader, index);
                false
            }
            None if self.log.chain(index.prev()) == Some(batch.head().prev) => {
                self.following.verify(index);
                self.append(batch);
                true
            }
            None => false,
        }
    }

    /// Tells the leader how far this log equals the leader's, and how far it is durable.
    pub(super) fn answer_append(&mut self) {
        let State::Follower { leader: Some(leader) } = self.state else { return };
        // A slot that was lost since must be sent again, though both logs were equal there.
        let verified = self.following.verified();
        let received = self.log.first_unknown().map_or(verified, |lost| lost.prev().min(verified));
        let (epoch, probe) = (self.promised(), self.following.probe());
        let durable = if planted::is(Bug::AckReceived) { received } else { self.durable().min(received) };
        let snapshot = self.saved();
        let binds = self.binds();
        let capacity = self.space.capacity();
        self.send(leader, Msg::Appended { epoch, probe, received, durable, snapshot, binds, capacity });
    }

    /// More of the log is durable: a follower acknowledges it.
    pub(super) fn acknowledge_durable(&mut self) {
        if !self.is_leader() && self.following.verified().0 > 0 {
            self.answer_append();
        }
    }

    /// Tells the leader where this log ends, after a cut or an install.
    pub(super) fn report_log_end(&mut self) {
        let State::Follower { leader: Some(leader) } = self.state else { return };
        let hint = self.log.first_unknown().map_or(self.log.last(), Index::prev);
        let hint_epoch = self.log.epoch(hint).unwrap_or_default();
        self.send(
            leader,
            Msg::Mismatch { epoch: self.promised(), probe: self.following.probe(), hint, hint_epoch },
        );
    }
}
