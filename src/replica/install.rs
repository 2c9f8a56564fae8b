//! Snapshots: which ones to keep, when the log below may be recycled, and how a lagging member gets one.

use std::collections::BTreeMap;

use quorate_base::planted::{self, Bug};
use quorate_base::{BlockMut, Epoch, Index, Member, Membership, Nanos, NodeId};
use quorate_journal::parcel::{Base, StoreIn};
use quorate_journal::snapshot;

use crate::Msg;
use crate::core::{Effect, Replica};
use crate::peer::{Mode, Peer};

/// Bytes of a snapshot file in a message.
pub const PART: usize = 256 << 10;
/// The most parts requested at a time, including those that this disk has not written yet. With a single one, only one part
/// arrived per round trip.
const PARTS: u64 = 16;
/// After this many patiences without progress, a fetch no longer delays the recycling of the log.
const HOLD: u64 = 8;

/// A snapshot that is being fetched to this disk.
#[derive(Clone, Debug)]
pub struct Install {
    pub from: NodeId,
    pub base: Base,
    /// Length of the whole file.
    pub length: u64,
    pub config: Membership,
    pub config_at: Index,
    /// The parts before `offset` have arrived and were passed to the store; those before `asked` were requested.
    offset: u64,
    asked: u64,
    /// Parts that arrived out of order.
    early: BTreeMap<u64, Vec<u8>>,
    /// Parts that the store has not written yet.
    unwritten: u64,
    stage: Stage,
    asked_at: Nanos,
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
            asked: 0,
            early: BTreeMap::new(),
            unwritten: 0,
            stage: Stage::Fetching,
            asked_at: Nanos(0),
            stalled: false,
        }
    }
}

impl Replica {
    /// This node begins to write a snapshot of its own. It uses the file, and makes a fetch of the same snapshot unnecessary.
    pub fn on_saving(&mut self, index: Index) {
        self.saving = Some(index);
        if !self.restarting() && self.install.as_ref().is_some_and(|install| install.base.index == index) {
            self.abandon_install();
        }
    }

    /// The own snapshot could not be written.
    pub fn on_snapshot_lost(&mut self) {
        self.saving = None;
    }

    /// An own snapshot was written, read back and verified.
    pub fn on_snapshot(&mut self, now: Nanos, base: Base) {
        self.saving = None;
        if self.snapshots.last().is_none_or(|last| last.index < base.index) {
            self.snapshots.push(base);
            self.counts.snapshots += 1;
            self.thin_out();
            self.answer_append();
        }
        self.tidy(now);
    }

    /// Drops snapshots that are not needed. The oldest one above the log's base is the next base, and lagging followers get the
    /// newest. Those in between only take space, and many are made while the log is full or cannot be recycled.
    fn thin_out(&mut self) {
        if self.starting || self.stateless {
            return; // The state may still have to be loaded from any of them.
        }
        let (base, newest) = (self.log.base().index, self.snapshots.last().map(|own| own.index));
        let next = self.snapshots.iter().map(|own| own.index).find(|&index| index > base);
        let fetched = |index| self.peers.iter().any(|peer| peer.mode == Mode::Snapshot(index));
        let stays = |index| index <= base || [next, newest].contains(&Some(index)) || fetched(index);
        let between = self.snapshots.extract_if(.., |own| !stays(own.index));
        self.out.extend(between.map(|own| Effect::Drop(own.index)));
    }

    /// Snapshots on this disk that were read back and verified.
    pub fn snapshots(&self) -> &[Base] {
        &self.snapshots
    }

    /// The index of the newest verified snapshot that would be usable after a crash: the log on this disk must reach it, and on
    /// a slow disk the state may be ahead of the log. If the log is full, the snapshot counts nevertheless, since only a
    /// snapshot frees space.
    pub fn saved(&self) -> Index {
        let lasts =
            |own: &&Base| own.index <= self.durable || self.full || planted::is(Bug::SnapshotBeforeLog);
        self.snapshots.iter().rev().find(lasts).map_or(Index(0), |own| own.index)
    }

    /// The index up to which a majority of the members has verified snapshots.
    pub(super) fn recyclable(&self) -> Index {
        if !self.is_leader() {
            return self.recycle;
        }
        self.saved_by_majority(None)
    }

