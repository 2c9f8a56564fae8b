//! The stage that owns the disk: it appends batches, acknowledges what is durable, cuts, repairs and recycles the log, and writes
//! the superblock, the snapshot files and the page files.
//!
//! Several batches are in flight at a time. A batch is durable when its body and its frame are written, and it is acknowledged
//! only together with all batches before it. A cut or restart waits for everything in flight, then for the superblock; before
//! that, nothing is written into the freed space. Any failed write is final: the stage reports it and stops.

mod marks;
mod ops;
mod pages;
mod reads;
pub mod rig;
mod snapshots;
mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use marks::{Restart, Supers};
use ops::{Op, Ops};
use pages::Pages;
pub use pages::Scrubber;
use quorate_base::planted::{self, Bug};
use quorate_base::ports::{Disk, DiskEvent, DiskFault, File, Turn};
use quorate_base::{Epoch, Index, Nanos};
use quorate_journal::parcel::{StoreIn, StoreOut};
use quorate_journal::{Batch, Log, NoPlace};
use reads::Fetch;
use snapshots::Snapshots;
use space::Space;

use crate::lane::{self, Rx, Tx};
use crate::snapshot_files::PageFiles;

/// The maximum number of answers that are held while order's lane is full; then no more input is taken.
const OUT_MAX: usize = 64;

/// The maximum number of fetches in flight; further ones wait in the lane. Each may hold a megabyte, and apply has up to eight.
const FETCHES_MAX: usize = 16;

/// The maximum number of repairs at a time.
const REPAIRS_MAX: usize = 64;

/// When so many batches are in flight, further ones wait, and are then written together. On a disk that does fifty synced writes
/// a second, a write of a hundred batches takes as long as a write of one.
const APART_MAX: usize = 16;

/// How long the store waits for another batch before it writes its watermark, when none is in flight.
const QUIET: Nanos = Nanos(3_000_000);

/// How long to wait for the next attempt after a segment could not be created.
const RETRY: Nanos = Nanos(1_000_000_000);

pub struct Store {
    log: Log,
    rx: Rx<StoreIn>,
    tx: Tx<StoreOut>,
    out: VecDeque<StoreOut>,
    /// A parcel that has to wait for operations in flight. All parcels behind it wait, too.
    waiting: Option<StoreIn>,
    /// Batches to write, in order: they wait while the disk is busy, or the log has no space. Other requests overtake them:
    /// promises must not wait for a slow disk's backlog, and requests that make room may come later.
    queue: VecDeque<(Epoch, Batch)>,
    ops: Ops,
    flight: VecDeque<Flight>,
    flight_bytes: usize,
    /// Incremented when the log's end is moved: completions of earlier writes are stale.
    fence: u32,
    /// Everything appended up to here is on stable media; damage found at open is not counted.
    written: Index,
    /// The highest index acknowledged, and the epoch of its batch.
    reported: Index,
    writer: Epoch,
    unknown: BTreeSet<Index>,
    repairs: BTreeMap<Index, Batch>,
    reads: Vec<Fetch>,
    next_fetch: u64,
    /// The watermark that some frame on disk carries.
    marked: Index,
    /// The commit point that the last frame carries.
    framed_commit: Index,
    /// The durable head and the commit point for the next state frame, and until when it waits for another batch.
    quiet: ([Index; 2], Nanos),
    /// The log below this is no longer needed. It is recycled up to the first write in flight.
    recycle_below: Index,
    supers: Supers,
    space: Space,
    snapshots: Snapshots,
    pages: Pages,
    /// A disk operation has completed since the last turn.
    has_events: bool,
    /// The process is about to end: no more input is taken.
    closing: bool,
    failed: bool,
}

/// A batch on its way to the disk.
#[derive(Debug)]
struct Flight {
    index: Index,
    epoch: Epoch,
    bytes: usize,
    /// Writes that have not completed.
    left: usize,
}

impl Store {
    /// `snapshots` are the snapshot files that exist; of two files for one index, the last one is used.
    pub fn new(log: Log, snapshots: Vec<File>, rx: Rx<StoreIn>, tx: Tx<StoreOut>) -> Store {
        let base = log.sup().marks.base.index;
        let lost = log.slots().filter(|slot| !slot.is_present() && slot.index > base);
        let unknown = lost.map(|slot| slot.index).collect();
        Store {
            rx,
            tx,
            out: VecDeque::new(),
            waiting: None,
            queue: VecDeque::new(),
            ops: Ops::default(),
            flight: VecDeque::new(),
            flight_bytes: 0,
            fence: 0,
            written: log.last(),
            reported: log.durable(),
            writer: Epoch(0),
            unknown,
            repairs: BTreeMap::new(),
            reads: Vec::new(),
            next_fetch: 0,
            marked: log.durable(),
            framed_commit: log.commit(),
            quiet: ([Index(0); 2], Nanos(0)),
            recycle_below: Index(0),
            supers: Supers::default(),
            space: Space::default(),
            snapshots: Snapshots::new(log.cluster(), snapshots),
            pages: Pages::new(log.params().strip_bytes(), PageFiles::default(), Scrubber::default()),
            has_events: false,
            closing: false,
            failed: false,
            log,
        }
    }

