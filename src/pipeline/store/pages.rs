//! Page files: writes the strips of a checkpoint into free places, and then its root.
//!
//! A place is free when no root lists it that is on the disk or still in use, and no write to it is in flight. So the
//! store keeps no free list on disk, and a crash at any moment leaves every root intact.

mod pace;
mod reads;
mod release;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use pace::Pace;
use quorate_base::planted::{self, Bug};
use quorate_base::ports::{Disk, DiskFault, File};
use quorate_base::{Block, Index, Nanos, sum};
use quorate_journal::pages::{Root, Strip, locate, places_per_file};
use quorate_journal::parcel::{Base, StoreIn, StoreOut};
use quorate_journal::snapshot;
use reads::Gather;
pub use reads::Scrubber;

use super::ops::Op;
use super::{Store, snapshots};
use crate::snapshot_files::PageFiles;

/// Strips that are being written or read back. A log write may have to wait for all of them.
const IN_FLIGHT: usize = 8;

/// An operation on a page file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Create(u32),
    /// Writes a strip for the checkpoint with this life, or reads it back.
    Write(u32, Strip),
    Check(u32, Strip),
    /// Reads the given part of a gather.
    Gather(u64, usize),
    Scrub(Strip),
    /// Returns the free places of a page file to the file system.
    Release,
}

#[derive(Default)]
pub(super) struct Pages {
    strip_bytes: u64,
    files: BTreeSet<u32>,
    creating: bool,
    /// The number of places, and the free ones in descending order.
    places: u32,
    free: Vec<u32>,
    /// Places that are being written or read back.
    busy: BTreeSet<u32>,
    /// The roots whose files exist, or may exist.
    roots: BTreeMap<File, Arc<Root>>,
    /// All roots that may still be in use: by the state, by a picture, or for a peer. Their files may be gone.
    used: Vec<Weak<Root>>,
    /// Snapshot files that may be roots, but were not read at the start.
    unread: Vec<File>,
    /// The number of places at the start. Such a root may list any of them, and the next start may be able to read it.
    old_places: u32,
    /// A fetch has begun since the last checkpoint, so places that become free are released.
    has_fetched: bool,
    /// The releases in flight. No strip is written meanwhile.
    releases: usize,
    /// The checkpoint on which the state in memory builds.
    current: Option<Arc<Root>>,
    attempt: Option<Attempt>,
    lives: u32,
    /// The process is about to end: strips are written at full speed.
    hurries: bool,
    gathers: BTreeMap<u64, Gather>,
    scrubber: Scrubber,
}

/// The checkpoint that is being written.
struct Attempt {
    index: Index,
    life: u32,
    /// Each strip is read back before it counts as written.
    verifies: bool,
    hurries: bool,
    on: Option<Arc<Root>>,
    queue: VecDeque<(u64, Block)>,
    /// The strips that were started, in order.
    strips: Vec<Strip>,
    pace: Pace,
}

impl Pages {
    pub fn new(strip_bytes: u64, found: PageFiles, scrubber: Scrubber) -> Pages {
        let per_file = places_per_file(strip_bytes);
        let ends = found.files.iter().map(|&(nth, len)| nth * per_file + len.div_ceil(strip_bytes) as u32);
        let listed = found.roots.iter().flat_map(|(_, root)| &root.strips).map(|strip| strip.place + 1);
        let newest = found.roots.last().filter(|_| planted::is(Bug::StripsOfNewestRoot));
        let places = ends.chain(listed).max().unwrap_or(0);
        Pages {
            strip_bytes,
            current: newest.map(|(_, root)| root.clone()),
            used: found.roots.iter().map(|(_, root)| Arc::downgrade(root)).collect(),
            scrubber,
            places,
            old_places: places,
            unread: found.unread,
            files: found.files.iter().map(|file| file.0).collect(),
            roots: found.roots.into_iter().collect(),
            ..Pages::default()
        }
    }

    pub fn doing(&self) -> String {
        let attempt =
            self.attempt.as_ref().map(|attempt| (attempt.index, attempt.queue.len(), &attempt.pace));
        format!("checkpoint {attempt:?}")
    }

