//! Starts checkpoints, and runs a bounded amount of checkpoint, transfer and paging work in each turn of the apply stage.

use quorate_base::Nanos;

use super::Apply;
use crate::checkpoints::{CheckpointConfig, Checkpointer};
use crate::message::ApplyOut;

impl Apply {
    /// Configures checkpoints. Call this before the first turn.
    pub fn set_checkpoints(&mut self, config: CheckpointConfig) {
        self.checkpointer = Checkpointer::new(&config);
        self.checkpoint_config = config;
    }

    /// Whether committed batches that were in the log at startup have yet to be applied.
    pub(super) fn is_replaying(&self) -> bool {
        self.applied < self.replay.last_index && !self.can_serve_local_reads()
    }

    /// Whether checkpoint work must wait for the log replay at startup. Replay takes priority unless memory is low, because
    /// clients wait for startup but not for a checkpoint.
    fn defers_checkpoints(&self) -> bool {
        self.is_replaying() && !self.checkpointer.has_memory_pressure() && !self.needs_index()
    }

    /// When the next checkpoint may begin.
    fn checkpoint_begins_at(&self) -> Nanos {
        let begin_time = self.checkpointer.next_start_time(self.applied);
        let can_begin = || self.is_serving() && !self.transfers.is_receiving() && !self.defers_checkpoints();
        if begin_time < Nanos::MAX && self.is_between_batches() && can_begin() { begin_time } else { Nanos::MAX }
    }

    pub(super) fn begin_checkpoint(&mut self) {
        if self.checkpoint_begins_at() <= self.now {
            self.checkpointer.begin(self.now, self.last_applied, &mut self.machine);
            self.notify_order(ApplyOut::CheckpointStarted { index: self.last_applied.index });
        }
    }

    /// Whether dirty leaves use so much memory that the next batch must wait for a checkpoint to write them out.
    pub(super) fn is_write_stalled(&self) -> bool {
        self.checkpointer.should_stall_writes() && self.is_between_batches()
    }

    /// Runs a bounded amount of checkpoint, load, transfer and paging work. Returns the time of the next poll.
    pub(super) fn poll_checkpoints(&mut self, has_pending_commands: bool) -> Nanos {
        if self.is_halted {
            return Nanos::MAX;
        }
        self.begin_checkpoint();
        let has_work = |apply: &Apply| apply.checkpointer.has_work() && !apply.defers_checkpoints();
        for _ in 0..self.checkpointer.steps_per_turn(has_pending_commands).max(self.needs_index().into()) {
            if has_work(self)
                && let Some(event) = self.checkpointer.step(self.now, &mut self.machine, &mut self.paging.pager)
            {
                self.notify_order(event);
                break;
            }
        }
        let is_loading = self.step_load();
        let deadline = self.poll_transfers().min(self.poll_paging());
        if is_loading || has_work(self) { self.now } else { self.checkpoint_begins_at().min(deadline) }
    }

    /// Passes a completed page file read to the component that issued it.
    pub(super) fn on_pages_read(&mut self, request_id: u64, bytes: &[u8]) {
        if !self.on_leaves_read(request_id, bytes) {
            self.on_loader_read(request_id, bytes);
            self.on_transfer_read(request_id, bytes);
        }
    }
}
