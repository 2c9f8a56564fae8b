//! Decides which local snapshots to keep, when to recycle the log below them, and which snapshot to
//! offer to a lagging member.

use quorate_base::{Epoch, Index, Member, Nanos, NodeId};
use quorate_wal::message::Base;

use super::Replica;
use crate::effect::Effect;
use crate::leader_change::ChangeReason;
use crate::msg::{DELTA_LENGTH, Msg};
use crate::parts::{Peer, ReplicationMode, SnapshotInstall};
use crate::trace::TraceEvent;

/// After this many election timeouts without progress, a fetch no longer delays the recycling of
/// the log.
const FETCH_TIMEOUTS: u64 = 8;

impl Replica {
    /// Called when this node starts writing a snapshot. Abandons any fetch of the same snapshot,
    /// which would use the same file.
    pub fn on_snapshot_started(&mut self, index: Index) {
        self.snapshots.on_saving(index);
        if !self.is_resetting_log()
            && self.install.as_ref().is_some_and(|install| install.index() == index)
        {
            self.abandon_install();
        }
    }

    /// Asks the leader for a batch at which all members take a snapshot. The request may be lost.
    pub fn request_new_snapshot(&mut self) {
        if self.is_leader() {
            self.snapshots.request();
        } else if let Some(leader) = self.leader() {
            self.request_snapshot(leader, Index(u64::MAX));
        }
    }

    /// Called when writing a local snapshot has failed.
    pub fn on_snapshot_failed(&mut self) {
        self.snapshots.on_save_failed();
    }

    /// Called when a local snapshot has been written, read back and verified.
    pub fn on_snapshot_saved(&mut self, now: Nanos, base: Base) {
        if self.snapshots.on_saved(base) {
            self.stats.snapshots += 1;
            let is_in_use = |index| {
                let mode = ReplicationMode::Snapshot(index);
                self.peers.iter().any(|peer| peer.progress().mode() == mode)
            };
            let pruned_indexes = self.snapshots.prune(self.log.base().index, is_in_use);
            self.output.extend(pruned_indexes.into_iter().map(Effect::RemoveSnapshot));
            self.send_append_response();
        } else if base.index != self.log.base().index && !self.snapshots().contains(&base) {
            // A peer's newer snapshot was installed meanwhile.
            self.output.push(Effect::RemoveSnapshot(base.index));
        }
        self.finish_step(now);
    }

    /// Snapshots on this disk that were read back and verified.
    pub fn snapshots(&self) -> &[Base] {
        self.snapshots.verified()
    }

    /// The index of the newest verified snapshot that would be usable after a crash. That requires
    /// the log to be durable up to the snapshot, which a slow disk can delay. The requirement is
    /// dropped if the log is full, because only a snapshot can free space.
    pub fn snapshot_index(&self) -> Index {
        let is_usable = |snapshot: &Base| snapshot.index <= self.durable() || self.disk.is_full();
        self.snapshots.newest(is_usable).map_or(Index(0), |snapshot| snapshot.index)
    }

    /// The index up to which a majority of the members has verified snapshots.
    pub fn recyclable(&self) -> Index {
        if !self.is_leader() {
            return self.follower.recyclable();
        }
        self.quorum_snapshot_index(None)
    }

    /// The highest snapshot index that a majority has, assuming that `recipient` already has this
    /// node's newest snapshot.
    fn quorum_snapshot_index(&self, recipient: Option<NodeId>) -> Index {
        let node_id = self.options.node_id;
        let local_index = self.snapshot_index();
        let snapshot_index = |member: &Member| match self.peers.find_member(member) {
            _ if member.id == node_id => local_index,
            Some(peer) if recipient != Some(peer.id()) => peer.snapshot_index(),
            Some(_) => local_index,
            None => Index(0),
        };
        // While a membership change is uncommitted, require a majority of both configurations.
        self.log
            .active_configs()
            .map(|config| config.quorum_index(snapshot_index))
            .min()
            .unwrap_or_default()
    }

    /// Sets the lowest log indexes that the disk has space to retain. `lag_floor` applies to
    /// lagging members, and `fetch_floor` to followers that fetch a snapshot.
    pub fn set_retention_floors(&mut self, lag_floor: Index, fetch_floor: Index) {
        self.snapshots.set_retention_floors(lag_floor, fetch_floor);
    }

    /// On the leader, records the oldest snapshot that any follower is fetching.
    pub(super) fn track_fetches(&mut self, now: Nanos) {
        let timeout = self.options.timing.election_timeouts(FETCH_TIMEOUTS);
        let fetches =
            self.peers.connected().filter_map(|peer| peer.progress().active_fetch(now, timeout));
        self.snapshots.set_snapshot_in_transfer(fetches.min());
    }

