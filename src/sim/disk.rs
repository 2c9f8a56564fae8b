//! A virtual disk with durable contents (the platter), operations in flight, and faults that affect both.
//!
//! A write reaches the platter ("lands") when it completes. On power loss, each write in flight is lost, lands completely, or
//! lands in any subset of its 512-byte sectors. If only the process dies, the write is lost or lands completely, at once or
//! later. All other corruption happens only where the atlas permits it. Enough nodes therefore keep a good copy, and any data
//! loss is a bug in the server.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, Epoch, Index, Nanos, PAGE, Rng};
use quorate_journal::{Batch, BatchHead};
use written::{Strips, Written};

use crate::atlas::Atlas;
use crate::notes::Notes;

/// The unit of atomic writes.
pub const SECTOR: usize = 512;

/// The disk's latency and fault rates. All probabilities are per operation.
#[derive(Clone, Debug)]
pub struct Habits {
    pub latency_min_us: u64,
    /// Added to the minimum, exponentially distributed.
    pub latency_mean_us: u64,
    /// Multiplies every latency; 100 is a disk about to die.
    pub slowness: u64,
    /// Chance of a stall of up to a second.
    pub stall: f64,
    /// Half of the new writes to segments are delayed until this time. Later operations can overtake them.
    pub holds: Option<Nanos>,
    /// A write is reported as complete but never lands.
    pub lost_write: f64,
    /// A write lands at the wrong place.
    pub misdirected_write: f64,
    /// A read that returns another place's bytes.
    pub misdirected_read: f64,
    /// A read returns one flipped bit. The stored data stays intact.
    pub flipped_read: f64,
    pub read_error: f64,
    pub write_error: f64,
    /// At a crash, the share of writes in flight that tear rather than vanish or land.
    pub tear: f64,
    /// Files cannot be created or extended.
    pub full: bool,
    /// The limit on the total size of all files, including the spare. `None` means unlimited.
    pub capacity: Option<u64>,
    /// Every write and read fails until the faults end.
    pub dead: bool,
}

impl Default for Habits {
    fn default() -> Self {
        Habits {
            latency_min_us: 20,
            latency_mean_us: 80,
            slowness: 1,
            stall: 0.0,
            holds: None,
            lost_write: 0.0,
            misdirected_write: 0.0,
            misdirected_read: 0.0,
            flipped_read: 0.0,
            read_error: 0.0,
            write_error: 0.0,
            tear: 0.5,
            full: false,
            capacity: None,
            dead: false,
        }
    }
}

impl Habits {
    /// Turns off all faults but keeps the normal latency.
    pub fn reform(&mut self) {
        let pace = (self.latency_min_us, self.latency_mean_us, self.tear);
        *self = Habits { latency_min_us: pace.0, latency_mean_us: pace.1, tear: pace.2, ..Habits::default() };
    }
}

/// Counts the disk's faults by kind, to show which kinds a run has covered.
#[derive(Clone, Debug, Default)]
pub struct Misdeeds {
    pub lost: u64,
    pub misdirected: u64,
    pub torn: u64,
    /// Writes that landed after their process had died.
    pub late: u64,
    pub vanished: u64,
    pub flipped: u64,
    pub errors: u64,
    pub stalls: u64,
    pub full: u64,
}

impl Misdeeds {
    pub fn total(&self) -> u64 {
        self.lost + self.misdirected + self.torn + self.flipped + self.errors + self.stalls + self.full
    }
}

#[derive(Debug)]
enum Work {
    Write { file: File, offset: u64, block: Block },
    Read { file: File, offset: u64, len: usize },
    Create { file: File, len: u64 },
    End { file: File, len: u64 },
    Release { file: File, ranges: Vec<Range<u64>> },
    Remove { file: File },
}

/// A disk as it was at some time.
#[derive(Clone, Debug)]
pub struct Copy {
    platter: BTreeMap<File, Vec<u8>>,
    notes: Notes,
    strips: Strips,
}

