//! Manages the page files. Writes a checkpoint's extents into free slots, and then writes its root.
//!
//! A slot is free if no root on disk or in use lists it, and no write to it is in flight. The store therefore needs no free list
//! on disk, and a crash at any moment leaves every root intact.

mod pacer;
mod reads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use pacer::Pacer;
use quorate_base::ports::{Disk, DiskFault, File};
use quorate_base::{Block, Index, Nanos, checksum};
use quorate_journal::message::{Base, StoreIn, StoreOut};
use quorate_journal::pages::{Extent, Root, locate, slots_per_file};
pub use reads::Scrubber;
use reads::StreamRead;

use super::ops::Op;
use super::{Store, roots};
use crate::snapshot_files::PageFiles;

/// The maximum number of extents being written or verified at once. It is small, because a write to the log may queue behind all
/// of them on the disk.
const EXTENTS_IN_FLIGHT_MAX: usize = 8;

/// An operation on a page file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Create(u32),
    /// Writes an extent for the checkpoint attempt with this id. `Verify` then reads it back.
    Write(u32, Extent),
    Verify(u32, Extent),
    /// Reads one part of a `StreamRead`. The fields are the request id and the position in `StreamRead::parts`.
    Read(u64, usize),
    Scrub(Extent),
}

#[derive(Default)]
pub(super) struct Pages {
    extent_bytes: u64,
    files: BTreeSet<u32>,
    is_creating_file: bool,
    /// The number of extent slots in all page files.
    slot_count: u32,
    free_slots: Vec<u32>,
    /// Slots that are being written or read back.
    busy_slots: BTreeSet<u32>,
    /// The roots whose files may exist on disk.
    roots: BTreeMap<File, Arc<Root>>,
    /// All roots that the state, a read view or a transfer to a peer may still use. Their files may already be removed.
    live_roots: Vec<Weak<Root>>,
    /// Files that may be roots but were not read at startup.
    unread_files: Vec<File>,
    /// The number of slots at startup. These slots are not reused while `unread_files` is non-empty, because an unread root may
    /// list them and may be readable at the next startup.
    initial_slot_count: u32,
    /// The root of the checkpoint that holds the unchanged leaves of the current state.
    current_root: Option<Arc<Root>>,
    attempt: Option<Attempt>,
    last_attempt_id: u32,
    /// Set at shutdown, so that extents are written at full speed.
    is_urgent: bool,
    reads: BTreeMap<u64, StreamRead>,
    scrubber: Scrubber,
}

/// The checkpoint that is being written.
struct Attempt {
    index: Index,
    attempt_id: u32,
    /// Whether each extent is read back before it counts as written.
    verifies_writes: bool,
    is_urgent: bool,
    parent: Option<Arc<Root>>,
    queue: VecDeque<(u64, Block)>,
    /// The extents whose writes have started, in order.
    extents: Vec<Extent>,
    pacer: Pacer,
}

impl Pages {
    pub fn new(extent_bytes: u64, page_files: PageFiles, scrubber: Scrubber) -> Pages {
        let slots_per_file = slots_per_file(extent_bytes);
        let file_end = |&(number, len): &(u32, u64)| number * slots_per_file + len.div_ceil(extent_bytes) as u32;
        let file_ends = page_files.files.iter().map(file_end);
        let extent_ends = page_files.roots.iter().flat_map(|(_, root)| &root.extents).map(|extent| extent.slot + 1);
        let slot_count = file_ends.chain(extent_ends).max().unwrap_or(0);
        Pages {
            extent_bytes,
            live_roots: page_files.roots.iter().map(|(_, root)| Arc::downgrade(root)).collect(),
            scrubber,
            slot_count,
            initial_slot_count: slot_count,
            unread_files: page_files.unread,
            files: page_files.files.iter().map(|file| file.0).collect(),
            roots: page_files.roots.into_iter().collect(),
            ..Pages::default()
        }
    }

    pub fn describe(&self) -> String {
        let attempt = self.attempt.as_ref().map(|attempt| (attempt.index, attempt.queue.len(), &attempt.pacer));
        format!("checkpoint {attempt:?}")
    }

