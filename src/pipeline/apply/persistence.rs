//! Writes snapshots incrementally, and loads a snapshot or checkpoint to replace the state.

use std::sync::Arc;

use quorate_base::{Block, Index, Nanos, Origin};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::Root;
use quorate_journal::{Batch, flag};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{CheckpointIndex, LeafMode};
use quorate_state::snapshot::SizeCalculator;

use super::{Apply, Cursor};
use crate::checkpoints::{CheckpointLoader, LoadedCheckpoint};
use crate::message::{ApplyIn, ApplyOut, FrozenState, ReceiveEvent, ResultSlot};
use crate::snapshots::{Conversion, SnapshotLoader, SnapshotWriter};

/// Tracks the startup replay of the log that follows the snapshot.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub last_index: Index,
    /// Bytes replayed since the last snapshot, and the amount that justifies another snapshot.
    bytes: u64,
    threshold: u64,
}

/// An in-progress load of a checkpoint or snapshot.
pub(super) enum StateLoader {
    Checkpoint(Box<CheckpointLoader>),
    Snapshot(Box<SnapshotLoader>),
}

impl StateLoader {
    pub fn base(&self) -> Base {
        match self {
            StateLoader::Checkpoint(loader) => loader.base,
            StateLoader::Snapshot(loader) => loader.base(),
        }
    }
}

impl Apply {
    /// Handles a message about snapshots, checkpoints or leaves.
    pub(super) fn handle_storage_message(&mut self, message: ApplyIn) {
        match message {
            ApplyIn::Load { base, length, root, is_local } => self.load(base, length, root, is_local),
            ApplyIn::SnapshotBytes { index, offset, block } => self.on_snapshot_bytes(index, offset, block),
            ApplyIn::PagesBytes { request_id, bytes } => self.on_pages_read(request_id, &bytes),
            ApplyIn::SnapshotWritten { index, slack } => {
                if let Some(writer) = self.snapshot_writer.as_mut().filter(|writer| writer.base().index == index) {
                    writer.on_written(slack);
                }
            }
            ApplyIn::SnapshotSealed { index, verified, root } => self.on_sealed(index, verified, root),
            ApplyIn::Checkpoint { above } => self.checkpointer.request(above),
            ApplyIn::Freeze(result_slot) => self.pending_backups.push(result_slot),
            ApplyIn::ExtentWritten { index } => {
                self.checkpointer.on_written(index);
                self.transfers.on_written(index);
                self.conversion().into_iter().for_each(|conversion| conversion.receiver.on_written(index));
            }
            ApplyIn::ExtentDamaged(extent) => self.checkpointer.on_damaged(extent),
            ApplyIn::LeavesDamaged(leaves) => self.paging.pager.request_urgent(None, &leaves),
            ApplyIn::SendDeltaPart { to, root, since, part } => self.on_part_request(to, root, since, part),
            ApplyIn::ReceiveDelta(next) => self.transfers.restart_receive(next),
            ApplyIn::DeltaPart(part) => self.on_part(part),
            ApplyIn::LeafRequest { from, offset, request } => self.on_leaf_request(from, offset, &request),
            ApplyIn::LeafResponse { from, offset, bytes } => self.on_leaf_response(from, offset, &bytes),
            _ => unreachable!("the caller takes the other parcels"),
        }
    }

    /// Pages copied since the last call. Pages are copied only while a snapshot needs the old ones.
    pub(super) fn take_copied_page_count(&mut self) -> usize {
        if self.snapshot_writer.is_none() {
            return 0;
        }
        let copied = self.machine.copied_pages();
        copied.saturating_sub(std::mem::replace(&mut self.charged_copies, copied)) as usize
    }

    /// Sets `last_index`, the end of this node's log at startup. A node that replays more than `threshold` bytes takes a local
    /// snapshot. Otherwise a node that crashes repeatedly would replay the same log until the next cluster-wide snapshot.
    pub fn set_replay_target(&mut self, last_index: Index, threshold: u64) {
        self.replay = Replay { last_index, bytes: 0, threshold };
    }

    /// Whether this batch ends the replay, and the replay was long enough that a snapshot pays off after a few restarts.
    fn ends_long_replay(&mut self, batch: &Batch) -> bool {
        if batch.index() > self.replay.last_index {
            return false;
        }
        let length = batch.block().padded().len() as u64;
        self.replay.bytes = if batch.has_flag(flag::SNAPSHOT) { 0 } else { self.replay.bytes + length };
        batch.index() == self.replay.last_index
            && self.replay.bytes > self.replay.threshold.max(self.machine.update_size_estimate() / 4)
    }

