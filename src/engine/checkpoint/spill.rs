//! Provides the temporary files for spilled leaves and history, and keeps them within the disk
//! limit.
//!
//! The disk is planned for two copies of the state. After a large change, these are the last
//! checkpoint and the spill file. The next checkpoint would be a third copy, so it frees the spill
//! file as it goes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::PAGE;
use quorate_base::ports::{PageReader, TempFile};
use quorate_tables::checkpoint::CheckpointWriter;
use quorate_tables::spill::{SpillHost, Spiller};
use quorate_wal::pages::Root;

use crate::stage::Context;
use crate::volume::VolumeStats;
use crate::{CheckpointConfig, read_blocking};

/// The groups of copies that one turn frees. That is more than a turn of the writer appends.
const COPIES_PER_TURN: usize = 6;

/// The space of a temporary file. It counts towards the limit of the page files until it is
/// dropped.
pub struct DiskReservation {
    bytes: AtomicU64,
    volume: Arc<VolumeStats>,
}

impl DiskReservation {
    pub fn new(volume: Arc<VolumeStats>) -> DiskReservation {
        DiskReservation { bytes: 0.into(), volume }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Reserves more space, unless that would exceed `--disk`.
    pub fn try_grow(&self, bytes: u64) -> bool {
        let fits = self.volume.fits_pages(self.volume.page_bytes.read() + bytes);
        if fits {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.volume.spill_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        fits
    }

    fn shrink(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.volume.spill_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.shrink(self.bytes());
    }
}

struct SpillFile {
    file: Arc<dyn TempFile>,
    reservation: DiskReservation,
}

impl CheckpointConfig {
    pub fn create_spill_file(&self) -> Option<Arc<dyn TempFile>> {
        let file = self.reader.as_ref()?.create_temp_file()?;
        Some(Arc::new(SpillFile { file, reservation: DiskReservation::new(self.volume.clone()) }))
    }

    /// A table may keep as many changed leaves in memory as make a checkpoint due.
    pub fn new_spiller(&self) -> Arc<Spiller> {
        Arc::new(Spiller::new(Box::new(self.clone()), self.limits.dirty_bytes_max))
    }

    /// Like `CheckpointLimits::excess_bytes`, with the memory that the next checkpoint will add
    /// before it frees any.
    pub fn expected_excess_bytes(&self) -> u64 {
        let expected_bytes = (self.limits.memory_used)() + self.volume.unindexed_key_bytes.read();
        expected_bytes.saturating_sub(self.limits.memory_budget)
    }

    /// Whether a batch must keep its changes out of memory. Eviction and the waits between batches
    /// begin at a smaller excess, so an ordinary load never gets here.
    pub fn is_memory_short(&self) -> bool {
        self.expected_excess_bytes() > self.limits.memory_budget / 8
    }

    /// How many of the history's `resident_bytes` should leave memory. Reading evicted history is
    /// slow, so it may take half of the budget, unless the eviction of leaves fails to keep the
    /// budget.
    pub fn excess_history_bytes(&self, resident_bytes: u64) -> u64 {
        let divisor =
            if self.expected_excess_bytes() > self.limits.memory_budget / 32 { 16 } else { 2 };
        resident_bytes.saturating_sub(self.limits.memory_budget / divisor)
    }
}

impl SpillHost for CheckpointConfig {
    fn is_memory_short(&self) -> bool {
        CheckpointConfig::is_memory_short(self)
    }

    fn create_file(&self) -> Option<Arc<dyn TempFile>> {
        self.create_spill_file()
    }
}

impl TempFile for SpillFile {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        let len = bytes.len().next_multiple_of(PAGE) as u64;
        if !self.reservation.try_grow(len) {
            return None;
        }
        let offset = self.file.append(bytes);
        if offset.is_none() {
            self.reservation.shrink(len);
        }
        offset
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        self.file.read(offset, len)
    }

    fn discard(&self, offset: u64, len: usize) -> bool {
        let is_freed = self.file.discard(offset, len);
        if is_freed {
            self.reservation.shrink(len.next_multiple_of(PAGE) as u64);
        }
        is_freed
    }
}

/// The copy of spilled bytes in an unfinished checkpoint. Its slots stay in use even if that
/// checkpoint is abandoned.
struct PinnedCopy {
    extents: Arc<Root>,
    reader: Arc<dyn PageReader>,
}

impl TempFile for PinnedCopy {
    fn append(&self, _: &[u8]) -> Option<u64> {
        None
    }

    fn read(&self, position: u64, len: usize) -> Option<Vec<u8>> {
        Some(read_blocking(&self.extents, position, len, |file, offset, buf| {
            self.reader.read(file, offset, buf)
        }))
    }

    fn discard(&self, _: u64, _: usize) -> bool {
        false
    }
}

/// Frees the oldest spilled bytes that the checkpoint has written, if disk space is short.
pub(crate) fn free_copied_spills(writer: &mut CheckpointWriter, cx: &mut Context) {
    let copies = writer.copied_spills();
    for _ in 0..COPIES_PER_TURN {
        let Some(copy) = copies.oldest().filter(|_| cx.config.volume.is_space_short()) else {
            return;
        };
        let Some(reader) = cx.config.reader.clone() else { return };
        let Some(extents) = cx.pages.pin_written(copy.positions()) else { return };

        copy.relocate(Arc::new(PinnedCopy { extents, reader }));
        copies.pop_oldest();
    }
}
