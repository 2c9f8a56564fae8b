//! Allocates the slots of the page files, each of which holds one extent.
//!
//! A slot is free if no root on disk or in use lists it, and no write to it is in flight. The node
//! therefore needs no free list on disk, and a crash at any moment leaves every root intact.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};

use quorate_base::ports::File;
use quorate_wal::pages::{Extent, Root, slots_per_file};

use crate::snapshot_files::PageFiles;

/// A hole crosses no multiple of this number of slots, and therefore no end of a file.
const HOLE_SLOTS_MAX: u32 = 64;

pub struct Slots {
    /// The number of slots in all page files.
    count: u32,
    /// Free slots in descending order, as of the last `refresh`.
    free: Vec<u32>,
    /// The free slots that this process has returned to the file system. They are not in `free`,
    /// and are used last.
    holes: BTreeSet<u32>,
    /// Slots that are being written or read back.
    pub busy: BTreeSet<u32>,
    /// The roots whose files may exist on disk.
    roots: BTreeMap<File, Arc<Root>>,
    /// All roots that the state, a read view or a transfer to a peer may still use. Their files may
    /// already be removed.
    live_roots: Vec<Weak<Root>>,
    /// Extents of unfinished checkpoints from which spilled leaves and history are read.
    pub pinned: Vec<Weak<Root>>,
    /// Files that may be roots but were not read at startup.
    unread_files: Vec<File>,
    /// The number of slots at startup. These slots are not reused while `unread_files` is
    /// non-empty, because an unread root may list them and may be readable at the next startup.
    initial_count: u32,
}

impl Slots {
    pub fn new(extent_bytes: u64, files: PageFiles) -> Slots {
        let file_end = |&(number, len): &(u32, u64)| {
            number * slots_per_file(extent_bytes) + len.div_ceil(extent_bytes) as u32
        };
        let extent_ends =
            files.roots.iter().flat_map(|(_, root)| &root.extents).map(|extent| extent.slot + 1);
        let count = files.files.iter().map(file_end).chain(extent_ends).max().unwrap_or(0);

        Slots {
            count,
            free: Vec::new(),
            holes: BTreeSet::new(),
            busy: BTreeSet::new(),
            live_roots: files.roots.iter().map(|(_, root)| Arc::downgrade(root)).collect(),
            roots: files.roots.into_iter().collect(),
            pinned: Vec::new(),
            unread_files: files.unread,
            initial_count: count,
        }
    }

    /// Computes which slots are free. `new_extents` belong to the checkpoint in progress.
    pub fn refresh(&mut self, new_extents: &[Extent]) {
        let mut is_used = vec![false; self.count as usize];
        is_used[..self.initial_count as usize].fill(!self.unread_files.is_empty());

        self.pinned.retain(|root| root.strong_count() > 0);
        let live_roots: Vec<_> =
            self.pinned.iter().chain(&self.live_roots).filter_map(Weak::upgrade).collect();
        let extents = live_roots.iter().flat_map(|root| &root.extents).chain(new_extents);
        for slot in extents.map(|extent| extent.slot).chain(self.busy.iter().copied()) {
            is_used[slot as usize] = true;
        }

        self.free = (0..self.count)
            .rev()
            .filter(|slot| !is_used[*slot as usize] && !self.holes.contains(slot))
            .collect();
    }

    pub fn live_roots(&self) -> impl Iterator<Item = Arc<Root>> {
        self.live_roots.iter().filter_map(Weak::upgrade)
    }

    pub fn has_root_file(&self, root: &Arc<Root>) -> bool {
        self.roots.values().any(|other| Arc::ptr_eq(other, root))
    }

    /// Chooses the next free slots to return to the file system. Spares the `spare_count` slots
    /// that will be used first.
    pub fn next_hole(&mut self, spare_count: usize) -> Option<Range<u32>> {
        let free = &self.free[..self.free.len().saturating_sub(spare_count)];
        let run = free
            .chunk_by(|high, low| *high == low + 1 && !high.is_multiple_of(HOLE_SLOTS_MAX))
            .next()?;

        let slots = run[run.len() - 1]..run[0] + 1;
        let count = run.len();
        self.holes.extend(self.free.drain(..count));
        Some(slots)
    }

    /// The number of slots that take disk space.
    pub fn allocated_count(&self) -> u64 {
        u64::from(self.count) - self.holes.len() as u64
    }

    /// Whether the next slot needs more disk space.
    pub fn must_grow(&self) -> bool {
        self.free.is_empty()
    }

    /// The slot that `allocate` will return.
    pub fn next_free(&self) -> u32 {
        self.free.last().or(self.holes.first()).copied().unwrap_or(self.count)
    }

    /// Takes the lowest free slot, and marks it as busy.
    pub fn allocate(&mut self) -> u32 {
        let slot = self.next_free();
        let free_slot = self.free.pop().or_else(|| self.holes.pop_first());
        if free_slot.is_none() {
            self.count += 1;
        }

        assert!(self.busy.insert(slot), "two writes to slot {slot} are in flight");
        slot
    }

    /// Protects the slots of a root that is being written to `file`. Asserts that its `new_extents`
    /// have overwritten neither each other nor an extent of a checkpoint that is still in use.
    pub fn add_root(&mut self, file: File, root: &Arc<Root>, new_extents: &[Extent]) {
        let mut is_new = vec![false; self.count as usize];
        for &Extent { slot, .. } in new_extents {
            assert!(
                !std::mem::replace(&mut is_new[slot as usize], true),
                "two extents were written to slot {slot}"
            );
        }

        for root in self.live_roots.iter().filter_map(Weak::upgrade) {
            let overwritten_extent =
                root.extents.iter().find(|extent| is_new[extent.slot as usize]);
            assert_eq!(
                overwritten_extent, None,
                "an extent of checkpoint {} was overwritten",
                root.index
            );
        }

        self.live_roots.retain(|root| root.strong_count() > 0);
        self.live_roots.push(Arc::downgrade(root));
        self.roots.insert(file, root.clone());
    }

    /// Forgets a root file that has been removed.
    pub fn on_removed(&mut self, file: File) {
        self.unread_files.retain(|other| *other != file);
        self.roots.remove(&file);
    }
}