/// One node's disk. It outlives the node's processes.
pub struct VirtualDisk {
    platter: BTreeMap<File, Vec<u8>>,
    /// The contents of a removed snapshot file, which the next snapshot reuses.
    spare: Option<Vec<u8>>,
    flying: BTreeMap<u64, (u64, Work)>,
    /// Writes of a dead process that are still in flight, with the time at which each lands.
    late: Vec<(Nanos, File, u64, Block)>,
    /// Pages that cannot be read until they are written again.
    bad: BTreeSet<(File, usize)>,
    /// Pages that take no space until they are written again.
    holes: BTreeSet<(File, usize)>,
    next: u64,
    rng: Rng,
    pub habits: Habits,
    pub atlas: Atlas,
    pub misdeeds: Misdeeds,
    /// Set by the world before it lets the node run.
    pub now: Nanos,
    /// Operations that the world has not scheduled yet, as (completion time, operation).
    pub outbox: Vec<(Nanos, u64)>,
    /// The machine dies after this many more writes through `Media`. This simulates a crash during recovery.
    pub crash_in: Option<u32>,
    /// The crash set by `crash_in` has happened. Every call fails until the world restarts the node.
    pub crashed: bool,
    /// The oracles' record of the writes that the disk reported as durable.
    pub notes: Notes,
    pub written: Arc<Written>,
    /// Files that were corrupted at rest, possibly after the node verified them.
    pub struck: BTreeSet<File>,
    /// Describes two overlapping writes that were in flight together. That is a bug, because either could win.
    pub clash: Option<String>,
    /// Increases whenever the disk is replaced.
    pub serial: u32,
    /// Failed and interrupted writes land completely. Set while this disk may hold the only copy of data that another disk has
    /// lost.
    pub lands_all: bool,
}

impl VirtualDisk {
    pub fn new(rng: Rng, atlas: Atlas) -> VirtualDisk {
        VirtualDisk {
            platter: BTreeMap::new(),
            spare: None,
            flying: BTreeMap::new(),
            late: Vec::new(),
            bad: BTreeSet::new(),
            holes: BTreeSet::new(),
            next: 0,
            rng,
            habits: Habits::default(),
            atlas,
            misdeeds: Misdeeds::default(),
            now: Nanos(0),
            outbox: Vec::new(),
            crash_in: None,
            crashed: false,
            notes: Notes::default(),
            written: Arc::default(),
            struck: BTreeSet::new(),
            clash: None,
            serial: 0,
            lands_all: false,
        }
    }

    /// Copies the disk's contents and the oracles' notes about them.
    pub fn copy(&self) -> Copy {
        Copy {
            platter: self.platter.clone(),
            notes: self.notes.clone(),
            strips: self.written.strips().clone(),
        }
    }

    /// Restores the disk from an old copy.
    pub fn put_back(&mut self, copy: Copy) {
        self.flying.clear();
        self.late.clear();
        self.bad.clear();
        self.holes.clear();
        self.platter = copy.platter;
        *self.written.strips() = copy.strips;
        self.notes.put_back(copy.notes);
        self.atlas.sure = self.notes.sure;
        self.serial += 1;
    }

    /// The durable bytes, for oracles and for damage at rest.
    pub fn platter(&self) -> &BTreeMap<File, Vec<u8>> {
        &self.platter
    }

    pub fn platter_mut(&mut self) -> &mut BTreeMap<File, Vec<u8>> {
        &mut self.platter
    }

    /// Whether the disk holds an intact, readable batch with this index and, if given, this epoch.
    pub fn tells(&self, index: Index, epoch: Option<Epoch>) -> bool {
        let mut all =
            self.platter.iter().flat_map(|(file, image)| (0..image.len() / PAGE).map(|page| (*file, page)));
        all.any(|(file, page)| self.tells_at(file, page, index, epoch))
    }

    /// Like `tells`, but the batch must start on this page.
    pub fn tells_at(&self, file: File, page: usize, index: Index, epoch: Option<Epoch>) -> bool {
        let bytes = self.platter.get(&file).and_then(|image| image.get(page * PAGE..)).unwrap_or_default();
        let Ok(head) = BatchHead::decode(bytes) else { return false };
        let length = head.length as usize;
        let is_whole = |body: &[u8]| Batch::check(body).is_ok_and(|head| head.index == index);
        head.index == index
            && epoch.is_none_or(|epoch| head.epoch == epoch)
            && bytes.get(..length).is_some_and(is_whole)
            && !self.is_bad(file, page..page + length.div_ceil(PAGE))
    }

