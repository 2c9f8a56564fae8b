//! Writes this node's checkpoints, and keeps the index of the newest one.

mod schedule;

use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_tables::PrefetchSet;
use quorate_tables::checkpoint::{
    ChangedLeaves, CheckpointIndex, CheckpointStart, CheckpointWriter, FoundLeaves, TableReplaced,
    WriteStep,
};
use quorate_wal::message::Base;
use quorate_wal::pages::{Extent, Root};
use schedule::Schedule;
use tracing::Span;

use crate::CheckpointConfig;
use crate::message::{CheckpointOut, StateProgress, StateRequest};
use crate::pages::{Outcome, Plan};
use crate::reads::ReadScheduler;
use crate::scrubber::Scrubber;
use crate::stage::Context;

const STEPS_PER_TURN_MAX: u64 = 6;

#[derive(Default)]
pub struct Checkpointer {
    /// The metadata of the newest checkpoint, including the location of each leaf.
    pub index: CheckpointIndex,
    pub root: Option<Arc<Root>>,
    pub schedule: Schedule,
    /// Whether the apply stage has yet to answer a `BeginCheckpoint`.
    is_beginning: bool,
    active: Option<ActiveCheckpoint>,
    /// The number of `CheckpointStarted` messages that the order stage has not confirmed.
    unconfirmed_starts: usize,
    is_sole_voter: bool,
    /// If set, further checkpoints would not replace the damaged extents.
    pub has_lost_leaves: bool,
    /// The last `DirtyLimit` that was sent to the apply stage.
    dirty_limit: u64,
    last_step_at: Nanos,
}

struct ActiveCheckpoint {
    base: Base,
    writer: CheckpointWriter,
    /// Reads the previous checkpoint for the writer.
    reads: Option<ReadScheduler>,
    is_frequent: bool,
    phase: Phase,
    total_bytes: u64,
    written_bytes: u64,
    span: Span,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Planning,
    Writing,
    /// The `PageWriter` has all extents and the root.
    Sealing,
}

impl ActiveCheckpoint {
    fn plan(&self, cx: &Context, is_sole_voter: bool) -> Plan {
        // While the checkpoint is written, allow the log to grow by at least a quarter of the
        // checkpoint's size. The first checkpoint after a long interval is large, and a fixed
        // allowance would slow down writes abruptly.
        let allowance_bytes = cx.config.limits.log_allowance_bytes.max(self.total_bytes / 4);

        Plan {
            total_bytes: self.total_bytes,
            log_allowance_bytes: self.is_frequent.then_some(allowance_bytes),
            // Frequent checkpoints use much of the disk's bandwidth. If peers can repair damage,
            // the scrubber verifies their extents later.
            verifies_writes: !self.is_frequent || is_sole_voter,
        }
    }
}

impl Checkpointer {
    pub fn new(config: &CheckpointConfig) -> Checkpointer {
        let index = CheckpointIndex::new(config.extent_bytes);
        let schedule = Schedule::new(config.limits);
        Checkpointer { index, schedule, ..Checkpointer::default() }
    }

    /// The log index of the checkpoint that is being written.
    pub fn active_index(&self) -> Option<Index> {
        self.active.as_ref().map(|active| active.base.index)
    }

    /// Continues with another state. `checkpoint` is the checkpoint that the state was loaded from.
    pub fn on_loaded(
        &mut self,
        cx: &mut Context,
        checkpoint: Option<(CheckpointIndex, Arc<Root>)>,
    ) {
        self.abandon(cx);
        let (index, root) = checkpoint.unzip();
        self.index = index.unwrap_or_else(|| CheckpointIndex::new(cx.config.extent_bytes));
        if let Some(root) = &root {
            self.schedule.on_disk(root.index);
        }
        self.root = root;

        self.is_beginning = false;
        self.schedule.started_at = cx.now;
        self.schedule.on_progress(cx.now, StateProgress::default());
    }

