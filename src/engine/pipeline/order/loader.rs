//! Connects the replica and the peers to the checkpoint stage.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::{Index, Nanos, NodeId};
use quorate_checkpoint::LoadError;
use quorate_checkpoint::message::{CheckpointIn, CheckpointOut, LoadKind, ReceiveEvent};
use quorate_replica::{Msg, PART_BYTES};
use quorate_wal::message::{Base, WalIn};
use quorate_wal::pages::Root;

use super::Order;

#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// The id of the current attempt to receive a delta. The checkpoint stage's messages about earlier
    /// attempts are dropped.
    attempt_id: u32,
    /// The index of the checkpoint being received.
    receiving: Option<Index>,
    /// The root of the received checkpoint, until the replica asks for its load.
    sealed_root: Option<Arc<Root>>,
}

impl Order {
    pub(super) fn send_to_checkpoint(&mut self, message: CheckpointIn) {
        self.channels.checkpoint.0.send_or_queue(message);
    }

    pub(super) fn drain_checkpoint_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.checkpoint.1.try_recv() {
            // The event may refer to a load or a batch that the apply stage has only just reported.
            self.drain_apply_events(now);
            self.on_checkpoint_event(now, event);
            self.execute_effects(now);
        }
    }

    fn on_checkpoint_event(&mut self, now: Nanos, event: CheckpointOut) {
        match event {
            CheckpointOut::CheckpointStarted { index } => {
                self.snapshots.on_started(index, self.replica.log().bytes_above(index));
                self.replica.on_snapshot_started(index);
                self.execute_effects(now);
                let is_sole_voter = self.replica.config().majority() == 1;
                self.send_to_checkpoint(CheckpointIn::CheckpointConfirmed { is_sole_voter });
            }
            CheckpointOut::CheckpointSaved { base, root } => {
                self.snapshots.add(root);
                self.snapshots.is_requested = false;
                self.snapshots.has_failed = false;
                self.disk_space.postpone_transfer(now);
                self.replica.on_snapshot_saved(now, base);
            }
            CheckpointOut::CheckpointFailed => {
                self.snapshots.is_requested = false;
                self.snapshots.has_failed = true;
                self.snapshots.not_before = now.plus(self.disk_space.snapshot_backoff());
                self.replica.on_snapshot_failed();
                self.transfer_if_full(now);
            }
            CheckpointOut::Pacing(pacing) => self.send_to_wal(WalIn::Pacing(pacing)),
            CheckpointOut::DiskFull(is_full) => self.disk_space.lacks_checkpoint_space = is_full,
            CheckpointOut::LoadFailed { base, error, has_dropped_state } => {
                if has_dropped_state {
                    self.replica.on_state_dropped(now);
                }
                self.on_load_failed(now, base, &error);
            }
            CheckpointOut::ReceiveProgress(attempt_id, event) => {
                self.on_receive_event(now, attempt_id, event)
            }
            CheckpointOut::DeltaPart { to, index, part, bytes } => {
                let epoch = self.replica.promised();
                let offset = part * PART_BYTES as u64;
                self.outbox.push((to, Msg::SnapshotPart { epoch, index, offset, bytes }));
            }
            CheckpointOut::CheckpointUnreadable { index } => {
                self.replica.on_unreadable_snapshot(now, index)
            }
            CheckpointOut::LeafRequest { id, request } => {
                self.broadcast(&Msg::LeafRequest { id, request })
            }
            CheckpointOut::LeafResponse { to, id, bytes } => {
                self.outbox.push((to, Msg::LeafResponse { id, bytes }))
            }
        }
    }

    /// Loads the newest snapshot that has not been tried yet. The committed batches after it are
    /// then replayed. Returns false if no snapshot is left.
    pub(super) fn load_next_snapshot(&mut self) -> bool {
        let Some((base, root, kind)) = self.snapshots.load_candidates.pop() else { return false };
        if kind == LoadKind::LastResort && self.replica.log().base().index.0 == 0 {
            self.snapshots.load_candidates.clear(); // A replay of the whole log loses nothing.
            return false;
        }
        self.snapshots.add(root.clone());
        self.apply_feed.is_loading = true;
        self.send_to_checkpoint(CheckpointIn::Load { base, root, kind });
        true
    }

    /// Falls back to an older local snapshot, to a replay of the whole log, or to a peer's
    /// snapshot.
    fn on_load_failed(&mut self, now: Nanos, base: Base, error: &LoadError) {
        let error = format!("the checkpoint at {} cannot be loaded: {error}", base.index);
        self.snapshots.remove(base.index);
        if self.replica.is_loading_state() && self.load_next_snapshot() {
            return tracing::error!("{error}; loading an older checkpoint, or what is readable");
        }
        tracing::error!("{error}; the state will be rebuilt from the log or fetched from a peer");
        if self.replica.is_loading_state() && self.replica.log().base().index.0 == 0 {
            self.replica.on_snapshot_loaded(now, Base::default());
        } else {
            self.replica.on_load_failed(now, base.index, &error);
        }
        self.apply_feed.is_loading = self.replica.is_stateless();
    }

    /// Handles a peer's request for part of a checkpoint delta. Transfers survive leader changes.
    pub(super) fn on_delta_request(
        &mut self,
        now: Nanos,
        from: NodeId,
        index: Index,
        since: Index,
        offset: u64,
    ) {
        self.replica.on_fetch_progress(now, from, index);
        if let Some(root) = self.snapshots.root(index) {
            self.send_to_checkpoint(CheckpointIn::SendDeltaPart {
                to: from,
                root,
                since,
                part: offset / PART_BYTES as u64,
            });
        }
    }

    pub(super) fn begin_receiving(&mut self, base: Base) {
        self.transfers.attempt_id += 1;
        self.transfers.receiving = Some(base.index);
        self.send_to_checkpoint(CheckpointIn::ReceiveDelta {
            attempt_id: self.transfers.attempt_id,
            base,
        });
    }

    pub(super) fn load_received(&mut self, base: Base) {
        let root = self
            .transfers
            .sealed_root
            .take()
            .expect("the replica loads a checkpoint when its root is sealed");
        self.transfers.receiving = None;
        self.snapshots.add(root.clone());
        self.apply_feed.is_loading = true;
        self.send_to_checkpoint(CheckpointIn::Load { base, root, kind: LoadKind::Received });
    }

    pub(super) fn discard_received(&mut self, index: Index) {
        self.transfers.receiving = None;
        self.snapshots.remove(index);
        self.send_to_checkpoint(CheckpointIn::DiscardReceived(index));
    }

    fn on_receive_event(&mut self, now: Nanos, attempt_id: u32, event: ReceiveEvent) {
        let Some(index) =
            self.transfers.receiving.filter(|_| attempt_id == self.transfers.attempt_id)
        else {
            return;
        };
        match event {
            ReceiveEvent::NeedsChangesSince(since) => self.replica.on_ready_for_delta(now, since),
            ReceiveEvent::PartConsumed => self.replica.on_part_written(index),
            ReceiveEvent::Received => self.replica.on_delta_received(),
            ReceiveEvent::Sealed(root) => {
                self.transfers.sealed_root = Some(root);
                self.replica.on_fetched_snapshot(now, index, true);
            }
            ReceiveEvent::Failed => _ = self.replica.on_fetched_snapshot(now, index, false),
        }
    }

    /// Tells the checkpoint stage about leaves that other threads have found damaged during blocking
    /// reads. Those threads cannot wake that stage, so the order stage, which runs at least once
    /// per heartbeat, polls for their reports.
    pub(super) fn forward_damage_reports(&mut self) {
        let volume = &self.disk_space.volume;
        if volume.has_damage_reports.load(Ordering::Relaxed)
            && volume.has_damage_reports.swap(false, Ordering::Acquire)
        {
            let leaves = std::mem::take(&mut volume.damage().reported);
            self.send_to_checkpoint(CheckpointIn::LeavesDamaged(leaves));
        }
    }

    /// Tells the checkpoint stage what can help with a repair.
    pub(super) fn publish_peer_counts(&self) {
        let peers = self
            .replica
            .config()
            .members()
            .iter()
            .filter(|member| member.id != self.replica.node_id());
        self.disk_space.volume.log_base.set(self.replica.log().base().index.0);
        self.disk_space.volume.reachable_index.set(
            if self.replica.is_stateless() && !self.replica.is_loading_state() {
                0
            } else {
                self.replica.last_index().0
            },
        );
        self.disk_space.volume.peer_count.set(peers.count() as u64);
        self.disk_space.volume.connected_peer_count.set(self.replica.peers_up() as u64);
    }

    pub(super) fn broadcast(&mut self, msg: &Msg) {
        let node_id = self.replica.node_id();
        let peers = self
            .replica
            .config()
            .members()
            .iter()
            .map(|member| member.id)
            .filter(|&id| id != node_id);
        self.outbox.extend(peers.map(|id| (id, msg.clone())));
    }
}