    /// How many bytes the log may take before the checkpoint has made more progress.
    pub fn log_may_take(&self, taken: u64) -> u64 {
        self.attempt.as_ref().map_or(u64::MAX, |attempt| attempt.pace.log_may_take(taken))
    }

    pub fn on_appended(&mut self, bytes: u64) {
        self.attempt.iter_mut().for_each(|attempt| attempt.pace.appended += bytes);
    }

    pub fn on_recycled(&mut self, bytes: u64) {
        self.attempt.iter_mut().for_each(|attempt| attempt.pace.room += bytes);
    }

    pub fn newest_root(&self) -> Option<&Arc<Root>> {
        self.roots.values().max_by_key(|root| root.index)
    }

    /// This snapshot file is gone, or is being replaced.
    fn on_removed(&mut self, file: File) {
        self.unread.retain(|unread| *unread != file);
        self.roots.remove(&file);
        self.find_free();
    }

    fn set_current(&mut self, root: Option<Arc<Root>>) {
        let is_older =
            self.current.as_ref().zip(root.as_ref()).is_some_and(|(old, new)| old.index > new.index);
        if !(is_older && planted::is(Bug::StripsOfNewestRoot)) {
            self.current = root;
        }
    }

    /// Stops the checkpoint at this index, if its strips are being written. Returns whether they were.
    fn cancel(&mut self, index: Index) -> bool {
        self.attempt.take_if(|attempt| attempt.index == index).is_some()
    }

    /// The free places, in descending order.
    fn unheld(&self) -> Vec<u32> {
        let mut is_held = vec![false; self.places as usize];
        is_held[..self.old_places as usize].fill(!self.unread.is_empty());
        let used: Vec<_> = self.used.iter().filter_map(Weak::upgrade).collect();
        let roots = used.iter().filter(|_| !planted::is(Bug::ReuseStripEarly)).chain(&self.current);
        let written = self.attempt.iter().flat_map(|attempt| &attempt.strips);
        let strips = roots.flat_map(|root| &root.strips).chain(written);
        for place in strips.map(|strip| strip.place).chain(self.busy.iter().copied()) {
            is_held[place as usize] = true;
        }
        (0..self.places).rev().filter(|place| !is_held[*place as usize]).collect()
    }

    fn find_free(&mut self) {
        if self.attempt.is_some() {
            self.free = self.unheld();
        }
    }
}

impl Store {
    /// Takes a parcel for snapshot files, of which some are roots, or gives it back because it must wait.
    pub(super) fn accept_snapshot(&mut self, parcel: StoreIn, disk: &mut impl Disk) -> Option<StoreIn> {
        match parcel {
            StoreIn::SnapshotChunk { index, offset: 0, .. }
                if self.snapshots.may_begin(index, &mut self.ops, disk) =>
            {
                self.pages.on_removed(self.snapshots.free_name(index));
                self.pages.has_fetched = true;
                self.release_free_places(disk);
            }
            StoreIn::SnapshotDrop { index } if self.pages.cancel(index) => {
                self.out.push_back(StoreOut::SnapshotSealed { index, verified: false });
            }
            _ => {}
        }
        self.snapshots.accept(parcel, &mut self.ops, disk)
    }

    /// An operation on a snapshot file has completed.
    pub(super) fn on_snapshot(
        &mut self,
        op: (Index, u32, snapshots::Step),
        result: Result<Option<Block>, DiskFault>,
        disk: &mut impl Disk,
    ) {
        // A root that could not be removed keeps its places: the next start finds it.
        if let (snapshots::Step::Leave(file), Ok(_)) = (op.2, &result) {
            self.on_snapshot_removed(file, disk);
        }
        // A file that could not be created cannot be removed either.
        if let (snapshots::Step::Create, Err(_)) = (op.2, &result) {
            self.pages.on_removed(self.snapshots.free_name(op.0));
        }
        let before = self.out.len();
        self.snapshots.on_disk(op, result, &mut self.ops, disk, &mut self.out);
        if let Some(StoreOut::SnapshotSealed { index, verified: true }) = self.out.get(before)
            && let Some(root) = self.pages.roots.get(&self.snapshots.name(*index))
        {
            self.out.insert(before, StoreOut::Rooted(root.clone()));
        }
    }

