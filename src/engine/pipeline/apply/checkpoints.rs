//! The apply stage's part of checkpoints and backups. It measures the state, ends a generation when
//! the checkpoint stage asks for that, and hands over the changed leaves.

use std::sync::Arc;

use quorate_api::StateSize;
use quorate_base::{Index, Nanos};
use quorate_checkpoint::CheckpointConfig;
use quorate_checkpoint::message::{StateEvent, StateProgress};
use quorate_tables::checkpoint::{IndexedLeaf, LeafReader, SavedTables};
use quorate_tables::snapshot::SizeCalculator;
use quorate_wal::{Batch, flag};

use super::context::Context;
use crate::message::{FrozenState, ResultSlot};

/// How many times the state is measured while the log grows by
/// `CheckpointLimits::log_allowance_bytes`. While memory is low, it is measured after every batch.
const SAMPLES_PER_ALLOWANCE: u64 = 64;

/// Tracks what has changed since the newest checkpoint began or was loaded. Checkpoints and backups
/// begin only between two batches.
#[derive(Default)]
pub(super) struct Checkpoints {
    saved_tables: SavedTables,
    /// If set, a checkpoint begins once a batch after this index is applied.
    begin_after: Option<Index>,
    /// Whether the next batch waits for `StateRequest::Continue`.
    awaits_continue: bool,
    /// See `StateRequest::DirtyLimit`.
    dirty_limit: Option<u64>,
    /// The bytes of batches that were applied since the newest checkpoint began or was loaded.
    log_bytes: u64,
    /// The end of the history at that time.
    history_end: u64,
    /// The evictable leaves and history blocks of the checkpoints that have begun since the last one
    /// was committed.
    uncommitted_bytes: u64,
    /// `Machine::long_key_bytes` at the beginning of the committed checkpoint, and of the
    /// newest one.
    committed_key_bytes: u64,
    begun_key_bytes: u64,
    /// The last measurement of the state.
    progress: StateProgress,
    is_progress_unsent: bool,
    /// When changed leaves were last sent to the checkpoint stage.
    last_collection_at: Nanos,
    replay: Replay,
    /// Backups that wait for the end of a batch.
    backups: Vec<ResultSlot>,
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

impl Replay {
    /// Counts a batch. Returns true if it ends the replay, and the replay was long enough that a
    /// checkpoint pays off after a few restarts.
    fn needs_checkpoint_after(&mut self, cx: &mut Context, batch: &Batch) -> bool {
        if batch.index() > self.last_index {
            return false;
        }

        self.replayed_bytes = if batch.has_flag(flag::SNAPSHOT) {
            0
        } else {
            self.replayed_bytes + size_bytes(batch)
        };
        batch.index() == self.last_index
            && self.replayed_bytes > self.threshold_bytes.max(cx.machine.update_size_estimate() / 4)
    }

    fn has_ended(&self, cx: &Context) -> bool {
        cx.batches.applied() >= self.last_index || cx.batches.is_recovered()
    }
}

fn size_bytes(batch: &Batch) -> u64 {
    batch.block().padded().len() as u64
}

impl Checkpoints {
    /// See `Apply::set_replay_target`.
    pub fn set_replay_target(&mut self, last_index: Index, threshold_bytes: u64) {
        self.replay = Replay { last_index, replayed_bytes: 0, threshold_bytes };
    }

    /// The last batch of the replay at startup, while that is in progress.
    pub fn replay_end(&self) -> Option<Index> {
        (!self.progress.has_replayed).then_some(self.replay.last_index)
    }

    /// What the newest checkpoint holds of the tables.
    pub fn saved_tables(&mut self) -> &mut SavedTables {
        &mut self.saved_tables
    }

    /// Accounts for an applied batch, and begins a checkpoint after it if one is due.
    pub fn on_batch(&mut self, cx: &mut Context, batch: &Batch) {
        let CheckpointConfig { limits, volume, .. } = &cx.config;
        self.log_bytes += size_bytes(batch);
        volume.log_bytes.add(size_bytes(batch));

        // A short command can move many values into the history.
        let unmeasured_bytes = self.log_bytes - self.progress.log_bytes;
        if self.progress.is_memory_low
            || limits.excess_bytes() > 0
            || unmeasured_bytes >= limits.log_allowance_bytes / SAMPLES_PER_ALLOWANCE
        {
            self.measure(cx);
        }

        if self.replay.needs_checkpoint_after(cx, batch) || batch.has_flag(flag::SNAPSHOT) {
            cx.checkpoint.send(StateEvent::CheckpointRequested { index: batch.index() });
            self.awaits_continue = true;
        }
        self.try_begin(cx);
    }

