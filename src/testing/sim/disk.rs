//! A virtual disk with durable contents, operations in flight, and faults that affect both.
//!
//! A write is persisted when it completes. On power loss, each write in flight is lost, persisted
//! completely, or torn, which persists any subset of its 512-byte sectors. If only the process
//! dies, the write is either lost or persisted completely, possibly after a delay. All other
//! corruption happens only where the `FaultAtlas` permits it. The atlas leaves an intact copy on
//! enough nodes, so any loss of acknowledged data is a bug in the server.

mod blocking;
mod countdown;
mod crash;
mod extent_store;
mod files;
mod queue;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use countdown::CrashCountdown;
use extent_store::{ExtentStore, Extents};
use queue::{DiskOp, IoQueue};
use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, Epoch, Index, Nanos, PAGE, Rng};
use quorate_wal::{Batch, BatchHeader};

use crate::atlas::FaultAtlas;
use crate::durability::DurabilityRecord;
use crate::random::exponential;

/// The size in bytes of a sector, the largest unit that is written atomically.
pub const SECTOR: usize = 512;

/// The disk's latency and fault rates. All probabilities are per operation.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    pub latency_min_us: u64,
    /// The mean of an exponentially distributed delay that is added to the minimum.
    pub latency_mean_us: u64,
    /// Multiplies every latency. A factor of 100 models a failing disk.
    pub latency_factor: u64,
    /// Probability of a stall of up to a second.
    pub stall_chance: f64,
    /// Half of the new writes to segments are delayed until this time. Later operations can
    /// overtake them.
    pub delay_writes_until: Option<Nanos>,
    /// Probability that a write is reported as complete but never persisted.
    pub lost_write_chance: f64,
    /// Probability that a write is persisted at the wrong location.
    pub misdirected_write_chance: f64,
    /// Probability that a read returns the bytes of another location.
    pub misdirected_read_chance: f64,
    /// Probability that a read returns one flipped bit. The stored data stays intact.
    pub flipped_read_chance: f64,
    pub read_error_chance: f64,
    pub write_error_chance: f64,
    /// Probability that a write in flight at a power loss is torn, rather than lost or persisted
    /// completely.
    pub tear_chance: f64,
    /// Whether the disk is full, so that files cannot be created or extended.
    pub is_full: bool,
    /// Like `is_full`, for the page files only.
    pub are_pages_full: bool,
    /// The limit on the total size of all files in bytes, including a removed snapshot file that is
    /// kept for reuse. `None` means unlimited.
    pub capacity: Option<u64>,
    /// Whether the disk has failed, so that every write and read returns an error.
    pub is_dead: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        DiskOptions {
            latency_min_us: 20,
            latency_mean_us: 80,
            latency_factor: 1,
            stall_chance: 0.0,
            delay_writes_until: None,
            lost_write_chance: 0.0,
            misdirected_write_chance: 0.0,
            misdirected_read_chance: 0.0,
            flipped_read_chance: 0.0,
            read_error_chance: 0.0,
            write_error_chance: 0.0,
            tear_chance: 0.5,
            is_full: false,
            are_pages_full: false,
            capacity: None,
            is_dead: false,
        }
    }
}

impl DiskOptions {
    /// Turns off all faults but keeps the normal latency.
    pub fn clear_faults(&mut self) {
        let DiskOptions { latency_min_us, latency_mean_us, tear_chance, .. } = *self;
        *self =
            DiskOptions { latency_min_us, latency_mean_us, tear_chance, ..DiskOptions::default() };
    }
}

/// Counts the disk's faults by kind, to show which kinds a run has covered.
#[derive(Clone, Debug, Default)]
pub struct DiskFaultStats {
    pub lost_writes: u64,
    pub misdirected_ops: u64,
    pub torn_writes: u64,
    /// Writes that were still in flight after their process had died.
    pub late_writes: u64,
    pub bit_flips: u64,
    /// The number of I/O errors after which a node may halt. Errors from a full disk are not
    /// counted here.
    pub errors: u64,
    pub stalls: u64,
    pub out_of_space_errors: u64,
}

impl DiskFaultStats {
    pub fn total(&self) -> u64 {
        let corruptions =
            self.lost_writes + self.misdirected_ops + self.torn_writes + self.bit_flips;
        corruptions + self.errors + self.stalls + self.out_of_space_errors
    }
}