    fn is_bad(&self, file: File, pages: Range<usize>) -> bool {
        self.bad.range((file, pages.start)..(file, pages.end)).next().is_some()
    }

    /// The number of I/O errors, which justify a node's halt. A full disk does not count.
    pub fn complaints(&self) -> u64 {
        self.misdeeds.errors
    }

    /// Whether the files may grow by `more` bytes. A refusal is counted in `misdeeds`.
    fn has_room(&mut self, more: usize) -> bool {
        let lengths = || self.platter.values().chain(&self.spare).map(Vec::len).sum::<usize>();
        let taken = || lengths() + more - self.holes.len() * PAGE;
        let small = self.habits.capacity.is_some_and(|capacity| taken() as u64 > capacity);
        let full = more > 0 && (self.habits.full || small);
        self.misdeeds.full += u64::from(full);
        !full
    }

    /// The number of operations in flight.
    pub fn in_flight(&self) -> usize {
        self.flying.len()
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self) {
        self.platter.clear();
        self.written = Arc::default();
        self.flying.clear();
        self.late.clear();
        self.bad.clear();
        self.holes.clear();
        (self.crash_in, self.crashed) = (None, false);
        self.notes.begin_anew();
        self.atlas.sure = self.notes.sure;
        self.serial += 1;
    }

    /// Flips a stored bit.
    pub fn flip(&mut self, file: File, byte: u64, bit: usize) {
        if let Some(byte) = self.platter.get_mut(&file).and_then(|image| image.get_mut(byte as usize)) {
            *byte ^= 1 << bit;
            self.misdeeds.flipped += 1;
            self.struck.insert(file);
        }
    }

    /// Makes this page unreadable until it is written again.
    pub fn spoil(&mut self, file: File, page: usize) {
        self.bad.insert((file, page));
    }

    /// Puts the chosen sectors on the platter. A write to a removed file has no effect.
    fn land(&mut self, file: File, offset: u64, bytes: &[u8], chosen: impl Fn(usize) -> bool) {
        let Some(image) = self.platter.get_mut(&file) else { return };
        if file.grows() && image.len() < offset as usize + bytes.len() {
            image.resize(offset as usize + bytes.len(), 0);
        }
        // The padding after a batch has no checksum and may be lost without harm.
        let needed = BatchHead::decode(bytes).map_or(bytes.len(), |head| head.length as usize);
        let (mut all, mut any) = (true, false);
        for (n, sector) in bytes.chunks(SECTOR).enumerate() {
            let at = offset as usize + n * SECTOR;
            if chosen(n) && at + sector.len() <= image.len() {
                image[at..at + sector.len()].copy_from_slice(sector);
                any = true;
            } else {
                // A lost sector does no harm if the platter already holds the same bytes. This happens with padding, and with the
                // few bytes in a batch's last sector (seed 172).
                let counts = &sector[..needed.saturating_sub(n * SECTOR).min(sector.len())];
                all &= image.get(at..at + counts.len()) == Some(counts);
            }
        }
        for page in offset as usize / PAGE..(offset as usize + bytes.len()) / PAGE {
            self.bad.remove(&(file, page));
            self.holes.remove(&(file, page));
        }
        if all {
            self.note(file, offset, bytes);
        } else if bytes.len() == PAGE && BatchHead::decode(bytes).is_err() && any {
            // Two torn writes of a frame can add up to an intact one. This happens when recovery crashes during a repair.
            let page = image[offset as usize..offset as usize + PAGE].to_vec();
            self.note(file, offset, &page);
        }
    }

    /// Records a durable write for the oracles. Ignores the superblock copy that may be damaged, since only its twin is reliable.
    fn note(&mut self, file: File, offset: u64, bytes: &[u8]) {
        if file == File::Super && self.atlas.is_spare(offset) {
            return;
        }
        self.notes.take(file, offset, bytes);
        self.atlas.sure = self.notes.sure;
    }

