//! Installs a peer's snapshot: fetches it in parts, has it verified and loaded, and continues the log above it.
//!
//! Of a checkpoint, it fetches only the difference to this node's own. The apply stage makes a new checkpoint of those parts.

use std::collections::BTreeMap;

use quorate_base::{Block, Epoch, Index, Membership, Nanos, NodeId};
use quorate_journal::parcel::{Base, StoreIn};
use quorate_journal::snapshot;

use crate::Msg;
use crate::core::{Effect, Replica};

/// Bytes of a snapshot file in a message.
pub const PART: usize = 256 << 10;
/// As the length of an offered snapshot: it is a checkpoint, and the length of its difference is not known.
pub const DIFFERENCE: u64 = u64::MAX;
/// The maximum number of parts requested at a time, including those that this disk has not written yet. With a single one, only
/// one part arrived per round trip.
const PARTS: u64 = 16;

/// A snapshot that is being fetched to this disk.
#[derive(Clone, Debug)]
pub struct Install {
    pub from: NodeId,
    pub base: Base,
    /// Length of the whole file.
    pub length: u64,
    pub config: Membership,
    pub config_at: Index,
    /// The parts before `offset` have arrived and were passed to the store; those before `requested` were requested.
    offset: u64,
    requested: u64,
    /// Parts that arrived out of order.
    early: BTreeMap<u64, Vec<u8>>,
    /// Parts that the store has not written yet.
    unwritten: u64,
    stage: Stage,
    progress_at: Nanos,
    /// For a difference: the index of the own checkpoint, once the apply stage has named it.
    since: Option<Index>,
    /// The source has stopped answering: a new offer of the same snapshot continues the fetch.
    stalled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Fetching,
    /// All bytes have arrived; the store reads them back.
    Verifying,
    /// Apply loads it.
    Loading,
    /// The journal starts an empty log after it.
    Restarting,
}

impl Install {
    pub(super) fn new(
        from: NodeId,
        base: Base,
        length: u64,
        config: Membership,
        config_at: Index,
    ) -> Install {
        Install {
            from,
            base,
            length,
            config,
            config_at,
            offset: 0,
            requested: 0,
            early: BTreeMap::new(),
            unwritten: 0,
            stage: Stage::Fetching,
            progress_at: Nanos(0),
            since: None,
            stalled: false,
        }
    }

    /// Whether an offer is for the bytes that are being fetched. Unlike a snapshot, a difference depends on its source.
    fn is_same(&self, offer: &Install) -> bool {
        (self.base, self.length) == (offer.base, offer.length)
            && (self.from == offer.from || self.length != DIFFERENCE)
    }
}

impl Replica {
    /// Abandons a stalled fetch if the log has passed its snapshot. The partial file would be in the way of this node's own
    /// snapshot at that index, and would later be removed in its place.
    pub(super) fn abandon_obsolete_install(&mut self) {
        let lost = self.log.first_unknown();
        let passed = |install: &&Install| {
            let base = install.base.index;
            install.stage == Stage::Fetching && base <= self.commit && lost.is_none_or(|lost| lost > base)
        };
        if !self.is_stateless() && self.install.as_ref().filter(passed).is_some() {
            self.abandon_install();
        }
    }

    /// Gives up the current install, and discards what was fetched.
    pub(super) fn abandon_install(&mut self) {
        if let Some(install) = self.install.take() {
            self.out.push(Effect::Discard(install.base.index));
        }
    }

    pub(super) fn on_offer(&mut self, now: Nanos, from: NodeId, epoch: Epoch, leads: bool, offer: Install) {
        if leads && !self.accept_leader(now, from, epoch) || self.disk.is_cutting() || self.loading() {
            return;
        }
        let base = offer.base.index;
        // A node that does not lead may only offer a snapshot that this log continues, so that no batch is lost.
        if !leads && (self.leader().is_some() || base > self.log.last() || !self.log.continues(&offer.base)) {
            return;
        }
        // The snapshot may also cover a damaged slot whose batch is in no log any more. Then it is useful even if it was
        // applied here: committing the next snapshot may take this node's acknowledgement.
        let covers = self.log.first_unknown().is_some_and(|lost| lost <= base);
        let useful = base > self.commit || self.is_stateless() || covers;
        if !useful || offer.base.index < self.log.base().index {
            return self.report_log_end(); // It is no longer needed.
        }
        if !self.snapshots.may_fetch(now, base) {
            return; // The sender repeats its offer.
        }
        match &mut self.install {
            // The same snapshot, perhaps from a new leader: the bytes are identical, so continue the fetch.
            Some(under_way) if under_way.is_same(&offer) => {
                under_way.from = from;
                under_way.stalled = false;
                under_way.requested = under_way.offset; // Parts in flight are lost, or arrive twice.
            }
            _ => {
                self.abandon_install();
                // The disk is planned for two copies of the state. This log will be replaced, so its older snapshots can go now.
                if let Some(own) = self.next_base(0, false).filter(|_| base > self.log.last()) {
                    self.rebase(now, own);
                }
                self.out.extend((offer.length == DIFFERENCE).then_some(Effect::Receive(offer.base)));
                self.install = Some(offer);
            }
        }
        self.install.iter_mut().for_each(|install| install.progress_at = now);
        self.want();
    }