    /// Takes a parcel for checkpoints, or gives it back because it must wait.
    pub(super) fn accept_pages(
        &mut self,
        now: Nanos,
        parcel: StoreIn,
        disk: &mut impl Disk,
    ) -> Option<StoreIn> {
        match parcel {
            StoreIn::CheckpointBegin { index, whole, allowance, on } => {
                // Checkpoints that follow each other closely take much of the disk's time. If peers can replace a damaged one,
                // the scrubber reads them back later.
                let verifies = allowance.is_none() || self.log.sup().marks.config.majority() == 1;
                let pace =
                    Pace::new(now, whole, allowance, self.log.taken(), self.log.left(!self.is_blocked()));
                let pages = &mut self.pages;
                pages.lives += 1;
                let (life, queue, strips) = (pages.lives, VecDeque::new(), Vec::new());
                let on =
                    if planted::is(Bug::StripsOfNewestRoot) { on.and(pages.current.clone()) } else { on };
                pages.attempt =
                    Some(Attempt { index, life, verifies, hurries: false, on, queue, strips, pace });
                // The state has come from a snapshot file, which stays until this checkpoint has replaced it.
                if pages.current.is_none() {
                    self.release_free_places(disk);
                }
                self.pages.find_free();
            }
            StoreIn::Strip { index, number, block } => {
                // Without an attempt, the checkpoint has failed meanwhile.
                let attempt = self.pages.attempt.as_mut().filter(|attempt| attempt.index == index)?;
                attempt.queue.push_back((number, block));
            }
            StoreIn::CheckpointRoot { base, strips, manifest } => {
                let attempt = self.pages.attempt.as_ref().filter(|attempt| attempt.index == base.index)?;
                let started = (attempt.strips.len() + attempt.queue.len()) as u64 * self.pages.strip_bytes;
                let is_durable = attempt.pace.done == started || planted::is(Bug::RootBeforeStrips);
                if !is_durable || !self.snapshots.may_begin(base.index, &mut self.ops, disk) {
                    return Some(StoreIn::CheckpointRoot { base, strips, manifest });
                }
                self.write_root(base, &strips, manifest, disk);
            }
            StoreIn::PagesRead { ticket, root, at, len } => self.read_stream(ticket, root, at, len, disk),
            StoreIn::Scrub(root) => self.pages.set_current(root),
            StoreIn::Hurry { index: None } => self.pages.hurries = true,
            StoreIn::Hurry { index } => {
                self.pages
                    .attempt
                    .iter_mut()
                    .for_each(|attempt| attempt.hurries |= index == Some(attempt.index));
            }
            _ => unreachable!("only parcels for checkpoints come here"),
        }
        None
    }

    fn write_root(&mut self, base: Base, numbers: &[u64], manifest: Vec<u8>, disk: &mut impl Disk) {
        let (pages, index) = (&mut self.pages, base.index);
        let attempt = pages.attempt.take().expect("the caller has checked it");
        let mut known = attempt.on.iter().flat_map(|root| &root.strips).chain(&attempt.strips);
        let strips = numbers.iter().map(|number| {
            *known
                .find(|strip| strip.number == *number)
                .expect("a strip is in the previous checkpoint, or was just written")
        });
        let root =
            Arc::new(Root { index, strip_bytes: pages.strip_bytes, strips: strips.collect(), manifest });
        pages.scrubber.unchecked.retain(|number| root.strip(*number).is_some());
        if !attempt.verifies {
            pages.scrubber.unchecked.extend(attempt.strips.iter().map(|strip| strip.number));
        }
        let file =
            self.snapshots.write_whole(index, root.encode(), snapshot::seal(&base), &mut self.ops, disk);
        pages.used.retain(|root| root.strong_count() > 0);
        pages.used.push(Arc::downgrade(&root));
        if planted::is(Bug::ReceivedBeforeDurable) {
            self.out.push_back(StoreOut::Rooted(root.clone()));
        }
        pages.roots.insert(file, root);
        pages.has_fetched = false;
    }