    /// Records that a follower has requested another part of a snapshot, or is still loading it.
    pub fn on_fetch_progress(&mut self, now: Nanos, from: NodeId, index: Index) {
        if let Some(peer) = self.peers.find_mut(from) {
            peer.progress_mut().on_fetch_progress(now, index);
        }
    }

    /// Called when the state starts loading from the local disk. Snapshots hold only committed
    /// batches, so the commit index advances to the `newest` snapshot, as far as the log is
    /// durable.
    pub fn begin_loading(&mut self, newest: Index) {
        self.snapshots.begin_loading();
        self.log.commit_to(newest.min(self.durable()));
    }

    /// Called when the state has loaded from a local snapshot at or after the log's base. Deletes
    /// the leftover snapshots.
    pub(super) fn on_local_snapshot_loaded(&mut self, now: Nanos, base: Base) {
        self.snapshots.end_loading();
        if base.index.0 > 0 {
            self.snapshots.insert(base);
        }
        self.drop_leftovers(base.index);

        // Only a sole voter skips a lost batch at once. A node with other voters fetches the batch
        // from them, and keeps its log until a majority has a snapshot that covers it.
        if self.config().majority() == 1 {
            self.rebase_past_lost_slot(now);
        }

        self.send_append_response();
        self.finish_step(now);
    }

    /// Moves the log's base past the first unknown slot. Used when no peer can supply that batch.
    /// Returns false if no local snapshot covers the slot.
    pub(super) fn rebase_past_lost_slot(&mut self, now: Nanos) -> bool {
        let Some(lost_index) = self.log.first_unknown() else { return false };
        // A snapshot does not hold the configuration, so skipping a lost membership change would
        // keep the wrong voters. For a node without other members, `applicable_index` excludes
        // that.
        let is_alone = self.config().members().len() == 1;
        let covers_lost_slot = |snapshot: &Base| {
            snapshot.index >= lost_index
                && self.log.continues_from(snapshot)
                && (is_alone || !self.log.may_hide_config(snapshot.index))
        };
        let Some(base) = self.snapshots.newest(covers_lost_slot) else { return false };

        self.rebase(now, base);
        true
    }

    /// Removes the snapshots left over from before startup, now that the snapshot at `index` is
    /// loaded.
    pub(super) fn drop_leftovers(&mut self, index: Index) {
        let install_index = self.install.as_ref().map(SnapshotInstall::index);
        let retained_indexes = [Some(index), Some(self.log.base().index), install_index];

        let leftovers = self.snapshots.take_leftovers().into_iter();
        let obsolete_indexes = leftovers.filter(|&index| !retained_indexes.contains(&Some(index)));
        self.output.extend(obsolete_indexes.map(Effect::RemoveSnapshot));
    }

    /// The match index of the slowest member. All nodes retain the log above it while space allows,
    /// because catching up from the log is faster than fetching a snapshot, and any node may become
    /// leader.
    pub(super) fn min_match(&self) -> Index {
        if !self.is_leader() {
            return self.follower.min_match();
        }
        let min_match = self.config().members().iter().map(|member| self.match_index(member)).min();
        min_match.unwrap_or_default()
    }

    /// The newest snapshot that may become the log's base, if it is newer than the current base.
    /// The log keeps its last `retained_batches` committed batches for slightly lagging members. If
    /// `has_space` is set, it also keeps the batches that members further behind need.
    pub fn next_base(&self, retained_batches: u64, has_space: bool) -> Option<Base> {
        let max_base =
            if has_space { self.snapshots.max_base(self.min_match()) } else { Index(u64::MAX) };
        let up_to = self.recyclable().min(max_base);
        let retention_limit = self.commit().0.saturating_sub(retained_batches);

        // Do not wait for a lost batch that the snapshot covers, because all other logs may have
        // recycled it.
        let lost_index = self.log.first_missing().unwrap_or(Index(u64::MAX));
        let is_committed = |index: Index| index <= self.commit() || lost_index <= index;
        let is_eligible = |index: Index| {
            index <= up_to
                && (index.0 <= retention_limit || lost_index <= index)
                && index <= self.applied
                && is_committed(index)
        };

        // Skip snapshots that may cover a lost membership change. A snapshot does not hold the
        // configuration, so a peer must supply the configuration, either in the batch or in a
        // snapshot offer.
        let base = self
            .snapshots
            .newest(|base| is_eligible(base.index) && !self.log.may_hide_config(base.index))?;
        (base.index > self.log.base().index && self.install.is_none()).then_some(base)
    }