    /// Requests as many parts as may be in flight.
    fn want(&mut self) {
        let epoch = self.promised();
        let is_ready = |install: &&mut Install| install.length != DIFFERENCE || install.since.is_some();
        let Some(install) =
            self.install.as_mut().filter(|install| install.stage == Stage::Fetching).filter(is_ready)
        else {
            return;
        };
        let (to, index, since, mut wants) = (install.from, install.base.index, install.since, Vec::new());
        while install.requested < install.length
            && (install.requested - install.offset).div_ceil(PART as u64) + install.unwritten < PARTS
        {
            if !install.early.contains_key(&install.requested) {
                wants.push(install.requested);
            }
            install.requested = (install.requested + PART as u64).min(install.length);
        }
        for offset in wants {
            self.send(
                to,
                since.map_or(Msg::Want { epoch, index, offset }, |since| Msg::Pull {
                    epoch,
                    index,
                    since,
                    offset,
                }),
            );
        }
    }

    /// Apply is ready for the difference to its checkpoint at `since`.
    pub fn on_receiving(&mut self, now: Nanos, since: Index) {
        self.install.iter_mut().for_each(|install| (install.since, install.progress_at) = (Some(since), now));
        self.want();
    }

    /// Apply has received the whole difference, and the store writes the root.
    pub fn on_received(&mut self) {
        self.install.iter_mut().for_each(|install| install.stage = Stage::Verifying);
    }

    /// All parts have arrived, but verifying and loading them takes a while: tells the leader, which keeps its log for this
    /// node meanwhile.
    pub(super) fn keep_fetch_alive(&mut self) {
        let epoch = self.promised();
        if let Some(install) = self.install.as_ref().filter(|install| install.stage != Stage::Fetching) {
            let (to, index, offset) = (install.from, install.base.index, install.length);
            self.send(to, Msg::Want { epoch, index, offset });
        }
    }

    /// A part is on the disk: another may be requested.
    pub fn on_part_written(&mut self, index: Index) {
        if let Some(install) = self.install.as_mut().filter(|install| install.base.index == index) {
            install.unwritten = install.unwritten.saturating_sub(1);
            self.want();
        }
    }

    pub(super) fn on_part(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        index: Index,
        offset: u64,
        bytes: Vec<u8>,
    ) {
        if epoch == self.promised() && self.leader() == Some(from) && self.following.gone() != Some(from) {
            self.on_leader_contact(now);
        }
        let Some(install) = &mut self.install else { return };
        let fits = install.from == from && install.base.index == index && install.stage == Stage::Fetching;
        // Parts start at multiples of their size, and only the last one is shorter.
        let length = install.length.saturating_sub(offset).min(PART as u64);
        let awaited =
            offset >= install.offset && offset < install.requested && offset.is_multiple_of(PART as u64);
        if !fits || !awaited || install.since.is_none() && (bytes.is_empty() || bytes.len() as u64 != length)
        {
            return;
        }
        install.progress_at = now;
        install.early.insert(offset, bytes);
        while let Some(bytes) = install.early.remove(&install.offset) {
            install.unwritten += 1;
            if install.since.is_some() {
                install.offset += PART as u64;
                self.out.push(Effect::Part(bytes));
                continue;
            }
            let (offset, block) = (install.offset, Block::copy_of(&bytes));
            install.offset += bytes.len() as u64;
            self.out.push(Effect::Store(StoreIn::SnapshotChunk { index, offset, block, whole: 0 }));
        }
        if install.offset == install.length {
            install.stage = Stage::Verifying;
            let (length, seal) = (install.length, snapshot::seal(&install.base));
            self.out.push(Effect::Store(StoreIn::SnapshotSeal { index, length, seal }));
        } else {
            self.want();
        }
    }

    /// The store has read back a fetched snapshot. Returns whether it belongs to the current install.
    pub fn on_fetched_snapshot(&mut self, now: Nanos, index: Index, verified: bool) -> bool {
        let Some(install) = self
            .install
            .as_mut()
            .filter(|i| i.base.index == index && (i.stage == Stage::Verifying || !verified))
        else {
            return false;
        };
        if verified {
            install.stage = Stage::Loading;
            let (base, length) = (install.base, install.length);
            self.out.push(Effect::Load { base, length });
        } else {
            self.abandon_install(); // Damaged in transit or on the disk: start again.
            self.snapshots.pause_fetching(now.plus(self.options.timing.patience));
            self.report_log_end();
        }
        self.finish_step(now);
        true
    }