/// A point-in-time copy of a disk.
#[derive(Clone, Debug)]
pub struct DiskImage {
    contents: BTreeMap<File, Vec<u8>>,
    durability: DurabilityRecord,
    extents: Extents,
}

/// One node's disk. It outlives the node's processes.
#[derive(Default)]
pub struct VirtualDisk {
    contents: BTreeMap<File, Vec<u8>>,
    /// The contents of a removed snapshot file, which the next snapshot reuses.
    spare_file: Option<Vec<u8>>,
    queue: IoQueue,
    /// Pages that cannot be read until they are written again.
    bad_pages: BTreeSet<(File, usize)>,
    rng: Rng,
    pub options: DiskOptions,
    pub atlas: FaultAtlas,
    pub fault_stats: DiskFaultStats,
    /// The current time. The world sets it before it runs the node.
    pub now: Nanos,
    pub countdown: CrashCountdown,
    /// The oracles' record of the writes that the disk reported as durable.
    pub durability: DurabilityRecord,
    pub extent_store: Arc<ExtentStore>,
    /// Files that were corrupted at rest, possibly after the node verified them.
    pub corrupted_files: BTreeSet<File>,
    /// A number that increases whenever the disk is replaced or restored from a copy.
    pub serial: u32,
    /// Whether failed and interrupted writes are persisted completely. The world sets this flag
    /// while this disk may hold the only copy of data that another disk has lost.
    pub persists_all_writes: bool,
}

impl VirtualDisk {
    pub fn new(rng: Rng, atlas: FaultAtlas) -> VirtualDisk {
        VirtualDisk { rng, atlas, ..VirtualDisk::default() }
    }

    /// Copies the disk's contents and the oracles' records of them.
    pub fn capture_image(&self) -> DiskImage {
        DiskImage {
            contents: self.contents.clone(),
            durability: self.durability.clone(),
            extents: self.extent_store.extents().clone(),
        }
    }

    /// Restores the disk from an old copy.
    pub fn restore(&mut self, image: DiskImage) {
        self.queue.clear();
        self.bad_pages.clear();
        self.contents = image.contents;
        *self.extent_store.extents() = image.extents;
        self.durability.restore(image.durability);
        self.atlas.durable_index = self.durability.durable_index;
        self.serial += 1;
    }

    /// The durable contents of each file. The oracles inspect them, and faults corrupt them through
    /// `contents_mut`.
    pub fn contents(&self) -> &BTreeMap<File, Vec<u8>> {
        &self.contents
    }

    pub fn contents_mut(&mut self) -> &mut BTreeMap<File, Vec<u8>> {
        &mut self.contents
    }

    /// The snapshot files and checkpoint roots on this disk.
    pub fn snapshot_files(&self) -> Vec<File> {
        self.contents.keys().copied().filter(|file| file.snapshot_index().is_some()).collect()
    }

    /// Whether the disk holds an intact, readable batch with this index and, if given, this epoch.
    pub fn has_batch(&self, index: Index, epoch: Option<Epoch>) -> bool {
        let mut pages = self
            .contents
            .iter()
            .flat_map(|(file, image)| (0..image.len() / PAGE).map(|page| (*file, page)));
        pages.any(|(file, page)| self.has_batch_at(file, page, index, epoch))
    }

    /// Like `has_batch`, but the batch must start on this page.
    pub fn has_batch_at(
        &self,
        file: File,
        page: usize,
        index: Index,
        epoch: Option<Epoch>,
    ) -> bool {
        let bytes =
            self.contents.get(&file).and_then(|image| image.get(page * PAGE..)).unwrap_or_default();
        let Ok(header) = BatchHeader::decode(bytes) else { return false };

        let length = header.length as usize;
        let is_intact = |body: &[u8]| Batch::verify(body).is_ok_and(|header| header.index == index);
        header.index == index
            && epoch.is_none_or(|epoch| header.epoch == epoch)
            && bytes.get(..length).is_some_and(is_intact)
            && !self.has_bad_page(file, page..page + length.div_ceil(PAGE))
    }

    fn has_bad_page(&self, file: File, pages: Range<usize>) -> bool {
        self.bad_pages.range((file, pages.start)..(file, pages.end)).next().is_some()
    }

