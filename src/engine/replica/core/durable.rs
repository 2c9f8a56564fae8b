//! The log on this node's disk: how far it is durable, which slots are damaged, and how they are
//! repaired.

use quorate_base::{Index, MemberId, Nanos, NodeId};
use quorate_wal::Batch;
use quorate_wal::message::{HardState, WalIn};

use super::Replica;
use crate::effect::Effect;
use crate::msg::Msg;
use crate::parts::Peer;
use crate::trace::TraceEvent;

impl Replica {
    /// Called when every batch up to `up_to` is on stable storage.
    pub fn on_durable(&mut self, now: Nanos, up_to: Index) {
        self.disk.on_written(up_to.min(self.log.last_index()));
        self.update_durable();
        self.finish_step(now);
    }

    /// Recomputes the durable index after a write or a change of the log. A follower acknowledges
    /// any progress.
    pub(super) fn update_durable(&mut self) {
        if self.disk.update(self.log.first_missing()) {
            self.output.trace(|| TraceEvent::Durable(self.disk.durable()));
            self.acknowledge_durable();
        }
    }

    /// Called when the WAL stage has dropped the batches above `after`.
    pub fn on_truncated(&mut self, now: Nanos, after: Index) {
        self.disk.end_truncate(after);
        self.report_log_end();
        self.finish_step(now);
    }

    /// Called when the log runs out of spare segments or regains one. A follower must not append to
    /// a full log, because a failed append would halt the node.
    pub fn on_log_full(&mut self, now: Nanos, is_full: bool) {
        self.disk.set_full(is_full);
        if !is_full {
            self.report_log_end();
        }
        self.finish_step(now);
    }

    /// Frees the batches that all members have, and trims the batch cache to its size limit. Only
    /// durable batches up to the index `up_to` can be evicted. The caller must already have passed
    /// them to the apply stage.
    pub fn evict(&mut self, up_to: Index) {
        let up_to = up_to.min(self.durable());
        self.log.free_batches(up_to.min(self.min_match()));
        self.log.evict(up_to, self.options.cache_bytes);
    }

    /// Evicts one durable batch, regardless of its age. The batch is read back from disk when it is
    /// needed.
    pub fn evict_batch(&mut self, index: Index) {
        if index <= self.durable() {
            self.log.evict_batch(index);
        }
    }

    // The hard state.

    /// Writes the hard state to the superblock, if it has changed.
    pub(super) fn save_hard_state(&mut self) {
        // Persist a committed membership change once it is locally durable. After a restart,
        // proving the commit again would need a majority of the previous members, some of which may
        // be gone.
        let durable_commit = self.commit().min(self.durable());
        self.superblock.require_config(self.log.config_index_for(durable_commit));

        if self.superblock.is_dirty() && !self.is_resetting_log() {
            let hard_state = self.hard_state();
            self.superblock.begin_write(&hard_state);
            self.output.push(Effect::Wal(WalIn::SaveHardState(hard_state)));
        }
    }

    /// Called when the WAL stage has written `hard_state` to the superblock.
    pub fn on_hard_state_saved(&mut self, now: Nanos, hard_state: &HardState) {
        self.election.on_hard_state_saved(hard_state);
        self.superblock.end_write(hard_state);

        // The deferred messages go first, so that a new acknowledgement does not overtake them.
        if self.election.promise().is_durable() {
            self.on_promise_saved(now);
        }
        if self.disk.on_base_saved(hard_state.base.index) {
            self.update_durable();
        }

        self.finish_step(now);
    }

    /// The hard state to save. Its commit index and last epoch never exceed what is durable on this
    /// disk.
    pub(super) fn hard_state(&self) -> HardState {
        let base = self.log.base();
        let durable_index = self.durable().max(base.index);
        let commit = self.commit().min(durable_index);

        let (config_index, config) = self.log.config_for(commit).clone();
        let base_config = Some(self.log.config_of_snapshot(base.index))
            .filter(|(index, _)| *index < config_index && *index <= base.index);

        HardState {
            promised: self.promised(),
            vote: self.vote(),
            last_epoch: self.log.epoch(durable_index).unwrap_or_default(),
            commit,
            base,
            config,
            config_index,
            base_config: base_config.cloned(),
            incarnation: self.incarnation(),
            boot: self.boot(),
        }
    }

    /// The commit index, if it is safe to persist. Returns `None` while the promised epoch is not
    /// durable, because a crash would lose that promise, and an older leader could then overwrite
    /// batches below the persisted commit index.
    pub fn persistable_commit(&self) -> Option<Index> {
        (self.election.promise().durable_epoch() == self.promised()).then_some(self.commit())
    }

    // Damage and repair.

    /// Handles a batch that can no longer be read from disk. The batch still counts in elections,
    /// and is fetched from other members.
    pub fn on_damage(&mut self, now: Nanos, index: Index) {
        // Ignore reports about a slot that is already known to be damaged, or that is being
        // repaired.
        let is_new_damage = !self.log.is_repairing(index) && !self.log.is_unknown(index);
        let is_in_log = index > self.log.base().index && index <= self.log.last_index();

        if is_new_damage && is_in_log {
            match self.log.batch(index).cloned() {
                Some(batch) => self.rewrite(batch), // The intact copy is in memory.
                None => {
                    self.log.mark_unknown(index);
                    self.output.trace(|| TraceEvent::Damaged(index));
                    self.step_down(now);
                    self.request_unknown_batch();
                }
            }
            self.update_durable();
        }
        self.finish_step(now);
    }

