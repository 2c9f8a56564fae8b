//! Requests checkpoints, freezes the state for backups, and loads a checkpoint to replace the state.

use std::sync::Arc;

use quorate_base::{Index, Origin};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::Root;
use quorate_journal::{Batch, flag};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{CheckpointIndex, LeafMode};
use quorate_state::snapshot::SizeCalculator;

use super::{Apply, Cursor};
use crate::checkpoints::{CheckpointLoader, LoadError, LoadedCheckpoint};
use crate::message::{ApplyIn, ApplyOut, FrozenState, ResultSlot};

/// Tracks the startup replay of the log that follows the checkpoint.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub last_index: Index,
    /// The bytes of log replayed since the last checkpoint. If they exceed both `threshold_bytes` and a quarter of the state's
    /// size, the replay ends with a new checkpoint.
    replayed_bytes: u64,
    threshold_bytes: u64,
}

impl Apply {
    /// Handles a message about checkpoints or leaves.
    pub(super) fn handle_storage_message(&mut self, message: ApplyIn) {
        match message {
            ApplyIn::Load { base, root, is_local } => self.load(base, root, is_local),
            ApplyIn::PagesBytes { request_id, bytes } => self.on_pages_read(request_id, &bytes),
            ApplyIn::SnapshotSealed { index, root } => self.on_sealed(index, root),
            ApplyIn::Checkpoint { newer_than } => self.checkpointer.request(newer_than),
            ApplyIn::Freeze(result_slot) => self.pending_backups.push(result_slot),
            ApplyIn::ExtentWritten { index } => {
                self.checkpointer.on_written(index);
                self.transfers.on_written(index);
            }
            ApplyIn::ExtentDamaged(extent) => self.checkpointer.on_damaged(extent),
            ApplyIn::LeavesDamaged(leaves) => self.paging.pager.request_urgent(None, &leaves),
            ApplyIn::SendDeltaPart { to, root, since, part } => self.on_part_request(to, root, since, part),
            ApplyIn::ReceiveDelta(next) => self.transfers.restart_receive(next),
            ApplyIn::DeltaPart(part) => self.on_part(part),
            ApplyIn::LeafRequest { from, offset, request } => self.on_leaf_request(from, offset, &request),
            ApplyIn::LeafResponse { from, offset, bytes } => self.on_leaf_response(from, offset, &bytes),
            _ => unreachable!("the caller handles all other messages"),
        }
    }

    /// Sets `last_index`, the end of this node's log at startup. A node that replays more than `threshold_bytes`, and more than a
    /// quarter of the state's size, then writes a checkpoint. Otherwise a node that crashes repeatedly would replay the same log
    /// at each startup.
    pub fn set_replay_target(&mut self, last_index: Index, threshold_bytes: u64) {
        self.replay = Replay { last_index, replayed_bytes: 0, threshold_bytes };
    }

    /// Whether this batch ends the replay, and the replay was long enough that a checkpoint pays off after a few restarts.
    fn ends_long_replay(&mut self, batch: &Batch) -> bool {
        if batch.index() > self.replay.last_index {
            return false;
        }
        let batch_bytes = batch.block().padded().len() as u64;
        self.replay.replayed_bytes =
            if batch.has_flag(flag::SNAPSHOT) { 0 } else { self.replay.replayed_bytes + batch_bytes };
        batch.index() == self.replay.last_index
            && self.replay.replayed_bytes > self.replay.threshold_bytes.max(self.machine.update_size_estimate() / 4)
    }

    /// Begins a checkpoint after this batch, if one is due.
    pub(super) fn checkpoint_after(&mut self, batch: &Batch) {
        self.checkpointer.on_batch(self.now, batch.block().padded().len() as u64, &self.machine);
        if self.ends_long_replay(batch) || batch.has_flag(flag::SNAPSHOT) {
            self.checkpointer.request(batch.index());
        }
        self.begin_checkpoint();
    }

