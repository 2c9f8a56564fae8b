//! The WAL stage owns the log. It appends batches and acknowledges them when they are durable. It
//! also truncates, repairs and recycles the log, and writes the superblock.
//!
//! Several batches are in flight at a time. A batch is durable when its body and its frame (a page
//! that describes the batch) are written, and is acknowledged only when all earlier batches are
//! durable too. A truncation or log reset waits for all in-flight writes and then for the
//! superblock write. Until then, the freed space is not reused. A failed log write is fatal, so the
//! stage reports it and stops.
//!
//! `appender.rs` has the path of a batch from its arrival to its acknowledgement. Start there, and
//! then read [`WalWriter::turn`].

mod appender;
mod channels;
#[cfg(any(test, feature = "testing"))]
pub mod harness;
mod in_flight;
mod ops;
mod pacer;
mod reads;
mod repairs;
mod space;
mod superblock;
#[cfg(test)]
mod tests;
mod watermark;

use quorate_base::channel::{Rx, Tx};
use quorate_base::ports::{Disk, DiskEvent, DiskFault, Turn};
use quorate_base::{Block, Epoch, Index, Nanos};
use quorate_wal::Log;
use quorate_wal::message::{CheckpointPacing, WalIn, WalOut};

use self::appender::Appender;
use self::channels::Channels;
use self::ops::{DiskOps, Op};
use self::pacer::Pacer;
use self::reads::{FetchStep, Fetches};
use self::repairs::Damage;
use self::space::SegmentFiles;
use self::superblock::{LogReset, SuperblockWriter, Truncation};
use self::watermark::Watermark;

/// The WAL stage. It receives requests and disk completions, and passes them to its parts.
pub struct WalWriter {
    log: Log,
    channels: Channels,
    ops: DiskOps,
    appender: Appender,
    watermark: Watermark,
    superblock: SuperblockWriter,
    fetches: Fetches,
    damage: Damage,
    segments: SegmentFiles,
    /// The log below this index is no longer needed. Its segments are recycled, except those from
    /// the first batch in flight onwards.
    recycle_below: Index,
    /// Set while the checkpoint stage writes a checkpoint.
    pacer: Option<Pacer>,
    /// Whether a disk operation has completed since the last turn.
    has_events: bool,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running,
    /// The node is shutting down, so the stage accepts no more input.
    Closing,
    /// A write has failed. The stage does nothing more.
    Failed,
}

impl WalWriter {
    pub fn new(log: Log, rx: Rx<WalIn>, tx: Tx<WalOut>) -> WalWriter {
        WalWriter {
            channels: Channels::new(rx, tx),
            ops: DiskOps::default(),
            appender: Appender::new(&log),
            watermark: Watermark::new(log.durable(), log.commit()),
            superblock: SuperblockWriter::default(),
            fetches: Fetches::default(),
            damage: Damage::new(&log),
            segments: SegmentFiles::default(),
            recycle_below: Index(0),
            pacer: None,
            has_events: false,
            state: State::Running,
            log,
        }
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_events || self.channels.has_work()
    }

    /// Whether no operation is in flight, and no request or response is queued.
    pub fn is_idle(&self) -> bool {
        self.channels.is_empty() && !self.appender.has_queued() && self.ops.is_empty()
    }

    /// Describes the work in progress.
    pub fn describe_progress(&self) -> String {
        let blocked_request = self.channels.describe_blocked();
        format!("store: waits with {blocked_request}; {}; {:?}", self.ops.describe(), self.pacer)
    }

    /// Handles the new requests, starts the writes that may begin, and sends the responses.
    pub fn turn(&mut self, now: Nanos, disk: &mut impl Disk) -> Turn {
        self.has_events = false;
        if self.state == State::Failed {
            self.channels.flush();
            return Turn::IDLE;
        }

        let is_running = self.state == State::Running;
        if is_running {
            self.handle_requests(disk);
        }

        self.recycle();
        self.write_queued(now, disk);
        self.appender.report_durable(&self.log, &mut self.channels);

        self.ensure_spare_segment(now, disk);
        self.remove_unused_segment(disk);
        if self.damage.has_repairs() && !self.superblock.is_truncating() {
            self.damage.start_repairs(&mut self.log, &mut self.ops, disk);
        }
        let watermark_deadline = self.write_watermark_if_idle(now, disk);
        self.pace_checkpoint();

        self.channels.flush();
        let retry_at = self.segments.retry_at().min(self.channels.retry_at(now));
        Turn {
            has_more_work: self.channels.can_continue(is_running),
            deadline: retry_at.min(watermark_deadline),
        }
    }

