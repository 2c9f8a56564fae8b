//! The WAL stage owns the log. It appends batches and acknowledges them when they are durable. It
//! also truncates, repairs and recycles the log, and writes the superblock.
//!
//! Several batches are in flight at a time. A batch is durable when its body and its frame (a page
//! that describes the batch) are written, and is acknowledged only when all earlier batches are
//! durable too. A truncation or log reset waits for all in-flight writes and then for the
//! superblock write. Until then, the freed space is not reused. A failed log write is fatal, so the
//! stage reports it and stops.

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

use std::collections::VecDeque;

use in_flight::InFlight;
use ops::{DiskOps, Op};
use pacer::Pacer;
use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::{Disk, DiskEvent, DiskFault, Turn};
use quorate_base::{Epoch, Index, Nanos};
use quorate_wal::message::{CheckpointPacing, WalIn, WalOut};
use quorate_wal::{Batch, Log, PlacementError};
use reads::Fetches;
use repairs::Damage;
use space::SpaceState;
use superblock::{LogReset, SuperblockWriter};
use watermark::Watermark;

/// The stage stops accepting input when this many responses are waiting for a slot in the channel
/// to the order stage.
const OUTBOX_MAX: usize = 64;

/// With this many batches in flight, further batches are queued and then written together. On a
/// disk that does fifty synced writes per second, a combined write of a hundred batches takes as
/// long as a write of one batch.
const SEPARATE_WRITES_MAX: usize = 16;

/// How long to wait for the next attempt after a segment could not be created.
const CREATE_RETRY_INTERVAL: Nanos = Nanos(1_000_000_000);

pub struct WalWriter {
    log: Log,
    rx: Rx<WalIn>,
    tx: Tx<WalOut>,
    outbox: VecDeque<WalOut>,
    /// A request that must wait for in-flight operations. It blocks all requests behind it.
    blocked_request: Option<WalIn>,
    /// Batches waiting to be written, because the disk is busy or the log is full. Other requests
    /// overtake them for two reasons: a vote must be saved without waiting for a slow disk's
    /// backlog, and a full log may need a later request to free space.
    queue: VecDeque<(Epoch, Batch)>,
    ops: DiskOps,
    in_flight: InFlight,
    /// The highest index acknowledged to the order stage.
    reported_index: Index,
    writer_epoch: Epoch,
    damage: Damage,
    fetches: Fetches,
    watermark: Watermark,
    /// The log below this index is no longer needed. Its segments are recycled, except those from
    /// the first batch in flight onwards.
    recycle_below: Index,
    superblock: SuperblockWriter,
    space: SpaceState,
    /// Set while the checkpoint stage writes a checkpoint.
    pacer: Option<Pacer>,
    /// Whether a disk operation has completed since the last turn.
    has_events: bool,
    /// Set at shutdown. The stage accepts no more input.
    is_closing: bool,
    /// Whether a log write has failed, which stops the stage.
    has_failed: bool,
}

impl WalWriter {
    pub fn new(log: Log, rx: Rx<WalIn>, tx: Tx<WalOut>) -> WalWriter {
        WalWriter {
            rx,
            tx,
            outbox: VecDeque::new(),
            blocked_request: None,
            queue: VecDeque::new(),
            ops: DiskOps::default(),
            in_flight: InFlight::new(log.last_index()),
            reported_index: log.durable(),
            writer_epoch: Epoch(0),
            damage: Damage::new(&log),
            fetches: Fetches::default(),
            watermark: Watermark::new(log.durable(), log.commit()),
            recycle_below: Index(0),
            superblock: SuperblockWriter::default(),
            space: SpaceState::default(),
            pacer: None,
            has_events: false,
            is_closing: false,
            has_failed: false,
            log,
        }
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_events
            || !self.rx.is_empty()
            || !self.outbox.is_empty() && self.tx.free_slots() > 0
    }

    /// Describes the work in progress.
    pub fn describe_progress(&self) -> String {
        let blocked_request: String =
            format!("{:?}", self.blocked_request).chars().take(80).collect();
        format!("store: waits with {blocked_request}; {}; {:?}", self.ops.describe(), self.pacer)
    }

    /// Whether no operation is in flight, and no request or response is queued.
    pub fn is_idle(&self) -> bool {
        let has_requests =
            self.blocked_request.is_some() || !self.queue.is_empty() || !self.rx.is_empty();
        !has_requests && self.ops.is_empty() && self.outbox.is_empty()
    }

