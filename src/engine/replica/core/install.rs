//! Installs a peer's snapshot: fetches the snapshot in parts, waits until it is verified and
//! loaded, and continues the log after it.
//!
//! Only the *delta* is fetched: the key ranges that differ from the local checkpoint. The
//! checkpoint stage builds a new checkpoint from the delta.

use quorate_base::{Epoch, Index, Nanos, NodeId};
use quorate_wal::message::{Base, WalIn};

use super::Replica;
use crate::effect::Effect;
use crate::log::Log;
use crate::msg::{DELTA_LENGTH, Msg};
use crate::parts::{Phase, SnapshotInstall, SnapshotOffer};
use crate::trace::TraceEvent;

impl Replica {
    /// Asks the node `to` for a snapshot above the index `newer_than`.
    pub(super) fn request_snapshot(&mut self, to: NodeId, newer_than: Index) {
        self.send(to, Msg::SnapshotRequest { epoch: self.promised(), newer_than });
    }

    /// Abandons a fetch once the commit index has reached the index of its snapshot, unless the
    /// snapshot would replace lost data. The partial file would collide with the local snapshot at
    /// that index, and the wrong file could later be removed.
    pub(super) fn abandon_obsolete_install(&mut self) {
        let lost_index = self.log.first_unknown();
        let is_obsolete = |install: &SnapshotInstall| {
            let base = install.index();
            install.phase() == Phase::Fetching
                && base <= self.commit()
                && lost_index.is_none_or(|lost_index| lost_index > base)
        };
        if !self.is_stateless() && self.install.as_ref().is_some_and(is_obsolete) {
            self.abandon_install();
        }
    }

    /// Abandons the current installation and discards the fetched parts.
    pub(super) fn abandon_install(&mut self) {
        if let Some(install) = self.install.take() {
            self.output.push(Effect::DiscardSnapshot(install.index()));
        }
    }

    pub(super) fn on_snapshot_offer(
        &mut self,
        now: Nanos,
        epoch: Epoch,
        is_leader: bool,
        offer: SnapshotOffer,
    ) {
        if is_leader && !self.accept_leader(now, offer.from, epoch) {
            return;
        }
        if self.disk.is_truncating() || self.is_finishing_install() {
            return;
        }
        if !is_leader && !self.accepts_offer_from_non_leader(&offer.base) {
            return;
        }

        let index = offer.base.index;
        if !self.needs_snapshot(index) {
            return self.report_log_end();
        }
        if !self.snapshots.can_fetch(now, index) {
            return; // Ignoring the offer is safe, because the sender repeats it.
        }

        match &mut self.install {
            Some(install) if install.matches_offer(&offer) => install.resume(now),
            _ => self.begin_install(now, offer),
        }
        self.request_parts();
    }

    /// A non-leader's offer is accepted only while there is no leader, and only if the log
    /// continues the snapshot, so that no batch is lost.
    fn accepts_offer_from_non_leader(&self, base: &Base) -> bool {
        self.leader().is_none()
            && base.index <= self.log.last_index()
            && self.log.continues_from(base)
    }

    fn needs_snapshot(&self, index: Index) -> bool {
        // A snapshot that covers a damaged slot is useful even if this node has already applied its
        // index. No log may hold the lost batch any more, and committing the next snapshot may need
        // this node's acknowledgement.
        let covers_lost_slot =
            self.log.first_unknown().is_some_and(|lost_index| lost_index <= index);
        let is_useful = index > self.commit() || self.is_stateless() || covers_lost_slot;
        is_useful && index >= self.log.base().index
    }

    fn begin_install(&mut self, now: Nanos, offer: SnapshotOffer) {
        self.abandon_install();

        // The disk has space for only two copies of the state. The local log will be replaced
        // anyway, so move its base forward now, which releases the older snapshots.
        if offer.base.index > self.log.last_index()
            && let Some(local_base) = self.next_base(0, false)
        {
            self.rebase(now, local_base);
        }

        self.output.push(Effect::ReceiveDelta(offer.base));
        self.install = Some(SnapshotInstall::new(now, offer));
    }

    /// Requests as many parts as may be in flight.
    fn request_parts(&mut self) {
        let epoch = self.promised();
        let Some(install) = &mut self.install else { return };
        let Some(since) = install.fetch_since() else { return };

        let sender = install.sender();
        let index = install.index();
        for offset in install.next_requests() {
            self.send(sender, Msg::FetchDelta { epoch, index, since, offset });
        }
    }

    /// Called when the checkpoint stage is ready to receive a delta on top of its checkpoint at
    /// `since`.
    pub fn on_ready_for_delta(&mut self, now: Nanos, since: Index) {
        if let Some(install) = &mut self.install {
            install.on_ready(now, since);
        }
        self.request_parts();
    }

    /// Called when the checkpoint stage has received the whole delta, and is writing the
    /// checkpoint's root file.
    pub fn on_delta_received(&mut self) {
        if let Some(install) = &mut self.install {
            install.set_phase(Phase::Verifying);
        }
    }

    /// Reports progress while the snapshot is being verified and loaded, so that the leader keeps
    /// retaining its log for this node.
    pub(super) fn keep_fetch_alive(&mut self) {
        let Some(install) = &self.install else { return };
        if install.phase() != Phase::Fetching {
            let epoch = self.promised();
            let msg = Msg::FetchSnapshot { epoch, index: install.index(), offset: DELTA_LENGTH };
            self.send(install.sender(), msg);
        }
    }

