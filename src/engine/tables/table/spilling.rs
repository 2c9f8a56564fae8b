//! Moves changed leaves to a temporary file while memory is short.
//!
//! The writes themselves do this work, in proportion to the pages that they have added. So a
//! table's memory stays bounded even if a command never yields. A spilled leaf keeps its
//! generations, and the next checkpoint copies it from the file. It then becomes an ordinary
//! evicted leaf.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use quorate_base::checksum::hash64;
use quorate_base::ports::TempFile;

use super::image::{HEAD_OVERHEAD_BYTES, LeafDecoder, LeafImage, parse_first_key};
use super::leaf::{Leaf, ResidentLeaf};
use super::page::{PAGE_MAX, PageView};
use super::{FIRST_GENERATION, Table};
use crate::spill::{FirstKey, Region, SpillBlocked, SpilledBytes, Spiller};

/// Small leaves share a write of about this size. Its space is free once all of them are gone.
const GROUP_BYTES: usize = 64 << 10;
/// Caps the new bytes that one check considers, because a table that gets its spiller late has
/// counted all earlier writes. No single write adds this much.
const NEW_BYTES_MAX: u64 = 8 << 20;
/// A longer first key leaves memory with its leaf. An inner node or the checkpoint's index already
/// has a copy of it, and the memory quota allows for only one.
const KEPT_KEY_BYTES_MAX: usize = 256;

/// A changed leaf in a temporary file, in its canonical form.
#[derive(Clone)]
pub(crate) struct SpilledLeaf {
    pub bytes: Arc<SpilledBytes>,
    pub(super) records: u32,
    /// See `ResidentLeaf`.
    pub(super) generation: u32,
    pub(super) first_key_generation: u32,
}

impl SpilledLeaf {
    /// Reads the leaf with a blocking call.
    pub fn read(&self) -> LeafImage {
        let bytes = self.bytes.read();
        let mut decoder = LeafDecoder::default();
        let image = decoder.parse(&bytes).and_then(|(records, _)| decoder.pack(&records));
        image.expect("this process has encoded the leaf")
    }

    /// Reads a long key with a blocking call.
    pub(super) fn first_key(&self) -> Cow<'_, [u8]> {
        match *self.bytes.first_key() {
            FirstKey::InMemory(ref key) => Cow::Borrowed(key),
            FirstKey::InFile { head_len, checksum } => {
                let head = self.bytes.read_head(head_len, checksum);
                parse_first_key(&head).expect("this process has encoded the leaf").to_vec().into()
            }
        }
    }

    /// See `ResidentLeaf::is_saved`.
    pub(super) fn is_saved(&self, first_key: &[u8], saved_generation: u32) -> bool {
        self.generation <= saved_generation && self.first_key() == first_key
    }
}

/// A leaf that a checkpoint must write.
pub(crate) enum ChangedLeaf {
    Resident(LeafImage),
    Spilled(SpilledLeaf),
}

impl ChangedLeaf {
    /// The approximate length of the first key. Reads nothing from the file.
    pub fn first_key_len(&self) -> usize {
        match self {
            ChangedLeaf::Resident(image) => image.first_key().len(),
            ChangedLeaf::Spilled(leaf) => match leaf.bytes.first_key() {
                FirstKey::InMemory(key) => key.len(),
                FirstKey::InFile { head_len, .. } => *head_len,
            },
        }
    }
}

pub(super) struct Spilling {
    spiller: Option<Arc<Spiller>>,
    /// A write checks the memory once `ChangeTracker::page_bytes` has grown by this much.
    step_bytes: u64,
    /// `ChangeTracker::page_bytes` at the last check.
    checked_bytes: u64,
    /// An estimate of the memory that this generation's leaves take. It errs on the high side.
    held_bytes: u64,
    /// The key at which the search for leaves continues.
    hand: Vec<u8>,
}