    fn start(&mut self, token: u64, work: Work) {
        self.land_late(self.now);
        let mut us = self.habits.latency_min_us;
        us += (-(1.0 - self.rng.unit()).ln() * self.habits.latency_mean_us as f64) as u64;
        if let Work::Write { block, .. } = &work {
            us += block.padded().len() as u64 / 1000; // About a gigabyte a second.
        }
        us *= self.habits.slowness;
        if self.rng.chance(self.habits.stall) {
            self.misdeeds.stalls += 1;
            us += self.rng.below(1_000_000);
        }
        let mut due = self.now.plus(Nanos(us * 1000));
        if let (Some(until), Work::Write { file: File::Segment(_), .. }) = (self.habits.holds, &work)
            && self.rng.chance(0.5)
        {
            due = due.max(until);
        }
        self.next += 1;
        self.flying.insert(self.next, (token, work));
        self.outbox.push((due, self.next));
    }

    /// Completes an operation whose time has come. Returns `None` if a crash has cancelled it.
    pub fn complete(&mut self, operation: u64) -> Option<DiskEvent> {
        self.land_late(self.now);
        let (token, work) = self.flying.remove(&operation)?;
        Some(match work {
            Work::Write { file, offset, block } => {
                DiskEvent::Written { token, result: self.finish_write(file, offset, &block) }
            }
            Work::Read { file, offset, len } => {
                let mut into = BlockMut::zeroed(len);
                let result = self.finish_read(file, offset, into.bytes_mut());
                DiskEvent::Read { token, result: result.map(|()| into.freeze()) }
            }
            Work::Create { file, len } => DiskEvent::Created { token, result: self.finish_create(file, len) },
            Work::End { file, len } => DiskEvent::Written { token, result: self.finish_end(file, len) },
            Work::Release { file, ranges } => {
                ranges.into_iter().for_each(|range| self.punch(file, range));
                DiskEvent::Written { token, result: Ok(()) }
            }
            Work::Remove { file } => {
                self.take_away(file);
                DiskEvent::Removed { token, result: Ok(()) }
            }
        })
    }

