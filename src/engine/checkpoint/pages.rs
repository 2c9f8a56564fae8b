//! Writes one checkpoint at a time: first its extents into free slots of the page files, and then
//! its root.

mod roots;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use quorate_base::ports::File;
use quorate_base::{Block, ClusterId, Index, Nanos, checksum};
use quorate_wal::message::{Base, CheckpointPacing};
use quorate_wal::pages::{Extent, Root, locate};
use roots::RootFiles;
use slots::Slots;

use crate::disk::{DiskQueue, Op, OpResult, Request};
use crate::message::CheckpointOut;
use crate::snapshot_files::PageFiles;
use crate::volume::VolumeStats;

/// The maximum number of extents being written or verified at once. It is small, because a write to
/// the log may queue behind all of them on the disk.
const EXTENTS_IN_FLIGHT_MAX: usize = 8;
/// The maximum number of extents that are in memory and not yet durable.
const UNWRITTEN_EXTENTS_MAX: usize = 16;
/// While the log is being written, one extent is in flight, and one more for each this many that
/// are due.
const BACKLOG_PER_WRITE: u64 = 8;
/// The assumed speed of the disk, from which the pause after an extent is computed.
const DISK_BYTES_PER_SEC: u64 = 256 << 20;
/// The write rate beside an idle log, for a checkpoint that has a log allowance. Such checkpoints
/// are frequent.
const FREQUENT_BYTES_PER_SEC: u64 = 16 << 20;
/// The same for any other checkpoint.
const RARE_BYTES_PER_SEC: u64 = 128 << 20;
/// At the disk limit, a checkpoint waits this long for the slots of older checkpoints. It then
/// fails.
const SPACE_TIMEOUT: Nanos = Nanos(3_000_000_000);
const SPACE_POLL_INTERVAL: Nanos = Nanos(50_000_000);

/// An operation on a page file or a root file.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Create(File),
    Discard,
    /// Writes an extent for the attempt with this id, or reads it back.
    Extent(u32, Extent),
    Root(Index, roots::Step),
}

/// How a local checkpoint is written.
#[derive(Clone, Copy)]
pub struct Plan {
    pub total_bytes: u64,
    /// Limits how much the log may grow until the checkpoint is complete.
    pub log_allowance_bytes: Option<u64>,
    /// Whether each extent is read back before it counts as written.
    pub verifies_writes: bool,
}

pub enum Outcome {
    Sealed { root: Arc<Root>, unverified_extents: Vec<u64> },
    Failed,
}

pub struct PageWriter {
    extent_bytes: u64,
    page_files: BTreeSet<File>,
    /// Whether a page file is being created, or a range is being discarded. Extents wait meanwhile.
    is_changing_file: bool,
    /// Set while free slots are discarded. This many of them are kept.
    spare_slot_count: Option<usize>,
    slots: Slots,
    pub root_files: RootFiles,
    attempt: Option<Attempt>,
    /// The id of the newest attempt.
    attempt_id: u32,
    /// Set at shutdown, so that extents are written at full speed.
    pub is_stopping: bool,
    /// Whether a write has run out of space since the last root was sealed.
    pub is_disk_full: bool,
    pub outbox: Vec<CheckpointOut>,
    pub volume: Arc<VolumeStats>,
}

/// The checkpoint that is being written.
struct Attempt {
    base: Base,
    /// The earlier checkpoint whose extents this one may reuse.
    parent: Option<Arc<Root>>,
    plan: Option<Plan>,
    /// When the next extent may be written if it is not due.
    next_write_at: Nanos,
    /// This many bytes may be written at once. The rest is paced.
    due_bytes: u64,
    queue: VecDeque<(u64, Block)>,
    /// The extents whose writes have started, in order.
    extents: Vec<Extent>,
    durable_count: usize,
    phase: Phase,
    /// Set while the next extent would exceed the disk limit.
    space_wait: Option<SpaceWait>,
}

struct SpaceWait {
    poll_at: Nanos,
    deadline: Nanos,
}

enum Phase {
    Extents,
    /// All extents are queued. `extents` holds the numbers of those that the root will list.
    Flushing {
        extents: Vec<u64>,
        manifest: Vec<u8>,
    },
    Sealing(Arc<Root>),
    Sealed(Arc<Root>),
    Failed,
}

