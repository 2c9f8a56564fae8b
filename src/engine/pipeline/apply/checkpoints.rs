//! The apply stage's part of checkpoints and backups. It measures the state, ends a generation when
//! the storage stage asks for that, and hands over the changed leaves.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos};
use quorate_checkpoint::CheckpointConfig;
use quorate_checkpoint::message::{StateEvent, StateProgress, StateRequest};
use quorate_tables::checkpoint::SavedTables;
use quorate_tables::snapshot::SizeCalculator;
use quorate_wal::{Batch, flag};

use super::Apply;
use crate::message::{FrozenState, ResultSlot};

/// How many times the state is measured while the log grows by
/// `CheckpointLimits::log_allowance_bytes`. While memory is low, it is measured after every batch.
const SAMPLES_PER_ALLOWANCE: u64 = 64;

#[derive(Default)]
pub(super) struct Checkpoints {
    pub saved_tables: SavedTables,
    /// If set, a checkpoint begins once a batch after this index is applied.
    pub begin_after: Option<Index>,
    /// Whether the next batch waits for `StateRequest::Continue`.
    pub awaits_continue: bool,
    /// See `StateRequest::DirtyLimit`.
    pub dirty_limit: Option<u64>,
    /// The bytes of batches that were applied since the newest checkpoint began or was loaded.
    log_bytes: u64,
    /// The end of the history at that time.
    history_end: u64,
    /// The last measurement of the state.
    pub progress: StateProgress,
    pub is_progress_unsent: bool,
    /// When changed leaves were last sent to the storage stage.
    last_collection_at: Nanos,
    replay: Replay,
    /// Requests that wait for the end of a command which may roll back.
    pub deferred_requests: VecDeque<StateRequest>,
}

/// Tracks the startup replay of the log that follows the checkpoint.
#[derive(Debug, Default)]
struct Replay {
    last_index: Index,
    /// The bytes of log replayed since the last checkpoint. If they exceed both `threshold_bytes`
    /// and a quarter of the state's size, the replay ends with a new checkpoint.
    replayed_bytes: u64,
    threshold_bytes: u64,
}

impl Apply {
    /// Configures checkpoints. Call this before the first turn.
    pub fn set_checkpoints(&mut self, config: CheckpointConfig) {
        self.losses.interrupted_command =
            config.reader.as_ref().and_then(|reader| reader.interrupted_command());
        self.checkpoint_config = config;
    }

    /// Sets `last_index`, the end of this node's log at startup. A node that replays more than
    /// `threshold_bytes`, and more than a quarter of the state's size, then writes a checkpoint.
    /// Otherwise a node that crashes repeatedly would replay the same log at each startup.
    pub fn set_replay_target(&mut self, last_index: Index, threshold_bytes: u64) {
        self.checkpoints.replay = Replay { last_index, replayed_bytes: 0, threshold_bytes };
    }

    /// Whether this batch ends the replay, and the replay was long enough that a checkpoint pays
    /// off after a few restarts.
    fn ends_long_replay(&mut self, batch: &Batch) -> bool {
        let replay = &mut self.checkpoints.replay;
        if batch.index() > replay.last_index {
            return false;
        }
        let batch_bytes = batch.block().padded().len() as u64;
        replay.replayed_bytes =
            if batch.has_flag(flag::SNAPSHOT) { 0 } else { replay.replayed_bytes + batch_bytes };
        batch.index() == replay.last_index
            && replay.replayed_bytes
                > replay.threshold_bytes.max(self.machine.update_size_estimate() / 4)
    }

    fn has_replayed(&self) -> bool {
        self.applied >= self.checkpoints.replay.last_index || self.can_serve_local_reads()
    }

    /// Accounts for an applied batch, and begins a checkpoint after it if one is due.
    pub(super) fn checkpoint_after(&mut self, batch: &Batch) {
        let batch_bytes = batch.block().padded().len() as u64;
        let config = &self.checkpoint_config;
        let Checkpoints { log_bytes, progress, .. } = &mut self.checkpoints;
        *log_bytes += batch_bytes;
        config.volume.log_bytes.add(batch_bytes);
        // A short command can move many values into the history.
        if progress.is_memory_low
            || config.limits.excess_bytes() > 0
            || *log_bytes - progress.log_bytes
                >= config.limits.log_allowance_bytes / SAMPLES_PER_ALLOWANCE
        {
            self.measure_state();
        }
        if self.ends_long_replay(batch) || batch.has_flag(flag::SNAPSHOT) {
            self.send_to_storage(StateEvent::CheckpointRequested { index: batch.index() });
            self.checkpoints.awaits_continue = true;
        }
        self.begin_checkpoint();
    }

    /// Starts counting the changes for the next checkpoint.
    pub(super) fn restart_measurement(&mut self) {
        self.checkpoints.log_bytes = 0;
        self.checkpoints.history_end = self.machine.history().end();
        self.measure_state();
    }