    /// Makes a verified snapshot the base of the log. Damaged slots that it covers no longer need
    /// repair.
    pub fn rebase(&mut self, now: Nanos, base: Base) {
        assert!(
            self.snapshots().contains(&base),
            "the new base {} has no verified snapshot",
            base.index
        );

        let obsolete = self.older_snapshots(base.index);
        self.snapshots.remove_below(base.index);

        self.log.rebase(base);
        self.output.trace(|| TraceEvent::Rebased { base, keeps_suffix: true });
        self.update_durable();
        // A lost slot below the base may have blocked the commit index.
        self.advance_commit(base.index);

        self.superblock.set_dirty();
        self.output.push(Effect::Rebased { base, obsolete });
        self.finish_step(now);
    }

    /// The snapshots that a snapshot at `index` makes obsolete. Includes the log's base, even if
    /// its file is damaged.
    pub(super) fn older_snapshots(&self, index: Index) -> Vec<Index> {
        let mut obsolete: Vec<Index> =
            self.snapshots().iter().map(|snapshot| snapshot.index).collect();
        obsolete.push(self.log.base().index);
        obsolete.sort_unstable();
        obsolete.dedup();
        obsolete.retain(|&older| older.0 > 0 && older < index);
        obsolete
    }

    /// Offers a snapshot to a follower that needs batches that are no longer in the log.
    pub(super) fn offer_snapshot(&mut self, now: Nanos, peer_index: usize) {
        let base = self.log.base();
        let up_to = self.quorum_snapshot_index(Some(self.peers[peer_index].id()));
        let newest_base = self
            .snapshots
            .newest(|snapshot| snapshot.index <= up_to && snapshot.index >= base.index);
        let base = newest_base.unwrap_or(base);

        self.peers[peer_index].progress_mut().begin_snapshot(base.index, now);
        self.send_snapshot_offer(self.peers[peer_index].id(), base);
    }

    /// Called when a snapshot that a peer requested cannot be read. A new snapshot is needed, but
    /// committing it may require the very peers that are waiting. So if the unreadable snapshot is
    /// the log's base, this node transfers leadership to a node that has a snapshot.
    pub fn on_unreadable_snapshot(&mut self, now: Nanos, index: Index) {
        self.snapshots.remove(index);
        if !self.is_leader() {
            return;
        }

        self.snapshots.request();
        if index != self.log.base().index {
            return;
        }

        let peers_with_snapshot =
            self.peers.connected().filter(|peer| peer.snapshot_index() >= index);
        let best_peer = peers_with_snapshot.max_by_key(|peer| (peer.match_index(), peer.id()));
        let Some(transferee) = best_peer.map(Peer::id) else { return };
        self.output.push(Effect::Log(format!(
            "the checkpoint at {index} cannot be read for a peer; transferring leadership to node \
             {transferee}, which has one"
        )));
        let _ = self.transfer_leadership(now, transferee, ChangeReason::DamagedCheckpoint);
    }

    fn send_snapshot_offer(&mut self, to: NodeId, base: Base) {
        let (config_index, config) = self.log.config_of_snapshot(base.index).clone();
        let offer = Msg::SnapshotOffer {
            epoch: self.promised(),
            is_leader: self.is_leader(),
            base,
            length: DELTA_LENGTH,
            config,
            config_index,
        };
        self.send(to, offer);
    }

    /// Handles a request from a node that has lost its state or a batch.
    pub(super) fn on_snapshot_request(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        newer_than: Index,
    ) {
        if self.leader().is_none() {
            return self.offer_snapshot_without_leader(from, newer_than);
        }
        if let Some(peer) = self.peers.find_mut(from).filter(|_| newer_than.0 < u64::MAX) {
            peer.on_snapshot_request();
        }
        if !self.is_leader() {
            return;
        }

        // Offer only a snapshot that a majority will have once this follower has it, because the
        // follower may drop its log only for such a snapshot. If the follower were not counted, two
        // of three nodes that lost their copies would wait for each other forever.
        let up_to = self.quorum_snapshot_index(Some(from));
        let newest_base = self.snapshots.newest(|snapshot| snapshot.index <= up_to);
        let Some(base) = newest_base.filter(|base| base.index > newer_than) else {
            if newer_than.0 > 0 {
                self.snapshots.request();
            }
            return; // The follower will retry.
        };

        if epoch == self.promised()
            && let Some(peer) = self.peers.find_mut(from)
        {
            peer.progress_mut().begin_snapshot(base.index, now);
            self.send_snapshot_offer(from, base);
        }
    }

    /// While there is no leader, any node may offer a snapshot, because snapshots hold only
    /// committed batches.
    fn offer_snapshot_without_leader(&mut self, to: NodeId, newer_than: Index) {
        let safe_index = self.follower.recyclable().max(self.log.base().index);
        let is_eligible = |snapshot: &Base| {
            snapshot.index <= safe_index
                && snapshot.index > newer_than
                && !self.log.may_hide_config(snapshot.index)
        };

        if let Some(base) = self.snapshots.newest(is_eligible) {
            self.send_snapshot_offer(to, base);
        }
    }
}