impl Attempt {
    fn verifies_writes(&self) -> bool {
        self.plan.is_none_or(|plan| plan.verifies_writes)
    }

    fn unwritten_count(&self) -> usize {
        self.queue.len() + self.extents.len() - self.durable_count
    }

    /// The number of extents that are due, and whose writes have not started.
    fn due_count(&self, extent_bytes: u64) -> u64 {
        self.plan.map_or(u64::MAX, |_| {
            (self.due_bytes / extent_bytes + 1).saturating_sub(self.extents.len() as u64)
        })
    }

    fn idle_interval(&self, extent_bytes: u64) -> Nanos {
        let is_frequent = self.plan.is_some_and(|plan| plan.log_allowance_bytes.is_some());
        let rate = if is_frequent { FREQUENT_BYTES_PER_SEC } else { RARE_BYTES_PER_SEC };
        Nanos::for_bytes(extent_bytes, rate)
    }

    /// The inherited and new extents with these ascending `numbers`.
    fn find_extents(&self, numbers: &[u64]) -> Vec<Extent> {
        let inherited = self.parent.iter().flat_map(|root| &root.extents);
        let mut candidates = inherited.chain(&self.extents);

        let find = |number: &u64| {
            let extent = candidates.find(|extent| extent.number == *number);
            *extent.expect("an extent is inherited or new")
        };
        numbers.iter().map(find).collect()
    }
}

impl PageWriter {
    pub fn new(cluster: ClusterId, extent_bytes: u64, files: PageFiles) -> PageWriter {
        PageWriter {
            extent_bytes,
            page_files: files.files.iter().map(|(number, _)| File::Pages(*number)).collect(),
            is_changing_file: false,
            spare_slot_count: None,
            root_files: RootFiles::new(cluster, &files.root_files),
            slots: Slots::new(extent_bytes, files),
            attempt: None,
            attempt_id: 0,
            is_stopping: false,
            is_disk_full: false,
            outbox: Vec::new(),
            volume: Arc::default(),
        }
    }

    pub fn describe(&self) -> String {
        format!(
            "unwritten extents {:?}, {}",
            self.attempt.as_ref().map(Attempt::unwritten_count),
            self.root_files.describe()
        )
    }

    /// Begins the checkpoint at `base`. Without a `plan`, it is written at full speed and does not
    /// slow down the log.
    pub fn begin(&mut self, now: Nanos, base: Base, parent: Option<Arc<Root>>, plan: Option<Plan>) {
        let attempt = Attempt {
            base,
            parent,
            plan,
            next_write_at: now,
            due_bytes: 0,
            queue: VecDeque::new(),
            extents: Vec::new(),
            durable_count: 0,
            phase: Phase::Extents,
            space_wait: None,
        };
        assert!(self.attempt.replace(attempt).is_none(), "two checkpoints are written at once");

        self.attempt_id += 1;
        self.slots.refresh(&[]);

        if let Some(Plan { total_bytes, log_allowance_bytes, .. }) = plan {
            self.report(CheckpointPacing::Begin {
                attempt_id: self.attempt_id,
                total_bytes,
                log_allowance_bytes,
            });
        }
    }

    fn report(&mut self, pacing: CheckpointPacing) {
        if self.attempt.as_ref().is_some_and(|attempt| attempt.plan.is_some()) {
            self.outbox.push(CheckpointOut::Pacing(pacing));
        }
    }

    /// Whether the caller should produce another extent.
    pub fn can_accept(&self) -> bool {
        self.attempt
            .as_ref()
            .is_none_or(|attempt| attempt.unwritten_count() < UNWRITTEN_EXTENTS_MAX)
    }

    /// Whether extents are due that the caller has not produced yet.
    pub fn is_behind(&self) -> bool {
        let is_behind = |attempt: &Attempt| {
            attempt.due_count(self.extent_bytes) > attempt.queue.len() as u64 + BACKLOG_PER_WRITE
        };
        self.is_stopping || self.attempt.as_ref().is_some_and(is_behind)
    }

    pub fn push(&mut self, number: u64, block: Block) {
        assert_eq!(block.len() as u64, self.extent_bytes, "extent {number} has the wrong size");
        self.open_attempt().queue.push_back((number, block));
    }

