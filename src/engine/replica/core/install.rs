//! Installs a peer's snapshot: fetches the snapshot in parts, waits until it is verified and
//! loaded, and continues the log after it.
//!
//! Only the *delta* is fetched: the key ranges that differ from the local checkpoint. The storage
//! stage builds a new checkpoint from the delta.

use std::collections::BTreeMap;

use quorate_base::{Epoch, Index, Membership, Nanos, NodeId};
use quorate_wal::message::{Base, WalIn};

use crate::Msg;
use crate::core::{Effect, Replica};
use crate::trace::TraceEvent;

/// The nominal size of a part of a delta. Offsets in messages advance by this amount for each part.
pub const PART_BYTES: usize = 256 << 10;
/// The `length` that a snapshot offer states for a checkpoint. It is a placeholder, because the
/// size of the delta is not known in advance.
pub const DELTA_LENGTH: u64 = u64::MAX;
/// The maximum number of parts that are requested but not yet written to disk. Pipelining avoids
/// one round trip per part.
const PARTS_IN_FLIGHT_MAX: u64 = 16;

/// A snapshot that is being fetched to this disk.
#[derive(Clone, Debug, Default)]
pub struct SnapshotInstall {
    pub from: NodeId,
    pub base: Base,
    pub config: Membership,
    pub config_index: Index,
    /// The parts before this offset have arrived and were passed to the storage stage.
    offset: u64,
    /// The parts before this offset have been requested.
    requested_offset: u64,
    /// The parts that arrived out of order, by offset.
    out_of_order_parts: BTreeMap<u64, Vec<u8>>,
    /// The number of parts that the storage stage has not consumed yet.
    unwritten_part_count: u64,
    phase: Phase,
    progress_at: Nanos,
    /// The index of the local checkpoint that the delta builds on. `None` until the storage stage
    /// has reported it.
    local_index: Option<Index>,
    /// Whether the sending node has stopped responding. A new offer of the same snapshot resumes
    /// the fetch.
    is_stalled: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Fetching,
    /// All parts have arrived, and the storage stage is writing and verifying the checkpoint's root
    /// file.
    Verifying,
    /// The storage stage is loading the snapshot.
    Loading,
    /// The store is starting an empty log after the snapshot.
    ResettingLog,
}

impl SnapshotInstall {
    pub(super) fn new(
        from: NodeId,
        base: Base,
        config: Membership,
        config_index: Index,
    ) -> SnapshotInstall {
        SnapshotInstall { from, base, config, config_index, ..SnapshotInstall::default() }
    }

    /// Whether `offer` is for the delta that is being fetched. The senders must match too, because
    /// each node produces a different delta.
    fn matches_offer(&self, offer: &SnapshotInstall) -> bool {
        (self.base, self.from) == (offer.base, offer.from)
    }
}

impl Replica {
    /// Abandons a fetch once the commit index has reached the index of its snapshot, unless the
    /// snapshot would replace lost data. The partial file would collide with the local snapshot at
    /// that index, and the wrong file could later be removed.
    pub(super) fn abandon_obsolete_install(&mut self) {
        let lost_index = self.log.first_unknown();
        let is_obsolete = |install: &&SnapshotInstall| {
            let base = install.base.index;
            install.phase == Phase::Fetching
                && base <= self.commit
                && lost_index.is_none_or(|lost_index| lost_index > base)
        };
        if !self.is_stateless() && self.install.as_ref().filter(is_obsolete).is_some() {
            self.abandon_install();
        }
    }

    /// Abandons the current installation and discards the fetched parts.
    pub(super) fn abandon_install(&mut self) {
        if let Some(install) = self.install.take() {
            self.effects.push(Effect::DiscardSnapshot(install.base.index));
        }
    }

    pub(super) fn on_snapshot_offer(
        &mut self,
        now: Nanos,
        epoch: Epoch,
        is_leader: bool,
        length: u64,
        offer: SnapshotInstall,
    ) {
        let from = offer.from;
        if is_leader && !self.accept_leader(now, from, epoch)
            || self.disk.is_truncating()
            || self.is_finishing_install()
        {
            return;
        }
        let base = offer.base.index;
        // Accept a non-leader's offer only while there is no leader, and only if the log continues
        // the snapshot, so that no batch is lost.
        if !is_leader
            && (self.leader().is_some()
                || base > self.log.last_index()
                || !self.log.continues_from(&offer.base))
        {
            return;
        }
        // A snapshot that covers a damaged slot is useful even if this node has already applied its
        // index. No log may hold the lost batch any more, and committing the next snapshot may need
        // this node's acknowledgement.
        let covers_lost_slot =
            self.log.first_unknown().is_some_and(|lost_index| lost_index <= base);
        let is_useful = base > self.commit || self.is_stateless() || covers_lost_slot;
        if !is_useful || offer.base.index < self.log.base().index {
            return self.report_log_end(); // The offered snapshot is not needed.
        }
        if length != DELTA_LENGTH {
            // The sender has only a snapshot file at this index. The request makes the sender write
            // and offer a checkpoint.
            return self
                .send(from, Msg::SnapshotRequest { epoch: self.promised(), newer_than: base });
        }
        if !self.snapshots.can_fetch(now, base) {
            return; // Ignoring the offer is safe, because the sender repeats it.
        }
        match &mut self.install {
            Some(current) if current.matches_offer(&offer) => {
                current.is_stalled = false;
                // Request the in-flight parts again, since they may be lost.
                current.requested_offset = current.offset;
            }
            _ => {
                self.abandon_install();
                // The disk has space for only two copies of the state. The local log will be
                // replaced anyway, so move its base forward now, which releases the older
                // snapshots.
                if let Some(local_base) =
                    self.next_base(0, false).filter(|_| base > self.log.last_index())
                {
                    self.rebase(now, local_base);
                }
                self.effects.push(Effect::ReceiveDelta(offer.base));
                self.install = Some(offer);
            }
        }
        self.install.iter_mut().for_each(|install| install.progress_at = now);
        self.request_parts();
    }