    /// Whether the files may grow by `extra_bytes` bytes. Each out-of-space result is counted in
    /// `fault_stats`.
    fn has_space(&mut self, extra_bytes: usize) -> bool {
        let used_bytes = || {
            self.contents.values().chain(&self.spare_file).map(Vec::len).sum::<usize>()
                + extra_bytes
        };
        let exceeds_capacity =
            self.options.capacity.is_some_and(|capacity| used_bytes() as u64 > capacity);
        let is_full = extra_bytes > 0 && (self.options.is_full || exceeds_capacity);
        self.fault_stats.out_of_space_errors += u64::from(is_full);
        !is_full
    }

    /// Replaces the disk with an empty disk.
    pub fn wipe(&mut self) {
        self.contents.clear();
        self.extent_store = Arc::default();
        self.queue.clear();
        self.bad_pages.clear();
        self.countdown = CrashCountdown::default();
        self.durability.start_new_disk();
        self.atlas.durable_index = self.durability.durable_index;
        self.serial += 1;
    }

    /// Flips a stored bit.
    pub fn flip_bit(&mut self, file: File, byte: u64, bit: usize) {
        if let Some(byte) =
            self.contents.get_mut(&file).and_then(|image| image.get_mut(byte as usize))
        {
            *byte ^= 1 << bit;
            self.fault_stats.bit_flips += 1;
            self.corrupted_files.insert(file);
        }
    }

    /// Makes this page unreadable until it is written again.
    pub fn mark_unreadable(&mut self, file: File, page: usize) {
        self.bad_pages.insert((file, page));
    }

    /// Persists those sectors of a write for whose index `keeps_sector` returns true. A write to a
    /// removed file has no effect.
    fn persist(
        &mut self,
        file: File,
        offset: u64,
        bytes: &[u8],
        keeps_sector: impl Fn(usize) -> bool,
    ) {
        let Some(image) = self.contents.get_mut(&file) else { return };
        if file.can_grow() && image.len() < offset as usize + bytes.len() {
            image.resize(offset as usize + bytes.len(), 0);
        }

        // The padding after a batch has no checksum and may be lost without harm.
        let significant_len =
            BatchHeader::decode(bytes).map_or(bytes.len(), |header| header.length as usize);
        let mut is_complete = true;
        let mut has_written = false;
        for (sector_index, sector) in bytes.chunks(SECTOR).enumerate() {
            let sector_offset = offset as usize + sector_index * SECTOR;
            if keeps_sector(sector_index) && sector_offset + sector.len() <= image.len() {
                image[sector_offset..sector_offset + sector.len()].copy_from_slice(sector);
                has_written = true;
            } else {
                // A lost sector does no harm if the disk already holds the same bytes there. That
                // happens with padding, and when a batch's last sector has only a few bytes (seed
                // 172).
                let significant_bytes = &sector
                    [..significant_len.saturating_sub(sector_index * SECTOR).min(sector.len())];
                is_complete &= image.get(sector_offset..sector_offset + significant_bytes.len())
                    == Some(significant_bytes);
            }
        }

        for page in offset as usize / PAGE..(offset as usize + bytes.len()) / PAGE {
            self.bad_pages.remove(&(file, page));
        }
        if is_complete {
            self.record_durable(file, offset, bytes);
        } else if bytes.len() == PAGE && BatchHeader::decode(bytes).is_err() && has_written {
            // Two torn writes of a frame can add up to an intact frame, so record the resulting
            // page. This happens when recovery crashes during a repair.
            let page = image[offset as usize..offset as usize + PAGE].to_vec();
            self.record_durable(file, offset, &page);
        }
    }

    /// Records a durable write for the oracles. Ignores the superblock copy that the atlas allows
    /// to be damaged, because the node cannot rely on it.
    fn record_durable(&mut self, file: File, offset: u64, bytes: &[u8]) {
        if file == File::Superblock && self.atlas.is_faulty_copy(offset) {
            return;
        }
        self.durability.record_write(file, offset, bytes);
        self.atlas.durable_index = self.durability.durable_index;
    }

    fn start(&mut self, token: u64, op: DiskOp) {
        self.persist_late_writes(self.now);

        let mut latency_us = self.options.latency_min_us;
        latency_us += exponential(&mut self.rng, self.options.latency_mean_us);
        if let DiskOp::Write { block, .. } = &op {
            latency_us += block.padded().len() as u64 / 1000; // About a gigabyte a second.
        }
        latency_us *= self.options.latency_factor;
        if self.rng.chance(self.options.stall_chance) {
            self.fault_stats.stalls += 1;
            latency_us += self.rng.below(1_000_000);
        }

        let mut completes_at = self.now.plus(Nanos(latency_us * 1000));
        if let (Some(until), DiskOp::Write { file: File::Segment(_), .. }) =
            (self.options.delay_writes_until, &op)
            && self.rng.chance(0.5)
        {
            completes_at = completes_at.max(until);
        }

        self.queue.push(token, op, completes_at);
    }