    /// Called when the checkpoint stage has consumed a part of the delta for `index`, so that
    /// another part may be requested.
    pub fn on_part_written(&mut self, index: Index) {
        if let Some(install) = self.install.as_mut().filter(|install| install.index() == index) {
            install.on_part_written();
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
        if !install.expects_part(from, index, offset) {
            return;
        }

        install.insert_part(now, offset, bytes);
        while let Some(bytes) = install.next_part() {
            self.output.push(Effect::DeltaPart(bytes));
        }
        self.request_parts();
    }

    /// Called when the checkpoint stage has read back a fetched snapshot. Returns whether the
    /// snapshot belongs to the current installation.
    pub fn on_fetched_snapshot(&mut self, now: Nanos, index: Index, is_verified: bool) -> bool {
        let is_current = |install: &&mut SnapshotInstall| {
            install.index() == index && (install.phase() == Phase::Verifying || !is_verified)
        };
        let Some(install) = self.install.as_mut().filter(is_current) else { return false };

        if is_verified {
            install.set_phase(Phase::Loading);
            self.output.push(Effect::LoadSnapshot(install.base()));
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
            install.phase() == Phase::Loading && install.base() == base
        };
        let Some(install) = self.install.as_mut().filter(is_loading) else {
            return self.on_local_snapshot_loaded(now, base);
        };

        self.snapshots.end_loading();
        install.set_phase(Phase::ResettingLog);
        let SnapshotOffer { config, config_index, .. } = install.offer().clone();

        if self.log.continues_from(&base) {
            if self.log.may_hide_config(base.index) {
                self.log.adopt_config(config_index, config);
            }
            self.install_and_keep_log(now, base);
        } else {
            let epoch = self.promised();
            self.output.push(Effect::Wal(WalIn::ResetLog { epoch, base, config, config_index }));
        }

        self.finish_step(now);
    }

    /// Completes the installation of a snapshot that the log continues. The batches above the
    /// snapshot stay, because they may have been acknowledged.
    fn install_and_keep_log(&mut self, now: Nanos, base: Base) {
        self.install = None;
        self.on_state_installed();
        self.snapshots.insert(base);

        self.output.trace(|| TraceEvent::Rebased { base, keeps_suffix: true });
        self.advance_commit(base.index);
        self.drop_leftovers(base.index);
        self.rebase(now, base);
        self.report_log_end();
    }

    fn on_state_installed(&mut self) {
        let was_stateless = self.snapshots.on_state_installed();
        self.stats.installs += 1;
        self.stats.refetches += u64::from(was_stateless);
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
            self.output.push(Effect::Halt(format!(
                "{reason}; there is no other voter to take a copy from. Nothing was removed: \
                 restore the file from a copy, restore a backup, or save what is readable with \
                 `quorate salvage`"
            )));
            return;
        }

        let is_loading = |install: &mut SnapshotInstall| {
            install.index() == base && install.phase() == Phase::Loading
        };
        if let Some(install) = self.install.take_if(is_loading) {
            self.output.push(Effect::DiscardSnapshot(base));
            self.snapshots.pause_fetching(now.plus(self.options.timing.election_timeout));
            // The sender may not know that its file is damaged, so request a newer snapshot.
            self.request_snapshot(install.sender(), base);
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

    /// Called when the WAL stage has started an empty log after the installed snapshot.
    pub fn on_log_reset(&mut self, now: Nanos) {
        let Some(install) = self.install.take() else { return };
        let base = install.base();
        assert!(
            install.phase() == Phase::ResettingLog,
            "the WAL stage reset the log before the snapshot was loaded"
        );
        assert!(
            base.index >= self.commit(),
            "a log reset at {} drops batches that are committed",
            base.index
        );

        self.on_state_installed();
        let obsolete_indexes = self.older_snapshots(base.index);
        self.output.extend(obsolete_indexes.into_iter().map(Effect::RemoveSnapshot));
        self.drop_leftovers(base.index);
        self.snapshots.replace_all(base);

        let offer = install.into_offer();
        self.log = Log::new(base, offer.config_index, offer.config);
        self.output.trace(|| TraceEvent::Rebased { base, keeps_suffix: false });
        self.disk.on_log_reset(base.index);
        self.output.trace(|| TraceEvent::Durable(base.index));
        self.follower.on_log_replaced();
        self.superblock.set_dirty();

        self.output.push(Effect::Committed(base.index));
        self.report_log_end();
        self.finish_step(now);
    }

    /// Whether a snapshot installation is in progress, so that appends must wait. A stalled fetch
    /// does not count.
    pub(super) fn is_installing(&mut self, now: Nanos) -> bool {
        let timeout = self.options.timing.election_timeout;
        self.install.as_mut().is_some_and(|install| !install.detect_stall(now, timeout))
    }

    /// Whether the WAL stage is resetting the log, in which case the in-memory base is stale.
    pub fn is_resetting_log(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.phase() == Phase::ResettingLog)
    }

    /// Whether a snapshot installation has finished fetching, and can no longer be abandoned.
    pub(super) fn is_finishing_install(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.phase() != Phase::Fetching)
    }
}