    /// Requests as many parts as may be in flight.
    fn request_parts(&mut self) {
        let epoch = self.promised();
        let Some(install) =
            self.install.as_mut().filter(|install| install.phase == Phase::Fetching)
        else {
            return;
        };
        let Some(since) = install.local_index else { return };
        let to = install.from;
        let index = install.base.index;
        let mut offsets = Vec::new();
        while (install.requested_offset - install.offset) / PART_BYTES as u64
            + install.unwritten_part_count
            < PARTS_IN_FLIGHT_MAX
        {
            if !install.out_of_order_parts.contains_key(&install.requested_offset) {
                offsets.push(install.requested_offset);
            }
            install.requested_offset += PART_BYTES as u64;
        }
        for offset in offsets {
            self.send(to, Msg::FetchDelta { epoch, index, since, offset });
        }
    }

    /// Called when the storage stage is ready to receive a delta on top of its checkpoint at
    /// `since`.
    pub fn on_ready_for_delta(&mut self, now: Nanos, since: Index) {
        if let Some(install) = &mut self.install {
            install.local_index = Some(since);
            install.progress_at = now;
        }
        self.request_parts();
    }

    /// Called when the storage stage has received the whole delta, and is writing the checkpoint's
    /// root file.
    pub fn on_delta_received(&mut self) {
        self.install.iter_mut().for_each(|install| install.phase = Phase::Verifying);
    }

    /// Reports progress while the snapshot is being verified and loaded, so that the leader keeps
    /// retaining its log for this node.
    pub(super) fn keep_fetch_alive(&mut self) {
        let epoch = self.promised();
        if let Some(install) =
            self.install.as_ref().filter(|install| install.phase != Phase::Fetching)
        {
            self.send(
                install.from,
                Msg::FetchSnapshot { epoch, index: install.base.index, offset: DELTA_LENGTH },
            );
        }
    }

    /// Called when the storage stage has consumed a part of the delta for `index`, so that another
    /// part may be requested.
    pub fn on_part_written(&mut self, index: Index) {
        if let Some(install) = self.install.as_mut().filter(|install| install.base.index == index) {
            install.unwritten_part_count = install.unwritten_part_count.saturating_sub(1);
            self.request_parts();
        }
    }

    pub(super) fn on_snapshot_part(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        index: Index,
        offset: u64,
        bytes: Vec<u8>,
    ) {
        if epoch == self.promised()
            && self.leader() == Some(from)
            && self.follower.dead_leader() != Some(from)
        {
            self.on_leader_contact(now);
        }
        let Some(install) = &mut self.install else { return };
        let is_current =
            install.from == from && install.base.index == index && install.phase == Phase::Fetching;
        let is_expected = offset >= install.offset
            && offset < install.requested_offset
            && offset.is_multiple_of(PART_BYTES as u64);
        if !is_current || !is_expected {
            return;
        }
        install.progress_at = now;
        install.out_of_order_parts.insert(offset, bytes);
        while let Some(bytes) = install.out_of_order_parts.remove(&install.offset) {
            install.unwritten_part_count += 1;
            install.offset += PART_BYTES as u64;
            self.effects.push(Effect::DeltaPart(bytes));
        }
        self.request_parts();
    }

    /// Called when the storage stage has read back a fetched snapshot. Returns whether the snapshot
    /// belongs to the current installation.
    pub fn on_fetched_snapshot(&mut self, now: Nanos, index: Index, is_verified: bool) -> bool {
        let is_current = |install: &&mut SnapshotInstall| {
            install.base.index == index && (install.phase == Phase::Verifying || !is_verified)
        };
        let Some(install) = self.install.as_mut().filter(is_current) else { return false };
        if is_verified {
            install.phase = Phase::Loading;
            self.effects.push(Effect::LoadSnapshot(install.base));
        } else {
            // The snapshot was damaged in transit or on disk, so fetch it again.
            self.abandon_install();
            self.snapshots.pause_fetching(now.plus(self.options.timing.election_timeout));
            self.report_log_end();
        }
        self.finish_step(now);
        true
    }