    /// Sets the page files and the roots that exist.
    pub fn with_pages(self, found: PageFiles, scrubber: Scrubber) -> Store {
        Store { pages: Pages::new(self.log.params().strip_bytes(), found, scrubber), ..self }
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The disk failed and this stage has stopped.
    pub fn is_failed(&self) -> bool {
        self.failed
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_news(&self) -> bool {
        self.has_events || !self.rx.is_empty() || !self.out.is_empty() && self.tx.room() > 0
    }

    /// Describes the work in progress.
    pub fn doing(&self) -> String {
        let waiting: String = format!("{:?}", self.waiting).chars().take(80).collect();
        format!(
            "store: waits with {waiting}; {}; {}; {}",
            self.ops.doing(),
            self.snapshots.doing(),
            self.pages.doing()
        )
    }

    /// Whether nothing is in flight and nothing waits.
    pub fn is_idle(&self) -> bool {
        let idle = self.waiting.is_none() && self.queue.is_empty() && self.ops.is_empty();
        idle && self.rx.is_empty() && self.out.is_empty()
    }

    pub fn on_disk(&mut self, now: Nanos, event: DiskEvent, disk: &mut impl Disk) {
        let (token, result) = match event {
            DiskEvent::Written { token, result }
            | DiskEvent::Created { token, result }
            | DiskEvent::Removed { token, result } => (token, result.map(|()| None)),
            DiskEvent::Read { token, result } => (token, result.map(Some)),
        };
        // Completions of tokens that are not in use are stale.
        let Some(op) = self.ops.take(token).filter(|_| !self.failed) else { return };
        let result = match op {
            Op::Append { .. } | Op::Super if planted::is(Bug::ForgiveFailedFlush) => {
                Ok(result.unwrap_or(None))
            }
            _ => result,
        };
        let had_heard = std::mem::replace(&mut self.has_events, true);
        match (op, result) {
            // Only the last write of a batch needs a turn.
            (Op::Append { fence, index }, Ok(_)) => {
                self.has_events = self.on_appended(fence, index) || had_heard
            }
            (Op::State(watermark), Ok(_)) => self.marked = self.marked.max(watermark),
            (Op::Super, Ok(_)) => self.on_super(disk),
            (Op::Repair(index), Ok(_)) => self.on_repaired(index),
            (Op::Create, result) => self.on_created(now, result.map(|_| ()), disk),
            (Op::Fetch(id), result) => self.on_fetched(id, result.ok().flatten(), disk),
            (Op::Pages(step), result) => self.on_pages(step, result, disk),
            (Op::Snapshot(index, life, step), result) => self.on_snapshot((index, life, step), result, disk),
            (_, Err(fault)) => self.fail(fault),
        }
    }

    pub fn turn(&mut self, now: Nanos, disk: &mut impl Disk) -> Turn {
        self.has_events = false;
        if self.failed {
            self.flush();
            return Turn::IDLE;
        }
        while self.out.len() < OUT_MAX && !self.closing {
            let Some(parcel) = self.waiting.take().or_else(|| self.rx.take()) else { break };
            self.waiting = self.accept(now, parcel, disk);
            if self.waiting.is_some() || self.failed {
                break;
            }
        }
        self.recycle();
        self.write_queued(now, disk);
        self.report();
        self.keep_spare(now, disk);
        if !self.repairs.is_empty() && !self.supers.moves_end() {
            self.start_repairs(disk);
        }
        let quiet = self.mark_when_idle(now, disk);
        let left = self.log.left(!self.is_blocked());
        let check = self.snapshots.turn(now, left, &mut self.ops, disk).min(self.turn_pages(now, disk));
        self.flush();
        let retry = if self.out.is_empty() { Nanos::MAX } else { now.plus(lane::RETRY) };
        let deadline = self.retry_at().min(quiet).min(check).min(retry);
        let more = !self.out.is_empty() || self.waiting.is_none() && !self.rx.is_empty() && !self.closing;
        Turn { again: more && self.tx.room() > 0, deadline }
    }

    /// Takes a parcel, or gives it back because it must wait.
    fn accept(&mut self, now: Nanos, parcel: StoreIn, disk: &mut impl Disk) -> Option<StoreIn> {
        match parcel {
            StoreIn::Append { epoch, batch } => self.queue.push_back((epoch, batch)),
            StoreIn::Decided(commit) => self.log.commit = self.log.commit.max(commit),
            StoreIn::Mark(marks) => {
                if planted::is(Bug::MarkBeforeFlush) {
                    self.out.push_back(StoreOut::Marked(marks.clone()));
                }
                self.supers.mark(marks, &self.log, &mut self.ops, disk);
            }
            StoreIn::Cut { epoch, after } => {
                if !self.is_drained() {
                    return Some(StoreIn::Cut { epoch, after });
                }
                self.writer = epoch;
                self.queue.retain(|(_, batch)| batch.index() <= after);
                // If the log on the disk ends before `after`, there is nothing to cut.
                match self.log.last() < after {
                    true => self.out.push_back(StoreOut::CutDone { epoch, after }),
                    false => self.supers.cut(epoch, after, &self.log, &mut self.ops, disk),
                }
            }
            StoreIn::Restart { epoch, base, config, config_at } => {
                if !self.is_drained() {
                    return Some(StoreIn::Restart { epoch, base, config, config_at });
                }
                self.writer = epoch;
                self.queue.clear();
                let restart = Restart { epoch, base, config, config_at };
                self.supers.restart(restart, &self.log, &mut self.ops, disk);
            }
            StoreIn::Recycle { below } => {
                let base = self.log.sup().marks.base.index;
                assert!(
                    below <= self.supers.coming_base().unwrap_or(base).next()
                        || planted::is(Bug::RecycleBeforeSuper),
                    "recycling above the base"
                );
                self.recycle_below = below;
            }
            StoreIn::Repair { batch } => {
                let crowded = self.repairs.len() >= REPAIRS_MAX && self.ops.touch_repairs();
                if self.supers.moves_end() || crowded {
                    return Some(StoreIn::Repair { batch });
                }
                self.repair(batch, disk);
            }
            StoreIn::Fetch { ticket, from, bytes } => {
                if self.fetches() >= FETCHES_MAX {
                    return Some(StoreIn::Fetch { ticket, from, bytes });
                }
                self.fetch(ticket, from, bytes, disk);
            }
            StoreIn::SnapshotChunk { .. }
            | StoreIn::SnapshotSeal { .. }
            | StoreIn::SnapshotRead { .. }
            | StoreIn::SnapshotKeep { .. }
            | StoreIn::SnapshotDrop { .. }
            | StoreIn::SnapshotRemove { .. } => return self.accept_snapshot(parcel, disk),
            StoreIn::CheckpointBegin { .. }
            | StoreIn::Strip { .. }
            | StoreIn::CheckpointRoot { .. }
            | StoreIn::PagesRead { .. }
            | StoreIn::Scrub(_)
            | StoreIn::Hurry { .. } => return self.accept_pages(now, parcel, disk),
        }
        None
    }

    /// Whether the log's end may be moved: neither the log nor the superblock is being written.
    fn is_drained(&self) -> bool {
        let hasty = planted::is(Bug::LateWriteOnReusedSlot) || planted::is(Bug::SkipCompletionFence);
        (hasty || self.flight.is_empty() && !self.ops.touch_log()) && self.supers.is_idle()
    }

    /// Recycles log that is no longer needed. The base above it must be durable, and no write in flight may go to a freed file: a
    /// batch that a majority has, but this disk does not yet, may already lie below a snapshot.
    fn recycle(&mut self) {
        let first_written = self.flight.front().map_or(Index(u64::MAX), |flight| flight.index);
        if self.recycle_below > self.log.sup().marks.base.index.next()
            && !planted::is(Bug::RecycleBeforeSuper)
            || self.recycle_below <= self.log.first()
            || self.ops.touch_old_segments()
            || self.supers.moves_end()
        {
            return;
        }
        let surplus = u64::from(planted::is(Bug::RecycleTooMuch)) * u64::from(self.log.params().slots());
        let newest = self.pages.newest_root().filter(|_| planted::is(Bug::RecycleToNewestRoot));
        let (before, below) =
            (self.log.left(false), newest.map_or(self.recycle_below, |root| root.index.next()));
        self.log.recycle(Index(below.min(first_written).0 + surplus));
        self.snapshots.on_recycled(self.log.left(false) - before);
        self.pages.on_recycled(self.log.left(false) - before);
        if first_written >= self.recycle_below {
            self.recycle_below = Index(0);
        }
    }

    /// Starts to write queued batches, in order, as many as the disk should have in flight.
    fn write_queued(&mut self, now: Nanos, disk: &mut impl Disk) {
        // A cut or restart, in progress or waiting, moves the end to which they would be appended.
        let moves = matches!(self.waiting, Some(StoreIn::Cut { .. } | StoreIn::Restart { .. }));
        if moves || self.supers.moves_end() || self.closing || self.flight.len() >= APART_MAX {
            return;
        }
        let params = *self.log.params();
        // How much may be written before the current snapshot or checkpoint makes progress.
        let reserve = self.snapshots.reserve();
        let mut may_take = match reserve {
            0 => self.pages.log_may_take(self.log.taken()),
            _ => self.log.left(!self.is_blocked()).saturating_sub(reserve),
        };
        while let Some((_, batch)) = self.queue.front()
            && may_take > 0
            && self.flight.len() < params.window_batches as usize
            && (self.flight.is_empty()
                || self.flight_bytes + batch.block().padded().len() <= params.window_bytes)
        {
            let (epoch, batch) = self.queue.pop_front().expect("checked above");
            may_take = may_take.saturating_sub(batch.block().padded().len() as u64);
            if self.append(epoch, &batch, disk).is_err() {
                self.queue.push_front((epoch, batch));
                return self.keep_spare(now, disk);
            }
        }
    }

    fn append(&mut self, epoch: Epoch, batch: &Batch, disk: &mut impl Disk) -> Result<(), NoPlace> {
        let (index, bytes) = (batch.index(), batch.block().padded().len());
        let writes = self.log.append(batch)?;
        self.framed_commit = self.log.commit();
        self.writer = epoch;
        self.flight.push_back(Flight { index, epoch, bytes, left: writes.len() });
        self.flight_bytes += bytes;
        self.pages.on_appended(batch.block().len() as u64);
        let frame = writes.len() - 1;
        for (nth, write) in writes.into_iter().enumerate() {
            let mut op = Op::Append { fence: self.fence, index };
            if nth == frame && planted::is(Bug::AckWithoutHeader) {
                op = Op::State(Index(0));
                self.flight.back_mut().expect("inserted above").left -= 1;
            }
            self.ops.write(op, write, disk);
        }
        if planted::is(Bug::AckBeforeFlush) {
            self.written = index;
            self.raise_durable();
        }
        Ok(())
    }

    /// Returns true if that was the last write of this batch.
    fn on_appended(&mut self, fence: u32, index: Index) -> bool {
        // The log's end has been moved since: the write no longer counts.
        if fence != self.fence && !planted::is(Bug::SkipCompletionFence) {
            return true;
        }
        let Some(front) = self.flight.front().map(|flight| flight.index) else { return true };
        let nth = index.0.checked_sub(front.0).map(|nth| nth as usize);
        let Some(flight) = nth.and_then(|nth| self.flight.get_mut(nth)) else { return true };
        flight.left = flight.left.saturating_sub(1);
        let is_whole = flight.left == 0;
        if flight.left == 0 && planted::is(Bug::AckWithGap) {
            self.written = self.written.max(index);
        }
        while self.flight.front().is_some_and(|flight| flight.left == 0) {
            let done = self.flight.pop_front().expect("checked above");
            self.flight_bytes -= done.bytes;
            self.written = self.written.max(done.index);
            self.writer = done.epoch;
        }
        self.raise_durable();
        is_whole
    }

    /// The durable head stops before the first damaged slot: an acknowledgement covers all batches below it.
    fn raise_durable(&mut self) {
        let sound = self.unknown.first().map_or(self.written, |bad| bad.prev().min(self.written));
        self.log.durable = self.log.durable.max(sound);
    }

    fn report(&mut self) {
        if self.log.durable > self.reported {
            self.reported = self.log.durable;
            let (epoch, upto, taken) = (self.writer, self.reported, self.log.taken());
            self.out.push_back(StoreOut::Durable { epoch, upto, taken });
        }
    }

    /// When no batch is in flight, writes a frame that says how far the log is durable and decided. The next batch's frame would
    /// say the same, so this waits a moment for that batch: a single writer would otherwise pay for three writes instead of two.
    /// Returns when to look again.
    fn mark_when_idle(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let awaited = !self.closing && (self.waiting.is_some() || !self.rx.is_empty());
        let dry = self.flight.is_empty() && !awaited;
        if dry
            && !self.supers.moves_end()
            && (self.log.durable > self.marked || self.log.commit() > self.framed_commit)
            && !self.ops.touch_state()
            && self.log.has_segment()
        {
            let news = [self.log.durable, self.log.commit()];
            if self.quiet.0 != news {
                self.quiet = (news, now.plus(QUIET));
            }
            if now < self.quiet.1 && !self.closing {
                return self.quiet.1;
            }
            self.framed_commit = self.log.commit();
            let write = self.log.state_frame();
            self.ops.write(Op::State(self.log.durable), write, disk);
        }
        Nanos::MAX
    }

    /// The process is about to end: the watermark has to be written. Without it, the last batches would be taken for a torn tail
    /// if they were damaged afterwards, and would be cut.
    pub fn close(&mut self) {
        self.closing = true;
    }

    /// Whether no log write is in flight, and the watermark is on the disk.
    pub fn is_closed(&self) -> bool {
        let framed_commit =
            self.log.durable <= self.marked || !self.log.has_segment() || self.supers.moves_end();
        self.failed || self.flight.is_empty() && framed_commit && !self.ops.touch_state()
    }

    fn repair(&mut self, batch: Batch, disk: &mut impl Disk) {
        let index = batch.index();
        if !self.unknown.contains(&index) {
            // Already intact, or no longer part of the log. Report it only if the log has this very batch.
            if self.log.slot(index).is_some_and(|slot| slot.head.as_ref() == Some(batch.head())) {
                self.out.push_back(StoreOut::Repaired { index });
            }
            return;
        }
        if planted::is(Bug::RepairInMemory) && self.unknown.remove(&index) {
            self.log.set_present(index);
            self.out.push_back(StoreOut::Repaired { index });
            return;
        }
        if self.log.fits(&batch) {
            self.repairs.insert(index, batch);
            self.start_repairs(disk);
        }
    }

    /// Writes the repairs whose place is known. A repair that must wait for its neighbour is tried again later.
    fn start_repairs(&mut self, disk: &mut impl Disk) {
        for index in self.repairs.keys().copied().collect::<Vec<_>>() {
            if self.ops.repairing(index) {
                continue;
            }
            match self.log.repair(&self.repairs[&index]) {
                Ok(writes) => {
                    for write in writes {
                        self.ops.write(Op::Repair(index), write, disk);
                    }
                }
                Err(NoPlace::Full | NoPlace::Later) => {}
            }
        }
    }

    fn on_repaired(&mut self, index: Index) {
        if self.ops.repairing(index) {
            return; // Its body or its frame is still in flight.
        }
        if self.repairs.remove(&index).is_some() && self.unknown.remove(&index) {
            self.log.set_present(index);
            self.raise_durable();
            self.out.push_back(StoreOut::Repaired { index });
            // Reported again: order has lowered its durable index when it learned of the damage.
            let (epoch, upto, taken) = (self.writer, self.log.durable, self.log.taken());
            self.out.push_back(StoreOut::Durable { epoch, upto, taken });
        }
    }

    fn on_super(&mut self, disk: &mut impl Disk) {
        let Some(done) = self.supers.on_written(&mut self.ops, disk) else { return };
        self.log.set_super(done.sup);
        if let Some(marks) = done.marks {
            // Batches that a snapshot covers need no repair.
            self.unknown = self.unknown.split_off(&marks.base.index.next());
            self.repairs = self.repairs.split_off(&marks.base.index.next());
            self.raise_durable();
            self.out.push_back(StoreOut::Marked(marks));
        }
        if let Some((epoch, after)) = done.cut {
            self.log.cut(after);
            self.end_moved();
            self.out.push_back(StoreOut::CutDone { epoch, after });
        }
        if let Some(Restart { epoch, base, .. }) = done.restart {
            self.log.restart(base);
            self.end_moved();
            self.out.push_back(StoreOut::Restarted { epoch });
        }
        if done.files.is_some() {
            self.on_counted();
        }
        self.supers.start(&self.log, &mut self.ops, disk);
    }

    fn end_moved(&mut self) {
        self.fence += 1;
        self.flight.clear();
        self.flight_bytes = 0;
        self.written = self.log.last();
        self.reported = self.log.durable;
        self.marked = self.log.durable;
        self.framed_commit = self.log.commit();
        self.unknown.retain(|&index| self.log.slot(index).is_some());
        self.repairs.retain(|index, _| self.unknown.contains(index));
    }

    fn fail(&mut self, fault: DiskFault) {
        self.failed = true;
        self.waiting = None;
        self.out.clear(); // Answers that are not sent yet are dropped: only the failure counts now.
        self.out.push_back(StoreOut::Failed(fault));
        self.flush();
    }

    fn flush(&mut self) {
        while self.tx.room() > 0 {
            let Some(parcel) = self.out.pop_front() else { break };
            self.tx.send(parcel);
        }
    }
}
