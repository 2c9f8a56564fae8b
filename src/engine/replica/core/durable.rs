//! The log on this node's disk: how far it is durable, which slots are damaged, and how they are
//! repaired.

use quorate_base::{Index, MemberId, Nanos, NodeId};
use quorate_wal::Batch;
use quorate_wal::message::{HardState, WalIn};

use crate::Msg;
use crate::core::{Effect, Replica};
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
            self.trace.record(|| TraceEvent::Durable(self.disk.durable()));
            self.acknowledge_durable();
        }
    }

    /// Called when the log runs out of spare segments or regains one. A follower must not append to
    /// a full log, because a failed append would halt the node.
    pub fn on_log_full(&mut self, now: Nanos, is_full: bool) {
        self.space.set_full(is_full);
        if !is_full {
            self.report_log_end();
        }
        self.finish_step(now);
    }

    /// Handles a batch that can no longer be read from disk. The batch still counts in elections,
    /// and is fetched from other members.
    pub fn on_damage(&mut self, now: Nanos, index: Index) {
        // Ignore reports about a slot that is already known to be damaged, or that is being
        // repaired.
        let is_new_damage = !self.log.is_repairing(index) && !self.log.is_unknown(index);
        if is_new_damage && index > self.log.base().index && index <= self.log.last_index() {
            match self.log.batch(index).cloned() {
                Some(batch) => self.rewrite(batch), // The intact copy is in memory.
                None => {
                    self.log.mark_unknown(index);
                    self.trace.record(|| TraceEvent::Damaged(index));
                    self.step_down(now);
                    self.request_unknown_batch();
                }
            }
            self.update_durable();
        }
        self.finish_step(now);
    }

    /// Sets `HardState::rejects_old_releases`, which the next step saves.
    pub fn reject_old_releases(&mut self) {
        if !std::mem::replace(&mut self.rejects_old_releases, true) {
            self.superblock.set_dirty();
        }
    }

    /// The hard state to save. Its commit index and last epoch never exceed what is durable on this
    /// disk.
    pub(super) fn hard_state(&self) -> HardState {
        let durable_index = self.durable().max(self.log.base().index);
        let commit = self.commit.min(durable_index);
        let (config_index, config) = self.log.config_for(commit).clone();
        let base_config = Some(self.log.config_of_snapshot(self.log.base().index));
        let base_config = base_config
            .filter(|(index, _)| *index < config_index && *index <= self.log.base().index);
        HardState {
            promised: self.promised(),
            vote: self.vote(),
            last_epoch: self.log.epoch(durable_index).unwrap_or_default(),
            commit,
            base: self.log.base(),
            config,
            config_index,
            base_config: base_config.cloned(),
            incarnation: self.incarnation(),
            boot: self.boot(),
            rejects_old_releases: self.rejects_old_releases,
        }
    }

    /// The commit index, if it is safe to persist. Returns `None` while the promised epoch is not
    /// durable, because a crash would lose that promise, and an older leader could then overwrite
    /// batches below the persisted commit index.
    pub fn persistable_commit(&self) -> Option<Index> {
        (self.promise.durable_epoch() == self.promised()).then_some(self.commit)
    }

    /// Writes an intact copy over a damaged batch.
    pub(super) fn repair(&mut self, batch: Batch) {
        self.log.resolve_unknown(&batch);
        self.trace.record(|| TraceEvent::Repaired(*batch.header()));
        self.rewrite(batch);
    }

    /// Writes `batch` over its damaged copy on disk. Until the write completes, the durable index
    /// stays below this batch.
    pub(super) fn rewrite(&mut self, batch: Batch) {
        self.stats.repairs += 1;
        self.log.begin_repair(batch.index());
        self.log.cache_batch(&batch);
        self.effects.push(Effect::Store(WalIn::Repair { batch }));
    }

    /// Called when the store has rewritten a damaged slot. Repairs of earlier slots may still be in
    /// progress.
    pub fn on_repaired(&mut self, now: Nanos, index: Index) {
        self.log.finish_repair(index);
        self.update_durable();
        self.finish_step(now);
    }

    /// Requests the batch of the first unknown slot from all connected nodes. A copy that provably
    /// matches the slot is accepted even from a removed node.
    pub(super) fn request_unknown_batch(&mut self) {
        let Some(index) = self.log.first_unknown() else { return };
        for id in self.peers.connected() {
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
            self.effects.push(Effect::Store(WalIn::Fetch { request_id, from, bytes: 1 }));
        }
        let first_needed =
            if self.is_stateless() { Some(self.log.base().index) } else { lost_index };
        if let Some(newer_than) = first_needed.map(Index::prev) {
            let connected_peers: Vec<NodeId> =
                self.peers.iter().filter(|peer| peer.is_connected).map(|peer| peer.id).collect();
            connected_peers.into_iter().for_each(|id| {
                self.send(id, Msg::SnapshotRequest { epoch: self.promised(), newer_than })
            });
        }
    }

    /// Marks unknown slots as intact again after a successful re-read.
    pub(super) fn restore_readable_slots(&mut self, batches: &[Batch]) {
        for batch in batches {
            if self.log.is_unknown(batch.index()) && self.log.matches_slot(batch) {
                self.log.resolve_unknown(batch);
                self.trace.record(|| TraceEvent::Repaired(*batch.header()));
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
                self.batch_requests.push(from, index);
                self.effects.push(Effect::Store(WalIn::Fetch {
                    request_id,
                    from: index,
                    bytes: 1,
                }));
            }
        }
    }

    /// Handles batches that were read from disk. `request_id` is the node id of the peer that needs
    /// them. If it names no peer, the batches were read for this node, and are cached.
    pub fn on_fetched(&mut self, now: Nanos, request_id: u64, batches: &[Batch]) {
        self.restore_readable_slots(batches);
        self.serve_batch_requests(batches);
        let peer_index = self.peers.iter().position(|peer| u64::from(peer.id.0) == request_id);
        match peer_index {
            Some(peer_index) => {
                // Keep only the batches that still match the log, which may have changed since the
                // request.
                let valid_prefix = batches
                    .iter()
                    .take_while(|batch| self.log.chain(batch.index()) == Some(batch.chain()));
                let valid_prefix = valid_prefix.count();
                self.peers[peer_index].is_fetching = false;
                self.peers[peer_index].set_prefetched(&batches[..valid_prefix]);
            }
            None => batches.iter().for_each(|batch| self.log.cache_batch(batch)),
        }
        self.finish_step(now);
    }

    /// Sends batches to the peers that requested them.
    fn serve_batch_requests(&mut self, batches: &[Batch]) {
        for batch in batches {
            let index = batch.index();
            let requesters = self.batch_requests.take(index);
            if self.log.chain(index) == Some(batch.chain()) && !self.log.is_unknown(index) {
                requesters
                    .into_iter()
                    .for_each(|from| self.send(from, Msg::BatchResponse { batch: batch.clone() }));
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
