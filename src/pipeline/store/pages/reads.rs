//! Reads page files for the apply stage, and scrubs them in the background to find damage.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_base::ports::Disk;
use quorate_base::{Block, Nanos, checksum};
use quorate_journal::message::StoreOut;
use quorate_journal::pages::{AlignedRead, Extent, Root, locate};

use super::Step;
use crate::store::Store;
use crate::store::ops::Op;
use crate::volume::VolumeStats;

/// The scrubber's read rate, in bytes per second, for its passes over all extents and while a checkpoint is being written.
const SCRUB_RATE_LOW: u64 = 4 << 20;
/// The scrubber's read rate, in bytes per second, for verifying new extents while no checkpoint is being written.
const SCRUB_RATE: u64 = 32 << 20;

/// A read of a byte range of a checkpoint's stream, which may span several extents.
pub(super) struct StreamRead {
    /// Holding the root keeps its slots in the page files from being reused during the read.
    _root: Arc<Root>,
    parts: Vec<(AlignedRead, Option<Block>)>,
    pending_part_count: usize,
}

/// Verifies the extents that were not read back when they were written, newest first. Also makes periodic passes over all
/// extents.
#[derive(Default)]
pub struct Scrubber {
    pub(super) unverified_extents: BTreeSet<u64>,
    is_reading: bool,
    due_at: Nanos,
    /// The minimum duration of a pass over all extents. `None` disables these passes.
    period: Option<Nanos>,
    /// The number of the next extent in the pass over all extents, and when to read it. The field is `None` until the first pass
    /// begins.
    cursor: Option<(u64, Nanos)>,
    /// Makes each node start its pass at a different extent. Otherwise the same data would be checked last on every node.
    seed: u64,
    volume: Arc<VolumeStats>,
}

impl Scrubber {
    pub fn new(period: Nanos, seed: u64, volume: Arc<VolumeStats>) -> Scrubber {
        Scrubber { period: Some(period), seed, volume, ..Scrubber::default() }
    }

    /// Returns the next extent of the pass, or `Err` with the time at which it is due.
    fn next_in_pass(&mut self, now: Nanos, root: &Root) -> Result<Extent, Nanos> {
        let (extents, count) = (&root.extents, root.extents.len() as u64);
        let period = self.period.filter(|_| count > 0).ok_or(Nanos::MAX)?;
        let next_due_at = now.plus(Nanos(period.0 / count).max(Nanos::for_bytes(root.extent_bytes, SCRUB_RATE_LOW)));
        let first_number = || extents[(checksum::hash64(&self.seed.to_le_bytes()) % count) as usize].number;
        let (next_number, due_at) = self.cursor.get_or_insert_with(|| (first_number(), next_due_at));
        *due_at = next_due_at.min(*due_at);
        if *due_at > now {
            return Err(*due_at);
        }
        let extent =
            *extents.get(extents.partition_point(|extent| extent.number < *next_number)).unwrap_or(&extents[0]);
        *next_number = extent.number + 1;
        *due_at = next_due_at;
        Ok(extent)
    }
}

impl Store {
    /// Starts reading `len` bytes at `offset` from the extents of the checkpoint `root`.
    pub(super) fn read_stream(
        &mut self,
        request_id: u64,
        root: Arc<Root>,
        offset: u64,
        len: usize,
        disk: &mut impl Disk,
    ) {
        let ranges = root.plan_reads(offset, len).unwrap_or_default();
        if ranges.is_empty() {
            return self.outbox.push_back(StoreOut::PagesBytes { request_id, bytes: Vec::new() });
        }
        for (part, range) in ranges.iter().enumerate() {
            self.ops.read(Op::Pages(Step::Read(request_id, part)), range.file, range.offset, range.aligned_len, disk);
        }
        let (pending_part_count, parts) = (ranges.len(), ranges.into_iter().map(|range| (range, None)).collect());
        self.pages.reads.insert(request_id, StreamRead { _root: root, parts, pending_part_count });
    }

    /// Records the result of one part of a `StreamRead`, and responds once all its parts are read. An empty response means that a
    /// read failed. The apply stage verifies the checksums.
    pub(super) fn on_part_read(&mut self, request_id: u64, part: usize, block: Option<Block>) {
        let read = self.pages.reads.get_mut(&request_id).expect("a read stays until all its parts complete");
        read.pending_part_count -= 1;
        read.parts[part].1 = block;
        if read.pending_part_count == 0 {
            let parts = read.parts.iter().map(|(range, block)| block.as_ref()?.get(range.skip..range.skip + range.len));
            let bytes = parts.collect::<Option<Vec<_>>>().unwrap_or_default().concat();
            self.pages.reads.remove(&request_id);
            self.outbox.push_back(StoreOut::PagesBytes { request_id, bytes });
        }
    }

    /// Starts the scrubber's next read, if it is due. Returns the next deadline.
    pub(super) fn scrub(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let pages = &mut self.pages;
        let (scrubber, extent_size) = (&mut pages.scrubber, pages.extent_bytes);
        let Some(root) = pages.current_root.as_ref().filter(|_| !scrubber.is_reading) else {
            return Nanos::MAX;
        };
        let mut next_extent = scrubber.next_in_pass(now, root);
        // Skip the extents of a newer root that is still being sealed.
        let end = root.extents.last().map_or(0, |extent| extent.number + 1);
        while let Err(pass_due_at) = next_extent
            && let Some(&number) = scrubber.unverified_extents.range(..end).next_back()
        {
            if scrubber.due_at > now {
                return scrubber.due_at.min(pass_due_at);
            }
            scrubber.unverified_extents.remove(&number);
            if let Some(extent) = root.extent(number) {
                let rate = if pages.attempt.is_some() { SCRUB_RATE_LOW } else { SCRUB_RATE };
                next_extent = Ok(extent);
                scrubber.due_at = now.plus(Nanos::for_bytes(extent_size, rate));
            }
        }
        next_extent.map_or_else(std::convert::identity, |extent| {
            scrubber.is_reading = true;
            let (file, offset) = locate(extent.slot, extent_size);
            self.ops.read(Op::Pages(Step::Scrub(extent)), file, offset, extent_size as usize, disk);
            Nanos::MAX
        })
    }

    pub(super) fn on_scrubbed(&mut self, extent: Extent, block: Option<Block>) {
        let pages = &mut self.pages;
        pages.scrubber.is_reading = false;
        pages.scrubber.volume.checkpoints.scrubbed_bytes.add(pages.extent_bytes);
        // An extent that the current root no longer lists may have been overwritten during the read, and needs no repair anyway.
        let is_needed = pages.current_root.as_ref().is_some_and(|root| root.extent(extent.number) == Some(extent));
        if is_needed && block.is_none_or(|block| checksum::hash64(&block) != extent.checksum) {
            let (file, offset) = locate(extent.slot, pages.extent_bytes);
            tracing::error!(
                "{file} is damaged at offset {offset}; the next checkpoint writes that data again. Check the disk"
            );
            self.outbox.push_back(StoreOut::ExtentDamaged(extent));
        }
    }
}
