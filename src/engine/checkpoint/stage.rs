//! Dispatches the checkpoint stage's input to its components, and gives each of them a bounded
//! amount of work per turn.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::{Disk, DiskEvent, Turn};
use quorate_base::{ClusterId, Nanos};
use quorate_observe::{Task, Throttle};
use quorate_tables::checkpoint::ColdLeaves;
use quorate_wal::message::Base;
use quorate_wal::pages::Root;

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

/// The stage's ends of its channels to and from the order stage and the apply stage.
#[derive(Debug)]
pub struct CheckpointChannels {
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
    to_order: Tx<CheckpointOut>,
    to_apply: Tx<StateRequest>,
    log_throttle: Throttle<()>,
}

impl Context {
    /// If a log line of this kind may be written now, returns the number of such lines that were
    /// suppressed.
    pub fn throttle(&mut self, kind: &'static str) -> Option<u64> {
        self.log_throttle.record(self.now, kind, ())
    }

    pub fn send_to_order(&mut self, message: CheckpointOut) {
        self.to_order.send_or_queue(message);
    }

    pub fn send_to_apply(&mut self, request: StateRequest) {
        self.to_apply.send_or_queue(request);
    }
}

/// The input that waits for the next turn.
struct Inbox {
    from_order: Rx<CheckpointIn>,
    from_apply: Rx<StateEvent>,
    from_disk: VecDeque<DiskEvent>,
}

/// The checkpoint stage.
pub struct CheckpointStage {
    cx: Context,
    inbox: Inbox,
    disk: DiskQueue,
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

impl CheckpointStage {
    /// Creates the stage. `seed` chooses the extent at which the scrubber starts.
    pub fn new(
        config: CheckpointConfig,
        cluster: ClusterId,
        files: PageFiles,
        seed: u64,
        channels: CheckpointChannels,
    ) -> CheckpointStage {
        let (to_order, from_order) = channels.order;
        let (to_apply, from_apply) = channels.apply;
        let mut pages = PageWriter::new(cluster, config.extent_bytes, files);
        pages.volume = config.volume.clone();

        CheckpointStage {
            inbox: Inbox { from_order, from_apply, from_disk: VecDeque::new() },
            disk: DiskQueue::default(),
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
                to_order,
                to_apply,
                log_throttle: Throttle::default(),
            },
        }
    }

    /// Whether this event completes an operation of the checkpoint stage, and not one of the WAL
    /// stage.
    pub fn owns(event: &DiskEvent) -> bool {
        DiskQueue::owns(event)
    }

    pub fn on_disk(&mut self, event: DiskEvent) {
        self.inbox.from_disk.push_back(event);
    }