    /// Marks an extent as damaged. Returns false if the newest checkpoint does not use it. Compares
    /// the whole `Extent`, because another checkpoint may use the same number for different
    /// contents.
    pub fn on_damaged(&mut self, extent: Extent) -> bool {
        let is_used =
            self.root.as_ref().is_some_and(|root| root.extent(extent.number) == Some(extent));
        if is_used {
            self.index.on_damaged_extent(extent.number);
        }
        is_used
    }

    /// Requests a checkpoint to replace the damaged extents.
    pub fn request_repair(&mut self) {
        self.schedule.is_requested |=
            self.active.is_none() && self.index.damaged_count() > 0 && !self.has_lost_leaves;
    }

    /// Resumes the writer after a leaf has been loaded or found damaged.
    pub fn wake(&mut self) {
        if let Some(active) = &mut self.active {
            active.writer.wake();
        }
    }

    /// Starts writing the state at `base`. `is_allowed` is false if a transfer or a load has begun
    /// since the request.
    pub fn on_begun(
        &mut self,
        cx: &mut Context,
        base: Base,
        start: CheckpointStart,
        is_allowed: bool,
    ) {
        self.is_beginning = false;
        let disk_limit = cx.config.volume.checkpoint_max();
        let writer = CheckpointWriter::begin(&mut self.index, start, base.index.0, disk_limit);
        if !is_allowed || base.index <= self.schedule.newest_index {
            self.schedule.is_requested = true;
            return writer.abandon(&mut self.index);
        }

        let span = tracing::error_span!("checkpoint", index = %base.index);
        tracing::debug!(parent: &span, log_bytes = self.schedule.progress.log_bytes, "started");

        let is_frequent = self.schedule.on_begun(cx.now, base.index);
        self.active = Some(ActiveCheckpoint {
            base,
            writer,
            reads: self.root.clone().map(ReadScheduler::new),
            is_frequent,
            phase: Phase::Planning,
            total_bytes: 0,
            written_bytes: 0,
            span,
        });

        self.unconfirmed_starts += 1;
        cx.send_to_order(CheckpointOut::CheckpointStarted { index: base.index });
    }

    pub fn on_confirmed(&mut self, is_sole_voter: bool) {
        self.unconfirmed_starts -= 1;
        self.is_sole_voter = is_sole_voter;
    }

    pub fn on_changed(&mut self, cx: &mut Context, changed: Result<ChangedLeaves, TableReplaced>) {
        match (&mut self.active, changed) {
            (Some(active), Ok(changed)) => active.writer.on_changed(changed),
            _ => self.abandon(cx),
        }
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        if let Some(ActiveCheckpoint { writer, reads: Some(reads), .. }) = &mut self.active
            && reads.on_read(writer, &mut cx.reads, read_id, bytes).is_err()
        {
            writer.end_read();
        }
    }

    /// Returns the leaves that must be loaded before the cleaner can move them.
    pub fn on_pinned(&mut self, found: FoundLeaves) -> PrefetchSet {
        self.active
            .as_mut()
            .map(|active| active.writer.on_pinned(&self.index, found))
            .unwrap_or_default()
    }

    /// Does a bounded amount of work, and returns the time of the next poll. `needs_index` means
    /// that eviction, a repair or the replay waits for the index, which is built lazily after a load.
    pub fn poll(
        &mut self,
        cx: &mut Context,
        scrubber: &mut Scrubber,
        can_begin: bool,
        needs_index: bool,
    ) -> Nanos {
        self.follow_writes(cx, scrubber);

        // The replay at startup has priority unless memory is low, because clients wait for it.
        let is_deferred =
            !self.schedule.progress.has_replayed && !self.schedule.has_memory_pressure();
        let may_merge = needs_index || !is_deferred;

        for _ in 0..self.steps_per_turn(cx) {
            if self.can_step(cx, may_merge) && self.next_step_at(cx) <= cx.now {
                self.last_step_at = cx.now;
                self.step(cx);
            }
        }

        if let Some(ActiveCheckpoint { writer, reads: Some(reads), .. }) = &mut self.active {
            reads.start_reads(writer, &mut cx.reads);
        }
        self.update_dirty_limit(cx, can_begin);

        if self.can_step(cx, may_merge) {
            self.next_step_at(cx).max(cx.now)
        } else if can_begin && !is_deferred {
            self.begin_if_due(cx)
        } else {
            Nanos::MAX
        }
    }

