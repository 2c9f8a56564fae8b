//! Tracks the damaged slots of the log, and rewrites them in place with copies from peers.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::Index;
use quorate_base::ports::Disk;
use quorate_wal::message::WalOut;
use quorate_wal::{Batch, Log, PlacementError};

use super::WalWriter;
use super::ops::Op;

/// The maximum number of repairs at a time.
const REPAIRS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Damage {
    /// The slots above the log's base whose batches this disk has lost.
    pub unknown_slots: BTreeSet<Index>,
    /// Intact copies of lost batches. Each copy is kept until its rewrite is durable.
    pub repairs: BTreeMap<Index, Batch>,
}

impl Damage {
    /// Collects the damaged slots that recovery has found.
    pub fn new(log: &Log) -> Damage {
        let base = log.superblock().hard_state.base.index;
        let lost_slots = log.slots().filter(|slot| !slot.is_present() && slot.index > base);
        Damage {
            unknown_slots: lost_slots.map(|slot| slot.index).collect(),
            repairs: BTreeMap::new(),
        }
    }

    /// Forgets the slots that a checkpoint at `base` covers, because they need no repair.
    pub fn forget_up_to(&mut self, base: Index) {
        self.unknown_slots = self.unknown_slots.split_off(&base.next());
        self.repairs = self.repairs.split_off(&base.next());
    }

    /// Forgets the slots that have left the log.
    pub fn on_truncated(&mut self, log: &Log) {
        self.unknown_slots.retain(|&index| log.slot(index).is_some());
        self.repairs.retain(|index, _| self.unknown_slots.contains(index));
    }
}

impl WalWriter {
    pub(super) fn can_accept_repair(&self) -> bool {
        let is_at_limit = self.damage.repairs.len() >= REPAIRS_MAX && self.ops.has_repairs();
        !is_at_limit && !self.superblock.is_truncating()
    }

    /// Starts to rewrite a damaged slot with `batch`, which is a peer's copy.
    pub(super) fn repair(&mut self, batch: Batch, disk: &mut impl Disk) {
        let index = batch.index();
        if !self.damage.unknown_slots.contains(&index) {
            // The slot is already intact or has left the log. Report it as repaired only if the log
            // holds this very batch.
            if self.log.slot(index).is_some_and(|slot| slot.header.as_ref() == Some(batch.header()))
            {
                self.outbox.push_back(WalOut::Repaired { index });
            }
            return;
        }
        if self.log.matches_slot(&batch) {
            self.damage.repairs.insert(index, batch);
            self.start_repairs(disk);
        }
    }

    /// Starts the repairs whose disk location is known. If a batch's location depends on a
    /// neighbouring slot that is also lost, its repair is retried later.
    pub(super) fn start_repairs(&mut self, disk: &mut impl Disk) {
        for index in self.damage.repairs.keys().copied().collect::<Vec<_>>() {
            if self.ops.is_repairing(index) {
                continue;
            }
            match self.log.repair(&self.damage.repairs[&index]) {
                Ok(writes) => writes
                    .into_iter()
                    .for_each(|write| self.ops.write(Op::Repair(index), write, disk)),
                Err(PlacementError::Full | PlacementError::NeighbourUnknown) => {}
            }
        }
    }

    pub(super) fn on_repaired(&mut self, index: Index) {
        if self.ops.is_repairing(index) {
            return; // The batch's body or frame is still in flight.
        }
        if self.damage.repairs.remove(&index).is_some() && self.damage.unknown_slots.remove(&index)
        {
            self.log.set_present(index);
            self.advance_durable();
            self.outbox.push_back(WalOut::Repaired { index });
            // Report the durable index again, because the order stage lowered its own copy when it
            // learned of the damage.
            let epoch = self.writer_epoch;
            let up_to = self.log.durable;
            let used_bytes = self.log.used_bytes();
            self.outbox.push_back(WalOut::Durable { epoch, up_to, used_bytes });
        }
    }
}