    /// Whether input is waiting for the next turn.
    #[inline]
    pub fn has_work(&self) -> bool {
        let Inbox { from_order, from_apply, from_disk } = &self.inbox;
        !(from_disk.is_empty() && from_order.is_empty() && from_apply.is_empty())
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

        while let Some(event) = self.inbox.from_apply.try_recv() {
            self.on_state_event(event);
        }
        while let Some(message) = self.inbox.from_order.try_recv() {
            self.on_message(message);
        }
        while let Some(event) = self.inbox.from_disk.pop_front() {
            self.complete(event);
        }

        let deadline = self.poll_components();
        self.cx.reads.submit(&mut self.disk);
        self.disk.submit(disk);
        self.publish_metrics();

        let is_flushed = self.cx.to_order.flush() & self.cx.to_apply.flush();
        let retry_at = if is_flushed { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
        Turn { has_more_work: deadline <= now, deadline: deadline.min(retry_at).max(now) }
    }

    fn on_message(&mut self, message: CheckpointIn) {
        let cx = &mut self.cx;
        match message {
            CheckpointIn::Load { base, root, kind } => self.begin_load(base, root, kind),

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

    fn begin_load(&mut self, base: Base, root: Arc<Root>, kind: LoadKind) {
        // A transfer continues after the load of a local checkpoint.
        if kind == LoadKind::Received {
            self.receiver.cancel(&mut self.cx);
        }

        assert!(self.load.is_none(), "two checkpoints are loaded at once");
        self.load = Some(Load::new(base, root, kind));
        self.cx.reads.lost_offsets.clear();
        self.cx.send_to_apply(StateRequest::Pause(base));
    }

    fn on_state_event(&mut self, event: StateEvent) {
        let can_checkpoint = self.can_checkpoint();
        let cx = &mut self.cx;
        let checkpointer = &mut self.checkpointer;

        match event {
            StateEvent::Found(id, found) => self.repair_server.on_found(id, found, checkpointer),
            StateEvent::Replaced => self.pending_replacements -= 1,
            _ if self.pending_replacements > 0 => {}

            StateEvent::Paused { has_state } => self.on_paused(has_state),
            StateEvent::Kept => {
                let load = self.load.take().expect("a load was requested");
                checkpointer.schedule.on_disk(load.base.index);
            }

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
            StateEvent::WantAll => self.pager.preload_first(),
            StateEvent::SpillBlocked => {
                cx.pages.volume.lacks_page_space.set(1);
                cx.pages.reclaim(0);
            }
            StateEvent::Cold(cold) => self.cold_leaves = Some(cold),
            StateEvent::Marked(offsets) => self.repairer.on_marked(&offsets, &mut self.pager),
        }
    }

    fn on_paused(&mut self, has_state: bool) {
        let load = self.load.as_mut().expect("only a load pauses the apply stage");
        load.is_paused = true;

        // Memory may be too low for the inner nodes of two states.
        let is_memory_low = self.checkpointer.schedule.progress.is_memory_low;
        load.has_dropped_state = has_state && load.kind == LoadKind::Received && is_memory_low;
        if load.has_dropped_state {
            self.replace_state(None);
        }
    }

    /// Passes a completed disk operation to the component that has started it.
    fn complete(&mut self, event: DiskEvent) {
        let Some((op, result)) = self.disk.complete(event) else { return };

        let cx = &mut self.cx;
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
        self.deliver_reads();
        self.send_loaded_leaves();

        let mut deadline = self.poll_load();
        deadline = deadline.min(self.poll_senders());
        self.mark_damaged_extents();
        deadline = deadline.min(self.poll_receiver());
        deadline = deadline.min(self.poll_repairs());
        deadline = deadline.min(self.poll_checkpoint());
        deadline = deadline.min(self.poll_pager());
        deadline = deadline.min(self.poll_pages());
        deadline =
            deadline.min(self.scrubber.poll(self.cx.now, &self.checkpointer, &mut self.disk));

        if self.cx.reads.has_work() { self.cx.now } else { deadline }
    }

    /// Offers each completed read to the components. They ignore the reads of others.
    fn deliver_reads(&mut self) {
        let cx = &mut self.cx;
        while let Some((id, bytes)) = cx.reads.pop_completed() {
            if self.pager.on_read(cx, id, &bytes) {
                continue;
            }

            if let Some(load) = &mut self.load {
                load.on_read(cx, id, &bytes);
            }
            self.senders.on_read(cx, id, &bytes);
            self.receiver.on_read(cx, id, &bytes);
            self.checkpointer.on_read(cx, id, &bytes);
            self.repairer.on_read(cx.now, &mut self.pager, id, &bytes);
            self.fetcher.on_read(cx, id, &bytes);
            self.repair_server.on_read(cx, id, &bytes);
        }
    }

    fn send_loaded_leaves(&mut self) {
        let offsets = std::mem::take(&mut self.pager.completed_offsets);
        if offsets.is_empty() {
            return;
        }

        self.repairer.on_loaded(&offsets);
        self.checkpointer.wake();

        let leaves = self.pager.loader.take_loaded();
        self.cx.send_to_apply(StateRequest::Install { leaves, offsets });
    }

    fn poll_senders(&mut self) -> Nanos {
        if self.cx.pages.volume.lacks_page_space.read() > 0 {
            self.senders.end_obsolete(&self.cx.pages);
        }
        self.senders.poll(&mut self.cx)
    }

    fn mark_damaged_extents(&mut self) {
        // Damage that a load finds concerns the checkpoint that is being loaded.
        while self.load.is_none()
            && let Some(extent) = self.cx.reads.damaged_extents.pop_first()
        {
            self.checkpointer.on_damaged(extent);
        }
    }

    fn poll_receiver(&mut self) -> Nanos {
        // A received checkpoint builds on the local one, so it waits until the apply stage has
        // installed that.
        if self.load.is_none() && self.pending_replacements == 0 {
            self.receiver.poll(&mut self.cx, &mut self.checkpointer)
        } else {
            Nanos::MAX
        }
    }

    fn poll_repairs(&mut self) -> Nanos {
        let cx = &mut self.cx;
        let load_kind = self.load.as_ref().map(|load| load.kind);

        let repairer_at = self.repairer.poll(cx, &mut self.checkpointer, &mut self.pager);
        let fetcher_at = self.fetcher.poll(cx, &mut self.repair_server, load_kind);
        let server_at = self.repair_server.poll(cx, &self.checkpointer);
        repairer_at.min(fetcher_at).min(server_at)
    }

    fn poll_pager(&mut self) -> Nanos {
        // Loaded leaves cannot be evicted while they wait in the channel.
        if self.cx.to_apply.free_slots() == 0 {
            return self.cx.now.plus(channel::RETRY_INTERVAL);
        }
        self.pager.poll(&mut self.cx, &self.checkpointer)
    }

    fn poll_pages(&mut self) -> Nanos {
        let cx = &mut self.cx;
        let deadline = cx.pages.poll(cx.now, &mut self.disk);
        for message in cx.pages.outbox.drain(..) {
            cx.to_order.send_or_queue(message);
        }
        deadline
    }

    fn poll_checkpoint(&mut self) -> Nanos {
        let can_begin = self.can_checkpoint();
        let checkpointer = &mut self.checkpointer;
        let needs_index = self.cold_leaves.is_some()
            || checkpointer.index.is_searching()
            || self.pager.is_preloading_first();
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
            Ok(None) => return load.deadline(self.cx.now),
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
