//! The apply stage's part in checkpoints: it begins them, and gives each kind of work on them a slice of its turn.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_realms::machine::CHECKPOINT_LEVEL;

use super::Apply;
use crate::checkpoints::{Checkpointer, Setup};
use crate::parcel::ApplyOut;

impl Apply {
    /// Call this before the first turn.
    pub fn set_checkpoints(&mut self, setup: Setup) {
        self.checkpointer = Checkpointer::new(&setup);
        self.setup = setup;
    }

    pub(super) fn has_checkpoints(&self) -> bool {
        self.machine.core().level() >= CHECKPOINT_LEVEL || planted::is(Bug::PagesTooEarly)
    }

    /// Whether decided batches that were in the log at the start are still to be applied.
    pub(super) fn is_replaying(&self) -> bool {
        self.applied < self.replay.upto && !self.is_open()
    }

    /// Checkpoints wait for a replay while there is memory: clients wait for a start, but not for a checkpoint.
    fn defers_checkpoints(&self) -> bool {
        self.is_replaying() && !self.checkpointer.is_pressed() && !self.needs_index()
    }

    /// When the next checkpoint may begin.
    fn checkpoint_begins_at(&self) -> Nanos {
        let at = self.checkpointer.begins_at(self.applied);
        let is_free = || self.serves() && self.saving.is_none() && !self.transfers.is_receiving();
        let may = || is_free() && self.has_checkpoints() && !self.defers_checkpoints();
        if at < Nanos::MAX && self.is_between_batches() && may() { at } else { Nanos::MAX }
    }

    pub(super) fn begin_checkpoint(&mut self) {
        if self.checkpoint_begins_at() <= self.now {
            self.checkpointer.begin(self.now, self.last, &mut self.machine);
            self.notify_order(ApplyOut::Saving { index: self.last.index });
        }
    }

    /// Whether the next batch has to wait, because changed leaves take too much memory and a checkpoint is freeing it.
    pub(super) fn is_held_back(&self) -> bool {
        self.checkpointer.holds_back() && self.is_between_batches()
    }

    /// Does a slice of each kind of work on checkpoints. Returns when there is more.
    pub(super) fn turn_checkpoints(&mut self, commands_wait: bool) -> Nanos {
        if self.halted {
            return Nanos::MAX;
        }
        self.begin_checkpoint();
        let has_work = |apply: &Apply| apply.checkpointer.has_work() && !apply.defers_checkpoints();
        for _ in 0..self.checkpointer.slices(commands_wait).max(self.needs_index().into()) {
            if has_work(self)
                && let Some(news) =
                    self.checkpointer.step(self.now, &mut self.machine, &mut self.paging.pager)
            {
                self.notify_order(news);
                break;
            }
        }
        let is_restoring = self.restore_some();
        let next = self.turn_transfers().min(self.turn_paging());
        if is_restoring || has_work(self) { self.now } else { self.checkpoint_begins_at().min(next) }
    }

    /// Takes the bytes of a read from the page files.
    pub(super) fn on_pages(&mut self, ticket: u64, bytes: &[u8]) {
        if !self.on_leaves(ticket, bytes) {
            self.on_restored_bytes(ticket, bytes);
            self.on_transfer_bytes(ticket, bytes);
        }
    }
}
