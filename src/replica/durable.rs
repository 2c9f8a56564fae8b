//! The log on this node's disk: how far it is durable, which slots are damaged, and how they are repaired.

use quorate_base::{Index, MemberId, Nanos, NodeId};
use quorate_journal::Batch;
use quorate_journal::parcel::{Marks, StoreIn};

use crate::Msg;
use crate::core::{Effect, Replica};

impl Replica {
    /// The store reports that every batch up to `upto` is on stable media.
    pub fn on_durable(&mut self, now: Nanos, upto: Index) {
        self.disk.on_written(upto.min(self.log.last()));
        self.update_durable();
        self.finish_step(now);
    }

    /// Recomputes the durable index after a write or a change of the log. A follower acknowledges any progress.
    pub(super) fn update_durable(&mut self) {
        if self.disk.update(self.log.first_missing()) {
            self.acknowledge_durable();
        }
    }

    /// The log has no spare segment, or has one again. If a follower went on appending to a full log, it would have to
    /// stop.
    pub fn on_full(&mut self, now: Nanos, full: bool) {
        self.space.set_full(full);
        if !full {
            self.report_log_end();
        }
        self.finish_step(now);
    }

    /// A batch that was on the disk cannot be read back. It still counts as held in elections, and is fetched from other
    /// members.
    pub fn on_damage(&mut self, now: Nanos, index: Index) {
        // A report about the copy that is being repaired is outdated.
        let is_new = !self.log.is_mending(index) && !self.log.is_unknown(index);
        if is_new && index > self.log.base().index && index <= self.log.last() {
            match self.log.batch(index).cloned() {
                Some(batch) => self.rewrite(batch), // The intact copy is in memory.
                None => {
                    self.log.lose(index);
                    self.step_down(now);
                    self.request_unknown_batch();
                }
            }
            self.update_durable();
        }
        self.finish_step(now);
    }

    /// The contents for the superblock. They never claim more than this node's disk holds.
    pub(super) fn marks(&self) -> Marks {
        let head = self.durable().max(self.log.base().index);
        let commit = self.commit.min(head);
        let (config_at, config) = self.log.config_of(commit).clone();
        Marks {
            promised: self.promised(),
            vote: self.vote(),
            history: self.log.epoch(head).unwrap_or_default(),
            commit,
            base: self.log.base(),
            config,
            config_at,
            incarnation: self.incarnation(),
            boot: self.boot(),
        }
    }

    /// The commit point, if a restart may rely on it. `None`: this node learnt it in an epoch whose promise is not durable
    /// yet. If the disk lost that promise, an older leader could replace batches below the commit point.
    pub fn lasting_commit(&self) -> Option<Index> {
        (self.promise.durable_epoch() == self.promised()).then_some(self.commit)
    }

    /// Writes an intact copy over a damaged batch.
    pub(super) fn repair(&mut self, batch: Batch) {
        self.log.resolve(&batch);
        self.rewrite(batch);
    }

    /// Rewrites a batch that is known but damaged on the disk. Until that is durable, nothing from this index on counts as
    /// durable.
    pub(super) fn rewrite(&mut self, batch: Batch) {
        self.counts.repairs += 1;
        self.log.mend(batch.index());
        self.log.remember(&batch);
        self.out.push(Effect::Store(StoreIn::Repair { batch }));
    }

    /// The store has rewritten a damaged slot. Repairs of earlier slots may still be in progress.
    pub fn on_repaired(&mut self, now: Nanos, index: Index) {
        self.log.mended(index);
        self.update_durable();
        self.finish_step(now);
    }

    /// Asks all connected nodes for the first unknown batch. Any node's copy is accepted if it is certainly the same batch,
    /// even that of a removed node.
    pub(super) fn request_unknown_batch(&mut self) {
        let Some(index) = self.log.first_unknown() else { return };
        for id in self.peers.connected() {
            self.send(id, Msg::Ask { index });
        }
    }