    pub fn on_disk(&mut self, now: Nanos, event: DiskEvent, disk: &mut impl Disk) {
        let Some(op) = self.ops.take(event.token()) else { return };
        if self.state == State::Failed {
            return;
        }

        let had_events = std::mem::replace(&mut self.has_events, true);
        match (op, event.into_result()) {
            (Op::Append { fence, index }, Ok(_)) => {
                let is_batch_written = self.appender.on_written(fence, index);
                self.appender.advance_durable(&mut self.log, &self.damage);

                // Request a turn only after the last write of a batch, because there is nothing to
                // acknowledge before that.
                self.has_events = is_batch_written || had_events;
            }
            (Op::Watermark(durable), Ok(_)) => self.watermark.on_state_frame_written(durable),
            (Op::Superblock, Ok(_)) => self.on_superblock_written(disk),
            (Op::Repair(index), Ok(_)) => self.on_repair_written(index),
            (Op::CreateSegment, Ok(_)) => self.on_segment_created(disk),
            (Op::CreateSegment, Err(fault)) => self.segments.on_create_failed(now, fault),
            (Op::RemoveSegment, result) => self.segments.on_removed(result.err()),
            (Op::Fetch(id), result) => self.on_fetched(id, result.ok().flatten(), disk),
            (_, Err(fault)) => self.fail(fault),
        }
    }

    /// Begins the shutdown. The stage then records the durable index on disk without the usual
    /// delay. Without that record, recovery would mistake later damage to the last batches for a
    /// torn tail and truncate them.
    pub fn close(&mut self) {
        if self.state == State::Running {
            self.state = State::Closing;
        }
    }

    /// Whether no log write is in flight, and the disk records the current durable index.
    pub fn is_closed(&self) -> bool {
        if self.state == State::Failed {
            return true;
        }

        let is_watermark_written = self.watermark.covers(self.log.durable)
            || !self.log.has_segment()
            || self.superblock.is_truncating();
        !self.appender.is_writing() && is_watermark_written && !self.ops.has_watermark_write()
    }

    // Requests.

    fn handle_requests(&mut self, disk: &mut impl Disk) {
        while let Some(request) = self.channels.next_request() {
            if self.must_wait(&request) {
                self.channels.block(request);
                return;
            }
            self.handle_request(request, disk);
        }
    }

    /// Whether this request must wait for operations in flight.
    fn must_wait(&self, request: &WalIn) -> bool {
        match request {
            WalIn::Truncate { .. } | WalIn::ResetLog { .. } => !self.is_drained(),
            WalIn::Repair { .. } => {
                self.damage.is_at_repair_limit(&self.ops) || self.superblock.is_truncating()
            }
            WalIn::Fetch { .. } => self.fetches.is_full(),
            _ => false,
        }
    }

    /// Whether the log may be truncated or reset, which requires that no log or superblock write is
    /// in flight. A late write could otherwise overwrite a reused slot.
    fn is_drained(&self) -> bool {
        !self.appender.is_writing() && !self.ops.has_log_writes() && self.superblock.is_idle()
    }

    fn handle_request(&mut self, request: WalIn, disk: &mut impl Disk) {
        match request {
            WalIn::Append { epoch, batch } => self.appender.enqueue(epoch, batch),
            // The order stage's `Announcer` sends this message.
            WalIn::Committed(commit) => self.log.commit = self.log.commit.max(commit),
            WalIn::SaveHardState(hard_state) => {
                self.superblock.set_hard_state(hard_state);
                self.write_superblock(disk);
            }
            WalIn::Truncate { epoch, after } => self.truncate(epoch, after, disk),
            WalIn::ResetLog { epoch, base, config, config_index } => {
                self.appender.drop_all_queued(epoch);
                self.superblock.reset(LogReset { epoch, base, config, config_index }, &self.log);
                self.write_superblock(disk);
            }
            WalIn::Recycle { below } => self.request_recycling(below),
            WalIn::LimitFiles(count) => self.log.limit_files(count),
            WalIn::Reclaim => self.segments.request_reclaim(),
            WalIn::Repair { batch } => {
                self.damage.repair(batch, &mut self.log, &mut self.ops, &mut self.channels, disk);
            }
            WalIn::Fetch { request_id, from, bytes } => self.fetch(request_id, from, bytes, disk),
            WalIn::Pacing(pacing) => self.on_pacing(pacing),
        }
    }