    /// Apply has loaded the snapshot, and its digest is right. The log restarts after it, unless the current log continues it.
    pub fn on_loaded(&mut self, now: Nanos, base: Base) {
        let fetched = |install: &&mut Install| install.stage == Stage::Loading && install.base == base;
        let Some(install) = self.install.as_mut().filter(fetched) else {
            return self.on_own_state(now, base);
        };
        self.snapshots.end_loading();
        install.stage = Stage::Restarting;
        if self.log.continues(&base) {
            // Batches above it that are durable were acknowledged, so they stay.
            if self.log.may_hide_config(base.index) {
                self.log.adopt_config(install.config_at, install.config.clone());
            }
            self.install = None;
            self.counts.installs += 1;
            self.regain_state();
            self.snapshots.insert(base);
            self.raise_commit(base.index);
            self.drop_leftovers(base.index);
            self.rebase(now, base);
            self.report_log_end();
        } else {
            let (config, config_at) = (install.config.clone(), install.config_at);
            let epoch = self.promised();
            self.out.push(Effect::Store(StoreIn::Restart { epoch, base, config, config_at }));
        }
        self.finish_step(now);
    }

    /// The snapshot at `base` that apply should load is damaged, here or at the peer that sent it: it is fetched again. If no
    /// other node can have a copy, this node stops. No file is deleted until another snapshot is loaded: this build or this
    /// machine may be at fault.
    pub fn on_load_failed(&mut self, now: Nanos, base: Index, why: &str) {
        let others = self.config().voters().any(|member| member.id != self.options.me);
        // A new member knows no voters until its log reaches a configuration. Their leader will contact it.
        if !others && !self.config().members().is_empty() && self.install.is_none() {
            self.out.push(Effect::Halt(format!(
                "{why}; there is no other voter to take a copy from. Nothing was removed: restore the file from a copy, or \
                 restore a backup"
            )));
            return;
        }
        let fetched = |install: &mut Install| install.base.index == base && install.stage == Stage::Loading;
        if let Some(install) = self.install.take_if(fetched) {
            self.out.push(Effect::Discard(base));
            self.snapshots.pause_fetching(now.plus(self.options.timing.patience));
            // The source does not know that its file may be damaged: let it make another.
            self.send(install.from, Msg::Need { epoch: self.promised(), above: base });
        } else {
            self.snapshots.remove(base);
            self.snapshots.on_state_lost();
            self.step_down(now);
        }
        self.report_log_end();
        self.finish_step(now);
    }

    /// Apply has dropped its state to make room for a peer's, which it then could not load.
    pub fn on_state_dropped(&mut self, now: Nanos) {
        self.snapshots.on_state_lost();
        self.step_down(now);
    }

    /// A peer's snapshot has replaced the own one, if that was damaged.
    fn regain_state(&mut self) {
        self.counts.refetches += u64::from(self.snapshots.on_state_installed());
    }

    pub fn on_restarted(&mut self, now: Nanos) {
        let Some(install) = self.install.take() else { return };
        let base = install.base;
        self.counts.installs += 1;
        self.regain_state();
        let old = self.older_snapshots(base.index);
        self.out.extend(old.into_iter().map(Effect::Drop));
        self.drop_leftovers(base.index);
        self.log = super::log::Log::new(base, install.config_at, install.config);
        self.disk.on_restarted(base.index);
        self.following.on_log_replaced();
        self.snapshots.replace_all(base);
        self.commit = self.commit.max(base.index);
        self.superblock.set_dirty();
        self.out.push(Effect::Committed(self.commit));
        self.report_log_end();
        self.finish_step(now);
    }

    /// Whether an install is in progress, so that appends must wait. A fetch whose source has stopped answering does not count.
    pub(super) fn installing(&mut self, now: Nanos) -> bool {
        let patience = self.options.timing.patience;
        let Some(install) = &mut self.install else { return false };
        if install.stage != Stage::Fetching {
            return true; // Even if it had stalled: the last part may have arrived late.
        }
        install.stalled |= now.since(install.progress_at) > patience;
        !install.stalled
    }

    /// The journal is starting an empty log: this log's base is no longer valid.
    pub(super) fn restarting(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.stage == Stage::Restarting)
    }

    /// The install can no longer be abandoned: the old log will be replaced.
    pub(super) fn loading(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.stage != Stage::Fetching)
    }
}
