//! The follower. It appends batches that continue its log, truncates batches that conflict with the
//! leader's, and acknowledges durable batches.

use quorate_base::{Epoch, Index, Nanos, NodeId};
use quorate_wal::{Batch, flag};

use super::Replica;
use crate::effect::Effect;
use crate::msg::{Append, LogPosition, Msg};
use crate::parts::State;

impl Replica {
    /// Follows the leader of `epoch`, unless this node has promised a later epoch. Returns whether
    /// the sender was accepted as leader.
    pub(super) fn accept_leader(&mut self, now: Nanos, from: NodeId, epoch: Epoch) -> bool {
        if epoch < self.promised() {
            // Reply with the higher epoch, which makes the stale leader step down.
            let msg = Msg::AppendRejected {
                epoch: self.promised(),
                read_round: 0,
                hint: Index(0),
                hint_epoch: Epoch(0),
            };
            self.send(from, msg);
            return false;
        }

        if epoch > self.promised() {
            self.advance_epoch(now, epoch);
        } else if self.follower.dead_leader() == Some(from) {
            return false; // The leader's process has ended, and this message arrived late.
        }
        if let Some(other) = self.follower.leader_other_than(from) {
            self.halt_on_two_leaders(from, Some(other));
            return false;
        }

        self.follower.set_leader(from);
        self.become_follower(now, Some(from));
        self.on_leader_contact(now);
        true
    }

    /// Records a message from the leader and resets the election timer.
    pub(super) fn on_leader_contact(&mut self, now: Nanos) {
        self.follower.on_contact(now);
        self.end_suspicion(now);
        self.record_lease_contact(now);
        self.reset_election_timer(now);

        // A forwarded read or its response can be lost when a connection breaks, even though the
        // leader stays the same. Only this timeout detects such a loss.
        if self.follower.has_read_timed_out(now, self.options.timing.election_timeout) {
            self.fail_forwarded_reads();
        }
    }

    /// Whether this node leads, or has heard from its leader within the election timeout.
    pub(super) fn is_leader_alive(&self, now: Nanos) -> bool {
        match self.election.state() {
            // A leader steps down by itself when it loses contact with its quorum.
            State::Leader(_) => true,
            State::Follower { leader: Some(_) } => {
                self.follower.is_leader_alive(now, self.options.timing.election_timeout)
            }
            _ => false,
        }
    }

    /// Halts because two nodes lead the same epoch, which means that a voter has forgotten its
    /// promise. Following either leader could truncate batches that the other has committed.
    fn halt_on_two_leaders(&mut self, from: NodeId, other: Option<NodeId>) {
        let other = other.map_or("another node".to_owned(), |id| format!("node {id}"));
        self.output.push(Effect::Halt(format!(
            "{other} and node {from} both lead epoch {}: a data directory was restored from an old \
             copy, and voted again. Stop the members, find the one whose disk was restored \
             (`quorate log inspect` shows the votes), and replace it by a new directory; this log \
             was not truncated",
            self.promised()
        )));
    }

    /// Removes the batch at `index`, which conflicts with the leader's log, and all later batches.
    /// A leader never loses its own batches, so a conflict in a log that ends in the current epoch
    /// proves a second leader, and the node halts.
    fn truncate_conflict(&mut self, leader: NodeId, index: Index) {
        let last_epoch = self.log.epoch(self.log.last_index());
        if last_epoch == Some(self.promised()) {
            return self.halt_on_two_leaders(leader, self.follower.leader_other_than(leader));
        }
        self.truncate(index.prev());
    }

    pub(super) fn on_append(&mut self, now: Nanos, from: NodeId, append: Append) {
        let Append { epoch, read_round, commit, prev, .. } = append;
        if !self.accept_leader(now, from, epoch) {
            return;
        }
        self.follower.on_leader_commit(commit);
        self.detector.on_append(now, append.next_within);
        self.election.leader_change = append.leader_change;

        // A node that has lost its state requests a snapshot. It asks again if the installation has
        // stalled, because the sending node may have deleted the snapshot that it offered.
        if self.is_stateless() && !self.is_installing(now) {
            // Ask for a snapshot at or above the log's base. An older snapshot would leave a gap
            // before the log.
            self.request_snapshot(from, self.log.base().index.prev());
        }
        if self.disk.is_truncating() || self.is_installing(now) {
            // Append nothing for now. When the truncation or the snapshot installation completes,
            // `report_log_end` tells the leader where to resume.
            self.keep_fetch_alive();
            let lease_ms = self.lease_ms();
            return self.send(from, Msg::HeartbeatResponse { epoch, read_round, lease_ms });
        }

        self.follower.on_read_round(read_round);
        self.follower.on_leader_report(append.recyclable, append.min_match);
        if let Err(hint) = self.check_log_match(prev) {
            let hint_epoch = self.log.epoch(hint).unwrap_or_default();
            return self.send(from, Msg::AppendRejected { epoch, read_round, hint, hint_epoch });
        }

        // `prev` may lie below the base if the leader has not learnt that this node installed a
        // snapshot. The batches up to the base are committed, so they match the leader's too.
        self.follower.advance_verified(prev.index.max(self.log.base().index));
        for batch in append.batches {
            if !self.has_room_for(now, from, &batch, commit) || !self.accept_batch(from, batch) {
                break; // The leader will resend the remaining batches.
            }
        }

        // Only the verified prefix is known to match the leader's log, so cap the commit index
        // there.
        self.advance_commit(commit.min(self.follower.verified_index()));
        if append.needs_response {
            self.send_append_response();
        }
    }