    /// Starts the writes and the background reads that are due. Returns when the next one is.
    pub(super) fn turn_pages(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let scrub_at = self.scrub(now, disk);
        let (size, pages) = (self.pages.strip_bytes, &mut self.pages);
        let Some(attempt) = &mut pages.attempt else { return scrub_at };
        while pages.busy.len() < IN_FLIGHT
            && !attempt.queue.is_empty()
            && !pages.creating
            && pages.releases == 0
        {
            let due = attempt.pace.due(attempt.strips.len() as u64 * size, self.log.taken());
            if due > now && !pages.hurries && !attempt.hurries {
                return due.min(scrub_at);
            }
            let place = pages.free.last().copied().unwrap_or(pages.places);
            let (file, offset) = locate(place, size);
            let nth = place / places_per_file(size);
            if !pages.files.contains(&nth) {
                pages.creating = true;
                self.ops.create(Op::Pages(Step::Create(nth)), file, 0, disk);
                break;
            }
            pages.places += u32::from(pages.free.pop().is_none());
            let (number, block) = attempt.queue.pop_front().expect("checked above");
            let strip = Strip { number, check: sum::hash64(&block), place };
            attempt.strips.push(strip);
            pages.busy.insert(place);
            self.ops.write_at(Op::Pages(Step::Write(attempt.life, strip)), file, offset, block, disk);
            if planted::is(Bug::RootBeforeStrips) {
                self.out.push_back(StoreOut::StripWritten { index: attempt.index });
            }
        }
        scrub_at
    }

    /// An operation has completed. If a strip cannot be written (the disk may be full), only the checkpoint is lost.
    pub(super) fn on_pages(
        &mut self,
        step: Step,
        result: Result<Option<Block>, DiskFault>,
        disk: &mut impl Disk,
    ) {
        let (life, strip) = match step {
            Step::Write(life, strip) | Step::Check(life, strip) => (life, strip),
            Step::Gather(id, part) => {
                let read = result.inspect_err(|fault| tracing::warn!("{fault}"));
                return self.on_gathered(id, part, read.ok().flatten());
            }
            Step::Scrub(strip) => return self.on_scrubbed(strip, result.ok().flatten()),
            Step::Release => return self.on_released(result.err()),
            Step::Create(nth) => {
                self.pages.creating = false;
                return match result {
                    Ok(_) => _ = self.pages.files.insert(nth),
                    Err(fault) => self.fail_checkpoint(&fault, fault.is_no_room()),
                };
            }
        };
        let pages = &mut self.pages;
        pages.busy.remove(&strip.place);
        let Some(attempt) = pages.attempt.as_mut().filter(|attempt| attempt.life == life) else { return };
        let (file, offset) = locate(strip.place, pages.strip_bytes);
        match result {
            Err(fault) if !planted::is(Bug::ForgiveFailedStrip) => {
                self.fail_checkpoint(&fault, fault.is_no_room())
            }
            Ok(None)
                if attempt.verifies
                    && !planted::is(Bug::SkipReadBack)
                    && !planted::is(Bug::RootBeforeStrips) =>
            {
                pages.busy.insert(strip.place);
                self.ops.read(
                    Op::Pages(Step::Check(life, strip)),
                    file,
                    offset,
                    pages.strip_bytes as usize,
                    disk,
                );
            }
            Ok(Some(block)) if sum::hash64(&block) != strip.check => {
                self.fail_checkpoint(
                    &format_args!("{file} at offset {offset} does not hold what was written"),
                    false,
                );
            }
            _ => {
                attempt.pace.done += pages.strip_bytes;
                if !planted::is(Bug::RootBeforeStrips) {
                    self.out.push_back(StoreOut::StripWritten { index: attempt.index });
                }
            }
        }
    }

    fn fail_checkpoint(&mut self, why: &dyn std::fmt::Display, is_no_room: bool) {
        let Some(Attempt { index, .. }) = self.pages.attempt.take() else { return };
        tracing::error!("{why}; the checkpoint at {index} is abandoned, the log is kept");
        self.snapshots.note_crowded(is_no_room);
        self.out.push_back(StoreOut::SnapshotSealed { index, verified: false });
    }
}