    /// The same, as if member `with` had this node's newest snapshot already.
    fn saved_by_majority(&self, with: Option<NodeId>) -> Index {
        let me = self.options.me;
        let own = self.saved();
        let saved = |member: &Member| match self.speaking(member) {
            _ if member.id == me => own,
            Some(peer) if with != Some(peer.id) => peer.snapshot,
            Some(_) => own,
            None => Index(0),
        };
        // While a change of members is uncommitted, either configuration may turn out to count.
        let since = self.log.config_of(self.commit).0;
        let in_force = self.log.configs().iter().filter(|(at, _)| *at >= since);
        in_force.map(|(_, config)| config.quorum_index(saved)).min().unwrap_or_default()
    }

    /// Set by the order stage: there is room to keep the log above `floor`, and above `far` while a follower fetches a
    /// snapshot.
    pub fn set_floor(&mut self, floor: Index, far: Index) {
        (self.floor, self.far_floor) = (floor, far);
    }

    /// On the leader: finds the snapshot that followers are fetching, the oldest if there are several.
    pub(super) fn hold(&mut self, now: Nanos) {
        let patience = Nanos(HOLD * self.options.timing.patience.0);
        let fetches = |peer: &Peer| match peer.mode {
            Mode::Snapshot(index) if peer.link && now.since(peer.moved_at) < patience => Some(index),
            _ => None,
        };
        self.fetched = self.peers.iter().filter_map(fetches).min();
    }

    /// A follower has requested more of a snapshot, or is still loading it.
    pub fn on_want(&mut self, now: Nanos, from: NodeId, index: Index) {
        if let Some(peer) = self.peer_mut(from).filter(|peer| peer.mode == Mode::Snapshot(index)) {
            peer.moved_at = now;
        }
    }

    /// The state is being loaded from this disk. Until that is done, no snapshot here is known to be intact. But everything up
    /// to the newest one was committed, or it would not have been made.
    pub fn begin_loading(&mut self, newest: Index) {
        self.starting = true;
        self.snapshots.clear();
        self.commit = self.commit.max(newest.min(self.durable));
        if planted::is(Bug::DebrisUnread) {
            self.clear(self.log.base().index);
        }
    }

    /// The state was loaded from this snapshot, which is the log's base or a newer one. Now the others may be deleted.
    fn on_own_state(&mut self, now: Nanos, base: Base) {
        self.starting = false;
        if base.index.0 > 0 {
            self.snapshots.retain(|own| own.index != base.index);
            self.snapshots.push(base);
            self.snapshots.sort_by_key(|own| own.index);
        }
        self.clear(base.index);
        // With other voters, a lost batch is fetched from them, and the log is kept until a majority has such a snapshot.
        if self.config().majority() == 1 {
            self.pass_over_lost(now);
        }
        self.answer_append();
        self.tidy(now);
    }

    /// If a newer snapshot of this disk covers the first lost slot, which no other node can supply, the log continues from that
    /// snapshot. Returns false if there is none.
    pub(super) fn pass_over_lost(&mut self, now: Nanos) -> bool {
        let Some(lost) = self.log.first_unknown() else { return false };
        let covers = |own: &&Base| own.index >= lost && self.log.continues(own);
        let base = self.snapshots.iter().rfind(covers).copied();
        base.into_iter().for_each(|base| self.rebase(now, base));
        base.is_some()
    }

    /// The state was loaded from the snapshot at `index`: drops the others that were on the disk.
    fn clear(&mut self, index: Index) {
        let fetching = self.install.as_ref().map(|install| install.base.index);
        let stays = [Some(index), Some(self.log.base().index), fetching];
        let old = std::mem::take(&mut self.debris);
        self.out.extend(old.into_iter().filter(|&old| !stays.contains(&Some(old))).map(Effect::Drop));
    }

    /// Some member lacks the log above this index. Catching up from the log is faster than fetching a snapshot, and any node
    /// may become the next leader: so all nodes keep the log from here on, as far as they have room.
    pub(super) fn kept(&self) -> Index {
        if !self.is_leader() {
            return self.kept;
        }
        let slowest = self.config().members().iter().map(|member| self.matched(member)).min();
        slowest.unwrap_or_default()
    }