    /// Writes the root once all extents are durable. `extents` are the numbers of its old and new
    /// extents.
    pub fn finish(&mut self, extents: Vec<u64>, manifest: Vec<u8>) {
        self.open_attempt().phase = Phase::Flushing { extents, manifest };
    }

    fn open_attempt(&mut self) -> &mut Attempt {
        let attempt =
            self.attempt.as_mut().filter(|attempt| matches!(attempt.phase, Phase::Extents));
        attempt.expect("the caller has begun a checkpoint, and has checked its outcome")
    }

    pub fn set_due_bytes(&mut self, attempt_id: u32, bytes: u64) {
        if let Some(attempt) = self.attempt.as_mut().filter(|_| attempt_id == self.attempt_id) {
            attempt.due_bytes = attempt.due_bytes.max(bytes);
        }
    }

    pub fn unthrottle(&mut self) {
        self.set_due_bytes(self.attempt_id, u64::MAX);
    }

    pub fn written_bytes(&self) -> u64 {
        self.attempt.as_ref().map_or(0, |attempt| attempt.durable_count as u64 * self.extent_bytes)
    }

    /// Keeps the attempt's extents at these positions of the stream while the result lives. Returns
    /// `None` until they are written.
    pub fn pin_written(&mut self, positions: &Range<u64>) -> Option<Arc<Root>> {
        let attempt = self.attempt.as_ref()?;
        let extent_bytes = self.extent_bytes;
        let find = |number| {
            let position = attempt.extents.binary_search_by_key(&number, |extent| extent.number);
            let extent = attempt.extents[position.ok()?];
            (!self.slots.busy.contains(&extent.slot)).then_some(extent)
        };
        let numbers = positions.start / extent_bytes..positions.end.div_ceil(extent_bytes);
        let extents = numbers.map(find).collect::<Option<_>>()?;

        let index = attempt.base.index;
        let root = Arc::new(Root { index, extent_bytes, extents, manifest: Vec::new() });
        self.slots.pinned.push(Arc::downgrade(&root));
        Some(root)
    }

    /// Ends the attempt if it has succeeded or failed. The caller must later keep or discard a
    /// sealed root.
    pub fn take_outcome(&mut self) -> Option<Outcome> {
        let attempt = self.attempt.as_ref()?;
        match &attempt.phase {
            Phase::Sealed(root) => {
                let extents = attempt.extents.iter().filter(|_| !attempt.verifies_writes());
                let root = root.clone();
                let unverified_extents = extents.map(|extent| extent.number).collect();
                self.attempt = None;
                Some(Outcome::Sealed { root, unverified_extents })
            }
            Phase::Failed => {
                self.cancel();
                Some(Outcome::Failed)
            }
            _ => None,
        }
    }

    /// Ends the attempt, if there is one, and removes its root file.
    pub fn cancel(&mut self) {
        self.report(CheckpointPacing::End);
        if let Some(attempt) = self.attempt.take() {
            self.root_files.discard(attempt.base.index);
        }
    }

    /// Removes all root files of this index.
    pub fn remove_root(&mut self, index: Index) {
        self.root_files.remove(index);
        if let Some(Attempt { base, phase: phase @ (Phase::Sealing(_) | Phase::Sealed(_)), .. }) =
            &mut self.attempt
            && base.index == index
        {
            *phase = Phase::Failed;
        }
    }

    /// The checkpoints that can be read, oldest first.
    pub fn roots(&self) -> impl Iterator<Item = Arc<Root>> {
        self.slots.live_roots()
    }

    pub fn has_root_file(&self, root: &Arc<Root>) -> bool {
        self.slots.has_root_file(root)
    }

    /// Starts returning the free slots to the file system, except for `spare_bytes`.
    pub fn reclaim(&mut self, spare_bytes: u64) {
        self.spare_slot_count = Some((spare_bytes / self.extent_bytes) as usize);
        self.slots.refresh(self.attempt.as_ref().map_or(&[], |attempt| &attempt.extents));
    }

    fn discard_next(&mut self, disk: &mut DiskQueue) {
        let Some(spare_count) = self.spare_slot_count.filter(|_| !self.is_changing_file) else {
            return;
        };
        let Some(slots) = self.slots.next_hole(spare_count) else {
            self.spare_slot_count = None;
            return;
        };

        let (file, offset) = locate(slots.start, self.extent_bytes);
        let len = slots.len() as u64 * self.extent_bytes;
        self.is_changing_file = true;
        disk.push(Op::Write(Step::Discard), file, Request::Discard { offset, len });
    }