    /// Called when the apply stage has loaded and verified a snapshot. Resets the log, unless the
    /// log continues the snapshot.
    pub fn on_snapshot_loaded(&mut self, now: Nanos, base: Base) {
        let is_loading = |install: &&mut SnapshotInstall| {
            install.phase == Phase::Loading && install.base == base
        };
        let Some(install) = self.install.as_mut().filter(is_loading) else {
            return self.on_local_snapshot_loaded(now, base);
        };
        self.snapshots.end_loading();
        install.phase = Phase::ResettingLog;
        if self.log.continues_from(&base) {
            // Keep the batches above the snapshot, because they may have been acknowledged.
            if self.log.may_hide_config(base.index) {
                self.log.adopt_config(install.config_index, install.config.clone());
            }
            self.install = None;
            self.stats.installs += 1;
            self.stats.refetches += u64::from(self.snapshots.on_state_installed());
            self.snapshots.insert(base);
            self.trace.record(|| TraceEvent::Rebased { base, keeps_suffix: true });
            self.advance_commit(base.index);
            self.drop_leftovers(base.index);
            self.rebase(now, base);
            self.report_log_end();
        } else {
            let config = install.config.clone();
            let config_index = install.config_index;
            let epoch = self.promised();
            self.effects.push(Effect::Store(WalIn::ResetLog { epoch, base, config, config_index }));
        }
        self.finish_step(now);
    }

    /// Called when the snapshot at `base` fails to load. The node fetches it again, or halts if no
    /// other node can have a copy. No local snapshot is deleted until another one has loaded,
    /// because the file may be intact, and this build or this machine may be at fault.
    pub fn on_load_failed(&mut self, now: Nanos, base: Index, reason: &str) {
        let has_other_voters =
            self.config().voters().any(|member| member.id != self.options.node_id);
        // Do not halt a new member whose configuration is still empty. Other voters exist, and
        // their leader will contact it.
        if !has_other_voters && !self.config().members().is_empty() && self.install.is_none() {
            self.effects.push(Effect::Halt(format!(
                "{reason}; there is no other voter to take a copy from. Nothing was removed: \
                 restore the file from a copy, restore a backup, or save what is readable with \
                 `quorate salvage`"
            )));
            return;
        }
        let is_loading = |install: &mut SnapshotInstall| {
            install.base.index == base && install.phase == Phase::Loading
        };
        if let Some(install) = self.install.take_if(is_loading) {
            self.effects.push(Effect::DiscardSnapshot(base));
            self.snapshots.pause_fetching(now.plus(self.options.timing.election_timeout));
            // The sender may not know that its file is damaged, so request a newer snapshot.
            self.send(
                install.from,
                Msg::SnapshotRequest { epoch: self.promised(), newer_than: base },
            );
        } else {
            self.snapshots.remove(base);
            self.snapshots.on_state_lost();
            self.step_down(now);
        }
        self.report_log_end();
        self.finish_step(now);
    }

    /// Called when the apply stage has dropped its own state to load a peer's state, and that load
    /// has failed.
    pub fn on_state_dropped(&mut self, now: Nanos) {
        self.snapshots.on_state_lost();
        self.step_down(now);
    }

    /// Called when the store has started an empty log after the installed snapshot.
    pub fn on_log_reset(&mut self, now: Nanos) {
        let Some(install) = self.install.take() else { return };
        let base = install.base;
        assert!(
            install.phase == Phase::ResettingLog,
            "the store reset the log before the snapshot was loaded"
        );
        assert!(
            base.index >= self.commit,
            "a log reset at {} drops batches that are committed",
            base.index
        );
        self.stats.installs += 1;
        self.stats.refetches += u64::from(self.snapshots.on_state_installed());
        let obsolete_indexes = self.older_snapshots(base.index);
        self.effects.extend(obsolete_indexes.into_iter().map(Effect::RemoveSnapshot));
        self.drop_leftovers(base.index);
        self.log = super::log::Log::new(base, install.config_index, install.config);
        self.trace.record(|| TraceEvent::Rebased { base, keeps_suffix: false });
        self.disk.on_log_reset(base.index);
        self.trace.record(|| TraceEvent::Durable(base.index));
        self.follower.on_log_replaced();
        self.snapshots.replace_all(base);
        self.commit = self.commit.max(base.index);
        self.superblock.set_dirty();
        self.effects.push(Effect::Committed(self.commit));
        self.report_log_end();
        self.finish_step(now);
    }

    /// Whether a snapshot installation is in progress, so that appends must wait. A stalled fetch
    /// does not count.
    pub(super) fn is_installing(&mut self, now: Nanos) -> bool {
        let election_timeout = self.options.timing.election_timeout;
        let Some(install) = &mut self.install else { return false };
        if install.phase != Phase::Fetching {
            return true; // Ignore `is_stalled`, because the last part may have arrived late.
        }
        install.is_stalled |= now.since(install.progress_at) > election_timeout;
        !install.is_stalled
    }

    /// Whether the store is resetting the log, in which case the in-memory base is stale.
    pub fn is_resetting_log(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.phase == Phase::ResettingLog)
    }

    /// Whether a snapshot installation has finished fetching, and can no longer be abandoned.
    pub(super) fn is_finishing_install(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.phase != Phase::Fetching)
    }
}