    /// The newest snapshot that the log may start from, if it is newer than the current base. `keep` batches stay in the log
    /// for members that lag a little, and more if there is room for those that lag far behind.
    pub fn next_base(&self, keep: u64, room: bool) -> Option<Base> {
        let kept = if room { self.kept().max(self.floor) } else { Index(u64::MAX) };
        // If a snapshot were deleted while a follower fetches it, the follower would have to start again, possibly for ever.
        let held = self.fetched.filter(|_| room).map_or(Index(u64::MAX), |index| index.max(self.far_floor));
        let upto = self.recyclable().min(kept).min(held);
        let spare = self.commit.0.saturating_sub(keep);
        // If this disk has lost a batch that the snapshot covers, it may be gone from all logs: do not wait for it.
        let lost = self.log.first_missing().unwrap_or(Index(u64::MAX));
        let decided = |index: Index| index <= self.commit || lost <= index;
        let fits = |index: Index| {
            index <= upto && (index.0 <= spare || lost <= index) && index <= self.applied && decided(index)
        };
        let base = self.snapshots.iter().rev().find(|base| fits(base.index))?;
        (base.index > self.log.base().index && self.install.is_none()).then_some(*base)
    }

    /// Makes this verified snapshot the base of the log. Damaged slots that it covers are no longer missed.
    pub fn rebase(&mut self, now: Nanos, base: Base) {
        let old = self.older_snapshots(base.index);
        self.snapshots.retain(|snapshot| snapshot.index >= base.index);
        self.log.rebase(base);
        self.settle_durable();
        self.raise_commit(base.index); // A lost slot below the base may have held the commit point back.
        self.marks_dirty = true;
        self.out.push(Effect::Rebased { base, old });
        self.tidy(now);
    }

    /// The snapshots that one at `index` replaces, including that of the log's base, whose file here may be damaged.
    fn older_snapshots(&self, index: Index) -> Vec<Index> {
        let mut old: Vec<Index> = self.snapshots.iter().map(|own| own.index).collect();
        old.push(self.log.base().index);
        old.sort();
        old.dedup();
        old.retain(|&older| older.0 > 0 && older < index);
        old.extend(planted::is(Bug::PurgeLastSnapshot).then_some(index));
        old
    }

    /// Abandons a stalled fetch if the log has passed its snapshot. The partial file would be in the way of this node's own
    /// snapshot at that index, and would later be removed in its place.
    pub(super) fn shed_install(&mut self) {
        let lost = self.log.first_unknown();
        let passed = |install: &&Install| {
            let base = install.base.index;
            install.stage == Stage::Fetching && base <= self.commit && lost.is_none_or(|lost| lost > base)
        };
        if !self.stateless && self.install.as_ref().filter(passed).is_some() {
            self.abandon_install();
        }
    }

    /// Gives up the current install, and discards what was fetched.
    pub(super) fn abandon_install(&mut self) {
        if let Some(install) = self.install.take() {
            self.out.push(Effect::Discard(install.base.index));
        }
    }

    /// On the leader: this follower needs batches that are no longer in the log.
    pub(super) fn offer_snapshot(&mut self, now: Nanos, place: usize) {
        let (base, upto) = (self.log.base(), self.saved_by_majority(Some(self.peers[place].id)));
        let newest = self.snapshots.iter().rev().find(|own| own.index <= upto && own.index >= base.index);
        let base = newest.copied().unwrap_or(base);
        self.peers[place].fetch(base.index, now);
        self.offer(self.peers[place].id, base);
    }

    /// This disk cannot read a snapshot that a peer has requested. A new one is needed, but committing it may take the
    /// acknowledgements of the very peers that wait for this one. So a node that has the snapshot should lead.
    pub fn on_unreadable_snapshot(&mut self, now: Nanos, index: Index) {
        self.snapshots.retain(|own| own.index != index);
        self.snapshot_wanted |= self.is_leader();
        let heir = self.peers.iter().filter(|peer| peer.link && peer.snapshot >= self.log.base().index);
        if self.is_leader()
            && index == self.log.base().index
            && let Some(heir) = heir.max_by_key(|peer| (peer.matched, peer.id)).map(|peer| peer.id)
        {
            self.out.push(Effect::Tell(format!(
                "the snapshot at {index} cannot be read for a peer; node {heir} has one, and is asked to lead"
            )));
            let _ = self.transfer(now, heir);
        }
    }

