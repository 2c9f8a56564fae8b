//! Executes the replica's effects, and runs the maintenance at the end of each turn, such as
//! notifying other stages and recycling the log.

use std::net::Ipv4Addr;

use quorate_base::{Epoch, Fingerprint, Index, MemberId, Nanos, NodeId};
use quorate_checkpoint::message::CheckpointIn;
use quorate_observe::SharedHistogram;
use quorate_replica::{Effect, Msg};
use quorate_wal::message::WalIn;

use crate::message::{ApplyIn, EdgeOut};
use crate::order::digests::DigestVerdict;
use crate::order::{Order, OrderLimits};
use crate::peer::{MemberList, PeerIn};

/// The maximum bytes of log that are kept below the newest checkpoint while no member lags. Keeping
/// more would need an older base, and so would keep the extents of more checkpoints on disk.
const RETAINED_BYTES_MAX: u64 = 32 << 20;

impl Order {
    /// Whether the log accepts only batches that request a snapshot.
    pub fn is_log_full(&self) -> bool {
        self.disk_space.is_log_full
    }

    pub fn latencies(&self) -> [(&'static str, SharedHistogram); 3] {
        self.timings.latencies()
    }

    /// Whether the last turn sent the peers nothing but announcements of the commit index, which
    /// are not urgent.
    pub fn sent_only_commit_notices(&self) -> bool {
        self.has_only_commit_notices
    }

    /// Tells the replica the fingerprint of the key with which this node identifies itself to its
    /// peers.
    pub fn set_key(&mut self, key: Fingerprint) {
        self.replica.set_key(self.replica.member_id(), key);
    }

    pub(super) fn on_hello(
        &mut self,
        now: Nanos,
        from: MemberId,
        peer_state: quorate_replica::PeerState,
        key: Option<Fingerprint>,
    ) {
        if let Err(reason) = self.replica.on_hello(from, peer_state, key)
            && let Some(suppressed) = self.log_throttle.record(now, "hello", from.id)
        {
            tracing::error!(suppressed, "ignoring a peer: {reason}");
        }
    }

    pub(super) fn execute_effects(&mut self, now: Nanos) {
        let mut effects = std::mem::take(&mut self.effects);
        effects.extend(self.replica.poll_effects());
        for effect in effects.drain(..) {
            match effect {
                // Drop the offer of a checkpoint whose root this node does not have. The leader
                // will probe the follower again.
                Effect::Send { msg: Msg::SnapshotOffer { base, .. }, .. }
                    if self.snapshots.root(base.index).is_none() => {}
                Effect::Send { to, msg } => self.outbox.push((to, msg)),
                Effect::Store(request) => {
                    if let WalIn::Append { batch, .. } = &request {
                        self.timings.on_appended(now, batch, self.replica.is_leader());
                    }
                    self.send_to_wal(request);
                }
                Effect::Committed(_) => {}
                Effect::BecameLeader { epoch } => self.on_became_leader(now, epoch),
                Effect::BecameFollower { leader } => self.on_became_follower(now, leader),
                Effect::ReadReady { id, index } => {
                    self.advance_lease_request(id, None);
                    if let Some(reads) = self.reads.on_confirmed(id) {
                        self.release_reads(index, reads);
                    }
                }
                Effect::ReadFailed { id } => self.reads.on_failed(id),
                Effect::ReceiveDelta(base) => self.begin_receiving(base),
                Effect::DeltaPart(bytes) => self.send_to_checkpoint(CheckpointIn::DeltaPart(bytes)),
                Effect::LoadSnapshot(base) => self.load_received(base),
                Effect::Rebased { base, obsolete } => self.snapshots.on_rebased(base, obsolete),
                Effect::RemoveSnapshot(index) => {
                    self.snapshots.remove(index);
                    self.send_to_checkpoint(CheckpointIn::RemoveRoot(index));
                }
                Effect::DiscardSnapshot(index) => self.discard_received(index),
                Effect::LookUpKeys { members } => self.send_to_peer(PeerIn::LookUpKeys(members)),
                Effect::Disconnect(id) => self.send_to_peer(PeerIn::Disconnect(id)),
                Effect::Log(message) => tracing::warn!(node = %self.replica.node_id(), "{message}"),
                Effect::Alarm(reason) => {
                    tracing::error!(node = %self.replica.node_id(), "{reason}")
                }
                Effect::Halt(reason) => self.halt_on_damage(reason),
            }
        }
        self.effects = effects;
    }

    /// Delays local reads until this node has applied the commit index that it first learned from a
    /// leader. Otherwise clients could mistake a new member's empty state for the cluster's state.
    fn enable_local_reads(&mut self) {
        if self.announced.enable_local_reads() {
            let index = self.replica.leader_commit().max(Index(1));
            self.send_to_apply(ApplyIn::MinReadIndex(index));
        }
    }

    fn on_became_leader(&mut self, now: Nanos, epoch: Epoch) {
        self.enable_local_reads();
        tracing::info!(node = %self.replica.node_id(), %epoch, "leading");
        self.queue.clear();
        self.snapshots.is_requested = false;
        self.level.begin_epoch();
        // A new cluster must reach `OLDEST_LEVEL` before the first command of a client.
        self.raise_level(now);
        self.next_check_at = now;
        self.timings.on_leader_change();
        self.send_to_apply(ApplyIn::Leading(Some(epoch)));
        self.send_to_apply(ApplyIn::Clock {
            local_time: now,
            ticks: self.replica.cluster_time(now),
        });
        self.resubmit(now);
    }

    fn on_became_follower(&mut self, now: Nanos, leader: Option<NodeId>) {
        self.queue.clear();
        self.timings.on_leader_change();
        self.send_to_apply(ApplyIn::Leading(None));
        if let Some(leader) = leader {
            tracing::info!(node = %self.replica.node_id(), %leader, epoch = %self.replica.promised(), "following");
            self.enable_local_reads();
            self.resubmit(now);
        }
    }

    /// Sends the commit index to the WAL stage, at most every 100 ms. The next write to the log
    /// persists the index, so that this node knows it after a restart even without a leader.
    fn persist_commit_index(&mut self, now: Nanos) {
        if let Some(commit) = self.replica.persistable_commit()
            && self.announced.update_commit(now, commit)
        {
            self.send_to_wal(WalIn::Committed(commit));
        }
    }

    /// Runs at the end of each turn. Announces changes of the cluster to the other stages, checks
    /// the disk space, requests a checkpoint if one is due, and compacts the log.
    pub(super) fn maintain(&mut self, now: Nanos) {
        self.persist_commit_index(now);
        let serving = self.replica.is_serving(now);
        if self.announced.update_serving(serving) {
            self.notify_edges(|| EdgeOut::Serving(serving));
        }
        if let Some(cluster_view) =
            self.announced.update_cluster_view(&self.replica, self.level.current())
        {
            self.notify_edges(|| EdgeOut::ClusterView(cluster_view.clone()));
            self.send_to_apply(ApplyIn::ClusterView(cluster_view));
        }
        self.replica.set_capacity(self.disk_space.capacity());
        if now >= self.next_check_at {
            self.next_check_at = now.plus(Nanos::from_millis(10));
            self.publish_peer_counts();
            self.fit_log();
            if self.replica.is_leader() {
                self.check_capacity(now);
                if self.disk_space.is_transfer_due(now) && !self.snapshots.is_requested {
                    self.transfer_if_full(now);
                }
            }
        }
        self.warn_of_slow_disk(now);
        self.forward_damage_reports();
        self.reclaim_space(now);
        self.raise_level(now);
        if self.snapshots.is_due(&self.limits, self.disk_space.volume.unsaved_bytes.read())
            && let Some(newer_than) = self.snapshots.request_checkpoint_once()
        {
            self.send_to_checkpoint(CheckpointIn::Checkpoint { newer_than });
        }
        let (lagging_floor, transfer_floor) = self.snapshots.compaction_floors(&self.limits);
        self.replica.set_retention_floors(lagging_floor, transfer_floor);
        // When space runs out, retain nothing for lagging members. They must fetch a snapshot
        // instead.
        let lacks_space =
            self.disk_space.is_log_full || self.disk_space.volume.lacks_page_space.read() > 0;
        let OrderLimits { retained_batches, retained_bytes, .. } = self.limits;
        let retained_bytes = retained_bytes.min(RETAINED_BYTES_MAX);
        let retained_batches =
            if lacks_space || self.reclaimer.is_active || self.disk_space.ceded_segments > 0 {
                0
            } else {
                self.replica.log().tail_len_within(retained_batches, retained_bytes)
            };
        // Compact the log by moving its base to a newer checkpoint.
        if !self.snapshots.is_rebasing()
            && let Some(base) = self.replica.next_base(retained_batches, !lacks_space)
        {
            self.replica.rebase(now, base);
            self.execute_effects(now);
        }
    }

    /// Removes the log and the snapshots below `base`. This is safe only once `base` is durable in
    /// the superblock.
    pub(super) fn recycle(&mut self, base: Index) {
        while let Some((new_base, obsolete)) = self.snapshots.complete_rebase(base) {
            self.send_to_wal(WalIn::Recycle { below: new_base.index.next() });
            obsolete
                .into_iter()
                .for_each(|index| self.send_to_checkpoint(CheckpointIn::RemoveRoot(index)));
        }
    }

    pub(super) fn notify_edges(&mut self, make_message: impl Fn() -> EdgeOut) {
        self.channels.edges.iter_mut().for_each(|edge| edge.tx.send_or_queue(make_message()));
    }

    pub(super) fn announce_members(&mut self, now: Nanos) {
        if !self.announced.update_config(self.replica.config_version()) {
            return;
        }
        let addresses = self.replica.connect_targets().into_iter().filter_map(|member| {
            let id = member.id;
            let address = &member.address;
            if !address.contains(':') {
                tracing::error!(node = %id, address, "this member's address is not of the form host:port");
                return None;
            }
            Some((id, address.clone()))
        });
        let peers = addresses.collect();
        let local_addr = self.replica.config().member(self.replica.node_id());
        let local_addr = local_addr.and_then(|member| {
            let port = || member.address.rsplit_once(':')?.1.parse().ok();
            // If the address has a host name, announce only its port. The accepting peer sees this
            // node's IP address on the connection.
            member.address.parse().ok().or_else(|| Some((Ipv4Addr::UNSPECIFIED, port()?).into()))
        });
        let member_list = MemberList::from_replica(&self.replica);
        let keys = self.replica.keys();
        self.send_to_peer(PeerIn::Members { peers, local_addr, member_list, keys });
        let is_member = self.replica.config().contains(self.replica.member_id());
        if self.announced.update_membership(is_member) {
            // This node has just become a member. Until now, the leader would have ignored its
            // commands.
            self.resubmit(now);
        }
    }

    /// Checks that the replicas' digests for `index` are equal. Halts this replica if it alone
    /// differs from two or more replicas that agree.
    pub(super) fn compare_digest(&mut self, from: NodeId, index: Index, digest: u128) {
        match self.digests.compare(self.replica.node_id(), from, index, digest) {
            DigestVerdict::Consistent => {}
            DigestVerdict::Mismatch => tracing::error!(%index, "replicas disagree about the state"),
            DigestVerdict::Outlier(other_count) => self.halt_on_damage(format!(
                "after batch {index} this replica's state differs from that of {other_count} \
                 others; it is quarantined. Keep its data directory for analysis, wipe it and let \
                 the node rejoin"
            )),
        }
    }

    pub(super) fn halt_on_damage(&mut self, reason: String) {
        self.is_data_damaged |= self.halt_reason.is_none();
        self.halt(reason);
    }

    pub(super) fn halt(&mut self, reason: String) {
        tracing::error!(node = %self.replica.node_id(), "{reason}");
        if self.halt_reason.is_none() {
            self.halt_reason = Some(reason);
            self.send_to_peer(PeerIn::Leave);
            self.notify_edges(|| EdgeOut::Serving(false));
        }
    }
}