    /// How many more bytes may be appended to the log before the running checkpoint must write more. `log_used_bytes` is the
    /// current size of the log in bytes.
    pub fn log_allowance(&self, log_used_bytes: u64) -> u64 {
        self.attempt.as_ref().map_or(u64::MAX, |attempt| attempt.pacer.log_allowance(log_used_bytes))
    }

    pub fn on_appended(&mut self, bytes: u64) {
        self.attempt.iter_mut().for_each(|attempt| attempt.pacer.appended_bytes += bytes);
    }

    pub fn on_recycled(&mut self, bytes: u64) {
        self.attempt.iter_mut().for_each(|attempt| attempt.pacer.log_free_bytes += bytes);
    }

    /// Forgets a root file that has been removed.
    fn on_removed(&mut self, file: File) {
        self.unread_files.retain(|other| *other != file);
        self.roots.remove(&file);
        self.refresh_free_slots();
    }

    /// Computes which slots of the page files are free. Returns them in descending order.
    fn unused_slots(&self) -> Vec<u32> {
        let mut is_used = vec![false; self.slot_count as usize];
        is_used[..self.initial_slot_count as usize].fill(!self.unread_files.is_empty());
        let live_roots: Vec<_> = self.live_roots.iter().filter_map(Weak::upgrade).collect();
        let roots = live_roots.iter().chain(&self.current_root);
        let new_extents = self.attempt.iter().flat_map(|attempt| &attempt.extents);
        let extents = roots.flat_map(|root| &root.extents).chain(new_extents);
        for slot in extents.map(|extent| extent.slot).chain(self.busy_slots.iter().copied()) {
            is_used[slot as usize] = true;
        }
        (0..self.slot_count).rev().filter(|slot| !is_used[*slot as usize]).collect()
    }

    /// Asserts that the new `extents` have overwritten neither each other nor an extent of a checkpoint that is still in use.
    fn assert_slots_were_free(&self, extents: &[Extent]) {
        let mut is_new = vec![false; self.slot_count as usize];
        for &Extent { slot, .. } in extents {
            assert!(!std::mem::replace(&mut is_new[slot as usize], true), "two extents were written to slot {slot}");
        }
        for root in self.live_roots.iter().filter_map(Weak::upgrade) {
            let overwritten_extent = root.extents.iter().find(|extent| is_new[extent.slot as usize]);
            assert_eq!(overwritten_extent, None, "an extent of checkpoint {} was overwritten", root.index);
        }
    }

    fn refresh_free_slots(&mut self) {
        if self.attempt.is_some() {
            self.free_slots = self.unused_slots();
        }
    }
}

impl Store {
    /// Cancels the checkpoint at `index` if it is being written, and removes its newest root file.
    pub(super) fn discard_checkpoint(&mut self, index: Index, disk: &mut impl Disk) {
        if self.pages.attempt.take_if(|attempt| attempt.index == index).is_some() {
            self.outbox.push_back(StoreOut::SnapshotSealed { index, verified: false });
        }
        self.root_files.discard(index, &mut self.ops, disk);
    }

    /// Handles a completed operation on a root file.
    pub(super) fn on_root_step(
        &mut self,
        index: Index,
        step: roots::Step,
        result: Result<Option<Block>, DiskFault>,
        disk: &mut impl Disk,
    ) {
        match (step, &result) {
            // A root that could not be removed keeps its slots, because the next startup will find it.
            (roots::Step::Remove(file), Ok(_)) => self.pages.on_removed(file),
            // Forget the file now, because a file that was never created will not be reported as removed.
            (roots::Step::Create, Err(_)) => self.pages.on_removed(self.root_files.unused_name(index)),
            _ => {}
        }
        let Some(verified) = self.root_files.on_disk(index, step, result, &mut self.ops, disk) else { return };
        if verified && let Some(root) = self.pages.roots.get(&self.root_files.file_for(index)) {
            self.outbox.push_back(StoreOut::RootWritten(root.clone()));
        }
        self.outbox.push_back(StoreOut::SnapshotSealed { index, verified });
    }

