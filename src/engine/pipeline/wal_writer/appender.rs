//! Makes batches durable. A batch passes through five methods of [`Appender`]:
//!
//! 1. `enqueue` receives it from the order stage.
//! 2. `write_queued` starts the synced writes of its body and its frame.
//! 3. `on_written` counts their completions.
//! 4. `advance_durable` moves the durable index past it, once all earlier batches are written too.
//! 5. `report_durable` acknowledges it to the order stage.

use std::collections::VecDeque;

use quorate_base::ports::Disk;
use quorate_base::{Epoch, Index};
use quorate_wal::message::WalOut;
use quorate_wal::{Batch, Log, Params, PlacementError};

use super::channels::Channels;
use super::in_flight::InFlight;
use super::ops::DiskOps;
use super::pacer::Pacer;
use super::repairs::Damage;
use super::watermark::Watermark;

/// With this many batches in flight, further batches are queued and then written together. On a
/// disk that does fifty synced writes per second, a combined write of a hundred batches takes as
/// long as a write of one batch.
pub const SEPARATE_WRITES_MAX: usize = 16;

/// The batches that are not durable yet. Their writes begin in the order of the log, and a batch is
/// acknowledged only when it and all earlier batches are on disk and intact.
pub struct Appender {
    /// Batches waiting to be written, because the disk is busy or the log is full. Other requests
    /// overtake them for two reasons: a vote must be saved without waiting for a slow disk's
    /// backlog, and a full log may need a later request to free space.
    queue: VecDeque<(Epoch, Batch)>,
    in_flight: InFlight,
    /// The highest index acknowledged to the order stage.
    reported_index: Index,
    /// The epoch that the next acknowledgement names.
    writer_epoch: Epoch,
}

impl Appender {
    pub fn new(log: &Log) -> Appender {
        Appender {
            queue: VecDeque::new(),
            in_flight: InFlight::new(log.last_index()),
            reported_index: log.durable(),
            writer_epoch: Epoch(0),
        }
    }

    pub fn enqueue(&mut self, epoch: Epoch, batch: Batch) {
        self.queue.push_back((epoch, batch));
    }

    /// Starts writing the queued batches in order, as far as the limits on the number and size of
    /// batches in flight allow. Fails if the log has no room for the next batch, which then stays
    /// queued.
    pub fn write_queued(
        &mut self,
        log: &mut Log,
        watermark: &mut Watermark,
        mut pacer: Option<&mut Pacer>,
        ops: &mut DiskOps,
        disk: &mut impl Disk,
    ) -> Result<(), PlacementError> {
        if self.in_flight.len() >= SEPARATE_WRITES_MAX {
            return Ok(());
        }

        // While a checkpoint is being written, the log may grow only in step with it.
        let mut allowed_bytes =
            pacer.as_ref().map_or(u64::MAX, |pacer| pacer.log_allowance(log.used_bytes()));
        while let Some((epoch, batch)) = self.queue.front()
            && allowed_bytes > 0
            && self.fits_window(batch, log.params())
        {
            let padded_bytes = batch.block().padded().len();
            let writes = log.append(batch)?;
            watermark.on_frame_started(log.commit());
            self.writer_epoch = *epoch;

            allowed_bytes = allowed_bytes.saturating_sub(padded_bytes as u64);
            if let Some(pacer) = &mut pacer {
                pacer.on_appended(batch.block().len() as u64);
            }

            let op = self.in_flight.push(batch.index(), *epoch, padded_bytes, writes.len());
            for write in writes {
                ops.write(op, write, disk);
            }
            self.queue.pop_front();
        }
        Ok(())
    }

    fn fits_window(&self, batch: &Batch, params: &Params) -> bool {
        let bytes = self.in_flight.size_bytes() + batch.block().padded().len();
        self.in_flight.len() < params.window_batches as usize
            && (self.in_flight.is_empty() || bytes <= params.window_bytes)
    }

    /// Records a completed write of the batch at `index`. `fence` is the value of `InFlight::fence`
    /// when the write began. Returns false if that batch still has writes in flight.
    pub fn on_written(&mut self, fence: u32, index: Index) -> bool {
        let is_complete = self.in_flight.on_write(fence, index);
        while let Some(epoch) = self.in_flight.pop_written() {
            self.writer_epoch = epoch;
        }
        is_complete
    }

    /// Advances the durable index, but stops before the first damaged slot, because an
    /// acknowledgement covers all earlier batches.
    pub fn advance_durable(&self, log: &mut Log, damage: &Damage) {
        let written_index = self.in_flight.written_index();
        assert!(
            written_index <= log.last_index(),
            "batch {written_index} is written, but is not in the log"
        );

        // A late fetch may find damage below the base. Nothing repairs it, because the checkpoint
        // covers it.
        let base = log.superblock().hard_state.base.index;
        let last_intact = match damage.first_after(base) {
            Some(damaged) => damaged.prev().min(written_index),
            None => written_index,
        };
        log.durable = log.durable.max(last_intact);
    }

    /// Acknowledges the batches that have become durable since the last call.
    pub fn report_durable(&mut self, log: &Log, channels: &mut Channels) {
        if log.durable() > self.reported_index {
            self.reported_index = log.durable();
            channels.respond(self.acknowledgement(log));
        }
    }

    /// The message that reports the current durable index.
    pub fn acknowledgement(&self, log: &Log) -> WalOut {
        WalOut::Durable {
            epoch: self.writer_epoch,
            up_to: log.durable(),
            used_bytes: log.used_bytes(),
        }
    }

    /// Begins a truncation that the leader of `epoch` has caused.
    pub fn drop_queued_after(&mut self, epoch: Epoch, after: Index) {
        self.writer_epoch = epoch;
        self.queue.retain(|(_, batch)| batch.index() <= after);
    }

    /// Begins a log reset that the leader of `epoch` has caused.
    pub fn drop_all_queued(&mut self, epoch: Epoch) {
        self.writer_epoch = epoch;
        self.queue.clear();
    }

    /// Continues at the new end of the log after a truncation or reset.
    pub fn on_truncated(&mut self, log: &Log) {
        self.in_flight.reset(log.last_index());
        self.reported_index = log.durable();
    }

    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    pub fn is_writing(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub fn first_in_flight(&self) -> Option<Index> {
        self.in_flight.first_index()
    }

    /// Whether the writes of the batch at `index` and of all earlier batches are complete.
    pub fn is_written(&self, index: Index) -> bool {
        index <= self.in_flight.written_index()
    }
}