impl Default for Spilling {
    fn default() -> Spilling {
        Spilling {
            spiller: None,
            step_bytes: u64::MAX,
            checked_bytes: 0,
            held_bytes: 0,
            hand: Vec::new(),
        }
    }
}

impl Spilling {
    pub fn begin_generation(&mut self) {
        self.checked_bytes = 0;
        self.held_bytes = 0;
    }
}

/// Leaves that go to the file in one write.
#[derive(Default)]
struct Group {
    bytes: Vec<u8>,
    /// The first key of each leaf, and its range in `bytes`.
    leaves: Vec<(Box<[u8]>, Range<usize>)>,
    /// The memory that the leaves take.
    page_bytes: u64,
}

impl Group {
    /// A large leaf is written alone, so that small ones do not keep its space in use.
    fn has_room_for(&self, leaf: &ResidentLeaf) -> bool {
        let is_small = leaf.page.len() <= PAGE_MAX;
        let has_large_leaf = self.leaves.len() == 1 && self.page_bytes > PAGE_MAX as u64;
        self.leaves.is_empty() || is_small && !has_large_leaf && self.bytes.len() < GROUP_BYTES
    }

    fn push(&mut self, leaf: &ResidentLeaf) {
        let image = LeafImage(leaf.page.clone());
        let start = self.bytes.len();
        image.encode(&mut self.bytes);

        self.leaves.push((image.first_key().to_vec().into(), start..self.bytes.len()));
        self.page_bytes += image.size() as u64;
    }
}

impl Table {
    /// Lets this table spill its changed leaves. Its readers must treat it as evictable.
    pub fn set_spiller(&mut self, spiller: &Arc<Spiller>) {
        let spilling = &mut self.pool.spilling;
        if spilling.spiller.is_none() {
            spilling.spiller = Some(spiller.clone());
            spilling.step_bytes = spiller.step_bytes();
            self.is_evictable = true;
        }
    }

    /// The number of leaves that are in a temporary file.
    pub fn spilled_count(&self) -> u64 {
        self.pool.paging.spilled_count
    }

    /// The memory that the first keys of the spilled leaves take.
    #[cfg(test)]
    pub(crate) fn spilled_key_bytes(&self) -> usize {
        let first_nodes = Some(self.leaves_from(b""));
        let nodes = std::iter::successors(first_nodes, |(_, key)| Some(self.leaves_from((*key)?)));

        let key_bytes = |leaf: &Leaf| match leaf {
            Leaf::Spilled(spilled) => match spilled.bytes.first_key() {
                FirstKey::InMemory(key) => key.len(),
                FirstKey::InFile { .. } => 0,
            },
            _ => 0,
        };
        nodes.flat_map(|(leaves, _)| leaves).map(key_bytes).sum()
    }

    /// Ends a write. No reference into the table exists now, so pages can leave memory.
    #[inline]
    pub(super) fn end_write(&mut self) {
        let pool = &mut self.pool;
        let new_bytes = pool.changes.page_bytes - pool.spilling.checked_bytes;
        if new_bytes >= pool.spilling.step_bytes || pool.paging.is_overfull() {
            self.limit_memory();
        }
    }

    /// Frees the read cache if it has grown too large, and spills some leaves if memory is short.
    /// Writes call this method themselves. Call it only to try again after a failure.
    #[cold]
    pub fn limit_memory(&mut self) {
        let Some(spiller) = self.pool.spilling.spiller.clone() else { return };
        if self.pool.paging.is_overfull() {
            self.pool.paging.free_cached_pages();
        }

        let new_bytes = self.pool.changes.page_bytes - self.pool.spilling.checked_bytes;
        self.pool.spilling.checked_bytes += new_bytes;
        self.pool.spilling.held_bytes += new_bytes;
        let Some(file) = spiller.file_if_needed(self.pool.spilling.held_bytes) else { return };

        // Spill more than was added, so that the table catches up after a late start.
        let target_bytes = 2 * new_bytes.clamp(spiller.step_bytes(), NEW_BYTES_MAX);
        if self.spill(&spiller, &file, target_bytes).is_err() {
            spiller.on_blocked();
        }
    }

