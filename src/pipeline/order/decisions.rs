//! Carries out the replica's effects, and the upkeep at the end of each turn: informs other stages and recycles the log.

use std::net::Ipv4Addr;

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Fingerprint, Index, MemberId, Nanos, NodeId};
use quorate_journal::parcel::StoreIn;
use quorate_observe::Published;
use quorate_replica::{DIFFERENCE, Effect, Msg};

use crate::order::digests::Verdict;
use crate::order::{Order, OrderLimits};
use crate::parcel::{Answer, ApplyIn, EdgeOut};
use crate::peer::{PeerIn, Roll};

/// The most log that is kept although no member lags. An older base would keep the strips of more checkpoints in use.
const KEEP_BYTES_MAX: u64 = 32 << 20;

impl Order {
    /// Whether the log accepts only batches that ask for a snapshot.
    pub fn is_full(&self) -> bool {
        self.space.is_log_full()
    }

    pub fn latencies(&self) -> [(&'static str, Published); 3] {
        self.timings.latencies()
    }

    /// Whether no node waits for the messages that the last turn gave to the peers.
    pub fn sent_only_commit_notices(&self) -> bool {
        self.only_commit_notices
    }

    /// Sets the key of this node's data directory.
    pub fn note_key(&mut self, key: Fingerprint) {
        self.replica.note_key(self.replica.member_id(), key);
    }

    pub(super) fn on_hello(
        &mut self,
        now: Nanos,
        from: MemberId,
        standing: quorate_replica::Standing,
        key: Option<Fingerprint>,
    ) {
        if let Err(why) = self.replica.on_hello(from, standing, key)
            && let Some(more) = self.throttle.event(now, "hello", from.id)
        {
            tracing::error!(more, "ignoring a peer: {why}");
        }
    }

    pub(super) fn carry_out(&mut self, now: Nanos) {
        let mut effects = std::mem::take(&mut self.effects);
        effects.extend(self.replica.poll_effects());
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, msg: Msg::Offer { epoch, leads, base, config, config_at, .. } } => {
                    // Without a file there is nothing to offer yet; the follower is probed again.
                    if let Some((length, root)) = self.snapshots.file(base.index) {
                        let length = if root.is_some() { DIFFERENCE } else { length };
                        self.outbox.push((to, Msg::Offer { epoch, leads, base, length, config, config_at }));
                    }
                }
                Effect::Send { to, msg } => self.outbox.push((to, msg)),
                Effect::Store(work) => {
                    if let StoreIn::Append { batch, .. } = &work {
                        self.timings.on_appended(now, batch, self.replica.is_leader());
                    }
                    self.lanes.store.0.post(work);
                }
                Effect::Committed(_) => {}
                Effect::Leading { epoch } => self.on_leading(now, epoch),
                Effect::Following { leader } => self.on_following(leader),
                Effect::ReadReady { id, index } => {
                    if let Some(reads) = self.reads.ready(id) {
                        self.lanes.apply.0.post(ApplyIn::ReadAt { index, reads });
                    }
                }
                Effect::ReadFailed { id } => self.reads.failed(id),
                Effect::Receive(base) => self.begin_receiving(base),
                Effect::Part(bytes) => self.lanes.apply.0.post(ApplyIn::Part(bytes)),
                Effect::Load { base, length } => {
                    let root = self.transfers.sealed.take();
                    let length = root.as_ref().map_or(length, |root| root.bytes());
                    self.end_receiving(base.index);
                    self.snapshots.add(base.index, length, root.clone());
                    self.feed.set_loading(true);
                    self.lanes.apply.0.post(ApplyIn::Load { base, length, root, is_local: false });
                }
                Effect::Rebased { base, old } => {
                    self.snapshots.on_rebased(base, old);
                    if planted::is(Bug::RecycleBeforeSuper) {
                        self.recycle(base.index);
                    }
                }
                Effect::Drop(index) => {
                    self.snapshots.remove(index);
                    self.lanes.store.0.post(StoreIn::SnapshotRemove { index });
                }
                Effect::Discard(index) => {
                    self.end_receiving(index);
                    self.snapshots.remove(index);
                    self.lanes.store.0.post(StoreIn::SnapshotDrop { index });
                }
                Effect::LookUpKeys { members } => self.lanes.peer.0.post(PeerIn::LookUpKeys(members)),
                Effect::Disconnect(id) => self.lanes.peer.0.post(PeerIn::Disconnect(id)),
                Effect::Tell(what) => tracing::warn!(node = %self.replica.me(), "{what}"),
                Effect::Alarm(why) => tracing::error!(node = %self.replica.me(), "{why}"),
                Effect::Halt(why) => self.halt(why),
            }
        }
        self.effects = effects;
    }

    /// The state of a new member is empty, and clients must not take it for the cluster's. Its local reads wait until it has
    /// applied all that was decided when it first heard from a leader.
    fn open_local_reads(&mut self) {
        if self.announced.open_local_reads() {
            let index = self.replica.decided().max(Index(1));
            self.lanes.apply.0.post(ApplyIn::OpenAt(index));
        }
    }

    pub(super) fn on_leading(&mut self, now: Nanos, epoch: Epoch) {
        self.open_local_reads();
        tracing::info!(node = %self.replica.me(), %epoch, "leading");
        self.queue.clear();
        self.snapshots.end_request();
        self.level.begin_epoch();
        self.check_at = now;
        self.timings.on_leader_change();
        self.lanes.apply.0.post(ApplyIn::Leading(Some(epoch)));
        self.lanes.apply.0.post(ApplyIn::Clock { at: now, ticks: self.replica.cluster_time(now) });
        self.resubmit();
    }

    pub(super) fn on_following(&mut self, leader: Option<NodeId>) {
        self.queue.clear();
        self.timings.on_leader_change();
        self.lanes.apply.0.post(ApplyIn::Leading(None));
        if let Some(leader) = leader {
            tracing::info!(node = %self.replica.me(), %leader, epoch = %self.replica.promised(), "following");
            self.open_local_reads();
            self.resubmit();
        }
    }

    /// The store records the commit point with its next write, so that this node knows it after a restart, also without a
    /// leader. It is told every 100 ms at most, not for every batch.
    fn note_commit(&mut self, now: Nanos) {
        if let Some(commit) = self.replica.lasting_commit()
            && self.announced.update_commit(now, commit)
            && !planted::is(Bug::ForgetDecided)
        {
            self.lanes.store.0.post(StoreIn::Decided(commit));
        }
    }

    pub(super) fn maintain(&mut self, now: Nanos) {
        self.note_commit(now);
        let serving =
            self.replica.is_serving(now) || (planted::is(Bug::ServeCutOff) && self.announced.is_serving());
        if self.announced.update_serving(serving) {
            self.notify_edges(|| EdgeOut::Serving(serving));
        }
        if let Some(standing) = self.announced.update_standing(&self.replica, self.level.current()) {
            self.notify_edges(|| EdgeOut::Standing(standing.clone()));
            self.lanes.apply.0.post(ApplyIn::Standing(standing));
        }
        self.space.set_alone(self.has_checkpoints() && self.replica.config().members().len() == 1);
        self.replica.set_capacity(self.space.capacity());
        if now >= self.check_at {
            self.check_at = now.plus(Nanos::from_millis(10));
            if self.replica.is_leader() {
                self.check_capacity(now);
                if self.space.is_transfer_due(now) && !self.snapshots.is_requested() {
                    self.transfer_if_full(now);
                }
            }
        }
        self.warn_of_slow_disk(now);
        self.pass_on_damage();
        self.raise_level(now);
        if self.has_checkpoints()
            && self.snapshots.is_due(&self.limits)
            && let Some(above) = self.snapshots.ask_once()
        {
            self.lanes.apply.0.post(ApplyIn::Checkpoint { above });
        }
        let (behind, fetching) = self.snapshots.floors(&self.limits);
        self.replica.set_floor(behind, fetching);
        // If there is no room for more log, members that lag have to fetch a snapshot.
        let OrderLimits { keep, keep_bytes, .. } = self.limits;
        let keep_bytes = keep_bytes.min(KEEP_BYTES_MAX);
        let keep =
            if self.space.is_log_full() { 0 } else { self.replica.log().last_within(keep, keep_bytes) };
        if !self.snapshots.is_rebasing()
            && let Some(base) = self.replica.next_base(keep, !self.space.is_log_full())
        {
            self.replica.rebase(now, base);
            self.carry_out(now);
        }
    }

    /// The superblock holds `base`: log and snapshots below it can be removed.
    pub(super) fn recycle(&mut self, base: Index) {
        while let Some((new, old)) = self.snapshots.recycle(base) {
            self.lanes.store.0.post(StoreIn::Recycle { below: new.index.next() });
            old.into_iter().for_each(|index| self.lanes.store.0.post(StoreIn::SnapshotRemove { index }));
        }
    }

    pub(super) fn notify_edges(&mut self, parcel: impl Fn() -> EdgeOut) {
        self.lanes.edges.iter_mut().for_each(|edge| edge.tx.post(parcel()));
    }

    pub(super) fn announce_members(&mut self) {
        if !self.announced.update_config(self.replica.config_version()) {
            return;
        }
        let addresses = self.replica.contacts().into_iter().filter_map(|member| {
            let (id, address) = (member.id, &member.address);
            if !address.contains(':') {
                tracing::error!(node = %id, address, "this member's address is not of the form host:port");
                return None;
            }
            Some((id, address.clone()))
        });
        let others = addresses.collect();
        let own = self.replica.config().member(self.replica.me());
        let own = own.and_then(|member| {
            let port = || member.address.rsplit_once(':')?.1.parse().ok();
            // The called node sees the caller's IP address: only the port has to be known.
            member.address.parse().ok().or_else(|| Some((Ipv4Addr::UNSPECIFIED, port()?).into()))
        });
        let (roll, keys) = (Roll::of(&self.replica), self.replica.keys());
        self.lanes.peer.0.post(PeerIn::Members { others, own, roll, keys });
        let is_member = self.replica.config().names(self.replica.member_id());
        if self.announced.update_membership(is_member) {
            self.resubmit(); // The leader has ignored its commands so far. (Worlds with native clients, seed 42.)
        }
    }

    /// Digests of several replicas for one index must be equal. A replica that differs from two others, which agree, stops.
    pub(super) fn compare(&mut self, from: NodeId, index: Index, digest: u128) {
        match self.digests.compare(self.replica.me(), from, index, digest) {
            Verdict::Fine => {}
            Verdict::Differ => tracing::error!(%index, "replicas disagree about the state"),
            Verdict::Alone(others) => self.halt(format!(
                "after batch {index} this replica's state differs from that of {others} others; it is quarantined. Keep \
                 its data directory for analysis, wipe it and let the node rejoin"
            )),
        }
    }

    pub(super) fn halt(&mut self, why: String) {
        tracing::error!(node = %self.replica.me(), "{why}");
        if self.halted.is_none() {
            self.halted = Some(why);
            self.lanes.peer.0.post(PeerIn::Leave);
            self.notify_edges(|| EdgeOut::Serving(false));
        }
    }
}

impl From<Result<(), quorate_replica::Refusal>> for Answer {
    fn from(result: Result<(), quorate_replica::Refusal>) -> Answer {
        match result {
            Ok(()) => Answer::Done,
            Err(refusal) => Answer::Refused(refusal.to_string()),
        }
    }
}