    fn truncate(&mut self, epoch: Epoch, after: Index, disk: &mut impl Disk) {
        self.appender.drop_queued_after(epoch, after);

        // If the log on disk ends before `after`, only queued batches had to be dropped.
        if self.log.last_index() < after {
            self.channels.respond(WalOut::Truncated { epoch, after });
            return;
        }

        self.superblock.truncate(Truncation { epoch, after }, &self.log);
        self.write_superblock(disk);
    }

    // Appends and the watermark.

    fn write_queued(&mut self, now: Nanos, disk: &mut impl Disk) {
        // Do not append while a truncation or reset is pending, because it moves the end of the
        // log.
        let is_truncating =
            self.channels.has_blocked_truncation() || self.superblock.is_truncating();
        if is_truncating || self.state == State::Closing {
            return;
        }

        let WalWriter { appender, log, watermark, pacer, ops, .. } = self;
        let result = appender.write_queued(log, watermark, pacer.as_mut(), ops, disk);
        if result.is_err() {
            self.ensure_spare_segment(now, disk);
        }
    }

    /// When no batch is in flight, writes a frame that records the durable index and the commit
    /// index. Returns the time of the next check.
    fn write_watermark_if_idle(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let is_closing = self.state == State::Closing;
        let has_input = !is_closing && self.channels.has_requests();
        if has_input
            || self.appender.is_writing()
            || self.superblock.is_truncating()
            || self.ops.has_watermark_write()
            || !self.log.has_segment()
        {
            return Nanos::MAX;
        }

        let Some(due_at) = self.watermark.due_at(now, self.log.durable, self.log.commit()) else {
            return Nanos::MAX;
        };
        if now < due_at && !is_closing {
            return due_at;
        }

        self.watermark.on_frame_started(self.log.commit());
        let write = self.log.state_frame();
        self.ops.write(Op::Watermark(self.log.durable), write, disk);
        Nanos::MAX
    }

    fn fail(&mut self, fault: DiskFault) {
        self.state = State::Failed;
        self.channels.report_failure(fault);
    }

    // The superblock.

    fn write_superblock(&mut self, disk: &mut impl Disk) {
        self.superblock.start(&self.log, &mut self.ops, disk);
    }

    fn on_superblock_written(&mut self, disk: &mut impl Disk) {
        let Some((superblock, change)) = self.superblock.on_written(&mut self.ops, disk) else {
            return;
        };
        self.log.set_superblock(superblock);

        if let Some(hard_state) = change.hard_state {
            self.damage.forget_up_to(hard_state.base.index);
            self.appender.advance_durable(&mut self.log, &self.damage);
            self.channels.respond(WalOut::HardStateSaved(hard_state));
        }
        if let Some(Truncation { epoch, after }) = change.truncation {
            self.log.truncate(after);
            self.on_truncated();
            self.channels.respond(WalOut::Truncated { epoch, after });
        }
        if let Some(LogReset { epoch, base, .. }) = change.reset {
            self.log.restart(base);
            self.on_truncated();
            self.channels.respond(WalOut::LogReset { epoch });
        }
        if change.file_count.is_some() {
            self.segments.on_file_count_saved(&mut self.log, &mut self.ops, disk);
        }

        self.write_superblock(disk);
    }

    fn on_truncated(&mut self) {
        self.appender.on_truncated(&self.log);
        self.watermark.reset(self.log.durable, self.log.commit());
        self.damage.on_truncated(&self.log);
    }

    // Reads and repairs.

    fn fetch(&mut self, request_id: u64, from: Index, bytes: usize, disk: &mut impl Disk) {
        let WalWriter { fetches, log, damage, appender, .. } = self;
        let step = fetches.start(request_id, from, bytes, log, damage, appender);
        self.continue_fetch(step, disk);
    }

    fn on_fetched(&mut self, id: u64, block: Option<Block>, disk: &mut impl Disk) {
        let WalWriter { fetches, log, damage, appender, .. } = self;
        if let Some(step) = fetches.on_read(id, block, log, damage, appender) {
            self.continue_fetch(step, disk);
        }
    }