    /// Used while there is no leader that would send missing data: asks the other nodes for a damaged batch, for a snapshot
    /// that covers it, or for the snapshot under this log. Also tries to read the batch again: a disk that failed for a
    /// while may have lost nothing.
    pub(super) fn request_lost_data(&mut self) {
        self.request_unknown_batch();
        let lost = self.log.first_unknown();
        if let Some(from) = lost {
            let ticket = u64::from(self.options.me.0);
            self.out.push(Effect::Store(StoreIn::Fetch { ticket, from, bytes: 1 }));
        }
        if self.is_stateless() || lost.is_some() {
            let above = if self.is_stateless() {
                self.log.base().index.prev()
            } else {
                lost.expect("checked above").prev()
            };
            let ids: Vec<NodeId> = self.peers.iter().filter(|peer| peer.link).map(|peer| peer.id).collect();
            ids.into_iter().for_each(|id| self.send(id, Msg::Need { epoch: self.promised(), above }));
        }
    }

    /// Marks damaged slots as intact that could be read after all.
    pub(super) fn recover(&mut self, batches: &[Batch]) {
        for batch in batches {
            if self.log.is_unknown(batch.index()) && self.log.fits(batch) {
                self.log.resolve(batch);
                self.log.mended(batch.index());
                self.update_durable();
            }
        }
    }

    /// Sends a batch to a node that lost it. Batches above a slot that is lost here are sent as well: the other node checks
    /// that it is the same batch.
    pub(super) fn on_ask(&mut self, from: NodeId, index: Index) {
        if self.log.is_unknown(index) || index <= self.log.base().index || index > self.disk.written() {
            return;
        }
        match self.log.batch(index) {
            Some(batch) => {
                let batch = batch.clone();
                self.send(from, Msg::Have { batch });
            }
            None => {
                // Read it from the disk and send it on arrival: if the cache is full, the batch would be gone before the
                // next request.
                let ticket = u64::from(from.0);
                self.batch_requests.push(from, index);
                self.out.push(Effect::Store(StoreIn::Fetch { ticket, from: index, bytes: 1 }));
            }
        }
    }

    /// Batches read from the disk. `ticket` is the id of the peer that they are for; other tickets are reads by this node
    /// itself.
    pub fn on_fetched(&mut self, now: Nanos, ticket: u64, batches: &[Batch]) {
        self.recover(batches);
        self.answer_batch_requests(batches);
        let place = self.peers.iter().position(|peer| u64::from(peer.id.0) == ticket);
        match place {
            Some(place) => {
                // The log may have changed since the request.
                let still =
                    batches.iter().take_while(|batch| self.log.chain(batch.index()) == Some(batch.chain()));
                let still = still.count();
                self.peers[place].fetching = false;
                self.peers[place].take_ahead(&batches[..still]);
            }
            None => batches.iter().for_each(|batch| self.log.remember(batch)),
        }
        self.finish_step(now);
    }

    /// Sends batches to the peers that have asked for them.
    fn answer_batch_requests(&mut self, batches: &[Batch]) {
        for batch in batches {
            let index = batch.index();
            let requesters = self.batch_requests.take(index);
            if self.log.chain(index) == Some(batch.chain()) && !self.log.is_unknown(index) {
                requesters.into_iter().for_each(|from| self.send(from, Msg::Have { batch: batch.clone() }));
            }
        }
    }

    pub(super) fn on_have(&mut self, now: Nanos, from: MemberId, batch: Batch) {
        if !self.log.is_unknown(batch.index()) || self.disk.is_cutting() {
            return;
        }
        if self.log.fits(&batch) {
            self.repair(batch);
            self.abandon_obsolete_install();
            self.request_unknown_batch();
        } else if self.log.first_unknown() == Some(batch.index()) {
            let lost = batch.index();
            let copy = Some(batch).filter(|batch| !self.log.contradicts(batch));
            self.on_copy(now, from, lost, copy);
        }
    }
}