    fn offer(&mut self, to: NodeId, base: Base) {
        let (config_at, config) = self.log.config_of(base.index).clone();
        let (epoch, leads) = (self.promised, self.is_leader());
        // The order stage fills in the length, since it knows the file.
        self.say(to, Msg::Offer { epoch, leads, base, length: 0, config, config_at });
    }

    /// A node lacks its state, or has damage that a snapshot would cover. Without a leader, any node offers its newest snapshot
    /// that may serve as a base: its content is committed, whichever node leads next.
    pub(super) fn on_need(&mut self, now: Nanos, from: NodeId, epoch: Epoch, above: Index) {
        if self.leader().is_none() {
            let safe = self.recycle.max(self.log.base().index);
            let fits = |own: &&Base| own.index <= safe && own.index > above;
            if let Some(base) = self.snapshots.iter().rev().find(fits).copied() {
                self.offer(from, base);
            }
            return;
        }
        if let Some(peer) = self.peer_mut(from) {
            peer.lacks = 2;
        }
        // Offer a snapshot that a majority will have once this follower has it: only then may the follower's log be dropped. If
        // the follower were not counted, two of three nodes that lost their copies would wait for each other for ever.
        let upto = self.saved_by_majority(Some(from));
        let newest = self.snapshots.iter().rev().find(|own| own.index <= upto).copied();
        let newest = newest.filter(|newest| newest.index > above);
        self.snapshot_wanted |= newest.is_none() && above.0 > 0 && self.is_leader();
        let Some(newest) = newest else { return }; // It will ask again.
        if self.is_leader()
            && epoch == self.promised
            && let Some(place) = self.peers.iter().position(|peer| peer.id == from)
        {
            self.peers[place].fetch(newest.index, now);
            self.offer(from, newest);
        }
    }