    fn continue_fetch(&mut self, step: FetchStep, disk: &mut impl Disk) {
        match step {
            FetchStep::Read { id, file, offset, bytes } => {
                self.ops.read(Op::Fetch(id), file, offset, bytes, disk);
            }
            FetchStep::Done { request_id, batches, damaged } => {
                self.channels.respond(WalOut::Fetched { request_id, batches, damaged });
            }
        }
    }

    fn on_repair_written(&mut self, index: Index) {
        // The batch's body or frame may still be in flight.
        if self.ops.is_repairing(index) || !self.damage.complete_repair(index, &mut self.log) {
            return;
        }
        self.appender.advance_durable(&mut self.log, &self.damage);
        self.channels.respond(WalOut::Repaired { index });

        // Report the durable index again, because the order stage lowered its own copy when it
        // learned of the damage.
        self.channels.respond(self.appender.acknowledgement(&self.log));
    }

    // Disk space.

    fn request_recycling(&mut self, below: Index) {
        let base = self.log.superblock().hard_state.base.index;
        assert!(
            below <= self.superblock.pending_base().unwrap_or(base).next(),
            "recycling above the base"
        );
        self.recycle_below = below;
    }

    /// Recycles the log below `recycle_below`. Waits until the new base is durable, and spares the
    /// segments that still have a write in flight. Such writes are possible because a snapshot may
    /// cover a batch that a majority has stored but this disk has not.
    fn recycle(&mut self) {
        if self.recycle_below > self.log.superblock().hard_state.base.index.next()
            || self.recycle_below <= self.log.first_index()
            || self.ops.has_old_segment_writes()
            || self.superblock.is_truncating()
        {
            return;
        }

        let first_in_flight = self.appender.first_in_flight().unwrap_or(Index(u64::MAX));
        let free_before = self.log.free_bytes(false);
        self.log.recycle(self.recycle_below.min(first_in_flight));
        assert!(self.log.first_index() <= first_in_flight, "a batch was recycled during its write");

        if let Some(pacer) = &mut self.pacer {
            pacer.on_recycled(self.log.free_bytes(false) - free_before);
        }
        if first_in_flight >= self.recycle_below {
            self.recycle_below = Index(0);
        }
    }

    fn ensure_spare_segment(&mut self, now: Nanos, disk: &mut impl Disk) {
        self.segments.ensure_spare(now, &self.log, &mut self.ops, &mut self.channels, disk);
    }

    /// Records the new file in the superblock before its first use, so that recovery would notice
    /// its loss.
    fn on_segment_created(&mut self, disk: &mut impl Disk) {
        self.superblock.set_file_count(self.log.next_file() + 1);
        self.write_superblock(disk);
    }

    /// Starts removing the next unused segment file, if that was requested or the log has too many.
    /// The file is removed once the superblock no longer counts it.
    fn remove_unused_segment(&mut self, disk: &mut impl Disk) {
        let is_pacing = self.pacer.is_some();
        let is_closing = self.state == State::Closing;
        if self.superblock.is_idle() && self.segments.shrink(&mut self.log, is_pacing, is_closing) {
            self.superblock.set_file_count(self.log.next_file());
            self.write_superblock(disk);
        }
    }

    // The pace of checkpoints.

    fn on_pacing(&mut self, pacing: CheckpointPacing) {
        match pacing {
            CheckpointPacing::Begin { attempt_id, total_bytes, log_allowance_bytes } => {
                let used_bytes = self.log.used_bytes();
                let free_bytes = self.log.free_bytes(self.segments.can_grow());
                let pacer = Pacer::new(
                    attempt_id,
                    total_bytes,
                    log_allowance_bytes,
                    used_bytes,
                    free_bytes,
                );
                self.pacer = Some(pacer);
            }
            CheckpointPacing::Written(bytes) => {
                if let Some(pacer) = &mut self.pacer {
                    pacer.set_written(bytes);
                }
            }
            CheckpointPacing::End => self.pacer = None,
        }
    }

    /// Tells the checkpoint stage when the growth of the log makes another extent of the checkpoint
    /// due.
    fn pace_checkpoint(&mut self) {
        let Some(pacer) = &mut self.pacer else { return };
        let extent_bytes = self.log.params().extent_bytes();
        if let Some(message) = pacer.poll_due(self.log.used_bytes(), extent_bytes) {
            self.channels.respond(message);
        }
    }
}