    /// Whether the log has room for `batch`. A full log saves its remaining space for the batches
    /// that lead to a snapshot, which frees more.
    fn has_room_for(&mut self, now: Nanos, leader: NodeId, batch: &Batch, commit: Index) -> bool {
        let frees_space = batch.has_flag(flag::EPOCH_START) || batch.has_flag(flag::SNAPSHOT);
        if !self.disk.is_full() || frees_space || batch.index() <= self.log.last_index() {
            return true;
        }
        self.should_force_append(now, leader, batch.index() <= commit)
    }

    /// Whether to append a batch although the log is full. Refusing forever could block the
    /// cluster, because the batch that would free space comes later in the log. An uncommitted
    /// batch is accepted after two election timeouts, because the leader may need this node's
    /// acknowledgement before it can take a snapshot.
    ///
    /// If a committed batch does not fit, a full disk has prevented the last local snapshot. This
    /// node then first requests the leader's snapshot, which replaces the whole log. It accepts the
    /// batch after 12 election timeouts, because the leader may be unable to take a snapshot
    /// without this node's acknowledgement (simulator seed 5706).
    fn should_force_append(&mut self, now: Nanos, leader: NodeId, is_committed: bool) -> bool {
        let wait_time = self.disk.reject_batch(now);
        let timing = self.options.timing;
        if is_committed && self.disk.should_request_snapshot(now, timing.election_timeouts(4)) {
            self.request_snapshot(leader, self.commit());
        }
        wait_time > timing.election_timeouts(if is_committed { 12 } else { 2 })
    }

    /// Checks that the log matches the leader's up to `prev`. On a mismatch, returns the index that
    /// the leader should probe next.
    fn check_log_match(&self, prev: LogPosition) -> Result<(), Index> {
        let base = self.log.base();
        if prev.index < base.index {
            // Batches covered by a snapshot are committed, so they match the leader's.
            return Ok(());
        }
        if let Some(lost_index) =
            self.log.first_unknown().filter(|&lost_index| lost_index <= prev.index)
        {
            return Err(lost_index.prev()); // Let the leader send the lost batch again.
        }
        if prev.index > self.log.last_index() {
            return Err(self.log.last_index());
        }
        if self.log.chain(prev.index) == Some(prev.chain) {
            return Ok(());
        }

        assert!(
            prev.index > self.commit(),
            "the leader contradicts the committed batch {}",
            prev.index
        );
        let hint = self.log.find_conflict_by_epoch(prev.index.prev(), prev.epoch);
        Err(hint.max(self.commit()))
    }

    /// Processes the next batch from the leader. Returns false if the rest of the message must be
    /// dropped. The leader then resends those batches.
    fn accept_batch(&mut self, leader: NodeId, batch: Batch) -> bool {
        let index = batch.index();
        if index <= self.log.base().index {
            self.follower.advance_verified(index);
            return true;
        }
        if index > self.log.last_index().next() || batch.header().cluster != self.options.cluster {
            return false;
        }

        if self.log.is_unknown(index) {
            if self.log.conflicts_with(&batch) {
                self.truncate_conflict(leader, index);
                return false;
            }
            // Overwrite the slot with the leader's batch. Either it is the lost batch, or the lost
            // batch was never committed. Truncating instead would briefly report a possibly
            // acknowledged batch as absent.
            self.repair(batch);
            self.follower.advance_verified(index);
            return true;
        }

        match self.log.chain(index) {
            Some(chain) if chain == batch.chain() => {
                self.follower.advance_verified(index);
                true
            }
            Some(_) => {
                self.truncate_conflict(leader, index);
                false
            }
            None if self.log.chain(index.prev()) == Some(batch.header().prev) => {
                self.follower.advance_verified(index);
                self.append(batch);
                true
            }
            None => false,
        }
    }

    /// Reports to the leader how far the log matches the leader's, and how far it is durable.
    pub(super) fn send_append_response(&mut self) {
        let Some(leader) = self.election.followed_leader() else { return };
        // Report only up to the first unknown slot, so that the leader resends that batch.
        let verified_index = self.follower.verified_index();
        let received = self
            .log
            .first_unknown()
            .map_or(verified_index, |lost_index| lost_index.prev().min(verified_index));

        let response = Msg::AppendResponse {
            epoch: self.promised(),
            read_round: self.follower.read_round(),
            received,
            durable: self.durable().min(received),
            snapshot: self.snapshot_index(),
            lease_ms: self.lease_ms(),
            capacity: self.disk.capacity(),
            has_clients: self.follower.has_clients,
        };
        self.send(leader, response);
    }

    /// Sets whether clients of this node may be waiting for a commit, as writers, readers or
    /// watchers. The leader then reports each commit at once. It learns of the first client at once,
    /// too.
    pub fn set_has_clients(&mut self, has_clients: bool) {
        let had_clients = std::mem::replace(&mut self.follower.has_clients, has_clients);
        if has_clients && !had_clients && !self.disk.is_truncating() && self.install.is_none() {
            self.acknowledge_durable();
        }
    }

    /// On a follower, acknowledges an advance of the durable index.
    pub(super) fn acknowledge_durable(&mut self) {
        if !self.is_leader() && self.follower.verified_index().0 > 0 {
            self.send_append_response();
        }
    }

    /// Tells the leader where the local log ends, in the hint of an `AppendRejected`. Replication
    /// then resumes there after a truncation or a snapshot installation.
    pub(super) fn report_log_end(&mut self) {
        let Some(leader) = self.election.followed_leader() else { return };
        let hint = self.log.first_unknown().map_or(self.log.last_index(), Index::prev);
        let hint_epoch = self.log.epoch(hint).unwrap_or_default();
        let epoch = self.promised();
        let read_round = self.follower.read_round();
        self.send(leader, Msg::AppendRejected { epoch, read_round, hint, hint_epoch });
    }
}