    /// Cancels the checkpoint of the old state.
    pub fn on_state_replaced(&mut self, cx: &Context, saved_tables: SavedTables) {
        self.saved_tables = saved_tables;
        self.begin_after = None;
        self.awaits_continue = false;
        self.uncommitted_bytes = 0;
        self.begun_key_bytes = cx.machine.long_key_bytes();
        self.committed_key_bytes = self.begun_key_bytes;
        self.restart_measurement(cx);
    }

    // Measuring the state.

    pub fn is_memory_low(&self) -> bool {
        self.progress.is_memory_low
    }

    /// An estimate of the changes that eviction can free after the next checkpoint.
    pub fn unsaved_bytes(&self, cx: &Context) -> u64 {
        self.uncommitted_bytes + cx.machine.evictable_dirty_bytes()
    }

    /// The memory that deleted long keys take until the next checkpoint is committed.
    pub fn deleted_key_bytes(&self, cx: &Context) -> u64 {
        let indexed_bytes = self.committed_key_bytes.max(self.begun_key_bytes);
        indexed_bytes.saturating_sub(cx.machine.long_key_bytes())
    }

    /// Updates `VolumeStats::unindexed_key_bytes`. That visits all tables, and matters only if the
    /// memory may become short.
    pub fn count_unindexed_keys(&self, cx: &Context) {
        let limits = &cx.config.limits;
        let new_key_bytes = if (limits.memory_used)() > limits.memory_budget / 2 {
            cx.machine.long_key_bytes().saturating_sub(self.begun_key_bytes)
        } else {
            0
        };
        cx.config.volume.unindexed_key_bytes.set(new_key_bytes);
    }

    pub fn has_unsent_progress(&self) -> bool {
        self.is_progress_unsent
    }

    /// Starts counting the changes for the next checkpoint.
    fn restart_measurement(&mut self, cx: &Context) {
        self.log_bytes = 0;
        self.history_end = cx.machine.history().end();
        self.measure(cx);
    }

    pub fn measure(&mut self, cx: &Context) {
        let CheckpointConfig { limits, volume, .. } = &cx.config;
        let history = cx.machine.history();
        let new_history_bytes = history.bytes_from(self.history_end);

        let mut dirty = cx.machine.dirty_stats();
        volume.checkpoints.changed_leaves.set(dirty.leaves);
        volume.checkpoints.changed_bytes.set(dirty.bytes);
        volume.unsaved_bytes.set(dirty.bytes + new_history_bytes);

        // History that should be evicted needs a checkpoint first, as changed leaves do.
        dirty.bytes += if history.has_spilled() {
            new_history_bytes
        } else {
            cx.config.excess_history_bytes(history.resident_bytes()).min(new_history_bytes)
        };

        let StateSize { records, bytes } = cx.machine.table_size();
        let needed_bytes = bytes + history.size_bytes() + cx.machine.checkpoint_key_bytes();
        let is_memory_low = !limits.fits_in_memory(needed_bytes)
            || (limits.memory_used)() > limits.memory_budget / 8 * 7
            || cx.machine.spilled_count() > 0;
        self.progress = StateProgress {
            log_bytes: self.log_bytes,
            dirty,
            table_size: (records, bytes),
            is_memory_low,
            has_replayed: self.replay.has_ended(cx),
            has_lost_history: history.last_lost_block().is_some(),
        };
        self.is_progress_unsent = true;
    }

    // Holding writes back.

    pub fn on_continue(&mut self) {
        self.awaits_continue = false;
    }

    pub fn set_dirty_limit(&mut self, bytes: u64) {
        self.dirty_limit = Some(bytes);
    }

    /// Whether the next batch must wait for the checkpoint stage. `has_drops` means that committed
    /// drops have yet to take effect.
    pub fn stalls_writes(&self, cx: &Context, has_drops: bool) -> bool {
        let has_too_many_changes = self.progress.is_memory_low
            && self.dirty_limit.is_some_and(|limit| self.progress.dirty.bytes >= limit);
        // Without its history, the node can write no checkpoint until it has reached the drop.
        let is_over_limit = has_too_many_changes || self.is_out_of_memory(cx) && !has_drops;

        // A checkpoint that cannot begin yet needs the next batch.
        self.awaits_continue
            || is_over_limit && self.begin_after.is_none() && cx.batches.is_between_batches()
    }

