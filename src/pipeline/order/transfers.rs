//! Passes on what peers, the apply stage and the store say about differences and damaged leaves.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::planted::{self, Bug};
use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::pages::Root;
use quorate_journal::parcel::{Base, StoreIn};
use quorate_replica::{Msg, PART};

use super::Order;
use crate::parcel::{ApplyIn, Received};

#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// Counts the attempts to receive a difference. Apply's messages about an earlier one are dropped.
    life: u32,
    /// The index of the checkpoint that the current attempt makes.
    receiving: Option<Index>,
    /// The root that the store has just sealed.
    pub sealed: Option<Arc<Root>>,
}

impl Order {
    /// A peer asks for bytes of a snapshot file, or says that it is still loading. It may continue whichever node leads by now.
    pub(super) fn on_want(&mut self, now: Nanos, from: NodeId, index: Index, offset: u64) {
        self.replica.on_want(now, from, index);
        if let Some((length, None)) = self.snapshots.file(index).filter(|(length, _)| offset < *length) {
            let (ticket, len) = (u64::from(from.0), PART.min((length - offset) as usize));
            self.lanes.store.0.post(StoreIn::SnapshotRead { ticket, index, offset, len });
        }
    }

    /// The same for a part of a difference.
    pub(super) fn on_pull(&mut self, now: Nanos, from: NodeId, (index, since): (Index, Index), offset: u64) {
        self.replica.on_want(now, from, index);
        if let Some((_, Some(root))) = self.snapshots.file(index) {
            self.lanes.apply.0.post(ApplyIn::Give { to: from, root, since, part: offset / PART as u64 });
        }
    }

    pub(super) fn begin_receiving(&mut self, base: Base) {
        (self.transfers.life, self.transfers.receiving) = (self.transfers.life + 1, Some(base.index));
        self.lanes.apply.0.post(ApplyIn::Receive(Some((self.transfers.life, base))));
    }

    pub(super) fn end_receiving(&mut self, index: Index) {
        if self.transfers.receiving.take_if(|receiving| *receiving == index).is_some() {
            self.lanes.apply.0.post(ApplyIn::Receive(None));
        }
    }

    pub(super) fn on_receiving(&mut self, now: Nanos, life: u32, news: Received) {
        let Some(index) = self.transfers.receiving.filter(|_| life == self.transfers.life) else { return };
        match news {
            Received::Since(since) => self.replica.on_receiving(now, since),
            Received::Taken => self.replica.on_part_written(index),
            Received::Failed => _ = self.replica.on_fetched_snapshot(now, index, false),
            Received::Store(work) => {
                if let StoreIn::CheckpointRoot { .. } = work {
                    self.replica.on_received();
                }
                self.lanes.store.0.post(work);
            }
        }
        self.carry_out(now);
    }

    /// The store has sealed a snapshot file or a root, or has given up.
    pub(super) fn on_sealed(&mut self, now: Nanos, index: Index, verified: bool) {
        let is_fetched = self.replica.on_fetched_snapshot(now, index, verified);
        self.carry_out(now);
        // A failure may also be that of the conversion of a fetched snapshot.
        if !is_fetched || !verified {
            self.lanes.apply.0.post(ApplyIn::SnapshotSealed {
                index,
                verified,
                root: self.transfers.sealed.clone(),
            });
        }
        self.transfers.sealed = None;
    }

    pub(super) fn on_rooted(&mut self, now: Nanos, root: Arc<Root>) {
        let index = self.transfers.sealed.insert(root).index;
        if planted::is(Bug::ReceivedBeforeDurable) && self.transfers.receiving == Some(index) {
            self.on_sealed(now, index, true);
        }
    }

    /// A blocked reader cannot wake the apply stage. This stage has a turn with every heartbeat.
    pub(super) fn pass_on_damage(&mut self) {
        let volume = &self.space.volume;
        if volume.has_reports.load(Ordering::Relaxed) && volume.has_reports.swap(false, Ordering::Acquire) {
            self.lanes.apply.0.post(ApplyIn::Damaged(std::mem::take(&mut volume.damage().reported)));
        }
    }

    pub(super) fn send_to_others(&mut self, msg: &Msg) {
        let me = self.replica.me();
        let others = self.replica.config().members().iter().map(|member| member.id).filter(|&id| id != me);
        self.outbox.extend(others.map(|id| (id, msg.clone())));
    }
}