    pub(super) fn on_offer(&mut self, now: Nanos, from: NodeId, epoch: Epoch, leads: bool, offer: Install) {
        if leads && !self.heed(now, from, epoch) || self.cutting.is_some() || self.loading() {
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
        let useful = base > self.commit || self.stateless || covers;
        if !useful || offer.base.index < self.log.base().index {
            return self.point_out(); // It is no longer needed.
        }
        if self.saving == Some(base) || now < self.install_rest {
            return; // This node is writing the same snapshot, or will accept the next offer after a pause.
        }
        match &mut self.install {
            // The same snapshot, perhaps from a new leader: the bytes are identical, so continue the fetch.
            Some(under_way) if under_way.base == offer.base && under_way.length == offer.length => {
                under_way.from = from;
                under_way.stalled = false;
                under_way.asked = under_way.offset; // Parts in flight are lost, or arrive twice.
            }
            _ => {
                self.abandon_install();
                self.install = Some(offer);
            }
        }
        self.install.iter_mut().for_each(|install| install.asked_at = now);
        self.want();
    }

    /// Requests as many parts as may be in flight.
    fn want(&mut self) {
        let epoch = self.promised;
        let Some(install) = self.install.as_mut().filter(|install| install.stage == Stage::Fetching) else {
            return;
        };
        let (to, index, mut wants) = (install.from, install.base.index, Vec::new());
        while install.asked < install.length
            && (install.asked - install.offset).div_ceil(PART as u64) + install.unwritten < PARTS
        {
            if !install.early.contains_key(&install.asked) {
                wants.push(install.asked);
            }
            install.asked = (install.asked + PART as u64).min(install.length);
        }
        wants.into_iter().for_each(|offset| self.say(to, Msg::Want { epoch, index, offset }));
    }

    /// All parts have arrived, but verifying and loading them takes a while: tells the leader, which keeps its log for this
    /// node meanwhile.
    pub(super) fn go_on_fetching(&mut self) {
        let epoch = self.promised;
        if let Some(install) = self.install.as_ref().filter(|install| install.stage != Stage::Fetching) {
            let (to, index, offset) = (install.from, install.base.index, install.length);
            self.say(to, Msg::Want { epoch, index, offset });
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
        if epoch == self.promised && self.leader() == Some(from) && self.hinted != Some(from) {
            self.hear_leader(now);
        }
        let Some(install) = &mut self.install else { return };
        let fits = install.from == from && install.base.index == index && install.stage == Stage::Fetching;
        // Parts start at multiples of their size, and only the last one is shorter.
        let length = install.length.saturating_sub(offset).min(PART as u64);
        let awaited =
            offset >= install.offset && offset < install.asked && offset.is_multiple_of(PART as u64);
        if !fits || !awaited || bytes.is_empty() || bytes.len() as u64 != length {
            return;
        }
        install.asked_at = now;
        install.early.insert(offset, bytes);
        while let Some(bytes) = install.early.remove(&install.offset) {
            let mut block = BlockMut::with_capacity(bytes.len());
            block.extend(&bytes);
            let offset = install.offset;
            install.offset += bytes.len() as u64;
            install.unwritten += 1;
            let block = block.freeze();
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
            self.install_rest = now.plus(self.options.timing.patience);
            self.point_out();
        }
        self.tidy(now);
        true
    }

    /// Apply has loaded the snapshot, and its digest is right. The log restarts after it, unless the current log continues it.
    pub fn on_loaded(&mut self, now: Nanos, base: Base) {
        let fetched = |install: &&mut Install| install.stage == Stage::Loading && install.base == base;
        let Some(install) = self.install.as_mut().filter(fetched) else {
            return self.on_own_state(now, base);
        };
        self.starting = false;
        install.stage = Stage::Restarting;
        if self.log.continues(&base) {
            // Batches above it that are durable were acknowledged, so they stay.
            self.install = None;
            self.counts.installs += 1;
            self.regain_state();
            self.snapshots.retain(|own| own.index != base.index);
            self.snapshots.push(base);
            self.snapshots.sort_by_key(|own| own.index);
            self.raise_commit(base.index);
            self.clear(base.index);
            self.rebase(now, base);
            self.point_out();
        } else {
            let (config, config_at) = (install.config.clone(), install.config_at);
            let epoch = self.promised;
            self.out.push(Effect::Store(StoreIn::Restart { epoch, base, config, config_at }));
        }
        self.tidy(now);
    }

    /// The snapshot at `base` that apply should load is damaged, here or at the peer that sent it: it is fetched again. If no
    /// other node can have a copy, this node stops. No file is deleted until another snapshot is loaded: this build or this
    /// machine may be at fault.
    pub fn on_load_failed(&mut self, now: Nanos, base: Index, why: &str) {
        let others = self.config().voters().any(|member| member.id != self.options.me);
        if !others && self.install.is_none() {
            self.out.push(Effect::Halt(format!(
                "{why}; there is no other voter to take a copy from. Nothing was removed: put the file back from a copy, \
                 or restore a backup"
            )));
            return;
        }
        let fetched = |install: &mut Install| install.base.index == base && install.stage == Stage::Loading;
        if let Some(install) = self.install.take_if(fetched) {
            self.out.push(Effect::Discard(base));
            self.install_rest = now.plus(self.options.timing.patience);
            // The source does not know that its file may be damaged: let it make another.
            self.say(install.from, Msg::Need { epoch: self.promised, above: base });
        } else {
            self.starting = false;
            self.snapshots.retain(|own| own.index != base);
            self.stateless = true;
            self.stand_back(now);
        }
        self.point_out();
        self.tidy(now);
    }

    /// A peer's snapshot has replaced the own one, if that was damaged.
    fn regain_state(&mut self) {
        self.counts.refetches += u64::from(std::mem::take(&mut self.stateless));
    }

    pub fn on_restarted(&mut self, now: Nanos) {
        let Some(install) = self.install.take() else { return };
        let base = install.base;
        self.counts.installs += 1;
        self.regain_state();
        let old = self.older_snapshots(base.index);
        self.out.extend(old.into_iter().map(Effect::Drop));
        self.clear(base.index);
        self.log = super::log::Log::new(base, install.config_at, install.config);
        self.written = base.index;
        self.durable = base.index;
        self.marked_base = base.index;
        self.verified = Index(0);
        self.snapshots = vec![base];
        self.commit = self.commit.max(base.index);
        self.marks_dirty = true;
        self.out.push(Effect::Committed(self.commit));
        self.point_out();
        self.tidy(now);
    }

    /// Whether an install is in progress, so that appends must wait. A fetch whose source has stopped answering does not count.
    pub(super) fn installing(&mut self, now: Nanos) -> bool {
        let patience = self.options.timing.patience;
        let Some(install) = &mut self.install else { return false };
        if install.stage != Stage::Fetching {
            return true; // Even if it had stalled: the last part may have arrived late.
        }
        install.stalled |= now.since(install.asked_at) > patience;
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