    /// Begins a snapshot or a checkpoint after this batch, if one is due.
    pub(super) fn save_after(&mut self, batch: &Batch) {
        let (index, is_requested) = (batch.index(), self.ends_long_replay(batch) || batch.has_flag(flag::SNAPSHOT));
        if self.uses_checkpoints() {
            self.checkpointer.on_batch(self.now, batch.block().padded().len() as u64, &self.machine);
            if is_requested {
                self.checkpointer.request(index);
            }
            self.begin_checkpoint();
        } else if is_requested && self.snapshot_writer.is_none() {
            let total_bytes = self.machine.update_size_estimate();
            self.snapshot_writer =
                Some(SnapshotWriter::new(self.last_applied, self.machine.freeze(index), total_bytes));
        }
    }

    /// Freezes the state for each pending backup. A backup includes at least everything up to the commit index known at startup.
    pub(super) fn freeze_for_backups(&mut self) {
        self.pending_backups.retain(ResultSlot::is_awaited);
        if !self.pending_backups.is_empty()
            && self.is_between_batches()
            && self.is_serving()
            && self.can_serve_local_reads()
        {
            for result_slot in self.pending_backups.drain(..) {
                let [encoder, sizing_view] = [(); 2].map(|()| self.machine.freeze(self.last_applied.index));
                result_slot.put(FrozenState {
                    base: self.last_applied,
                    encoder,
                    size_calculator: SizeCalculator::new(sizing_view),
                });
            }
        }
    }

    /// When the next step of the current snapshot is due. Replay takes priority, because clients wait for startup but not for a
    /// snapshot.
    pub(super) fn next_save_time(&self) -> Nanos {
        let is_replaying = self.applied < self.replay.last_index && !self.queue.is_empty();
        self.snapshot_writer.as_ref().filter(|_| !is_replaying).map_or(Nanos::MAX, SnapshotWriter::deadline)
    }

    pub(super) fn step_save(&mut self, now: Nanos) {
        if self.next_save_time() <= now
            && let Some(writer) = &mut self.snapshot_writer
            && self.channels.order.0.free_slots() > 4
            && let Some(request) = writer.step(now)
        {
            self.notify_order(ApplyOut::Store(request));
        }
    }

    fn on_sealed(&mut self, index: Index, verified: bool, root: Option<Arc<Root>>) {
        if let Some(base) = self.loader.as_ref().map(StateLoader::base).filter(|base| base.index == index)
            && self.conversion().is_some()
        {
            return self.on_converted(base, root);
        }
        if self.checkpointer.active_index() == Some(index) {
            let event = match root {
                Some(root) => self.checkpointer.commit(self.now, root, &mut self.machine),
                None => self.checkpointer.abandon(self.now),
            };
            self.paging.resume_eviction();
            self.notify_order(ApplyOut::Store(StoreIn::Scrub(self.checkpointer.root.clone())));
            return event.into_iter().for_each(|event| self.notify_order(event));
        }
        let Some(writer) = self.snapshot_writer.take_if(|writer| writer.base().index == index) else {
            return;
        };
        if verified {
            let (base, length) = (writer.base(), writer.length());
            self.notify_order(ApplyOut::Snapshot { base, length, root: None });
        } else {
            tracing::error!(%index, "a snapshot could not be written and read back; it is dropped, the log stays");
            self.notify_order(ApplyOut::SnapshotFailed { index });
        }
    }

    /// Starts loading the checkpoint `root`, or a snapshot if `root` is `None`. The current state is kept if it already includes
    /// `base`: in that case the node has lost only a log slot.
    fn load(&mut self, base: Base, length: u64, root: Option<Arc<Root>>, is_local: bool) {
        let Some(root) = root else {
            let mut loader = Box::new(SnapshotLoader::new(base, length));
            let can_convert = self.checkpoint_config.reader.is_some() && !self.transfers.is_receiving();
            loader.conversion_extent_bytes = (can_convert && !self.checkpoint_config.limits.fits_in_memory(length))
                .then_some(self.checkpoint_config.extent_bytes);
            self.loader = Some(StateLoader::Snapshot(loader));
            return self.issue_load_reads();
        };
        if !self.stateless && base.index <= self.applied {
            return self.keep_state(base);
        }
        if !is_local && !self.stateless && self.checkpointer.is_memory_low() {
            self.drop_state();
        }
        let (limits, leaf_reader) = (self.checkpoint_config.limits, self.checkpoint_config.leaf_reader(&root));
        let leaf_mode = match &self.checkpoint_config.reader {
            Some(reader) if is_local && reader.needs_full_check() => LeafMode::Verify,
            Some(_) if length > limits.large_state_bytes.min(limits.memory_budget / 2) => LeafMode::Lazy,
            _ => LeafMode::Load,
        };
        match CheckpointLoader::new(base, root, leaf_mode, leaf_reader) {
            Ok(loader) => self.loader = Some(StateLoader::Checkpoint(Box::new(loader))),
            Err(error) => self.fail_load(base, error, false),
        }
        self.issue_load_reads();
    }