    fn finish_write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        let bytes = block.padded();
        let fault = |reason: &str| fault("write", file, offset, reason);
        if self.habits.dead {
            self.misdeeds.errors += 1;
            if self.lands_all {
                self.land(file, offset, bytes, |_| true);
            }
            return Err(fault("input/output error"));
        }
        if self.rng.chance(self.habits.write_error) {
            self.misdeeds.errors += 1;
            self.land_at_crash(file, offset, block); // A failed write may leave any of its sectors behind.
            return Err(fault("input/output error"));
        }
        match self.platter.get(&file) {
            None => return Err(fault("no such file")),
            Some(image) if file.grows() => {
                let more = (offset as usize + bytes.len()).saturating_sub(image.len());
                let (first, end) = (offset as usize / PAGE, (offset as usize + bytes.len()) / PAGE);
                if !self.has_room(more + self.holes.range((file, first)..(file, end)).count() * PAGE) {
                    return Err(fault("no space left on device"));
                }
            }
            Some(image) if offset as usize + bytes.len() > image.len() => {
                return Err(fault("beyond the end of the file"));
            }
            Some(_) => {}
        }
        if let File::Pages(_) = file {
            self.written.strips().insert((file, offset), block.clone());
        }
        let lost = self.rng.chance(self.habits.lost_write);
        let misdirected = self.rng.chance(self.habits.misdirected_write);
        if (lost || misdirected) && self.may_lose(file, offset, bytes) {
            self.note(file, offset, bytes); // The node sees the write succeed.
            if misdirected && let Some((file, offset)) = self.elsewhere(file, offset, bytes.len()) {
                self.misdeeds.misdirected += 1;
                self.struck.insert(file);
                self.land(file, offset, bytes, |_| true);
                return Ok(());
            }
            if lost {
                self.misdeeds.lost += 1;
                return Ok(());
            }
        }
        self.land(file, offset, bytes, |_| true);
        Ok(())
    }

    fn finish_read(&mut self, file: File, offset: u64, into: &mut [u8]) -> Result<(), DiskFault> {
        let fault = |reason: &str| fault("read", file, offset, reason);
        let image = self.platter.get(&file).ok_or_else(|| fault("no such file"))?;
        let from = image
            .get(offset as usize..offset as usize + into.len())
            .ok_or_else(|| fault("beyond the end of the file"))?;
        into.copy_from_slice(from);
        let pages = offset as usize / PAGE..(offset as usize + into.len()) / PAGE;
        let bad = self.is_bad(file, pages);
        let error = self.rng.chance(self.habits.read_error) && self.may_damage(file, offset, into.len());
        if self.habits.dead || bad || error {
            self.misdeeds.errors += 1;
            return Err(fault("input/output error"));
        }
        if self.rng.chance(self.habits.misdirected_read)
            && self.may_damage(file, offset, into.len())
            && let Some((file, offset)) = self.elsewhere(file, offset, into.len())
        {
            self.misdeeds.misdirected += 1;
            into.copy_from_slice(&self.platter[&file][offset as usize..offset as usize + into.len()]);
        } else if !into.is_empty() && self.rng.chance(self.habits.flipped_read) {
            let bit = self.rng.below(into.len() as u64 * 8) as usize;
            if self.may_damage(file, offset + (bit / 8 / PAGE * PAGE) as u64, PAGE) {
                self.misdeeds.flipped += 1;
                into[bit / 8] ^= 1 << (bit % 8);
            }
        }
        Ok(())
    }

    /// Whether the atlas lets this node lose what these pages hold.
    pub fn may_damage(&self, file: File, offset: u64, len: usize) -> bool {
        let Some(image) = self.platter.get(&file) else { return false };
        let pages = offset as usize / PAGE..(offset as usize + len).div_ceil(PAGE);
        pages.into_iter().all(|page| self.atlas.allows_page(file, image, page))
    }

    /// Whether the atlas lets this node lose both these bytes and the bytes that they overwrite.
    fn may_lose(&self, file: File, offset: u64, bytes: &[u8]) -> bool {
        self.may_damage(file, offset, bytes.len()) && self.atlas.allows_bytes(file, offset, bytes)
    }

    /// Picks another range of the same length that may be damaged, in this file or another.
    fn elsewhere(&mut self, file: File, offset: u64, len: usize) -> Option<(File, u64)> {
        for _ in 0..8 {
            let other = if self.rng.chance(0.5) {
                file
            } else {
                let names: Vec<File> = self.platter.keys().copied().collect();
                *self.rng.pick(&names)
            };
            let Some(pages) = (self.platter[&other].len() / PAGE).checked_sub(len.div_ceil(PAGE)) else {
                continue;
            };
            let at = self.rng.below(pages as u64 + 1) * PAGE as u64;
            if (other, at) != (file, offset) && self.may_damage(other, at, len) {
                return Some((other, at));
            }
        }
        None
    }

    /// Counts a synchronous write. Returns true if the machine dies during it.
    fn count_down(&mut self) -> bool {
        match &mut self.crash_in {
            Some(0) => self.crashed = true,
            Some(left) => *left -= 1,
            None => {}
        }
        self.crashed
    }
}

fn fault(operation: &'static str, file: File, offset: u64, reason: &str) -> DiskFault {
    DiskFault { operation, file, offset, reason: reason.to_owned() }
}

impl Disk for VirtualDisk {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        assert!(offset.is_multiple_of(PAGE as u64), "{file}: a direct write at {offset} is not on a page");
        let end = offset + block.padded().len() as u64;
        let meets = |work: &Work| match work {
            Work::Write { file: other, offset: at, block } => {
                *other == file && *at < end && offset < at + block.padded().len() as u64
            }
            _ => false,
        };
        if self.flying.values().any(|(_, work)| meets(work)) {
            self.clash = Some(format!("{file} at offset {offset}"));
        }
        self.start(token, Work::Write { file, offset, block });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        assert!(offset.is_multiple_of(PAGE as u64), "{file}: a direct read at {offset} is not on a page");
        self.start(token, Work::Read { file, offset, len });
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.start(token, Work::Create { file, len });
    }

    fn end(&mut self, token: u64, file: File, len: u64) {
        self.start(token, Work::End { file, len });
    }

    fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>) {
        self.start(token, Work::Release { file, ranges });
    }

    fn remove(&mut self, token: u64, file: File) {
        let writes = |work: &Work| matches!(work, Work::Write { file: other, .. } if *other == file);
        if self.flying.values().any(|(_, work)| writes(work)) {
            self.clash = Some(format!("{file}, which is removed"));
        }
        self.start(token, Work::Remove { file });
    }
}

mod crash;
mod files;
mod media;
#[cfg(test)]
mod tests;
mod written;
