//! Dispatches the storage stage's input to its components, and gives each of them a bounded amount
//! of work per turn.

use std::collections::VecDeque;

use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::{Disk, DiskEvent, Turn};
use quorate_base::{ClusterId, Nanos};
use quorate_observe::{Task, Throttle};
use quorate_tables::checkpoint::ColdLeaves;

use crate::CheckpointConfig;
use crate::checkpointer::Checkpointer;
use crate::disk::{DiskQueue, Op};
use crate::loader::{Load, LoadedCheckpoint};
use crate::message::{CheckpointIn, CheckpointOut, LoadKind, StateEvent, StateRequest};
use crate::pager::Pager;
use crate::pages::PageWriter;
use crate::reads::PageReads;
use crate::repair::{Fetcher, LeafRepairer, RepairServer};
use crate::scrubber::Scrubber;
use crate::snapshot_files::PageFiles;
use crate::transfers::{Receiver, Senders};

#[derive(Debug)]
pub struct StorageChannels {
    pub order: (Tx<CheckpointOut>, Rx<CheckpointIn>),
    pub apply: (Tx<StateRequest>, Rx<StateEvent>),
}

/// What all components of the stage use.
pub(crate) struct Context {
    /// The time of this turn.
    pub now: Nanos,
    pub config: CheckpointConfig,
    pub reads: PageReads,
    pub pages: PageWriter,
    channels: StorageChannels,
    log_throttle: Throttle<()>,
}

impl Context {
    /// If a log line of this kind may be written now, returns the number of such lines that were
    /// suppressed.
    pub fn throttle(&mut self, kind: &'static str) -> Option<u64> {
        self.log_throttle.record(self.now, kind, ())
    }

    pub fn send_to_order(&mut self, message: CheckpointOut) {
        self.channels.order.0.send_or_queue(message);
    }

    pub fn send_to_apply(&mut self, request: StateRequest) {
        self.channels.apply.0.send_or_queue(request);
    }
}

/// The storage stage.
pub struct Storage {
    cx: Context,
    disk: DiskQueue,
    disk_events: VecDeque<DiskEvent>,
    load: Option<Load>,
    /// The number of `Replace` requests that the apply stage has not confirmed. Until it has, its
    /// events refer to an old state.
    pending_replacements: usize,
    /// Whether the apply stage waits for the response to a `CheckpointRequested`.
    owes_continue: bool,
    checkpointer: Checkpointer,
    pager: Pager,
    /// Candidates for eviction. They wait here while the index is being built after a load.
    cold_leaves: Option<ColdLeaves>,
    scrubber: Scrubber,
    repairer: LeafRepairer,
    fetcher: Fetcher,
    repair_server: RepairServer,
    senders: Senders,
    receiver: Receiver,
}

impl Storage {
    /// Creates the stage. `seed` chooses the extent at which the scrubber starts.
    pub fn new(
        config: CheckpointConfig,
        cluster: ClusterId,
        files: PageFiles,
        seed: u64,
        channels: StorageChannels,
    ) -> Storage {
        let mut pages = PageWriter::new(cluster, config.extent_bytes, files);
        pages.volume = config.volume.clone();
        Storage {
            disk: DiskQueue::default(),
            disk_events: VecDeque::new(),
            load: None,
            pending_replacements: 0,
            owes_continue: false,
            checkpointer: Checkpointer::new(&config),
            pager: Pager::default(),
            cold_leaves: None,
            scrubber: Scrubber::new(config.limits.scrub_period, seed),
            repairer: LeafRepairer::default(),
            fetcher: Fetcher::default(),
            repair_server: RepairServer::default(),
            senders: Senders::default(),
            receiver: Receiver::default(),
            cx: Context {
                now: Nanos(0),
                config,
                reads: PageReads::default(),
                pages,
                channels,
                log_throttle: Throttle::default(),
            },
        }
    }

    /// Whether this event completes an operation of the storage stage, and not one of the store
    /// stage.
    pub fn owns(event: &DiskEvent) -> bool {
        DiskQueue::owns(event)
    }

    pub fn on_disk(&mut self, event: DiskEvent) {
        self.disk_events.push_back(event);
    }

    /// Whether input is waiting for the next turn.
    #[inline]
    pub fn has_work(&self) -> bool {
        let StorageChannels { order, apply } = &self.cx.channels;
        !(self.disk_events.is_empty() && order.1.is_empty() && apply.1.is_empty())
    }

