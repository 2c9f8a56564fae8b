//! Reads the newest checkpoint in the background to find damage.

use std::collections::BTreeSet;

use quorate_base::{Nanos, checksum};
use quorate_observe::Task;
use quorate_wal::pages::{Extent, Root, locate};

use crate::checkpointer::Checkpointer;
use crate::disk::{DiskQueue, Op, OpResult, Request};
use crate::stage::Context;

/// The scrubber's read rate, in bytes per second, for its passes over all extents and while a
/// checkpoint is being written.
const SCRUB_RATE_LOW: u64 = 4 << 20;
/// The scrubber's read rate, in bytes per second, for verifying new extents while no checkpoint is
/// being written.
const SCRUB_RATE: u64 = 32 << 20;

/// Verifies the extents that were not read back when they were written, newest first. Also makes
/// periodic passes over all extents.
#[derive(Default)]
pub struct Scrubber {
    unverified_extents: BTreeSet<u64>,
    is_reading: bool,
    due_at: Nanos,
    paused_until: Nanos,
    /// The minimum duration of a pass over all extents.
    period: Nanos,
    /// The number of the next extent in the pass over all extents, and when to read it. The field
    /// is `None` until the first pass begins.
    cursor: Option<(u64, Nanos)>,
    /// Makes each node start its pass at a different extent. Otherwise the same data would be
    /// checked last on every node.
    seed: u64,
}

impl Scrubber {
    pub fn new(period: Nanos, seed: u64) -> Scrubber {
        Scrubber { period, seed, ..Scrubber::default() }
    }

    /// Returns the next extent of the pass, or `Err` with the time at which it is due.
    fn next_in_pass(&mut self, now: Nanos, root: &Root) -> Result<Extent, Nanos> {
        let extents = &root.extents;
        let count = root.extents.len() as u64;
        let interval = Nanos(self.period.0.checked_div(count).ok_or(Nanos::MAX)?);
        let next_due_at =
            now.plus(interval.max(Nanos::for_bytes(root.extent_bytes, SCRUB_RATE_LOW)));

        let first_number =
            || extents[(checksum::hash64(&self.seed.to_le_bytes()) % count) as usize].number;
        let (next_number, due_at) =
            self.cursor.get_or_insert_with(|| (first_number(), next_due_at));
        *due_at = next_due_at.min(*due_at);
        if *due_at > now {
            return Err(*due_at);
        }

        let extent = *extents
            .get(extents.partition_point(|extent| extent.number < *next_number))
            .unwrap_or(&extents[0]);
        *next_number = extent.number + 1;
        *due_at = next_due_at;
        Ok(extent)
    }

    /// Adds the extents of a new checkpoint that were not read back.
    pub fn on_checkpoint(&mut self, root: &Root, unverified_extents: Vec<u64>) {
        self.unverified_extents.retain(|number| root.extent(*number).is_some());
        self.unverified_extents.extend(unverified_extents);
    }

    /// Starts the next read, if it is due. Returns the next deadline.
    pub fn poll(&mut self, now: Nanos, checkpointer: &Checkpointer, disk: &mut DiskQueue) -> Nanos {
        let Some(root) = checkpointer.root.as_ref().filter(|_| !self.is_reading) else {
            return Nanos::MAX;
        };
        if now < self.paused_until {
            return self.paused_until;
        }

        let mut next_extent = self.next_in_pass(now, root);
        while let Err(pass_due_at) = next_extent
            && !self.unverified_extents.is_empty()
        {
            if self.due_at > now {
                return self.due_at.min(pass_due_at);
            }
            if let Some(extent) =
                self.unverified_extents.pop_last().and_then(|number| root.extent(number))
            {
                let rate =
                    if checkpointer.active_index().is_some() { SCRUB_RATE_LOW } else { SCRUB_RATE };
                next_extent = Ok(extent);
                self.due_at = now.plus(Nanos::for_bytes(root.extent_bytes, rate));
            }
        }

        let extent = match next_extent {
            Ok(extent) => extent,
            Err(due_at) => return due_at,
        };

        self.is_reading = true;
        let (file, offset) = locate(extent.slot, root.extent_bytes);
        let request = Request::Read { offset, len: root.extent_bytes as usize };
        disk.push(Op::Scrub(extent), file, request);
        Nanos::MAX
    }

    pub fn on_read(
        &mut self,
        cx: &mut Context,
        checkpointer: &mut Checkpointer,
        extent: Extent,
        result: OpResult,
    ) {
        self.is_reading = false;
        let pacer = &cx.config.volume.pacer;
        let work = Nanos::for_bytes(cx.config.extent_bytes, SCRUB_RATE);
        pacer.mark(Task::Scrub, cx.now);
        self.paused_until = cx.now.plus(pacer.pause_after(cx.now, work));
        cx.config.volume.checkpoints.scrubbed_bytes.add(cx.config.extent_bytes);

        let is_intact =
            matches!(result, Ok(Some(block)) if checksum::hash64(&block) == extent.checksum);
        // An extent that the newest checkpoint no longer uses may have been overwritten during the
        // read.
        if !is_intact
            && checkpointer.on_damaged(extent)
            && let Some(suppressed) = cx.throttle("damaged extent")
        {
            let (file, offset) = locate(extent.slot, cx.config.extent_bytes);
            tracing::error!(
                suppressed,
                "{file} is damaged at offset {offset}; the next checkpoint writes that data again. \
                 Check the disk"
            );
        }
    }
}