    /// Writes an intact copy over a damaged batch.
    pub(super) fn repair(&mut self, batch: Batch) {
        self.log.resolve_unknown(&batch);
        self.output.trace(|| TraceEvent::Repaired(*batch.header()));
        self.rewrite(batch);
    }

    /// Writes `batch` over its damaged copy on disk. Until the write completes, the durable index
    /// stays below this batch.
    pub(super) fn rewrite(&mut self, batch: Batch) {
        self.stats.repairs += 1;
        self.log.begin_repair(batch.index());
        self.log.cache_batch(&batch);
        self.output.push(Effect::Wal(WalIn::Repair { batch }));
    }

    /// Called when the WAL stage has rewritten a damaged slot. Repairs of earlier slots may still
    /// be in progress.
    pub fn on_repaired(&mut self, now: Nanos, index: Index) {
        self.log.finish_repair(index);
        self.update_durable();
        self.finish_step(now);
    }

    /// Requests the batch of the first unknown slot from all connected nodes. A copy that provably
    /// matches the slot is accepted even from a removed node.
    pub(super) fn request_unknown_batch(&mut self) {
        let Some(index) = self.log.first_unknown() else { return };
        for id in self.peers.connected_nodes() {
            self.send(id, Msg::BatchRequest { index });
        }
    }

    /// Asks the peers for lost data while there is no leader: for the first lost batch, and for a
    /// snapshot that covers that batch or replaces the lost snapshot at the log's base. Also reads
    /// the batch from the local disk again, because the disk error may have been transient.
    pub(super) fn request_lost_data(&mut self) {
        self.request_unknown_batch();

        let lost_index = self.log.first_unknown();
        if let Some(from) = lost_index {
            let request_id = u64::from(self.options.node_id.0);
            self.output.push(Effect::Wal(WalIn::Fetch { request_id, from, bytes: 1 }));
        }

        let first_needed =
            if self.is_stateless() { Some(self.log.base().index) } else { lost_index };
        let Some(newer_than) = first_needed.map(Index::prev) else { return };
        let connected_peers: Vec<NodeId> = self.peers.connected().map(Peer::id).collect();
        for id in connected_peers {
            self.request_snapshot(id, newer_than);
        }
    }

    /// Marks unknown slots as intact again after a successful re-read.
    pub(super) fn restore_readable_slots(&mut self, batches: &[Batch]) {
        for batch in batches {
            if self.log.is_unknown(batch.index()) && self.log.matches_slot(batch) {
                self.log.resolve_unknown(batch);
                self.output.trace(|| TraceEvent::Repaired(*batch.header()));
                self.log.finish_repair(batch.index());
                self.update_durable();
            }
        }
    }

    /// Sends a batch to a node that has lost it. An unknown slot earlier in the local log is no
    /// obstacle, because the requester verifies the batch.
    pub(super) fn on_batch_request(&mut self, from: NodeId, index: Index) {
        if self.log.is_unknown(index)
            || index <= self.log.base().index
            || index > self.disk.written()
        {
            return;
        }

        match self.log.batch(index) {
            Some(batch) => {
                let batch = batch.clone();
                self.send(from, Msg::BatchResponse { batch });
            }
            None => {
                // Remember the request, so that the batch is sent as soon as the read completes. A
                // full cache would evict the batch before the peer asks again.
                let request_id = u64::from(from.0);
                self.peers.add_batch_request(from, index);
                self.output.push(Effect::Wal(WalIn::Fetch { request_id, from: index, bytes: 1 }));
            }
        }
    }

    /// Handles batches that were read from disk. `request_id` is the node id of the peer that needs
    /// them. If it names no peer, the batches were read for this node, and are cached.
    pub fn on_fetched(&mut self, now: Nanos, request_id: u64, batches: &[Batch]) {
        self.restore_readable_slots(batches);
        self.serve_batch_requests(batches);

        match self.peers.iter_mut().find(|peer| u64::from(peer.id().0) == request_id) {
            Some(peer) => {
                // Keep only the batches that still match the log, which may have changed since the
                // request.
                let is_in_log =
                    |batch: &&Batch| self.log.chain(batch.index()) == Some(batch.chain());
                let valid_count = batches.iter().take_while(is_in_log).count();
                peer.progress_mut().end_prefetch(&batches[..valid_count]);
            }
            None => batches.iter().for_each(|batch| self.log.cache_batch(batch)),
        }

        self.finish_step(now);
    }

    /// Sends batches to the peers that requested them.
    fn serve_batch_requests(&mut self, batches: &[Batch]) {
        for batch in batches {
            let index = batch.index();
            let requesters = self.peers.take_batch_requests(index);
            if self.log.chain(index) == Some(batch.chain()) && !self.log.is_unknown(index) {
                for requester in requesters {
                    self.send(requester, Msg::BatchResponse { batch: batch.clone() });
                }
            }
        }
    }

    pub(super) fn on_batch_response(&mut self, now: Nanos, from: MemberId, batch: Batch) {
        if !self.log.is_unknown(batch.index()) || self.disk.is_truncating() {
            return;
        }

        if self.log.matches_slot(&batch) {
            self.repair(batch);
            self.abandon_obsolete_install();
            self.request_unknown_batch();
        } else if self.log.first_unknown() == Some(batch.index()) {
            let lost_index = batch.index();
            let copy = Some(batch).filter(|batch| !self.log.conflicts_with(batch));
            self.on_unverified_copy(now, from, lost_index, copy);
        }
    }
}