    fn conversion(&mut self) -> Option<&mut Conversion> {
        let Some(StateLoader::Snapshot(loader)) = &mut self.loader else { return None };
        loader.conversion.as_mut()
    }

    /// Runs one step of converting a snapshot into a checkpoint. Returns true if more work is ready.
    fn step_conversion(&mut self, base: Base) -> bool {
        let (index, Some(conversion)) = (base.index, self.conversion()) else { return false };
        if !std::mem::replace(&mut conversion.is_started, true) {
            tracing::info!(%index, "the snapshot does not fit in memory; making a checkpoint of it");
            self.checkpointer.abandon(self.now).into_iter().for_each(|event| self.notify_order(event));
            self.notify_order(ApplyOut::Store(StoreIn::CheckpointBegin {
                index,
                total_bytes: 0,
                log_allowance_bytes: None,
                parent: None,
            }));
            self.notify_order(ApplyOut::Store(StoreIn::Unthrottle { index: Some(index) }));
            return true;
        }
        let has_work = conversion.receiver.has_work();
        match has_work.then(|| conversion.receiver.step()) {
            Some(Ok(Some(ReceiveEvent::Store(request)))) => self.notify_order(ApplyOut::Store(request)),
            Some(Err(_)) => self.on_converted(base, None),
            _ => self.issue_load_reads(),
        }
        has_work
    }

    fn on_converted(&mut self, base: Base, root: Option<Arc<Root>>) {
        let Some(root) = root else {
            let error =
                "does not fit in memory, and no checkpoint could be made of it; free disk space, or raise --memory";
            return self.fail_load(base, format!("the snapshot at {} {error}", base.index), false);
        };
        self.notify_order(ApplyOut::Converted(root.clone()));
        self.load(base, root.total_bytes(), Some(root), false);
    }

    /// Frees the current state before another is loaded, because the inner nodes of both would not fit in memory.
    fn drop_state(&mut self) {
        let mut empty = Machine::new();
        empty.inherit_settings(&self.machine);
        (self.stateless, self.transfers.has_dropped_state) = (true, true);
        self.set_state(empty, None);
    }

    fn fail_load(&mut self, base: Base, error: String, is_unsupported: bool) {
        if self.conversion().is_some() {
            self.notify_order(ApplyOut::Store(StoreIn::SnapshotDiscard { index: base.index }));
        }
        self.loader = None;
        self.transfers.needs_full_state |= self.checkpointer.root.is_some();
        if std::mem::take(&mut self.transfers.has_dropped_state) {
            self.notify_order(ApplyOut::StateDropped);
        }
        self.notify_order(ApplyOut::LoadFailed { base, error, is_unsupported });
    }

    fn issue_load_reads(&mut self) {
        while let Some(request) = self.loader.as_mut().and_then(|load| match load {
            StateLoader::Checkpoint(loader) => loader.next_read(&mut self.request_ids),
            StateLoader::Snapshot(loader) => loader.next_read(),
        }) {
            self.notify_order(ApplyOut::Store(request));
        }
    }

    fn on_snapshot_bytes(&mut self, index: Index, offset: u64, block: Block) {
        if let Some(StateLoader::Snapshot(loader)) = self.loader.as_mut().filter(|load| load.base().index == index) {
            match loader.on_read(offset, block) {
                Ok(None) => self.issue_load_reads(),
                Ok(Some(machine)) => {
                    let base = loader.base();
                    self.replace_state(base, *machine, None);
                }
                Err(error) => self.retry_load(error),
            }
        }
    }