    pub fn on_disk(&mut self, now: Nanos, event: DiskEvent, disk: &mut impl Disk) {
        // Ignore the completion if its token is stale or the stage has already failed.
        let Some(op) = self.ops.take(event.token()).filter(|_| !self.has_failed) else { return };
        let had_events = std::mem::replace(&mut self.has_events, true);
        match (op, event.into_result()) {
            // Request a turn only after the last write of a batch, because there is nothing to
            // acknowledge before that.
            (Op::Append { fence, index }, Ok(_)) => {
                self.has_events = self.on_appended(fence, index) || had_events
            }
            (Op::Watermark(durable), Ok(_)) => self.watermark.on_state_frame_written(durable),
            (Op::Superblock, Ok(_)) => self.on_superblock_written(disk),
            (Op::Repair(index), Ok(_)) => self.on_repaired(index),
            (Op::CreateSegment, result) => self.on_created(now, result.map(|_| ()), disk),
            (Op::RemoveSegment, result) => self.on_removed(result.err()),
            (Op::Fetch(id), result) => self.on_fetched(id, result.ok().flatten(), disk),
            (_, Err(fault)) => self.fail(fault),
        }
    }

    pub fn turn(&mut self, now: Nanos, disk: &mut impl Disk) -> Turn {
        self.has_events = false;
        if self.has_failed {
            self.flush();
            return Turn::IDLE;
        }
        while self.outbox.len() < OUTBOX_MAX && !self.is_closing {
            let Some(request) = self.blocked_request.take().or_else(|| self.rx.try_recv()) else {
                break;
            };
            self.blocked_request = self.handle_request(request, disk);
            if self.blocked_request.is_some() || self.has_failed {
                break;
            }
        }
        self.recycle();
        self.write_queued(now, disk);
        self.report_durable();
        self.ensure_spare_segment(now, disk);
        self.reclaim(disk);
        if !self.damage.repairs.is_empty() && !self.superblock.is_truncating() {
            self.start_repairs(disk);
        }
        let watermark_deadline = self.write_watermark_if_idle(now, disk);
        self.pace_checkpoint();
        self.flush();
        let retry_at =
            if self.outbox.is_empty() { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
        let deadline = self.retry_at().min(watermark_deadline).min(retry_at);
        let has_pending_work = !self.outbox.is_empty()
            || self.blocked_request.is_none() && !self.rx.is_empty() && !self.is_closing;
        Turn { has_more_work: has_pending_work && self.tx.free_slots() > 0, deadline }
    }

    /// Handles a request, or returns it if it must wait.
    fn handle_request(&mut self, request: WalIn, disk: &mut impl Disk) -> Option<WalIn> {
        match request {
            WalIn::Append { epoch, batch } => self.queue.push_back((epoch, batch)),
            WalIn::Committed(commit) => self.log.commit = self.log.commit.max(commit),
            WalIn::SaveHardState(hard_state) => {
                self.superblock.set_hard_state(hard_state, &self.log, &mut self.ops, disk);
            }
            WalIn::Truncate { .. } | WalIn::ResetLog { .. } if !self.is_drained() => {
                return Some(request);
            }
            WalIn::Truncate { epoch, after } => {
                self.writer_epoch = epoch;
                self.queue.retain(|(_, batch)| batch.index() <= after);
                // If the log on disk ends before `after`, only queued batches had to be dropped.
                match self.log.last_index() < after {
                    true => self.outbox.push_back(WalOut::Truncated { epoch, after }),
                    false => self.superblock.truncate(epoch, after, &self.log, &mut self.ops, disk),
                }
            }
            WalIn::ResetLog { epoch, base, config, config_index } => {
                self.writer_epoch = epoch;
                self.queue.clear();
                let reset = LogReset { epoch, base, config, config_index };
                self.superblock.reset(reset, &self.log, &mut self.ops, disk);
            }
            WalIn::Recycle { below } => {
                let base = self.log.superblock().hard_state.base.index;
                assert!(
                    below <= self.superblock.pending_base().unwrap_or(base).next(),
                    "recycling above the base"
                );
                self.recycle_below = below;
            }
            WalIn::LimitFiles(count) => self.log.limit_files(count),
            WalIn::Reclaim => self.space.is_reclaiming = true,
            WalIn::Repair { .. } if !self.can_accept_repair() => return Some(request),
            WalIn::Repair { batch } => self.repair(batch, disk),
            WalIn::Fetch { .. } if self.fetches.is_full() => return Some(request),
            WalIn::Fetch { request_id, from, bytes } => self.fetch(request_id, from, bytes, disk),
            WalIn::Pacing(CheckpointPacing::Begin {
                attempt_id,
                total_bytes,
                log_allowance_bytes,
            }) => {
                let used_bytes = self.log.used_bytes();
                let free_bytes = self.log.free_bytes(!self.is_growth_blocked());
                self.pacer = Some(Pacer::new(
                    attempt_id,
                    total_bytes,
                    log_allowance_bytes,
                    used_bytes,
                    free_bytes,
                ));
            }
            WalIn::Pacing(CheckpointPacing::Written(bytes)) => {
                self.pacer.iter_mut().for_each(|pacer| pacer.written_bytes = bytes)
            }
            WalIn::Pacing(CheckpointPacing::End) => self.pacer = None,
        }
        None
    }

    /// Tells the checkpoint stage when the growth of the log makes another extent of the checkpoint
    /// due.
    fn pace_checkpoint(&mut self) {
        let Some(pacer) = &mut self.pacer else { return };
        let bytes = pacer.due_bytes(self.log.used_bytes());
        let extent_bytes = self.log.params().extent_bytes();
        if bytes / extent_bytes > pacer.reported_due_bytes / extent_bytes {
            pacer.reported_due_bytes = bytes;
            self.outbox.push_back(WalOut::CheckpointDue { attempt_id: pacer.attempt_id, bytes });
        }
    }

    /// Whether the log may be truncated or reset, which requires that no log or superblock write is
    /// in flight. A late write could otherwise overwrite a reused slot.
    fn is_drained(&self) -> bool {
        self.in_flight.is_empty() && !self.ops.has_log_writes() && self.superblock.is_idle()
    }

    /// Recycles the log below `recycle_below`. Waits until the new base is durable, and spares the
    /// segments that still have a write in flight. Such writes are possible because a snapshot may
    /// cover a batch that a majority has stored but this disk has not.
    fn recycle(&mut self) {
        let first_in_flight = self.in_flight.first_index().unwrap_or(Index(u64::MAX));
        if self.recycle_below > self.log.superblock().hard_state.base.index.next()
            || self.recycle_below <= self.log.first_index()
            || self.ops.has_old_segment_writes()
            || self.superblock.is_truncating()
        {
            return;
        }
        let free_before = self.log.free_bytes(false);
        self.log.recycle(self.recycle_below.min(first_in_flight));
        assert!(self.log.first_index() <= first_in_flight, "a batch was recycled during its write");
        self.pacer
            .iter_mut()
            .for_each(|pacer| pacer.log_free_bytes += self.log.free_bytes(false) - free_before);
        if first_in_flight >= self.recycle_below {
            self.recycle_below = Index(0);
        }
    }

    /// Starts writing the queued batches in order, as far as the limits on the number and size of
    /// batches in flight allow.
    fn write_queued(&mut self, now: Nanos, disk: &mut impl Disk) {
        // Do not append while a truncation or reset is pending, because it moves the end of the
        // log.
        let is_truncating =
            matches!(self.blocked_request, Some(WalIn::Truncate { .. } | WalIn::ResetLog { .. }));
        if is_truncating
            || self.superblock.is_truncating()
            || self.is_closing
            || self.in_flight.len() >= SEPARATE_WRITES_MAX
        {
            return;
        }
        let params = *self.log.params();
        // While a checkpoint is being written, the log may grow only in step with it. This many
        // bytes may be appended now.
        let mut appendable_bytes = self
            .pacer
            .as_ref()
            .map_or(u64::MAX, |pacer| pacer.log_allowance(self.log.used_bytes()));
        while let Some((_, batch)) = self.queue.front()
            && appendable_bytes > 0
            && self.in_flight.len() < params.window_batches as usize
            && (self.in_flight.is_empty()
                || self.in_flight.size_bytes() + batch.block().padded().len()
                    <= params.window_bytes)
        {
            let (epoch, batch) = self.queue.pop_front().expect("checked above");
            appendable_bytes = appendable_bytes.saturating_sub(batch.block().padded().len() as u64);
            if self.append(epoch, &batch, disk).is_err() {
                self.queue.push_front((epoch, batch));
                return self.ensure_spare_segment(now, disk);
            }
        }
    }

    fn append(
        &mut self,
        epoch: Epoch,
        batch: &Batch,
        disk: &mut impl Disk,
    ) -> Result<(), PlacementError> {
        let index = batch.index();
        let bytes = batch.block().padded().len();
        let writes = self.log.append(batch)?;
        self.watermark.on_frame_started(self.log.commit());
        self.writer_epoch = epoch;
        let op = self.in_flight.push(index, epoch, bytes, writes.len());
        self.pacer.iter_mut().for_each(|pacer| pacer.appended_bytes += batch.block().len() as u64);
        for write in writes {
            self.ops.write(op, write, disk);
        }
        Ok(())
    }

    /// Records a completed write of the batch at `index`. `fence` is the value of `InFlight::fence`
    /// when the write began. Returns false if that batch still has writes in flight.
    fn on_appended(&mut self, fence: u32, index: Index) -> bool {
        let is_complete = self.in_flight.on_write(fence, index);
        while let Some(epoch) = self.in_flight.pop_written() {
            self.writer_epoch = epoch;
        }
        self.advance_durable();
        is_complete
    }

    /// Advances the durable index, but stops before the first damaged slot, because an
    /// acknowledgement covers all earlier batches.
    fn advance_durable(&mut self) {
        let written_index = self.in_flight.written_index();
        assert!(
            written_index <= self.log.last_index(),
            "batch {written_index} is written, but is not in the log"
        );
        // A late fetch may find damage below the base. Nothing repairs it, because the checkpoint
        // covers it.
        let first_damaged = self
            .damage
            .unknown_slots
            .range(self.log.superblock().hard_state.base.index.next()..)
            .next();
        let last_intact =
            first_damaged.map_or(written_index, |damaged| damaged.prev().min(written_index));
        self.log.durable = self.log.durable.max(last_intact);
    }

    fn report_durable(&mut self) {
        if self.log.durable > self.reported_index {
            self.reported_index = self.log.durable;
            let epoch = self.writer_epoch;
            let up_to = self.reported_index;
            let used_bytes = self.log.used_bytes();
            self.outbox.push_back(WalOut::Durable { epoch, up_to, used_bytes });
        }
    }

    /// When no batch is in flight, writes a frame that records the durable index and the commit
    /// index. Returns the time of the next check.
    fn write_watermark_if_idle(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let has_input = !self.is_closing && (self.blocked_request.is_some() || !self.rx.is_empty());
        let is_idle = self.in_flight.is_empty() && !has_input;
        if !is_idle
            || self.superblock.is_truncating()
            || self.ops.has_watermark_write()
            || !self.log.has_segment()
        {
            return Nanos::MAX;
        }
        let Some(due_at) = self.watermark.due_at(now, self.log.durable, self.log.commit()) else {
            return Nanos::MAX;
        };
        if now < due_at && !self.is_closing {
            return due_at;
        }
        self.watermark.on_frame_started(self.log.commit());
        let write = self.log.state_frame();
        self.ops.write(Op::Watermark(self.log.durable), write, disk);
        Nanos::MAX
    }

    /// Begins the shutdown. The stage then records the durable index on disk without the usual
    /// delay. Without that record, recovery would mistake later damage to the last batches for a
    /// torn tail and truncate them.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Whether no log write is in flight, and the disk records the current durable index.
    pub fn is_closed(&self) -> bool {
        let is_watermark_written = self.watermark.covers(self.log.durable)
            || !self.log.has_segment()
            || self.superblock.is_truncating();
        self.has_failed
            || self.in_flight.is_empty() && is_watermark_written && !self.ops.has_watermark_write()
    }

    fn on_superblock_written(&mut self, disk: &mut impl Disk) {
        let Some((superblock, change)) = self.superblock.on_written(&mut self.ops, disk) else {
            return;
        };
        self.log.set_superblock(superblock);
        if let Some(hard_state) = change.hard_state {
            self.damage.forget_up_to(hard_state.base.index);
            self.advance_durable();
            self.outbox.push_back(WalOut::HardStateSaved(hard_state));
        }
        if let Some((epoch, after)) = change.truncation {
            self.log.truncate(after);
            self.on_truncated();
            self.outbox.push_back(WalOut::Truncated { epoch, after });
        }
        if let Some(LogReset { epoch, base, .. }) = change.reset {
            self.log.restart(base);
            self.on_truncated();
            self.outbox.push_back(WalOut::LogReset { epoch });
        }
        if change.file_count.is_some() {
            self.on_file_count_saved(disk);
        }
        self.superblock.start(&self.log, &mut self.ops, disk);
    }

    fn on_truncated(&mut self) {
        self.in_flight.reset(self.log.last_index());
        self.reported_index = self.log.durable;
        self.watermark.reset(self.log.durable, self.log.commit());
        self.damage.on_truncated(&self.log);
    }

    fn fail(&mut self, fault: DiskFault) {
        self.has_failed = true;
        self.blocked_request = None;
        self.outbox.clear(); // The failure supersedes all unsent responses.
        self.outbox.push_back(WalOut::Failed(fault));
        self.flush();
    }

    fn flush(&mut self) {
        while self.tx.free_slots() > 0
            && let Some(response) = self.outbox.pop_front()
        {
            self.tx.send(response);
        }
    }
}