    /// Starts the writes that are due. Returns the next deadline.
    pub fn poll(&mut self, now: Nanos, disk: &mut DiskQueue) -> Nanos {
        self.write_root();
        self.root_files.submit(disk);
        self.volume.page_bytes.set(self.slots.allocated_count() * self.extent_bytes);

        if self.attempt.is_none() {
            self.discard_next(disk);
            return Nanos::MAX;
        }

        loop {
            if let ControlFlow::Break(deadline) = self.write_next_extent(now, disk) {
                return deadline;
            }
        }
    }

    /// Starts the write of one extent, or breaks with the time at which to try again.
    fn write_next_extent(&mut self, now: Nanos, disk: &mut DiskQueue) -> ControlFlow<Nanos> {
        let attempt = self.attempt.as_mut().expect("a checkpoint is being written");
        let busy_count = self.slots.busy.len();
        if busy_count >= EXTENTS_IN_FLIGHT_MAX || attempt.queue.is_empty() || self.is_changing_file
        {
            return ControlFlow::Break(Nanos::MAX);
        }

        let due_count =
            if self.is_stopping { u64::MAX } else { attempt.due_count(self.extent_bytes) };
        let write_time = Nanos::for_bytes(self.extent_bytes, DISK_BYTES_PER_SEC);
        let pause = self.volume.pacer.pause_after(now, write_time);
        if due_count == 0 && attempt.next_write_at > now {
            return ControlFlow::Break(attempt.next_write_at);
        }
        if pause > Nanos(0) && busy_count as u64 > due_count / BACKLOG_PER_WRITE {
            return ControlFlow::Break(Nanos::MAX);
        }

        let grown_bytes = (self.slots.allocated_count() + 1) * self.extent_bytes;
        if self.slots.must_grow() && !self.volume.fits_pages(grown_bytes) {
            return ControlFlow::Break(self.wait_for_space(now));
        }
        attempt.space_wait = None;
        attempt.next_write_at = now.plus(attempt.idle_interval(self.extent_bytes).plus(pause));

        let (file, offset) = locate(self.slots.next_free(), self.extent_bytes);
        if !self.page_files.contains(&file) {
            self.is_changing_file = true;
            disk.push(Op::Write(Step::Create(file)), file, Request::Create);
            return ControlFlow::Break(Nanos::MAX);
        }

        let (number, block) = attempt.queue.pop_front().expect("checked above");
        let checksum = checksum::hash64(&block);
        let extent = Extent { number, checksum, slot: self.slots.allocate() };
        attempt.extents.push(extent);

        let op = Op::Write(Step::Extent(self.attempt_id, extent));
        disk.push(op, file, Request::Write { offset, block });
        ControlFlow::Continue(())
    }

    /// Looks for freed slots. If there are none, asks the node to give up its older checkpoints.
    fn wait_for_space(&mut self, now: Nanos) -> Nanos {
        let attempt = self.attempt.as_mut().expect("an extent is queued");
        let wait = attempt
            .space_wait
            .get_or_insert(SpaceWait { poll_at: now, deadline: now.plus(SPACE_TIMEOUT) });
        if now < wait.poll_at {
            return wait.poll_at;
        }

        wait.poll_at = now.plus(SPACE_POLL_INTERVAL);
        self.slots.refresh(&attempt.extents);
        if self.slots.must_grow() {
            if now >= wait.deadline || self.is_stopping {
                attempt.queue.clear();
                self.fail(
                    &"the data directory has reached its limit (if this repeats, delete data \
                    or raise --disk)",
                );
                self.set_disk_full(true);
            }
            self.volume.lacks_page_space.set(1);
        }
        now
    }

    /// The root makes the checkpoint valid, so it must not be written before all extents are
    /// durable.
    fn write_root(&mut self) {
        let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.unwritten_count() == 0)
        else {
            return;
        };
        let Phase::Flushing { extents: numbers, manifest } = &mut attempt.phase else { return };
        let index = attempt.base.index;
        if !self.root_files.prepare_write(index) {
            return;
        }