    /// Whether the budget is used up, and no checkpoint can free memory, for example because the
    /// disk is full.
    fn is_out_of_memory(&self, cx: &Context) -> bool {
        let limits = &cx.config.limits;
        // Simulations set the budget to 0 in order to evict all leaves.
        self.dirty_limit == Some(u64::MAX)
            && limits.memory_budget > 0
            && limits.excess_bytes() > limits.memory_budget / 16
    }

    // Writing a checkpoint.

    /// Begins a checkpoint as soon as a batch after `index` is applied.
    pub fn begin_after(&mut self, cx: &mut Context, index: Index) {
        self.begin_after = Some(index);
        self.try_begin(cx);
    }

    /// Begins the requested checkpoint, if that is possible now.
    fn try_begin(&mut self, cx: &mut Context) {
        let is_due = self.begin_after.is_some_and(|index| cx.batches.applied() > index);
        if !(is_due && cx.batches.is_between_batches() && cx.is_serving()) {
            return;
        }

        cx.machine.flush();

        // The checkpoint keeps its blocks of the history in memory, even if a command spills them.
        let history = cx.machine.history();
        let block_bytes = history.bytes_from(self.history_end).min(history.resident_bytes());
        self.uncommitted_bytes = self.unsaved_bytes(cx) + block_bytes;
        self.begun_key_bytes = cx.machine.long_key_bytes();

        let start = self.saved_tables.begin_checkpoint(&mut *cx.machine);
        cx.checkpoint.send(StateEvent::CheckpointBegun(cx.batches.last_applied(), Box::new(start)));

        self.begin_after = None;
        self.restart_measurement(cx);
    }

    /// See `StateRequest::Commit`.
    pub fn commit(&mut self, cx: &mut Context, reader: Option<Arc<dyn LeafReader>>) {
        self.saved_tables.commit(&mut *cx.machine, reader);
        self.uncommitted_bytes = 0;
        self.committed_key_bytes = self.begun_key_bytes;
    }

    /// Sends the newest measurement and the next changed leaves to the checkpoint stage. Returns
    /// when more leaves can follow.
    pub fn poll(&mut self, cx: &mut Context) -> Nanos {
        self.try_begin(cx);
        cx.config.volume.is_out_of_memory.set(self.is_out_of_memory(cx).into());

        if self.progress.has_replayed != self.replay.has_ended(cx) {
            self.measure(cx);
        }
        if self.is_progress_unsent && cx.checkpoint.flush() {
            self.is_progress_unsent = false;
            cx.checkpoint.send(StateEvent::Progress(self.progress));
        }

        if self.next_collection_at(cx) <= cx.now {
            self.last_collection_at = cx.now;
            let changed = self.saved_tables.collect(cx.machine.unshared_mut());
            cx.checkpoint.send(StateEvent::Changed(changed));
        }
        self.next_collection_at(cx)
    }

    fn next_collection_at(&self, cx: &Context) -> Nanos {
        if !self.saved_tables.can_collect(&*cx.machine) {
            return Nanos::MAX;
        }

        let CheckpointConfig { limits, volume, .. } = &cx.config;
        let can_pause =
            limits.can_plan_slowly(self.log_bytes) && !limits.nears_dirty_limit(&self.progress);
        if can_pause { volume.next_step_at(cx.now, self.last_collection_at) } else { cx.now }
    }

    /// See `StateRequest::MarkForRewrite`.
    pub fn mark_for_rewrite(&mut self, cx: &mut Context, leaves: &[IndexedLeaf]) {
        let mark = |leaf: &&IndexedLeaf| self.saved_tables.mark_for_rewrite(&mut *cx.machine, leaf);
        let offsets = leaves.iter().filter(mark).map(IndexedLeaf::offset).collect();
        cx.checkpoint.send(StateEvent::Marked(offsets));
    }

    // Backups.

    pub fn request_backup(&mut self, result_slot: ResultSlot) {
        self.backups.push(result_slot);
    }

    /// Freezes the state for each pending backup. A backup includes at least everything up to the
    /// commit index known at startup.
    pub fn freeze_for_backups(&mut self, cx: &mut Context) {
        self.backups.retain(ResultSlot::is_awaited);
        if !(cx.batches.is_between_batches() && cx.is_serving() && cx.batches.is_recovered()) {
            return;
        }

        let base = cx.batches.last_applied();
        for result_slot in self.backups.drain(..) {
            let encoder = cx.machine.freeze(base.index);
            let size_calculator = SizeCalculator::new(cx.machine.freeze(base.index));
            result_slot.put(FrozenState { base, encoder, size_calculator });
        }
    }
}