    pub(super) fn measure_state(&mut self) {
        let mut dirty = self.machine.dirty_stats();
        let CheckpointConfig { limits, volume, .. } = &self.checkpoint_config;
        volume.checkpoints.changed_leaves.set(dirty.leaves);
        volume.checkpoints.changed_bytes.set(dirty.bytes);
        let history = self.machine.history();
        let new_history_bytes = history.bytes_from(self.checkpoints.history_end);
        volume.unsaved_bytes.set(dirty.bytes + new_history_bytes);
        // History that should be evicted needs a checkpoint first, as changed leaves do.
        if history.has_spilled() {
            dirty.bytes += new_history_bytes;
        } else if let excess_bytes @ 1.. = limits.excess_history_bytes(history.resident_bytes()) {
            dirty.bytes += excess_bytes.min(new_history_bytes);
        }
        self.checkpoints.progress = StateProgress {
            log_bytes: self.checkpoints.log_bytes,
            dirty,
            table_size: self.machine.table_size(),
            is_memory_low: !limits.fits_in_memory(self.machine.size().1)
                || (limits.memory_used)() > limits.memory_budget / 8 * 7,
            has_replayed: self.has_replayed(),
            has_lost_history: history.last_lost_block().is_some(),
        };
        self.checkpoints.is_progress_unsent = true;
    }

    /// Begins the requested checkpoint, if that is possible now.
    pub(super) fn begin_checkpoint(&mut self) {
        if self.checkpoints.begin_after.is_some_and(|index| self.applied > index)
            && self.is_between_batches()
            && self.is_serving()
        {
            self.machine.flush();
            let start = self.checkpoints.saved_tables.begin_checkpoint(&mut *self.machine);
            self.send_to_storage(StateEvent::CheckpointBegun(self.last_applied, Box::new(start)));
            self.checkpoints.begin_after = None;
            self.restart_measurement();
        }
    }

    /// Whether the budget is used up, and no checkpoint can free memory, for example because the
    /// disk is full.
    fn is_out_of_memory(&self) -> bool {
        let limits = &self.checkpoint_config.limits;
        // Simulations set the budget to 0 in order to evict all leaves.
        self.checkpoints.dirty_limit == Some(u64::MAX)
            && limits.memory_budget > 0
            && limits.excess_bytes() > limits.memory_budget / 16
    }

    /// Whether the next batch must wait for the storage stage.
    pub(super) fn is_write_stalled(&self) -> bool {
        let Checkpoints { progress, dirty_limit, begin_after, awaits_continue, .. } =
            &self.checkpoints;
        let is_over_limit = progress.is_memory_low
            && dirty_limit.is_some_and(|limit| progress.dirty.bytes >= limit);
        // Without its history, the node can write no checkpoint until it has reached the drop.
        let is_over_limit =
            is_over_limit || self.is_out_of_memory() && self.losses.drops.is_empty();
        // A checkpoint that cannot begin yet needs the next batch.
        *awaits_continue
            || is_over_limit && begin_after.is_none() && self.is_between_batches()
            || self.paging.spill_wait.is_some()
    }

    /// Sends the newest measurement and the next changed leaves to the storage stage. Returns when
    /// more leaves can follow.
    pub(super) fn poll_checkpoints(&mut self) -> Nanos {
        self.begin_checkpoint();
        self.checkpoint_config.volume.is_out_of_memory.set(self.is_out_of_memory().into());
        if self.checkpoints.progress.has_replayed != self.has_replayed() {
            self.measure_state();
        }
        if self.checkpoints.is_progress_unsent && self.channels.storage.0.flush() {
            self.checkpoints.is_progress_unsent = false;
            self.send_to_storage(StateEvent::Progress(self.checkpoints.progress));
        }
        if self.next_collection_at() <= self.now {
            self.checkpoints.last_collection_at = self.now;
            let changed = self.checkpoints.saved_tables.collect(self.machine.unshared_mut());
            self.channels.storage.0.send_or_queue(StateEvent::Changed(changed));
        }
        self.next_collection_at()
    }

    fn next_collection_at(&mut self) -> Nanos {
        let CheckpointConfig { limits, volume, .. } = &self.checkpoint_config;
        let checkpoints = &self.checkpoints;
        if !checkpoints.saved_tables.can_collect(self.machine.unshared_mut()) {
            Nanos::MAX
        } else if limits.can_plan_slowly(checkpoints.log_bytes)
            && !limits.nears_dirty_limit(&checkpoints.progress)
        {
            volume.next_step_at(self.now, checkpoints.last_collection_at)
        } else {
            self.now
        }
    }

    /// Freezes the state for each pending backup. A backup includes at least everything up to the
    /// commit index known at startup.
    pub(super) fn freeze_for_backups(&mut self) {
        self.pending_backups.retain(ResultSlot::is_awaited);
        if self.pending_backups.is_empty()
            || !(self.is_between_batches() && self.is_serving() && self.can_serve_local_reads())
        {
            return;
        }
        let base = self.last_applied;
        for result_slot in self.pending_backups.drain(..) {
            let [encoder, sizing_encoder] = [(); 2].map(|()| self.machine.freeze(base.index));
            result_slot.put(FrozenState {
                base,
                encoder,
                size_calculator: SizeCalculator::new(sizing_encoder),
            });
        }
    }
}