    /// Handles a checkpoint request, or returns it if it must wait.
    pub(super) fn accept_pages(&mut self, now: Nanos, message: StoreIn, disk: &mut impl Disk) -> Option<StoreIn> {
        match message {
            StoreIn::CheckpointBegin { index, total_bytes, log_allowance_bytes, parent } => {
                // A checkpoint with a log allowance is one of the frequent kind (see `CheckpointLimits`), which uses much of the
                // disk's bandwidth. If peers can repair damage, do not read its extents back now. The scrubber verifies them
                // later.
                let verifies_writes =
                    log_allowance_bytes.is_none() || self.log.superblock().hard_state.config.majority() == 1;
                let free_bytes = self.log.free_bytes(!self.is_growth_blocked());
                let pacer = Pacer::new(now, total_bytes, log_allowance_bytes, self.log.used_bytes(), free_bytes);
                let pages = &mut self.pages;
                pages.last_attempt_id += 1;
                let (attempt_id, queue, extents) = (pages.last_attempt_id, VecDeque::new(), Vec::new());
                pages.attempt = Some(Attempt {
                    index,
                    attempt_id,
                    verifies_writes,
                    is_urgent: false,
                    parent,
                    queue,
                    extents,
                    pacer,
                });
                self.pages.refresh_free_slots();
            }
            StoreIn::WriteExtent { index, number, block } => {
                // If there is no matching attempt, the checkpoint has already failed.
                let attempt = self.pages.attempt.as_mut().filter(|attempt| attempt.index == index)?;
                assert_eq!(block.len() as u64, self.pages.extent_bytes, "extent {number} has the wrong size");
                attempt.queue.push_back((number, block));
            }
            StoreIn::CheckpointRoot { base, extents, manifest } => {
                let attempt = self.pages.attempt.as_ref().filter(|attempt| attempt.index == base.index)?;
                // The root makes the checkpoint valid, so it must not be written before all extents are durable.
                let submitted_bytes = (attempt.extents.len() + attempt.queue.len()) as u64 * self.pages.extent_bytes;
                let is_durable = attempt.pacer.written_bytes == submitted_bytes;
                if !is_durable || !self.root_files.prepare_write(base.index) {
                    return Some(StoreIn::CheckpointRoot { base, extents, manifest });
                }
                self.write_root(base, &extents, manifest, disk);
            }
            StoreIn::PagesRead { request_id, root, offset, len } => {
                self.read_stream(request_id, root, offset, len, disk)
            }
            StoreIn::Scrub(root) => self.pages.current_root = root,
            StoreIn::Unthrottle { index: None } => self.pages.is_urgent = true,
            StoreIn::Unthrottle { index } => {
                self.pages.attempt.iter_mut().for_each(|attempt| attempt.is_urgent |= index == Some(attempt.index));
            }
            _ => unreachable!("the caller handles all other requests"),
        }
        None
    }

    fn write_root(&mut self, base: Base, extent_numbers: &[u64], manifest: Vec<u8>, disk: &mut impl Disk) {
        let (pages, index) = (&mut self.pages, base.index);
        let attempt = pages.attempt.take().expect("the caller has checked it");
        assert!(attempt.queue.is_empty(), "the root of checkpoint {index} is written before its extents");
        pages.assert_slots_were_free(&attempt.extents);
        let mut candidates = attempt.parent.iter().flat_map(|root| &root.extents).chain(&attempt.extents);
        let mut find_extent = |number: u64| candidates.find(|extent| extent.number == number);
        let extents = extent_numbers.iter().map(|number| *find_extent(*number).expect("an extent is inherited or new"));
        let root = Arc::new(Root { index, extent_bytes: pages.extent_bytes, extents: extents.collect(), manifest });
        assert!(root.extents.is_sorted_by(|a, b| a.number < b.number), "checkpoint {index} has unsorted extents");
        pages.scrubber.unverified_extents.retain(|number| root.extent(*number).is_some());
        if !attempt.verifies_writes {
            pages.scrubber.unverified_extents.extend(attempt.extents.iter().map(|extent| extent.number));
        }
        let file = self.root_files.write(base, &root, &mut self.ops, disk);
        pages.live_roots.retain(|root| root.strong_count() > 0);
        pages.live_roots.push(Arc::downgrade(&root));
        pages.roots.insert(file, root);
    }