    /// The completion time and id of each operation that has started since the last call.
    pub fn take_started_ops(&mut self) -> Vec<(Nanos, u64)> {
        self.queue.take_started_ops()
    }

    /// Describes a write in flight that overlapped another write, or whose file was removed. Such a
    /// conflict is a bug in the server, because the operations could complete in either order.
    pub fn write_conflict(&self) -> Option<&str> {
        self.queue.conflict()
    }

    /// Completes an operation that is due. Returns `None` if a crash has cancelled it.
    pub fn complete(&mut self, op_id: u64) -> Option<DiskEvent> {
        self.persist_late_writes(self.now);
        let (token, op) = self.queue.remove(op_id)?;

        Some(match op {
            DiskOp::Write { file, offset, block } => {
                DiskEvent::Written { token, result: self.finish_write(file, offset, &block) }
            }
            DiskOp::Read { file, offset, len } => {
                let mut buf = BlockMut::zeroed(len);
                let result = self.finish_read(file, offset, buf.bytes_mut());
                DiskEvent::Read { token, result: result.map(|()| buf.freeze()) }
            }
            DiskOp::Create { file, len } => {
                DiskEvent::Created { token, result: self.finish_create(file, len) }
            }
            DiskOp::Truncate { file, len } => {
                DiskEvent::Written { token, result: self.finish_truncate(file, len) }
            }
            DiskOp::Discard { file, range } => {
                self.erase(file, range);
                DiskEvent::Written { token, result: Ok(()) }
            }
            DiskOp::Remove { file } => {
                self.remove_file(file);
                DiskEvent::Removed { token, result: Ok(()) }
            }
        })
    }

    fn finish_write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        let bytes = block.padded();
        let make_fault = |reason: &str| fault("write", file, offset, reason);
        if self.options.is_dead {
            self.fault_stats.errors += 1;
            if self.persists_all_writes {
                self.persist(file, offset, bytes, |_| true);
            }
            return Err(make_fault("input/output error"));
        }
        if self.rng.chance(self.options.write_error_chance) {
            self.fault_stats.errors += 1;
            // A failed write may leave any of its sectors behind.
            self.persist_at_crash(file, offset, block);
            return Err(make_fault("input/output error"));
        }

        self.check_room(file, offset as usize + bytes.len()).map_err(make_fault)?;
        if let File::Pages(_) = file {
            self.extent_store.on_written(file, offset, block);
        }

