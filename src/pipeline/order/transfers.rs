//! Routes messages about checkpoint deltas and damaged leaves between the peers, the apply stage and the store stage.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::Root;
use quorate_replica::{Msg, PART_BYTES};

use super::Order;
use crate::message::{ApplyIn, ReceiveEvent};

#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// The id of the current attempt to receive a delta. The apply stage's messages about earlier attempts are dropped.
    attempt_id: u32,
    /// The index of the checkpoint being received.
    receiving: Option<Index>,
    /// The root of the checkpoint that the store stage has just written. `StoreOut::SnapshotSealed` follows.
    pub sealed_root: Option<Arc<Root>>,
}

impl Order {
    /// Handles a peer's request for part of a checkpoint delta. Transfers survive leader changes.
    pub(super) fn on_delta_request(&mut self, now: Nanos, from: NodeId, index: Index, since: Index, offset: u64) {
        self.replica.on_fetch_progress(now, from, index);
        if let Some(root) = self.snapshots.root(index) {
            self.send_to_apply(ApplyIn::SendDeltaPart { to: from, root, since, part: offset / PART_BYTES as u64 });
        }
    }

    pub(super) fn begin_receiving(&mut self, base: Base) {
        self.transfers.attempt_id += 1;
        self.transfers.receiving = Some(base.index);
        self.send_to_apply(ApplyIn::ReceiveDelta(Some((self.transfers.attempt_id, base))));
    }

    pub(super) fn end_receiving(&mut self, index: Index) {
        if self.transfers.receiving.take_if(|receiving| *receiving == index).is_some() {
            self.send_to_apply(ApplyIn::ReceiveDelta(None));
        }
    }

    pub(super) fn on_receive_event(&mut self, now: Nanos, attempt_id: u32, event: ReceiveEvent) {
        let Some(index) = self.transfers.receiving.filter(|_| attempt_id == self.transfers.attempt_id) else {
            return;
        };
        match event {
            ReceiveEvent::NeedsChangesSince(since) => self.replica.on_ready_for_delta(now, since),
            ReceiveEvent::PartConsumed => self.replica.on_part_written(index),
            ReceiveEvent::Failed => _ = self.replica.on_fetched_snapshot(now, index, false),
            ReceiveEvent::Store(request) => {
                if let StoreIn::CheckpointRoot { .. } = request {
                    self.replica.on_delta_received();
                }
                self.send_to_store(request);
            }
        }
        self.execute_effects(now);
    }

    /// Called when the store stage has sealed a checkpoint root, or has failed to.
    pub(super) fn on_sealed(&mut self, now: Nanos, index: Index, verified: bool) {
        let is_fetched = self.replica.on_fetched_snapshot(now, index, verified);
        self.execute_effects(now);
        let root = self.transfers.sealed_root.take();
        if !is_fetched || !verified {
            self.send_to_apply(ApplyIn::SnapshotSealed { index, root });
        }
    }

    pub(super) fn on_root_written(&mut self, root: Arc<Root>) {
        self.transfers.sealed_root = Some(root);
    }

    /// Tells the apply stage about leaves that other threads have found damaged during blocking reads. Those threads cannot wake
    /// that stage, so the order stage, which runs at least once per heartbeat, polls for their reports.
    pub(super) fn forward_damage_reports(&mut self) {
        let volume = &self.disk_space.volume;
        if volume.has_damage_reports.load(Ordering::Relaxed) && volume.has_damage_reports.swap(false, Ordering::Acquire)
        {
            let leaves = std::mem::take(&mut volume.damage().reported);
            self.send_to_apply(ApplyIn::LeavesDamaged(leaves));
        }
    }

    pub(super) fn broadcast(&mut self, msg: &Msg) {
        let node_id = self.replica.node_id();
        let peers = self.replica.config().members().iter().map(|member| member.id).filter(|&id| id != node_id);
        self.outbox.extend(peers.map(|id| (id, msg.clone())));
    }
}