    /// Spills stale keys, and then leaves from `Spilling::hand` on, until they add up to
    /// `target_bytes` or none is left.
    fn spill(
        &mut self,
        spiller: &Spiller,
        file: &Arc<dyn TempFile>,
        mut target_bytes: u64,
    ) -> Result<(), SpillBlocked> {
        while target_bytes > 0
            && let Some(bytes) = self.pool.changes.stale_keys.spill_chunk(file)?
        {
            self.pool.paging.count_blocking_call(bytes);
            target_bytes = target_bytes.saturating_sub(bytes as u64);
        }

        // The first sweep may be partial.
        let mut remaining_sweeps = 2;
        while target_bytes > 0 && remaining_sweeps > 0 {
            let mut group = Group::default();
            remaining_sweeps -= u8::from(self.fill_group(&mut group));
            if group.leaves.is_empty() {
                continue;
            }

            let region = Region::append(file, &group.bytes, true)?;
            self.pool.paging.count_blocking_call(group.bytes.len());
            spiller.on_spilled(group.leaves.len());
            target_bytes = target_bytes.saturating_sub(group.page_bytes);
            self.replace_leaves(group, &region);
        }

        if remaining_sweeps == 0 {
            self.pool.spilling.held_bytes = 0;
        }
        Ok(())
    }

    /// Adds leaves of this generation to `group` until it is full, and advances `Spilling::hand`.
    /// Skips those that a view shares, because they would stay in memory. Returns true at the end
    /// of the table.
    fn fill_group(&mut self, group: &mut Group) -> bool {
        let generation = self.generation();
        let can_spill = |leaf: &&ResidentLeaf| {
            leaf.generation == generation
                && leaf.page.is_unique()
                && PageView(&leaf.page).count() > 0
        };

        let mut hand = std::mem::take(&mut self.pool.spilling.hand);
        loop {
            let (leaves, next_key) = self.dirty_leaves_from(&hand, generation - 1);
            let leaves = if self.is_path_shared(&hand) { &[] } else { leaves };

            for leaf in leaves.iter().filter_map(Leaf::resident).filter(can_spill) {
                if !group.has_room_for(leaf) {
                    self.pool.spilling.hand = PageView(&leaf.page).key(0).to_vec();
                    return false;
                }
                group.push(leaf);
            }

            let Some(next_key) = next_key else { return true };
            next_key.clone_into(&mut hand);
        }
    }

    fn replace_leaves(&mut self, group: Group, region: &Arc<Region>) {
        let held_bytes = &mut self.pool.spilling.held_bytes;
        *held_bytes = held_bytes.saturating_sub(group.page_bytes);
        self.pool.paging.spilled_count += group.leaves.len() as u64;

        for (first_key, range) in group.leaves {
            let leaf = self.root.leaf_mut(&first_key, FIRST_GENERATION, &mut self.pool);
            let &ResidentLeaf { generation, first_key_generation, .. } =
                leaf.resident().expect("the leaf was found in memory");
            let records = leaf.record_count() as u32;

            let start = range.start;
            let encoded = &group.bytes[range];
            let first_key = place_first_key(first_key, encoded);
            let bytes = Arc::new(SpilledBytes::new(region.clone(), start, encoded, first_key));
            *leaf = Leaf::Spilled(SpilledLeaf { bytes, records, generation, first_key_generation });
        }
    }
}

/// Decides whether the first key of the `encoded` leaf stays in memory.
fn place_first_key(key: Box<[u8]>, encoded: &[u8]) -> FirstKey {
    if key.len() <= KEPT_KEY_BYTES_MAX {
        return FirstKey::InMemory(key);
    }

    let head_len = encoded.len().min(key.len() + HEAD_OVERHEAD_BYTES);
    FirstKey::InFile { head_len, checksum: hash64(&encoded[..head_len]) }
}