        if !self.maybe_lose_write(file, offset, bytes) {
            self.persist(file, offset, bytes, |_| true);
        }
        Ok(())
    }

    /// Checks that a file exists, and that it reaches `end` or can grow that far.
    fn check_room(&mut self, file: File, end: usize) -> Result<(), &'static str> {
        let len = self.contents.get(&file).ok_or("no such file")?.len();
        if file.can_grow() {
            if self.options.are_pages_full || !self.has_space(end.saturating_sub(len)) {
                return Err("no space left on device");
            }
        } else if end > len {
            return Err("beyond the end of the file");
        }
        Ok(())
    }

    /// Sometimes loses a write, or persists it at the wrong location. Returns whether it did.
    fn maybe_lose_write(&mut self, file: File, offset: u64, bytes: &[u8]) -> bool {
        let is_lost = self.rng.chance(self.options.lost_write_chance);
        let is_misdirected = self.rng.chance(self.options.misdirected_write_chance);
        if !(is_lost || is_misdirected) || !self.can_lose(file, offset, bytes) {
            return false;
        }

        self.record_durable(file, offset, bytes); // The node sees the write succeed.
        if is_misdirected
            && let Some((file, offset)) = self.random_damageable_range(file, offset, bytes.len())
        {
            self.fault_stats.misdirected_ops += 1;
            self.corrupted_files.insert(file);
            self.persist(file, offset, bytes, |_| true);
            return true;
        }

        self.fault_stats.lost_writes += u64::from(is_lost);
        is_lost
    }

    fn finish_read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        let make_fault = |reason: &str| fault("read", file, offset, reason);
        let image = self.contents.get(&file).ok_or_else(|| make_fault("no such file"))?;
        let stored_bytes = image
            .get(offset as usize..offset as usize + buf.len())
            .ok_or_else(|| make_fault("beyond the end of the file"))?;
        buf.copy_from_slice(stored_bytes);

        let pages = offset as usize / PAGE..(offset as usize + buf.len()) / PAGE;
        let is_unreadable = self.has_bad_page(file, pages);
        let is_injected_error = self.rng.chance(self.options.read_error_chance)
            && self.can_damage(file, offset, buf.len());
        // A single voter would report its evicted leaves as lost. Only the storage worlds expect
        // that.
        let is_only_copy = matches!(file, File::Pages(_)) && self.atlas.is_single_voter();
        if self.options.is_dead && !is_only_copy || is_unreadable || is_injected_error {
            self.fault_stats.errors += 1;
            return Err(make_fault("input/output error"));
        }

        if self.rng.chance(self.options.misdirected_read_chance)
            && self.can_damage(file, offset, buf.len())
            && let Some((file, offset)) = self.random_damageable_range(file, offset, buf.len())
        {
            self.fault_stats.misdirected_ops += 1;
            buf.copy_from_slice(
                &self.contents[&file][offset as usize..offset as usize + buf.len()],
            );
        } else if !buf.is_empty() && self.rng.chance(self.options.flipped_read_chance) {
            let bit = self.rng.below(buf.len() as u64 * 8) as usize;
            if self.can_damage(file, offset + (bit / 8 / PAGE * PAGE) as u64, PAGE) {
                self.fault_stats.bit_flips += 1;
                buf[bit / 8] ^= 1 << (bit % 8);
            }
        }
        Ok(())
    }

    /// Whether the atlas allows damage to the current contents of the pages in this byte range.
    pub fn can_damage(&self, file: File, offset: u64, len: usize) -> bool {
        let Some(image) = self.contents.get(&file) else { return false };
        let pages = offset as usize / PAGE..(offset as usize + len).div_ceil(PAGE);
        pages.into_iter().all(|page| self.atlas.allows_page(file, image, page))
    }

    /// Whether the atlas lets this node lose both these bytes and the bytes that they overwrite.
    fn can_lose(&self, file: File, offset: u64, bytes: &[u8]) -> bool {
        self.can_damage(file, offset, bytes.len()) && self.atlas.allows_bytes(file, offset, bytes)
    }

    /// Picks another range of the same length that the atlas allows to be damaged. The range may be
    /// in any file.
    fn random_damageable_range(
        &mut self,
        file: File,
        offset: u64,
        len: usize,
    ) -> Option<(File, u64)> {
        for _ in 0..8 {
            let files: Vec<File> = self.contents.keys().copied().collect();
            let other_file = if self.rng.chance(0.5) { file } else { *self.rng.pick(&files) };
            let Some(last_page) =
                (self.contents[&other_file].len() / PAGE).checked_sub(len.div_ceil(PAGE))
            else {
                continue;
            };

            let other_offset = self.rng.below(last_page as u64 + 1) * PAGE as u64;
            if (other_file, other_offset) != (file, offset)
                && self.can_damage(other_file, other_offset, len)
            {
                return Some((other_file, other_offset));
            }
        }
        None
    }
}

fn fault(operation: &'static str, file: File, offset: u64, reason: &str) -> DiskFault {
    DiskFault { operation, file, offset, reason: reason.to_owned() }
}

impl Disk for VirtualDisk {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        assert!(
            offset.is_multiple_of(PAGE as u64),
            "{file}: a direct write at {offset} is not aligned to a page"
        );
        self.start(token, DiskOp::Write { file, offset, block });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        assert!(
            offset.is_multiple_of(PAGE as u64),
            "{file}: a direct read at {offset} is not aligned to a page"
        );
        self.start(token, DiskOp::Read { file, offset, len });
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.start(token, DiskOp::Create { file, len });
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.start(token, DiskOp::Truncate { file, len });
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        // The bytes may be lost at any time until the operation completes.
        self.erase(file, offset..offset + len);
        self.start(token, DiskOp::Discard { file, range: offset..offset + len });
    }

    fn remove(&mut self, token: u64, file: File) {
        self.start(token, DiskOp::Remove { file });
    }
}