    /// Starts the extent writes and scrubber reads that are due. Returns the next deadline.
    pub(super) fn turn_pages(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let scrub_at = self.scrub(now, disk);
        let (extent_size, pages) = (self.pages.extent_bytes, &mut self.pages);
        let Some(attempt) = &mut pages.attempt else { return scrub_at };
        while pages.busy_slots.len() < EXTENTS_IN_FLIGHT_MAX && !attempt.queue.is_empty() && !pages.is_creating_file {
            let due_at = attempt.pacer.next_write_at(attempt.extents.len() as u64 * extent_size, self.log.used_bytes());
            if due_at > now && !pages.is_urgent && !attempt.is_urgent {
                return due_at.min(scrub_at);
            }
            let slot = pages.free_slots.last().copied().unwrap_or(pages.slot_count);
            let (file, offset) = locate(slot, extent_size);
            let file_number = slot / slots_per_file(extent_size);
            if !pages.files.contains(&file_number) {
                pages.is_creating_file = true;
                self.ops.create(Op::Pages(Step::Create(file_number)), file, 0, disk);
                break;
            }
            pages.slot_count += u32::from(pages.free_slots.pop().is_none());
            let (number, block) = attempt.queue.pop_front().expect("checked above");
            let extent = Extent { number, checksum: checksum::hash64(&block), slot };
            attempt.extents.push(extent);
            assert!(pages.busy_slots.insert(slot), "two writes to slot {slot} are in flight");
            self.ops.write_at(Op::Pages(Step::Write(attempt.attempt_id, extent)), file, offset, block, disk);
        }
        scrub_at
    }

    /// Handles a completed page file operation. A failed extent write, for example on a full disk, fails only the checkpoint.
    pub(super) fn on_pages(&mut self, step: Step, result: Result<Option<Block>, DiskFault>, disk: &mut impl Disk) {
        let (attempt_id, extent) = match step {
            Step::Write(attempt_id, extent) | Step::Verify(attempt_id, extent) => (attempt_id, extent),
            Step::Read(id, part) => {
                let read = result.inspect_err(|fault| tracing::warn!("{fault}"));
                return self.on_part_read(id, part, read.ok().flatten());
            }
            Step::Scrub(extent) => return self.on_scrubbed(extent, result.ok().flatten()),
            Step::Create(file_number) => {
                self.pages.is_creating_file = false;
                return match result {
                    Ok(_) => _ = self.pages.files.insert(file_number),
                    Err(fault) => self.fail_checkpoint(&fault, fault.is_out_of_space()),
                };
            }
        };
        let pages = &mut self.pages;
        assert!(pages.busy_slots.remove(&extent.slot), "slot {} was released during its write", extent.slot);
        let Some(attempt) = pages.attempt.as_mut().filter(|attempt| attempt.attempt_id == attempt_id) else {
            return;
        };
        let (file, offset) = locate(extent.slot, pages.extent_bytes);
        match result {
            Err(fault) => self.fail_checkpoint(&fault, fault.is_out_of_space()),
            Ok(None) if attempt.verifies_writes => {
                pages.busy_slots.insert(extent.slot);
                let op = Op::Pages(Step::Verify(attempt_id, extent));
                self.ops.read(op, file, offset, pages.extent_bytes as usize, disk);
            }
            Ok(Some(block)) if checksum::hash64(&block) != extent.checksum => {
                self.fail_checkpoint(&format_args!("{file} at offset {offset} does not hold what was written"), false);
            }
            Ok(_) => {
                attempt.pacer.written_bytes += pages.extent_bytes;
                self.outbox.push_back(StoreOut::ExtentWritten { index: attempt.index });
            }
        }
    }

    fn fail_checkpoint(&mut self, error: &dyn std::fmt::Display, is_out_of_space: bool) {
        let Some(Attempt { index, .. }) = self.pages.attempt.take() else { return };
        tracing::error!("{error}; the checkpoint at {index} is abandoned, the log is kept");
        self.root_files.record_disk_full(is_out_of_space);
        self.outbox.push_back(StoreOut::SnapshotSealed { index, verified: false });
    }
}
