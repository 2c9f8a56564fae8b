//! This node's own snapshots: which to keep, when the log below them may be recycled, and which to offer to a lagging member.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, Nanos, NodeId};
use quorate_journal::parcel::Base;

use crate::Msg;
use crate::core::{Effect, Replica};
use crate::peer::{Mode, Peer};

/// After this many election timeouts without progress, a fetch no longer delays the recycling of the log.
const FETCH_TIMEOUTS: u64 = 8;

impl Replica {
    /// This node begins to write a snapshot of its own. It uses the file, and makes a fetch of the same snapshot unnecessary.
    pub fn on_saving(&mut self, index: Index) {
        self.snapshots.on_saving(index);
        if !self.restarting() && self.install.as_ref().is_some_and(|install| install.base.index == index) {
            self.abandon_install();
        }
    }

    /// The own snapshot could not be written.
    pub fn on_snapshot_lost(&mut self) {
        self.snapshots.on_save_failed();
    }

    /// An own snapshot was written, read back and verified.
    pub fn on_snapshot(&mut self, now: Nanos, base: Base) {
        if self.snapshots.on_saved(base) {
            self.counts.snapshots += 1;
            let in_use = |index| self.peers.iter().any(|peer| peer.mode == Mode::Snapshot(index));
            let pruned = self.snapshots.prune(self.log.base().index, in_use);
            self.out.extend(pruned.into_iter().map(Effect::Drop));
            self.answer_append();
        } else if base.index != self.log.base().index && !self.snapshots().contains(&base) {
            self.out.push(Effect::Drop(base.index)); // A peer's newer snapshot was installed meanwhile.
        }
        self.finish_step(now);
    }

    /// Snapshots on this disk that were read back and verified.
    pub fn snapshots(&self) -> &[Base] {
        self.snapshots.verified()
    }

    /// The index of the newest verified snapshot that would be usable after a crash: the log on this disk must reach it, and on
    /// a slow disk the state may be ahead of the log. If the log is full, the snapshot counts nevertheless, since only a
    /// snapshot frees space.
    pub fn saved(&self) -> Index {
        let lasts = |own: &Base| {
            own.index <= self.durable() || self.space.is_full() || planted::is(Bug::SnapshotBeforeLog)
        };
        self.snapshots.newest(lasts).map_or(Index(0), |own| own.index)
    }

    /// The index up to which a majority of the members has verified snapshots.
    pub(super) fn recyclable(&self) -> Index {
        if !self.is_leader() {
            return self.retention.recyclable();
        }
        self.saved_by_majority(None)
    }