        let numbers = std::mem::take(numbers);
        let manifest = std::mem::take(manifest);
        let extents = attempt.find_extents(&numbers);
        assert!(
            extents.is_sorted_by(|a, b| a.number < b.number),
            "checkpoint {index} has unsorted extents"
        );
        let root = Arc::new(Root { index, extent_bytes: self.extent_bytes, extents, manifest });

        let file = self.root_files.write(attempt.base, &root);
        self.slots.add_root(file, &root, &attempt.extents);
        attempt.phase = Phase::Sealing(root);
        self.report(CheckpointPacing::End);
    }

    /// Handles a completed operation. A failure, for example on a full disk, fails only the
    /// checkpoint and not the log.
    pub fn on_disk(&mut self, step: Step, result: OpResult, disk: &mut DiskQueue) {
        if result.as_ref().is_err_and(|fault| fault.is_out_of_space())
            && !matches!(step, Step::Discard)
        {
            self.set_disk_full(true);
        }

        match step {
            Step::Create(file) => {
                self.is_changing_file = false;
                match result {
                    Ok(_) => _ = self.page_files.insert(file),
                    Err(fault) => self.fail(&fault),
                }
            }
            Step::Discard => {
                self.is_changing_file = false;
                if let Err(fault) = result {
                    tracing::warn!("{fault}; later checkpoints will use this space");
                    self.spare_slot_count = None;
                }
            }
            Step::Extent(attempt_id, extent) => self.on_extent(attempt_id, extent, result, disk),
            Step::Root(index, step) => self.on_root_step(index, step, result),
        }
    }

    fn on_extent(
        &mut self,
        attempt_id: u32,
        extent: Extent,
        result: OpResult,
        disk: &mut DiskQueue,
    ) {
        assert!(
            self.slots.busy.remove(&extent.slot),
            "slot {} was released during its write",
            extent.slot
        );

        let Some(attempt) = self.attempt.as_mut().filter(|_| attempt_id == self.attempt_id) else {
            return;
        };

        let (file, offset) = locate(extent.slot, self.extent_bytes);
        match result {
            Err(fault) => self.fail(&fault),
            Ok(None) if attempt.verifies_writes() => {
                self.slots.busy.insert(extent.slot);
                let request = Request::Read { offset, len: self.extent_bytes as usize };
                disk.push(Op::Write(Step::Extent(attempt_id, extent)), file, request);
            }
            Ok(Some(block)) if checksum::hash64(&block) != extent.checksum => {
                self.fail(&format_args!(
                    "{file} at offset {offset} does not hold what was written"
                ));
            }
            Ok(_) => {
                attempt.durable_count += 1;
                self.report(CheckpointPacing::Written(self.written_bytes()));
            }
        }
    }

    fn on_root_step(&mut self, index: Index, step: roots::Step, result: OpResult) {
        let removed_file = match (step, &result) {
            // A root that could not be removed keeps its slots, because the next startup will find
            // it.
            (roots::Step::Remove(file), Ok(_)) => Some(file),
            // Forget the file now, because a file that was never created will not be reported as
            // removed.
            (roots::Step::Create, Err(_)) => Some(self.root_files.unused_name(index)),
            _ => None,
        };

        if let Some(file) = removed_file {
            self.slots.on_removed(file);
            if let Some(attempt) = &self.attempt {
                self.slots.refresh(&attempt.extents);
            }
        }

        if let Some(is_intact) = self.root_files.on_disk(index, step, result)
            && let Some(attempt) = &mut self.attempt
            && let Phase::Sealing(root) = &attempt.phase
        {
            attempt.phase = if is_intact { Phase::Sealed(root.clone()) } else { Phase::Failed };
            self.set_disk_full(self.is_disk_full && !is_intact);
        }
    }

    fn set_disk_full(&mut self, is_full: bool) {
        self.volume.lacks_page_space.set(is_full.into());
        if std::mem::replace(&mut self.is_disk_full, is_full) != is_full {
            self.outbox.push(CheckpointOut::DiskFull(is_full));
        }
    }

    fn fail(&mut self, error: &dyn std::fmt::Display) {
        let Some(attempt) =
            self.attempt.as_mut().filter(|attempt| !matches!(attempt.phase, Phase::Failed))
        else {
            return;
        };

        tracing::error!(
            "{error}; the checkpoint at {} is abandoned, the log is kept",
            attempt.base.index
        );
        attempt.phase = Phase::Failed;
    }
}
