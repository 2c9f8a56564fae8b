//! What this node's disk holds of its log: how far it is durable, which slots are damaged, and how they are repaired.

use quorate_base::{Index, MemberId, Nanos, NodeId};
use quorate_journal::Batch;
use quorate_journal::parcel::{Marks, StoreIn};

use crate::Msg;
use crate::core::{Effect, Replica};

/// The most batches read from the disk for peers at a time.
const WANTED_MAX: usize = 64;

impl Replica {
    /// The store reports that every batch up to `upto` is on stable media.
    pub fn on_durable(&mut self, now: Nanos, upto: Index) {
        // A report from before a cut may include batches that the cut removes.
        let upto = self.cutting.map_or(upto, |after| upto.min(after)).min(self.log.last());
        self.written = self.written.max(upto);
        self.settle_durable();
        self.tidy(now);
    }

    /// Sets `durable` to the end of what is written, or to the slot before the first one that is damaged or whose repair is
    /// not durable yet.
    pub(super) fn settle_durable(&mut self) {
        let base = self.marked_base;
        let before = self.durable;
        self.durable =
            self.log.first_missing().map_or(self.written, |bad| bad.prev().min(self.written)).max(base);
        if self.durable > before {
            self.tell_durable();
        }
    }

    /// The log has no spare segment, or has one again. If a follower went on appending to a full log, it would have to
    /// stop.
    pub fn on_full(&mut self, now: Nanos, full: bool) {
        self.full = full;
        self.refusing = self.refusing.filter(|_| full);
        if !full {
            self.point_out();
        }
        self.tidy(now);
    }

    /// A batch that was on the disk cannot be read back. It still counts as held in elections, and is fetched from other
    /// members.
    pub fn on_damage(&mut self, now: Nanos, index: Index) {
        // A report about the copy that is being repaired is outdated.
        let is_news = !self.log.is_mending(index) && !self.log.is_unknown(index);
        if is_news && index > self.log.base().index && index <= self.log.last() {
            match self.log.batch(index).cloned() {
                Some(batch) => self.rewrite(batch), // The intact copy is in memory.
                None => {
                    self.log.lose(index);
                    self.stand_back(now);
                    self.ask_for_unknown();
                }
            }
            self.settle_durable();
        }
        self.tidy(now);
    }

    /// The contents for the superblock. They never claim more than this node's disk holds.
    pub(super) fn marks(&self) -> Marks {
        let head = self.durable.max(self.log.base().index);
        let commit = self.commit.min(head);
        let (config_at, config) = self.log.config_of(commit).clone();
        Marks {
            promised: self.promised,
            vote: self.vote,
            history: self.log.epoch(head).unwrap_or_default(),
            commit,
            base: self.log.base(),
            config,
            config_at,
            incarnation: self.incarnation,
            boot: self.boot,
        }
    }

    /// The commit point, if a restart may rely on it. `None`: this node learnt it in an epoch whose promise is not durable
    /// yet. If the disk lost that promise, an older leader could replace batches below the commit point.
    pub fn lasting_commit(&self) -> Option<Index> {
        (self.marked.0 == self.promised).then_some(self.commit)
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
        self.settle_durable();
        self.tidy(now);
    }

    /// Asks all connected nodes for the first unknown batch. Any node's copy is accepted if it is certainly the same batch,
    /// even that of a removed node.
    pub(super) fn ask_for_unknown(&mut self) {
        let Some(index) = self.log.first_unknown() else { return };
        self.links.clone().into_iter().for_each(|id| self.say(id, Msg::Ask { index }));
    }

    /// Used while there is no leader that would send missing data: asks the other nodes for a damaged batch, for a snapshot
    /// that covers it, or for the snapshot under this log. Also tries to read the batch again: a disk that failed for a
    /// while may have lost nothing.
    pub(super) fn ask_for_what_is_lost(&mut self) {
        self.ask_for_unknown();
        let lost = self.log.first_unknown();
        if let Some(from) = lost {
            let ticket = u64::from(self.options.me.0);
            self.out.push(Effect::Store(StoreIn::Fetch { ticket, from, bytes: 1 }));
        }
        if self.stateless || lost.is_some() {
            let above =
                if self.stateless { self.log.base().index.prev() } else { lost.expect("just seen").prev() };
            let ids: Vec<NodeId> = self.peers.iter().filter(|peer| peer.link).map(|peer| peer.id).collect();
            ids.into_iter().for_each(|id| self.say(id, Msg::Need { epoch: self.promised, above }));
        }
    }

    /// Marks damaged slots as intact that could be read after all.
    pub(super) fn recover(&mut self, batches: &[Batch]) {
        for batch in batches {
            if self.log.is_unknown(batch.index()) && self.log.fits(batch) {
                self.log.resolve(batch);
                self.log.mended(batch.index());
                self.settle_durable();
            }
        }
    }

    /// Sends a batch to a node that lost it. Batches above a slot that is lost here are sent as well: the other node checks
    /// that it is the same batch.
    pub(super) fn on_ask(&mut self, from: NodeId, index: Index) {
        if self.log.is_unknown(index) || index <= self.log.base().index || index > self.written {
            return;
        }
        match self.log.batch(index) {
            Some(batch) => {
                let batch = batch.clone();
                self.say(from, Msg::Have { batch });
            }
            None => {
                // Read it from the disk and send it on arrival: if the cache is full, the batch would be gone before the
                // next request.
                let ticket = u64::from(from.0);
                self.wanted.retain(|wanted| *wanted != (from, index));
                if self.wanted.len() == WANTED_MAX {
                    self.wanted.remove(0); // The node will ask again.
                }
                self.wanted.push((from, index));
                self.out.push(Effect::Store(StoreIn::Fetch { ticket, from: index, bytes: 1 }));
            }
        }
    }

    /// Batches read from the disk. `ticket` is the id of the peer that they are for; other tickets are reads by this node
    /// itself.
    pub fn on_fetched(&mut self, now: Nanos, ticket: u64, batches: &[Batch]) {
        self.recover(batches);
        self.hand_on(batches);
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
        self.tidy(now);
    }

    /// Sends batches to the peers that have asked for them.
    fn hand_on(&mut self, batches: &[Batch]) {
        for batch in batches {
            let index = batch.index();
            let asked = self.wanted.extract_if(.., |(_, wanted)| *wanted == index);
            let askers: Vec<NodeId> = asked.map(|(from, _)| from).collect();
            if self.log.chain(index) == Some(batch.chain()) && !self.log.is_unknown(index) {
                askers.into_iter().for_each(|from| self.say(from, Msg::Have { batch: batch.clone() }));
            }
        }
    }

    pub(super) fn on_have(&mut self, now: Nanos, from: MemberId, batch: Batch) {
        if !self.log.is_unknown(batch.index()) || self.cutting.is_some() {
            return;
        }
        if self.log.fits(&batch) {
            self.repair(batch);
            self.shed_install();
            self.ask_for_unknown();
        } else if self.log.first_unknown() == Some(batch.index()) {
            let lost = batch.index();
            let copy = Some(batch).filter(|batch| !self.log.contradicts(batch));
            self.on_copy(now, from, lost, copy);
        }
    }
}
