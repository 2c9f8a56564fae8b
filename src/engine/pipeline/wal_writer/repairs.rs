//! Tracks the damaged slots of the log, and rewrites them in place with copies from peers.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::Index;
use quorate_base::ports::Disk;
use quorate_wal::message::WalOut;
use quorate_wal::{Batch, Log, PlacementError};

use super::channels::Channels;
use super::ops::{DiskOps, Op};

/// The maximum number of repairs at a time.
const REPAIRS_MAX: usize = 64;

/// The damaged slots. Each repair belongs to one of them, and the log marks them as unknown too.
#[derive(Debug)]
pub struct Damage {
    /// The slots above the log's base whose batches this disk has lost.
    unknown_slots: BTreeSet<Index>,
    /// Intact copies of lost batches. Each copy is kept until its rewrite is durable.
    repairs: BTreeMap<Index, Batch>,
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

    pub fn contains(&self, index: Index) -> bool {
        self.unknown_slots.contains(&index)
    }

    /// The first damaged slot after `index`.
    pub fn first_after(&self, index: Index) -> Option<Index> {
        self.unknown_slots.range(index.next()..).next().copied()
    }

    pub fn mark_unknown(&mut self, index: Index, log: &mut Log) {
        self.unknown_slots.insert(index);
        log.set_unknown(index);
    }

    /// Records that a read has returned the intact batch. Returns true if this clears the slot's
    /// damage. A slot with a repair stays damaged until the repair is complete.
    pub fn mark_readable(&mut self, index: Index, log: &mut Log) -> bool {
        !self.has_repair(index) && self.mark_present(index, log)
    }

    fn mark_present(&mut self, index: Index, log: &mut Log) -> bool {
        let was_unknown = self.unknown_slots.remove(&index);
        if was_unknown {
            log.set_present(index);
        }
        was_unknown
    }

    pub fn has_repairs(&self) -> bool {
        !self.repairs.is_empty()
    }

    pub fn has_repair(&self, index: Index) -> bool {
        self.repairs.contains_key(&index)
    }

    /// Whether another repair must wait for those in flight.
    pub fn is_at_repair_limit(&self, ops: &DiskOps) -> bool {
        self.repairs.len() >= REPAIRS_MAX && ops.has_repairs()
    }

    /// Starts to rewrite a damaged slot with `batch`, which is a peer's copy.
    pub fn repair(
        &mut self,
        batch: Batch,
        log: &mut Log,
        ops: &mut DiskOps,
        channels: &mut Channels,
        disk: &mut impl Disk,
    ) {
        let index = batch.index();
        if !self.contains(index) {
            // The slot is already intact or has left the log. Report it as repaired only if the log
            // holds this very batch.
            if log.slot(index).is_some_and(|slot| slot.header.as_ref() == Some(batch.header())) {
                channels.respond(WalOut::Repaired { index });
            }
            return;
        }

        if log.matches_slot(&batch) {
            self.repairs.insert(index, batch);
            self.start_repairs(log, ops, disk);
        }
    }

    /// Starts the repairs whose disk location is known. If a batch's location depends on a
    /// neighbouring slot that is also lost, its repair is retried later.
    pub fn start_repairs(&self, log: &mut Log, ops: &mut DiskOps, disk: &mut impl Disk) {
        for (&index, batch) in &self.repairs {
            if ops.is_repairing(index) {
                continue;
            }

            let writes = match log.repair(batch) {
                Ok(writes) => writes,
                Err(PlacementError::Full | PlacementError::NeighbourUnknown) => continue,
            };
            for write in writes {
                ops.write(Op::Repair(index), write, disk);
            }
        }
    }

    /// Records that all writes of a repair are durable. Returns false if the slot no longer needed
    /// the repair.
    pub fn complete_repair(&mut self, index: Index, log: &mut Log) -> bool {
        self.repairs.remove(&index).is_some() && self.mark_present(index, log)
    }
}