    /// Describes the work in progress.
    pub fn describe_progress(&self) -> String {
        let load = self.load.as_ref().map(|load| load.base.index);
        let checkpoint = self.checkpointer.active_index();
        format!(
            "storage: loading {load:?}, saving {checkpoint:?}, {}, {}",
            self.cx.pages.describe(),
            self.disk.describe()
        )
    }

    pub fn turn(&mut self, now: Nanos, disk: &mut impl Disk) -> Turn {
        self.cx.now = now;
        while let Some(event) = self.cx.channels.apply.1.try_recv() {
            self.on_state_event(event);
        }
        while let Some(message) = self.cx.channels.order.1.try_recv() {
            self.on_message(message);
        }
        while let Some(event) = self.disk_events.pop_front() {
            self.complete(event);
        }
        let deadline = self.poll_components();
        self.cx.reads.submit(&mut self.disk);
        self.disk.submit(disk);
        self.publish_metrics();
        let is_flushed = self.cx.channels.order.0.flush() & self.cx.channels.apply.0.flush();
        let retry_at = if is_flushed { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
        Turn { has_more_work: deadline <= now, deadline: deadline.min(retry_at).max(now) }
    }

    fn on_message(&mut self, message: CheckpointIn) {
        let cx = &mut self.cx;
        match message {
            CheckpointIn::Load { base, root, kind } => {
                // A transfer continues after the load of a local checkpoint.
                if kind == LoadKind::Received {
                    self.receiver.cancel(cx);
                }
                assert!(self.load.is_none(), "two checkpoints are loaded at once");
                self.load = Some(Load::new(base, root, kind));
                cx.reads.lost_offsets.clear();
                cx.send_to_apply(StateRequest::Pause(base));
            }
            CheckpointIn::Checkpoint { newer_than } => {
                self.checkpointer.schedule.request(newer_than)
            }
            CheckpointIn::CheckpointConfirmed { is_sole_voter } => {
                self.checkpointer.on_confirmed(is_sole_voter)
            }
            CheckpointIn::CheckpointDue { attempt_id, bytes } => {
                cx.pages.set_due_bytes(attempt_id, bytes)
            }
            CheckpointIn::Unthrottle => cx.pages.is_stopping = true,
            CheckpointIn::Reclaim => cx.pages.reclaim(cx.config.limits.spare_page_bytes),
            CheckpointIn::KeepRoot(index) => cx.pages.root_files.keep(index),
            CheckpointIn::RemoveRoot(index) => {
                cx.pages.remove_root(index);
                self.checkpointer.schedule.on_space_freed();
            }
            CheckpointIn::ReceiveDelta { attempt_id, base } => {
                self.receiver.restart(cx, attempt_id, base)
            }
            CheckpointIn::DeltaPart(part) => self.receiver.on_part(cx, part),
            CheckpointIn::DiscardReceived(index) => {
                self.receiver.cancel(cx);
                if self.checkpointer.active_index() != Some(index) {
                    cx.pages.root_files.discard(index);
                }
            }
            CheckpointIn::SendDeltaPart { to, root, since, part } => {
                self.senders.on_request(cx, to, root, since, part)
            }
            CheckpointIn::LeavesDamaged(leaves) => {
                leaves.into_iter().for_each(|(root, leaf)| self.fetcher.on_reported(cx, root, leaf))
            }
            CheckpointIn::LeafRequest { from, id, request } => {
                self.repair_server.on_request(Some(from), id, &request)
            }
            CheckpointIn::LeafResponse { from, id, bytes } => {
                cx.config.volume.checkpoints.repair_bytes.add(bytes.len() as u64);
                self.fetcher.on_response(cx, Some(from), id, bytes)
            }
        }
    }

    fn on_state_event(&mut self, event: StateEvent) {
        let can_checkpoint = self.can_checkpoint();
        let cx = &mut self.cx;
        let checkpointer = &mut self.checkpointer;
        match event {
            StateEvent::Found(id, found) => self.repair_server.on_found(id, found, checkpointer),
            StateEvent::Replaced => self.pending_replacements -= 1,
            _ if self.pending_replacements > 0 => {}
            StateEvent::Paused { has_state } => {
                let load = self.load.as_mut().expect("only a load pauses the apply stage");
                load.is_paused = true;
                // Memory may be too low for the inner nodes of two states.
                load.has_dropped_state = has_state
                    && load.kind == LoadKind::Received
                    && checkpointer.schedule.progress.is_memory_low;
                if load.has_dropped_state {
                    self.replace_state(None);
                }
            }
            StateEvent::Kept => checkpointer
                .schedule
                .on_disk(self.load.take().expect("a load was requested").base.index),
            StateEvent::Progress(progress) => checkpointer.schedule.on_progress(cx.now, progress),
            StateEvent::CheckpointRequested { index } => {
                checkpointer.schedule.request(index.prev());
                self.owes_continue = true;
            }
            StateEvent::CheckpointBegun(base, start) => {
                checkpointer.on_begun(cx, base, *start, can_checkpoint)
            }
            StateEvent::Changed(changed) => checkpointer.on_changed(cx, changed),
            StateEvent::Pinned(found) => self.pager.request(&checkpointer.on_pinned(found), &[]),
            StateEvent::Want { leaves, urgent } => self.pager.request(&leaves, &urgent),
            StateEvent::SpillBlocked => {
                cx.pages.volume.lacks_page_space.set(1);
                cx.pages.reclaim(0);
            }
            StateEvent::Cold(cold) => self.cold_leaves = Some(cold),
            StateEvent::Marked(offsets) => self.repairer.on_marked(&offsets, &mut self.pager),
        }
    }

    /// Passes a completed disk operation to the component that has started it.
    fn complete(&mut self, event: DiskEvent) {
        let (cx, Some((op, result))) = (&mut self.cx, self.disk.complete(event)) else { return };
        match op {
            Op::Write(step) => cx.pages.on_disk(step, result, &mut self.disk),
            Op::Read(id, part) => {
                if let Err(fault) = &result
                    && let Some(suppressed) = cx.throttle("read error")
                {
                    tracing::warn!(suppressed, "{fault}");
                }
                cx.reads.on_part_read(id, part, result)
            }
            Op::Scrub(extent) => self.scrubber.on_read(cx, &mut self.checkpointer, extent, result),
        }
    }

    /// A local checkpoint must wait while another state is received or loaded, and while the
    /// history is incomplete.
    fn can_checkpoint(&self) -> bool {
        self.load.is_none()
            && !self.receiver.is_receiving()
            && !self.checkpointer.schedule.progress.has_lost_history
    }

    /// Returns the time at which a component has more work.
    fn poll_components(&mut self) -> Nanos {
        while let Some((id, bytes)) = self.cx.reads.pop_completed() {
            if !self.pager.on_read(&self.cx, id, &bytes) {
                self.load.iter_mut().for_each(|load| load.on_read(&mut self.cx, id, &bytes));
                self.senders.on_read(&mut self.cx, id, &bytes);
                self.receiver.on_read(&mut self.cx, id, &bytes);
                self.checkpointer.on_read(&mut self.cx, id, &bytes);
                self.repairer.on_read(self.cx.now, &mut self.pager, id, &bytes);
                self.fetcher.on_read(&mut self.cx, id, &bytes);
                self.repair_server.on_read(&mut self.cx, id, &bytes);
            }
        }
        let offsets = std::mem::take(&mut self.pager.completed_offsets);
        if !offsets.is_empty() {
            self.repairer.on_loaded(&offsets);
            self.checkpointer.wake();
            self.cx.send_to_apply(StateRequest::Install {
                leaves: self.pager.loader.take_loaded(),
                offsets,
            });
        }
        let mut deadline = self.poll_load();
        let cx = &mut self.cx;
        let checkpointer = &mut self.checkpointer;
        if cx.pages.volume.lacks_page_space.read() > 0 {
            self.senders.end_obsolete(&cx.pages);
        }
        deadline = deadline.min(self.senders.poll(cx));
        // Damage that a load finds concerns the checkpoint that is being loaded.
        while self.load.is_none()
            && let Some(extent) = cx.reads.damaged_extents.pop_first()
        {
            checkpointer.on_damaged(extent);
        }
        // A received checkpoint builds on the local one, so it waits until the apply stage has
        // installed that.
        if self.load.is_none() && self.pending_replacements == 0 {
            deadline = deadline.min(self.receiver.poll(cx, checkpointer));
        }
        deadline = deadline.min(self.repairer.poll(cx, checkpointer, &mut self.pager));
        deadline = deadline.min(self.fetcher.poll(
            cx,
            &mut self.repair_server,
            self.load.as_ref().map(|load| load.kind),
        ));
        deadline = deadline.min(self.repair_server.poll(cx, checkpointer));
        deadline = deadline.min(self.poll_checkpoint());

        let cx = &mut self.cx;
        let checkpointer = &self.checkpointer;
        // Loaded leaves cannot be evicted while they wait in the channel.
        deadline = deadline.min(match cx.channels.apply.0.free_slots() {
            0 => cx.now.plus(channel::RETRY_INTERVAL),
            _ => self.pager.poll(cx, checkpointer),
        });
        deadline = deadline.min(cx.pages.poll(cx.now, &mut self.disk));
        cx.pages.outbox.drain(..).for_each(|message| cx.channels.order.0.send_or_queue(message));
        deadline = deadline.min(self.scrubber.poll(cx.now, checkpointer, &mut self.disk));
        if cx.reads.has_work() { cx.now } else { deadline }
    }

    fn poll_checkpoint(&mut self) -> Nanos {
        let can_begin = self.can_checkpoint();
        let checkpointer = &mut self.checkpointer;
        let needs_index = self.cold_leaves.is_some() || checkpointer.index.is_searching();
        let deadline = checkpointer.poll(&mut self.cx, &mut self.scrubber, can_begin, needs_index);
        if std::mem::take(&mut self.owes_continue) {
            self.cx.send_to_apply(StateRequest::Continue);
        }
        if let Some(mut cold) = self.cold_leaves.take_if(|_| checkpointer.index.has_index()) {
            checkpointer.index.locate(&mut cold);
            self.cx.send_to_apply(StateRequest::Evict(cold));
        }
        deadline
    }

    fn poll_load(&mut self) -> Nanos {
        let Some(load) = self.load.as_mut().filter(|load| load.is_paused) else {
            return Nanos::MAX;
        };
        let base = load.base;
        let kind = load.kind;
        let has_dropped_state = load.has_dropped_state;
        match load.step(&mut self.cx) {
            Ok(None) => return if load.has_work() { self.cx.now } else { Nanos::MAX },
            Ok(Some(loaded)) => {
                tracing::info!(index = %base.index, "the state is loaded from its checkpoint");
                self.receiver.needs_full_state = false;
                self.replace_state(Some(loaded));
                self.repairer.is_last_resort = kind == LoadKind::LastResort;
            }
            Err(error) => {
                self.receiver.needs_full_state |= self.checkpointer.root.is_some();
                self.cx.send_to_apply(StateRequest::Resume);
                self.cx.send_to_order(CheckpointOut::LoadFailed { base, error, has_dropped_state });
            }
        }
        self.load = None;
        Nanos::MAX
    }

    /// Gives the apply stage another state, or none, and cancels all work on the old state.
    fn replace_state(&mut self, loaded: Option<LoadedCheckpoint>) {
        let cx = &mut self.cx;
        let (state, checkpoint) =
            loaded.map(|loaded| (Box::new(loaded.state), (loaded.index, loaded.root))).unzip();
        self.checkpointer.on_loaded(cx, checkpoint);
        self.checkpointer.schedule.progress.has_lost_history =
            state.as_ref().is_some_and(|state| state.machine.lost_history().is_some());
        self.pager = Pager::default();
        if state.as_ref().is_some_and(|state| state.machine.evicted_count() > 0) {
            self.pager.preload_at(cx.now.plus(cx.config.limits.preload_delay));
        }
        self.cold_leaves = None;
        self.repairer = LeafRepairer::default();
        self.pending_replacements += 1;
        cx.send_to_apply(StateRequest::Replace(state));
    }

    fn publish_metrics(&self) {
        let volume = &self.cx.config.volume;
        let index = &self.checkpointer.index;
        let counters = &volume.checkpoints;
        if self.checkpointer.active_index().is_some() {
            volume.pacer.mark(Task::Checkpoint, self.cx.now);
        }
        volume.is_receiving.set(self.receiver.is_receiving().into());
        counters.used_bytes.set(index.size_bytes());
        counters.damaged_extents.set(index.damaged_count() as u64);
        if counters.damaged_leaves.read() != self.repairer.corrupt_count() {
            let locations =
                self.checkpointer.root.as_ref().map(|root| self.repairer.corrupt_locations(root));
            volume.damage().locations = locations.unwrap_or_default();
            counters.damaged_leaves.set(self.repairer.corrupt_count());
        }
    }
}

#[cfg(test)]
mod tests;