    fn can_step(&self, cx: &Context, may_merge: bool) -> bool {
        let Some(active) = &self.active else { return self.index.is_merging() && may_merge };

        let is_ready = self.unconfirmed_starts == 0 && active.phase != Phase::Sealing;
        is_ready && active.writer.has_work() && cx.pages.can_accept()
    }

    /// Asks the apply stage to begin a checkpoint if one is due. Returns the time of the next poll.
    fn begin_if_due(&mut self, cx: &mut Context) -> Nanos {
        if self.is_beginning || self.active.is_some() || self.index.is_merging() {
            return Nanos::MAX;
        }

        let due_at = self.schedule.due_at();
        if due_at > cx.now {
            return due_at;
        }

        self.is_beginning = true;
        cx.send_to_apply(StateRequest::BeginCheckpoint { newer_than: self.schedule.newest_index });
        Nanos::MAX
    }

    /// The writer pauses between its steps unless the log or the memory will soon need the
    /// checkpoint.
    fn next_step_at(&self, cx: &Context) -> Nanos {
        let is_urgent = cx.config.limits.nears_dirty_limit(&self.schedule.progress)
            || self.schedule.is_load_heavy(cx.now);
        let has_time = match &self.active {
            _ if is_urgent => false,
            Some(active) if active.phase == Phase::Planning => {
                cx.config.limits.can_plan_slowly(self.schedule.progress.log_bytes)
            }
            Some(_) => !cx.pages.is_behind(),
            None => false,
        };

        if has_time { cx.config.volume.next_step_at(cx.now, self.last_step_at) } else { cx.now }
    }

    /// The number of steps in one turn, which matters if the stage shares a thread. Until the
    /// checkpoint is planned and paced, the number rises with the growth of the log. Otherwise each
    /// checkpoint would take longer than the previous one.
    fn steps_per_turn(&self, cx: &Context) -> u64 {
        let catch_up_steps =
            self.schedule.progress.log_bytes / (cx.config.limits.log_allowance_bytes / 32).max(1);
        match &self.active {
            _ if self.schedule.has_memory_pressure() => STEPS_PER_TURN_MAX,
            Some(active) if active.phase == Phase::Planning => {
                catch_up_steps.clamp(1, STEPS_PER_TURN_MAX)
            }
            _ => 2,
        }
    }

    fn step(&mut self, cx: &mut Context) {
        let Some(active) = &mut self.active else { return self.index.merge() };

        match active.writer.step(&mut self.index) {
            WriteStep::More => {}
            WriteStep::Pin(leaves) => cx.send_to_apply(StateRequest::Pin(leaves)),
            WriteStep::Planned(total_bytes) => {
                active.phase = Phase::Writing;
                active.total_bytes = total_bytes;
                cx.config.volume.checkpoints.running_bytes.set(total_bytes);

                let plan = active.plan(cx, self.is_sole_voter);
                cx.pages.begin(cx.now, active.base, self.root.clone(), Some(plan));
            }
            WriteStep::Extent(number, block) => cx.pages.push(number, block),
            WriteStep::Done { manifest, extents } => {
                active.phase = Phase::Sealing;
                cx.pages.finish(extents, manifest);
            }
        }
    }