    /// Freezes the state for each pending backup. A backup includes at least everything up to the commit index known at startup.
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
            result_slot.put(FrozenState { base, encoder, size_calculator: SizeCalculator::new(sizing_encoder) });
        }
    }

    fn on_sealed(&mut self, index: Index, root: Option<Arc<Root>>) {
        if self.checkpointer.active_index() != Some(index) {
            return;
        }
        let event = match root {
            Some(root) => self.checkpointer.commit(self.now, root, &mut self.machine),
            None => self.checkpointer.abandon(self.now),
        };
        self.paging.resume_eviction();
        self.notify_order(ApplyOut::Store(StoreIn::Scrub(self.checkpointer.root.clone())));
        event.into_iter().for_each(|event| self.notify_order(event));
    }

    /// Starts loading the checkpoint `root`. The current state is kept if it is at least as new as `base`. This happens when the
    /// node needs the checkpoint only because it has lost a batch of its log.
    fn load(&mut self, base: Base, root: Arc<Root>, is_local: bool) {
        if !self.is_stateless && base.index <= self.applied {
            return self.keep_state(base);
        }
        if !is_local && !self.is_stateless && self.checkpointer.is_memory_low() {
            self.drop_state();
        }
        let (limits, leaf_reader) = (self.checkpoint_config.limits, self.checkpoint_config.leaf_reader(&root));
        let leaf_mode = match &self.checkpoint_config.reader {
            Some(reader) if is_local && reader.needs_full_check() => LeafMode::Verify,
            Some(_) if root.total_bytes() > limits.large_state_bytes.min(limits.memory_budget / 2) => LeafMode::Lazy,
            _ => LeafMode::Load,
        };
        match CheckpointLoader::new(base, root, leaf_mode, leaf_reader) {
            Ok(loader) => self.loader = Some(Box::new(loader)),
            Err(error) => self.fail_load(base, error),
        }
        self.issue_load_reads();
    }

    /// Frees the current state before another state is loaded. This is needed when memory is too low for the inner nodes of both
    /// states.
    fn drop_state(&mut self) {
        let mut empty_machine = Machine::new();
        empty_machine.inherit_settings(&self.machine);
        self.is_stateless = true;
        self.transfers.has_dropped_state = true;
        self.set_state(empty_machine, None);
    }

    fn fail_load(&mut self, base: Base, error: LoadError) {
        self.loader = None;
        self.transfers.needs_full_state |= self.checkpointer.root.is_some();
        if std::mem::take(&mut self.transfers.has_dropped_state) {
            self.notify_order(ApplyOut::StateDropped);
        }
        self.notify_order(ApplyOut::LoadFailed { base, error });
    }

    fn issue_load_reads(&mut self) {
        while let Some(request) = self.loader.as_mut().and_then(|loader| loader.next_read(&mut self.request_ids)) {
            self.notify_order(ApplyOut::Store(request));
        }
    }

    pub(super) fn on_loader_read(&mut self, request_id: u64, bytes: &[u8]) {
        if let Some(loader) = &mut self.loader
            && let (base, Err(error)) = (loader.base, loader.on_read(request_id, bytes))
        {
            self.fail_load(base, error);
        }
    }

    /// Runs one step of loading a checkpoint. Returns true if more work is ready.
    pub(super) fn step_load(&mut self) -> bool {
        let Some(loader) = &mut self.loader else { return false };
        let base = loader.base;
        let has_progressed = loader.step().unwrap_or_else(|error| {
            self.fail_load(base, error);
            false
        });
        self.issue_load_reads();
        match self.loader.take_if(|loader| loader.is_ready()).map(|loader| loader.finish()) {
            Some(Ok(loaded)) => self.replace_state(base, loaded),
            Some(Err(error)) => self.fail_load(base, error),
            None => {}
        }
        has_progressed
    }

    fn keep_state(&mut self, base: Base) {
        self.loader = None;
        self.checkpointer.on_snapshot(base.index);
        self.notify_order(ApplyOut::Loaded { base, applied: self.applied, is_replaced: false });
    }

    /// Installs `machine` and cancels all work on the old state. `checkpoint` is the checkpoint that `machine` was loaded from.
    pub(super) fn set_state(&mut self, machine: Machine, checkpoint: Option<(CheckpointIndex, Arc<Root>)>) {
        *self.machine = machine;
        self.restart_read();
        self.queue.clear();
        self.cursor = Cursor::default();
        if let Some(index) = self.checkpointer.on_loaded(self.now, checkpoint) {
            self.notify_order(ApplyOut::SnapshotFailed { index });
        }
        self.notify_order(ApplyOut::Store(StoreIn::Scrub(self.checkpointer.root.clone())));
        self.restart_paging();
    }

    /// Installs the loaded state, unless the current state is at least as new.
    fn replace_state(&mut self, base: Base, loaded: LoadedCheckpoint) {
        let LoadedCheckpoint { mut machine, checkpoint_index, root } = loaded;
        tracing::info!(index = %base.index, "the state is loaded from its checkpoint");
        if !self.is_stateless && base.index <= self.applied {
            return self.keep_state(base);
        }
        machine.inherit_settings(&self.machine);
        self.checkpointer.on_snapshot(base.index);
        self.set_state(machine, Some((checkpoint_index, root)));
        self.loader = None;
        self.is_stateless = false;
        self.transfers.on_state_loaded();
        self.applied = base.index;
        self.last_applied = base;
        self.announce_level();
        self.ticks = self.ticks.max(base.ticks);
        self.machine.on_become_leader(self.ticks);
        // The checkpoint includes the effects of every command that the local edges had in the log up to its index.
        for edge_id in 0..self.channels.edges.len() as u8 {
            let origin = Origin::new(self.node_id, edge_id, self.boot);
            let last_sequence = self.machine.core().applied_sequence(origin);
            self.applied_sequences.push((edge_id, last_sequence));
            self.deferred_reads[usize::from(edge_id)].advance_to(last_sequence);
            self.pending_resets.push((edge_id, last_sequence + 1));
        }
        self.notify_order(ApplyOut::Loaded { base, applied: base.index, is_replaced: true });
        // Report now: the order stage keeps commands until they are reported as applied, and the next batch may not arrive for a
        // long time.
        self.report_applied();
    }
}