    pub(super) fn on_restored_bytes(&mut self, request_id: u64, bytes: &[u8]) {
        if let Some(StateLoader::Checkpoint(loader)) = &mut self.loader
            && let (base, Err(error)) = (loader.base, loader.on_read(request_id, bytes))
        {
            self.fail_load(base, error, false);
        }
    }

    /// Retries a failed snapshot load once, because the read error may be transient.
    fn retry_load(&mut self, error: String) {
        let Some(StateLoader::Snapshot(loader)) = &self.loader else { return };
        let (base, is_unsupported) = (loader.base(), loader.is_unsupported());
        let Some(retry) = loader.retry() else { return self.fail_load(base, error, is_unsupported) };
        self.loader = Some(StateLoader::Snapshot(Box::new(retry)));
        self.issue_load_reads();
    }

    /// Runs one step of loading a checkpoint or converting a snapshot. Returns true if more work is ready.
    pub(super) fn step_restore(&mut self) -> bool {
        let Some(StateLoader::Checkpoint(loader)) = &mut self.loader else {
            return self.loader.as_ref().map(StateLoader::base).is_some_and(|base| self.step_conversion(base));
        };
        let base = loader.base;
        let progress = loader.step().inspect_err(|error| self.fail_load(base, error.clone(), false));
        self.issue_load_reads();
        let is_ready = |load: &mut StateLoader| matches!(load, StateLoader::Checkpoint(loader) if loader.is_ready());
        if let Some(StateLoader::Checkpoint(loader)) = self.loader.take_if(is_ready) {
            match loader.finish() {
                Ok(LoadedCheckpoint { machine, checkpoint_index, root }) => {
                    self.replace_state(base, machine, Some((checkpoint_index, root)))
                }
                Err(error) => self.fail_load(base, error, false),
            }
        }
        progress == Ok(true)
    }

    fn keep_state(&mut self, base: Base) {
        self.loader = None;
        self.checkpointer.on_snapshot(base.index);
        self.notify_order(ApplyOut::Loaded { base, applied: self.applied, is_replaced: false });
    }

    /// Installs `machine` and cancels all work on the old state. `checkpoint` is the checkpoint that `machine` was loaded from.
    fn set_state(&mut self, machine: Machine, checkpoint: Option<(CheckpointIndex, Arc<Root>)>) {
        self.machine = machine;
        self.restart_read();
        self.queue.clear();
        self.cursor = Cursor::default();
        let abandoned = self.checkpointer.on_loaded(self.now, checkpoint);
        if let Some(index) = self.snapshot_writer.take().map(|writer| writer.base().index).or(abandoned) {
            self.notify_order(ApplyOut::SnapshotFailed { index });
        }
        self.notify_order(ApplyOut::Store(StoreIn::Scrub(self.checkpointer.root.clone())));
        self.restart_paging();
    }

    /// Replaces the state by the loaded one, unless the current state is newer.
    fn replace_state(&mut self, base: Base, mut machine: Machine, checkpoint: Option<(CheckpointIndex, Arc<Root>)>) {
        tracing::info!(index = %base.index, "the state is loaded from its snapshot");
        if !self.stateless && base.index <= self.applied {
            return self.keep_state(base);
        }
        machine.inherit_settings(&self.machine);
        self.checkpointer.on_snapshot(base.index);
        self.set_state(machine, checkpoint);
        (self.loader, self.stateless, self.transfers.has_dropped_state, self.transfers.needs_full_state) =
            (None, false, false, false);
        (self.applied, self.last_applied) = (base.index, base);
        self.announce_level();
        self.ticks = self.ticks.max(base.ticks);
        self.machine.on_become_leader(self.ticks);
        // The snapshot includes the effects of every command that the local edges had in the log up to its index.
        for edge_id in 0..self.channels.edges.len() as u8 {
            let origin = Origin::new(self.node_id, edge_id, self.boot);
            let up_to = self.machine.core().applied_sequence(origin);
            self.applied_sequences.push((edge_id, up_to));
            self.deferred_reads[usize::from(edge_id)].advance_to(up_to);
            self.pending_resets.push((edge_id, up_to + 1));
        }
        self.notify_order(ApplyOut::Loaded { base, applied: base.index, is_replaced: true });
        // Report now: order keeps commands until they are reported as applied, and the next batch may not come soon.
        let (applied_sequences, size) =
            (std::mem::take(&mut self.applied_sequences), self.machine.update_size_estimate());
        self.notify_order(ApplyOut::Applied { index: base.index, applied_sequences, state_size: size });
    }
}