    /// Publishes the progress of the `PageWriter`, and ends the checkpoint if its root is sealed or
    /// a write has failed.
    fn follow_writes(&mut self, cx: &mut Context, scrubber: &mut Scrubber) {
        let Some(active) = self.active.as_mut().filter(|active| active.phase != Phase::Planning)
        else {
            return;
        };
        crate::spill::free_copied_spills(&mut active.writer, cx);

        let counters = &cx.config.volume.checkpoints;
        let written_bytes = cx.pages.written_bytes();
        counters.written_bytes.add(written_bytes - active.written_bytes);
        active.written_bytes = written_bytes;
        counters.running_done_bytes.set(written_bytes);

        match cx.pages.take_outcome() {
            Some(Outcome::Sealed { root, unverified_extents }) => {
                scrubber.on_checkpoint(&root, unverified_extents);
                self.commit(cx, root);
            }
            Some(Outcome::Failed) => self.abandon(cx),
            // The pace of the log is too slow when dirty leaves are about to stall writes.
            None if self.schedule.has_memory_pressure() => cx.pages.unthrottle(),
            None => {}
        }
    }

    /// The dirty leaves may exceed `dirty_bytes_max` in proportion to the checkpoint's progress, up
    /// to twice that limit. After a failed checkpoint, only the memory budget limits them, because
    /// deletions must proceed when the disk is full.
    fn update_dirty_limit(&mut self, cx: &mut Context, can_begin: bool) {
        let base_limit = cx.config.limits.dirty_bytes_max;
        let limit = match self.active {
            _ if self.schedule.has_failed || !can_begin => u64::MAX,
            Some(ActiveCheckpoint { total_bytes, written_bytes, .. })
                if self.schedule.progress.is_memory_low =>
            {
                let headroom = u128::from(base_limit) * u128::from(written_bytes.min(total_bytes))
                    / u128::from(total_bytes.max(1));
                base_limit + headroom as u64
            }
            _ => 2 * base_limit,
        };

        if std::mem::replace(&mut self.dirty_limit, limit) != limit {
            cx.send_to_apply(StateRequest::DirtyLimit(limit));
        }
    }

    fn take_active(&mut self, cx: &Context) -> Option<ActiveCheckpoint> {
        cx.config.volume.checkpoints.running_bytes.set(0);
        cx.config.volume.checkpoints.running_done_bytes.set(0);
        self.active.take()
    }

    fn commit(&mut self, cx: &mut Context, root: Arc<Root>) {
        let Some(ActiveCheckpoint { base, writer, written_bytes, span, .. }) = self.take_active(cx)
        else {
            return;
        };
        assert_eq!(root.index, base.index, "the root of another checkpoint was sealed");

        writer.commit(&mut self.index);
        self.root = Some(root.clone());
        self.schedule.on_disk(base.index);
        self.schedule.has_failed = false;

        if self.index.damaged_count() > 0 && !self.has_lost_leaves && !self.schedule.is_requested {
            self.schedule.retry_later(cx.now, written_bytes);
        }

        let elapsed = cx.now.since(self.schedule.started_at);
        tracing::debug!(parent: &span, elapsed_ms = elapsed.as_millis(), "completed");
        cx.config.volume.checkpoints.completed.add(1);
        cx.config.volume.checkpoint_times.record(elapsed);

        cx.pages.root_files.keep(base.index);
        let reader = cx.config.leaf_reader(&root);
        let saved_blocks = reader.clone().map(|reader| self.index.saved_blocks(reader));
        cx.send_to_apply(StateRequest::Commit(reader, saved_blocks));
        cx.send_to_order(CheckpointOut::CheckpointSaved { base, root });
    }

    /// Abandons the active checkpoint, if any, and schedules a retry.
    pub fn abandon(&mut self, cx: &mut Context) {
        let Some(ActiveCheckpoint { writer, written_bytes, span, .. }) = self.take_active(cx)
        else {
            return;
        };

        writer.abandon(&mut self.index);
        tracing::debug!(parent: &span, "abandoned");
        cx.config.volume.checkpoints.abandoned.add(1);

        self.schedule.retry_later(cx.now, written_bytes);
        self.schedule.has_failed = true;
        cx.pages.cancel();
        cx.send_to_order(CheckpointOut::CheckpointFailed);
    }
}