    /// The same, as if member `with` had this node's newest snapshot already.
    fn saved_by_majority(&self, with: Option<NodeId>) -> Index {
        let me = self.options.me;
        let own = self.saved();
        let saved = |member: &Member| match self.peer_of(member) {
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
        self.retention.set_floors(floor, far);
    }

    /// On the leader: finds the snapshot that followers are fetching, the oldest if there are several.
    pub(super) fn track_fetches(&mut self, now: Nanos) {
        let patience = Nanos(FETCH_TIMEOUTS * self.options.timing.patience.0);
        let fetches = |peer: &Peer| match peer.mode {
            Mode::Snapshot(index) if peer.link && now.since(peer.moved_at) < patience => Some(index),
            _ => None,
        };
        self.retention.set_being_fetched(self.peers.iter().filter_map(fetches).min());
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
        self.snapshots.begin_loading();
        self.commit = self.commit.max(newest.min(self.durable()));
        if planted::is(Bug::DebrisUnread) {
            self.drop_leftovers(self.log.base().index);
        }
    }

    /// The state was loaded from this snapshot, which is the log's base or a newer one. Now the others may be deleted.
    pub(super) fn on_own_state(&mut self, now: Nanos, base: Base) {
        self.snapshots.end_loading();
        if base.index.0 > 0 {
            self.snapshots.insert(base);
        }
        self.drop_leftovers(base.index);
        // With other voters, a lost batch is fetched from them, and the log is kept until a majority has such a snapshot.
        if self.config().majority() == 1 {
            self.rebase_over_lost(now);
        }
        self.answer_append();
        self.finish_step(now);
    }

    /// If a newer snapshot of this disk covers the first lost slot, which no other node can supply, the log continues from that
    /// snapshot. Returns false if there is none.
    pub(super) fn rebase_over_lost(&mut self, now: Nanos) -> bool {
        let Some(lost) = self.log.first_unknown() else { return false };
        // A snapshot does not hold the configuration, so skipping a lost membership change would keep the wrong voters. A node
        // without other members has no alternative.
        let is_alone = self.config().members().len() == 1;
        let covers = |own: &Base| {
            own.index >= lost && self.log.continues(own) && (is_alone || !self.log.may_hide_config(own.index))
        };
        let base = self.snapshots.newest(covers);
        base.into_iter().for_each(|base| self.rebase(now, base));
        base.is_some()
    }

    /// The state was loaded from the snapshot at `index`: drops the others that were on the disk.
    pub(super) fn drop_leftovers(&mut self, index: Index) {
        let fetching = self.install.as_ref().map(|install| install.base.index);
        let stays = [Some(index), Some(self.log.base().index), fetching];
        let old = self.snapshots.take_leftovers();
        self.out.extend(old.into_iter().filter(|&old| !stays.contains(&Some(old))).map(Effect::Drop));
    }

    /// Some member lacks the log above this index. Catching up from the log is faster than fetching a snapshot, and any node
    /// may become the next leader: so all nodes keep the log from here on, as far as they have room.
    pub(super) fn kept(&self) -> Index {
        if !self.is_leader() {
            return self.retention.slowest();
        }
        let slowest = self.config().members().iter().map(|member| self.matched(member)).min();
        slowest.unwrap_or_default()
    }

    /// The newest snapshot that the log may start from, if it is newer than the current base. `keep` batches stay in the log
    /// for members that lag a little, and more if there is room for those that lag far behind.
    pub fn next_base(&self, keep: u64, room: bool) -> Option<Base> {
        let limit = if room { self.retention.limit(self.kept()) } else { Index(u64::MAX) };
        let upto = self.recyclable().min(limit);
        let spare = self.commit.0.saturating_sub(keep);
        // If this disk has lost a batch that the snapshot covers, it may be gone from all logs: do not wait for it.
        let lost = self.log.first_missing().unwrap_or(Index(u64::MAX));
        let decided = |index: Index| index <= self.commit || lost <= index;
        let fits = |index: Index| {
            index <= upto && (index.0 <= spare || lost <= index) && index <= self.applied && decided(index)
        };
        // A lost change of members has to come from a peer, as the batch or with the offer of a snapshot.
        let base = self.snapshots.newest(|base| fits(base.index) && !self.log.may_hide_config(base.index))?;
        (base.index > self.log.base().index && self.install.is_none()).then_some(base)
    }

    /// Makes this verified snapshot the base of the log. Damaged slots that it covers are no longer missed.
    pub fn rebase(&mut self, now: Nanos, base: Base) {
        let old = self.older_snapshots(base.index);
        self.snapshots.remove_below(base.index);
        self.log.rebase(base);
        self.update_durable();
        self.raise_commit(base.index); // A lost slot below the base may have held the commit point back.
        self.superblock.set_dirty();
        self.out.push(Effect::Rebased { base, old });
        self.finish_step(now);
    }

    /// The snapshots that one at `index` replaces, including that of the log's base, whose file here may be damaged.
    pub(super) fn older_snapshots(&self, index: Index) -> Vec<Index> {
        let mut old: Vec<Index> = self.snapshots().iter().map(|own| own.index).collect();
        old.push(self.log.base().index);
        old.sort();
        old.dedup();
        old.retain(|&older| older.0 > 0 && older < index);
        old.extend(planted::is(Bug::PurgeLastSnapshot).then_some(index));
        old
    }

    /// On the leader: this follower needs batches that are no longer in the log.
    pub(super) fn offer_snapshot(&mut self, now: Nanos, place: usize) {
        let (base, upto) = (self.log.base(), self.saved_by_majority(Some(self.peers[place].id)));
        let newest = self.snapshots.newest(|own| own.index <= upto && own.index >= base.index);
        let base = newest.unwrap_or(base);
        self.peers[place].fetch(base.index, now);
        self.offer(self.peers[place].id, base);
    }

    /// This disk cannot read a snapshot that a peer has requested. A new one is needed, but committing it may take the
    /// acknowledgements of the very peers that wait for this one. So a node that has the snapshot should lead.
    pub fn on_unreadable_snapshot(&mut self, now: Nanos, index: Index) {
        self.snapshots.remove(index);
        if self.is_leader() {
            self.snapshots.request();
        }
        let heir = self.peers.iter().filter(|peer| peer.link && peer.snapshot >= self.log.base().index);
        if self.is_leader()
            && index == self.log.base().index
            && let Some(heir) = heir.max_by_key(|peer| (peer.matched, peer.id)).map(|peer| peer.id)
        {
            self.out.push(Effect::Tell(format!(
                "the snapshot at {index} cannot be read for a peer; transferring leadership to node {heir}, which has one"
            )));
            let _ = self.transfer(now, heir);
        }
    }

    fn offer(&mut self, to: NodeId, base: Base) {
        let (config_at, config) = self.log.config_of(base.index).clone();
        let (epoch, leads) = (self.promised(), self.is_leader());
        // The order stage fills in the length, since it knows the file.
        self.send(to, Msg::Offer { epoch, leads, base, length: 0, config, config_at });
    }

    /// A node lacks its state, or has damage that a snapshot would cover. Without a leader, any node offers its newest snapshot
    /// that may serve as a base: its content is committed, whichever node leads next.
    pub(super) fn on_need(&mut self, now: Nanos, from: NodeId, epoch: Epoch, above: Index) {
        if self.leader().is_none() {
            let safe = self.retention.recyclable().max(self.log.base().index);
            let fits =
                |own: &Base| own.index <= safe && own.index > above && !self.log.may_hide_config(own.index);
            if let Some(base) = self.snapshots.newest(fits) {
                self.offer(from, base);
            }
            return;
        }
        if let Some(peer) = self.peer_mut(from) {
            peer.lacks = 2;
        }
        // Offer a snapshot that a majority will have once this follower has it: only then may the follower's log be dropped. If
        // the follower were not counted, two of three nodes that lost their copies would wait for each other forever.
        let upto = self.saved_by_majority(Some(from));
        let newest = self.snapshots.newest(|own| own.index <= upto);
        let newest = newest.filter(|newest| newest.index > above);
        if newest.is_none() && above.0 > 0 && self.is_leader() {
            self.snapshots.request();
        }
        let Some(newest) = newest else { return }; // It will ask again.
        if self.is_leader()
            && epoch == self.promised()
            && let Some(place) = self.peers.iter().position(|peer| peer.id == from)
        {
            self.peers[place].fetch(newest.index, now);
            self.offer(from, newest);
        }
    }
}
